//! Starts the components of a replica in the order of their dependencies, and stops them in reverse order: leadership
//! is transferred, the API drains, controllers stop, Raft flushes its log.

mod about;
mod advertise;
pub(crate) mod api_only;
#[cfg(test)]
mod at_rest;
mod memory;
pub(crate) mod peer_address;
mod phases;
mod ports;
mod reverted;
mod tasks;
mod watchdog;

use std::num::NonZero;
use std::time::Duration;

use quilt_host::machine;
use quilt_host::options::Options;
use quilt_raft::{CONTROLLER_THREADS, OpenError, build_api_runtime};
use quilt_storage::{Home, HomeError};
use tokio::runtime::{Builder, Runtime};

use self::phases::Runtimes;
use crate::connections::ConnectionLimits;

/// How many *repairs* (restarts after corrupt data was found) in a row are tried before the disk is considered broken.
const REPAIRS_MAX: u32 = 3;

/// After this time without corruption, repairs are counted from zero again.
const REPAIR_HOLDS_AFTER: Duration = Duration::from_secs(3_600);

/// How long, and how often, to retry opening a data directory that threads of the previous run still hold open.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(30);
const REOPEN_INTERVAL: Duration = Duration::from_millis(250);

/// How long the work on the threads of a runtime may take to end.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs a replica until it is stopped by a signal or fails. If its state or log is found corrupt, it is started again
/// within this process, because a start repairs a corrupt state or log.
pub fn run(options: &Options) -> anyhow::Result<()> {
    quilt_host::restart::program::locate();
    let connections = ConnectionLimits::with_resources(machine::raise_open_files(), memory::limit_bytes(options));
    // The API parses long requests on the blocking threads of this runtime. Controllers use these threads too, because
    // the objects that they read can be as large as such a request.
    let parsers = Builder::new_current_thread().thread_name("parse").build()?;
    // The shared runtime has a spare thread, because freeing a large index occupies one.
    let controllers = start_controller_threads(1)?;
    let built_in = start_controller_threads(0)?;

    let runtimes =
        Runtimes { parsers: parsers.handle(), controllers: controllers.handle(), built_in: built_in.handle() };
    let result = serve_with_repairs(options, runtimes, connections);

    // Shut the runtimes down with a timeout. Dropping them would wait for a running reconcile, which can take minutes.
    for runtime in [built_in, controllers, parsers] {
        runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    }
    result
}

/// Starts the threads that serve connections. One CPU is left to the Raft thread (decision 90 in `docs/decisions`).
fn start_api_threads() -> std::io::Result<Runtime> {
    let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
    let threads = cpus.saturating_sub(1).max(1);
    build_api_runtime(Builder::new_multi_thread().worker_threads(threads).enable_all().thread_name("api"))
}

fn serve_with_repairs(options: &Options, runtimes: Runtimes<'_>, connections: ConnectionLimits) -> anyhow::Result<()> {
    let mut repairs = 0;
    let mut restarted: Option<std::time::Instant> = None;
    loop {
        let started = std::time::Instant::now();
        let runtime = start_api_threads()?;
        let result = runtime.block_on(phases::serve(options, runtimes, connections));
        runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);

        if started.elapsed() > REPAIR_HOLDS_AFTER {
            repairs = 0;
        }
        match &result {
            Err(error) if repairs < REPAIRS_MAX && Home::is_marked_damaged(&options.data_dir) && !is_refused(error) => {
                repairs += 1;
                tracing::warn!(%error, "data is corrupt: restarting the replica to repair it");
                restarted = Some(std::time::Instant::now());
            }
            // Retry after a restart for a repair, because on a busy host threads of the previous run may still have the
            // log open.
            Err(error) if is_refused(error) && restarted.is_some_and(|since| since.elapsed() < REOPEN_TIMEOUT) => {
                tracing::warn!(%error, "cannot open the data directory yet: retrying");
                std::thread::sleep(REOPEN_INTERVAL);
            }
            _ => return result,
        }
    }
}

/// Whether the replica refused to start, as opposed to finding corrupt data. A repair would not help.
fn is_refused(error: &anyhow::Error) -> bool {
    let refusal = |cause: &OpenError| !matches!(cause, OpenError::Storage(_));
    error.chain().any(|cause| cause.downcast_ref().is_some_and(refusal) || cause.is::<HomeError>())
}

/// Starts a runtime for controllers, with a thread for every two CPUs. One tenant's controllers can use half of the CPUs,
/// which leaves the other half for serving connections.
fn start_controller_threads(spare: usize) -> std::io::Result<Runtime> {
    let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
    let threads = cpus.div_ceil(2) + spare;
    Builder::new_multi_thread()
        .worker_threads(threads)
        // Without a limit, a busy host would start threads for short tasks faster than the threads begin to run.
        .max_blocking_threads(threads + CONTROLLER_THREADS.size.total)
        .enable_all()
        .thread_name("controllers")
        .build()
}
