//! Reads from `/proc` the `process_*` metrics that the client libraries of Prometheus provide.

use procfs::process::Stat;
use procfs::{CurrentSI, FromRead, KernelStats};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use rustix::process::{Resource, getrlimit};

use crate::host::facts::cpu_time;

/// Adds the metrics of this process to a registry. Values that cannot be read are left out.
pub fn register_process(registry: &mut Registry) {
    let stat = Stat::from_file("/proc/self/stat").ok();
    let stat = stat.as_ref();

    if let Some(stat) = stat {
        let seconds = ConstCounter::new(cpu_time(stat.utime + stat.stime).as_secs_f64());
        registry.register("process_cpu_seconds", "User and system CPU time", seconds);
    }

    let started = boot_time().zip(stat).map(|(boot, stat)| boot + cpu_time(stat.starttime).as_secs());
    let resident = stat.map(|stat| stat.rss * procfs::page_size());
    let open = std::fs::read_dir("/proc/self/fd").ok().map(|entries| entries.count() as u64);
    for (name, help, value) in [
        ("process_start_time_seconds", "Start of the process since the Unix epoch", started),
        ("process_virtual_memory_bytes", "Virtual memory", stat.map(|stat| stat.vsize)),
        ("process_resident_memory_bytes", "Resident memory", resident),
        ("process_open_fds", "Open file descriptors", open),
        ("process_max_fds", "Limit of open file descriptors", getrlimit(Resource::Nofile).current),
    ] {
        if let Some(value) = value {
            registry.register(name, help, ConstGauge::new(value));
        }
    }
}

/// Returns the boot time of the host, in seconds since the Unix epoch.
pub(super) fn boot_time() -> Option<u64> {
    // Do not use `procfs::boot_time_secs`: it caches the boot time, which changes when the clock is set.
    Some(KernelStats::current().ok()?.btime)
}
