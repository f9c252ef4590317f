//! `/stats/summary`: the fields of the kubelet's summary that the agent measures. The others are optional there.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};

use super::process::boot_time;
use super::sample::{ContainerSample, Sample};
use crate::supervisor::Pods;
use crate::usage::cpu_nano;
use crate::{clock, host};

/// `usageNanoCores` is the average of this time, for which the client waits.
const WINDOW: Duration = Duration::from_secs(1);

pub(super) async fn measure(node_name: &str, pods: &Pods) -> Option<String> {
    let earlier = Sample::take(pods).await?.reading;
    tokio::time::sleep(WINDOW).await;
    let sample = Sample::take(pods).await?;
    let (time, window) = (clock::to_seconds(sample.time), sample.reading.at - earlier.at);
    let used = |cpu: Duration, cpu_before: Duration, memory_kib: u64| {
        let total = u64::try_from(cpu.as_nanos()).unwrap_or(u64::MAX);
        let rate = cpu_nano(cpu.saturating_sub(cpu_before), window);
        json!({
            "cpu": {"time": time, "usageNanoCores": rate, "usageCoreNanoSeconds": total},
            "memory": {"time": time, "workingSetBytes": memory_kib * 1024},
        })
    };
    let used_by = |containers: &[ContainerSample]| {
        let before = containers.iter().filter_map(|container| earlier.containers.get(&container.id));
        used(
            containers.iter().map(|container| container.usage.cpu_time).sum(),
            before.map(|usage| usage.cpu_time).sum(),
            containers.iter().map(|container| container.usage.memory_kib).sum(),
        )
    };
    let of_container = |container: &ContainerSample| {
        let mut stats = used_by(std::slice::from_ref(container));
        stats["name"] = json!(container.name);
        stats["startTime"] = json!(clock::to_seconds(container.started));
        stats["rootfs"] = json!({"time": time, "usedBytes": container.usage.disk_bytes});
        stats
    };
    let of_pods = sample.pods.iter().map(|pod| {
        let mut stats = used_by(&pod.containers);
        stats["podRef"] = json!({"name": pod.name, "namespace": pod.namespace, "uid": pod.uid});
        stats["startTime"] = json!(pod.started_at);
        stats["containers"] = pod.containers.iter().map(of_container).collect();
        stats
    });
    let mut node = used(sample.reading.cpu_time, earlier.cpu_time, sample.reading.memory_kib);
    node["nodeName"] = json!(node_name);
    node["startTime"] = json!(clock::to_seconds(Timestamp::from_second(boot_time()?.try_into().ok()?).ok()?));
    node["memory"]["availableBytes"] = json!(host::memory_kib()?.saturating_sub(sample.reading.memory_kib) * 1024);
    if let Some(disk) = pods.directory.ancestors().find_map(|directory| rustix::fs::statvfs(directory).ok()) {
        node["fs"] = json!({
            "time": time,
            "availableBytes": disk.f_bavail * disk.f_frsize,
            "capacityBytes": disk.f_blocks * disk.f_frsize,
            "usedBytes": disk.f_blocks.saturating_sub(disk.f_bfree) * disk.f_frsize,
            "inodes": disk.f_files,
            "inodesFree": disk.f_ffree,
            "inodesUsed": disk.f_files.saturating_sub(disk.f_ffree),
        });
    }
    Some(json!({"node": node, "pods": of_pods.collect::<Value>()}).to_string())
}
