//! Measures how much of a resource each pod uses. This walks directories, so it is done only for pods with limits, and
//! when the node is under pressure.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

use tracing::warn;

use crate::host::facts::read_text;
use crate::node::eviction::thresholds::Resource;
use crate::node::eviction::victims::Consumption;
use crate::runtime::RunId;
use crate::runtime::volumes::{self, DiskUsage};
use crate::supervisor::{PodState, Pods};

/// How long the container runtime may take to report what containers use. The limit is long, because the runtime is
/// slowest when the node is under pressure.
const USAGE_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Measurement {
    pub(super) pods: Vec<(Arc<PodState>, Consumption)>,
    /// `false` if the runtime has not answered, so that the pods may use more than was measured.
    pub(super) is_complete: bool,
}

/// Lists the running containers of a pod, each with its name and the ID of its current start.
fn list_running(state: &PodState) -> Vec<(String, RunId)> {
    state.seen().borrow().records().filter_map(|record| Some((record.name.clone(), record.run_id()?))).collect()
}

pub(super) async fn measure(pods: &Pods, states: Vec<Arc<PodState>>, resource: Resource) -> Measurement {
    let runs: Vec<_> = states.iter().flat_map(|state| list_running(state)).map(|(_, run)| run).collect();
    let measure = async {
        match resource {
            Resource::Memory => Some(
                pods.runtime.usage(runs).await?.into_iter().map(|(id, used)| (id, used.memory_kib * 1024)).collect(),
            ),
            Resource::Disk => pods.runtime.measure_layers(runs).await,
            Resource::Inodes | Resource::Pids => Some(BTreeMap::new()),
        }
    };

    let usage = tokio::time::timeout(USAGE_TIMEOUT, measure).await.ok().flatten();
    let is_complete = usage.is_some();
    if !is_complete {
        warn!(resource = resource.name(), "the container runtime does not say what containers use");
    }

    let usage = usage.unwrap_or_default();
    let measured = tokio::task::spawn_blocking(move || {
        let threads = if resource == Resource::Pids { threads_by_cgroup() } else { Vec::new() };
        let consumptions = states.iter().map(|state| measure_pod(state, resource, &usage, &threads));
        states.iter().cloned().zip(consumptions).collect()
    });
    Measurement { pods: measured.await.unwrap_or_default(), is_complete }
}

/// Measures one pod. `usage` has the runtime's figures by container ID, and `threads` is the result of
/// [`threads_by_cgroup`].
fn measure_pod(
    state: &PodState,
    resource: Resource,
    usage: &BTreeMap<String, u64>,
    threads: &[(String, u64)],
) -> Consumption {
    let mut consumption = Consumption::default();
    for (name, RunId { container_id, .. }) in list_running(state) {
        let used = match resource {
            Resource::Memory | Resource::Disk => usage.get(&container_id).copied().unwrap_or(0),
            Resource::Inodes => 0,
            Resource::Pids => {
                let id = container_id.rsplit('/').next().unwrap_or_default();
                threads.iter().filter(|(cgroup, _)| cgroup.contains(id)).map(|(_, count)| count).sum()
            }
        };
        consumption.containers.insert(name, used);
    }

    let amount: fn(DiskUsage) -> u64 = match resource {
        Resource::Disk => |used| used.bytes,
        Resource::Inodes => |used| used.inodes,
        Resource::Memory | Resource::Pids => return consumption,
    };

    let pod = state.pod();
    for container in pod.spec.all_containers() {
        let logs = volumes::measure(&state.logs.container(&container.name).directory);
        *consumption.containers.entry(container.name.clone()).or_default() += amount(logs);
    }

    for volume in pod.spec.volumes.iter().filter(|volume| volumes::is_on_disk(volume)) {
        let used = volumes::measure(&state.directory().join(volumes::DIRECTORY).join(&volume.name));
        consumption.volumes.insert(volume.name.clone(), amount(used));
    }

    let etc_bytes: u64 =
        state.sandbox.writable_files().iter().flat_map(std::fs::metadata).map(|file| file.blocks() * 512).sum();
    let messages = volumes::measure(&state.directory().join(volumes::TERMINATION_DIRECTORY));
    consumption.files = amount(DiskUsage { bytes: etc_bytes + messages.bytes, ..messages });

    consumption
}

/// Returns for each process of the host the names of its cgroups, which contain the ID of its container, and the number
/// of its threads.
fn threads_by_cgroup() -> Vec<(String, u64)> {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten().map(|entry| entry.path());
    let threads = processes.filter_map(|process| {
        let count = std::fs::read_dir(process.join("task")).ok()?.count();
        Some((read_text(process.join("cgroup"))?, u64::try_from(count).ok()?))
    });
    threads.collect()
}
