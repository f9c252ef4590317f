//! Removes what belongs to no pod: after a restart of the agent, and after a call has failed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustix::mount::{UnmountFlags, unmount};
use tokio::time::sleep;
use tonic::Status;
use tracing::{info, warn};

use crate::runtime::cri::client::Client;
use crate::runtime::cri::config::{self, AGENT_LABEL};
use crate::runtime::cri::{Node, SANDBOX_STARTS_MAX, containerd, lock};

/// By then, a call that was interrupted has had all its effects.
const DELAY: Duration = Duration::from_secs(10);

pub(super) async fn run(node: Arc<Node>) {
    loop {
        node.needs_sweep.notified().await;
        sleep(DELAY).await;
        if let Err(status) = sweep(&node).await {
            warn!(error = %status.message(), "cannot remove what is left of pods: retrying");
            node.needs_sweep.notify_one();
        }
    }
}

async fn sweep(node: &Node) -> Result<(), Status> {
    let _no_starts = node.sandbox_starts.acquire_many(SANDBOX_STARTS_MAX.into()).await;
    remove_unknown_pods(node).await?;
    remove_unused_networks(&node.client, &node.settings.data_dir).await
}

/// No sandbox may start meanwhile.
pub(super) async fn remove_unknown_pods(node: &Node) -> Result<(), Status> {
    let known = lock(&node.known).clone();
    remove_sandboxes(&node.client, &node.settings.data_dir, &known).await?;
    let cgroups = &node.settings.cgroups;
    for uid in cgroups.pods().difference(&known) {
        cgroups.remove_pod(uid).await.map_err(|error| Status::internal(error.to_string()))?;
    }
    Ok(())
}

/// Removes the sandboxes of this agent whose uids are not `kept`, and returns their number.
pub(super) async fn remove_sandboxes(client: &Client, data_dir: &Path, kept: &BTreeSet<String>) -> Result<usize, Status> {
    let agent = config::text(data_dir);
    let label = Some((AGENT_LABEL, agent.as_str()));
    let (containers, sandboxes) = (client.containers(label).await?, client.sandboxes(label).await?);
    let (mut removed, mut failure) = (0, None);
    for sandbox in sandboxes.iter().filter(|sandbox| !kept.contains(sandbox.uid())) {
        info!(uid = %sandbox.uid(), "removing the sandbox of a pod that is gone");
        failure = client.remove_sandbox(&sandbox.id).await.err().or(failure);
        removed += 1;
    }
    // Such a container was created while its sandbox was removed.
    for container in containers.iter().filter(|it| sandboxes.iter().all(|sandbox| sandbox.id != it.pod_sandbox_id)) {
        failure = client.remove_container(&container.id).await.err().or(failure);
    }
    failure.map_or(Ok(removed), Err)
}

/// A containerd that is killed may have made a network namespace, or reserved an address, without having recorded it.
async fn remove_unused_networks(client: &Client, data_dir: &Path) -> Result<(), Status> {
    let (addresses, namespaces) = (files(&containerd::addresses(data_dir)), files(&containerd::namespaces(data_dir)));
    let (mut ids, mut descriptions) = (BTreeSet::new(), Vec::new());
    for sandbox in client.sandboxes(None).await? {
        descriptions.extend(client.inspect_sandbox(&sandbox.id, true).await?.info.into_values());
        ids.insert(sandbox.id);
    }
    let name = |file: &Path| file.file_name().unwrap_or_default().to_string_lossy().into_owned();
    // The plugin `host-local` has a file for each address, whose first line is the id of the sandbox.
    for file in addresses.iter().filter(|file| name(file).parse::<std::net::IpAddr>().is_ok()) {
        if std::fs::read_to_string(file).is_ok_and(|text| !ids.contains(text.lines().next().unwrap_or_default())) {
            info!(address = %name(file), "freeing an address that no sandbox has");
            let _gone = std::fs::remove_file(file);
        }
    }
    for file in namespaces.iter().filter(|file| !descriptions.iter().any(|text| text.contains(&name(file)))) {
        info!(namespace = %name(file), "removing a network namespace that no sandbox has");
        let _not_mounted = unmount(file, UnmountFlags::DETACH);
        let _gone = std::fs::remove_file(file);
    }
    Ok(())
}

fn files(directory: &Path) -> Vec<PathBuf> {
    std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}
