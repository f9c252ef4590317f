//! Removes sandboxes, containers, cgroups, addresses and network namespaces that belong to no pod. They are left when a
//! call fails, or when the agent or the container runtime is killed.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::mount::{UnmountFlags, unmount};
use tonic::Status;
use tracing::info;

use crate::runtime::cri::client::Client;
use crate::runtime::cri::config::{self, AGENT_LABEL, NodeSettings};
use crate::runtime::cri::{Node, SANDBOX_STARTS_MAX, containerd};

/// By this time after the agent's start, the container runtime is assumed to have finished all calls that the previous
/// agent process made.
const SETTLED_AFTER: Duration = Duration::from_secs(10);

/// Removes what is left of all pods except those with `known` uids. Only the known pods may start meanwhile.
pub(super) async fn remove_others(node: &Node, known: &BTreeSet<String>) -> Result<(), Status> {
    let NodeSettings { data_dir, cgroups, .. } = &node.settings;
    remove_sandboxes(&node.client, data_dir, known).await?;

    // Take all permits to create sandboxes, so that no sandbox is being created during this step. A new sandbox has its
    // address and network namespace before the runtime lists it, and they would be removed as unused.
    if node.opened.elapsed() > SETTLED_AFTER
        && let Ok(_no_starts) = node.sandbox_starts.try_acquire_many(SANDBOX_STARTS_MAX.into())
    {
        remove_unrecorded(&node.client, data_dir).await?;
    }

    for uid in cgroups.pods().difference(known) {
        cgroups.remove_pod(uid).await.map_err(|error| Status::internal(error.to_string()))?;
    }
    Ok(())
}

/// Removes the sandboxes of this agent whose uids are not `kept`, and returns their number.
pub(super) async fn remove_sandboxes(
    client: &Client,
    data_dir: &Path,
    kept: &BTreeSet<String>,
) -> Result<usize, Status> {
    let agent = config::text(data_dir);
    let label = Some((AGENT_LABEL, agent.as_str()));
    let containers = client.containers(label).await?;
    let sandboxes = client.sandboxes(label).await?;

    let mut removed = 0;
    let mut failure = None;
    for sandbox in sandboxes.iter().filter(|sandbox| !kept.contains(sandbox.uid())) {
        info!(uid = %sandbox.uid(), "removing the sandbox of a pod that is gone");
        if let Err(error) = client.remove_sandbox(&sandbox.id).await {
            failure = Some(error);
        }
        removed += 1;
    }

    // A container without a sandbox was created while its sandbox was being removed.
    for container in containers.iter().filter(|it| sandboxes.iter().all(|sandbox| sandbox.id != it.pod_sandbox_id)) {
        info!(id = %container.id, "removing a container whose sandbox is gone");
        if let Err(error) = client.remove_container(&container.id).await {
            failure = Some(error);
        }
    }

    failure.map_or(Ok(removed), Err)
}

/// Removes the shims, addresses and network namespaces that containerd has no record of, because it was killed while it
/// created them.
async fn remove_unrecorded(client: &Client, data_dir: &Path) -> Result<(), Status> {
    // Find the shims before listing the sandboxes and containers. containerd lists a sandbox or container before its
    // shim runs, so a shim whose ID is missing from the later lists is certainly a leftover.
    let shims = containerd::find_shims(data_dir);
    let containers: BTreeSet<_> = client.containers(None).await?.into_iter().map(|container| container.id).collect();
    let ids: BTreeSet<_> = client.sandboxes(None).await?.into_iter().map(|sandbox| sandbox.id).collect();
    for shim in shims.into_iter().filter(|shim| !ids.contains(&shim.id) && !containers.contains(&shim.id)) {
        shim.kill("containerd has no such sandbox or container").await;
    }

    let name = |file: &Path| file.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let mut addresses_in_use = 0;
    // The CNI plugin `host-local` has a file for each address, whose first line is the id of the sandbox.
    for file in files(&containerd::addresses(data_dir)).iter().filter(|file| name(file).parse::<IpAddr>().is_ok()) {
        if std::fs::read_to_string(file).is_ok_and(|text| !ids.contains(text.lines().next().unwrap_or_default())) {
            info!(address = %name(file), "freeing an address that no sandbox has");
            let _gone = std::fs::remove_file(file);
        } else {
            addresses_in_use += 1;
        }
    }

    let mut namespaces = files(&containerd::namespaces(data_dir));
    if namespaces.len() <= addresses_in_use {
        return Ok(());
    }

    for id in &ids {
        let info = client.inspect_sandbox(id, true).await?.info;
        namespaces.retain(|file| !info.values().any(|text| text.contains(&name(file))));
    }

    for file in namespaces {
        info!(namespace = %name(&file), "removing a network namespace that no sandbox has");
        let _not_mounted = unmount(&file, UnmountFlags::DETACH);
        let _gone = std::fs::remove_file(file);
    }
    Ok(())
}

fn files(directory: &Path) -> Vec<PathBuf> {
    std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}
