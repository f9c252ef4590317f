//! Removes the containers and the network of a development control plane: at its end, or later if it was killed.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::future::join_all;
use quilt_agent::AgentError;
use quilt_host::exit::{self, agent_error};
use quilt_host::output;
use rustix::process::{Pid, Signal, kill_process};

use crate::dev::layout::agent_dir;
use crate::dev::network::{Network, NetworkOwner};

/// How long a killed agent may hold its directory.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Images and the data of claims stay in the agents' directories.
pub(crate) async fn remove(network: &Network) -> anyhow::Result<()> {
    let NetworkOwner { dir, agents, .. } = &network.owner;
    let removed = remove_containers((1..=*agents).map(|n| agent_dir(dir, n))).await;
    removed.and_then(|()| network.remove()).map_err(|error| {
        exit::reworded(error, |text| {
            format!("cannot remove the containers of '{}'; try again with quiltd dev --clean-up: {text}", dir.display())
        })
    })
}

/// Removes what the killed runs in some directories have left, and returns their number.
pub(crate) async fn remove_abandoned(is_chosen: impl Fn(&Path) -> bool) -> anyhow::Result<usize> {
    let Some((mut networks, _lock)) = Network::abandoned()? else { return Ok(0) };
    networks.retain(|network| is_chosen(&network.owner.dir));
    let mut result = Ok(networks.len());
    for network in &networks {
        let NetworkOwner { dir, is_temporary, .. } = &network.owner;
        if let Err(error) = remove(network).await {
            result = Err(error);
            continue;
        }
        if *is_temporary {
            let _ = std::fs::remove_dir_all(dir);
        }
        output::note(&format!(
            "removed the containers and the network that a killed run in {} had left",
            dir.display()
        ));
    }
    result
}

/// Kills the agents of these data directories, and removes their containers.
pub(crate) async fn remove_containers(data_dirs: impl Iterator<Item = PathBuf>) -> anyhow::Result<()> {
    let deadline = Instant::now() + KILL_TIMEOUT;
    let removals = data_dirs.map(|data_dir| async move {
        loop {
            kill_agent(&data_dir);
            match quilt_agent::remove_containers(&data_dir).await {
                Err(AgentError::DirectoryInUse { .. }) if Instant::now() < deadline => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                result => return result.map_err(agent_error),
            }
        }
    });
    join_all(removals).await.into_iter().collect()
}

/// It may still be stopping its Pods, or may have been started by hand from `dev.json`.
fn kill_agent(data_dir: &Path) {
    let argument = format!("\0--data-dir={}\0", data_dir.display());
    for process in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let pid = process.file_name().to_str().and_then(|name| Pid::from_raw(name.parse().ok()?));
        let command = std::fs::read_to_string(process.path().join("cmdline")).unwrap_or_default();
        if let Some(pid) = pid.filter(|_| command.contains("\0agent\0--server=") && command.contains(&argument)) {
            let _has_ended = kill_process(pid, Signal::KILL);
        }
    }
}
