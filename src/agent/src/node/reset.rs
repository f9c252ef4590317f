//! [`Reset`]: removes everything that an agent has created on its host. Every step can be repeated after a failure,
//! because the files that record what exists are deleted last.

use std::io;
use std::path::{Path, PathBuf};

use quilt_durable as durable;
use tracing::warn;

use crate::error::AgentError;
use crate::host::identity::DataDirectory;
use crate::host::mounts;
use crate::host::storage_path;
use crate::logs;
use crate::node::requirements::CriRecord;
use crate::plugins::csi;
use crate::runtime::cri::{self, containerd};
use crate::runtime::volumes;
use crate::supervisor;

const LOCK: &str = "agent.lock";

/// The agent's files in a data directory, besides the lock and the [`CriRecord`]. Any other file is kept: the directory
/// may be a user's home.
const OWN_NAMES: &str = "ca.json cni containerd control-plane csi devices.json finished gateway.port host.json \
    identity.json identity.removed.json kubelet.crt kubelet.key network pods refused registration.json registries \
    replicas.json restart storage.json volumes";

/// The locked data directory of a stopped agent. The agent cannot start until this value is dropped.
#[derive(Debug)]
pub struct Reset {
    path: PathBuf,
    record: Option<CriRecord>,
    data: DataDirectory,
}

impl Reset {
    /// Locks a data directory. Returns `None` if the directory is missing or empty.
    ///
    /// # Errors
    /// The agent is running, or the directory is not the data directory of an agent.
    pub fn open(path: &Path) -> Result<Option<Self>, AgentError> {
        let names = names_in(path).map_err(AgentError::file(path))?;
        if names.is_empty() {
            return Ok(None);
        }
        if !names.iter().any(|name| name == LOCK) {
            return Err(AgentError::NoDataDirectory { path: path.to_owned() });
        }

        let lock = DataDirectory::open(path)?;
        let path = path.canonicalize().map_err(AgentError::file(path))?;
        Ok(Some(Self { record: CriRecord::read(&path)?, path, data: lock }))
    }

    /// The number of pods that have a directory.
    #[must_use]
    pub fn pods(&self) -> usize {
        names_in(&self.path.join("pods")).map_or(0, |names| names.len())
    }

    /// The number of PersistentVolumeClaims whose data is in the data directory.
    #[must_use]
    pub fn claims(&self) -> usize {
        names_in(&self.path.join("volumes"))
            .map_or(0, |names| names.iter().filter(|name| !name.starts_with('.')).count())
    }

    /// Removes the Pods, the images and the pod network. The node's identity and the data of PersistentVolumeClaims
    /// stay. Calls `done` with a sentence after each step.
    ///
    /// # Errors
    /// A step has failed. A later run continues there.
    pub async fn remove_pods(&self, mut done: impl FnMut(&str)) -> Result<(), AgentError> {
        let path = &self.path;
        let pods = self.pods();

        if let Some(CriRecord { socket }) = &self.record {
            remove_pods(path, socket.as_deref()).await?;
            done(&format!("removed the containers, mounts and cgroups of all Pods ({pods})"));
            containerd::remove_all(path).await?;
            if socket.is_none() {
                done("removed the agent's containerd and its images");
            }
            let removed = quilt_network::remove_all(&path.join("network")).await;
            removed.map_err(|missing| AgentError::Host { problem: missing.what, cure: missing.cure })?;
            done("removed the links, routes and firewall rules of the Pod network");
        } else {
            supervisor::kill_processes(&path.join("pods"));
            done(&format!("ended the processes of all Pods ({pods})"));
        }

        // The data of PersistentVolumeClaims is kept if it is outside the data directory, because other nodes may share
        // its disk.
        if let Ok(Some(root)) = storage_path::read_root(&self.data) {
            done(&format!("kept {}, which has the data of claims", root.display()));
        }
        Ok(())
    }

    /// Removes the Pods as [`Reset::remove_pods`] does, and then deletes the node's identity and data.
    ///
    /// # Errors
    /// A step has failed. A later run continues there.
    pub async fn run(self, mut done: impl FnMut(&str)) -> Result<(), AgentError> {
        let path = &self.path;
        let claims = self.claims();

        self.remove_pods(&mut done).await?;
        let others = delete_own_files(path)?;
        done(&format!("deleted the node's identity, the logs, and the data of all claims ({claims})"));

        if !others.is_empty() {
            done(&format!("kept {}, which has other files: {}", path.display(), others.join(", ")));
        } else if std::fs::remove_dir(path).is_ok() {
            // Removing the directory fails if it is a mount point. It then stays, and is not mentioned.
            done(&format!("deleted {}", path.display()));
        }
        Ok(())
    }
}

/// Removes the containers of a stopped agent and ends its containerd. Its images, its data and its pod network stay.
/// `data_dir` need not exist any more.
///
/// # Errors
/// The agent runs, or a step has failed.
pub async fn remove_containers(data_dir: &Path) -> Result<(), AgentError> {
    if !data_dir.exists() {
        return containerd::stop(data_dir).await;
    }

    let _lock = DataDirectory::open(data_dir)?;
    remove_pods(data_dir, None).await?;
    let record = data_dir.join(CriRecord::FILE);
    durable::remove_optional(&record).map_err(AgentError::file(record))
}

/// Removes the containers and mounts of all pods. `socket` is the socket of an external container runtime.
///
/// Without `socket`, the agent has its own containerd. This function then also ends that containerd, and kills the
/// containers that containerd could not remove: containerd may be damaged, or no longer installed.
pub(crate) async fn remove_pods(data_dir: &Path, socket: Option<&Path>) -> Result<(), AgentError> {
    if socket.is_none() {
        let by_containerd = async {
            containerd::ensure_running(data_dir).await?;
            cri::remove_all(data_dir, None).await
        };
        if let Err(error) = Box::pin(by_containerd).await {
            warn!(%error, "containerd cannot remove the containers: killing them");
        }
        containerd::stop(data_dir).await?;
    }

    cri::remove_all(data_dir, socket).await?;
    let pods = data_dir.join("pods");
    for pod in std::fs::read_dir(&pods).into_iter().flatten().flatten() {
        logs::shared::remove(&pod.path()).map_err(AgentError::file(logs::shared::ROOT))?;
        volumes::shown::hide_all(&pod.path()).map_err(AgentError::file(csi::ROOT))?;
    }

    mounts::unmount_all(&pods).map_err(AgentError::file(pods))?;
    let records = data_dir.join(csi::RECORDS);
    csi::remove_mounts(records.clone()).map_err(AgentError::file(records))
}

/// Deletes the agent's files in the data directory. Returns the names of the other files.
fn delete_own_files(data_dir: &Path) -> Result<Vec<String>, AgentError> {
    let last = [CriRecord::FILE, LOCK].map(str::to_owned);
    let mut names = names_in(data_dir).map_err(AgentError::file(data_dir))?;
    names.retain(|name| !last.contains(name));

    // A file `NAME.new` is the agent's too: an interrupted write of `NAME` leaves it behind.
    let is_own = |name: &String| OWN_NAMES.split(' ').any(|own| own == name.trim_end_matches(".new"));
    let (own, others): (Vec<_>, Vec<_>) = names.into_iter().partition(is_own);

    for name in own.iter().chain(&last) {
        let path = data_dir.join(name);
        let deleted = if path.is_dir() { volumes::delete(&path) } else { durable::remove_optional(&path) };
        deleted.map_err(AgentError::file(path))?;
    }
    Ok(others)
}

/// Returns the sorted names in a directory. A missing directory counts as empty.
fn names_in(directory: &Path) -> io::Result<Vec<String>> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };

    let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut names = names.collect::<io::Result<Vec<_>>>()?;
    names.sort();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_files_of_a_stopped_agent_are_deleted() {
        let home = tempfile::tempdir().expect("a directory");
        let path = home.path();
        assert!(matches!(Reset::open(&path.join("missing")), Ok(None)));
        assert!(matches!(Reset::open(path), Ok(None)));

        std::fs::create_dir_all(path.join("volumes/pvc-1")).expect("creates");
        for name in ["identity.json", "ca.crt", "volumes/pvc-1/data"] {
            std::fs::write(path.join(name), "").expect("writes");
        }
        assert!(matches!(Reset::open(path), Err(AgentError::NoDataDirectory { .. })));

        let agent = DataDirectory::open(path).expect("opens");
        assert!(matches!(Reset::open(path), Err(AgentError::DirectoryInUse { .. })));
        drop(agent);

        let reset = Reset::open(path).expect("opens").expect("an agent's");
        assert_eq!(reset.pods(), 0);
        assert_eq!(reset.claims(), 1);

        let mut last = String::new();
        reset.run(|step| step.clone_into(&mut last)).await.expect("resets");
        assert!(last.ends_with("which has other files: ca.crt"), "{last}");
        assert_eq!(names_in(path).expect("reads"), ["ca.crt"]);
    }
}
