//! Removes the containers and the network of a *run*, which is one execution of `quiltd dev`. That happens at the end
//! of the run, or later if the run was killed.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::future::join_all;
use quilt_agent::AgentError;
use quilt_host::exit::{self, agent_error};
use quilt_host::output;
use rustix::process::{Pid, Signal, kill_process};

use crate::dev::layout::agent_dir;
use crate::dev::network::{Network, NetworkOwner};

/// How long to wait for a killed agent to release the lock on its data directory.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Removes the containers and the network of one run. Images and the data of PersistentVolumeClaims stay in the agents'
/// directories.
pub(crate) async fn remove(network: &Network) -> anyhow::Result<()> {
    let NetworkOwner { dir, agents, .. } = &network.owner;
    let removed = remove_containers((1..=*agents).map(|n| agent_dir(dir, n))).await;
    removed.and_then(|()| network.remove()).map_err(|error| {
        exit::reworded(error, |text| {
            format!("cannot remove the containers of '{}'; try again with quiltd dev --clean-up: {text}", dir.display())
        })
    })
}

/// Removes what killed runs have left, for the directories that `is_chosen` accepts. Returns the number of these runs.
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

/// Kills the agent that uses `data_dir`.
///
/// The agent is found by its command line, because it may still be stopping its Pods after the run has ended, or may
/// have been started by hand, with the command line that the run lists in its file `dev.json`.
fn kill_agent(data_dir: &Path) {
    let data_dir_flag = format!("--data-dir={}", data_dir.display());
    let Ok(processes) = procfs::process::all_processes() else { return };

    for process in processes.flatten() {
        // The process may have ended since it was listed.
        let Ok(command) = process.cmdline() else { continue };
        let arguments = command.get(1..).unwrap_or_default();
        let is_agent = arguments.windows(2).any(|pair| pair[0] == "agent" && pair[1].starts_with("--server="));
        if is_agent
            && arguments.contains(&data_dir_flag)
            && let Some(pid) = Pid::from_raw(process.pid())
        {
            let _has_ended = kill_process(pid, Signal::KILL);
        }
    }
}
