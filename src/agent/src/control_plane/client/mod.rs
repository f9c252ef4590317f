//! [`ControlPlane`]: an HTTP client that fails over between replicas.
//!
//! If a replica is dead, silent or has no leader (connection error, timeout, 5xx or 429), the request is sent to the
//! next replica. So every request must be idempotent. Reads, heartbeats and status reports are idempotent, and the
//! registration of a node has an `Idempotency-Key`. The next request starts with the replica that responded last.
//!
//! A response that does not come from the node's own control plane, such as the error page of a proxy, counts as no
//! response. [`evidence`] decides that.

mod evidence;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use quilt_api_types::agents::CONTROL_PLANE_HEADER;
use quilt_api_types::request_body;
use quilt_api_types::service::ErrorBody;
use reqwest::{Client, Method, Response, StatusCode, Url, header};
use rustls_pki_types::CertificateDer;
use serde::Serialize;
use thiserror::Error;
use tracing::{debug, info, warn};

pub(crate) use self::evidence::{Answer, Doubt};
use self::evidence::{Evidence, parse_answer, parse_refusal};
use crate::control_plane::replicas::{
    Discovery, PROBE_TIMEOUT, Replica, Replicas, http_client, root_cause, tls_config, use_proxy,
};
use crate::error::AgentError;
use crate::host::identity::{DataDirectory, Identity, new_key};

/// How long a request may make no progress. A replica without a leader lets a write wait for 10 s before it responds
/// with an error. This limit is longer, so that the error arrives.
const PAUSE_MAX: Duration = Duration::from_secs(15);
/// The slowest upload rate that is assumed. Buffers hide how much of a request has arrived, so its body gets the time
/// that it takes at this rate.
const UPLOAD_BYTES_PER_SEC: u64 = 8 << 10;
/// Only responses above this size count as a download in progress, which extends the time limit of the other requests
/// to the same replica. Small responses, such as those to heartbeats, must not prolong a request that hangs.
const SMALL_RESPONSE_BYTES: usize = 8 << 10;
const CA_TIMEOUT: Duration = Duration::from_secs(3);
/// The size limit for the body of a response. It is enough for the response that lists the nodes, Services and
/// endpoints of a large cluster, and limits the memory that a broken server can make the agent allocate.
const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;
const CA_BYTES_MAX: u64 = 1 << 20;

/// The header with the SHA-256 of a file of CA certificates. A heartbeat has the hash of the file that the agent
/// trusts, and the response has the hash of the control plane's current file.
pub(crate) const CA_HEADER: &str = "x-quilt-ca-sha256";

/// A request that can be sent to any replica.
#[derive(Debug, Clone)]
pub(crate) struct ApiRequest {
    method: Method,
    path: String,
    headers: Vec<(&'static str, String)>,
    /// The body, encoded as JSON.
    body: Option<Bytes>,
    /// How long the replica may hold the request before it responds.
    wait: Duration,
    /// Whether older replicas lack the route, so that 404 makes the client try the next replica.
    is_new: bool,
    /// The node whose token the request carries.
    node: Option<Arc<Identity>>,
}

impl ApiRequest {
    pub(crate) fn get(path: impl Into<String>) -> Self {
        Self {
            method: Method::GET,
            path: path.into(),
            headers: Vec::new(),
            body: None,
            wait: Duration::ZERO,
            is_new: false,
            node: None,
        }
    }

    pub(crate) fn post(path: impl Into<String>, body: &impl Serialize) -> Self {
        Self { method: Method::POST, body: Some(request_body(body).to_string().into()), ..Self::get(path) }
    }

    pub(crate) fn header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    /// Adds the token of a node. The response then has the status 401 only if that node was removed.
    pub(crate) fn with_node_token(self, node: &Arc<Identity>) -> Self {
        Self { node: Some(Arc::clone(node)), ..self }.header("x-quilt-node-token", &node.token)
    }

    /// Marks the request as one whose route older replicas lack. Their 404 then counts as no response.
    ///
    /// Use it for routes that `quiltd` 0.4.0 lacks. Also use it for routes that only the unsupported `quiltd` 0.3.0
    /// lacks, if the agent must wait until such a replica is upgraded instead of acting on its 404.
    pub(crate) fn on_new_route(self) -> Self {
        Self { is_new: true, ..self }
    }

    pub(crate) fn long_poll(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }
}

/// A response of the control plane with status 2xx, 304, or 4xx other than 429. Any other status makes the client try
/// the next replica.
#[derive(Debug, Clone)]
pub(crate) struct ApiResponse<T> {
    pub(crate) status: u16,
    pub(crate) etag: Option<String>,
    /// SHA-256 of the current CA file of the control plane, in responses to heartbeats.
    pub(crate) ca_sha256: Option<String>,
    /// The control plane's request that the agent restart, in responses to heartbeats.
    pub(crate) restart: Option<String>,
    /// The parsed body. It has its default value unless the status is 2xx.
    pub(crate) body: T,
    /// The parsed error. It has its default value unless the status is 4xx.
    pub(crate) refusal: ErrorBody,
}

impl<T> ApiResponse<T> {
    pub(crate) fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// The message of an error response, with its hint.
    pub(crate) fn error(&self) -> String {
        let error = if self.refusal.error.is_empty() { "no error message" } else { &self.refusal.error };
        match &self.refusal.hint {
            Some(hint) => format!("{error} ({hint})"),
            None => error.to_owned(),
        }
    }
}

/// No replica has given a usable response.
#[derive(Debug, Error)]
#[error("no server responded: {}", .attempts.join("; "))]
pub(crate) struct Unavailable {
    attempts: Vec<String>,
    /// Whether the request may have taken effect although its response was lost.
    pub(crate) may_have_applied: bool,
    /// Whether a replica has responded that is too old for the request.
    pub(crate) is_outdated: bool,
    /// Why responses were ignored.
    pub(crate) doubts: Vec<Doubt>,
}

#[derive(Debug, Clone)]
pub(crate) struct ControlPlane {
    pub(crate) replicas: Replicas,
    interruptions: Arc<AtomicU64>,
    evidence: Arc<Evidence>,
    trusted: Arc<Mutex<Vec<CertificateDer<'static>>>>,
}

impl ControlPlane {
    /// Trusts only the certificates in `authority`.
    pub(crate) fn new(
        servers: &[Url],
        authority: &[CertificateDer<'static>],
        data: &DataDirectory,
    ) -> Result<Self, AgentError> {
        let given: Vec<String> = servers.iter().map(|url| url.as_str().trim_end_matches('/').to_owned()).collect();
        let http = http_client(authority, &given)?;
        let learned = data.join("replicas.json");
        let replicas = Replicas::new(given, http, Discovery::On(Some(learned)), PROBE_TIMEOUT).with_measured_timeouts();
        Ok(Self {
            replicas,
            evidence: Arc::new(Evidence::load(data)),
            interruptions: Arc::default(),
            trusted: Arc::new(Mutex::new(authority.to_vec())),
        })
    }

    /// Sends further requests with `http`, which trusts `authority`.
    pub(crate) fn trust(&self, http: Client, authority: Vec<CertificateDer<'static>>) {
        self.replicas.trust(http);
        *self.trusted.lock().unwrap_or_else(PoisonError::into_inner) = authority;
    }

    /// Builds a client that uses a separate connection for each request. On the shared connection, a large body that
    /// waits would hold up heartbeats.
    pub(crate) fn build_bulk_client(&self) -> Result<Client, String> {
        let trusted = self.trusted.lock().unwrap_or_else(PoisonError::into_inner);
        let config = tls_config(&trusted, self.replicas.given()).map_err(|error| error.to_string())?;

        let builder = use_proxy(Client::builder()).tls_backend_preconfigured(config).http1_only();
        let builder = builder.redirect(reqwest::redirect::Policy::none()).connect_timeout(PAUSE_MAX);
        // By default the kernel would end an upload whose data the replica leaves unread for 30 s while it serves other
        // uploads.
        builder.tcp_user_timeout(None).build().map_err(|error| error.to_string())
    }

    /// Counts how often a replica has not responded. Callers watch this count, because during any such interruption the
    /// control plane may have been restored from a backup.
    pub(crate) fn interruptions(&self) -> u64 {
        self.interruptions.load(Ordering::Relaxed)
    }

    /// Downloads the CA file of the control plane. Returns `None` unless `http` accepts the certificate of some server.
    pub(crate) async fn authority(&self, http: &Client) -> Option<String> {
        for replica in self.replicas.by_preference(&[]) {
            let url = format!("{}/api/admin/ca", replica.url);
            let Ok(response) = http.get(url).timeout(replica.scale_timeout(CA_TIMEOUT)).send().await else { continue };
            let is_short = response.content_length().is_some_and(|bytes| bytes <= CA_BYTES_MAX);
            if response.status().is_success()
                && is_short
                && let Ok(pem) = response.text().await
            {
                return Some(pem);
            }
        }
        None
    }

    /// Tries the replicas in turn, beginning with the one that responded last.
    pub(crate) async fn send<T: Answer>(&self, request: &ApiRequest) -> Result<ApiResponse<T>, Unavailable> {
        let mut unavailable =
            Unavailable { attempts: Vec::new(), may_have_applied: false, is_outdated: false, doubts: Vec::new() };
        let mut tried = Vec::new();

        loop {
            let replica = match self.replicas.choose(&tried, Duration::MAX).await {
                Ok(replica) => replica,
                Err(unreachable) => {
                    self.interruptions.fetch_add(u64::from(!unreachable.is_empty()), Ordering::Relaxed);
                    for (replica, error) in unreachable {
                        unavailable.attempts.push(format!("{}: {}", replica.url, root_cause(&error)));
                    }
                    return Err(unavailable);
                }
            };

            let given_up = async {
                // Every agent has a long poll open all the time, and health probes for all these polls would load the
                // replicas. So during a long poll the replica is probed only once other requests suggest that it has
                // failed.
                if request.wait.is_zero() {
                    self.replicas.supervise(&replica).await;
                } else {
                    self.replicas.supervise_if_suspect(&replica).await;
                }
                Err(self.no_response(&replica, "it does not respond or is not ready".to_owned(), true))
            };

            let result = tokio::select! {
                biased;
                result = Box::pin(self.send_to(&replica, request)) => result,
                result = Box::pin(given_up) => result,
            };

            let failure = match result {
                Ok(response) if request.is_new && response.status == StatusCode::NOT_FOUND => {
                    unavailable.is_outdated = true;
                    AttemptFailure {
                        may_have_applied: false,
                        doubt: None,
                        reason: "it runs an earlier release, which lacks this route".to_owned(),
                    }
                }
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };

            debug!(server = %replica.url, reason = %failure.reason, "trying the next server");
            unavailable.may_have_applied |= failure.may_have_applied;
            unavailable.attempts.push(format!("{}: {}", replica.url, failure.reason));
            if let Some(doubt) = failure.doubt {
                unavailable.doubts.push(doubt);
            }
            tried.push(replica);
        }
    }

    fn no_response(&self, replica: &Replica, reason: String, may_have_applied: bool) -> AttemptFailure {
        replica.mark_failed(&reason);
        self.interruptions.fetch_add(1, Ordering::Relaxed);
        AttemptFailure { may_have_applied, doubt: None, reason }
    }

    fn ignore_response(&self, replica: &Replica, doubt: Doubt) -> AttemptFailure {
        self.evidence.log_doubt(&replica.url, doubt);
        self.interruptions.fetch_add(1, Ordering::Relaxed);
        AttemptFailure {
            may_have_applied: matches!(doubt, Doubt::Foreign(_)),
            doubt: Some(doubt),
            reason: doubt.to_string(),
        }
    }

    /// Sends a request, and waits for the headers of its response.
    async fn begin_request(&self, replica: &Replica, request: &ApiRequest) -> Result<Response, AttemptFailure> {
        let url = format!("{}{}", replica.url, request.path);
        let mut builder = self.replicas.http().request(request.method.clone(), url);
        for (name, value) in &request.headers {
            builder = builder.header(*name, value);
        }
        if request.method == Method::GET {
            // The nonce defeats the cache of a proxy, which may be set up to ignore headers. An old list of Pods from a
            // cache would stop the newer Pods.
            builder = builder.query(&[("nonce", new_key().unwrap_or_default())]);
        }

        let mut wait = request.wait;
        if let Some(body) = &request.body {
            builder = builder.header(header::CONTENT_TYPE, "application/json").body(body.clone());
            wait += Duration::from_secs(body.len() as u64 / UPLOAD_BYTES_PER_SEC);
        }

        // First wait for the duration `wait`, and then for `PAUSE_MAX`. Only `PAUSE_MAX` starts anew whenever a
        // download from this replica makes progress. If downloads restarted `wait` too, one download every few minutes
        // would keep a long poll whose response was lost from ever timing out.
        let mut sending = std::pin::pin!(builder.send());
        let early = tokio::time::timeout(wait, &mut sending).await;
        let sent = match early {
            Ok(sent) => Ok(sent),
            Err(_elapsed) => replica.downloads.limit_pause(PAUSE_MAX, sending).await,
        };
        let sent = sent.map_err(|stalled| self.no_response(replica, stalled.to_string(), true))?;
        sent.map_err(|error| self.no_response(replica, root_cause(&error), !error.is_connect() && !error.is_builder()))
    }

    async fn send_to<T: Answer>(
        &self,
        replica: &Replica,
        request: &ApiRequest,
    ) -> Result<ApiResponse<T>, AttemptFailure> {
        let response = self.begin_request(replica, request).await?;
        log_if_failed(replica, &response);

        let status = response.status();
        let request_id = read_request_id(&response).unwrap_or("unknown").to_owned();
        if status == StatusCode::SERVICE_UNAVAILABLE {
            replica.mark_failed(&format!("HTTP status {status}, request id {request_id}"));
        }

        if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
            let bytes = receive_body(replica, response).await.unwrap_or_default();
            let why = serde_json::from_slice(&bytes)
                .map(|body: ErrorBody| format!(": {:.300}", body.error))
                .unwrap_or_default();
            // 503 guarantees that the request has no effect. Other 5xx do not.
            return Err(AttemptFailure {
                may_have_applied: status.is_server_error() && status != StatusCode::SERVICE_UNAVAILABLE,
                doubt: None,
                reason: format!("HTTP status {status}{why}"),
            });
        }

        let failure = |reason: String| {
            warn!(replica = %replica.url, request_id, reason, "cannot read a response");
            AttemptFailure { may_have_applied: true, doubt: None, reason }
        };
        let header = |name: &str| response.headers().get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
        let etag = header(header::ETAG.as_str());
        let ca_sha256 = header(CA_HEADER);
        let restart = header(quilt_api_types::restart::HEADER);
        let control_plane = header(CONTROL_PLANE_HEADER);
        let bytes = receive_body(replica, response).await.map_err(failure)?;

        let (body, refusal) =
            self.parse_response(request, status, &bytes).map_err(|doubt| self.ignore_response(replica, doubt))?;

        if let Some(control_plane) = control_plane
            && !status.is_client_error()
        {
            self.evidence.record_acceptance(&control_plane);
        }
        Ok(ApiResponse { status: status.as_u16(), etag, ca_sha256, restart, body, refusal })
    }

    /// Parses the body as an answer or as an error, depending on the status. The other half of the result has its
    /// default value.
    fn parse_response<T: Answer>(
        &self,
        request: &ApiRequest,
        status: StatusCode,
        bytes: &[u8],
    ) -> Result<(T, ErrorBody), Doubt> {
        let foreign = Doubt::Foreign(status.as_u16());

        match status.as_u16() {
            200..300 => {
                let answer = parse_answer(bytes).inspect_err(|error| debug!(%error, "cannot parse a response"));
                Ok((answer.map_err(|_| foreign)?, ErrorBody::default()))
            }
            304 if request.headers.iter().any(|(name, _)| *name == header::IF_NONE_MATCH) => Ok(Default::default()),
            400..500 => {
                let refusal = parse_refusal(bytes).ok_or(foreign)?;
                if let Some(node) = &request.node
                    && status == StatusCode::UNAUTHORIZED
                {
                    self.evidence.check_removal(&refusal, node)?;
                }
                Ok((T::default(), refusal))
            }
            _ => Err(foreign),
        }
    }
}

/// Receives a body for as long as data arrives.
async fn receive_body(replica: &Replica, mut response: Response) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    loop {
        let next =
            replica.downloads.limit_pause(PAUSE_MAX, response.chunk()).await.map_err(|stalled| stalled.to_string())?;
        let Some(chunk) = next.map_err(|error| root_cause(&error))? else { return Ok(bytes) };
        if bytes.len() + chunk.len() > RESPONSE_BYTES_MAX {
            return Err(format!("the response exceeds {RESPONSE_BYTES_MAX} bytes"));
        }

        bytes.extend_from_slice(&chunk);
        if bytes.len() > SMALL_RESPONSE_BYTES {
            replica.downloads.record();
        }
    }
}

fn read_request_id(response: &Response) -> Option<&str> {
    response.headers().get("x-request-id")?.to_str().ok()
}

/// Logs an error response with the ID that the replica's log has for the request. The ID is kept out of error messages,
/// because those end up in Kubernetes Events and statuses, which would then change with each attempt.
pub(crate) fn log_if_failed(replica: &Replica, response: &Response) {
    let request_id = read_request_id(response);
    let path = response.url().path();
    let status = response.status().as_u16();
    match status {
        ..400 => {}
        // Log these only at debug level: 404 is usual after the deletion of a Pod, and 503 during an election.
        404 | 503 => debug!(replica = %replica.url, path, status, request_id, "a request has failed"),
        400..500 => info!(replica = %replica.url, path, status, request_id, "a request has failed"),
        _ => warn!(replica = %replica.url, path, status, request_id, "a request has failed"),
    }
}

/// Why the attempt with one replica has failed.
struct AttemptFailure {
    doubt: Option<Doubt>,
    may_have_applied: bool,
    reason: String,
}

/// Parses the URL of a replica.
pub(crate) fn parse_server(server: &str) -> Result<Url, AgentError> {
    let refuse = |reason: String| AgentError::Option { option: "--server", reason };
    let url = Url::parse(server).map_err(|error| refuse(format!("\"{server}\" is not a URL: {error}")))?;

    if url.scheme() != "https" {
        return Err(refuse(format!("\"{server}\" must start with https://")));
    }
    if url.host_str().is_none() {
        return Err(refuse(format!("\"{server}\" has no host")));
    }

    let has_path = url.path() != "/" || url.query().is_some() || url.fragment().is_some();
    if has_path || !url.username().is_empty() || url.password().is_some() {
        return Err(refuse(format!("\"{server}\" must have only a host and a port, such as https://10.0.0.1:6443")));
    }
    Ok(url)
}

/// Exponential backoff between attempts that reached no server: from 200 ms to 5 s, with jitter of up to a quarter.
#[derive(Debug, Clone)]
pub(crate) struct RetryBackoff {
    next: Duration,
}

impl Default for RetryBackoff {
    fn default() -> Self {
        Self { next: Duration::from_millis(200) }
    }
}

impl RetryBackoff {
    pub(crate) async fn wait(&mut self) {
        let mut byte = [0_u8; 1];
        let jitter = ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut byte)
            .map_or(0, |()| u32::from(byte[0]));

        let wait = self.next + self.next * jitter / 1024;
        self.next = (self.next * 2).min(Duration::from_secs(5));
        tokio::time::sleep(wait).await;
    }

    pub(crate) fn reset(&mut self) {
        *self = Self::default();
    }
}
