//! [`Relay`]: the server of `quiltd ui`. It passes a browser's plain HTTP requests on loopback, for the web console, to
//! a replica that is ready.
//!
//! Every user of the host can connect, so the relay adds the API key of the user who started it only to a login request
//! that has a valid one-time *code*. Each link that `quiltd ui` prints has a new code.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use axum::Json;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::StreamExt;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use quilt_agent::replicas::{FRESH, Replica, Replicas};
use quilt_api_types::console::{Login, RELAY_VIA, SESSION_PATH, Session};
use quilt_api_types::service::ErrorBody;
use quilt_host::secret;

const CODE_TTL: Duration = Duration::from_secs(300);
/// The size limit of a request's body. It is above the limit of every route of a replica.
const BODY_BYTES_MAX: usize = 256 << 20;
/// The headers that the relay drops: hop-by-hop headers, and cookies, which on loopback belong to other programs.
const NOT_PASSED_ON: [&str; 8] =
    ["connection", "cookie", "expect", "host", "keep-alive", "set-cookie", "te", "transfer-encoding"];

pub(crate) struct Relay {
    replicas: Replicas,
    key: Option<String>,
    /// The SHA-256 digests of unused codes, and when they were made.
    codes: Mutex<BTreeMap<String, Instant>>,
}

impl Relay {
    /// The HTTP client of `replicas` has to use HTTP/1.1, for WebSockets.
    pub(crate) fn new(replicas: Replicas, key: Option<String>) -> Arc<Self> {
        Arc::new(Self { replicas, key, codes: Mutex::default() })
    }

    /// The path of the console, with a new code if there is a key.
    pub(crate) fn create_link(&self) -> anyhow::Result<String> {
        if self.key.is_none() {
            return Ok("/ui/".to_owned());
        }

        let code = secret::credential("")?;
        let mut codes = self.codes.lock();
        codes.retain(|_, made| made.elapsed() < CODE_TTL);
        codes.insert(secret::sha256_hex(&code), Instant::now());
        Ok(format!("/ui/#code={code}"))
    }

    pub(crate) async fn handle(State(relay): State<Arc<Self>>, request: Request) -> Response {
        if !is_local(request.headers()) || !request.uri().path().starts_with('/') {
            let message = "quiltd ui only answers its own page, at a loopback address";
            return refuse(StatusCode::FORBIDDEN, message, "open the URL that it has printed");
        }

        let response = Box::pin(relay.forward(request)).await;
        response.unwrap_or_else(|error| refuse(StatusCode::BAD_GATEWAY, &error.to_string(), "run quiltd status"))
    }

    async fn forward(&self, request: Request) -> anyhow::Result<Response> {
        let (mut parts, body) = request.into_parts();
        let body = axum::body::to_bytes(body, BODY_BYTES_MAX).await?;
        if parts.method == Method::POST
            && parts.uri.path() == SESSION_PATH
            && let Ok(Login { code: Some(code), .. }) = serde_json::from_slice(&body)
        {
            return self.log_in(&code).await;
        }

        let mut headers = end_to_end(parts.headers);
        headers.insert(header::VIA, HeaderValue::from_static(RELAY_VIA));
        let target = parts.uri.path_and_query().map_or("/", |target| target.as_str());
        let (replica, answer) = self.send(&parts.method, target, headers, body).await?;
        Ok(self.respond(replica, answer, parts.extensions.remove()))
    }

    async fn log_in(&self, code: &str) -> anyhow::Result<Response> {
        let is_valid =
            self.codes.lock().remove(&secret::sha256_hex(code)).is_some_and(|made| made.elapsed() < CODE_TTL);
        let key = if is_valid { self.key.as_ref() } else { None };
        let Some(key) = key else {
            let hint = "press Enter in the terminal of quiltd ui for a new one";
            return Ok(refuse(StatusCode::UNAUTHORIZED, "this link was used already, or has expired", hint));
        };

        let headers = HeaderMap::from_iter([(header::AUTHORIZATION, HeaderValue::from_str(&format!("Bearer {key}"))?)]);
        let (replica, answer) = self.send(&Method::POST, SESSION_PATH, headers, Bytes::from_static(b"{}")).await?;
        if !answer.status().is_success() {
            return Ok(self.respond(replica, answer, None));
        }

        let mut session: Session = answer.json().await?;
        session.key = session.token.is_none().then(|| key.clone());
        Ok(([(header::CACHE_CONTROL, "no-store")], Json(session)).into_response())
    }

    /// Sends a request to a replica that is ready. A write goes to a second replica only if it has not reached the
    /// first, or is a login.
    async fn send(
        &self,
        method: &Method,
        target: &str,
        headers: HeaderMap,
        body: Bytes,
    ) -> anyhow::Result<(Arc<Replica>, reqwest::Response)> {
        // A GET that switches its protocol is not repeated, because it can start a command in a container.
        let is_repeatable = method.is_safe() && !headers.contains_key(header::UPGRADE) || target == SESSION_PATH;
        let mut tried = Vec::new();

        loop {
            let replica = self.replicas.choose(&tried, FRESH).await.ok().context("no replica responds")?;
            let request = self.replicas.http().request(method.clone(), format!("{}{target}", replica.url));
            let is_unsent = tokio::select! {
                biased;
                outcome = request.headers(headers.clone()).body(body.clone()).send() => match outcome {
                    Ok(answer) => return Ok((Arc::clone(&replica), answer)),
                    Err(error) => error.is_connect(),
                },
                () = self.replicas.supervise(&replica) => false,
            };
            replica.mark_failed("a request has failed");
            anyhow::ensure!(
                is_unsent || is_repeatable,
                "the replica did not respond; the request may have taken effect"
            );
            tried.push(replica);
        }
    }

    /// Passes a replica's response on to the browser, as a stream or a WebSocket. Either ends when the relay stops
    /// using that replica, so that the page connects again.
    fn respond(&self, replica: Arc<Replica>, answer: reqwest::Response, upgrade: Option<OnUpgrade>) -> Response {
        let status = answer.status();
        let headers = end_to_end(answer.headers().clone());
        let replicas = self.replicas.clone();
        let lost = Box::pin(async move { replicas.supervise(&replica).await });
        let upgrade = if status == StatusCode::SWITCHING_PROTOCOLS { upgrade } else { None };
        let Some(upgrade) = upgrade else {
            return (status, headers, Body::from_stream(answer.bytes_stream().take_until(lost))).into_response();
        };

        tokio::spawn(async move {
            let (Ok(page), Ok(mut server)) = tokio::join!(upgrade, answer.upgrade()) else { return };
            let mut page = TokioIo::new(page);
            tokio::select! {
                _closed = tokio::io::copy_bidirectional(&mut page, &mut server) => {}
                () = lost => {}
            }
        });
        (status, headers).into_response()
    }
}

/// Whether a request comes from the console's own page. Other sites can send requests to loopback, and can point their
/// DNS names at it. The port is not checked, since it may be that of an SSH tunnel.
fn is_local(headers: &HeaderMap) -> bool {
    let Some(Ok(authority)) = headers.get(header::HOST).map(|host| Authority::try_from(host.as_bytes())) else {
        return false;
    };
    let host = authority.host().trim_matches(['[', ']']);
    (host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback()))
        && headers.get(header::ORIGIN).is_none_or(|origin| *origin == format!("http://{authority}"))
}

fn end_to_end(mut headers: HeaderMap) -> HeaderMap {
    for name in NOT_PASSED_ON {
        headers.remove(name);
    }
    if headers.contains_key(header::UPGRADE) {
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    }
    headers
}

fn refuse(status: StatusCode, message: &str, hint: &str) -> Response {
    let error_code = status.canonical_reason().unwrap_or_default().to_uppercase().replace(' ', "_");
    let body = ErrorBody { error: message.to_owned(), error_code, hint: Some(hint.to_owned()), ..ErrorBody::default() };
    (status, Json(body)).into_response()
}
