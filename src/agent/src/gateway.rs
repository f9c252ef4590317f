//! [`Gateway`]: the address at which containers reach the API of the control plane. Its connections lead to a replica that
//! responds, because clients in a container know only one address, and nothing forwards traffic to Services on this host.
//!
//! It passes on TLS as it is. A client verifies the replica by the name `127.0.0.1`, which is in the serving certificates
//! that the control plane makes for itself.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tracing::{debug, warn};

use crate::client::ControlPlane;
use crate::durable;
use crate::error::AgentError;
use crate::identity::DataDirectory;

/// The most connections of all containers together. Others wait.
const CONNECTIONS_MAX: usize = 4096;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// After an error that affects all connections, such as too many open files.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(crate) struct Gateway {
    listener: TcpListener,
    control: ControlPlane,
    pub(crate) address: SocketAddr,
}

impl Gateway {
    /// Listens on the port of the previous run, which containers that are still running know.
    pub(crate) async fn open(data: &DataDirectory, control: &ControlPlane) -> Result<Self, AgentError> {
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
        Ok(Self { listener, control: control.clone(), address })
    }

    pub(crate) async fn serve(self) {
        let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        loop {
            let Ok(place) = places.clone().acquire_owned().await else { return };
            match self.listener.accept().await {
                Ok((client, _)) => {
                    let control = self.control.clone();
                    tokio::spawn(async move {
                        carry(client, &control).await;
                        drop(place);
                    });
                }
                Err(error) => {
                    debug!(%error, "cannot accept a connection to the API");
                    tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                }
            }
        }
    }
}

/// Connects a client to the first replica that accepts, until one of them closes the connection.
async fn carry(mut client: TcpStream, control: &ControlPlane) {
    for server in control.by_preference() {
        let (Some(host), Some(port)) = (server.host_str(), server.port_or_known_default()) else { continue };
        let host = host.trim_matches(['[', ']']);
        if let Ok(Ok(mut replica)) = timeout(CONNECT_TIMEOUT, TcpStream::connect((host, port))).await {
            let _closed = copy_bidirectional(&mut client, &mut replica).await;
            return;
        }
        debug!(%server, "a container's connection goes to the next server");
    }
}
