//! [`PodHost`]: what a pod leaves outside its containers: its directory, its volumes and its Events.
//!
//! Every runtime that runs programs has a `PodHost`. The simulated runtime has none, so its pods never touch the disk.

use std::fs::ReadDir;
use std::io;
use std::path::{Path, PathBuf};

use quilt_durable as durable;

use crate::control_plane::events::EventReporter;
use crate::error::POD_RECORD;
use crate::logs;
use crate::runtime::volumes::{self, VolumeLayout};

#[derive(Debug)]
pub(crate) struct PodHost {
    /// Contains a directory for each pod, named by its uid.
    pub(crate) directory: PathBuf,
    pub(crate) layout: &'static dyn VolumeLayout,
    pub(crate) events: EventReporter,
}

impl PodHost {
    pub(crate) fn create_directory(&self, uid: &str) -> io::Result<()> {
        durable::private_directory(&self.directory.join(uid))
    }

    pub(crate) fn list_directories(&self) -> io::Result<ReadDir> {
        std::fs::read_dir(&self.directory)
    }

    /// Replaces the file from which the next run of the agent resumes the pod.
    pub(crate) fn write_record(&self, pod_directory: &Path, record: &[u8]) -> io::Result<()> {
        durable::replace_unsynced(&pod_directory.join(POD_RECORD), record)
    }

    /// Deletes the directory of a pod, with the mounts and links that refer to it. Tries every step, and returns the
    /// first error.
    pub(crate) fn delete_directory(&self, uid: &str) -> io::Result<()> {
        let directory = self.directory.join(uid);

        // A pod's volumes may also be mounted below `/var/lib/kubelet`. Remove those mounts even if the current runtime
        // creates none, because the agent may have run the pod with another runtime before.
        let hidden = volumes::shown::hide_all(&directory);
        let unlinked = logs::shared::remove(&directory);
        let deleted = volumes::delete(&directory);

        hidden.and(unlinked).and(deleted)
    }
}
