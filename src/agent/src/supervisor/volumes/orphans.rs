//! [`Inventory`]: reports the volume directories of this node to the control plane whenever the control plane's view of
//! them may be wrong.
//!
//! An *orphan* is a directory that belongs to no volume. Orphans arise when a control plane is restored, because it
//! does not know the volumes that are newer than its backup. The *handle* of a volume is the name of its directory.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quilt_api_types::volume_backups::{DirectoryReport, ORPHANS_MAX, Orphan};
use quilt_durable as durable;
use tokio::time::Instant;
use tracing::debug;

use super::survey::Survey;
use crate::control_plane::session::Session;
use crate::pod::assignment::Assignment;
use crate::pod::references::Claimed;
use crate::runtime::volumes::locate_persistent;

/// The subdirectory of the directory of all volumes that has a file for each handle. The file names the volume's
/// PersistentVolumeClaim.
const LABELS: &str = ".claims";

/// The delay after a failed report. The caller, which also runs the backups of volumes, is not blocked meanwhile.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Inventory {
    reported: Option<Reported>,
    failed_at: Option<Instant>,
}

/// The state that was last reported to the control plane.
#[derive(Debug)]
struct Reported {
    /// The *epoch* of the control plane: a number that changes when it is restored from a backup. The node learns it
    /// when it polls for the backups that are due. It is unknown while the node has no volume, because the node then
    /// does not poll.
    epoch: Option<u64>,
    handles: BTreeSet<String>,
    unknown: BTreeSet<String>,
    /// Whether the control plane has answered that some of its volumes have no directory here.
    has_missing: bool,
}

impl Inventory {
    /// Sends a report if anything has changed. `unknown` has the names that the control plane, in `epoch`, does not
    /// know as volumes of this node.
    pub(super) async fn update(
        &mut self,
        root: &Path,
        session: &Session,
        epoch: Option<u64>,
        mut unknown: BTreeSet<String>,
    ) {
        if self.failed_at.is_some_and(|at| at.elapsed() < RETRY_INTERVAL) {
            return;
        }

        let handles = match list_directories(root) {
            Ok(handles) => handles,
            // The directory of all volumes is missing, yet the epoch is known. The node polls for the epoch only while
            // it has a volume directory or a Pod that uses one. So a Pod uses a volume whose disk is lost. Report that
            // the node has no directories.
            Err(error) if error.kind() == io::ErrorKind::NotFound && epoch.is_some() => BTreeSet::new(),
            Err(_) => return,
        };
        unknown.retain(|name| handles.contains(name));

        let mut now = Reported { epoch, handles, unknown, has_missing: false };
        match &self.reported {
            Some(last) if last.covers(&now) => now.has_missing = last.has_missing,
            _ => match session.report_directories(&now.describe(root).await).await {
                Ok(verdict) => now.has_missing = verdict.has_missing,
                Err(error) => {
                    debug!(%error, "cannot report the directories of volumes");
                    self.failed_at = Some(Instant::now());
                    return;
                }
            },
        }

        self.reported = Some(now);
    }
}

impl Reported {
    /// Whether this report, the last one sent, makes a report of the state `now` unnecessary.
    ///
    /// A new directory that belongs to a volume needs no report, unless the control plane has said that directories are
    /// missing: the new directory may be one of those.
    fn covers(&self, now: &Self) -> bool {
        let has_same_directories =
            if self.has_missing { self.handles == now.handles } else { self.handles.is_subset(&now.handles) };
        self.epoch == now.epoch && self.unknown == now.unknown && has_same_directories
    }

    async fn describe(&self, root: &Path) -> DirectoryReport {
        let mut unknown = Vec::new();
        for handle in self.unknown.iter().take(ORPHANS_MAX) {
            unknown.push(describe_orphan(root, handle).await);
        }
        DirectoryReport { handles: Vec::from_iter(self.handles.clone()), unknown }
    }
}

fn list_directories(root: &Path) -> io::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for entry in std::fs::read_dir(root)? {
        let Ok(name) = entry?.file_name().into_string() else { continue };
        // Skip `lost+found`, which is no volume. Follow symbolic links, because one may lead to a volume on another
        // disk.
        if name != "lost+found" && locate_persistent(&name, root).is_ok_and(|path| path.is_dir()) {
            names.insert(name);
        }
    }
    Ok(names)
}

async fn describe_orphan(root: &Path, handle: &str) -> Orphan {
    let path = root.join(handle);
    let survey = Survey::take(path.canonicalize().unwrap_or(path)).await;
    let claim = std::fs::read_to_string(locate_label(root, handle)).ok();
    Orphan { handle: handle.to_owned(), claim, bytes: survey.disk_bytes, changed_at: survey.changed_at }
}

pub(super) fn locate_label(root: &Path, handle: &str) -> PathBuf {
    root.join(LABELS).join(handle)
}

/// Notes the claim of each directory of a Pod, so that a user can tell whose data an orphan has.
pub(super) fn label_directories(root: &Path, assignment: &Assignment) {
    let Some(references) = &assignment.references else { return };
    for volume in &assignment.pod.spec.volumes {
        let Some(claim) = &volume.persistent_volume_claim else { continue };
        let Some(Claimed::Directory(directory)) = references.claims.get(&volume.name) else { continue };
        if !locate_persistent(&directory.name, root).is_ok_and(|path| path.is_dir()) {
            continue;
        }

        let file = locate_label(root, &directory.name);
        let label = format!("{}/{}", assignment.pod.namespace, claim.claim_name);
        if std::fs::read_to_string(&file).is_ok_and(|known| known == label) {
            continue;
        }

        let written =
            durable::private_directory(&root.join(LABELS)).and_then(|()| durable::replace(&file, label.as_bytes()));
        if let Err(error) = written {
            debug!(%error, "cannot note the claim of a directory");
        }
    }
}
