//! [`Server`]: the entry point of all HTTP requests. Each request runs in the *gate*, the component that limits its
//! memory and CPU time, and is served by a [`Mount`] or by the Kubernetes API. The server also adds the header
//! `Audit-Id`, and closes the connection instead of responding if the outcome of a write is unknown.

mod console;
mod entrance;
mod refused_headers;
mod repeats;
mod request_span;
mod routing;

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use bytes::Bytes;
use http::header::{CONNECTION, EXPECT};
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use parking_lot::Mutex;
use quilt_raft::{Stopwatch, TraceId};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;
use tower::{Service, ServiceExt};
use tracing::{Instrument, Span};

use self::refused_headers::refusal_of;
use self::repeats::{RecentRefusals, Signature};
use crate::access::audit::PendingEvent;
use crate::access::authn::credential::is_tenant_disabled;
use crate::access::authn::logins::Method as Login;
use crate::access::identity::PeerCertificate;
use crate::gate::SMALL_HEADER_BYTES;
use crate::http::connection::ReceivedAt;
use crate::http::headers::{REQUEST_ID, mark_unique};
use crate::http::problem::{Abandon, Problem};
use crate::http::query::Query;
use crate::http::request_body::{UnreadBody, discard};
use crate::http::request_labels::RequestLabels;
use crate::http::request_metrics::MeasuredRequest;
use crate::kubernetes::context::Api;

/// The most bytes in the path, the query and the headers of a request together, as in kube-apiserver: selectors can be
/// long. As in HTTP/2, each field counts with its name, its value and 32 bytes more.
pub const HEADER_BYTES_MAX: usize = 1 << 20;
const FIELD_OVERHEAD_BYTES: usize = 32;

const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");

/// The HTTP service of a replica. It is cheap to clone, and all listeners share one.
#[derive(Clone)]
pub struct Server {
    api: Arc<Api>,
    mounts: Arc<[Mount]>,
    refusals: Arc<RecentRefusals>,
}

/// A router for paths outside of the Kubernetes API. If a request for such a path is refused before it reaches the
/// router, the error has the format of the Quilt API.
pub struct Mount {
    /// Whether the router serves a path.
    pub serves: fn(&str) -> bool,
    pub router: Router,
}

/// The connection, or the HTTP/2 stream, has to end without a response.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the outcome of a write is unknown: closing the connection without a response")]
pub struct Abandoned;

impl Server {
    /// Creates the service. A request goes to the first of `mounts` that serves its path, or else to the Kubernetes
    /// API.
    #[must_use]
    pub fn new(api: Arc<Api>, mounts: Vec<Mount>) -> Self {
        Self { api, mounts: mounts.into(), refusals: Arc::new(RecentRefusals::new()) }
    }

    #[must_use]
    pub const fn api(&self) -> &Arc<Api> {
        &self.api
    }

    /// # Errors
    /// [`Abandoned`] when the outcome of a write is unknown.
    pub async fn handle(&self, request: Request<Body>) -> Result<Response<Body>, Abandoned> {
        let arrived_at = ReceivedAt::find(request.extensions());
        let uri = request.uri().clone();
        let header_bytes = header_bytes(&request);
        // The id is copied, because it would keep the connection's read buffer allocated while a refusal waits.
        let audit_id = request.headers().get(&AUDIT_ID).and_then(|id| HeaderValue::from_bytes(id.as_bytes()).ok());
        let audit_id = audit_id.or_else(|| HeaderValue::from_str(&uuid::Uuid::new_v4().to_string()).ok());

        let mount = self.mounts.iter().find(|mount| (mount.serves)(request.uri().path()));
        // A request is signed outside of the gate, whose limits apply to a larger header.
        let may_repeat = mount.is_none() && header_bytes <= SMALL_HEADER_BYTES && self.repeats_refusals();
        let signature = may_repeat.then(|| self.refusals.sign(&request));

        let unread = UnreadBody::default();
        // On HTTP/2, closing the stream is enough to end an unread body: the client notices while it is still sending.
        let must_discard = request.version() < Version::HTTP_2;
        let expects_continue = request.headers().contains_key(EXPECT);
        // On HTTP/2 the body of a GET is dropped at once, unless the path may be that of the subresource `proxy`. The
        // connection would otherwise buffer it for as long as a long poll waits.
        let is_unwanted = !must_discard && request.method() == Method::GET && !request.uri().path().contains("/proxy");
        let mut request =
            request.map(|body| if is_unwanted { Body::empty() } else { unread.capture(body, expects_continue) });

        let id = audit_id.as_ref().and_then(|id| id.to_str().ok()).unwrap_or_default();
        let audit_event = PendingEvent::begin(self.api.options.audit.as_ref(), &self.api.replica, &mut request, id);

        let mut response = match signature.and_then(|signature| self.refusals.find(signature, Instant::now())) {
            Some((refusal, labels)) => self.repeat(request, refusal, labels),
            None => Box::pin(self.serve(request, header_bytes, mount, signature, audit_id.clone())).await?,
        };

        // On HTTP/2 the rest of the body is dropped before a refusal is delayed. Its buffered bytes would fill the window
        // of the connection, and hold up the other requests there.
        let rest = unread.take().filter(|_| must_discard);

        // The URI may be large, and no pool counts it any more.
        let timeout = (response.status() == StatusCode::TOO_MANY_REQUESTS).then(|| self.find_timeout(&uri));
        drop(uri);
        if let Some(timeout) = timeout {
            Box::pin(self.api.limits.delay_refusal(arrived_at, timeout, header_bytes)).await;
        }
        if let Some(rest) = rest {
            let must_close = discard(rest).await;
            if must_close {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
        }

        if let Some(mut audit_id) = audit_id {
            mark_unique(&mut audit_id);
            response.headers_mut().insert(AUDIT_ID, audit_id);
        }
        Ok(audit_event.answer(response))
    }

    /// Whether there is a flood. An audit log needs the user of each request, so there are no repeats beside one.
    fn repeats_refusals(&self) -> bool {
        self.api.limits.delays_refusals() && self.api.options.audit.is_none()
    }

    /// Counts a repeat in the metrics, and drops its request.
    fn repeat(&self, request: Request<Body>, refusal: Response<Body>, labels: RequestLabels) -> Response<Body> {
        let measured = MeasuredRequest::begin(&self.api.requests, &request, false, None, Span::none());
        *measured.labels.lock() = labels;
        drop(request);
        measured.finish(refusal)
    }

    /// Serves and measures a request that is no repeat.
    async fn serve(
        &self,
        request: Request<Body>,
        header_bytes: usize,
        mount: Option<&Mount>,
        signature: Option<Signature>,
        audit_id: Option<HeaderValue>,
    ) -> Result<Response<Body>, Abandoned> {
        let began = Instant::now();
        let trace_id = request_span::choose_id(request.headers(), audit_id.as_ref());
        let span = request_span::create_span(&trace_id, &request);
        let mut measured =
            MeasuredRequest::begin(&self.api.requests, &request, mount.is_some(), audit_id, span.clone());

        let mut response = self.pass_gate(request, header_bytes, mount, &trace_id, &measured).instrument(span).await;
        if response.extensions().get::<Abandon>().is_some() {
            measured.code = StatusCode::GATEWAY_TIMEOUT.as_u16();
            return Err(Abandoned);
        }

        if mount.is_some()
            && !response.headers().contains_key(REQUEST_ID)
            && let Ok(mut request_id) = HeaderValue::from_str(trace_id.as_str())
        {
            mark_unique(&mut request_id);
            response.headers_mut().insert(REQUEST_ID, request_id);
        }
        if let Some(signature) = signature {
            let labels = *measured.labels.lock();
            response = self.refusals.keep(signature, began, response, labels).await;
        }
        Ok(measured.finish(response))
    }

    fn find_timeout(&self, uri: &Uri) -> Duration {
        let max = self.api.options.deadline;
        Query::parse(uri.query()).and_then(|query| query.deadline(max)).unwrap_or(max)
    }

    /// Serves a request in the gate, which limits its memory and CPU time, and may move it to other threads.
    async fn pass_gate(
        &self,
        request: Request<Body>,
        header_bytes: usize,
        mount: Option<&Mount>,
        trace_id: &TraceId,
        measured: &MeasuredRequest,
    ) -> Response<Body> {
        let refuse = |problem: Problem| match mount {
            Some(_) if problem.is_answerable() => problem.envelope().into_response(trace_id.as_str()),
            _ => problem.response(),
        };

        if header_bytes > HEADER_BYTES_MAX {
            return refuse(Problem::header_too_large(HEADER_BYTES_MAX));
        }
        let arrival = self.api.gate.receive(header_bytes, request.extensions());
        let audit_event = PendingEvent::from_extensions(request.extensions());

        let server = self.clone();
        let router = mount.map(|mount| mount.router.clone());
        let labels = Arc::clone(&measured.labels);
        let work = async move { server.respond(request, router, &labels).await };
        let work = Stopwatch::scope(Some(measured.stopwatch.clone()), work);
        let work = TraceId::scope(Some(trace_id.clone()), work).in_current_span();
        let is_disabled = |tenant: &str| is_tenant_disabled(&self.api.replica.own_view(), tenant);
        arrival.serve(Box::pin(work), is_disabled).await.unwrap_or_else(|problem| audit_event.keep(refuse(problem)))
    }

    async fn respond(
        &self,
        request: Request<Body>,
        router: Option<Router>,
        labels: &Mutex<RequestLabels>,
    ) -> Response<Body> {
        let is_kubernetes = router.is_none();
        if let Some(refusal) = refused_headers::refusal(&request, is_kubernetes) {
            return refusal;
        }

        if let Some(audit) = &self.api.options.audit
            && !is_always_served(request.uri().path())
            && let Err(problem) = audit.admit().await
        {
            return if is_kubernetes { problem.response() } else { refusal_of(&problem, request.headers()) };
        }

        let Some(router) = router else { return routing::serve(&self.api, request, labels).await };
        let login = Login::from_quilt_headers(request.headers());
        let result: Result<Response<Body>, Infallible> = router.oneshot(request).await;
        let Ok(response) = result;
        self.api.logins.note(login, response.status());
        response
    }

    /// Serves one accepted connection, TLS or plain, HTTP/1.1 or HTTP/2, until it ends.
    ///
    /// # Errors
    /// When the connection fails.
    pub async fn serve_connection<S>(
        &self,
        stream: S,
        peer: PeerCertificate,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let server = self.clone();
        let service = hyper::service::service_fn(move |request: Request<hyper::body::Incoming>| {
            let server = server.clone();
            let mut request = request.map(Body::new);
            request.extensions_mut().insert(peer.clone());
            async move { server.handle(request).await }
        });
        auto::Builder::new(TokioExecutor::new()).serve_connection_with_upgrades(TokioIo::new(stream), service).await
    }
}

/// Whether a request is served even if the audit log cannot record it. Health checks, metrics and the status are needed
/// to find out what is wrong. Agents, which run nodes in place of kubelets, are served because a node whose agent is
/// refused would lose its Pods.
fn is_always_served(path: &str) -> bool {
    const ALWAYS: [&str; 8] = [
        "/health",
        "/healthz",
        "/livez",
        "/readyz",
        "/metrics",
        "/api/admin/status",
        "/api/admin/metrics",
        "/api/agent/",
    ];
    ALWAYS.iter().any(|prefix| path.starts_with(prefix))
}

fn header_bytes(request: &Request<Body>) -> usize {
    let target = request.uri().path_and_query().map_or(0, |target| target.as_str().len());
    let fields = request.headers().iter().map(|(name, value)| name.as_str().len() + value.len() + FIELD_OVERHEAD_BYTES);
    target + fields.sum::<usize>()
}

impl<B> Service<Request<B>> for Server
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<axum::BoxError>,
{
    type Response = Response<Body>;
    type Error = Abandoned;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Abandoned>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Abandoned>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let server = self.clone();
        Box::pin(async move { server.handle(request.map(Body::new)).await })
    }
}

#[cfg(test)]
mod tests {
    use axum::routing::any;
    use quilt_proto::ReplicaId;
    use quilt_raft::{ProposeError, Replica};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::kubernetes::context::ApiOptions;
    use crate::store::seal::RootKey;

    async fn server(error: ProposeError) -> Server {
        let replica = Replica::memory(ReplicaId(1)).await;
        let api = Api::new(ApiOptions::new("test", RootKey::new([7; 32])), replica);
        let answer = move || std::future::ready(Problem::from(error.clone()).response());
        Server::new(api, vec![Mount { serves: |_| true, router: Router::new().fallback(any(answer)) }])
    }

    /// Returns all that a client receives on a connection whose write ends with `error`.
    async fn exchange(error: ProposeError) -> String {
        let (mut client, connection) = tokio::io::duplex(64 << 10);
        let server = server(error).await;
        let serving =
            tokio::spawn(async move { server.serve_connection(connection, PeerCertificate(None)).await.is_ok() });

        let request = b"POST /api/clusters HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
        client.write_all(request).await.expect("sent");
        let mut answer = Vec::new();
        client.read_to_end(&mut answer).await.expect("the connection is closed without an error");
        serving.await.expect("served");
        String::from_utf8(answer).expect("text")
    }

    /// After a write with an unknown outcome the connection is closed without a response. A write that was certainly
    /// not applied gets one.
    #[tokio::test]
    async fn writes_with_unknown_outcome_get_no_response() {
        assert_eq!(exchange(ProposeError::Unknown).await, "");
        assert_eq!(exchange(ProposeError::Stopped).await, "");

        let answered = exchange(ProposeError::NotApplied).await;
        assert!(answered.starts_with("HTTP/1.1 503 "), "{answered}");

        let busy = exchange(ProposeError::Overloaded { limit: "requests" }).await;
        assert!(busy.starts_with("HTTP/1.1 429 "), "{busy}");
        assert!(busy.to_lowercase().contains("\r\nretry-after: 1\r\n"), "{busy}");
    }

    /// The audit id in a response is marked as sensitive, which keeps it out of the HPACK table of its connection.
    #[tokio::test]
    async fn ids_of_requests_stay_out_of_the_header_table() {
        let server = server(ProposeError::NotApplied).await;
        let response = server.handle(Request::new(Body::empty())).await.expect("answered");
        assert!(response.headers()[&AUDIT_ID].is_sensitive());
    }
}
