//! The control connection for votes, heartbeats, read index requests and pings. It carries small frames over TLS, which
//! never queue behind replication and are cheap enough for 17 heartbeats a second.
//!
//! `docs/decisions/0014-consensus-thread.md` explains why these messages have a connection of their own.
//!
//! [`frame`] has the framing and [`client`] the dialling side. The accepting side is part of [`crate::rpc`].

mod client;
pub(crate) mod frame;

#[cfg(all(test, not(simulated)))]
pub(crate) use client::introduce;
pub(crate) use client::{CallError, Client, Dial};
