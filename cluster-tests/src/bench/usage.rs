//! Reads the CPU time, the memory and the disk writes of processes from `/proc`, and sets their resource limits.

use std::ops::Sub;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use procfs::process::{Io, Stat, Status};
use procfs::{CpuInfo, Current, CurrentSI, FromRead, KernelStats, Meminfo};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit, setrlimit};
use serde::{Deserialize, Serialize};

/// A tick of `/proc` is always a hundredth of a second.
const TICK_US: u64 = 10_000;
/// The number of open files that a process needs besides its connections.
const OTHER_FILES: u64 = 1_000;

/// The total resource usage of several processes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// User and system time.
    pub cpu_us: u64,
    /// Bytes written to the page cache for the disk.
    pub written_bytes: u64,
}

impl Sub for Usage {
    type Output = Self;

    fn sub(self, before: Self) -> Self {
        Self {
            cpu_us: self.cpu_us.saturating_sub(before.cpu_us),
            written_bytes: self.written_bytes.saturating_sub(before.written_bytes),
        }
    }
}

/// Returns the usage of these processes since their start.
pub fn of(pids: &[u32]) -> Result<Usage> {
    let mut sum = Usage::default();
    for pid in pids {
        sum.cpu_us += cpu_us(&format!("/proc/{pid}/stat"))?;
        // Only the process's owner and root may read this file. If it cannot be read, the process adds no written
        // bytes.
        if let Ok(io) = Io::from_file(format!("/proc/{pid}/io")) {
            sum.written_bytes += io.write_bytes;
        }
    }
    Ok(sum)
}

/// Measures how many CPUs the processes use on average during `time`.
pub async fn measure_cpus(pids: &[u32], time: Duration) -> Result<f64> {
    let begun = Instant::now();
    let before = of(pids)?;
    tokio::time::sleep(time).await;
    Ok(Duration::from_micros((of(pids)? - before).cpu_us).div_duration_f64(begun.elapsed()))
}

/// Returns the CPU time of this process.
pub fn own_cpu_us() -> Result<u64> {
    cpu_us("/proc/self/stat")
}

fn cpu_us(path: &str) -> Result<u64> {
    let stat = Stat::from_file(path).with_context(|| format!("{path} cannot be read"))?;
    Ok((stat.utime + stat.stime) * TICK_US)
}

fn read_status(pid: u32) -> Result<Status> {
    Ok(Status::from_file(format!("/proc/{pid}/status"))?)
}

/// Returns the highest memory usage so far of any of these processes, in KiB.
pub fn peak_rss_kib(pids: &[u32]) -> Result<u64> {
    let mut most = 0;
    for pid in pids {
        most = most.max(read_status(*pid)?.vmhwm.context("no VmHWM")?);
    }
    Ok(most)
}

/// Forgets the highest memory usage of a process, so that [`peak_rss_kib`] starts again from the current one.
pub fn forget_peak(pid: u32) -> Result<()> {
    let path = format!("/proc/{pid}/clear_refs");
    std::fs::write(&path, "5").with_context(|| format!("{path} cannot be written"))
}

/// Returns the current memory usage of each process, in KiB.
pub fn rss_kib(pids: &[u32]) -> Result<Vec<u64>> {
    pids.iter().map(|pid| read_status(*pid)?.vmrss.context("no VmRSS")).collect()
}

/// Lets a process map only so many more bytes of memory. Beyond that its allocations fail, which ends it.
pub fn cap_memory(pid: u32, more_bytes: u64) -> Result<()> {
    let mapped_kib = read_status(pid)?.vmdata.context("no VmData")?;
    let cap = Some((mapped_kib << 10) + more_bytes);
    let pid = Pid::from_raw(pid.try_into()?).context("a pid is positive")?;
    prlimit(Some(pid), Resource::Data, Rlimit { current: cap, maximum: cap })?;
    Ok(())
}

/// Gives the lowest priority to all threads of a process, and to the processes that they start from now on.
pub(crate) fn lower_priority(pid: u32) -> Result<()> {
    for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        let id = thread?.file_name().to_string_lossy().parse()?;
        let _may_have_ended = rustix::process::setpriority_process(Pid::from_raw(id), 19);
    }
    Ok(())
}

/// Raises the limit of open files for this process and the servers that it starts.
pub fn allow_connections(connections: usize) -> Result<()> {
    let needed = connections as u64 + OTHER_FILES;
    let mut limit = getrlimit(Resource::Nofile);
    if limit.current.is_some_and(|current| current < needed) {
        ensure!(
            limit.maximum.is_none_or(|maximum| maximum >= needed),
            "{connections} connections need {needed} open files, more than this user may have: raise the hard limit \
             (ulimit -Hn)"
        );
        limit.current = Some(needed);
        setrlimit(Resource::Nofile, limit).context("the limit of open files cannot be raised")?;
    }
    Ok(())
}

/// Returns the model of this host's CPU, and the size of its memory.
pub fn describe_machine() -> Result<String> {
    let cpus = CpuInfo::current()?;
    let gib = Meminfo::current()?.mem_total.div_ceil(1 << 30);
    Ok(format!("{}, {gib} GiB", cpus.model_name(0).unwrap_or(std::env::consts::ARCH)))
}

/// CPU time of this host.
#[derive(Clone, Copy, Debug)]
pub struct Host {
    /// The time for which the CPUs were busy.
    pub busy_us: u64,
    /// The time for which this virtual machine was ready to run, but its hypervisor ran others (steal time).
    pub stolen_us: u64,
}

/// Returns the CPU time of this host since its start.
pub fn host() -> Result<Host> {
    let ticks = KernelStats::current()?.total;

    // Guest time is not added, because it is part of user time.
    let busy = ticks.user + ticks.nice + ticks.system + ticks.irq.unwrap_or(0) + ticks.softirq.unwrap_or(0);
    Ok(Host { busy_us: busy * TICK_US, stolen_us: ticks.steal.unwrap_or(0) * TICK_US })
}
