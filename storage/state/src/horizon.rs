//! [`Horizon`]: what a reader must know besides the rows: the latest revision, how far back history goes, and which
//! clusters were dropped (deleted).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quilt_proto::Revision;

/// The readable range of the state after one apply. It is published as a whole, so its fields are consistent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Horizon {
    /// Latest revision, which is always the last one of a transaction.
    pub revision: Revision,
    /// Cluster time (the clock that leaders stamp on log entries, by which keys expire) of the last applied entry, in
    /// milliseconds.
    pub cluster_time_ms: u64,
    /// Wall time of the last applied entry, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// Index of the last applied log entry.
    pub applied_index: u64,
    /// The current feature level: the version of commands and formats that the replicas use.
    pub feature_level: u32,
    /// For each cluster, the oldest revision that reads and watches can start from.
    pub floors: Arc<BTreeMap<String, u64>>,
    /// Dropped clusters that are not forgotten yet. Their keys cannot be read, even if they are still stored.
    pub dropped: Arc<BTreeSet<String>>,
    /// No cluster was forgotten after this revision. A cluster is *forgotten* when all its rows are removed and it has
    /// left `dropped`, so only a reader at an earlier revision can mistake it for an existing cluster. The value
    /// differs between replicas, since each begins with the revision at which it opens its state.
    pub forgotten_upto: Revision,
    /// Replicas that have registered a session since the control plane was created or last restored from a backup. A
    /// *session* is one process lifetime of a replica, which registers it in the log when it starts.
    pub replicas: Arc<BTreeSet<u64>>,
}

impl Horizon {
    /// The oldest revision at which `cluster` can be read.
    #[must_use]
    pub fn floor(&self, cluster: &str) -> Revision {
        Revision::new(self.floors.get(cluster).copied().unwrap_or(0))
    }
}
