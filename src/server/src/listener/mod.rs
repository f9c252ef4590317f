//! The API listeners of a replica: TLS, and optionally plain HTTP on loopback.
//!
//! Each connection has its own task. The TLS handshake, the first request and the time between requests have deadlines,
//! so a silent client delays no others. Handlers find the client's certificate in the extensions of a request,
//! and there also its address, as `ConnectInfo`. Behind a trusted proxy that is the address that the proxy has named.

mod cork;
mod grace;
mod proxies;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::ConnectInfo;
use futures::FutureExt;
use futures::future::Either;
use hyper::body::{Body as _, Incoming};
use hyper::header::CONTENT_LENGTH;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Request, Response, StatusCode, Version};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use parking_lot::Mutex;
use quilt_kube_api::{Abandoned, HEADER_BYTES_MAX, PeerCertificate, ReceivedAt, Server};
use quilt_raft::Replica;
use quilt_tls::Acceptor;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use self::cork::Cork;
use self::grace::Grace;
pub(crate) use self::proxies::Proxies;
use crate::connections::{CloseReason, Connection, ConnectionLimits, Connections};
use crate::console::{self, Console, Port};
use crate::header_limit::HeaderLimit;
use crate::kv::Kv;
use crate::multiplexed::Multiplexed;
use crate::response_body::ResponseBody;

/// The number of connections that may wait to be accepted. It is large because, when another replica fails, all nodes
/// that used it reconnect at once. The kernel lowers it to `net.core.somaxconn`.
pub(crate) const BACKLOG: u16 = u16::MAX;
/// The most fields in an HTTP/1 header. hyper allocates room for all of them for each request.
const HEADER_FIELDS_MAX: usize = 2_000;
/// How long a shutdown waits for requests in progress.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a shutdown checks that there is a leader. Without one no request can complete.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// After this many checks in a row without a leader, a shutdown stops waiting for requests. Together they take longer
/// than an election.
const LEADER_CHECKS_MAX: u32 = 4;
/// How long an idle client may take to close its connection after it was asked to.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The APIs that a listener serves.
#[derive(Clone)]
pub(crate) struct Services {
    /// The Kubernetes API and the Quilt API.
    pub(crate) server: Server,
    /// `None` unless `--kv-api` is given.
    pub(crate) kv: Option<Kv>,
    pub(crate) console: Option<Console>,
    pub(crate) proxies: Arc<Proxies>,
    /// The replica. Requests can complete only while it has a leader and contact to a majority.
    pub(crate) replica: Replica,
}

impl Services {
    /// Returns the services for a port other than that of the API. They lack the key-value API, because such a port may
    /// be plain HTTP, over which an administrator's key must not be sent.
    pub(crate) fn on(&self, port: Port) -> Self {
        Self { kv: None, console: self.console.clone().map(|console| Console { port, ..console }), ..self.clone() }
    }

    /// Routes a request to its API. The future is boxed to keep it small, because it is moved several times on its way
    /// into a task.
    fn handle(
        &self,
        mut request: Request<Incoming>,
        client: SocketAddr,
        certificate: &PeerCertificate,
    ) -> impl Future<Output = Result<Response<Body>, Abandoned>> + Send + use<> {
        if let Some(kv) = &self.kv
            && Kv::serves(request.uri().path())
        {
            return Either::Left(kv.handle(request).map(Ok));
        }

        request.extensions_mut().insert(ReceivedAt(Instant::now()));
        request.extensions_mut().insert(ConnectInfo(client));
        request.extensions_mut().insert(certificate.clone());
        let server = self.server.clone();
        let request = request.map(Body::new);
        Either::Right(match self.console.clone() {
            Some(console) => async move { console.handle(&server, request).await }.boxed(),
            None => async move { server.handle(request).await }.boxed(),
        })
    }
}

/// Serves until `stop` becomes true, over TLS if `tls` is given.
pub(crate) async fn serve(
    listener: TcpListener,
    tls: Option<Acceptor>,
    services: Services,
    connections: Arc<Connections>,
    mut stop: watch::Receiver<bool>,
) {
    let builder = Arc::new(builder(&connections.limits));
    let tasks = TaskTracker::new();
    let mut accepts = true;

    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = stopped(&mut stop) => break,
        };
        let (stream, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                if accepts {
                    accepts = false;
                    tracing::warn!(%error, "cannot accept connections: retrying");
                }
                tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                continue;
            }
        };
        if !accepts {
            accepts = true;
            tracing::info!("accepting connections again");
        }

        // If all other connections are busy, this one is closed: the client can try another replica.
        let Some(connection) = connections.admit().await else { continue };
        let _ = stream.set_nodelay(true);
        let tls = tls.clone();
        let services = services.clone();
        let builder = Arc::clone(&builder);
        let stop = stop.clone();
        tasks.spawn(async move {
            let passthrough = match tls {
                Some(acceptor) => serve_tls(&builder, acceptor, stream, services, peer, connection, stop.clone()).await,
                None => {
                    let client = Client { address: peer, certificate: PeerCertificate::default(), http2: false };
                    serve_stream(&builder, stream, services, client, connection, stop.clone()).await
                }
            };
            if let Some(passthrough) = passthrough {
                Box::pin(passthrough.serve(&builder, stop)).await;
            }
        });
    }

    // From now on connections are refused, so that clients try another replica at once.
    drop(listener);
    tasks.close();

    let drained = tokio::select! {
        () = tasks.wait() => true,
        () = tokio::time::sleep(DRAIN_TIMEOUT) => false,
        () = wait_until_leaderless(&services.replica) => false,
    };
    if !drained {
        tracing::info!("closing connections with requests in progress");
    }
}

fn builder(limits: &ConnectionLimits) -> Builder<TokioExecutor> {
    let mut builder = Builder::new(TokioExecutor::new());
    // Headers up to twice the limit are received, so that the response can name the limit.
    let header_bytes = 2 * HEADER_BYTES_MAX;
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.header)
        .max_buf_size(header_bytes)
        .max_headers(HEADER_FIELDS_MAX);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(250)
        .keep_alive_interval(Some(limits.header))
        .max_header_list_size(u32::try_from(header_bytes).unwrap_or(u32::MAX));
    builder
}

async fn stopped(stop: &mut watch::Receiver<bool>) {
    drop(stop.wait_for(|stop| *stop).await);
}

/// Completes when there has been no leader for a while. A shutdown then stops waiting for requests in progress: if the
/// whole control plane is being stopped, they will never get the leader that they need.
async fn wait_until_leaderless(replica: &Replica) {
    let mut checks = 0;
    while checks < LEADER_CHECKS_MAX {
        tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
        checks = if replica.is_led() { 0 } else { checks + 1 };
    }
}

/// The other end of a connection.
struct Client {
    address: SocketAddr,
    certificate: PeerCertificate,
    http2: bool,
}

/// A connection whose client has asked to continue with TLS to this replica, inside of it. See [`proxies`].
struct Passthrough {
    upgrade: OnUpgrade,
    client: SocketAddr,
    outer: Arc<Connection>,
    services: Services,
}

impl Passthrough {
    async fn serve(self: Box<Self>, builder: &Builder<TokioExecutor>, stop: watch::Receiver<bool>) {
        let Self { upgrade, client, outer, services } = *self;
        let Some(acceptor) = services.proxies.passthrough.clone() else { return };
        let Ok(stream) = upgrade.await else { return };

        // From now on the inner connection has the deadlines and counts as idle or busy. Its end closes both.
        outer.request().keep_busy();
        let connection = outer.create_inner();

        // No proxy sees the requests inside, so their headers are the client's own.
        let services = Services { proxies: Arc::default(), ..services };
        serve_tls(builder, acceptor, TokioIo::new(stream), services, client, connection, stop).await;
    }
}

async fn serve_tls<S>(
    builder: &Builder<TokioExecutor>,
    acceptor: Acceptor,
    stream: S,
    services: Services,
    address: SocketAddr,
    connection: Connection,
    mut stop: watch::Receiver<bool>,
) -> Option<Box<Passthrough>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    // The handshake and its stream are boxed. This task lives as long as the connection, and would otherwise always
    // have room for both.
    let accepted = Box::pin(async move { acceptor.accept(stream).await.map(Box::new) });
    let handshake = tokio::select! {
        result = tokio::time::timeout(connection.limits().handshake, accepted) => result,
        _ = connection.must_close() => return None,
        () = stopped(&mut stop) => return None,
    };
    let stream = handshake.ok()?.ok()?;

    let session = stream.get_ref().1;
    let http2 = session.alpn_protocol() == Some(b"h2");
    let certificate = PeerCertificate::from_chain(
        session.peer_certificates().unwrap_or_default(),
        services.server.api().options.client_ca.as_deref(),
    );
    serve_stream(builder, stream, services, Client { address, certificate, http2 }, connection, stop).await
}

/// Serves the requests of a connection until it ends, or becomes a passthrough.
async fn serve_stream<S>(
    builder: &Builder<TokioExecutor>,
    stream: S,
    services: Services,
    client: Client,
    connection: Connection,
    mut stop: watch::Receiver<bool>,
) -> Option<Box<Passthrough>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let Client { address: peer, certificate, http2 } = client;
    let connection = Arc::new(connection);
    let stream = Cork::new(HeaderLimit::new(stream, Arc::clone(&connection), peer.ip()), http2);
    let requests = Arc::clone(&connection);

    let grace = Arc::new(Grace::begin());
    let renewed = Arc::clone(&grace);
    let replica = services.replica.clone();
    let contact_lost = Box::pin(grace.wait_for_end(|| replica.contact_lost()));

    let extension = connection.create_extension();
    let closer = connection.create_closer();
    let passthrough = Arc::new(Mutex::new(None));
    let asked = Arc::clone(&passthrough);
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(extension.clone());
        request.extensions_mut().insert(closer.clone());
        let guard = requests.request();
        let client = services.proxies.find_client(peer, request.headers());
        let arrival = services.proxies.classify(&request);
        if console::is_file(request.method(), request.uri().path()) {
            renewed.renew();
        }

        // hyper leaves out the body of a response to HEAD only in HTTP/1.
        let wants_no_body = request.method() == Method::HEAD && request.version() == Version::HTTP_2;
        let is_passthrough = services.proxies.is_passthrough(&request);
        let handled = if is_passthrough {
            let upgrade = hyper::upgrade::on(&mut request);
            let outer = Arc::clone(&requests);
            *asked.lock() = Some(Box::new(Passthrough { upgrade, client, outer, services: services.clone() }));
            Either::Left(async { Ok(proxies::accept_passthrough()) })
        } else {
            Either::Right(services.handle(request, client, &certificate))
        };
        handled.map(move |result| {
            result.map(|mut response| {
                arrival.adapt(&mut response);
                if wants_no_body {
                    remove_body(&mut response);
                }
                if response.status() == StatusCode::SWITCHING_PROTOCOLS && !is_passthrough {
                    guard.keep_busy();
                }
                response.map(|body| ResponseBody::new(body, guard))
            })
        })
    });

    let served = builder.serve_connection_with_upgrades(TokioIo::new(stream.clone()), service).into_owned();
    let mut served = Multiplexed::new(served, || http2 && connection.count_requests() > 1);
    let reason = tokio::select! {
        result = stream.drive(&mut served) => {
            if let Err(error) = result {
                tracing::debug!(%peer, %error, "connection ended");
            }
            return passthrough.lock().take();
        }
        reason = connection.must_close() => reason,
        () = stopped(&mut stop) => CloseReason::Shutdown,
        () = contact_lost => CloseReason::Shutdown,
    };
    if reason == CloseReason::Replaced {
        return None;
    }

    // Sends GOAWAY to an HTTP/2 client, and completes the requests that it has sent before.
    served.connection().graceful_shutdown();
    while tokio::time::timeout(CLOSE_TIMEOUT, stream.drive(&mut served)).await.is_err() {
        if !connection.is_busy() {
            break;
        }
    }
    None
}

/// Drops the body of a response, which still announces its length.
fn remove_body(response: &mut Response<Body>) {
    let body = std::mem::take(response.body_mut());
    if let Some(length) = body.size_hint().exact().filter(|length| *length > 0) {
        response.headers_mut().insert(CONTENT_LENGTH, length.into());
    }
}

#[cfg(test)]
mod tests;
