//! The layer `rpc`.

// Real sockets need tokio itself.
#[cfg(not(simulated))]
#[allow(clippy::disallowed_methods)]
mod accept;
#[cfg(simulated)]
mod accept_modelled;
mod admission;
mod control_server;
mod credit;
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
