//! The connections between replicas, and what a replica knows about its peers. [`crate::rpc`] sends and answers Raft's
//! messages on these connections.
//!
//! - [`peers`]: all peers of this replica. [`connection`]: the three connections to one peer, and the peer's last
//!   answer to a ping.
//! - [`control`]: the protocol of the connection for votes, heartbeats and pings.
//! - `sockets` and `modelled`: TLS over TCP, and the simulation's network. Exactly one is compiled, under the name
//!   `wire`.
//! - [`convert`]: openraft's messages as protobuf.
//! - [`link`], [`dials`], [`liveness`] and [`reach`]: how fast a link is, whether a connection can be opened, which
//!   members answer, and which members can connect to each other.
//! - [`promise`]: how long a follower will vote for no other leader. [`epochs`]: peers that were refused because only
//!   one side was restored from a backup.
//! - `probe`: pings the members without running a replica. `authority`: certificates for tests.

#[cfg(all(test, not(simulated)))]
pub(crate) mod authority;
pub(crate) mod connection;
pub(crate) mod control;
pub(crate) mod convert;
mod dials;
mod epochs;
pub(crate) mod link;
pub(crate) mod liveness;
#[cfg(simulated)]
pub(crate) mod modelled;
mod peers;
#[cfg(not(simulated))]
mod probe;
pub(crate) mod promise;
pub(crate) mod reach;
// `sockets` calls tokio directly, which clippy forbids in code that also runs in the simulation.
#[cfg(not(simulated))]
#[allow(clippy::disallowed_methods)]
pub(crate) mod sockets;

use std::time::Duration;

pub(crate) use connection::{Connection, PeerHealth, PeerReport};
pub(crate) use convert::vote_in;
pub(crate) use link::{Link, SLOW_BITS_PER_SECOND, SLOW_ROUND_TRIP};
pub(crate) use peers::{Dialer, PeerError, Peers};
#[cfg(not(simulated))]
pub use probe::{Probe, reachable};
// The transport below: sockets with TLS, or the simulation's network.
#[cfg(simulated)]
pub(crate) use modelled as wire;
#[cfg(simulated)]
pub use modelled::{LinkLimits, Listener, Net, PeerIdentity, Weather};
#[cfg(not(simulated))]
pub(crate) use sockets as wire;
#[cfg(not(simulated))]
pub use sockets::{Listener, PeerIdentity, peer_name, replica_of};
pub(crate) use wire::{Tls, make_ready};

/// A connection on which nothing arrives for this long is closed. An attempt to open a connection is given up after the
/// same time.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(4);

/// What a replica needs to talk to its peers.
#[derive(Debug)]
pub struct TransportOptions {
    pub listener: Listener,
    /// This replica's keys and certificates.
    pub identity: PeerIdentity,
}
