//! [`Record`]: the steps that a CSI driver may have done for a volume of a Pod.
//!
//! A record is on disk before the driver is called, and stays until all steps are undone. So an agent that was killed,
//! or whose host has restarted, knows every mount. A driver mounts a volume once at its *staging path*, and once for
//! each Pod at a *target path*.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use quilt_durable as durable;
use quilt_values::volumes::attachment_name;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{ROOT, VolumeId, lock};
use crate::host::mounts;

const PLUGIN: &str = "plugins/kubernetes.io/csi";
/// A kubelet describes a volume in a file of this name beside the volume's mount point. Some drivers read it.
const DESCRIPTION: &str = "vol_data.json";

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    /// The uid of the Pod.
    pub(super) pod: String,
    /// The name of the PersistentVolume, or the name in the Pod for an inline volume.
    pub(super) name: String,
    pub(super) driver: String,
    pub(super) handle: String,
    pub(super) is_inline: bool,
    pub(super) is_block: bool,
    pub(super) requires_republish: bool,
    /// The volume's name in the Node's `volumesInUse`. Only a volume that is attached has one.
    pub(super) name_in_use: Option<String>,
    /// The path at which the volume may be staged.
    pub(super) staged_at: Option<PathBuf>,
    pub(super) may_be_published: bool,
    /// Whether the volume was published and the Pod's `fsGroup` was applied to its files. Its mount may be gone since.
    pub(super) is_ready: bool,
}

impl Record {
    pub(super) fn volume(&self) -> VolumeId {
        (self.driver.clone(), self.handle.clone())
    }

    pub(super) fn staging_path(&self) -> PathBuf {
        let plugin = Path::new(ROOT).join(PLUGIN);
        if self.is_block {
            return plugin.join("volumeDevices/staging").join(&self.name);
        }
        plugin.join(&self.driver).join(hash(&self.handle)).join("globalmount")
    }

    pub(super) fn target_path(&self) -> PathBuf {
        if self.is_block {
            return Path::new(ROOT).join(PLUGIN).join("volumeDevices/publish").join(&self.name).join(&self.pod);
        }
        Path::new(ROOT).join("pods").join(&self.pod).join("volumes/kubernetes.io~csi").join(&self.name).join("mount")
    }

    /// Writes `vol_data.json` beside the target path, whose parent must exist.
    pub(super) fn describe_target(&self, node: &str) -> io::Result<()> {
        let description = json!({
            "specVolID": self.name, "volumeHandle": self.handle, "driverName": self.driver, "nodeName": node,
            "attachmentID": attachment_name(&self.handle, &self.driver, node),
            "volumeLifecycleMode": if self.is_inline { "Ephemeral" } else { "Persistent" },
        });
        self.write_description(&self.target_path(), &description)
    }

    /// Writes `vol_data.json` beside the staging path.
    pub(super) fn describe_staging(&self) -> io::Result<()> {
        let Some(path) = &self.staged_at else { return Ok(()) };
        self.write_description(path, &json!({"volumeHandle": self.handle, "driverName": self.driver}))
    }

    /// Returns the path of `vol_data.json` for a mount point. Block devices have none, because they share the directory
    /// above their mount points.
    fn locate_description(&self, mount_point: &Path) -> Option<PathBuf> {
        (!self.is_block).then(|| mount_point.with_file_name(DESCRIPTION))
    }

    fn write_description(&self, mount_point: &Path, description: &Value) -> io::Result<()> {
        let Some(path) = self.locate_description(mount_point) else { return Ok(()) };
        let content = description.to_string().into_bytes();

        // An unchanged file is not rewritten, because a driver may be reading it while the volume is published again.
        if durable::read_optional(&path)?.as_ref() == Some(&content) {
            return Ok(());
        }
        std::fs::write(path, content)
    }

    fn remove_description(&self, mount_point: &Path) -> io::Result<()> {
        self.locate_description(mount_point).map_or(Ok(()), |path| durable::remove_optional(&path))
    }

    /// Removes what is left at the target path, and the directories above it that are empty then. Fails if the volume
    /// is still mounted.
    pub(super) fn remove_target(&self) -> io::Result<()> {
        let target = self.target_path();
        if self.is_block {
            durable::remove_optional(&target)?;
        } else {
            remove_empty(&target)?;
        }
        self.remove_description(&target)?;

        let own_levels = if self.is_block { 1 } else { 4 };
        for directory in target.ancestors().skip(1).take(own_levels) {
            let _not_empty = std::fs::remove_dir(directory);
        }
        Ok(())
    }

    /// Removes the staging path, and its parent if that is empty then. Fails if the volume is still mounted.
    pub(super) fn remove_staging(&self) -> io::Result<()> {
        let Some(path) = &self.staged_at else { return Ok(()) };
        remove_empty(path)?;
        self.remove_description(path)?;

        if !self.is_block
            && let Some(parent) = path.parent()
        {
            let _not_empty = std::fs::remove_dir(parent);
        }
        Ok(())
    }

    fn file_name(&self) -> String {
        format!("{}.json", hash(&format!("{}/{}", self.pod, self.name)))
    }
}

fn hash(text: &str) -> String {
    hex::encode(digest(&SHA256, text.as_bytes()))
}

/// Removes a directory if it is empty. Files that a driver has left stay where they are.
fn remove_empty(directory: &Path) -> io::Result<()> {
    match std::fs::remove_dir(directory) {
        Err(error) if !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::DirectoryNotEmpty) => {
            Err(io::Error::other(format!("cannot remove {}: {error}", directory.display())))
        }
        _ => Ok(()),
    }
}

/// All records, on disk and in memory.
#[derive(Debug)]
pub(super) struct Records {
    /// The directory of the records. It exists once this node has had a driver.
    pub(super) directory: PathBuf,
    /// The records, by the name of their file.
    all: Mutex<BTreeMap<String, Record>>,
}

impl Records {
    pub(super) fn read(directory: PathBuf) -> io::Result<Self> {
        if !directory.exists() {
            return Ok(Self { directory, all: Mutex::default() });
        }

        let mut all = BTreeMap::new();
        for entry in std::fs::read_dir(&directory)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "json") {
                let damaged = |error| io::Error::other(format!("{} is damaged: {error}", path.display()));
                let record: Record = serde_json::from_slice(&std::fs::read(&path)?).map_err(damaged)?;
                all.insert(record.file_name(), record);
            }
        }

        Ok(Self { directory, all: Mutex::new(all) })
    }

    pub(super) fn select(&self, is_wanted: impl Fn(&Record) -> bool) -> Vec<Record> {
        lock(&self.all).values().filter(|record| is_wanted(record)).cloned().collect()
    }

    pub(super) fn find(&self, pod: &str, name: &str) -> Option<Record> {
        self.select(|record| record.pod == pod && record.name == name).pop()
    }

    pub(super) fn store(&self, record: &Record) -> io::Result<()> {
        if lock(&self.all).get(&record.file_name()) != Some(record) {
            durable::private_directory(&self.directory)?;
            durable::replace(&self.directory.join(record.file_name()), &serde_json::to_vec(record)?)?;
            lock(&self.all).insert(record.file_name(), record.clone());
        }
        Ok(())
    }

    pub(super) fn remove(&self, record: &Record) -> io::Result<()> {
        durable::remove_optional(&self.directory.join(record.file_name()))?;
        lock(&self.all).remove(&record.file_name());
        Ok(())
    }
}

/// Unmounts the volumes of a node whose drivers are gone for good. `directory` holds the node's `Record` files.
pub(crate) fn remove_mounts(directory: PathBuf) -> io::Result<()> {
    let records = Records::read(directory)?;
    let all = records.select(|_| true);

    for record in &all {
        mounts::unmount_at(&record.target_path())?;
        record.remove_target()?;
    }

    for record in &all {
        if let Some(path) = &record.staged_at {
            mounts::unmount_at(path)?;
        }
        record.remove_staging()?;
        records.remove(record)?;
    }

    Ok(())
}
