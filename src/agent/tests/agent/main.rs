//! Tests of the whole agent with real TLS, processes and files, and a fake control plane.

mod api_access;
mod ending;
mod ephemeral;
mod failover;
mod gateway;
mod probes;
mod process;
mod restore;
mod spdy;
mod streaming;
mod support;
mod trust;
