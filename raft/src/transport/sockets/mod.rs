//! The transport outside the simulation: sockets with mutual TLS. Only this module and the accepting side in
//! [`crate::rpc`] use tokio beyond openraft's runtime abstraction.

pub(crate) mod dial;
mod one_frame;
pub(crate) mod purpose;
pub(crate) mod relay;
pub(crate) mod stream;
pub(crate) mod tls;

use std::io;

pub(crate) use dial::{Channel, control, data, snapshots};
pub(crate) use stream::{PeerId, PeerStream};
pub(crate) use tls::Tls;
pub use tls::{PeerIdentity, peer_name, replica_of};

/// A socket that accepts peers.
pub type Listener = std::net::TcpListener;

/// Prepares a listener that was bound elsewhere.
pub(crate) fn make_ready(listener: &Listener) -> io::Result<()> {
    listener.set_nonblocking(true)
}
