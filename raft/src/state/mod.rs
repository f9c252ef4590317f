//! The applied state on this replica, as reads and watches see it. Nothing here talks to a peer.
//!
//! - [`applied`]: the store, and how far the log has been applied to it.
//! - [`view`]: reads at one revision. [`recent`] answers the most frequent ones from memory.
//! - [`hub`]: watches, which deliver every change in order. [`pause`] spares a watcher needless wake-ups.
//! - [`history`]: how long old versions are kept for reads and watches.
//! - [`clock`]: cluster time, by which keys and requests expire.
//! - [`meter`]: lets the API count what each tenant stores.
//! - [`hash_consensus`]: compares the state's hash with the hashes of the peers.

pub(crate) mod applied;
pub(crate) mod clock;
pub(crate) mod hash_consensus;
pub(crate) mod history;
pub(crate) mod hub;
pub(crate) mod meter;
pub(crate) mod pause;
pub(crate) mod recent;
pub(crate) mod view;
