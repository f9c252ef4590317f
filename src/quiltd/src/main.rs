//! `quiltd`: the highly available control plane for container hosts, in one binary.
//!
//! This crate only wires: it parses the command line, reads configuration and certificates, starts the components in
//! order and stops them in reverse order. What the control plane does lives in the crates below.
#![forbid(unsafe_code)]

mod assemble;
mod audit;
mod backup;
mod cli;
mod config;
mod connections;
mod console;
mod dev;
mod exit;
mod floating;
mod header_limit;
mod host;
mod http;
mod identity;
mod input;
mod join;
mod kubeconfig;
mod kv;
mod listener;
mod log;
mod multiplexed;
mod operator;
mod output;
#[cfg(test)]
mod reference;
mod response_body;
mod restart;
mod secret;
mod signals;
mod tls;

use std::process::ExitCode;

/// The release and the commit that it was built from.
const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), "+", env!("QUILTD_COMMIT"));

/// All memory, also that of C and C++ libraries (decision 33). Its options are in `allocator.c`.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    // A keeper has the environment of its container, where QUILTD_* variables are not options of quiltd.
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next().is_some_and(|first| first == cli::CONTAINER_KEEPER) {
        return quilt_agent::keeper::run(arguments);
    }
    // One TLS backend for the whole process. It fails only if one is installed already.
    let _ = quilt_raft::crypto_provider().install_default();
    let result = cli::StandIn::called().map_or_else(cli::run, cli::StandIn::run);
    let result = result.and_then(|()| restart::program::execute_if_requested());
    let result = result.and_then(|()| match output::write_error() {
        None => Ok(()),
        Some(error) => Err(anyhow::anyhow!("cannot write to standard output: {error}")),
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => exit::report(&error),
    }
}
