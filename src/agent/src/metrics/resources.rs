//! `/metrics/resource` and `/metrics/cadvisor`.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;

use super::encode;
use super::sample::{ContainerSample, PodSample, Sample};
use crate::host;

type Labels = Vec<(&'static str, String)>;
type Gauges = Family<Labels, Gauge<u64, AtomicU64>>;

const CPU_HELP: &str = "CPU time used";
const MEMORY_HELP: &str = "Memory in use";

/// Of containers, or of Pods.
#[derive(Default)]
struct Used {
    cpu: Family<Labels, Counter<f64, AtomicU64>>,
    memory: Gauges,
}

impl Used {
    fn add(&self, labels: &Labels, container: &ContainerSample) {
        self.cpu.get_or_create(labels).inc_by(container.usage.cpu_time.as_secs_f64());
        self.memory.get_or_create(labels).inc_by(container.usage.memory_kib * 1024);
    }

    fn register(self, registry: &mut Registry, prefix: &str) {
        registry.register(format!("{prefix}_cpu_usage_seconds"), CPU_HELP, self.cpu);
        registry.register(format!("{prefix}_memory_working_set_bytes"), MEMORY_HELP, self.memory);
    }
}

fn pod_labels(pod: &PodSample) -> Labels {
    vec![("namespace", pod.namespace.clone()), ("pod", pod.name.clone())]
}

fn register_containers(sample: &Sample, labels: impl Fn(&PodSample, &ContainerSample) -> Labels) -> Registry {
    let (mut registry, used, started) = (Registry::default(), Used::default(), Family::<Labels, Gauge>::default());
    for (pod, container) in sample.containers() {
        let labels = labels(pod, container);
        used.add(&labels, container);
        started.get_or_create(&labels).set(container.started.as_second());
    }
    used.register(&mut registry, "container");
    registry.register("container_start_time_seconds", "Start of the container since the Unix epoch", started);
    registry
}

pub(super) fn encode_resource(sample: &Sample) -> String {
    let mut registry = register_containers(sample, |pod, container| {
        [vec![("container", container.name.clone())], pod_labels(pod)].concat()
    });
    let pods = Used::default();
    sample.containers().for_each(|(pod, container)| pods.add(&pod_labels(pod), container));
    pods.register(&mut registry, "pod");
    registry.register("node_cpu_usage_seconds", CPU_HELP, ConstCounter::new(sample.reading.cpu_time.as_secs_f64()));
    registry.register("node_memory_working_set_bytes", MEMORY_HELP, ConstGauge::new(sample.reading.memory_kib * 1024));
    // Readers compute rates from the times of the values.
    let time_ms = sample.time.as_millisecond();
    let stamp = |line: &str| if line.starts_with('#') { format!("{line}\n") } else { format!("{line} {time_ms}\n") };
    encode(&registry).lines().map(stamp).collect()
}

pub(super) fn encode_cadvisor(sample: &Sample) -> String {
    let labels = |pod: &PodSample, container: &ContainerSample| {
        let id = container.id.rsplit('/').next().unwrap_or_default().to_owned();
        [vec![("container", container.name.clone()), ("image", container.image.clone()), ("name", id)], pod_labels(pod)]
            .concat()
    };
    let (mut registry, disk) = (register_containers(sample, labels), Gauges::default());
    for (pod, container) in sample.containers() {
        disk.get_or_create(&labels(pod, container)).set(container.usage.disk_bytes);
    }
    registry.register("container_fs_usage_bytes", "What the container has written outside its volumes", disk);
    if let (Ok(cores), Some(memory_kib)) = (std::thread::available_parallelism(), host::memory_kib()) {
        registry.register("machine_cpu_cores", "Logical CPUs of the node", ConstGauge::new(cores.get()));
        registry.register("machine_memory_bytes", "Memory of the node", ConstGauge::new(memory_kib * 1024));
    }
    encode(&registry)
}
