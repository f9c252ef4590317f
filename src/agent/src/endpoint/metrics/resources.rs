//! Encodes a [`Sample`] of the node's resource use in the Prometheus text format, for `/metrics/resource` and
//! `/metrics/cadvisor`.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::Counter as Total;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::encode;
use super::sample::{PodSample, Sample};
use crate::runtime::statistics::{Counter, Statistics};

pub(super) type Labels = Vec<(&'static str, String)>;

/// A set of metrics, by their name. A metric whose name ends with `_total` is a counter, and any other is a gauge.
#[derive(Default)]
pub(super) struct Series(BTreeMap<String, Metric>);

/// The help text of a metric, and its values with their labels.
type Metric = (&'static str, Vec<(Labels, f64)>);

impl Series {
    /// Adds a value to a metric. `divisor` converts the value to the unit in the metric's name.
    #[expect(clippy::cast_precision_loss, reason = "Prometheus has no other numbers")]
    pub(super) fn add(&mut self, name: &str, help: &'static str, labels: Labels, value: u64, divisor: f64) {
        let (_, values) = self.0.entry(name.to_owned()).or_insert((help, Vec::new()));
        values.push((labels, value as f64 / divisor));
    }

    pub(super) fn encode(self) -> String {
        let mut registry = Registry::default();
        for (name, (help, samples)) in self.0 {
            if let Some(name) = name.strip_suffix("_total") {
                let family = Family::<Labels, Total<f64, AtomicU64>>::default();
                for (labels, value) in &samples {
                    family.get_or_create(labels).inc_by(*value);
                }
                registry.register(name, help, family);
            } else {
                let family = Family::<Labels, Gauge<f64, AtomicU64>>::default();
                for (labels, value) in &samples {
                    family.get_or_create(labels).set(*value);
                }
                registry.register(name, help, family);
            }
        }

        encode(&registry)
    }

    /// Adds the metrics of these rows, with names that begin with `prefix`.
    fn add_counters(&mut self, prefix: &str, rows: &[Row], labels: &Labels, statistics: &Statistics) {
        for (name, help, counter, divisor) in rows {
            if let Some(value) = statistics.get(*counter) {
                self.add(&format!("{prefix}_{name}"), help, labels.clone(), value, *divisor);
            }
        }
    }

    /// Adds all cAdvisor metrics of one cgroup.
    fn add_cgroup(&mut self, labels: &Labels, statistics: &Statistics) {
        let with = |more: &[(&'static str, &str)]| -> Labels {
            let more = [("id", statistics.id.as_str())].into_iter().chain(more.iter().copied());
            labels.iter().cloned().chain(more.map(|(name, value)| (name, value.to_owned()))).collect()
        };

        self.add_counters("container", &METRICS, &with(&[]), statistics);
        if statistics.get(Counter::Quota).is_some() {
            self.add_counters("container", &THROTTLING, &with(&[]), statistics);
        }

        for (device, values) in &statistics.disks {
            for (name, value) in ["reads", "writes", "reads_bytes", "writes_bytes"].into_iter().zip(values) {
                let name = format!("container_fs_{name}_total");
                self.add(&name, "Operations on a disk, or their bytes", with(&[("device", device)]), *value, 1.0);
            }
        }

        let names = ["receive", "transmit"]
            .map(|way| ["bytes", "packets", "errors", "packets_dropped"].map(|what| (way, what)));
        for (interface, values) in &statistics.interfaces {
            for ((way, what), value) in names.as_flattened().iter().zip(values) {
                let name = format!("container_network_{way}_{what}_total");
                self.add(&name, "Traffic of a network interface", with(&[("interface", interface)]), *value, 1.0);
            }
        }
    }
}

/// The definition of a metric: the end of its name, its help text, its counter, and the divisor that converts the
/// counter to the unit in the name.
type Row = (&'static str, &'static str, Counter, f64);

const SECOND: f64 = 1e9;
const MICROSECOND: f64 = 1e3;
const STARTED: &str = "container_start_time_seconds";
const STARTED_HELP: &str = "Start of the container since the Unix epoch";

/// The metrics of a cgroup. `/metrics/resource` has only the first two.
const METRICS: [Row; 19] = [
    ("cpu_usage_seconds_total", "CPU time used", Counter::CpuTime, SECOND),
    ("memory_working_set_bytes", "Memory in use", Counter::WorkingSet, 1.0),
    ("cpu_user_seconds_total", "CPU time used by programs", Counter::UserTime, SECOND),
    ("cpu_system_seconds_total", "CPU time used by the kernel", Counter::SystemTime, SECOND),
    ("memory_usage_bytes", "Memory in use, with all cached files", Counter::Memory, 1.0),
    ("memory_max_usage_bytes", "The most memory that was in use", Counter::MemoryPeak, 1.0),
    ("memory_rss", "Bytes of anonymous memory", Counter::Resident, 1.0),
    ("memory_cache", "Bytes of cached files", Counter::Cache, 1.0),
    ("memory_mapped_file", "Bytes of mapped files", Counter::MappedFiles, 1.0),
    ("memory_total_inactive_file_bytes", "Cached files that were not used for a while", Counter::InactiveFiles, 1.0),
    ("memory_swap", "Bytes of swap in use", Counter::Swap, 1.0),
    ("memory_failcnt", "Times that the memory has reached its limit", Counter::LimitHits, 1.0),
    ("oom_events_total", "Processes that were killed for memory", Counter::OomKills, 1.0),
    ("threads", "Threads", Counter::Threads, 1.0),
    ("fs_usage_bytes", "What the container has written outside its volumes", Counter::Layer, 1.0),
    ("spec_cpu_shares", "CPU weight", Counter::Shares, 1.0),
    ("spec_cpu_period", "Microseconds in a period of the CPU quota", Counter::Period, MICROSECOND),
    ("spec_cpu_quota", "Microseconds of CPU time in each period", Counter::Quota, MICROSECOND),
    ("spec_memory_limit_bytes", "Limit of the memory", Counter::MemoryLimit, 1.0),
];

/// The metrics that exist only for a cgroup with a CPU limit, as in cAdvisor.
const THROTTLING: [Row; 3] = [
    ("cpu_cfs_periods_total", "Periods of the CPU quota", Counter::Periods, 1.0),
    ("cpu_cfs_throttled_periods_total", "Periods in which the quota was used up", Counter::ThrottledPeriods, 1.0),
    ("cpu_cfs_throttled_seconds_total", "Time spent waiting for the next period", Counter::ThrottledTime, SECOND),
];

fn label_pod(sample: &PodSample) -> Labels {
    let pod = sample.state.pod();
    vec![("namespace", pod.namespace.clone()), ("pod", pod.name.clone())]
}

pub(super) fn encode_resource(sample: &Sample) -> String {
    let mut series = Series::default();
    series.add_counters("node", &METRICS[..2], &Labels::new(), &sample.host);
    for pod in &sample.pods {
        series.add_counters("pod", &METRICS[..2], &label_pod(pod), &pod.statistics);
        for container in &pod.containers {
            let labels = [vec![("container", container.name.clone())], label_pod(pod)].concat();
            series.add_counters("container", &METRICS[..2], &labels, &container.statistics);
            series.add(STARTED, STARTED_HELP, labels, container.started.as_second().unsigned_abs(), 1.0);
        }
    }

    // Append the time of the sample to each value, because scrapers compute rates from these timestamps.
    let time_ms = sample.time.as_millisecond();
    let stamp = |line: &str| if line.starts_with('#') { format!("{line}\n") } else { format!("{line} {time_ms}\n") };
    series.encode().lines().map(stamp).collect()
}

/// Encodes `/metrics/cadvisor`. As in cAdvisor, the series of a Pod, of all Pods and of the host have no label
/// `container` or `image`.
pub(super) fn encode_cadvisor(sample: &Sample) -> String {
    let mut series = Series::default();
    for statistics in sample.together.iter().chain([&sample.host]) {
        series.add_cgroup(&Labels::new(), statistics);
    }

    for pod in &sample.pods {
        if !pod.statistics.id.is_empty() {
            series.add_cgroup(&label_pod(pod), &pod.statistics);
        }
        for container in &pod.containers {
            let id = container.id.rsplit('/').next().unwrap_or_default().to_owned();
            let own = vec![("container", container.name.clone()), ("image", container.image.clone()), ("name", id)];
            let mut labels = [own, label_pod(pod)].concat();
            series.add_cgroup(&labels, &container.statistics);
            labels.push(("id", container.statistics.id.clone()));
            series.add(
                "container_last_seen",
                "Now, since the Unix epoch",
                labels.clone(),
                sample.time.as_second().unsigned_abs(),
                1.0,
            );
            series.add(STARTED, STARTED_HELP, labels, container.started.as_second().unsigned_abs(), 1.0);
        }
    }

    if let (Ok(cores), Some(bytes)) = (std::thread::available_parallelism(), sample.host.get(Counter::MemoryLimit)) {
        series.add("machine_cpu_cores", "Logical CPUs of the node", Labels::new(), cores.get() as u64, 1.0);
        series.add("machine_memory_bytes", "Memory of the node", Labels::new(), bytes, 1.0);
    }

    series.encode()
}
