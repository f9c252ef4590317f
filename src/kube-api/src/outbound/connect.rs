//! Opens an HTTP connection to a server in a cluster, over the first of several routes that works. A slow route gets a
//! head start, and then the next is tried in parallel, as in Happy Eyeballs.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::header::{CONNECTION, UPGRADE};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use quilt_streams::spdy;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, ToSocketAddrs};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;

use super::KubeletEndpoint;
use super::routes::Route;
use crate::access::leaf::AcceptedLeaf;
use crate::http::tls;
use crate::outbound::Outbound;

/// How long an address may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a route may take before the next one is tried as well.
const HEAD_START: Duration = Duration::from_secs(1);
/// The longest part of a server's error message that is passed on.
const MESSAGE_BYTES_MAX: usize = 1 << 10;

pub(super) type Sender = http1::SendRequest<Full<Bytes>>;

/// A byte stream to a server: a TCP connection or a port that an agent forwards, with or without TLS.
pub(super) trait Transport: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Transport for T {}

/// How a server is verified, and which client certificate it is shown.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Tls {
    /// The name in the server's certificate.
    pub name: String,
    /// The trusted certificates, in DER. One of them has signed the server's certificate, or is that certificate.
    /// `None` accepts any server.
    pub authorities: Option<Vec<Vec<u8>>>,
    /// A client certificate and its key, as PEM.
    pub identity: Option<Arc<str>>,
}

impl Tls {
    fn connector(&self) -> Result<(TlsConnector, ServerName<'static>), Box<dyn Error>> {
        let mut config = match &self.authorities {
            Some(authorities) => tls::config(authorities)?,
            None => quilt_tls::tls_client_with(Arc::new(AcceptedLeaf::Any))?.with_no_client_auth(),
        };

        if let Some(identity) = &self.identity {
            let chain = vec![CertificateDer::from_pem_slice(identity.as_bytes())?];
            let key = PrivateKeyDer::from_pem_slice(identity.as_bytes())?;
            let certified = CertifiedKey::from_der(chain, key, &quilt_tls::crypto_provider())?;
            config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(certified));
        }

        Ok((TlsConnector::from(Arc::new(config)), ServerName::try_from(self.name.clone())?))
    }
}

/// Connects over the first route that works. If none does, the error is that of the first route.
pub(super) async fn open_first<'r>(
    outbound: &Outbound,
    routes: &'r [Route],
    tls: Option<&Tls>,
) -> Result<(&'r Route, Box<dyn Transport>), String> {
    let tls = tls.map(Tls::connector).transpose().map_err(|error| error.to_string())?;

    let mut attempts = FuturesUnordered::new();
    let mut started = 0;
    let mut why = String::new();
    loop {
        if let Some(route) = routes.get(started) {
            attempts.push(open(outbound, started, route, tls.as_ref()));
            started += 1;
        }

        match timeout(HEAD_START, attempts.next()).await {
            Ok(Some((at, Ok(stream)))) => return Ok((&routes[at], stream)),
            Ok(Some((0, Err(error)))) => why = error,
            Ok(None) => return Err(why),
            Ok(Some(_)) | Err(_) => {}
        }
    }
}

/// Connects over one route. Returns the route's index `at` with the result.
async fn open(
    outbound: &Outbound,
    at: usize,
    route: &Route,
    tls: Option<&(TlsConnector, ServerName<'static>)>,
) -> (usize, Result<Box<dyn Transport>, String>) {
    let opened = async {
        match route {
            Route::Agent { node, pod, port } => secure(forward(outbound, node, pod, *port).await?, tls).await,
            Route::Node { node, address } => secure(connect_from(outbound, node, *address).await?, tls).await,
            Route::Address(address) => secure(dial(route, *address, CONNECT_TIMEOUT).await?, tls).await,
            // Most replicas cannot reach the addresses of Pods directly, and must not wait long to find that out.
            Route::Fallback(address) => secure(dial(route, *address, HEAD_START).await?, tls).await,
            Route::Host(host, port) => secure(dial(route, (host.clone(), *port), CONNECT_TIMEOUT).await?, tls).await,
        }
    };
    (at, opened.await)
}

async fn dial(route: &Route, address: impl ToSocketAddrs, limit: Duration) -> Result<TcpStream, String> {
    let stream = timeout(limit, TcpStream::connect(address)).await;
    let stream = stream.map_err(|_| format!("dial tcp {route}: i/o timeout"))?;
    let stream = stream.and_then(|stream| stream.set_nodelay(true).map(|()| stream));
    stream.map_err(|error| format!("dial tcp {route}: connect: {}", reason(&error)))
}

/// Asks an agent to forward a port of one of its Pods.
async fn forward(outbound: &Outbound, node: &KubeletEndpoint, pod: &str, port: u16) -> Result<spdy::Forwarded, String> {
    let request = Request::post(format!("/portForward/{pod}"))
        .header(CONNECTION, "Upgrade")
        .header(UPGRADE, spdy::SPDY)
        .header(spdy::PROTOCOL_HEADER, spdy::PORT_FORWARD);
    let answer = node.exchange(outbound, request, Bytes::new()).await?;

    let status = answer.status();
    if status != StatusCode::SWITCHING_PROTOCOLS {
        let message = read_message(answer.into_body()).await;
        return Err(node.explain(status, &message));
    }

    let connection = hyper::upgrade::on(answer).await.map_err(|error| error.to_string())?;
    spdy::dial(TokioIo::new(connection), port).await.map_err(|error| error.to_string())
}

/// Asks an agent to connect to an address in its network.
async fn connect_from(
    outbound: &Outbound,
    node: &KubeletEndpoint,
    address: SocketAddr,
) -> Result<impl Transport, String> {
    let answer = node.exchange_in_tunnel(outbound, Request::connect(address.to_string())).await?;

    let status = answer.status();
    if !status.is_success() {
        let message = read_message(answer.into_body()).await;
        return Err(node.explain(status, &message));
    }

    let connection = hyper::upgrade::on(answer).await.map_err(|error| error.to_string())?;
    Ok(TokioIo::new(connection))
}

/// Adds TLS to a stream, if `tls` is set.
async fn secure(
    stream: impl Transport,
    tls: Option<&(TlsConnector, ServerName<'static>)>,
) -> Result<Box<dyn Transport>, String> {
    let Some((connector, name)) = tls else { return Ok(Box::new(stream)) };
    let secured = Box::pin(connector.connect(name.clone(), stream)).await.map_err(|error| match error.kind() {
        // An agent has passed on why it cannot connect.
        io::ErrorKind::ConnectionRefused => error.to_string(),
        _ => quilt_tls::explain_algorithms(&format!("tls: {error}")),
    })?;
    Ok(Box::new(secured))
}

/// Starts HTTP on a new stream, and sends the first request. Returns the response, and the sender for later requests.
pub(super) async fn send_first(
    stream: Box<dyn Transport>,
    request: Request<Full<Bytes>>,
) -> Result<(Response<Incoming>, Sender), String> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(|error| cause(&error))?;

    // The request is queued before the connection runs. The stream may have failed already, and hyper tells the reason
    // only to a request that it has.
    let response = sender.send_request(request);

    // If the caller gives up before the response, the task is aborted. hyper would otherwise keep the connection until
    // the whole request is written, and a server need not read it.
    let task = AbortOnDropHandle::new(tokio::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "a connection into a cluster failed");
        }
    }));
    let response = response.await.map_err(|error| cause(&error))?;

    // The task now ends when the server closes the connection, or when all requests are written and the sender and the
    // last response were dropped. So a server that answers without reading the request keeps the connection open.
    drop(task.detach());
    Ok((response, sender))
}

/// Reads the body of an error response, and cuts it at [`MESSAGE_BYTES_MAX`]. If the body breaks off, returns the part
/// that has arrived.
pub(super) async fn read_message(mut body: impl Body<Data = Bytes> + Unpin) -> String {
    let mut message = Vec::new();
    while message.len() < MESSAGE_BYTES_MAX {
        let Some(Ok(frame)) = body.frame().await else { break };
        if let Some(data) = frame.data_ref() {
            message.extend_from_slice(data);
        }
    }

    message.truncate(MESSAGE_BYTES_MAX);
    String::from_utf8_lossy(&message).into_owned()
}

/// Returns the text of the cause of an error. hyper's own errors say only "connection error" or "operation was
/// canceled", and one of them may wrap another.
fn cause(error: &hyper::Error) -> String {
    let Some(source) = error.source() else { return error.to_string() };
    match source.downcast_ref::<hyper::Error>() {
        Some(inner) => cause(inner),
        None => source.to_string(),
    }
}

/// Returns the text of an I/O error, without the operating system's error number.
fn reason(error: &io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or_default().to_lowercase()
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use tokio::io::{AsyncReadExt, ReadBuf, duplex};

    use super::*;

    /// The reading half of a forwarded port, after the agent has reported that it cannot connect.
    struct RefusedPort;

    impl AsyncRead for RefusedPort {
        fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionRefused, "port 81: connection refused")))
        }
    }

    #[tokio::test]
    async fn a_stream_that_fails_before_the_request_is_written_keeps_its_reason() {
        let stream = tokio::io::join(RefusedPort, tokio::io::sink());

        let sent = send_first(Box::new(stream), Request::new(Full::default())).await;

        assert_eq!(sent.err().as_deref(), Some("port 81: connection refused"));
    }

    #[tokio::test]
    async fn giving_up_closes_the_connection_to_a_server_that_does_not_read() {
        // The stream reads from one pipe and writes to another, so that the test sees it close without reading the
        // request.
        let (input, mut observer) = duplex(1);
        let (output, mut server) = duplex(1);
        let stream = tokio::io::join(input, output);

        // The caller gives up when the server has read one byte.
        tokio::select! {
            sent = send_first(Box::new(stream), Request::new(Full::default())) => panic!("the request ended: {sent:?}"),
            first = server.read_u8() => assert_eq!(first.expect("a byte"), b'G'),
        }

        let closed = timeout(Duration::from_secs(60), observer.read(&mut [0])).await.expect("the connection is closed");
        assert_eq!(closed.expect("the end of the pipe"), 0);
    }

    #[tokio::test]
    async fn a_long_error_message_is_cut() {
        let body = Full::new(Bytes::from("x".repeat(3 * MESSAGE_BYTES_MAX)));

        assert_eq!(read_message(body).await, "x".repeat(MESSAGE_BYTES_MAX));
    }
}
