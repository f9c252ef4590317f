//! Opens an HTTP connection to a server in a cluster, over the first of several routes that works. A slow route gets a
//! head start, and then the next is tried in parallel, as in Happy Eyeballs.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::header::{CONNECTION, UPGRADE};
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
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

use super::KubeletEndpoint;
use super::routes::Route;
use crate::access::leaf::AcceptedLeaf;
use crate::http::tls;
use crate::outbound::Outbound;

/// How long an address may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a route may take before the next one is tried as well.
const HEAD_START: Duration = Duration::from_secs(1);
/// The longest part of an agent's refusal that is passed on.
const REFUSAL_BYTES_MAX: usize = 1 << 10;

pub(super) type Sender = http1::SendRequest<Full<Bytes>>;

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
) -> Result<(&'r Route, Sender), String> {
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
            Ok(Some((at, Ok(sender)))) => return Ok((&routes[at], sender)),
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
) -> (usize, Result<Sender, String>) {
    let opened = async {
        match route {
            Route::Agent { node, pod, port } => secure(forward(outbound, node, pod, *port).await?, tls).await,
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
        let text = Limited::new(answer.into_body(), REFUSAL_BYTES_MAX).collect().await;
        let text = text.map(|text| text.to_bytes()).unwrap_or_default();
        return Err(node.explain(status, &String::from_utf8_lossy(&text)));
    }

    let connection = hyper::upgrade::on(answer).await.map_err(|error| error.to_string())?;
    spdy::dial(TokioIo::new(connection), port).await.map_err(|error| error.to_string())
}

/// Adds TLS to a stream, if `tls` is set, and starts HTTP on it.
async fn secure(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    tls: Option<&(TlsConnector, ServerName<'static>)>,
) -> Result<Sender, String> {
    let Some((connector, name)) = tls else { return speak_http(stream).await };
    let secured = Box::pin(connector.connect(name.clone(), stream)).await.map_err(|error| match error.kind() {
        // An agent has passed on why it cannot connect.
        io::ErrorKind::ConnectionRefused => error.to_string(),
        _ => quilt_tls::explain_algorithms(&format!("tls: {error}")),
    });
    speak_http(secured?).await
}

pub(super) async fn speak_http(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Result<Sender, String> {
    let (sender, connection) = http1::handshake(TokioIo::new(Box::new(stream))).await.map_err(|error| cause(&error))?;
    // This task ends once the sender and the last response were dropped, or the server closes the connection.
    tokio::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "a connection into a cluster failed");
        }
    });
    Ok(sender)
}

/// Returns the cause of an error. The text of hyper's own error is only "connection error".
pub(super) fn cause(error: &hyper::Error) -> String {
    error.source().map_or_else(|| error.to_string(), ToString::to_string)
}

/// Returns the text of an I/O error, without the operating system's error number.
fn reason(error: &io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or_default().to_lowercase()
}
