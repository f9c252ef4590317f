//! [`ControlPlane`]: an HTTP client that fails over between replicas.
//!
//! If a replica is dead, slow or has no leader (connection error, timeout, 5xx or 429), the request is sent to the next
//! one. So every request must be idempotent. Reads, heartbeats and reports are; a registration has an
//! `Idempotency-Key`. The next request starts with the replica that responded last.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use reqwest::{Certificate, Client, Method, StatusCode, Url, header};
use rustls_pki_types::CertificateDer;
use serde_json::Value;
use thiserror::Error;
use tracing::debug;

use crate::error::AgentError;

/// Longer than the 10 s for which a replica without a leader holds a write, so that its error response arrives.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Pings detect a frozen replica long before the timeout of a long poll.
const PING_INTERVAL: Duration = Duration::from_secs(5);
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// Enough for the largest list of a node. It limits the memory that a broken server can cost.
const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;
const CA_BYTES_MAX: u64 = 1 << 20;

/// In heartbeats the SHA-256 of the CA file that the agent has, and in their responses that of the current one.
pub(crate) const CA_HEADER: &str = "x-quilt-ca-sha256";

/// A request that can be sent to any replica.
#[derive(Debug, Clone)]
pub(crate) struct ApiRequest {
    method: Method,
    path: String,
    headers: Vec<(&'static str, String)>,
    body: Option<Value>,
    timeout: Duration,
}

impl ApiRequest {
    pub(crate) fn get(path: impl Into<String>) -> Self {
        Self { method: Method::GET, path: path.into(), headers: Vec::new(), body: None, timeout: REQUEST_TIMEOUT }
    }

    pub(crate) fn post(path: impl Into<String>, body: Value) -> Self {
        Self { method: Method::POST, body: Some(body), ..Self::get(path) }
    }

    pub(crate) fn header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    pub(crate) fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }
}

/// A response with status 2xx, 304 or 4xx. Others make the client try the next replica.
#[derive(Debug, Clone)]
pub(crate) struct ApiResponse {
    pub(crate) status: u16,
    pub(crate) etag: Option<String>,
    /// SHA-256 of the current CA file of the control plane, in responses to heartbeats.
    pub(crate) ca_sha256: Option<String>,
    pub(crate) body: Value,
}

impl ApiResponse {
    pub(crate) fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// The field `error_code` of an error response.
    pub(crate) fn error_code(&self) -> &str {
        self.body["error_code"].as_str().unwrap_or_default()
    }

    /// The message of an error response, with its hint.
    pub(crate) fn error(&self) -> String {
        let error = self.body["error"].as_str().unwrap_or("no error message");
        match self.body["hint"].as_str() {
            Some(hint) => format!("{error} ({hint})"),
            None => error.to_owned(),
        }
    }
}

#[derive(Debug, Error)]
#[error("no server responded: {}", .attempts.join("; "))]
pub(crate) struct Unavailable {
    attempts: Vec<String>,
    /// Whether the request may have taken effect although its response was lost.
    pub(crate) may_have_applied: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct ControlPlane {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    /// Replaced when the control plane has other CAs.
    http: Mutex<Client>,
    servers: Vec<Url>,
    preferred: AtomicUsize,
}

impl ControlPlane {
    /// Trusts only the certificates in `authority`, and not those of the system.
    pub(crate) fn new(servers: &[String], authority: &[CertificateDer<'static>]) -> Result<Self, AgentError> {
        let servers = servers.iter().map(|server| parse_server(server)).collect::<Result<Vec<_>, _>>()?;
        let http = Mutex::new(trusting(authority)?);
        Ok(Self { inner: Arc::new(Inner { http, servers, preferred: AtomicUsize::new(0) }) })
    }

    /// The client in use.
    pub(crate) fn http(&self) -> Client {
        self.inner.http.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sends further requests with another client.
    pub(crate) fn trust(&self, http: Client) {
        *self.inner.http.lock().unwrap_or_else(PoisonError::into_inner) = http;
    }

    /// The CA file of the control plane, if `http` accepts the certificate of any server.
    pub(crate) async fn authority(&self, http: &Client) -> Option<String> {
        for server in self.by_preference() {
            let url = format!("{}/api/admin/ca", server.as_str().trim_end_matches('/'));
            let Ok(response) = http.get(url).timeout(CONNECT_TIMEOUT).send().await else { continue };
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

    pub(crate) fn servers(&self) -> &[Url] {
        &self.inner.servers
    }

    /// The servers, beginning with the one that responded last.
    pub(crate) fn by_preference(&self) -> impl Iterator<Item = &Url> {
        let (before, after) = self.inner.servers.split_at(self.inner.preferred.load(Ordering::Relaxed));
        after.iter().chain(before)
    }

    /// Tries the servers in turn, beginning with the one that responded last.
    pub(crate) async fn send(&self, request: &ApiRequest) -> Result<ApiResponse, Unavailable> {
        let servers = &self.inner.servers;
        let first = self.inner.preferred.load(Ordering::Relaxed);
        let mut unavailable = Unavailable { attempts: Vec::new(), may_have_applied: false };
        for step in 0..servers.len() {
            let index = (first + step) % servers.len();
            match self.send_to(&servers[index], request).await {
                Ok(response) => {
                    self.inner.preferred.store(index, Ordering::Relaxed);
                    return Ok(response);
                }
                Err(failure) => {
                    debug!(server = %servers[index], reason = %failure.reason, "trying the next server");
                    unavailable.may_have_applied |= failure.may_have_applied;
                    unavailable.attempts.push(format!("{}: {}", servers[index], failure.reason));
                }
            }
        }
        Err(unavailable)
    }

    async fn send_to(&self, server: &Url, request: &ApiRequest) -> Result<ApiResponse, Failure> {
        let url = format!("{}{}", server.as_str().trim_end_matches('/'), request.path);
        let mut builder = self.http().request(request.method.clone(), url).timeout(request.timeout);
        for (name, value) in &request.headers {
            builder = builder.header(*name, value);
        }
        if let Some(body) = &request.body {
            builder = builder.json(body);
        }
        let mut response = builder.send().await.map_err(|error| Failure {
            may_have_applied: !error.is_connect() && !error.is_builder(),
            reason: root_cause(&error),
        })?;
        let status = response.status();
        if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
            // 503 guarantees that the request has no effect. Other 5xx do not.
            return Err(Failure {
                may_have_applied: status.is_server_error() && status != StatusCode::SERVICE_UNAVAILABLE,
                reason: format!("HTTP status {status}"),
            });
        }
        let failure = |reason: String| Failure { may_have_applied: true, reason };
        let header = |name: &str| response.headers().get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
        let (etag, ca_sha256) = (header(header::ETAG.as_str()), header(CA_HEADER));
        let mut bytes = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|error| failure(root_cause(&error)))? {
            if bytes.len() + chunk.len() > RESPONSE_BYTES_MAX {
                return Err(failure(format!("the response exceeds {RESPONSE_BYTES_MAX} bytes")));
            }
            bytes.extend_from_slice(&chunk);
        }
        let body = if bytes.is_empty() {
            Value::Null
        } else {
            match serde_json::from_slice(&bytes) {
                Ok(body) => body,
                Err(_) if status.is_client_error() => Value::Null,
                Err(error) => return Err(failure(format!("HTTP status {status} with invalid JSON: {error}"))),
            }
        };
        Ok(ApiResponse { status: status.as_u16(), etag, ca_sha256, body })
    }
}

/// A client that trusts only these certificates.
pub(crate) fn trusting(authority: &[CertificateDer<'static>]) -> Result<Client, AgentError> {
    let mut http = Client::builder()
        .use_rustls_tls()
        .tls_built_in_root_certs(false)
        .no_proxy()
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(PING_INTERVAL)
        .http2_keep_alive_timeout(PING_TIMEOUT)
        .redirect(reqwest::redirect::Policy::none());
    for certificate in authority {
        let certificate = Certificate::from_der(certificate).map_err(|error| AgentError::Tls(error.to_string()))?;
        http = http.add_root_certificate(certificate);
    }
    http.build().map_err(|error| AgentError::Tls(error.to_string()))
}

struct Failure {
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

/// The innermost cause. The text of reqwest itself is only "error sending request".
fn root_cause(error: &reqwest::Error) -> String {
    let mut text = if error.is_timeout() { "timeout".to_owned() } else { error.to_string() };
    let mut source = std::error::Error::source(error);
    while let Some(cause) = source {
        text = cause.to_string();
        source = cause.source();
    }
    text
}

/// Exponential backoff between attempts that reached no server: from 200 ms to 5 s, with jitter of up to a quarter.
#[derive(Debug)]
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
