//! [`Index`]: the controllers' cache of one cluster. Every replica keeps it current, and the leader runs the
//! controllers on it.
//!
//! A unit of *work* is a controller with a key to reconcile. In a *resync*, a new leader queues the work of every
//! cached object. A cluster is *idle* if it is small, has not changed lately, and has no objects that need a reconcile
//! as time passes. It needs no index until a change wakes it.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use quilt_proto::{Event, Key, KeyError, KeyPrefix, Record, Revision};
use quilt_raft::{Batch, CacheSize, Changes, ClusterRunner, LeaderId, Replica, RunnerError, RunnerInbox};
use quilt_values::event::PendingEvent;
use quilt_values::summary::Text;
use quilt_values::well_known;
use tokio::time::Instant;

use crate::cache::markers::is_node_lease;
use crate::cache::object::Object;
use crate::cache::{Change, Cluster};
use crate::memory::heartbeats::HeartbeatError;
use crate::route::{is_cached, is_followed, is_ignored, is_plain, may_cause_work, work_of, work_of_uncached};
use crate::runtime::runner::{Memory, Runner, Shared};
use crate::view::work::{Controller, Work};

/// Before its resync, a new leader queues the work of the changes that are no older than this, which the previous
/// leader may not have finished. About `RECENT_MAX` such changes are kept at most.
pub(super) const RECENT: Duration = Duration::from_secs(3);
const RECENT_MAX: usize = 256;

pub(super) struct Index {
    pub(super) shared: Arc<Shared>,
    pub(super) inbox: RunnerInbox<Box<PendingEvent>>,
    pub(super) cache: Cache,
    /// The last changes that this replica has cached without running the controllers for them.
    pub(super) recent: VecDeque<(Instant, Noted)>,
    /// The controllers' in-memory state for the present leadership; `None` on a follower.
    pub(super) memory: Option<Box<Memory>>,
}

/// The cached objects, with the methods that apply records and watch events to them.
pub(super) struct Cache {
    pub(super) cluster: Cluster,
}

/// The change that a watch event has made in the cache.
pub(super) struct Noted {
    key: Key,
    revision: Revision,
    /// The change; `None` for an object that is not cached, and whose changes the controllers do not track either.
    pub(super) change: Option<Change>,
    deleted_uid: Option<Text>,
}

impl Index {
    pub(super) fn new(shared: Arc<Shared>, cluster: &str, inbox: RunnerInbox<Box<PendingEvent>>) -> Self {
        Self { shared, inbox, cache: Cache { cluster: Cluster::new(cluster) }, recent: VecDeque::new(), memory: None }
    }
}

impl ClusterRunner for Index {
    type Message = Box<PendingEvent>;

    fn list_prefixes(cluster: &str) -> Result<Vec<KeyPrefix>, KeyError> {
        Ok(vec![KeyPrefix::cluster(cluster)?])
    }

    /// Whether a change wakes an idle cluster. Records that no controller reads do not. Nor do the Endpoints and
    /// EndpointSlices of the Service `default/kubernetes`: they are rewritten in all clusters when a replica of the
    /// control plane is lost, and cause no work in a cluster without nodes. Nor do Leases, which are renewed all the
    /// time.
    fn is_woken_by(key: &Key) -> bool {
        !is_ignored(key) && !is_address_of_api(key) && key.parts().group != "coordination.k8s.io"
    }

    fn is_urgent(event: &Event) -> bool {
        may_cause_work(event)
    }

    fn add_record(&mut self, key: &Key, record: &Record) {
        if is_node_lease(key) {
            self.cache.observe_lease(key, record, &self.shared);
        }
        if is_ignored(key) {
            return;
        }

        let change = self.cache.put(key, record, &self.shared);
        if change.is_some_and(|change| change.after.is_some()) {
            self.inbox.cache_size.replace(None, Some(record));
        }
    }

    fn follow(&mut self, batch: &Batch) {
        let now = Instant::now();
        for event in &batch.events {
            let Some(noted) = self.cache.take(event, &self.shared, &mut self.inbox.cache_size) else { continue };
            // A deletion is kept beyond `RECENT_MAX`, because a resync sees only existing objects, and would miss the
            // work that the deletion causes.
            while self.recent.front().is_some_and(|(at, oldest)| {
                *at + RECENT < now || (self.recent.len() >= RECENT_MAX && oldest.deleted_uid.is_none())
            }) {
                self.recent.pop_front();
            }
            self.recent.push_back((now, noted));
        }

        if self.recent.back().is_some_and(|(at, _)| *at + RECENT < now) {
            self.recent = VecDeque::new();
        }
        self.cache.cluster.advance_to(batch.upto);
    }

    fn has_timed_objects(&self) -> bool {
        self.cache.has_timed_objects()
    }

    async fn lead(&mut self, leader: LeaderId, changes: &mut Changes) -> Result<(), RunnerError> {
        // Drop the tallies, which are counts that controllers keep between reconciles. They may include the effect of a
        // transaction whose outcome is unknown.
        self.cache.cluster.tallies.clear();
        Box::pin(Runner::new(self, leader).run(changes)).await
    }

    fn stand_down(&mut self) -> Result<(), RunnerError> {
        self.cache.cluster.tallies.clear();
        self.memory = None;
        Ok(())
    }

    fn inbox(&mut self) -> &mut RunnerInbox<Self::Message> {
        &mut self.inbox
    }

    fn into_inbox(self) -> RunnerInbox<Self::Message> {
        self.inbox
    }
}

/// Whether `key` names the Endpoints of the Service `default/kubernetes` or one of its EndpointSlices, whose names may
/// end in a port.
fn is_address_of_api(key: &Key) -> bool {
    let parts = key.parts();
    let (namespace, name) = well_known::API_SERVICE;
    if parts.namespace != namespace {
        return false;
    }

    let Some(rest) = parts.name.strip_prefix(name) else { return false };
    let is_port = || rest.trim_start_matches("-v6").strip_prefix('-').is_some_and(|port| port.parse::<u16>().is_ok());
    match (parts.group, parts.resource) {
        ("", "endpoints") => rest.is_empty(),
        ("discovery.k8s.io", "endpointslices") => rest.is_empty() || is_port(),
        _ => false,
    }
}

fn read(key: &Key, record: &Record) -> Option<Object> {
    let read = Object::read(key, Revision::new(record.mod_revision), &record.value);
    // Return `None` for a corrupt object, which leaves its earlier version in the cache. If it left the cache,
    // controllers would take it for deleted, and might delete other objects because of that.
    read.inspect_err(|error| tracing::error!(?key, %error, "corrupt object")).ok()
}

impl Cache {
    /// Whether the cluster has objects that may need a reconcile merely because time passes.
    pub(super) fn has_timed_objects(&self) -> bool {
        let mut timed = Index::TIMED_RESOURCES.iter();
        timed.any(|(group, resource)| self.cluster.resource(group, resource, "").next().is_some())
    }

    /// Caches a record, or removes its key if the object is not to be cached. Returns the change, if it can cause work.
    fn put(&mut self, key: &Key, record: &Record, shared: &Shared) -> Option<Change> {
        if is_plain(key, &record.value) {
            let change = self.cluster.remove(key);
            return change.before.is_some().then_some(change);
        }

        let object = read(key, record)?;
        if is_cached(&object) {
            let change = self.cluster.put(object);
            // Count the Node's change as a heartbeat before any controller sees it. Otherwise a node that has just
            // reported could be taken for unreachable.
            shared.heartbeats.observe(self.cluster.id(), &change, || shared.replica.cluster_time_ms());
            return Some(change);
        }

        let change = self.cluster.remove(key);
        (change.before.is_some() || is_followed(key)).then_some(change)
    }

    /// Applies one watch event to the cache. Returns `None` if no controller reads the record that it is about.
    pub(super) fn take(&mut self, event: &Event, shared: &Shared, size: &mut CacheSize) -> Option<Noted> {
        let key = &event.key;
        let parts = event.key.parts();
        let is_lease = is_node_lease(key);
        if is_lease && let Some(record) = &event.record {
            self.take_heartbeat(parts.name, shared);
            self.observe_lease(key, record, shared);
        } else if is_lease && self.cluster.node(parts.name).is_none() {
            // Forget the node's heartbeats again when its Lease is deleted. The kubelet may have renewed the Lease
            // after the Node was deleted, and that renewal was recorded as a heartbeat.
            shared.heartbeats.forget(self.cluster.id(), parts.name);
        }

        if is_ignored(key) {
            return None;
        }

        let (change, deleted_uid) = if let Some(record) = &event.record {
            (self.put(key, record, shared), None)
        } else {
            if (parts.group, parts.resource) == ("", "nodes") {
                shared.heartbeats.forget(self.cluster.id(), parts.name);
            }
            let change = self.cluster.remove(key);
            let cached = change.before.as_ref().map(|before| before.uid.clone());
            (Some(change), cached.or_else(|| Some(read(key, event.previous.as_ref()?)?.uid.clone())))
        };

        if let Some(Change { before, after, .. }) = &change {
            let removed = if before.is_some() { event.previous.as_deref() } else { None };
            let added = if after.is_some() { event.record.as_deref() } else { None };
            size.replace(removed, added);
        }
        Some(Noted { key: key.clone(), revision: event.revision, change, deleted_uid })
    }

    fn observe_lease(&self, key: &Key, record: &Record, shared: &Shared) {
        let Shared { replica, heartbeats, .. } = shared;
        heartbeats.observe_lease(self.cluster.id(), key.parts().name, record.mod_revision, replica.cluster_time_ms());
    }

    /// Records the renewal of a kubelet's Lease as its heartbeat.
    fn take_heartbeat(&self, node: &str, shared: &Shared) {
        let Shared { replica, heartbeats, .. } = shared;
        let taken = heartbeats.beat(self.cluster.id(), node, replica.cluster_time_ms(), replica.wall_ms());
        if let Err(error @ HeartbeatError::Full) = taken {
            tracing::warn!(%error, node, "heartbeat ignored");
        }
    }

    /// Finds work like [`Cache::find_work`], for an event that another leader may have acted on. The work for a deleted
    /// Service deletes its Endpoints. That work is left out unless the Endpoints are older than the Service's deletion,
    /// because newer ones did not belong to that Service.
    pub(super) fn find_remaining_work(&self, noted: &Noted, replica: &Replica) -> BTreeSet<Work> {
        let has_older_endpoints = |service: &Key| {
            let key = self.cluster.key("", "endpoints", service.parts().namespace, service.parts().name);
            let endpoints = key.and_then(|key| replica.own_view().get(&key).ok().flatten());
            endpoints.is_some_and(|record| record.create_revision < noted.revision.get())
        };

        let mut work = self.find_work(noted);
        work.retain(|(controller, key)| {
            let is_gone = *controller == Controller::Endpoints && self.cluster.get(key).is_none();
            !is_gone || (noted.key == *key && noted.deleted_uid.is_some() && has_older_endpoints(key))
        });
        work
    }

    /// Returns the work that an event causes.
    pub(super) fn find_work(&self, noted: &Noted) -> BTreeSet<Work> {
        let mut work = BTreeSet::new();
        work_of_uncached(&self.cluster, &noted.key, &mut work);
        if let Some(change) = &noted.change {
            work_of(&self.cluster, change, noted.deleted_uid.as_deref(), &mut work);
        }
        work
    }
}

#[cfg(test)]
mod tests {
    use quilt_proto::{Op, ReplicaId, Txn};
    use quilt_raft::ClusterMemory;

    use super::*;
    use crate::runtime::Controllers;
    use crate::runtime::runner::UNSEEN;

    const DEADLINE: Duration = Duration::from_secs(60);

    fn make_key(resource: &str) -> Key {
        Key::new("default", "", resource, "n", "db").expect("valid")
    }

    /// Returns a replica with Endpoints that have no Service, and their revision.
    async fn start_with_endpoints() -> (Replica, u64) {
        let replica = Replica::memory(ReplicaId(1)).await;
        let key = make_key("endpoints");
        let txn = Txn::new(Vec::new(), vec![Op::put(&key, r#"{"metadata":{"uid":"e"}}"#)]);
        replica.propose(txn, DEADLINE).await.expect("written");
        let created = replica.own_view().get(&key).expect("readable").expect("stored").create_revision;
        (replica, created)
    }

    /// Returns the deletion or the creation of a Service with the name of the Endpoints from `start_with_endpoints`.
    fn note_service(is_deleted: bool, revision: u64) -> Noted {
        let key = make_key("services");
        let version = Object::read(&key, Revision::new(1), br#"{"metadata":{"uid":"u"}}"#).ok().map(Arc::new);
        let (before, after) = if is_deleted { (version, None) } else { (None, version) };
        let deleted_uid = before.as_ref().map(|before| before.uid.clone());
        let change = Some(Change { key: key.clone(), before, after });
        Noted { key, revision: Revision::new(revision), change, deleted_uid }
    }

    /// A new leader deletes the Endpoints that a deleted Service has left, but not Endpoints that were created after
    /// the deletion.
    #[tokio::test]
    async fn a_replayed_deletion_spares_newer_endpoints() {
        let (replica, created) = start_with_endpoints().await;
        let deletes = |is_deleted, revision| {
            let noted = note_service(is_deleted, revision);
            let work = Cache { cluster: Cluster::new("default") }.find_remaining_work(&noted, &replica);
            work.contains(&(Controller::Endpoints, noted.key))
        };

        assert!(deletes(true, created + 1));
        assert!(!deletes(true, created - 1));
        assert!(!deletes(false, created + 1));
        replica.shutdown().await;
    }

    /// A new leader finishes the work of a recent deletion, whether it queues that work at once or in a later iteration
    /// of its loop. No resync finds this work.
    #[tokio::test]
    async fn a_new_leader_finishes_recent_deletions() {
        for age in [Duration::ZERO, UNSEEN] {
            let (replica, created) = start_with_endpoints().await;

            let controllers = Controllers::new(replica.clone(), ClusterMemory::unlimited());
            let shared = controllers.share();
            let new = move |cluster: &str, inbox| Index {
                recent: [(Instant::now() - age, note_service(true, created + 1))].into(),
                ..Index::new(Arc::clone(&shared), cluster, inbox)
            };

            let leader = replica.leadership().borrow().held().expect("a leader");
            let mut watch = replica.watch(KeyPrefix::exact(&make_key("endpoints")), Revision::new(created));
            let deleted =
                async { while watch.next().await.expect("open").events.iter().all(|event| event.record.is_some()) {} };
            let is_deleted = tokio::select! {
                () = controllers.lead(leader) => false,
                () = controllers.runners.keep_running(&replica, new, |_| {}) => false,
                waited = tokio::time::timeout(DEADLINE, deleted) => waited.is_ok(),
            };

            assert!(is_deleted, "after {age:?}");
            replica.shutdown().await;
        }
    }
}
