//! [`AttributeIndexes`]: the indexes of labels and fields that lists on this replica have built. Limits their number
//! and memory, and deletes unused ones.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quilt_raft::{ReadError, View};
use tokio::time::Instant;

use super::index::{AttributeIndex, IndexSubject};

/// The most indexes of a cluster.
const CLUSTER_INDEXES_MAX: usize = 32;
/// No index is added once the indexes of its cluster have this much memory.
const CLUSTER_BYTES_MAX: usize = 64 << 20;
/// No index is added once the indexes of all clusters have this much memory.
const BYTES_MAX: usize = 256 << 20;

/// An index that was not used for this long is deleted.
const KEPT_FOR: Duration = Duration::from_secs(600);
/// After this long without use, an index may be evicted for a new one. If there is no room and no index may be evicted,
/// a list that lacks an index scans its records instead. So a client that keeps asking for new labels cannot make the
/// replica build indexes all the time.
const PROTECTED_FOR: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct AttributeIndexes {
    clusters: Mutex<HashMap<String, ClusterIndexes>>,
}

type ClusterIndexes = HashMap<IndexSubject, KeptIndex>;

struct KeptIndex {
    index: Arc<AttributeIndex>,
    last_used: Instant,
}

fn bytes(indexes: &ClusterIndexes) -> usize {
    indexes.values().map(|kept| kept.index.bytes()).sum()
}

impl AttributeIndexes {
    pub(crate) fn used_bytes(&self) -> u64 {
        self.clusters.lock().values().map(bytes).sum::<usize>() as u64
    }

    /// Returns the index of `subject` (a resource and one of its labels or fields), if there is one. This does not
    /// count as a use.
    pub(super) fn peek(&self, cluster: &str, subject: &IndexSubject) -> Option<Arc<AttributeIndex>> {
        self.clusters.lock().get(cluster)?.get(subject).map(|kept| Arc::clone(&kept.index))
    }

    pub(super) fn note_use(&self, cluster: &str, subject: &IndexSubject) {
        if let Some(kept) = self.clusters.lock().get_mut(cluster).and_then(|indexes| indexes.get_mut(subject)) {
            kept.last_used = Instant::now();
        }
    }

    /// Returns the index of `subject`, and adds one that is not built yet if needed. Returns `None` if there is no room
    /// for it.
    pub(super) fn admit(&self, cluster: &str, subject: &IndexSubject) -> Option<Arc<AttributeIndex>> {
        // The evicted index is declared first, so that it is freed after the lock is released.
        let _evicted;
        let mut clusters = self.clusters.lock();
        let all_bytes: usize = clusters.values().map(bytes).sum();
        let indexes = clusters.entry(cluster.to_owned()).or_default();

        let is_full =
            indexes.len() >= CLUSTER_INDEXES_MAX || bytes(indexes) >= CLUSTER_BYTES_MAX || all_bytes >= BYTES_MAX;
        if is_full && !indexes.contains_key(subject) {
            let idle = indexes.iter().filter(|(_, kept)| kept.last_used.elapsed() >= PROTECTED_FOR);
            // The largest idle index is evicted. If small indexes were evicted for large ones, the memory could keep
            // growing.
            let largest = idle.max_by_key(|(_, kept)| kept.index.bytes())?.0.clone();
            _evicted = indexes.remove(&largest);
            if bytes(indexes) >= CLUSTER_BYTES_MAX {
                return None;
            }
        }

        let new = || KeptIndex { index: Arc::new(AttributeIndex::new(subject.clone())), last_used: Instant::now() };
        Some(Arc::clone(&indexes.entry(subject.clone()).or_insert_with(new).index))
    }

    /// Deletes the indexes that are no longer used, and those of deleted clusters.
    pub(super) fn delete_unused(&self, view: &View) {
        // The indexes are collected here, so that they are freed after the lock is released.
        let mut unused = Vec::new();
        self.clusters.lock().retain(|cluster, indexes| {
            let is_dropped = matches!(view.check_readable(cluster), Err(ReadError::Dropped));
            unused.extend(indexes.extract_if(|_, kept| is_dropped || kept.last_used.elapsed() >= KEPT_FOR));
            !indexes.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use quilt_objects::views::select::stored::{Attribute, Term};
    use quilt_proto::{ClusterId, ReplicaId};
    use quilt_raft::Replica;

    use super::*;
    use crate::store::PODS;

    fn subject(cluster: &str, label: usize) -> IndexSubject {
        let term = Term { attribute: Attribute::label(PODS.kind(), &format!("l{label}")), values: None };
        IndexSubject::new(&PODS.prefix(cluster).expect("a prefix"), &term)
    }

    /// A cluster that asks for ever new labels gets a limited number of indexes, and takes none from others. Indexes
    /// are deleted with their cluster, and when they are not used.
    #[tokio::test]
    async fn indexes_are_limited_and_deleted() {
        let replica = Replica::memory(ReplicaId(1)).await;
        replica.admin().drop_cluster(ClusterId("gone".into())).await.expect("dropped");
        let view = replica.own_view();
        let all = AttributeIndexes::default();
        let admits = |cluster: &str, label: usize| all.admit(cluster, &subject(cluster, label)).is_some();
        let has = |cluster: &str, label: usize| all.peek(cluster, &subject(cluster, label)).is_some();
        let age = |by: Duration| {
            let mut clusters = all.clusters.lock();
            for kept in clusters.values_mut().flat_map(HashMap::values_mut) {
                kept.last_used -= by;
            }
        };

        assert_eq!((0..100).filter(|label| admits("a", *label)).count(), CLUSTER_INDEXES_MAX);
        assert!(admits("a", 0));
        assert!(admits("b", 0));
        assert!(admits("gone", 0));

        age(PROTECTED_FOR);
        all.note_use("a", &subject("a", 0));
        assert_eq!((100..200).filter(|label| admits("a", *label)).count(), CLUSTER_INDEXES_MAX - 1);
        all.delete_unused(&view);
        assert!(has("a", 0));
        assert!(!has("a", 1));
        assert!(has("b", 0));
        assert!(!has("gone", 0));

        age(KEPT_FOR);
        all.delete_unused(&view);
        assert!(all.clusters.lock().is_empty());
    }
}
