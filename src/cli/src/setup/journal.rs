//! [`Journal`]: the file that says that a join or a leave of this host is under way, so that the next command finishes
//! it. It is in `/etc/quiltd/host`, together with the host's admin key.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::Context;
use quilt_host::config::host_path;
use quilt_host::exit::Hinted;
use quilt_host::tls::files;
use serde::{Deserialize, Serialize};

use super::service::create_shared_dir;

const FILE: &str = "journal.json";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Journal {
    pub(super) stage: Stage,
    /// The URLs of the other replicas.
    pub(super) addresses: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Stage {
    Joining(Before),
    /// The join has failed, and what it has made is being removed.
    TakingBack(Before),
    Leaving,
}

/// What the host had before its join. It stays if the join is taken back.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Before {
    /// The data directory of the new replica.
    pub(super) data_dir: PathBuf,
    /// The names in that directory.
    pub(super) files: Vec<OsString>,
    pub(super) node_id: Option<String>,
    pub(super) had_key: bool,
}

fn path(name: &str) -> PathBuf {
    host_path("/etc/quiltd/host").join(name)
}

pub(super) fn key_file() -> PathBuf {
    path("admin.key")
}

/// Returns the file with the control plane's CA. It exists only during a join.
pub(super) fn ca_file() -> PathBuf {
    path("ca.crt")
}

/// Writes a file of the journal's directory.
pub(super) fn write_file(file: &Path, text: &str) -> anyhow::Result<()> {
    create_shared_dir(&host_path("/etc/quiltd"))?;
    files::private_dir(&path(""))?;
    files::write_private(file, text.as_bytes())
}

impl Journal {
    pub(super) fn read() -> anyhow::Result<Option<Self>> {
        let file = path(FILE);
        let Some(bytes) = quilt_durable::read_optional(&file)? else { return Ok(None) };
        let journal = serde_json::from_slice(&bytes).with_context(|| format!("'{}' is damaged", file.display()));
        journal.map(Some).hint("delete it, and see with quiltd host list what this host has")
    }

    pub(super) fn write(&self) -> anyhow::Result<()> {
        write_file(&path(FILE), &serde_json::to_string(self)?)
    }

    pub(super) fn remove() -> anyhow::Result<()> {
        quilt_durable::remove_optional(&path(FILE))?;
        quilt_durable::remove_optional(&ca_file())?;
        let _has_key = std::fs::remove_dir(path(""));
        Ok(())
    }
}

impl Before {
    /// Deletes what has been added to the replica's data directory since.
    pub(super) fn delete_new_files(&self) -> anyhow::Result<()> {
        for name in list_names(&self.data_dir).iter().filter(|name| !self.files.contains(name)) {
            let path = self.data_dir.join(name);
            let removed = if path.is_dir() { std::fs::remove_dir_all(&path) } else { std::fs::remove_file(&path) };
            removed.with_context(|| format!("cannot remove '{}'", path.display()))?;
        }
        Ok(())
    }
}

pub(super) fn list_names(directory: &Path) -> Vec<OsString> {
    std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.file_name()).collect()
}
