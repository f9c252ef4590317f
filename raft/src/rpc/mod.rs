//! The calls between replicas, on the connections of [`crate::transport`].
//!
//! - Calling: [`network`] sends openraft's messages, and [`commit_index`] omits those that nobody waits for.
//!   [`ping`] asks the peers for reports on their state.
//! - Answering: `accept` (in the simulation `accept_modelled`) takes connections, and [`admission`] checks the peer.
//!   [`control_server`] answers votes, heartbeats and pings; [`server`] answers the gRPC calls for the log, forwarded
//!   requests and snapshots.

// `accept` uses real sockets, so it calls tokio directly, which clippy forbids in code that also runs in the
// simulation.
#[cfg(not(simulated))]
#[allow(clippy::disallowed_methods)]
mod accept;
#[cfg(simulated)]
mod accept_modelled;
mod admission;
mod commit_index;
mod control_server;
mod network;
mod ping;
mod server;

#[cfg(not(simulated))]
pub(crate) use accept::listen;
#[cfg(simulated)]
pub(crate) use accept_modelled::listen;
pub(crate) use admission::Admission;
pub(crate) use network::Network;
pub(crate) use ping::Pinger;
pub(crate) use server::Service;
