//! [`Session`]: requests to the replicas at `--address`, and what happens when one of them does not respond.

use std::cell::Cell;
use std::time::Duration;

use anyhow::Context;
use reqwest::{Method, header};
use serde_json::Value;

use crate::cli::client::{Connection, is_quilt_route, response_error};
use crate::exit::{self, Failure};
use crate::{http, output};

/// Pauses between attempts while no replica responds.
const RETRY_MIN: Duration = Duration::from_millis(200);
const RETRY_MAX: Duration = Duration::from_secs(5);
/// The longest that a request waits until the limits of its user allow it again.
const LIMITED_MAX: Duration = Duration::from_secs(120);

/// What `--timeout` limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
    /// The whole request.
    Total,
    /// The time without any data.
    Idle,
    /// The time until the response begins.
    Begin,
}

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
    http: reqwest::Client,
    limit: Limit,
    /// The address that responded last. The next request begins there.
    current: Cell<usize>,
    /// Whether [`Session::persistently`] waits for a replica.
    persists: Cell<bool>,
    pause: Cell<Duration>,
}

/// What a response says about the limit of its user.
struct Budget {
    limit: u64,
    remaining: u64,
    /// In seconds since the Unix epoch.
    resets_at: i64,
    /// With a refusal.
    retry_after: Option<Duration>,
}

impl Budget {
    fn of(response: &reqwest::Response) -> Option<Self> {
        let number = |name: &str| response.headers().get(name)?.to_str().ok()?.parse::<u64>().ok();
        Some(Self {
            limit: number("x-ratelimit-limit")?,
            remaining: number("x-ratelimit-remaining")?,
            resets_at: number("x-ratelimit-reset")?.try_into().ok()?,
            retry_after: number("retry-after").map(Duration::from_secs),
        })
    }

    /// None while more than half of the limit is left.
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
        let ca_pem = connection.ca.as_ref().map(|path| crate::tls::files::read(path)).transpose().context("--ca")?;
        let client = match limit {
            Limit::Total => http::client(ca_pem.as_deref(), connection.timeout),
            Limit::Idle => http::download_client(ca_pem.as_deref(), connection.timeout),
            Limit::Begin => http::watch_client(ca_pem.as_deref(), connection.timeout),
        };
        let http = match &connection.ca {
            Some(file) => client.with_context(|| format!("--ca '{}'", file.display()))?,
            None => client?,
        };
        let (current, persists, pause) = (Cell::new(0), Cell::new(false), Cell::new(Duration::ZERO));
        Ok(Self { connection: connection.clone(), ca_pem, http, limit, current, persists, pause })
    }

    /// Sends one request and returns the JSON of the response.
    pub(crate) async fn request(&self, method: &Method, path: &str, body: Option<&Value>) -> anyhow::Result<Value> {
        json(self.send(&Request { method, body, ..Request::get(path) }).await?).await
    }

    /// Sends a GET and returns the JSON of the response.
    pub(crate) async fn get(&self, path: &str) -> anyhow::Result<Value> {
        self.read(&Request::get(path)).await
    }

    /// Sends a request that changes nothing, and returns the JSON of the response.
    pub(crate) async fn read(&self, request: &Request<'_>) -> anyhow::Result<Value> {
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
            // This replica may be cut off from the others.
            self.current.set((self.current.get() + 1) % self.connection.address.len().max(1));
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(RETRY_MAX);
        }
    }

    /// Sends one request to the first replica that is reachable, and once more when the limits of this user allow it
    /// again. A response with an error status is an error.
    pub(crate) async fn send(&self, request: &Request<'_>) -> anyhow::Result<reqwest::Response> {
        let mut waited = Duration::ZERO;
        loop {
            let response = self.send_once(request).await?;
            let budget = Budget::of(&response);
            self.pause.set(budget.as_ref().map_or(Duration::ZERO, |budget| budget.pause(jiff::Timestamp::now())));
            if response.status().is_success() {
                return Ok(response);
            }
            match budget.and_then(|budget| budget.retry_after) {
                Some(pause) if waited + pause <= LIMITED_MAX => {
                    output::note(&format!("the limit of requests is reached; trying again in {} s", pause.as_secs()));
                    tokio::time::sleep(pause).await;
                    waited += pause;
                }
                _ => return Err(response_error(response).await),
            }
        }
    }

    /// How long to wait before the next request, so that the rest of the limit lasts until it begins anew.
    pub(crate) fn pause(&self) -> Duration {
        self.pause.get()
    }

    async fn send_once(&self, request: &Request<'_>) -> anyhow::Result<reqwest::Response> {
        let Request { method, path, body, accept } = *request;
        let key = self.connection.key(path)?;
        // By this key a replica recognizes a request that another one has executed, so it can be sent again.
        let repeatable = (*method == Method::POST && is_quilt_route(path)).then(|| uuid::Uuid::new_v4().to_string());
        let mut last = None;
        let addresses = &self.connection.address;
        for step in 0..addresses.len() {
            let at = (self.current.get() + step) % addresses.len();
            let address = &addresses[at];
            let mut sent = self.http.request(method.clone(), format!("{address}{path}")).header(header::ACCEPT, accept);
            if let Some(key) = &key {
                sent = sent.bearer_auth(key);
            }
            if let Some(repeatable) = &repeatable {
                sent = sent.header("idempotency-key", repeatable);
            }
            if let Some(body) = body {
                sent = sent.json(body);
            }
            let unreachable = |error: &reqwest::Error| http::unreachable(address, self.ca_pem.as_deref(), error);
            match self.begin(sent.send()).await {
                None => last = Some(http::too_slow(address)),
                Some(Ok(response)) => {
                    if response.status().is_success() {
                        self.current.set(at);
                    }
                    return Ok(response);
                }
                // A write that may have been sent is not repeated: it may have taken effect.
                Some(Err(error)) if *method != Method::GET && repeatable.is_none() && !error.is_connect() => {
                    return Err(unreachable(&error));
                }
                Some(Err(error)) => last = Some(unreachable(&error)),
            }
        }
        Err(last.context("--address is empty")?)
    }

    /// `None` if the response does not begin in time. The client of [`Limit::Begin`] has no other limit.
    async fn begin<T>(&self, response: impl Future<Output = T>) -> Option<T> {
        match self.limit {
            Limit::Begin => tokio::time::timeout(self.connection.timeout, response).await.ok(),
            Limit::Total | Limit::Idle => Some(response.await),
        }
    }
}

async fn json(response: reqwest::Response) -> anyhow::Result<Value> {
    let text = response.text().await.map_err(|error| {
        let message = format!("the connection broke during the response: {error}");
        if error.is_timeout() { Failure::TimedOut(message) } else { Failure::Unavailable(message) }
    })?;
    Ok(serde_json::from_str(&text).unwrap_or(Value::Null))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A follower slows down only when its limit runs out, and then reaches the end of the window.
    #[test]
    fn requests_are_spread_over_the_rest_of_the_window() {
        let now = jiff::Timestamp::from_second(1_000).expect("a time");
        let pause = |remaining, resets_at| {
            Budget { limit: 100, remaining, resets_at, retry_after: None }.pause(now).as_millis()
        };
        assert_eq!([pause(99, 1_060), pause(50, 1_030), pause(1, 1_030), pause(10, 990)], [0, 600, 5_000, 0]);
    }
}
