//! [`Session`]: sends requests to the replicas at `--address` and to other replicas that those report.
//!
//! It fails over to another replica where that is safe, and waits when the user's rate limit is used up.
//!
//! An *admin key* is the API key of an operator. A *tenant* is an account that owns clusters. The tenants' routes of
//! the *Quilt API*, quiltd's own REST API, need a credential of the tenant, so a session uses an admin key to obtain a
//! temporary *token* of the tenant.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};

use anyhow::Context;
use quilt_agent::replicas::{FRESH, Replica, Replicas, Unreachable};
use quilt_api_types::console::TENANT_HEADER;
use quilt_api_types::request_body;
use quilt_api_types::tenants::{NewToken, Token};
use quilt_host::exit::{self, Failure};
use reqwest::{Method, StatusCode, header};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::client::{ADMIN_KEY_PREFIX, Connection, is_quilt_route, run, whole_seconds};
pub(crate) use quilt_host::http::Limit;
use quilt_host::{http, output};

/// The bounds of the exponential backoff while no replica responds.
const RETRY_MIN: Duration = Duration::from_millis(200);
const RETRY_MAX: Duration = Duration::from_secs(5);
/// The longest that a request waits until the user's rate limit allows it again.
const LIMITED_MAX: Duration = Duration::from_secs(120);
/// How long a tenant's token for reads is valid. A token for writes gets the longest lifetime that is allowed, because
/// credentials that are created with a token expire with that token.
const READ_TOKEN_TTL: Duration = Duration::from_secs(600);
const WRITE_TOKEN_TTL: Duration = Duration::from_secs(86_400);
/// The route of the status. Its response is the view of the replica that is asked, which need not be ready.
const STATUS: &str = "/api/admin/status";
/// The route for restores, below the Kubernetes API of a cluster. A restore that is sent again changes nothing more.
pub(crate) const RESTORE: &str = "quilt/restore";

#[derive(Clone, Copy)]
pub(crate) struct Request<'a> {
    pub(crate) method: &'a Method,
    pub(crate) path: &'a str,
    pub(crate) body: Option<&'a Value>,
    pub(crate) accept: &'static str,
}

impl<'a> Request<'a> {
    pub(crate) fn get(path: &'a str) -> Self {
        static GET: Method = Method::GET;
        Self { method: &GET, path, body: None, accept: "*/*" }
    }
}

/// Connections to the replicas, which are kept from one request to the next.
pub(crate) struct Session {
    connection: Connection,
    ca_pem: Option<String>,
    replicas: Replicas,
    limit: Limit,
    /// Whether [`Session::persistently`] waits for a replica.
    persists: Cell<bool>,
    pause: Cell<Duration>,
    warned: RefCell<BTreeSet<String>>,
    /// The ID of the tenant for which an admin key acts.
    pub(crate) tenant: String,
    /// A token of that tenant, and when it expires.
    tenant_token: RefCell<Option<(String, Instant)>>,
}

/// Whether a request must carry the admin key itself, and not a temporary tenant token that was obtained with it.
///
/// This holds for the routes of join tokens (with which nodes join a cluster), because these tokens are revoked
/// together with the credential that created them. It also holds for changes of workloads, whose author the cluster's
/// history has to name.
fn needs_own_key(method: &Method, path: &str) -> bool {
    if !is_quilt_route(path) {
        return false;
    }

    let collection = path.split(['/', '?']).nth(4);
    collection == Some("join-tokens") || collection == Some("workloads") && method != Method::GET
}

/// What the headers of a response say about the rate limit of its user.
struct RateLimit {
    limit: u64,
    remaining: u64,
    /// When the limit begins anew, in Unix seconds.
    resets_at: i64,
    /// How long to wait, if the request was refused because of the limit.
    retry_after: Option<Duration>,
}

impl RateLimit {
    fn from_response(response: &reqwest::Response) -> Option<Self> {
        let number = |name: &str| response.headers().get(name)?.to_str().ok()?.parse::<u64>().ok();
        let is_limited = response.status() == StatusCode::TOO_MANY_REQUESTS;
        Some(Self {
            limit: number("x-ratelimit-limit")?,
            remaining: number("x-ratelimit-remaining")?,
            resets_at: number("x-ratelimit-reset")?.try_into().ok()?,
            retry_after: if is_limited { number("retry-after").map(Duration::from_secs) } else { None },
        })
    }

    /// Returns the pause that spreads the remaining requests over the rest of the window. It is zero while more than
    /// half of the limit is left.
    fn pause(&self, now: jiff::Timestamp) -> Duration {
        if self.remaining > self.limit / 2 {
            return Duration::ZERO;
        }
        let left = u64::try_from(self.resets_at.saturating_sub(now.as_second())).unwrap_or_default();
        Duration::from_millis(left.saturating_mul(1_000) / self.remaining.max(1)).min(RETRY_MAX)
    }
}

impl Session {
    pub(crate) fn open(connection: &Connection, limit: Limit) -> anyhow::Result<Self> {
        let ca_pem =
            connection.ca.as_ref().map(|path| quilt_host::tls::files::read(path)).transpose().context("--ca")?;
        let Connection { address, timeout, discovery, .. } = connection;
        let client = http::replicas_client(ca_pem.as_deref(), address, limit, *timeout);
        let http = match &connection.ca {
            Some(file) => client.with_context(|| format!("--ca '{}'", file.display()))?,
            None => client?,
        };

        let discovery = discovery.discovery(address, ca_pem.as_deref().unwrap_or_default());
        let replicas = Replicas::new(address.clone(), http, discovery, *timeout);
        let persists = Cell::new(false);
        let pause = Cell::new(Duration::ZERO);
        Ok(Self {
            connection: connection.clone(),
            ca_pem,
            replicas,
            limit,
            persists,
            pause,
            warned: RefCell::default(),
            tenant: "default".into(),
            tenant_token: RefCell::default(),
        })
    }

    /// The URLs of the replicas: the given ones, and those learned so far.
    pub(crate) fn urls(&self) -> Vec<String> {
        self.replicas.urls()
    }

    /// Sends one request, without a body if that is `()`, and returns the response.
    pub(crate) async fn request<T: DeserializeOwned>(
        &self,
        method: &Method,
        path: &str,
        body: &impl Serialize,
    ) -> anyhow::Result<T> {
        let body = Some(request_body(body)).filter(|body| !body.is_null());
        json(self.send(&Request { method, body: body.as_ref(), ..Request::get(path) }).await?).await
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        self.read(&Request::get(path)).await
    }

    /// Sends a request that changes nothing, and returns the response.
    pub(crate) async fn read<T: DeserializeOwned>(&self, request: &Request<'_>) -> anyhow::Result<T> {
        self.persistently(async || json(self.send(request).await?).await).await
    }

    /// From now on, reads are repeated until a replica answers: for commands that follow changes for a long time.
    pub(crate) fn persist(&self) {
        self.persists.set(true);
    }

    /// Reads something. After [`Session::persist`], tries again if no replica answers.
    pub(crate) async fn persistently<T>(&self, read: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
        let mut pause = RETRY_MIN;
        loop {
            let error = match read().await {
                Err(error) if self.persists.get() && exit::is_temporary(&error) => error,
                result => return result,
            };

            if pause == RETRY_MIN {
                output::note(&format!("{}; trying again until a replica answers", exit::first_line(&error)));
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(RETRY_MAX);
        }
    }

    /// Sends one request to the first replica that can serve it, and again after a wait if the user's rate limit has
    /// refused it. A response with an error status is an error.
    pub(crate) async fn send(&self, request: &Request<'_>) -> anyhow::Result<reqwest::Response> {
        let mut waited = Duration::ZERO;
        loop {
            let response = self.send_once(request).await?;
            let budget = RateLimit::from_response(&response);
            self.pause.set(budget.as_ref().map_or(Duration::ZERO, |budget| budget.pause(jiff::Timestamp::now())));
            for warning in self.new_warnings(response.headers()) {
                output::note(&format!("warning: {warning}"));
            }

            if response.status().is_success() {
                return Ok(response);
            }
            match budget.and_then(|budget| budget.retry_after) {
                Some(pause) if waited + pause <= LIMITED_MAX => {
                    output::note(&format!("waiting: {}", exit::first_line(&http::response_error(response).await)));
                    tokio::time::sleep(pause).await;
                    waited += pause;
                }
                _ => return Err(http::response_error(response).await),
            }
        }
    }

    /// The texts of the `Warning` headers that this session has not seen before.
    fn new_warnings(&self, headers: &header::HeaderMap) -> Vec<String> {
        let values = headers.get_all(header::WARNING).into_iter();
        // Such as `299 - "text"`, with the escapes that JSON has too.
        let texts = values.filter_map(|value| serde_json::from_slice(value.as_bytes().strip_prefix(b"299 - ")?).ok());

        let mut warned = self.warned.borrow_mut();
        let mut new = Vec::new();
        for text in texts {
            if warned.insert(String::clone(&text)) {
                new.push(text);
            }
        }
        new
    }

    /// How long to wait before the next request, so that the requests that the rate limit still allows last until its
    /// window ends.
    pub(crate) fn pause(&self) -> Duration {
        self.pause.get()
    }

    fn tokens_path(&self) -> String {
        format!("/api/admin/tenants/{}/tokens", self.tenant)
    }

    /// Returns the key for a request. The routes of tenants take no admin key, so for a user who has only an admin key,
    /// this obtains a temporary token of [`Session::tenant`].
    async fn choose_key(&self, method: &Method, path: &str) -> anyhow::Result<Option<String>> {
        let key = self.connection.key(path)?;
        if !is_quilt_route(path) || !key.as_deref().is_some_and(|key| key.starts_with(ADMIN_KEY_PREFIX)) {
            return Ok(key);
        }

        let now = Instant::now();
        let ttl = if method == Method::GET { READ_TOKEN_TTL } else { WRITE_TOKEN_TTL };
        if let Some((token, _)) = self.tenant_token.borrow().as_ref().filter(|(_, expiry)| *expiry > now + ttl / 2) {
            return Ok(Some(token.clone()));
        }

        let body = NewToken { ttl_secs: Some(whole_seconds(ttl)) };
        let Token { token, .. } = Box::pin(self.request(&Method::POST, &self.tokens_path(), &body)).await?;
        self.tenant_token.replace(Some((token.clone(), now + ttl)));
        Ok(Some(token))
    }

    /// Sends a request to one replica after the other, until one serves it or it is not safe to send it again.
    async fn send_once(&self, request: &Request<'_>) -> anyhow::Result<reqwest::Response> {
        let Request { method, path, body, accept } = *request;
        let needs_own_key = needs_own_key(method, path);
        let key = if needs_own_key { self.connection.key(path)? } else { self.choose_key(method, path).await? };

        // By this idempotency key a replica recognizes a request that another replica has executed, so the request can
        // safely be sent again.
        let id = (*method == Method::POST && is_quilt_route(path)).then(|| uuid::Uuid::new_v4().to_string());
        let is_repeatable =
            *method == Method::GET || id.is_some() || path == self.tokens_path() || path.ends_with(RESTORE);

        let mut tried = Vec::new();
        // If no replica serves the request, one of these is returned. A replica's error response (`refusal`) is
        // preferred, since it says more than a failure to connect.
        let mut refusal = None;
        let mut failure = None;
        loop {
            let replica = match Box::pin(self.choose(path, &tried)).await {
                Ok(replica) => replica,
                Err(unreachable) => {
                    return refusal.ok_or_else(|| failure.unwrap_or_else(|| self.explain(&unreachable)));
                }
            };

            let address = &replica.url;
            let mut sent = self.replicas.http().request(method.clone(), format!("{address}{path}"));
            sent = run::add_headers(sent.header(header::ACCEPT, accept));
            if let Some(key) = &key {
                sent = sent.header(header::AUTHORIZATION, build_bearer_header(key)?);
                if needs_own_key && key.starts_with(ADMIN_KEY_PREFIX) {
                    sent = sent.header(TENANT_HEADER, self.tenant.as_bytes());
                }
            }
            if let Some(id) = &id {
                sent = sent.header("idempotency-key", id);
            }
            if *method == Method::PATCH && path.starts_with("/clusters/") {
                sent = sent.header(header::CONTENT_TYPE, "application/merge-patch+json");
            }
            if let Some(body) = body {
                sent = sent.json(body);
            }

            let outcome = tokio::select! {
                biased;
                outcome = self.begin(sent.send()) => outcome,
                () = Box::pin(self.replicas.supervise(&replica)), if is_repeatable && !path.starts_with(STATUS) => None,
            };
            let unreachable = |error: &reqwest::Error| http::unreachable(address, self.ca_pem.as_deref(), error);
            match outcome {
                Some(Ok(response)) if is_for_another_replica(&response, is_repeatable) => refusal = Some(response),
                Some(Ok(response)) => return Ok(response),
                Some(Err(error)) if is_repeatable || error.is_connect() => failure = Some(unreachable(&error)),
                None if is_repeatable => failure = Some(http::too_slow(address)),
                // A write that may have been sent is not repeated: it may have taken effect.
                Some(Err(error)) => return Err(unreachable(&error)),
                None => return Err(http::too_slow(address)),
            }

            replica.mark_failed("a request has failed");
            tried.push(replica);
        }
    }

    async fn choose(&self, path: &str, tried: &[Arc<Replica>]) -> Result<Arc<Replica>, Unreachable> {
        // The warning is printed only once, since some commands poll the status.
        static WARNED: Once = Once::new();
        if !path.starts_with(STATUS) {
            return self.replicas.choose(tried, FRESH).await;
        }

        let replica = self.replicas.choose_given_first(tried).await?;
        if !replica.is_given {
            let warning = format!("warning: no replica of --address responds; asking '{}'", replica.url);
            WARNED.call_once(|| output::note(&warning));
        }
        Ok(replica)
    }

    /// Returns the error for the case that no replica responds. It describes the last replica that the user has named.
    fn explain(&self, unreachable: &Unreachable) -> anyhow::Error {
        let place = |replica: &Replica| self.connection.address.iter().position(|address| *address == replica.url);
        match unreachable.iter().max_by_key(|(replica, _)| place(replica)) {
            Some((replica, error)) => http::unreachable(&replica.url, self.ca_pem.as_deref(), error),
            None => anyhow::anyhow!("--address is empty"),
        }
    }

    /// Waits for the beginning of a response. With [`Limit::Begin`], whose HTTP client has no time limit of its own,
    /// returns `None` after the timeout.
    async fn begin<T>(&self, response: impl Future<Output = T>) -> Option<T> {
        match self.limit {
            Limit::Begin => tokio::time::timeout(self.connection.timeout, response).await.ok(),
            Limit::Total | Limit::Idle => Some(response.await),
        }
    }
}

/// Builds the header for `key`. A key that was pasted with characters outside ASCII is sent too, so that the replica
/// refuses it like any wrong key.
fn build_bearer_header(key: &str) -> anyhow::Result<header::HeaderValue> {
    let value = header::HeaderValue::from_bytes(format!("Bearer {key}").as_bytes());
    let mut value = value.map_err(|_| anyhow::anyhow!("the key has a control character: copy it again"))?;
    value.set_sensitive(true);
    Ok(value)
}

/// Whether a request with this response is sent to the next replica.
///
/// A 503 from a replica means that nothing was applied. A 503 from a load balancer, which lacks the header `audit-id`,
/// gives no such guarantee.
fn is_for_another_replica(response: &reqwest::Response, is_repeatable: bool) -> bool {
    match response.status() {
        StatusCode::SERVICE_UNAVAILABLE => is_repeatable || response.headers().contains_key("audit-id"),
        StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT => is_repeatable,
        _ => false,
    }
}

async fn json<T: DeserializeOwned>(response: reqwest::Response) -> anyhow::Result<T> {
    let url = response.url().clone();
    let text = response.text().await.map_err(|error| {
        let message = format!("the connection broke during the response: {error}");
        if error.is_timeout() { Failure::TimedOut(message) } else { Failure::Unavailable(message) }
    })?;
    let document: Value = serde_json::from_str(&text).unwrap_or_default();
    T::deserialize(document).with_context(|| format!("the response of '{url}' is not one of quiltd"))
}

#[cfg(test)]
mod tests;
