//! [`UsageMeter`]: measures the CPU and memory use of this host from `/proc`, and that of each container through the
//! runtime.
//!
//! The values are sent with a heartbeat every half minute, and soon after a container has started.

use std::collections::BTreeMap;
use std::time::Duration;

use procfs::{CpuTime, CurrentSI, KernelStats};
use quilt_api_types::agents::{ContainerUsage, NodeUsage, PodUsage};
use tokio::time::Instant;

use crate::host::facts::{cpu_time, memory_line};
use crate::runtime::{RunId, Usage};
use crate::supervisor::Pods;

/// The usual time between measurements. It is shorter than three heartbeat intervals, so that every third heartbeat has
/// values.
const INTERVAL: Duration = Duration::from_secs(25);
/// The shortest time between measurements. The kernel counts CPU time in hundredths of a second, so a shorter interval
/// says little.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// A container that is running.
#[derive(Debug)]
struct MeasuredContainer {
    /// The uid of the container's pod.
    pod: String,
    name: String,
    run: RunId,
}

#[derive(Debug, Default)]
pub(crate) struct UsageMeter {
    last: Option<Reading>,
    /// Whether two readings have been taken yet. CPU usage is computed from the difference of two.
    has_measured: bool,
    /// The last result, until the control plane has received it.
    unsent: Option<NodeUsage>,
}

/// The counters at one time.
#[derive(Debug)]
pub(crate) struct Reading {
    pub(crate) at: Instant,
    pub(crate) cpu_time: Duration,
    pub(crate) memory_kib: u64,
    /// The counters of each container, by its ID.
    pub(crate) containers: BTreeMap<String, Usage>,
}

impl UsageMeter {
    /// Measures if that is due, and returns the field `metrics` for the next heartbeat.
    pub(crate) async fn measure(&mut self, pods: &Pods) -> Option<NodeUsage> {
        let running = running_containers(pods);
        if !self.is_due(&running) {
            return self.unsent.clone();
        }

        let runs = running.iter().map(|container| container.run.clone()).collect();
        let reading = Reading::take(pods.runtime.usage(runs).await?)?;
        if let Some(last) = &self.last {
            self.has_measured = true;
            self.unsent = Some(reading.since(last, &running));
        }

        self.last = Some(reading);
        self.unsent.clone()
    }

    /// Records that the control plane has received the values.
    pub(crate) fn sent(&mut self) {
        self.unsent = None;
    }

    fn is_due(&self, running: &[MeasuredContainer]) -> bool {
        let Some(last) = &self.last else { return true };
        let is_new = |container: &MeasuredContainer| !last.containers.contains_key(&container.run.container_id);
        let elapsed = last.at.elapsed();
        elapsed >= INTERVAL || elapsed >= INTERVAL_MIN && (!self.has_measured || running.iter().any(is_new))
    }
}

impl Reading {
    pub(crate) fn take(containers: BTreeMap<String, Usage>) -> Option<Self> {
        let memory = std::fs::read_to_string("/proc/meminfo").ok()?;
        let memory_kib = memory_line(&memory, "MemTotal:")?.saturating_sub(memory_line(&memory, "MemAvailable:")?);
        let cpu_time = cpu_time(busy_ticks(&KernelStats::current().ok()?.total));
        Some(Self { at: Instant::now(), cpu_time, memory_kib, containers })
    }

    /// Computes the use since an earlier reading.
    fn since(&self, earlier: &Self, running: &[MeasuredContainer]) -> NodeUsage {
        let window = self.at.duration_since(earlier.at);
        let mut pods: BTreeMap<&str, Vec<ContainerUsage>> = BTreeMap::new();
        for container in running {
            let Some(used) = self.containers.get(&container.run.container_id) else { continue };
            // A container that the earlier reading does not have was started after it.
            let before =
                earlier.containers.get(&container.run.container_id).map_or(Duration::ZERO, |used| used.cpu_time);
            pods.entry(&container.pod).or_default().push(ContainerUsage {
                name: container.name.clone(),
                cpu_nano: cpu_nano(used.cpu_time.saturating_sub(before), window),
                memory_kib: used.memory_kib,
            });
        }

        let pods = pods.into_iter().map(|(uid, containers)| PodUsage { uid: uid.to_owned(), containers }).collect();
        NodeUsage {
            window_ms: u64::try_from(window.as_millis()).unwrap_or(u64::MAX),
            cpu_nano: cpu_nano(self.cpu_time.saturating_sub(earlier.cpu_time), window),
            memory_kib: self.memory_kib,
            pods,
        }
    }
}

fn running_containers(pods: &Pods) -> Vec<MeasuredContainer> {
    // `pod_host` is `None` for a runtime that only simulates its pods. Such pods use no CPU or memory.
    if pods.runtime.pod_host().is_none() {
        return Vec::new();
    }

    let mut containers = Vec::new();
    for state in pods.all() {
        let pod = state.pod();
        containers.extend(state.seen().borrow().records().filter_map(|record| {
            Some(MeasuredContainer { run: record.run_id()?, pod: pod.uid.clone(), name: record.name.clone() })
        }));
    }
    containers
}

/// Returns the average CPU use during `window`, in billionths of a CPU.
pub(crate) fn cpu_nano(used: Duration, window: Duration) -> u64 {
    u64::try_from(used.as_nanos() * 1_000_000_000 / window.as_nanos().max(1)).unwrap_or(u64::MAX)
}

/// Returns the clock ticks in which the CPUs were neither idle nor waiting for I/O.
fn busy_ticks(time: &CpuTime) -> u64 {
    // Guest time is not added, because it is part of user time.
    let interrupts = time.irq.unwrap_or(0) + time.softirq.unwrap_or(0);
    time.user + time.nice + time.system + interrupts + time.steal.unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use procfs::FromReadSI;
    use serde_json::json;

    use super::*;

    #[test]
    fn files_of_the_kernel_are_read() {
        let text = "cpu  10 1 5 100 20 1 2 3 4 0\ncpu0 1 0 0 0\nctxt 1\nbtime 1\nprocesses 1\n";
        let stats = KernelStats::from_read(text.as_bytes(), procfs::current_system_info()).expect("valid");
        assert_eq!(busy_ticks(&stats.total), 22);

        assert_eq!(memory_line("MemTotal:  16 kB\nMemAvailable:   4 kB\n", "MemAvailable:"), Some(4));
    }

    /// Half a CPU over two seconds, and a container that was started in between.
    #[test]
    fn usage_is_the_difference_of_two_readings() {
        let at = Instant::now();
        let secs = Duration::from_secs;
        let used = |id: &str, cpu| (id.to_owned(), Usage { cpu_time: secs(cpu), memory_kib: 12 });
        let reading = |at, cpu, containers| Reading { at, cpu_time: secs(cpu), memory_kib: 9, containers };
        let earlier = reading(at, 100, BTreeMap::from([used("a", 50)]));
        let now = reading(at + secs(2), 102, BTreeMap::from([used("a", 51), used("b", 1)]));
        let container = |name: &str| {
            let run = RunId { container_id: name.into(), process: None };
            MeasuredContainer { pod: "u".into(), name: name.into(), run }
        };

        let value = now.since(&earlier, &["a", "b", "gone"].map(container));
        let expected = |name: &str| json!({"name": name, "cpu_nano": 500_000_000, "memory_kib": 12});
        assert_eq!(
            json!(value),
            json!({"window_ms": 2_000, "cpu_nano": 1_000_000_000, "memory_kib": 9,
                "pods": [{"uid": "u", "containers": [expected("a"), expected("b")]}]})
        );
    }
}
