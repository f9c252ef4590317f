//! Under disk pressure, deletes the data of deleted claims before its time, so that no Pod is evicted for it.

use std::collections::BTreeSet;

use tracing::debug;

use super::cleaner::find_user;
use crate::session::SessionError;
use crate::supervisor::Pods;

/// Asks for each directory without a Pod whether its claim is deleted, beginning with the one that has changed least
/// recently. Ends when the disk `is_short` no longer.
pub(crate) async fn reclaim_released(pods: &Pods, is_short: impl Fn() -> bool) {
    let entries = std::fs::read_dir(pods.volumes.root()).into_iter().flatten().flatten();
    let dated =
        entries.filter_map(|it| Some((it.metadata().ok()?.modified().ok()?, it.file_name().into_string().ok()?)));
    // The directory of a provisioned volume has its name.
    for (_, volume) in BTreeSet::from_iter(dated.filter(|(_, name)| name.starts_with("pvc-"))) {
        if !is_short() {
            return;
        }
        if find_user(pods, &volume).is_none()
            && let Err(error) = pods.volumes.delete(&volume, |handle| find_user(pods, handle)).await
        {
            debug!(volume, %error, "the data of a volume stays");
            if matches!(error.downcast::<SessionError>(), Ok(SessionError::Unavailable(_))) {
                return;
            }
        }
    }
}
