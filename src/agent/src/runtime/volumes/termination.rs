//! The file that a container finds at its `terminationMessagePath`.
//!
//! Each *run* of a container, from one start to its exit, gets its own file in the directory of the pod.

use std::fs::Permissions;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use quilt_durable as durable;

use super::Mounter;
use crate::host::shared_file;
use crate::pod::Container;
use crate::runtime::Mount;

/// The subdirectory of a pod's directory that holds the files.
pub(crate) const TERMINATION_DIRECTORY: &str = "termination";
/// How much of the end of a file is read. A kubelet has the same limit.
const FILE_BYTES_MAX: u64 = 4096;

impl Mounter {
    /// Creates the file for a run, writable for every user, and adds it to `mounts`. Deletes the previous run's file.
    pub(crate) fn mount_termination_file(
        &self,
        pod_directory: &Path,
        container: &Container,
        run: u32,
        mounts: &mut Vec<Mount>,
    ) -> io::Result<()> {
        let container_path = container.termination_message_path.clone();
        if container_path.is_empty() || mounts.iter().any(|mount| mount.container_path == container_path) {
            return Ok(());
        }

        if let Some(previous) = run.checked_sub(1) {
            durable::remove_optional(&locate_file(pod_directory, container, previous))?;
        }

        let host_path = locate_file(pod_directory, container, run);
        if let Some(directory) = host_path.parent() {
            durable::private_directory(directory)?;
        }
        let file = shared_file::options().append(true).create(true).open(&host_path)?;
        file.set_permissions(Permissions::from_mode(0o666))?;

        mounts.push(Mount { host_path, container_path, ..Mount::default() });
        Ok(())
    }

    /// Reads the end of the file of a run.
    pub(crate) fn read_termination_file(
        &self,
        pod_directory: &Path,
        container: &Container,
        run: u32,
    ) -> io::Result<Vec<u8>> {
        let mut file = shared_file::options().read(true).open(locate_file(pod_directory, container, run))?;
        let start = file.metadata()?.len().saturating_sub(FILE_BYTES_MAX);
        file.seek(SeekFrom::Start(start))?;

        let mut bytes = Vec::new();
        file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
        Ok(bytes)
    }
}

fn locate_file(pod_directory: &Path, container: &Container, run: u32) -> PathBuf {
    pod_directory.join(TERMINATION_DIRECTORY).join(format!("{}.{run}", container.name))
}
