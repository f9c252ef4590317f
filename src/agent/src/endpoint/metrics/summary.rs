//! Builds the response for `/stats/summary`: a kubelet's JSON summary of the resource use of the node, its pods and
//! their containers.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::process::boot_time;
use super::sample::{Depth, PodSample, Sample};
use super::volumes::FIGURES;
use crate::endpoint::usage::cpu_nano;
use crate::host::clock;
use crate::host::facts::{count_threads, read_pid_max};
use crate::runtime::statistics::{Counter, Statistics};
use crate::runtime::volumes::{self, DiskUsage};
use crate::supervisor::Pods;
use crate::supervisor::volumes::usage::{Figures, measure_disk};

/// The time over which `usageNanoCores` is averaged. The client waits for this time.
const WINDOW: Duration = Duration::from_secs(1);

const MEMORY: [(&str, Counter); 5] = [
    ("usageBytes", Counter::Memory),
    ("workingSetBytes", Counter::WorkingSet),
    ("rssBytes", Counter::Resident),
    ("pageFaults", Counter::PageFaults),
    ("majorPageFaults", Counter::MajorPageFaults),
];

pub(super) async fn measure(node_name: &str, pods: &Pods) -> Option<String> {
    let earlier = Sample::take(pods, Depth::Counters).await?;
    tokio::time::sleep(WINDOW).await;
    let sample = Sample::take(pods, Depth::Layers).await?;

    let summary = Summary {
        time: clock::to_seconds(sample.time),
        window: sample.time.duration_since(earlier.time).unsigned_abs(),
        cpu_before: list_all(&earlier)
            .filter_map(|(key, statistics)| Some((key, statistics.get(Counter::CpuTime)?)))
            .collect(),
        disk: pods.directory.ancestors().find(|directory| directory.exists())?.to_owned(),
    };

    let node_name = node_name.to_owned();
    // Describing the pods reads the directories of volumes and logs, which blocks.
    let describe = move || {
        let pods: Value = sample.pods.iter().map(|pod| summary.describe_pod(pod)).collect();
        Some(json!({"node": summary.describe_node(&node_name, &sample)?, "pods": pods}).to_string())
    };
    tokio::task::spawn_blocking(describe).await.ok()?
}

/// Lists all statistics of a sample. The key is the uid of a Pod, the ID of a container, `node`, or `pods` for all pods
/// together.
fn list_all(sample: &Sample) -> impl Iterator<Item = (String, &Statistics)> {
    let pods = sample.pods.iter().map(|pod| (pod.state.pod().uid.clone(), &pod.statistics));
    let containers = sample.pods.iter().flat_map(|pod| &pod.containers).map(|it| (it.id.clone(), &it.statistics));
    let together = sample.together.iter().map(|statistics| ("pods".to_owned(), statistics));
    pods.chain(containers).chain(together).chain([("node".to_owned(), &sample.host)])
}

fn describe_interface(interface: (&String, &[u64; 8])) -> Value {
    let (name, [received, _, receive_errors, _, sent, _, send_errors, _]) = interface;
    json!({"name": name, "rxBytes": received, "rxErrors": receive_errors, "txBytes": sent, "txErrors": send_errors})
}

struct Summary {
    time: String,
    window: Duration,
    /// The CPU times at the start of the window, by the keys of [`list_all`].
    cpu_before: BTreeMap<String, u64>,
    /// A directory on the file system that holds the pods and the images.
    disk: PathBuf,
}

impl Summary {
    /// Builds an object with the time of the sample, and with those `fields` that have a value.
    fn stamp<'a>(&self, fields: impl IntoIterator<Item = (&'a str, Option<u64>)>) -> Value {
        let known = fields.into_iter().filter_map(|(name, value)| Some((name.to_owned(), json!(value?))));
        known.chain([("time".to_owned(), json!(self.time))]).collect::<Map<_, _>>().into()
    }

    fn describe_figures(&self, figures: Option<Figures>) -> Value {
        self.stamp(FIGURES.into_iter().zip(figures.into_iter().flatten()).map(|((name, _), value)| (name, Some(value))))
    }

    fn describe_disk(&self, path: &Path, own: Option<DiskUsage>) -> Value {
        self.describe_figures(measure_disk(path, own).or_else(|| measure_disk(&self.disk, own)))
    }

    fn describe_usage(&self, key: &str, statistics: &Statistics, started: &str) -> Value {
        let cpu = statistics.get(Counter::CpuTime);
        let before = self.cpu_before.get(key).copied().unwrap_or(0);
        let rate = cpu.map(|cpu| cpu_nano(Duration::from_nanos(cpu.saturating_sub(before)), self.window));

        let free = statistics
            .get(Counter::MemoryLimit)
            .zip(statistics.get(Counter::WorkingSet))
            .map(|(all, used)| all.saturating_sub(used));
        let memory = MEMORY.map(|(name, counter)| (name, statistics.get(counter)));

        let mut usage = json!({
            "startTime": started,
            "cpu": self.stamp([("usageNanoCores", rate), ("usageCoreNanoSeconds", cpu)]),
            "memory": self.stamp(memory.into_iter().chain([("availableBytes", free)])),
        });
        if let Some(bytes) = statistics.get(Counter::Swap) {
            usage["swap"] = self.stamp([("swapUsageBytes", Some(bytes))]);
        }

        if !statistics.interfaces.is_empty() {
            usage["network"] =
                statistics.interfaces.get_key_value("eth0").map_or_else(|| json!({"name": ""}), describe_interface);
            usage["network"]["time"] = json!(self.time);
            usage["network"]["interfaces"] = statistics.interfaces.iter().map(describe_interface).collect();
        }

        usage
    }

    fn describe_node(&self, name: &str, sample: &Sample) -> Option<Value> {
        let booted = clock::to_seconds(Timestamp::from_second(boot_time()?.try_into().ok()?).ok()?);
        let mut node = self.describe_usage("node", &sample.host, &booted);

        node["nodeName"] = json!(name);
        node["fs"] = self.describe_disk(&self.disk, None);
        node["runtime"] = json!({"imageFs": node["fs"], "containerFs": node["fs"]});

        node["rlimit"] = self.stamp([("maxpid", read_pid_max()), ("curproc", count_threads())]);
        if let Some(together) = &sample.together {
            node["systemContainers"] = json!([self.describe_usage("pods", together, &booted)]);
            node["systemContainers"][0]["name"] = json!("pods");
        }

        Some(node)
    }

    fn describe_pod(&self, sample: &PodSample) -> Value {
        let PodSample { state, statistics, containers } = sample;
        let pod = state.pod();
        let started = state.seen().borrow().started_at.clone();

        let mut described = self.describe_usage(&pod.uid, statistics, &started);
        described["podRef"] = json!({"name": pod.name, "namespace": pod.namespace, "uid": pod.uid});

        // The pod's ephemeral storage is the sum of its logs, writable layers and volumes on the disk.
        let mut ephemeral = DiskUsage::default();
        let mut of_containers = Vec::new();
        for container in containers {
            let mut usage =
                self.describe_usage(&container.id, &container.statistics, &clock::to_seconds(container.started));
            let directory = state.logs.container(&container.name).directory.clone();
            let logs = volumes::measure(&directory);
            let layer = container.statistics.get(Counter::Layer);
            usage["name"] = json!(container.name);
            usage["logs"] = self.describe_disk(&directory, Some(logs));
            if let Some(bytes) = layer {
                usage["rootfs"] = self.describe_disk(&self.disk, Some(DiskUsage { bytes, inodes: 0 }));
            }

            ephemeral.bytes += logs.bytes + layer.unwrap_or(0);
            ephemeral.inodes += logs.inodes;
            of_containers.push(usage);
        }
        described["containers"] = of_containers.into();

        for (volume, figures) in super::volumes::measure(state, |_| true) {
            let [_, _, bytes, _, _, inodes] = if volumes::is_on_disk(&volume) { figures } else { Figures::default() };
            ephemeral = DiskUsage { bytes: ephemeral.bytes + bytes, inodes: ephemeral.inodes + inodes };

            let mut usage = self.describe_figures(Some(figures));
            usage["name"] = json!(volume.name);
            if let Some(claim) = volume.persistent_volume_claim {
                usage["pvcRef"] = json!({"name": claim.claim_name, "namespace": pod.namespace});
            }
            quilt_values::field::push(&mut described, &["volume"], usage);
        }

        described["ephemeral-storage"] = self.describe_disk(&self.disk, Some(ephemeral));
        described
    }
}
