//! [`UsageMeter`]: measures the CPU and memory of this host and of each container. Reads `/proc`.
//!
//! Values go with a heartbeat every half minute, and soon after a container has started.

use std::collections::BTreeMap;
use std::time::Duration;

use rustix::param::{clock_ticks_per_second, page_size};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::processes::{FirstProcess, ProcessTable};

/// Shorter than three heartbeats, so that the values go with every third one.
const INTERVAL: Duration = Duration::from_secs(25);
/// The kernel counts CPU time in hundredths of a second, so a shorter interval says little.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// A container with a running process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RunningContainer {
    /// Uid of its pod.
    pub(crate) pod: String,
    pub(crate) name: String,
    pub(crate) process: FirstProcess,
}

#[derive(Debug, Default)]
pub(crate) struct UsageMeter {
    last: Option<Reading>,
    /// Whether there were two readings, which CPU usage needs.
    has_measured: bool,
    unsent: Option<Value>,
}

/// The counters at one time.
#[derive(Debug)]
struct Reading {
    at: Instant,
    busy_ticks: u64,
    memory_kib: u64,
    containers: BTreeMap<FirstProcess, Used>,
}

/// What the processes of a container have used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Used {
    /// Since they were started.
    ticks: u64,
    private_pages: u64,
    /// Memory that processes share is counted once.
    shared_pages: u64,
}

impl UsageMeter {
    /// The field `metrics` of the next heartbeat, if there is something to report.
    pub(crate) async fn measure(&mut self, running: Vec<RunningContainer>) -> Option<Value> {
        if !self.is_due(&running) {
            return self.unsent.clone();
        }
        // Reading the state of all processes would delay other tasks.
        let read = tokio::task::spawn_blocking(move || (Reading::take(&running), running)).await;
        let (Some(reading), running) = read.ok()? else { return None };
        if let Some(last) = &self.last {
            self.has_measured = true;
            self.unsent = Some(reading.since(last, &running));
        }
        self.last = Some(reading);
        self.unsent.clone()
    }

    /// To be called when the control plane has received the values.
    pub(crate) fn sent(&mut self) {
        self.unsent = None;
    }

    fn is_due(&self, running: &[RunningContainer]) -> bool {
        let Some(last) = &self.last else { return true };
        let is_new = |container: &RunningContainer| !last.containers.contains_key(&container.process);
        let elapsed = last.at.elapsed();
        elapsed >= INTERVAL || elapsed >= INTERVAL_MIN && (!self.has_measured || running.iter().any(is_new))
    }
}

impl Reading {
    fn take(running: &[RunningContainer]) -> Option<Self> {
        let memory = std::fs::read_to_string("/proc/meminfo").ok()?;
        let memory_kib = memory_line(&memory, "MemTotal:")?.saturating_sub(memory_line(&memory, "MemAvailable:")?);
        let busy_ticks = busy_ticks(&std::fs::read_to_string("/proc/stat").ok()?)?;
        let processes = if running.is_empty() { ProcessTable::default() } else { ProcessTable::read() };
        let mut containers: BTreeMap<FirstProcess, Used> = BTreeMap::new();
        for (pid, process, container) in processes.of(running.iter().map(|container| container.process)) {
            let used = containers.entry(container).or_default();
            used.ticks += process.ticks;
            if let Some((resident, shared)) = memory_of(pid) {
                used.private_pages += resident.saturating_sub(shared);
                used.shared_pages = used.shared_pages.max(shared);
            }
        }
        Some(Self { at: Instant::now(), busy_ticks, memory_kib, containers })
    }

    /// What was used since an earlier reading.
    fn since(&self, earlier: &Self, running: &[RunningContainer]) -> Value {
        let window = self.at.duration_since(earlier.at);
        let mut pods: BTreeMap<&str, Vec<Value>> = BTreeMap::new();
        for container in running {
            let Some(used) = self.containers.get(&container.process) else { continue };
            // A container that the earlier reading does not have was started after it.
            let before = earlier.containers.get(&container.process).map_or(0, |used| used.ticks);
            let pages = used.private_pages + used.shared_pages;
            pods.entry(&container.pod).or_default().push(json!({
                "name": container.name,
                "cpu_nano": cpu_nano(used.ticks.saturating_sub(before), window),
                "memory_kib": pages * (page_size() as u64 / 1024),
            }));
        }
        let pods: Vec<Value> =
            pods.into_iter().map(|(uid, containers)| json!({"uid": uid, "containers": containers})).collect();
        json!({
            "window_ms": u64::try_from(window.as_millis()).unwrap_or(u64::MAX),
            "cpu_nano": cpu_nano(self.busy_ticks.saturating_sub(earlier.busy_ticks), window),
            "memory_kib": self.memory_kib,
            "pods": pods,
        })
    }
}

/// The average use of CPU in a time, in billionths of a CPU.
fn cpu_nano(ticks: u64, window: Duration) -> u64 {
    let used_nanos = u128::from(ticks) * 1_000_000_000 / u128::from(clock_ticks_per_second().max(1));
    u64::try_from(used_nanos * 1_000_000_000 / window.as_nanos().max(1)).unwrap_or(u64::MAX)
}

/// The resident pages of a process, and how many of them others may share.
fn memory_of(pid: i32) -> Option<(u64, u64)> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/statm")).ok()?;
    let mut fields = text.split_whitespace().skip(1);
    Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
}

fn memory_line(meminfo: &str, field: &str) -> Option<u64> {
    let line = meminfo.lines().find(|line| line.starts_with(field))?;
    line.split_whitespace().nth(1)?.parse().ok()
}

/// The time that all CPUs together have worked.
fn busy_ticks(stat: &str) -> Option<u64> {
    let fields = stat.lines().next()?.split_whitespace().skip(1);
    // user nice system idle iowait irq softirq steal. The rest, guest time, is part of user time.
    let fields: Vec<u64> = fields.take(8).filter_map(|field| field.parse().ok()).collect();
    let idle = fields.get(3)? + fields.get(4).copied().unwrap_or(0);
    Some(fields.iter().sum::<u64>().saturating_sub(idle))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_the_kernel_are_read() {
        assert_eq!(busy_ticks("cpu  10 1 5 100 20 1 2 3 4 0\ncpu0 1"), Some(22));
        assert_eq!(memory_line("MemTotal:  16 kB\nMemAvailable:   4 kB\n", "MemAvailable:"), Some(4));
    }

    /// Half a CPU over two seconds, and a container that was started in between.
    #[test]
    fn usage_is_the_difference_of_two_readings() {
        let at = Instant::now();
        let hz = clock_ticks_per_second();
        let used = |ticks| Used { ticks, private_pages: 2, shared_pages: 1 };
        let reading = |at, busy_ticks, containers| Reading { at, busy_ticks, memory_kib: 9, containers };
        let earlier = reading(at, 100, BTreeMap::from([((10, 5), used(50))]));
        let containers = BTreeMap::from([((10, 5), used(50 + hz)), ((20, 6), used(hz))]);
        let now = reading(at + Duration::from_secs(2), 100 + 2 * hz, containers);
        let container = |name: &str, process| RunningContainer { pod: "u".into(), name: name.into(), process };
        let value = now.since(&earlier, &[container("a", (10, 5)), container("b", (20, 6)), container("gone", (1, 1))]);
        let kib = 3 * page_size() as u64 / 1024;
        let expected = |name: &str| json!({"name": name, "cpu_nano": 500_000_000, "memory_kib": kib});
        assert_eq!(
            value,
            json!({"window_ms": 2_000, "cpu_nano": 1_000_000_000, "memory_kib": 9,
                "pods": [{"uid": "u", "containers": [expected("a"), expected("b")]}]})
        );
    }
}
