//! [`Gateway`]: a TCP proxy that gives the control plane one address, for clients that cannot fail over themselves.
//!
//! Each connection leads to a replica that is ready, and is closed when that replica fails, so that the client connects
//! again. Containers reach the API through the agent's gateway. `quiltd proxy` runs a gateway for all other clients.
//!
//! The gateway passes TLS on unchanged, and so sees no credential. A client on the host verifies the replica's
//! certificate for the address `127.0.0.1`, and a client in a pod verifies it for the cluster IP of the API. Both
//! addresses are in the serving certificates that the control plane issues for itself. Where a reverse proxy ends TLS, the
//! connection goes through it in a [passthrough](super::passthrough).

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quilt_durable as durable;
use quilt_streams::relay;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use crate::control_plane::passthrough;
use crate::control_plane::replicas::{ATTEMPT_DELAY, FRESH, PROBE_TIMEOUT, Replica, Replicas, race};
use crate::error::AgentError;
use crate::host::identity::DataDirectory;

/// The most connections of all clients together. Further connections wait.
const CONNECTIONS_MAX: usize = 4096;
/// The pause after an error that affects all connections, such as too many open files.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a client has to send its first message.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// The first byte of a TLS record with a handshake message.
const HANDSHAKE: u8 = 22;

/// The header with the name of the gateway, in its response to a request without TLS.
pub const NAME_HEADER: &str = "x-quilt-gateway";

/// The most bytes that are read while the gateway waits for a replica to answer.
const FIRST_BYTES_MAX: usize = 256;

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// A connection to a replica that has begun to answer.
struct Upstream {
    replica: Arc<Replica>,
    stream: Box<dyn Stream>,
    /// The beginning of the answer.
    first: Vec<u8>,
}

#[derive(Debug)]
pub struct Gateway {
    pub listener: TcpListener,
    pub replicas: Replicas,
    /// The value of `NAME_HEADER`. It lets a program find out whether this gateway or another one listens on a port.
    pub name: String,
    /// The gateway ends after this time without a connection.
    pub idle_timeout: Option<Duration>,
}

impl Gateway {
    /// Opens the gateway of an agent. It listens on the same port as before the agent restarted, because the containers
    /// that still run know that port.
    pub(crate) async fn open(data: &DataDirectory, replicas: Replicas) -> Result<(Self, SocketAddr), AgentError> {
        let file = data.join("gateway.port");
        let stored = durable::read_optional(&file).map_err(AgentError::file(&file))?.unwrap_or_default();
        let port: u16 = std::str::from_utf8(&stored).ok().and_then(|port| port.trim().parse().ok()).unwrap_or(0);

        let at = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let listen = async |port| TcpListener::bind(at(port)).await;
        let listener = match listen(port).await {
            Err(error) if port != 0 => {
                warn!(port, %error, "the API has another port now: restart the containers that use it");
                listen(0).await
            }
            listener => listener,
        };
        let listener = listener.map_err(|source| AgentError::Listen { address: at(0), source })?;
        let address = listener.local_addr().map_err(|source| AgentError::Listen { address: at(0), source })?;

        if address.port() != port {
            durable::replace(&file, address.port().to_string().as_bytes()).map_err(AgentError::file(&file))?;
        }
        Ok((Self { listener, replicas, name: "agent".to_owned(), idle_timeout: None }, address))
    }

    /// Serves until it has been idle for its timeout. Dropping the future closes all connections.
    pub async fn serve(self) {
        let mut connections = JoinSet::new();

        loop {
            let idle_timeout = if connections.is_empty() { self.idle_timeout } else { None };
            tokio::select! {
                biased;
                Some(_) = connections.join_next() => {}
                accepted = self.listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                    Ok((client, _)) => drop(connections.spawn(serve(client, self.replicas.clone(), self.name.clone()))),
                    Err(error) => {
                        debug!(%error, "cannot accept a connection to the API");
                        sleep(ACCEPT_RETRY_INTERVAL).await;
                    }
                },
                () = sleep(idle_timeout.unwrap_or_default()), if idle_timeout.is_some() => return,
            }
        }
    }
}

/// Connects a client to a replica, until both have closed the connection or the replica is found to have failed.
async fn serve(mut client: TcpStream, replicas: Replicas, name: String) {
    let _slower = client.set_nodelay(true);
    let Ok(Ok(hello)) = timeout(HELLO_TIMEOUT, read_hello(&mut client, &name)).await else { return };

    let all = replicas.by_preference(&[]);
    let opened = match replicas.open_ready(all.clone(), FRESH, |replica| open(replica, &hello)).await {
        Ok(opened) => Some(opened),
        // No replica is ready, so those that have responded are tried, and then the configured addresses. An address
        // that was learned from a replica and has not responded is left out: it may belong to another server in this
        // network.
        Err(none) => {
            let given = all.iter().filter(|one| one.is_given && !none.responded.iter().any(|it| it.url == one.url));
            let attempts = none.responded.iter().chain(given).map(|one| open(Arc::clone(one), &hello)).collect();
            race(attempts, ATTEMPT_DELAY).await
        }
    };

    let Some(Upstream { replica, stream: upstream, first }) = opened else {
        debug!("no replica accepts a connection");
        return;
    };
    let Ok(()) = client.write_all(&first).await else { return };

    let count = |bytes: usize| {
        replica.received.fetch_add(bytes as u64, Ordering::Relaxed);
    };
    tokio::select! {
        // Set no idle timeout, because a Kubernetes watch may be silent for any length of time.
        () = relay(client, upstream, Duration::MAX, count) => {}
        () = replicas.supervise(&replica) => debug!(replica = %replica.url, "closing a connection to the replica"),
    }
}

/// Reads the first TLS record of a client, its `ClientHello`. Clients without TLS are refused: the first message is
/// sent to several replicas, and without TLS that message may be a request that writes.
async fn read_hello(client: &mut TcpStream, name: &str) -> io::Result<Vec<u8>> {
    let mut header = [0_u8; 5];
    client.read_exact(&mut header).await?;
    let [kind, _, _, high, low] = header;

    if kind != HANDSHAKE {
        let refusal = format!("HTTP/1.0 400 Bad Request\r\n{NAME_HEADER}: {name}\r\n\r\nThis port expects https://.\n");
        client.write_all(refusal.as_bytes()).await?;
        client.shutdown().await?;
        // Read the rest of the request, because closing with unread data would reset the connection.
        tokio::io::copy(client, &mut tokio::io::sink()).await?;
        return Err(io::ErrorKind::InvalidData.into());
    }

    let mut hello = header.to_vec();
    hello.resize(header.len() + usize::from(u16::from_be_bytes([high, low])), 0);
    client.read_exact(&mut hello[header.len()..]).await?;
    Ok(hello)
}

/// Connects to a replica and sends `hello`. Returns the connection once the replica has begun to answer. A connection
/// alone proves nothing, because the kernel also accepts it for a process that hangs.
async fn open(replica: Arc<Replica>, hello: &[u8]) -> Option<Upstream> {
    let opening = async {
        let stream = replica.connect().await?;
        stream.set_nodelay(true)?;
        let mut stream: Box<dyn Stream> = if replica.needs_passthrough.load(Ordering::Relaxed) {
            Box::new(Box::pin(passthrough::open(stream, &replica.url)).await?)
        } else {
            Box::new(stream)
        };

        stream.write_all(hello).await?;
        stream.flush().await?;
        let mut first = Vec::with_capacity(FIRST_BYTES_MAX);
        if stream.read_buf(&mut first).await? == 0 {
            Err(io::Error::other("it closed the connection"))
        } else {
            Ok((stream, first))
        }
    };

    let opened =
        timeout(replica.scale_timeout(PROBE_TIMEOUT), opening).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let (stream, first) = opened.inspect_err(|error| replica.mark_failed(&error.to_string())).ok()?;
    Some(Upstream { replica, stream, first })
}
