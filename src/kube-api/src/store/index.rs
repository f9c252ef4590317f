//! [`Indexes`]: indexes in memory over the records of some kinds, so that the cost of a request about one node does not
//! depend on the size of the cluster.
//!
//! Before each use, an index is brought up to date from the history of changes. If the changes that it lacks have been
//! compacted, the index is rebuilt.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quilt_proto::{Key, KeyPrefix, Record, Revision};
use quilt_raft::{ReadError, View};
use quilt_shares::allowance;
use tokio::time::Instant;

use crate::gate::Place;
use crate::store::visit;

/// The number of changes that are read at a time.
const CHANGES: usize = 4096;
/// Indexes that have not been used for this long are deleted whenever another index is created. The indexes of deleted
/// clusters are deleted at the same time.
const KEPT_FOR: Duration = Duration::from_secs(600);

/// An index over some records of one cluster.
pub trait Index: Default {
    /// Returns the key prefixes of the records that the index covers.
    fn prefixes(cluster: &str) -> impl IntoIterator<Item = KeyPrefix>;

    /// Replaces the index's entry for `key`. `record` is `None` if the record was deleted.
    fn put(&mut self, key: Key, record: Option<&Record>) -> Result<(), ReadError>;
}

/// The indexes of all clusters that are used on this replica.
#[derive(Debug)]
pub struct Indexes<I> {
    clusters: Mutex<HashMap<String, Arc<ClusterIndex<I>>>>,
}

#[derive(Debug)]
struct ClusterIndex<I> {
    followed: Mutex<VersionedIndex<I>>,
    /// Held while the index is built for requests that wait for it.
    building: tokio::sync::Mutex<()>,
}

impl<I> Default for Indexes<I> {
    fn default() -> Self {
        Self { clusters: Mutex::default() }
    }
}

#[derive(Debug)]
struct VersionedIndex<I> {
    /// Revision of the index; `None` before it is built.
    reached: Option<Revision>,
    last_used: Instant,
    index: I,
}

impl<I: Index + Send + 'static> Indexes<I> {
    /// Builds the index of `cluster` unless it is built already. `place` says on which thread, usually a worker thread.
    ///
    /// In a large cluster, building takes a second or more, and a thread that serves connections could answer nothing
    /// else during that time. If building fails, the next read of the index returns the error.
    pub async fn build(self: &Arc<Self>, place: Place, view: &View, cluster: &str) {
        let index = self.get_or_create(view, cluster);
        let _building = index.building.lock().await;
        if !self.is_built(cluster) {
            let own = Arc::clone(self);
            let view = view.clone();
            let cluster = cluster.to_owned();
            let build = async move { own.newest(&view, &cluster, |_| ()).is_ok() };
            place.run(build).await;
        }
    }
}

impl<I: Index> Indexes<I> {
    /// Whether the index of `cluster` is built. This adds no entry to `clusters`, so it is safe to call with a cluster
    /// id from a request that has not been checked yet.
    pub fn is_built(&self, cluster: &str) -> bool {
        let index = self.clusters.lock().get(cluster).map(Arc::clone);
        index.is_some_and(|index| match index.followed.try_lock() {
            Some(index) => index.reached.is_some(),
            // The index is locked, so it is either being read or being built. It counts as built unless `building` is
            // locked too.
            None => index.building.try_lock().is_ok(),
        })
    }

    /// Reads the index of `cluster`. Also returns the view (the snapshot of the state) that the index matches: `view`,
    /// or a newer one if the index is already ahead of it.
    pub fn read<T>(&self, view: &View, cluster: &str, read: impl FnOnce(&I) -> T) -> Result<(View, T), ReadError> {
        self.get_or_create(view, cluster).visit(|followed| {
            let view = followed.reach(view, cluster)?;
            Ok((view, read(&followed.index)))
        })
    }

    /// Reads the index of `cluster` for a caller that needs nothing else of the state. The index may be newer than
    /// `view`.
    pub fn newest<T>(&self, view: &View, cluster: &str, read: impl FnOnce(&I) -> T) -> Result<T, ReadError> {
        self.update(view, cluster, |index| read(index))
    }

    /// Works like [`Indexes::newest`], but with mutable access, for an index that computes some parts only when they
    /// are read.
    pub fn update<T>(&self, view: &View, cluster: &str, read: impl FnOnce(&mut I) -> T) -> Result<T, ReadError> {
        self.get_or_create(view, cluster).visit(|followed| {
            followed.catch_up(view, cluster)?;
            Ok(read(&mut followed.index))
        })
    }

    fn get_or_create(&self, view: &View, cluster: &str) -> Arc<ClusterIndex<I>> {
        let mut clusters = self.clusters.lock();
        if let Some(index) = clusters.get(cluster) {
            return Arc::clone(index);
        }

        allowance::exempt(|| clusters.retain(|id, _| view.check_readable(id) != Err(ReadError::Dropped)));
        clusters.retain(|_, index| index.followed.try_lock().is_none_or(|index| index.last_used.elapsed() < KEPT_FOR));

        let index = VersionedIndex { reached: None, last_used: Instant::now(), index: I::default() };
        let index = Arc::new(ClusterIndex { followed: Mutex::new(index), building: tokio::sync::Mutex::default() });
        clusters.insert(cluster.to_owned(), Arc::clone(&index));
        index
    }
}

impl<I> ClusterIndex<I> {
    /// Runs `work` on the locked index.
    ///
    /// The index serves all requests of its cluster, so the work does not count against the current request's limits of
    /// time and memory, and these limits cannot interrupt it.
    fn visit<T>(&self, work: impl FnOnce(&mut VersionedIndex<I>) -> Result<T, ReadError>) -> Result<T, ReadError> {
        let mut followed = crate::gate::lock(&self.followed)?;
        followed.last_used = Instant::now();
        allowance::exempt(|| work(&mut followed))
    }
}

impl<I: Index> VersionedIndex<I> {
    /// Brings the index up to date with `view`. Returns the view that it matches then.
    fn reach(&mut self, view: &View, cluster: &str) -> Result<View, ReadError> {
        self.catch_up(view, cluster)?;
        match self.reached {
            Some(reached) if reached > view.revision() => view.at(reached),
            _ => Ok(view.clone()),
        }
    }

    fn catch_up(&mut self, view: &View, cluster: &str) -> Result<(), ReadError> {
        match self.reached {
            Some(reached) if reached >= view.revision() => Ok(()),
            Some(reached) if I::prefixes(cluster).into_iter().all(|prefix| view.is_unchanged(&prefix, reached)) => {
                self.reached = Some(view.revision());
                Ok(())
            }
            Some(reached) => match self.follow(view, cluster, reached) {
                Err(ReadError::Compacted { .. }) => self.rebuild(view, cluster),
                followed => followed,
            },
            None => self.rebuild(view, cluster),
        }
    }

    /// Applies the changes after the revision `reached` from the history.
    fn follow(&mut self, view: &View, cluster: &str, mut reached: Revision) -> Result<(), ReadError> {
        let prefixes: Vec<KeyPrefix> = I::prefixes(cluster).into_iter().collect();
        // With several prefixes, read the changes of the whole cluster, so that the history is read only once.
        let common = if let [only] = prefixes.as_slice() { Ok(only.clone()) } else { KeyPrefix::cluster(cluster) };
        let Ok(prefix) = common else { return Ok(()) };

        while reached < view.revision() {
            let (keys, upto) = view.changed_keys(&prefix, reached, CHANGES)?;
            for key in keys.into_iter().filter(|key| prefixes.iter().any(|prefix| prefix.contains(key))) {
                let record = view.get(&key)?;
                self.index.put(key, record.as_ref())?;
            }
            reached = upto;
            self.reached = Some(reached);
        }
        Ok(())
    }

    fn rebuild(&mut self, view: &View, cluster: &str) -> Result<(), ReadError> {
        self.reached = None;
        self.index = I::default();

        for prefix in I::prefixes(cluster) {
            visit(view, &prefix, |key, record| {
                self.index.put(key.clone(), Some(record))?;
                Ok(ControlFlow::Continue(()))
            })?;
        }

        self.reached = Some(view.revision());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use quilt_proto::{Op, ReplicaId, Txn};
    use quilt_raft::{Consistency, Replica};
    use serde_json::json;
    use tokio::runtime::Handle;

    use super::*;
    use crate::gate::{Gate, Parsers};
    use crate::store::PODS;
    use crate::store::pods_by_node::PodsByNode;
    use crate::store::put;

    const LONG: Duration = Duration::from_secs(10);

    type Everything = BTreeMap<String, Vec<(Key, String)>>;

    fn everything(index: &VersionedIndex<PodsByNode>) -> Everything {
        index.index.nodes().map(|node| (node.to_owned(), index.index.on(node))).collect()
    }

    /// An index that is updated from history is equal to a rebuilt index, and to the Pods themselves. Requests with
    /// an older view in between do not affect it.
    #[tokio::test]
    async fn an_updated_index_equals_a_rebuilt_one() {
        let replica = Replica::memory(ReplicaId(1)).await;
        let cluster = "c".to_owned();
        let bound = Indexes::<PodsByNode>::default();
        let before = replica.read(Consistency::Linearizable, LONG).await.expect("a view");

        for step in 0..120_u64 {
            // Twelve Pods that are created, bound to one of three nodes, and deleted.
            let name = format!("p{}", step * 7 % 12);
            let node = format!("n{}", step * 5 % 3);
            let key = PODS.key(&cluster, "default", &name).expect("a key");
            let owner = json!([{"apiVersion": "quilt.sh/v1", "kind": "Workload", "controller": true}]);
            let mut pod = json!({"metadata": {"name": name, "uid": format!("u{step}")}, "spec": {}});
            if step % 4 != 0 {
                pod["spec"]["nodeName"] = json!(node);
            }
            if step % 3 == 0 {
                pod["metadata"]["annotations"] = json!({"quilt.sh/placement-id": format!("slot{step}")});
                pod["metadata"]["ownerReferences"] = owner;
            }

            let op = if step % 5 == 4 { Op::delete(&key) } else { put(&key, &pod) };
            replica.propose(Txn::new(vec![], vec![op]), LONG).await.expect("proposed");
            if step % 6 != 0 {
                continue;
            }

            let view = replica.read(Consistency::Linearizable, LONG).await.expect("a view");
            let (at, _) = bound.read(&view, &cluster, |pods| pods.on(&node)).expect("read");
            assert_eq!(at.revision(), view.revision());
            let (later, pods) = bound.read(&before, &cluster, |pods| pods.on(&node)).expect("read");
            assert_eq!(later.revision(), view.revision(), "an index does not go back");

            let index = bound.get_or_create(&replica.own_view(), &cluster);
            let followed = everything(&index.followed.lock());
            assert_eq!(followed.get(&node).cloned().unwrap_or_default(), pods);
            index.followed.lock().rebuild(&view, &cluster).expect("read");
            assert_eq!(everything(&index.followed.lock()), followed);

            let mut expected = Everything::new();
            for pod in PODS.list(&view, &cluster, |_| true).expect("read") {
                let slot = pod.annotation("quilt.sh/placement-id").unwrap_or_else(|| pod.uid()).to_owned();
                let node = pod.text(&["spec", "nodeName"]).to_owned();
                if !node.is_empty() {
                    expected.entry(node).or_default().push((pod.key, slot));
                }
            }
            assert_eq!(followed, expected);
        }
    }

    /// An index is built on other threads, and only once for all requests that wait for it.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn an_index_is_built_on_other_threads() {
        let replica = Replica::memory(ReplicaId(1)).await;
        let cluster = "c".to_owned();
        let pod = |number: u32| {
            let key = PODS.key(&cluster, "default", &format!("p{number}")).expect("a key");
            put(&key, &json!({"metadata": {"name": format!("p{number}"), "uid": "u"}, "spec": {"nodeName": "n"}}))
        };

        replica.propose(Txn::new(vec![], (0..30).map(pod).collect()), LONG).await.expect("proposed");
        let view = replica.read(Consistency::Linearizable, LONG).await.expect("a view");
        let bound = Arc::new(Indexes::<PodsByNode>::default());
        assert!(!bound.is_built(&cluster));
        assert!(bound.clusters.lock().is_empty());

        crate::store::parsed_objects::take();
        let parsers = Parsers::new(Gate::for_test(Some(Handle::current())), replica.clone());
        let place = || parsers.place(None, usize::MAX);
        tokio::join!(bound.build(place(), &view, &cluster), bound.build(place(), &view, &cluster));

        assert!(bound.is_built(&cluster));
        let (_, pods) = bound.read(&view, &cluster, |pods| pods.on("n")).expect("read");
        assert_eq!(pods.len(), 30);
        assert_eq!(crate::store::parsed_objects::take(), 0);
    }

    #[tokio::test]
    async fn the_index_of_a_dropped_cluster_gives_way_to_the_next() {
        let replica = Replica::memory(ReplicaId(1)).await;
        let indexes = Indexes::<crate::store::subnets::Subnets>::default();
        let build = |cluster| indexes.newest(&replica.own_view(), cluster, |_| ()).expect("readable");
        build("gone");
        build("kept");

        replica.admin().drop_cluster(quilt_proto::ClusterId("gone".into())).await.expect("dropped");
        build("next");
        assert_eq!(["gone", "kept"].map(|cluster| indexes.is_built(cluster)), [false, true]);
    }
}
