//! [`Journal`]: the file that says that a join or a leave of this host is under way, so that the next command finishes
//! it. It is in `/etc/quiltd/host`, together with the host's admin key.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::Context;
use quilt_host::config::{Role, host_path};
use quilt_host::exit::{Failure, Hinted};
use quilt_host::http::share_certificate;
use quilt_host::identity::owner::Owner;
use quilt_host::tls::files::{self, ReplicaFiles};
use serde::{Deserialize, Serialize};

use super::draft::drop_in_path;
use super::service::{create_shared_dir, write_shared};

const FILE: &str = "journal.json";
const ROLES: [Role; 2] = [Role::Server, Role::Agent];
/// The names in a data directory that a failed join may delete. Backups, and whatever else has been put there, may be the
/// last copy of something.
const REPLICA_FILES: &str = "bootstrap.json tls root.key setup.token identity LOCK log state snapshots incoming members \
    audit origins.json restart.json left";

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
    files: Vec<OsString>,
    /// The texts of setup's drop-in files, in the order of [`ROLES`].
    settings: [Option<String>; 2],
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
    pub(super) fn read(data_dir: PathBuf, node_id: Option<String>, keys: &[String]) -> anyhow::Result<Self> {
        let read_settings = |role| {
            let path = drop_in_path(role);
            path.exists().then(|| files::read(&path)).transpose()
        };
        let [replica, node] = ROLES.map(read_settings);

        let files = list_names(&data_dir)?;
        Ok(Self { data_dir, files, settings: [replica?, node?], node_id, had_key: !keys.is_empty() })
    }

    /// Refuses a data directory whose replica is not from this join, since taking the join back would delete it. A
    /// restore or a new control plane may have come since the join was killed.
    pub(super) fn check_data_dir(&self) -> anyhow::Result<()> {
        let Some(owner) = Owner::read(&self.data_dir, true).or_else(|error| self.allow_half_deleted(error))? else {
            return Ok(());
        };

        let has_joined = owner.joined.as_ref().is_some_and(|joined| !joined.is_provisional);
        let own_ca = files::read(&ReplicaFiles::new(&self.data_dir).serving_ca())?;
        if has_joined && share_certificate(&own_ca, &files::read(&ca_file())?) {
            return Ok(());
        }
        Err(Failure::Refused(format!("{}, which is not from the join that this host has begun", owner.describe())))
            .hint(format!("delete {}, and see with quiltd host list what that join has left", path(FILE).display()))
    }

    /// [`Self::delete_new_files`] begins with the file that names the owner. Any other unreadable data is not ours to
    /// delete.
    fn allow_half_deleted(&self, error: anyhow::Error) -> anyhow::Result<Option<Owner>> {
        if ReplicaFiles::new(&self.data_dir).bootstrap().exists() { Err(error) } else { Ok(None) }
    }

    /// Deletes the files of a replica that have been added to the data directory since.
    pub(super) fn delete_new_files(&self) -> anyhow::Result<()> {
        let mut names = list_names(&self.data_dir)?;
        names.retain(|name| !self.files.contains(name) && REPLICA_FILES.split(' ').any(|own| name == own));
        let bootstrap = ReplicaFiles::new(&self.data_dir).bootstrap();
        names.sort_by_key(|name| self.data_dir.join(name) != bootstrap);

        for name in names {
            let path = self.data_dir.join(name);
            let removed = if path.is_dir() { std::fs::remove_dir_all(&path) } else { std::fs::remove_file(&path) };
            removed.with_context(|| format!("cannot remove '{}'", path.display()))?;
        }
        Ok(())
    }

    /// Forgets the flags of the join, so that a wrong one does not fail the next attempt too.
    pub(super) fn restore_settings(&self) -> anyhow::Result<()> {
        for (role, text) in ROLES.into_iter().zip(&self.settings) {
            let path = drop_in_path(role);
            if let Some(text) = text {
                write_shared(&path, text)?;
            } else {
                quilt_durable::remove_optional(&path)?;
            }
        }
        Ok(())
    }
}

fn list_names(directory: &Path) -> anyhow::Result<Vec<OsString>> {
    let names = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect()),
    };
    names.with_context(|| format!("cannot read '{}'", directory.display()))
}
