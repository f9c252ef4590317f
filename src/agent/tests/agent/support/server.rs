//! One replica of the fake control plane: its TLS listener, and the faults that it can simulate.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use rcgen::KeyPair;
use rustls::ServerConfig;
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;

use super::State;
use super::routes::answer;

/// The fault that a [`Server`] simulates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fault {
    None,
    /// Every response has this status.
    Status(u16),
    /// Requests take effect, but the connection is closed without a response.
    LoseResponses,
    /// Connections are accepted, but no data is sent on them, not even a TLS handshake.
    Silent,
}

/// One replica of the fake control plane: a TLS listener and its connections.
pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    fault: Arc<Mutex<Fault>>,
    task: JoinHandle<()>,
    connections: Arc<Mutex<Vec<JoinHandle<()>>>>,
}

impl Server {
    /// Starts to listen on a free port of `ip`.
    pub(super) async fn start(
        ip: &str,
        tls: ServerConfig,
        index: usize,
        state: Arc<Mutex<State>>,
        version: watch::Sender<u64>,
    ) -> Self {
        let acceptor = TlsAcceptor::from(Arc::new(tls));
        let listener = TcpListener::bind((ip, 0)).await.expect("binds");
        let address = listener.local_addr().expect("address");

        let fault = Arc::new(Mutex::new(Fault::None));
        let connections: Arc<Mutex<Vec<JoinHandle<()>>>> = Arc::default();
        let replica = Replica { index, state, version, fault: fault.clone() };
        let connections_of_task = connections.clone();

        let task = tokio::spawn(async move {
            loop {
                let Ok((stream, _)) = listener.accept().await else { continue };
                let connection = tokio::spawn(serve_connection(stream, acceptor.clone(), replica.clone()));
                connections_of_task.lock().expect("lock").push(connection);
            }
        });

        Self { address, fault, task, connections }
    }

    pub(crate) fn set(&self, fault: Fault) {
        *self.fault.lock().expect("lock") = fault;
    }

    /// Closes the listener and all connections, like `kill -9`.
    pub(crate) fn kill(&self) {
        self.task.abort();
        for connection in self.connections.lock().expect("lock").drain(..) {
            connection.abort();
        }
    }
}

/// The data that a connection needs to answer requests.
#[derive(Clone)]
struct Replica {
    index: usize,
    state: Arc<Mutex<State>>,
    version: watch::Sender<u64>,
    fault: Arc<Mutex<Fault>>,
}

async fn serve_connection(stream: TcpStream, acceptor: TlsAcceptor, replica: Replica) {
    if *replica.fault.lock().expect("lock") == Fault::Silent {
        std::future::pending::<()>().await;
    }
    let Ok(stream) = acceptor.accept(stream).await else { return };

    // A request that gets no response drops `keep_open`, which closes the connection.
    let (keep_open, closed) = oneshot::channel::<()>();
    let keep_open = Arc::new(Mutex::new(Some(keep_open)));

    let service = service_fn(move |request| {
        let Replica { index, state, version, fault } = replica.clone();
        let keep_open = keep_open.clone();
        async move {
            let answer = answer(index, request, &state, &version, &fault).await;
            if answer.is_none() {
                drop(keep_open.lock().expect("lock").take());
                std::future::pending::<()>().await;
            }
            Ok::<_, Infallible>(answer.expect("pending otherwise"))
        }
    });

    let server = auto::Builder::new(TokioExecutor::new());
    tokio::select! {
        _ = server.serve_connection(TokioIo::new(stream), service) => {}
        _ = closed => {}
    }
}

/// Returns the TLS configuration of a replica, which offers HTTP/2 and HTTP/1.1.
pub(super) fn server_tls(certificate: &rcgen::Certificate, key: &KeyPair) -> ServerConfig {
    let provider = Arc::new(quilt_tls::crypto_provider());
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));

    let mut tls = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key)
        .expect("a certificate");

    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    tls
}
