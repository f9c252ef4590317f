//! Tests of the whole agent with real TLS, processes and files, and a fake control plane.

mod api_access;
mod failover;
mod gateway;
mod log;
mod moved;
mod objects;
mod process;
mod restore;
mod simulated;
mod suite;
mod support;
mod trust;
mod unreadable;
