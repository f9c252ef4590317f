//! Scheduled backups.

use std::sync::Arc;

use quilt_api::Api;
use quilt_storage::Home;
use quilt_types::backups::BackupStatus;

pub(crate) struct Backups {}

impl Backups {
    pub(crate) fn new(_api: &Arc<Api>, _home: &Home) -> Arc<Self> {
        Arc::new(Self {})
    }

    /// Is cancelled when the replica stops.
    pub(crate) async fn run(self: Arc<Self>) {}

    pub(crate) fn status(&self) -> BackupStatus {
        BackupStatus::default()
    }
}
