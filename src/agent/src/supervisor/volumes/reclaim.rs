//! Frees disk space by deleting the data of deleted PersistentVolumeClaims early. That data is normally kept for a
//! while. On a disk that is short of space it would cause the eviction of Pods, and a control plane replica on the same
//! disk would refuse writes.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use tracing::debug;

use super::cleaner::find_user;
use super::directories::DirectoryError;
use super::usage::measure_disk;
use crate::control_plane::session::SessionError;
use crate::supervisor::Pods;

/// Twice the free space that a control plane replica needs to accept writes.
const FREE_BYTES_MIN: u64 = 2 << 30;

/// Returns the free bytes below which a disk of this size counts as short of space.
pub(super) fn find_free_bytes_min(total_bytes: u64) -> u64 {
    FREE_BYTES_MIN.min(total_bytes / 4)
}

/// Makes room on the disk of the claims if it is nearly full, whatever the thresholds of eviction are.
pub(super) async fn keep_room(pods: &Pods) {
    let root = pods.volumes.root();
    let is_short = || measure_disk(root, None).is_some_and(|[total, free, ..]| free < find_free_bytes_min(total));
    if is_short() {
        reclaim_released(pods, root, is_short).await;
    }
}

/// Deletes directories of deleted claims on the disk of `path`, until `is_short` returns `false`. Begins with the
/// directory that has changed least recently. The control plane confirms each deletion, and directories that a Pod uses
/// are skipped.
pub(crate) async fn reclaim_released(pods: &Pods, path: &Path, is_short: impl Fn() -> bool) {
    let disk = path.metadata().map(|found| found.dev()).ok();
    let dated = std::fs::read_dir(pods.volumes.root()).into_iter().flatten().flatten().filter_map(|entry| {
        let found = entry.metadata().ok().filter(|found| Some(found.dev()) == disk)?;
        Some((found.modified().ok()?, entry.file_name().into_string().ok()?))
    });

    // The directory of a provisioned volume has the volume's name.
    for (_, volume) in BTreeSet::from_iter(dated.filter(|(_, name)| name.starts_with("pvc-"))) {
        pods.volumes.await_deletions().await;
        if !is_short() {
            return;
        }

        if find_user(pods, &volume).is_none()
            && let Err(error) = pods.volumes.delete(&volume, |handle| find_user(pods, handle)).await
        {
            debug!(volume, %error, "the data of a volume stays");
            if matches!(error, DirectoryError::ControlPlane(SessionError::Unavailable(_))) {
                return;
            }
        }
    }
}
