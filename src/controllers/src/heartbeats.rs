//! [`Heartbeats`]: the last heartbeats of nodes, in the leader's memory, so that a heartbeat is not a write.
//!
//! The table exists only while this replica leads. A new leader starts with an empty one and counts the time without
//! heartbeats from its own election, so that a leader change makes no node unreachable. Nor does time count in which it
//! was suspended or had no majority. A Node object that is new, or whose condition Ready has changed, counts as a
//! heartbeat too: the first report of a node is in its object before it is in the table.

use std::collections::HashMap;

use parking_lot::Mutex;
use quilt_proto::leader_service::{HeartbeatsReply, HeartbeatsRequest, NodeName};
use quilt_proto::usage::{Measured, PodUsage, UsageReply, UsageRequest};

use crate::object::{NodeFacts, Ready};
use crate::outages::{Silences, Uptime};
use crate::usage::UsageTable;
use crate::view::Change;

/// Most nodes of all clusters in the table. More are refused until others are removed.
const NODES_MAX: usize = 200_000;

#[derive(Debug, Default)]
pub struct Heartbeats {
    /// `None` while this replica does not lead.
    table: Mutex<Option<Table>>,
}

/// What is known of nodes since this replica leads.
#[derive(Debug)]
struct Table {
    since_cluster_ms: u64,
    uptime: Uptime,
    /// By cluster.
    silences: HashMap<String, Silences>,
    /// By cluster and name.
    nodes: HashMap<(String, String), NodeRecord>,
    usage: UsageTable,
}

#[derive(Debug, Default)]
struct NodeRecord {
    /// Cluster time of the last heartbeat or report.
    alive_ms: u64,
    /// Wall time of the last heartbeat.
    beat_wall_ms: Option<u64>,
}

#[derive(Debug, thiserror::Error)]
pub enum HeartbeatError {
    #[error("this replica does not lead")]
    NotLeading,
    #[error("more than {NODES_MAX} nodes send heartbeats")]
    Full,
}

impl Table {
    fn entry(&mut self, cluster: &str, node: &str) -> Result<&mut NodeRecord, HeartbeatError> {
        let key = (cluster.to_owned(), node.to_owned());
        if self.nodes.len() >= NODES_MAX && !self.nodes.contains_key(&key) {
            return Err(HeartbeatError::Full);
        }
        Ok(self.nodes.entry(key).or_default())
    }

    fn alive_ms(&self, cluster: &str, node: &str) -> u64 {
        self.nodes
            .get(&(cluster.to_owned(), node.to_owned()))
            .map_or(0, |entry| entry.alive_ms)
            .max(self.since_cluster_ms)
    }
}

impl Heartbeats {
    /// To be called when this replica becomes leader: every node has its full timeout from `cluster_ms` on.
    pub fn gained(&self, cluster_ms: u64) {
        *self.table.lock() = Some(Table {
            since_cluster_ms: cluster_ms,
            uptime: Uptime::new(cluster_ms),
            silences: HashMap::new(),
            nodes: HashMap::new(),
            usage: UsageTable::default(),
        });
    }

    /// To be called whenever a majority has confirmed this leader. The next `valid_ms` count against silent nodes.
    pub fn confirm(&self, cluster_ms: u64, valid_ms: u64) {
        if let Some(table) = self.table.lock().as_mut() {
            table.uptime.confirm(cluster_ms, valid_ms);
        }
    }

    /// To be called when this replica no longer leads.
    pub fn lost(&self) {
        *self.table.lock() = None;
    }

    /// Records a heartbeat of `node`.
    ///
    /// # Errors
    /// This replica does not lead, or the table is full.
    pub fn beat(&self, cluster: &str, node: &str, cluster_ms: u64, wall_ms: u64) -> Result<(), HeartbeatError> {
        let mut table = self.table.lock();
        let table = table.as_mut().ok_or(HeartbeatError::NotLeading)?;
        let entry = table.entry(cluster, node)?;
        entry.alive_ms = cluster_ms;
        entry.beat_wall_ms = Some(wall_ms);
        let since_ms = table.since_cluster_ms;
        table.silences.entry(cluster.to_owned()).or_insert_with(|| Silences::new(since_ms)).hear(cluster_ms);
        Ok(())
    }

    /// Takes a Node object as a heartbeat if it is new, or if its node has reported since. Other changes say nothing
    /// about the node, nor does condition Ready when it is Unknown, which only controllers set.
    pub fn observe(&self, cluster: &str, change: &Change, cluster_ms: impl FnOnce() -> u64) {
        let Some((after, facts)) = change.after.as_ref().and_then(|after| Some((after, after.node()?))) else { return };
        let before = change.before.as_ref().filter(|before| before.uid == after.uid).and_then(|before| before.node());
        let has_reported = |old: &NodeFacts| {
            facts.ready != Ready::Unknown && (old.ready, old.heartbeat) != (facts.ready, facts.heartbeat)
        };
        if before.is_none_or(has_reported)
            && let Some(Ok(entry)) = self.table.lock().as_mut().map(|table| table.entry(cluster, after.name()))
        {
            entry.alive_ms = entry.alive_ms.max(cluster_ms());
        }
    }

    /// For how long this leader has served without a heartbeat of `node`. `None` while this replica does not lead.
    #[must_use]
    pub fn silence_ms(&self, cluster: &str, node: &str, cluster_ms: u64) -> Option<u64> {
        let table = self.table.lock();
        let table = table.as_ref()?;
        Some(table.uptime.served_ms(table.alive_ms(cluster, node), cluster_ms))
    }

    /// As [`Heartbeats::silence_ms`], but only since all nodes of the cluster were last silent together.
    pub(crate) fn own_silence_ms(&self, cluster: &str, node: &str, timeout_ms: u64, cluster_ms: u64) -> u64 {
        let table = self.table.lock();
        let Some(table) = table.as_ref() else { return 0 };
        let alive_ms = table.alive_ms(cluster, node);
        let since_ms = table.silences.get(cluster).map_or(alive_ms, |all| all.own_since_ms(alive_ms, timeout_ms));
        table.uptime.served_ms(since_ms, cluster_ms)
    }

    /// For how long this leader has served between two times.
    pub(crate) fn served_ms(&self, from_ms: u64, to_ms: u64) -> u64 {
        self.table.lock().as_ref().map_or(0, |table| table.uptime.served_ms(from_ms, to_ms))
    }

    /// Wall time of the last heartbeat in this leadership, in seconds since the Unix epoch.
    #[must_use]
    pub fn last_secs(&self, cluster: &str, node: &str) -> Option<u64> {
        let table = self.table.lock();
        let entry = table.as_ref()?.nodes.get(&(cluster.to_owned(), node.to_owned()))?;
        entry.beat_wall_ms.map(|wall_ms| wall_ms / 1000)
    }

    /// Forgets a node that was removed.
    pub fn forget(&self, cluster: &str, node: &str) {
        if let Some(table) = self.table.lock().as_mut() {
            table.nodes.remove(&(cluster.to_owned(), node.to_owned()));
            table.usage.forget(cluster, node);
        }
    }

    /// Forgets all nodes of a cluster that is no longer served.
    pub fn forget_cluster(&self, cluster: &str) {
        if let Some(table) = self.table.lock().as_mut() {
            table.nodes.retain(|(of, _), _| of != cluster);
            table.silences.remove(cluster);
            table.usage.forget_cluster(cluster);
        }
    }

    /// Answers a request of any replica, this one included.
    ///
    /// # Errors
    /// See [`HeartbeatError`].
    pub fn answer(
        &self,
        request: &HeartbeatsRequest,
        cluster_ms: u64,
        wall_ms: u64,
    ) -> Result<HeartbeatsReply, HeartbeatError> {
        if self.table.lock().is_none() {
            return Err(HeartbeatError::NotLeading);
        }
        for NodeName { cluster, node } in &request.beat {
            self.beat(cluster, node, cluster_ms, wall_ms)?;
        }
        if let Some(table) = self.table.lock().as_mut() {
            for report in &request.usage {
                // A node that was removed meanwhile, or has no room in the table, has no usage either.
                if table.nodes.contains_key(&(report.cluster.clone(), report.node.clone())) {
                    table.usage.record(report, cluster_ms, wall_ms);
                }
            }
        }
        let last = request.last.iter().map(|NodeName { cluster, node }| self.last_secs(cluster, node)).collect();
        Ok(HeartbeatsReply { last })
    }

    /// What a Pod uses, as its node has reported it. `None` without a recent report.
    #[must_use]
    pub fn usage_of_pod(&self, cluster: &str, node: &str, uid: &str, cluster_ms: u64) -> Option<Measured<PodUsage>> {
        self.table.lock().as_ref()?.usage.pod(cluster, node, uid, cluster_ms)
    }

    /// Answers a request of any replica for the usage of nodes and Pods.
    ///
    /// # Errors
    /// This replica does not lead.
    pub fn usage(&self, request: &UsageRequest, cluster_ms: u64) -> Result<UsageReply, HeartbeatError> {
        let table = self.table.lock();
        Ok(table.as_ref().ok_or(HeartbeatError::NotLeading)?.usage.answer(request, cluster_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The table answers only while this replica leads, and a new leadership starts every node's timeout again.
    #[test]
    fn heartbeats_are_kept_as_long_as_the_leadership() {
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
        table.lost();
        assert_eq!(table.silence_ms("c", "n", 9_500), None);
        table.gained(20_000);
        table.confirm(20_000, 10_000);
        assert_eq!(table.silence_ms("c", "n", 21_000), Some(1_000));
    }
}
