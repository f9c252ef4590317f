//! Tests of the whole agent with real TLS, processes and files, and a fake control plane.

mod api_access;
mod ending;
mod ephemeral;
mod failover;
mod probes;
mod process;
mod spdy;
mod streaming;
mod support;
mod trust;
