//! Rotation of the root key.

use std::path::Path;
use std::sync::Arc;

use quilt_api::Api;

pub(crate) struct RootRotation {}

impl RootRotation {
    pub(crate) fn new(_api: &Arc<Api>, _data_dir: &Path) -> Arc<Self> {
        Arc::new(Self {})
    }

    /// Is cancelled when the replica stops.
    pub(crate) async fn run(self: Arc<Self>) {}

    pub(crate) fn alarm(&self) -> Option<String> {
        None
    }
}
