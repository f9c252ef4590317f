//! [`Parts`]: the storage that a replica is opened with.
//!
//! A *row* is one key with its value in the database that stores the state.

use std::sync::Arc;

use quilt_state::{MemoryStore, Store};
use quilt_storage::{LogEngine, MemoryLog};

use crate::disk::snapshot::{MemorySnapshots, SnapshotHome};

/// The storage of a replica.
pub struct Parts {
    /// The state machine's rows.
    pub store: Arc<dyn Store>,
    pub log: Arc<dyn LogEngine>,
    pub snapshots: Arc<dyn SnapshotHome>,
}

impl Parts {
    /// The storage in an opened data directory.
    #[must_use]
    pub fn from_home(home: &quilt_storage::Home) -> Self {
        let log: Arc<dyn LogEngine> = home.log.clone();
        Self { store: Arc::new(home.state.clone()), log, snapshots: Arc::new(home.snapshots.clone()) }
    }

    /// Storage in memory: everything is lost with the process.
    #[must_use]
    pub fn memory() -> Self {
        let store = Arc::new(MemoryStore::new());
        let snapshots = Arc::new(MemorySnapshots::new(Arc::clone(&store)));
        Self { store, log: Arc::new(MemoryLog::new()), snapshots }
    }
}
