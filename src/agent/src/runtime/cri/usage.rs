//! Measures the CPU, memory and disk use of containers. Their cgroups are read directly where possible, because the
//! container runtime is slow on a node that is under pressure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use crate::runtime::cri::cgroups::Cgroups;
use crate::runtime::cri::client::Client;
use crate::runtime::cri::config::bare_id;
use crate::runtime::cri::{Node, api};
use crate::runtime::statistics::{AllStatistics, Counter, read_interfaces};
use crate::runtime::{RunId, Usage};

const RUNTIME_TIMEOUT: Duration = Duration::from_secs(3);

/// Measures the CPU and memory of containers. The runtime is asked only about containers without a cgroup on the host,
/// such as those in a virtual machine.
pub(super) async fn measure(node: &Arc<Node>, running: Vec<RunId>) -> BTreeMap<String, Usage> {
    let own = Arc::clone(node);
    let runs = running.clone();
    let read = move || {
        let cgroups = &own.settings.cgroups;
        let found = own.settings.cgroups.find_containers();
        let read = |RunId { container_id, .. }| {
            let used = cgroups
                .read(found.get(bare_id(&container_id))?, &[Counter::CpuTime, Counter::Memory, Counter::InactiveFiles]);
            let cpu_time = Duration::from_nanos(used.get(Counter::CpuTime)?);
            let memory = used.get(Counter::WorkingSet)?;
            Some((container_id, Usage { cpu_time, memory_kib: memory / 1024 }))
        };
        runs.into_iter().filter_map(read).collect()
    };
    let mut usage: BTreeMap<String, Usage> = tokio::task::spawn_blocking(read).await.unwrap_or_default();

    let missing: Vec<RunId> = running.into_iter().filter(|run| !usage.contains_key(&run.container_id)).collect();
    let convert = |stats: api::ContainerStats| {
        let cpu_time = Duration::from_nanos(stats.cpu?.usage_core_nano_seconds?.value);
        Some(Usage { cpu_time, memory_kib: stats.memory?.working_set_bytes?.value / 1024 })
    };
    if let Ok(Some(reported)) = timeout(RUNTIME_TIMEOUT, ask_runtime(&node.client, missing, convert)).await {
        usage.extend(reported);
    }

    usage
}

/// Returns the bytes in the writable layer of each container.
pub(super) async fn measure_layers(client: &Client, running: Vec<RunId>) -> Option<BTreeMap<String, u64>> {
    ask_runtime(client, running, |stats| Some(stats.writable_layer?.used_bytes?.value)).await
}

async fn ask_runtime<T>(
    client: &Client,
    running: Vec<RunId>,
    convert: impl Fn(api::ContainerStats) -> Option<T>,
) -> Option<BTreeMap<String, T>> {
    if running.is_empty() {
        return Some(BTreeMap::new());
    }

    let listed = client.runtime().list_container_stats(api::Empty {}).await.ok()?.into_inner().stats;
    let mut by_id: BTreeMap<_, _> =
        listed.into_iter().filter_map(|stats| Some((stats.attributes.clone()?.id, stats))).collect();

    let find = |RunId { container_id, .. }| {
        by_id.remove(bare_id(&container_id)).and_then(&convert).map(|it| (container_id, it))
    };
    Some(running.into_iter().filter_map(find).collect())
}

/// Reads all counters of all pods together, of each pod, and of the `running` containers.
pub(super) fn read_statistics(cgroups: &Cgroups, running: &[RunId]) -> AllStatistics {
    let found = cgroups.find_containers();

    let read_container =
        |run: &RunId| Some((run.container_id.clone(), cgroups.read_all(found.get(bare_id(&run.container_id))?)));
    let read_pod = |uid: String| {
        let mut statistics = cgroups.read_all(&cgroups.parent(&uid));
        let prefix = format!("{}/", statistics.id);
        let pid =
            found.values().filter(|cgroup| cgroup.starts_with(&prefix)).find_map(|cgroup| cgroups.find_process(cgroup));
        statistics.interfaces = pid.as_deref().map(read_interfaces).unwrap_or_default();
        (uid, statistics)
    };

    AllStatistics {
        together: Some(cgroups.read_all(&cgroups.root())),
        pods: cgroups.pods().into_iter().map(read_pod).collect(),
        containers: running.iter().filter_map(read_container).collect(),
    }
}
