//! [`KubeletServer`]: the HTTPS endpoint of the node. It serves the paths of a kubelet: container logs, `/healthz`,
//! [metrics](crate::endpoint::metrics), and [connections to containers](crate::endpoint::streaming).
//!
//! Logs and connections are only for the control plane, which proves itself with a client certificate. Every other
//! client is *anonymous*. The control plane in turn pins the certificate of this endpoint, whose hash it got when the
//! node registered. The server is the same on its port and in the node's tunnel.

mod clients;

use std::convert::Infallible;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, stream};
use http::{Method, Request, Response, StatusCode, Version, header};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use quilt_api_types::nodes::NodeEndpoint;
use quilt_streams::tunnel;
use quilt_tls::Acceptor;
use rustls::RootCertStore;
use rustls::server::WebPkiClientVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls_pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;
use tracing::{Instrument, debug};

use self::clients::AnonymousConnections;
use crate::control_plane::replicas::Replicas;
use crate::endpoint::metrics::NodeMetrics;
use crate::endpoint::streaming::Streaming;
use crate::error::AgentError;
use crate::host::certificate::KubeletCertificate;
use crate::host::clock;
use crate::logs::request::{self, LogRequest};
use crate::logs::stream::send;
use crate::runtime::ClientRequest;
use crate::supervisor::Pods;
use crate::supervisor::observation::ContainerState;

/// How many chunks of a log are buffered for a slow client.
const CHUNKS_BUFFERED: usize = 4;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an anonymous client may take to send its first request, as with a kubelet.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an anonymous client may take to send each further request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

type Body = BoxBody<Bytes, io::Error>;

/// Whether a client has a certificate of the control plane. The TLS handshake has refused invalid ones already.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Client {
    Authenticated,
    Anonymous,
}

/// How a connection has reached the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Entrance {
    /// Any tenant can write this port into a Node, and have the control plane dial it.
    Port,
    /// Only requests of the node's own cluster enter the tunnel.
    Tunnel,
}

#[derive(Clone)]
pub(crate) struct KubeletServer {
    /// Replaced when the control plane gets new CAs.
    tls: Arc<Mutex<Acceptor>>,
    streaming: Streaming,
    metrics: Arc<NodeMetrics>,
    pods: Arc<Pods>,
    /// The cluster's ID. A client certificate of the control plane names either this ID or the host of one of the
    /// `replicas`.
    cluster: Arc<str>,
    replicas: Replicas,
}

impl KubeletServer {
    pub(crate) fn new(
        certificate: &KubeletCertificate,
        authority: &[CertificateDer<'static>],
        pods: Arc<Pods>,
        metrics: Arc<NodeMetrics>,
        cluster: &str,
        replicas: Replicas,
    ) -> Result<Self, AgentError> {
        let tls = Arc::new(Mutex::new(build_acceptor(certificate, authority)?));
        Ok(Self { tls, streaming: Streaming::new(pods.clone()), metrics, pods, cluster: cluster.into(), replicas })
    }

    /// Accepts clients with certificates of these CAs only, from the next connection on.
    pub(crate) fn trust(
        &self,
        certificate: &KubeletCertificate,
        authority: &[CertificateDer<'static>],
    ) -> Result<(), AgentError> {
        *self.tls.lock().unwrap_or_else(PoisonError::into_inner) = build_acceptor(certificate, authority)?;
        Ok(())
    }

    pub(crate) async fn serve(self, listener: TcpListener) {
        let mut anonymous = AnonymousConnections::default();
        loop {
            let (stream, from) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    // Usually there are no free file descriptors: wait until some are closed.
                    debug!(%error, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    continue;
                }
            };

            // The control plane may call a webhook through this connection. Such a call consists of small messages, each
            // of which waits for the one before, so Nagle's algorithm would delay it.
            let _only_slower = stream.set_nodelay(true);
            let displaced = anonymous.admit(from.ip()).map(drop);
            tokio::spawn(self.clone().connection(stream, Entrance::Port, displaced));
        }
    }

    /// Serves a stream of the node's tunnel in a task.
    pub(crate) fn serve_stream(&self, stream: tunnel::Stream) {
        tokio::spawn(self.clone().connection(stream, Entrance::Tunnel, std::future::pending()));
    }

    /// Serves one connection. An anonymous connection also ends when it is idle, or when it is `displaced` by newer
    /// ones.
    async fn connection(
        self,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        entrance: Entrance,
        mut displaced: impl Future<Output = ()> + Unpin,
    ) {
        let tls = self.tls.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let handshake = tokio::select! {
            handshake = timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)) => handshake,
            () = &mut displaced => return,
        };
        let stream = match handshake {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => {
                debug!(%error, "TLS handshake failed");
                return;
            }
            Err(_elapsed) => return,
        };

        let client = match stream.get_ref().1.peer_certificates() {
            Some([own, ..]) if clients::is_control_plane(own, &self.cluster, &self.replicas.urls()) => {
                Client::Authenticated
            }
            _ => Client::Anonymous,
        };

        let Self { pods, streaming, metrics, .. } = self;
        let requested = Arc::new(Notify::new());
        let displaced = if client == Client::Anonymous { Some(displaced) } else { None };
        let requests = Arc::clone(&requested);
        let may_connect = client == Client::Authenticated && entrance == Entrance::Tunnel;
        let service = service_fn(move |request: Request<Incoming>| {
            requested.notify_one();
            let pods = pods.clone();
            let streaming = streaming.clone();
            let metrics = metrics.clone();
            async move {
                let is_upgrade = request.headers().contains_key(header::UPGRADE);
                // hyper leaves out the body of a response to HEAD only in HTTP/1.
                let wants_no_body = request.method() == Method::HEAD && request.version() == Version::HTTP_2;

                let response = if is_upgrade && client == Client::Authenticated {
                    streaming.respond(request).map(box_body)
                } else if request.method() == Method::CONNECT && may_connect {
                    streaming.connect(request).await.map(box_body)
                } else if let Some(response) = scrape(&metrics, client, &request).await {
                    response
                } else {
                    handle(&pods, client, &request)
                };
                Ok::<_, Infallible>(if wants_no_body { response.map(|_| Body::default()) } else { response })
            }
        });

        let server = auto::Builder::new(TokioExecutor::new());
        let served = server.serve_connection_with_upgrades(TokioIo::new(stream), service);
        let result = match displaced {
            None => served.await,
            Some(displaced) => tokio::select! {
                result = served => result,
                () = displaced => Err("others need its place".into()),
                () = wait_until_idle(&requests) => Err("it is idle".into()),
            },
        };

        if let Err(error) = result {
            debug!(%error, "connection ended");
        }
    }
}

async fn wait_until_idle(requests: &Notify) {
    let mut limit = FIRST_REQUEST_TIMEOUT;
    while timeout(limit, requests.notified()).await.is_ok() {
        limit = IDLE_TIMEOUT;
    }
}

fn build_acceptor(
    certificate: &KubeletCertificate,
    authority: &[CertificateDer<'static>],
) -> Result<Acceptor, AgentError> {
    let failed = |error: &dyn std::fmt::Display| AgentError::Tls(error.to_string());
    let mut roots = RootCertStore::empty();
    for root in authority {
        roots.add(root.clone()).map_err(|error| failed(&error))?;
    }

    let provider = Arc::new(quilt_tls::crypto_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider))
        .allow_unauthenticated()
        .build()
        .map_err(|error| failed(&error))?;

    let certified = CertifiedKey::from_der(vec![certificate.certificate()], certificate.key(), &provider);
    let certified = certified.map_err(|error| failed(&error))?;
    Ok(Acceptor::new(Arc::new(SingleCertAndKey::from(certified)), verifier))
}

/// Answers a request for metrics. Returns `None` if the path is not a metrics path.
async fn scrape(metrics: &NodeMetrics, client: Client, request: &Request<Incoming>) -> Option<Response<Body>> {
    let path = request.uri().path();
    // When the control plane proxies a request and has authorized its client, it puts a prefix before the path.
    let proxied = if client == Client::Authenticated { path.strip_prefix(&metrics.proxy_prefix) } else { None };
    let endpoint = NodeEndpoint::at(proxied.unwrap_or(path))?;

    if request.method() != Method::GET {
        return Some(refuse_method());
    }

    let response = if proxied.is_none()
        && let Err(refusal) = metrics.access.check(request.headers(), endpoint.subresource()).await
    {
        refusal
    } else {
        metrics.serve(endpoint).await
    };
    Some(response.map(box_body))
}

fn refuse_method() -> Response<Body> {
    let mut response = text(StatusCode::METHOD_NOT_ALLOWED, "only GET is allowed");
    response.headers_mut().insert(header::ALLOW, header::HeaderValue::from_static("GET"));
    response
}

/// Answers a request for `/healthz` or for a container's log.
fn handle(pods: &Pods, client: Client, request: &Request<Incoming>) -> Response<Body> {
    let path = request.uri().path();
    if path == "/healthz" {
        return text(StatusCode::OK, "ok");
    }

    let query = request.uri().query().unwrap_or_default();
    let Some(parsed) = request::parse(path, query, clock::now()) else {
        return text(StatusCode::NOT_FOUND, "404 page not found");
    };

    if client == Client::Anonymous {
        return text(StatusCode::UNAUTHORIZED, "a client certificate of the control plane is required");
    }
    if request.method() != Method::GET {
        return refuse_method();
    }

    match parsed {
        Err(wrong) => text(StatusCode::BAD_REQUEST, &wrong),
        Ok(request) => container_logs(pods, request),
    }
}

fn container_logs(pods: &Pods, request: LogRequest) -> Response<Body> {
    let LogRequest { namespace, pod, uid, container, previous, read } = request;
    let found = pods.find(&namespace, &pod).filter(|state| uid.is_none_or(|uid| uid == state.pod().uid));
    let Some(state) = found else {
        return text(StatusCode::NOT_FOUND, &format!("pod \"{pod}\" in namespace \"{namespace}\" is not on this node"));
    };

    let seen = state.seen().borrow().clone();
    let record = seen.records().find(|record| record.name == container);
    let Some(record) = record else {
        return text(StatusCode::NOT_FOUND, &format!("container \"{container}\" is not in pod \"{pod}\""));
    };

    let run = if previous {
        record.previous_run()
    } else {
        match (&record.state, &record.last) {
            (ContainerState::Waiting { reason, .. }, None) => {
                return text(
                    StatusCode::BAD_REQUEST,
                    &format!("container \"{container}\" in pod \"{pod}\" is waiting to start: {reason}"),
                );
            }
            _ => Some(record.restart_count),
        }
    };
    let Some(run) = run else {
        return text(
            StatusCode::BAD_REQUEST,
            &format!("previous terminated container \"{container}\" in pod \"{pod}\" not found"),
        );
    };

    if let Err(why) = state.pods.runtime.admit_client(ClientRequest::Logs) {
        return text(StatusCode::NOT_FOUND, why);
    }

    let (sender, receiver) = mpsc::channel(CHUNKS_BUFFERED);
    tokio::spawn(send(state.logs.container(&container), run, read, sender).instrument(state.pod().create_span()));
    let frames = stream::unfold(receiver, |mut receiver| async {
        let chunk = receiver.recv().await?;
        Some((chunk.map(Frame::data), receiver))
    });
    respond(StatusCode::OK, StreamBody::new(frames).boxed())
}

fn text(status: StatusCode, text: &str) -> Response<Body> {
    respond(status, box_body(Full::new(Bytes::copy_from_slice(text.as_bytes()))))
}

fn box_body(body: impl hyper::body::Body<Data = Bytes, Error = Infallible> + Send + Sync + 'static) -> Body {
    BodyExt::boxed(body.map_err(|never| match never {}))
}

fn respond(status: StatusCode, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}
