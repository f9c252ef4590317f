//! Keeps the replicas and their clients on different CPUs. The clients stand for other hosts: if they shared the CPUs,
//! five times the requests would take that time from the replicas, whatever these do.

use anyhow::{Context, Result};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::process::Process;

/// Returns the one CPU that all replicas share. With more, a single thread of clients could not overload them.
fn find_cpu_of_replicas(allowed: &CpuSet) -> Result<usize> {
    (0..CpuSet::MAX_CPU).find(|cpu| allowed.is_set(*cpu)).context("no CPU is allowed")
}

/// Makes the next start of a replica happen on the CPU of the replicas.
pub(super) fn confine_replica(process: &mut Process) -> Result<()> {
    let cpu = find_cpu_of_replicas(&sched_getaffinity(None)?)?;
    process.wrap("taskset", &["--cpu-list", &cpu.to_string()]);
    Ok(())
}

/// Moves the calling thread off the CPU of the replicas, unless that is the only one.
pub(super) fn avoid_replicas() -> Result<()> {
    let mut allowed = sched_getaffinity(None)?;
    if allowed.count() > 1 {
        allowed.unset(find_cpu_of_replicas(&allowed)?);
    }
    Ok(sched_setaffinity(None, &allowed)?)
}
