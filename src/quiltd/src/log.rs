//! Logging to stderr: text on a terminal, JSON otherwise.

use std::io::IsTerminal;

use tracing_subscriber::EnvFilter;

use crate::exit::Failure;

/// While a replica stops, these targets of openraft log an error for every message of a peer, because its core has
/// stopped already. Why it has stopped is logged elsewhere.
const NOISY_AT_SHUTDOWN: [&str; 2] = ["openraft::raft::raft_inner", "openraft::core::heartbeat::worker"];

/// Starts logging at `directives` (`RUST_LOG` syntax).
pub(crate) fn start(directives: &str) -> anyhow::Result<()> {
    start_without(directives, &NOISY_AT_SHUTDOWN)
}

/// The `silent` targets log only if the directives name them.
pub(crate) fn start_without(directives: &str, silent: &[&str]) -> anyhow::Result<()> {
    let mut filter = EnvFilter::try_new(directives).map_err(|error| {
        Failure::Usage(format!("invalid --log '{directives}': {error}; expected, for example, info,quilt_raft=debug"))
    })?;
    for target in silent.iter().filter(|target| !directives.contains(**target)) {
        filter = filter.add_directive(format!("{target}=off").parse()?);
    }
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    // tracing reports a failed write with eprintln!, which panics when stderr itself fails: on a full disk, or after
    // the terminal has closed.
    let builder = builder.log_internal_errors(false);
    if std::io::stderr().is_terminal() {
        builder.init();
    } else {
        builder.json().flatten_event(true).init();
    }
    Ok(())
}
