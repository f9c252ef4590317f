//! An HTTPS server on loopback with a self-signed certificate, for the webhooks of tests.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::Body;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use quilt_kube_api::{ApiOptions, RootKey};
use rustls::pki_types::PrivatePkcs8KeyDer;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::{JoinHandle, JoinSet};
use tokio_rustls::TlsAcceptor;

use crate::support::Plane;

pub(crate) struct HttpsServer {
    pub(crate) address: SocketAddr,
    ca_bundle: String,
    serving: JoinHandle<()>,
}

impl HttpsServer {
    /// Starts a server that calls `answer` for every request.
    pub(crate) async fn start<F>(answer: impl Fn(Request<Incoming>) -> F + Clone + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Response<Body>> + Send + 'static,
    {
        let generated = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).expect("a certificate");
        let config = rustls::ServerConfig::builder_with_provider(Arc::new(quilt_tls::crypto_provider()))
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_no_client_auth()
            .with_single_cert(
                vec![generated.cert.der().clone()],
                PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der()).into(),
            )
            .expect("a certificate");
        let acceptor = TlsAcceptor::from(Arc::new(config));

        let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
        let address = listener.local_addr().expect("an address");

        let serving = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let acceptor = acceptor.clone();
                let answer = answer.clone();
                connections.spawn(async move {
                    let Ok(stream) = acceptor.accept(stream).await else { return };
                    let service = hyper::service::service_fn(move |request| {
                        let response = answer(request);
                        async move { Ok::<_, std::convert::Infallible>(response.await) }
                    });
                    let connection = hyper::server::conn::http1::Builder::new();
                    let _ = connection.serve_connection(TokioIo::new(stream), service).await;
                });
            }
        });

        Self { address, ca_bundle: STANDARD.encode(generated.cert.pem()), serving }
    }

    /// Returns the `clientConfig` of a webhook at `path` on this server.
    pub(crate) fn client_config(&self, path: &str) -> Value {
        json!({"url": format!("https://{}/{path}", self.address), "caBundle": self.ca_bundle})
    }

    /// Starts a control plane whose operator allows webhook calls to this server.
    pub(crate) async fn plane(&self) -> Plane {
        let mut options = ApiOptions::new("test", RootKey::new([7; 32]));
        options.webhook_allow = vec![self.address.to_string().parse().expect("a host and a port")];
        Box::pin(Plane::start_with(options)).await
    }

    /// Closes the server's connections. From now on nothing listens at the address.
    pub(crate) async fn stop(self) {
        self.serving.abort();
        let _ = self.serving.await;
    }
}
