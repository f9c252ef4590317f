//! [`Heartbeats`]: the last heartbeats of nodes, in the leader's memory, so that a heartbeat is not a write.
//!
//! Followers keep a copy of the table, and a new leader continues with its copy, so that an election does not restart
//! the timeouts of nodes. Only the time in which a leader has *served*, that is, ran and had a majority, counts towards
//! a node's timeout. A Node object that is new, or in which the node has updated its condition Ready, counts as a
//! heartbeat too. Such a *report* is stored before the node's first heartbeat reaches the table.
//!
//! *Cluster time* is the clock that leaders stamp on log entries. The *eviction brake* stops the eviction of Pods in a
//! zone in which too many nodes are unhealthy.

pub(crate) mod copy;

use std::collections::{BTreeMap, HashMap};

use parking_lot::{Mutex, MutexGuard};
use quilt_proto::leader_service::{HeartbeatsReply, HeartbeatsRequest, NodeName};
use quilt_proto::usage::{Measured, PodUsage, UsageReply, UsageRequest};

use crate::cache::Change;
use crate::cache::object::{NodeFacts, Ready};
use crate::memory::outages::{Silences, Uptime};
use crate::memory::usage::UsageTable;

/// Most nodes of all clusters in the table. More are refused until others are removed.
const NODES_MAX: usize = 200_000;

#[derive(Debug, Default)]
pub struct Heartbeats {
    table: Mutex<Table>,
}

/// The records of all nodes and clusters. Times are cluster time.
#[derive(Debug, Default)]
struct Table {
    /// When this replica became leader; `None` while it does not lead.
    leads_since_ms: Option<u64>,
    /// The times in which a leader has served; `None` until this replica has led or has got a copy of the table.
    uptime: Option<Uptime>,
    clusters: HashMap<String, ClusterRecord>,
    /// The nodes, by cluster and name.
    nodes: HashMap<(String, String), NodeRecord>,
    /// A counter of the changes of records. Each record has the number of its last change.
    version: u64,
    usage: UsageTable,
}

#[derive(Debug, Default)]
struct ClusterRecord {
    /// The times without a heartbeat of any node; `None` before the first heartbeat.
    silences: Option<Silences>,
    /// Until when the eviction brake has stopped evictions, by zone.
    stopped_until_ms: BTreeMap<String, u64>,
    version: u64,
}

#[derive(Debug, Default)]
struct NodeRecord {
    /// The last heartbeat or report.
    alive_ms: u64,
    /// The last revision of the Node object or its Lease that was seen. Only a newer one can count as a heartbeat.
    revision: u64,
    /// Wall time of the last heartbeat in this leadership.
    beat_wall_ms: Option<u64>,
    version: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum HeartbeatError {
    #[error("this replica does not lead")]
    NotLeading,
    #[error("more than {NODES_MAX} nodes send heartbeats")]
    Full,
}

impl Table {
    /// Returns the record of a node, and marks it as changed. A missing record is created with `alive_ms`.
    fn change_node(&mut self, key: (String, String), alive_ms: u64) -> Result<&mut NodeRecord, HeartbeatError> {
        if self.nodes.len() >= NODES_MAX && !self.nodes.contains_key(&key) {
            return Err(HeartbeatError::Full);
        }

        self.version += 1;
        let record = self.nodes.entry(key).or_insert_with(|| NodeRecord { alive_ms, ..NodeRecord::default() });
        record.version = self.version;
        Ok(record)
    }

    fn change_cluster(&mut self, cluster: &str) -> &mut ClusterRecord {
        self.version += 1;
        let record = self.clusters.entry(cluster.to_owned()).or_default();
        record.version = self.version;
        record
    }

    /// Returns when a node was last alive. A node without a record gets its whole timeout, counted from the election.
    /// Returns `None` while this replica does not lead.
    fn alive_ms(&self, cluster: &str, node: &str) -> Option<u64> {
        let elected_ms = self.leads_since_ms?;
        Some(self.nodes.get(&(cluster.to_owned(), node.to_owned())).map_or(elected_ms, |record| record.alive_ms))
    }

    fn served_ms(&self, from_ms: u64, to_ms: u64) -> u64 {
        self.uptime.as_ref().map_or(0, |uptime| uptime.served_ms(from_ms, to_ms))
    }
}

impl Heartbeats {
    fn lock_as_leader(&self) -> Result<MutexGuard<'_, Table>, HeartbeatError> {
        let table = self.table.lock();
        if table.leads_since_ms.is_some() { Ok(table) } else { Err(HeartbeatError::NotLeading) }
    }

    /// Notes that this replica has become leader. Unless it has led before or has a copy of the table, every node has
    /// its full timeout from `cluster_ms` on.
    pub fn gained(&self, cluster_ms: u64) {
        let mut table = self.table.lock();
        table.leads_since_ms = Some(cluster_ms);
        table.uptime.get_or_insert_with(|| Uptime::new(cluster_ms)).end();
    }

    /// Notes that a majority has confirmed this leader. The next `valid_ms` count towards the timeouts of nodes.
    pub fn confirm(&self, cluster_ms: u64, valid_ms: u64) {
        if let Ok(mut table) = self.lock_as_leader()
            && let Some(uptime) = &mut table.uptime
        {
            uptime.confirm(cluster_ms, valid_ms);
        }
    }

    /// Notes that this replica no longer leads.
    pub fn lost(&self) {
        let mut table = self.table.lock();
        table.leads_since_ms = None;
        table.usage = UsageTable::default();
        for record in table.nodes.values_mut() {
            record.beat_wall_ms = None;
        }
    }

    /// Records a heartbeat of `node`.
    ///
    /// # Errors
    /// This replica does not lead, or the table is full.
    pub fn beat(&self, cluster: &str, node: &str, cluster_ms: u64, wall_ms: u64) -> Result<(), HeartbeatError> {
        let mut table = self.lock_as_leader()?;
        let record = table.change_node((cluster.to_owned(), node.to_owned()), cluster_ms)?;
        record.alive_ms = cluster_ms;
        record.beat_wall_ms = Some(wall_ms);

        let since_ms = table.uptime.as_ref().map_or(cluster_ms, |uptime| uptime.since_ms);
        table.change_cluster(cluster).silences.get_or_insert_with(|| Silences::new(since_ms)).hear(cluster_ms);
        Ok(())
    }

    /// Takes a changed Node object as a heartbeat if it is new, or if the node has updated its condition Ready. Other
    /// changes do not show that the node is alive. Nor does the status Unknown of that condition, which only
    /// controllers set.
    pub fn observe(&self, cluster: &str, change: &Change, cluster_ms: impl FnOnce() -> u64) {
        let Some((after, facts)) = change.after.as_ref().and_then(|after| Some((after, after.node()?))) else { return };
        let before = change.before.as_ref().filter(|before| before.uid == after.uid).and_then(|before| before.node());
        let has_reported = |old: &NodeFacts| {
            facts.ready != Ready::Unknown && (old.ready, old.heartbeat) != (facts.ready, facts.heartbeat)
        };

        let now_ms = cluster_ms();
        let mut table = self.table.lock();
        let assumed_ms = table.leads_since_ms.unwrap_or(now_ms);
        let Ok(record) = table.change_node((cluster.to_owned(), after.name().to_owned()), assumed_ms) else { return };

        // While the cache of a cluster is being loaded, every object seems new, so the revision is compared too.
        if after.revision.get() > record.revision && before.is_none_or(has_reported) {
            record.alive_ms = record.alive_ms.max(now_ms);
        }
        record.revision = record.revision.max(after.revision.get());
    }

    /// Takes a version of a node's Lease as a heartbeat if it is new. That covers the renewals which the leader has
    /// missed while it had no cache of the cluster's objects.
    pub(crate) fn observe_lease(&self, cluster: &str, node: &str, revision: u64, cluster_ms: u64) {
        let key = (cluster.to_owned(), node.to_owned());
        let mut table = self.table.lock();
        let is_new = table.nodes.get(&key).is_some_and(|record| revision > record.revision);

        if is_new && let Ok(record) = table.change_node(key, cluster_ms) {
            record.alive_ms = record.alive_ms.max(cluster_ms);
            record.revision = revision;
        }
    }

    /// Returns for how long leaders have served without a heartbeat of `node`, or `None` while this replica does not
    /// lead.
    #[must_use]
    pub fn silence_ms(&self, cluster: &str, node: &str, cluster_ms: u64) -> Option<u64> {
        let table = self.table.lock();
        Some(table.served_ms(table.alive_ms(cluster, node)?, cluster_ms))
    }

    /// Works like [`Heartbeats::silence_ms`], but counts only the time since the last outage in which no node of the
    /// cluster was heard. Returns 0 while this replica does not lead.
    pub(crate) fn own_silence_ms(&self, cluster: &str, node: &str, timeout_ms: u64, cluster_ms: u64) -> u64 {
        let table = self.table.lock();
        let Some(alive_ms) = table.alive_ms(cluster, node) else { return 0 };
        let silences = table.clusters.get(cluster).and_then(|record| record.silences.as_ref());
        table.served_ms(silences.map_or(alive_ms, |all| all.own_since_ms(alive_ms, timeout_ms, cluster_ms)), cluster_ms)
    }

    /// Returns for how long leaders have served between two times, or 0 while this replica does not lead.
    pub(crate) fn served_ms(&self, from_ms: u64, to_ms: u64) -> u64 {
        self.lock_as_leader().map_or(0, |table| table.served_ms(from_ms, to_ms))
    }

    /// Returns until when the eviction brake has stopped the evictions in a zone, under this leader or an earlier one.
    /// Returns 0 if it never has.
    pub(crate) fn stopped_until_ms(&self, cluster: &str, zone: &str) -> u64 {
        self.table
            .lock()
            .clusters
            .get(cluster)
            .and_then(|record| record.stopped_until_ms.get(zone).copied())
            .unwrap_or(0)
    }

    /// Notes until when evictions were stopped, for all zones of a cluster.
    pub(crate) fn note_stops(&self, cluster: &str, until_ms: BTreeMap<String, u64>) {
        if let Ok(mut table) = self.lock_as_leader() {
            table.change_cluster(cluster).stopped_until_ms = until_ms;
        }
    }

    /// Wall time of the last heartbeat in this leadership, in seconds since the Unix epoch.
    #[must_use]
    pub fn last_secs(&self, cluster: &str, node: &str) -> Option<u64> {
        let table = self.table.lock();
        let record = table.nodes.get(&(cluster.to_owned(), node.to_owned()))?;
        record.beat_wall_ms.map(|wall_ms| wall_ms / 1000)
    }

    /// Forgets a node that was removed.
    pub fn forget(&self, cluster: &str, node: &str) {
        let mut table = self.table.lock();
        table.nodes.remove(&(cluster.to_owned(), node.to_owned()));
        table.usage.forget(cluster, node);
    }

    /// Forgets all nodes of a cluster whose controllers no longer run.
    pub fn forget_cluster(&self, cluster: &str) {
        let mut table = self.table.lock();
        table.nodes.retain(|(of, _), _| of != cluster);
        table.clusters.remove(cluster);
        table.usage.forget_cluster(cluster);
    }

    /// Answers a request of any replica, this one included: records the heartbeats and the usage in it, and returns the
    /// time of the last heartbeat of each node in `request.last`.
    ///
    /// # Errors
    /// See [`HeartbeatError`].
    pub fn answer(
        &self,
        request: &HeartbeatsRequest,
        cluster_ms: u64,
        wall_ms: u64,
    ) -> Result<HeartbeatsReply, HeartbeatError> {
        if self.table.lock().leads_since_ms.is_none() {
            return Err(HeartbeatError::NotLeading);
        }

        for NodeName { cluster, node } in &request.beat {
            self.beat(cluster, node, cluster_ms, wall_ms)?;
        }

        if let Ok(mut table) = self.lock_as_leader() {
            for report in &request.usage {
                // Skip the usage of a node without a record: it was removed meanwhile, or the table is full.
                if table.nodes.contains_key(&(report.cluster.clone(), report.node.clone())) {
                    table.usage.record(report, cluster_ms, wall_ms);
                }
            }
        }

        let last = request.last.iter().map(|NodeName { cluster, node }| self.last_secs(cluster, node)).collect();
        Ok(HeartbeatsReply { last })
    }

    /// Returns a Pod's usage as its node has reported it, or `None` without a recent report.
    #[must_use]
    pub fn usage_of_pod(&self, cluster: &str, node: &str, uid: &str, cluster_ms: u64) -> Option<Measured<PodUsage>> {
        self.table.lock().usage.pod(cluster, node, uid, cluster_ms)
    }

    /// Answers a request of any replica for the usage of nodes and Pods.
    ///
    /// # Errors
    /// This replica does not lead.
    pub fn usage(&self, request: &UsageRequest, cluster_ms: u64) -> Result<UsageReply, HeartbeatError> {
        Ok(self.lock_as_leader()?.usage.answer(request, cluster_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The table answers only while this replica leads, and the time between two leaderships does not count towards a
    /// node's timeout.
    #[test]
    fn silence_adds_up_over_leaderships() {
        let table = Heartbeats::default();
        let node = |node: &str| NodeName { cluster: "c".into(), node: node.into() };
        let beat = HeartbeatsRequest { beat: vec![node("n")], ..HeartbeatsRequest::default() };
        assert!(matches!(table.answer(&beat, 5, 5), Err(HeartbeatError::NotLeading)));

        table.gained(1_000);
        table.confirm(1_000, 10_000);
        assert_eq!(table.silence_ms("c", "n", 3_000), Some(2_000));

        let reply = table.answer(&beat, 9_000, 1_767_866_400_000).expect("leads");
        assert_eq!(reply, HeartbeatsReply::default());
        assert_eq!(table.silence_ms("c", "n", 9_500), Some(500));

        let last = HeartbeatsRequest { last: vec![node("n"), node("x")], ..HeartbeatsRequest::default() };
        assert_eq!(table.answer(&last, 0, 0).expect("leads").last, [Some(1_767_866_400), None]);

        table.confirm(9_500, 10_000);
        table.lost();
        assert_eq!(table.silence_ms("c", "n", 9_500), None);

        table.gained(20_000);
        table.confirm(20_000, 10_000);
        assert_eq!(table.silence_ms("c", "n", 21_000), Some(1_500));
    }

    #[test]
    fn a_loaded_lease_is_a_heartbeat_only_if_it_was_renewed() {
        let heartbeats = Heartbeats::default();
        heartbeats.gained(0);
        heartbeats.beat("c", "n", 0, 0).expect("it leads");

        let alive = [(5, 1_000), (5, 2_000), (6, 3_000)].map(|(revision, now_ms)| {
            heartbeats.observe_lease("c", "n", revision, now_ms);
            heartbeats.table.lock().alive_ms("c", "n")
        });
        assert_eq!(alive, [1_000, 1_000, 3_000].map(Some));
    }
}
