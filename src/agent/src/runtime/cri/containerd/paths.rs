//! [`Paths`]: the places of the files of an agent's containerd.
//!
//! Below, `DATA` is the agent's data directory, and `HASH` is a hash of the path of `DATA/containerd`.
//!
//! ```text
//! DATA/containerd/
//!   config.toml, cni/, registries/   written at each start of the agent
//!   containerd.log                   and containerd.log.1
//!   cri.sock                         a link to the socket of this containerd, or to the one that --cri-socket names
//!   imported                         the names of imported images, one in each line
//!   root/                            images and containers
//! /run/quilt/HASH/                   state that ends with a reboot: the socket, mounts, the addresses of pods
//! ```

use std::fs::Permissions;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use quilt_durable as durable;
use ring::digest::{SHA256, digest};

use crate::error::AgentError;

#[derive(Debug, Clone)]
pub(crate) struct Paths {
    /// The directory `containerd` in the agent's data directory.
    pub(crate) data: PathBuf,
    /// The directory in `/run`. It is named by a hash of the data directory, since the path of a socket has at most 107
    /// bytes.
    pub(super) run: PathBuf,
}

impl Paths {
    pub(crate) fn new(data_dir: &Path) -> Self {
        // Links are resolved as far as the path exists, so that the containerd of a deleted directory is still found.
        let absolute = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned());
        let resolve = |parent: &Path| Some(parent.canonicalize().ok()?.join(absolute.strip_prefix(parent).ok()?));
        let data = absolute.ancestors().find_map(resolve).unwrap_or_default().join("containerd");

        let hash = hex::encode(&digest(&SHA256, data.as_os_str().as_bytes()).as_ref()[..6]);
        Self { data, run: Path::new("/run/quilt").join(hash) }
    }

    /// Creates the directories, and the link to `socket`.
    pub(super) fn create(&self, socket: &Path) -> Result<(), AgentError> {
        for directory in [&self.cni(), &self.run] {
            durable::private_directory(directory).map_err(AgentError::file(directory))?;
        }

        // In a pod with a user namespace, the user root maps to an unprivileged user of the host. That user has to pass
        // through these directories to reach the container's root file system.
        for directory in self.run.ancestors().take(2) {
            std::fs::set_permissions(directory, Permissions::from_mode(0o711)).map_err(AgentError::file(directory))?;
        }

        let link = self.socket_link();
        let linked = durable::remove_optional(&link).and_then(|()| std::os::unix::fs::symlink(socket, &link));
        linked.map_err(AgentError::file(link))
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.run.join("containerd.sock")
    }

    pub(crate) fn socket_link(&self) -> PathBuf {
        self.data.join("cri.sock")
    }

    pub(crate) fn imported(&self) -> PathBuf {
        self.data.join("imported")
    }

    pub(super) fn config(&self) -> PathBuf {
        self.data.join("config.toml")
    }

    pub(super) fn root(&self) -> PathBuf {
        self.data.join("root")
    }

    pub(super) fn log(&self) -> PathBuf {
        self.data.join("containerd.log")
    }

    pub(super) fn registries(&self) -> PathBuf {
        self.data.join("registries")
    }

    pub(super) fn cni(&self) -> PathBuf {
        self.data.join("cni")
    }

    pub(super) fn cni_file(&self) -> PathBuf {
        self.cni().join("quilt.conflist")
    }

    pub(super) fn ipam(&self) -> PathBuf {
        self.run.join("ipam")
    }

    pub(super) fn state(&self) -> PathBuf {
        self.run.join("state")
    }

    pub(super) fn runc(&self) -> PathBuf {
        self.run.join("runc")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_data_directory_has_one_short_socket() {
        let directory = tempfile::tempdir().expect("a directory");
        let long = directory.path().join("d".repeat(200));
        std::fs::create_dir(&long).expect("creates");
        std::os::unix::fs::symlink(&long, directory.path().join("link")).expect("links");

        let socket = Paths::new(&long).socket();
        assert!(socket.as_os_str().len() < 64, "{socket:?}");
        assert_eq!(Paths::new(&directory.path().join("link/")).socket(), socket);
        assert_eq!(Paths::new(&directory.path().join("link/gone")).socket(), Paths::new(&long.join("gone")).socket());
        assert_ne!(Paths::new(directory.path()).socket(), socket);
    }
}
