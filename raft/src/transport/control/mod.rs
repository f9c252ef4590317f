//! The control connection for votes, heartbeats, read index requests and pings. It carries small frames over TLS, which
//! never queue after replication and are cheap enough for 17 heartbeats a second (decision 14).

mod client;
mod frame;
mod server;

#[cfg(all(test, not(simulated)))]
pub(super) use client::introduce;
pub(super) use client::{CallError, Client, Dial};
pub(super) use server::serve;
