//! SPDY/3.1, which multiplexes many byte streams in one connection. `kubectl` up to 1.30, Helm and other users of
//! client-go run commands and forward ports with it. Later versions of `kubectl` still forward ports with it, inside a
//! WebSocket. The container runtimes behind kubelets have no other protocol that can signal the end of the standard
//! input.
//!
//! This implementation follows client-go's library, not the specification: streams have no flow-control windows. If a
//! client sends faster than one stream is read, the whole connection waits.

mod client;
mod commands;
mod connection;
mod dial;
pub(crate) mod frame;
mod handshake;
mod headers;
mod io;
#[cfg(test)]
mod tests;

pub use client::run;
pub use commands::{COMMANDS, COMMANDS_V4, serve};
pub use connection::{Closed, Connection, Gone, Stream, StreamReader, StreamWriter};
pub use dial::{Forwarded, POD_ADDRESS, dial};
pub use handshake::{PROTOCOL_HEADER, SPDY, handshake};
pub use headers::Headers;
pub use io::forward;

/// The protocol of port forwarding.
pub const PORT_FORWARD: &str = "portforward.k8s.io";
