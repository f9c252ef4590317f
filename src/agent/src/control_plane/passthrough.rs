//! Opens a *passthrough*: a byte stream to a replica through a reverse proxy that ends TLS. The [gateway](super::gateway)
//! sends its client's own TLS through it, so that the client and the replica see each other's certificates.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use http::header::{CONNECTION, HOST, UPGRADE};
use http::{Request, StatusCode, Uri};
use http_body_util::Empty;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use quilt_api_types::agents::{PASSTHROUGH_PATH, PASSTHROUGH_PROTOCOL};
use quilt_tls::ServerTrust;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// Accepts any certificate of the proxy. The stream stands in for plain TCP: the request has no credential, and the
/// gateway's client verifies the replica itself.
#[derive(Debug)]
struct AnyProxy;

impl ServerTrust for AnyProxy {
    fn check(
        &self,
        _leaf: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _now: UnixTime,
    ) -> Result<(), rustls::Error> {
        Ok(())
    }
}

/// Upgrades `stream`, a new connection to the proxy at `url`.
pub(super) async fn open(stream: TcpStream, url: &str) -> io::Result<TokioIo<Upgraded>> {
    let url: Uri = url.parse().map_err(io::Error::other)?;
    let authority = url.authority().ok_or(io::ErrorKind::InvalidInput)?;
    let name = ServerName::try_from(authority.host().trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)?;

    let config = quilt_tls::tls_client_with(Arc::new(AnyProxy)).map_err(io::Error::other)?.with_no_client_auth();
    let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;

    let request = Request::get(PASSTHROUGH_PATH).header(HOST, authority.as_str());
    let request = request.header(CONNECTION, "upgrade").header(UPGRADE, PASSTHROUGH_PROTOCOL);
    let request = request.body(Empty::<Bytes>::new()).map_err(io::Error::other)?;

    let upgrade = async {
        let response = sender.send_request(request).await.map_err(io::Error::other)?;
        let status = response.status();
        if status != StatusCode::SWITCHING_PROTOCOLS {
            let text = format!("HTTP status {status} for {PASSTHROUGH_PATH}: let the proxy pass the header Upgrade on");
            return Err(io::Error::other(text));
        }
        hyper::upgrade::on(response).await.map_err(io::Error::other)
    };
    let drive = async { connection.with_upgrades().await.map_err(io::Error::other) };

    let (upgraded, ()) = tokio::try_join!(upgrade, drive)?;
    Ok(TokioIo::new(upgraded))
}
