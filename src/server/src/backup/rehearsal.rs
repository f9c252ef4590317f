//! Makes the backup bucket read-only after a *rehearsal*, a trial restore. The restored control plane is configured
//! with the same bucket as the control plane that took the backup, and must change nothing in it. The restore leaves a
//! marker file, which is deleted once the replicated settings say read-only.

use std::path::Path;
use std::time::Duration;

use quilt_host::backup_files::REHEARSAL_FILE;
use quilt_kube_api::Api;
use quilt_kube_api::control_plane::{Roster, RosterError};

use super::READ_TIMEOUT;
use super::settings::{CheckedChange, RESOURCE, Settings};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Whether the marker file still exists. If it does, the settings might not say read-only yet.
pub(super) fn is_pending(data_dir: &Path) -> bool {
    data_dir.join(REHEARSAL_FILE).try_exists().unwrap_or(true)
}

/// Sets the bucket to read-only if the marker file exists, and retries until that has succeeded.
pub(super) async fn enter(api: &Api, data_dir: &Path) {
    while is_pending(data_dir) {
        let entered = async {
            stop_writing(api).await?;
            anyhow::Ok(quilt_durable::remove_optional(&data_dir.join(REHEARSAL_FILE))?)
        };
        if let Err(error) = entered.await {
            tracing::warn!(%error, "cannot make the bucket read-only for the rehearsal yet");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

async fn stop_writing(api: &Api) -> Result<(), RosterError> {
    if Settings::read(&api.replica.own_view())?.schedule.target.is_none() {
        return Ok(());
    }

    let apply = |stored: Option<Settings>| CheckedChange::stop_writing().apply(stored.unwrap_or_default());
    Roster::new(api.replica.clone(), READ_TIMEOUT).change_setting(RESOURCE, apply).await.map(drop)
}
