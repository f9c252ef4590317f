//! The product's transport: sockets with mutual TLS. This is the only part of the crate that uses tokio beyond
//! openraft's runtime abstraction.

mod accept;
mod dial;
mod one_frame;
#[cfg(test)]
mod peer_authentication;
mod purpose;
mod stream;
mod tls;

use std::io;

pub(crate) use accept::listen;
pub(super) use dial::{Channel, control, data, snapshots};
pub(super) use stream::{PeerId, PeerStream};
pub(crate) use tls::Tls;
pub use tls::{PeerIdentity, peer_name, replica_of};

/// A socket that accepts peers.
pub type Listener = std::net::TcpListener;

/// Prepares a listener that was bound elsewhere.
pub(crate) fn make_ready(listener: &Listener) -> io::Result<()> {
    listener.set_nonblocking(true)
}
