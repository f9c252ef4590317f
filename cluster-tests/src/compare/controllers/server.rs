//! [`ScriptedServer`]: a minimal HTTPS server for the comparison of quiltd's controllers with those of Kubernetes.
//!
//! The control plane under test calls it as an admission webhook, as an aggregated API of metrics, or as a kubelet. The
//! answers come from the [`Scenes`], which hold the state of the scenarios that are being played.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use http::StatusCode;
use rcgen::{CertificateParams, KeyPair};
use reqwest::Url;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::scene::Scenes;
use super::{metrics, webhook};
use crate::client::{crypto_provider, generate_key};

pub(super) const HOST: &str = "127.0.0.1";

pub(super) struct ScriptedServer {
    pub address: SocketAddr,
    /// The server's certificate, in PEM format.
    pub certificate: String,
    listener: TcpListener,
    acceptor: TlsAcceptor,
}

impl ScriptedServer {
    pub(super) async fn bind_self_signed() -> Result<Self> {
        let key = generate_key()?;
        let certificate = CertificateParams::new([HOST.to_owned()])?.self_signed(&key)?;
        Self::bind(certificate.pem(), &key).await
    }

    pub(super) async fn bind(certificate: String, key: &KeyPair) -> Result<Self> {
        let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes())?];
        let config = rustls::ServerConfig::builder_with_provider(crypto_provider().into())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain, PrivatePkcs8KeyDer::from(key.serialize_der()).into())?;

        let listener = TcpListener::bind((HOST, 0)).await?;
        Ok(Self { address: listener.local_addr()?, certificate, listener, acceptor: Arc::new(config).into() })
    }

    pub(super) async fn serve(self, scenes: Rc<Scenes>) -> Result<Infallible> {
        loop {
            let (stream, _) = self.listener.accept().await?;
            // The task ends with its connection.
            tokio::task::spawn_local(serve_connection(self.acceptor.clone(), stream, scenes.clone()));
        }
    }
}

/// Answers the HTTP/1.1 requests of one connection until it is closed.
async fn serve_connection(acceptor: TlsAcceptor, stream: TcpStream, scenes: Rc<Scenes>) -> Result<Infallible> {
    stream.set_nodelay(true)?;
    let mut stream = BufReader::new(acceptor.accept(stream).await?);

    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            ensure!(stream.read_line(&mut head).await? > 0, "the connection is closed");
        }
        let target = head.split(' ').nth(1).context("the request has no target")?;
        let url = Url::parse(&format!("https://server{target}"))?;

        head.make_ascii_lowercase();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length:")).unwrap_or("0");
        let mut body = vec![0; length.trim().parse()?];
        stream.read_exact(&mut body).await?;

        let response = answer(&scenes, &url, std::str::from_utf8(&body)?)?;
        stream.write_all(response.as_bytes()).await?;
        stream.flush().await?;
    }
}

/// Returns the whole HTTP response to a request.
fn answer(scenes: &Scenes, url: &Url, body: &str) -> Result<String> {
    let (status, document) = match url.path() {
        "/metrics/resource" => {
            return Ok(format_response(StatusCode::OK, "text/plain", &metrics::format_usage(scenes)));
        }
        path @ ("/mutating" | "/validating") => webhook::answer_review(scenes, path, body)?,
        _ => metrics::answer_query(scenes, url),
    };
    Ok(format_response(status, "application/json", &document.to_string()))
}

fn format_response(status: StatusCode, media: &str, body: &str) -> String {
    format!("HTTP/1.1 {status}\r\ncontent-type: {media}\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}
