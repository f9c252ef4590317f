//! *Relay connections*: streams of bytes between two members, with the mutual TLS of their other connections. The layers
//! above use them to reach a node whose tunnel ends at another replica. Raft itself does not.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use rustix::net::sockopt;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio_rustls::TlsStream;

use super::purpose::Purpose;
use super::tls::{self, Tls};

/// The time of silence before TCP's first keep-alive probe, and between two probes. Without them, a quiet connection to a
/// host that has lost its power would never end.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
const KEEP_ALIVE_PROBES: u32 = 3;

/// A relay connection with an authenticated member.
pub type RelayStream = TlsStream<TcpStream>;

/// Serves the relay connections that other members open.
#[derive(Clone)]
pub(crate) struct RelayServer {
    /// The runtime that serves them. It is not that of Raft, which a large transfer must not delay.
    pub(crate) runtime: Handle,
    pub(crate) serve: Arc<dyn Fn(RelayStream) -> BoxFuture<'static, ()> + Send + Sync>,
}

/// Opens a relay connection to the member `id`.
pub(crate) async fn dial(tls: &Tls, address: &str, id: u64) -> io::Result<RelayStream> {
    let socket = super::dial::connect(address, Purpose::Relay).await?;
    keep_alive(&socket)?;
    Ok(tls.relay_connector().connect(tls::server_name(id), socket).await?.into())
}

pub(crate) fn keep_alive(socket: &TcpStream) -> io::Result<()> {
    sockopt::set_socket_keepalive(socket, true)?;
    sockopt::set_tcp_keepidle(socket, KEEP_ALIVE)?;
    sockopt::set_tcp_keepintvl(socket, KEEP_ALIVE)?;
    Ok(sockopt::set_tcp_keepcnt(socket, KEEP_ALIVE_PROBES)?)
}
