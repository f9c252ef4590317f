//! [`Sample`]: the resource use of the host, its pods and their running containers at one time.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use tokio::time::timeout;

use crate::endpoint::usage::Reading;
use crate::host::clock;
use crate::host::facts::{memory_line, read_text};
use crate::runtime::statistics::{Counter, Statistics, read_interfaces};
use crate::supervisor::observation::{ContainerRecord, ContainerState};
use crate::supervisor::{PodState, Pods};

const USAGE_TIMEOUT: Duration = Duration::from_secs(8);
/// The time limit for measuring the files that containers have written. If it expires, only those sizes are missing.
const LAYERS_TIMEOUT: Duration = Duration::from_secs(2);

/// The counters that every container runtime provides.
const BASIC: [Counter; 2] = [Counter::CpuTime, Counter::WorkingSet];

pub(super) struct Sample {
    pub(super) time: Timestamp,
    pub(super) host: Statistics,
    /// The statistics of all pods together, if pods have cgroups.
    pub(super) together: Option<Statistics>,
    /// The pods that have a container which could be measured.
    pub(super) pods: Vec<PodSample>,
}

pub(super) struct PodSample {
    pub(super) state: Arc<PodState>,
    pub(super) statistics: Statistics,
    pub(super) containers: Vec<ContainerSample>,
}

pub(super) struct ContainerSample {
    pub(super) name: String,
    pub(super) id: String,
    pub(super) image: String,
    pub(super) started: Timestamp,
    pub(super) statistics: Statistics,
}

/// How much a sample measures.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Depth {
    Counters,
    /// The counters, and also the size of each container's writable layer, which only the runtime knows.
    Layers,
}

impl Sample {
    pub(super) async fn take(pods: &Pods, depth: Depth) -> Option<Self> {
        let seen: Vec<_> = pods.all().into_iter().map(|state| (state.seen().borrow().clone(), state)).collect();
        let runs: Vec<_> =
            seen.iter().flat_map(|(seen, _)| seen.records()).filter_map(ContainerRecord::run_id).collect();

        let with_layers = if depth == Depth::Layers { runs.clone() } else { Vec::new() };
        let layers =
            timeout(LAYERS_TIMEOUT, pods.runtime.measure_layers(with_layers)).await.ok().flatten().unwrap_or_default();
        let reading = Reading::take(timeout(USAGE_TIMEOUT, pods.runtime.usage(runs.clone())).await.ok()??)?;
        let time = clock::now();

        let runtime = Arc::clone(&pods.runtime);
        let mut all = tokio::task::spawn_blocking(move || runtime.read_statistics(&runs)).await.ok()?;

        let mut measure = |record: &ContainerRecord| {
            let ContainerState::Running { started_at, .. } = &record.state else { return None };
            let id = record.container_id.clone()?;
            let used = reading.containers.get(&id)?;
            let mut statistics = all.containers.remove(&id).unwrap_or_default();
            statistics.counters.extend(BASIC.into_iter().zip([nanos(used.cpu_time), used.memory_kib * 1024]));
            if let Some(bytes) = layers.get(&id) {
                statistics.counters.insert(Counter::Layer, *bytes);
            }

            let image = record.image_name.as_ref().unwrap_or(&record.image).clone();
            Some(ContainerSample {
                name: record.name.clone(),
                id,
                image,
                started: started_at.parse().ok()?,
                statistics,
            })
        };

        let mut samples = Vec::new();
        for (seen, state) in seen {
            let containers: Vec<_> = seen.records().filter_map(&mut measure).collect();
            let mut statistics = all.pods.remove(&state.pod().uid).unwrap_or_default();
            // A pod without a cgroup of its own gets the sums of its containers.
            for counter in BASIC {
                statistics
                    .counters
                    .entry(counter)
                    .or_insert_with(|| containers.iter().filter_map(|it| it.statistics.get(counter)).sum());
            }
            if state.pod().spec.host_network {
                statistics.interfaces.clear();
            }

            if !containers.is_empty() {
                samples.push(PodSample { state, statistics, containers });
            }
        }

        Some(Self { time, host: describe_host(&reading), together: all.together, pods: samples })
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

fn describe_host(reading: &Reading) -> Statistics {
    let memory = read_text("/proc/meminfo").unwrap_or_default();
    let bytes = |field| memory_line(&memory, field).map(|kib| kib * 1024);
    let used = |total, free| Some(bytes(total)?.saturating_sub(bytes(free)?));

    let counters = [
        (Counter::CpuTime, Some(nanos(reading.cpu_time))),
        (Counter::WorkingSet, Some(reading.memory_kib * 1024)),
        (Counter::Memory, used("MemTotal:", "MemFree:")),
        (Counter::MemoryLimit, bytes("MemTotal:")),
        (Counter::Resident, bytes("AnonPages:")),
        (Counter::Cache, bytes("Cached:")),
        (Counter::Swap, used("SwapTotal:", "SwapFree:")),
    ];

    let counters = counters.into_iter().filter_map(|(counter, value)| Some((counter, value?))).collect();
    Statistics { id: "/".to_owned(), counters, interfaces: read_interfaces("self"), ..Statistics::default() }
}
