//! SPDY/3.1, server side: many byte streams in one connection. `kubectl` up to 1.30, Helm and other users of client-go
//! run commands and forward ports with it, and later ones still forward ports with it, inside a WebSocket.
//!
//! It follows what their library does, not the specification: streams have no windows. A client that sends faster than
//! a stream is read finds the whole connection waiting.

mod commands;
mod connection;
mod frame;
mod handshake;
mod headers;
mod io;
#[cfg(test)]
mod tests;

pub(crate) use commands::accept;
pub(crate) use connection::{Connection, Stream, StreamReader, StreamWriter};
pub(crate) use handshake::handshake;
