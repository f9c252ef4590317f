//! Reads from `/proc` the `process_*` metrics that the client libraries of Prometheus provide.

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use rustix::process::{Resource, getrlimit};

use crate::host::facts::{cpu_time, memory_line, read_text};

/// Adds the metrics of this process to a registry. Values that cannot be read are left out.
pub fn register_process(registry: &mut Registry) {
    let stat = read_text("/proc/self/stat").unwrap_or_default();
    // Reads a field by its number in proc(5). Field 2 is the name in parentheses, which may contain anything.
    let field = |number: usize| stat.rsplit(')').next()?.split_whitespace().nth(number - 3)?.parse::<u64>().ok();

    if let Some((user, system)) = field(14).zip(field(15)) {
        let seconds = ConstCounter::new(cpu_time(user + system).as_secs_f64());
        registry.register("process_cpu_seconds", "User and system CPU time", seconds);
    }

    let started = boot_time().zip(field(22)).map(|(boot, ticks)| boot + cpu_time(ticks).as_secs());
    let resident = field(24).map(|pages| pages * rustix::param::page_size() as u64);
    let open = std::fs::read_dir("/proc/self/fd").ok().map(|entries| entries.count() as u64);
    for (name, help, value) in [
        ("process_start_time_seconds", "Start of the process since the Unix epoch", started),
        ("process_virtual_memory_bytes", "Virtual memory", field(23)),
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
    memory_line(&read_text("/proc/stat")?, "btime ")
}
