//! Keeps a follower's copy of the leader's table of node heartbeats up to date: the follower asks for the records that
//! have changed since it last asked.
//!
//! Only the leader's *uptime*, the time in which it could receive heartbeats, counts towards the timeout of a node. A
//! copy includes the uptime only up to when the copy was made. So a follower that becomes leader with an old copy does
//! not count the time since then, whose heartbeats it has missed, towards any node's timeout.
//!
//! During a rolling upgrade, replicas that run different quiltd releases exchange these types as JSON, so fields may
//! only be added.

use std::collections::BTreeMap;

use quilt_proto::leader_service::LeaderRequest;
use serde::{Deserialize, Serialize};

use super::{HeartbeatError, Heartbeats};
use crate::memory::outages::{Silences, Uptime};

/// How often a follower gets the whole table. That removes the records of nodes whose deletion it has missed.
const WHOLE_EVERY_MS: u64 = 600_000;

/// A follower's request, which says which version of the table it has. The default asks for the whole table.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct CopyRequest {
    /// When the leader that gave out `version` was elected. A version is valid only within that leadership.
    leads_since_ms: Option<u64>,
    version: u64,
    /// When the follower last got the whole table.
    whole_ms: u64,
}

impl LeaderRequest for CopyRequest {
    const SERVICE: &'static str = "heartbeats-copy";
    type Reply = TableCopy;
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TableCopy {
    next: CopyRequest,
    is_whole: bool,
    uptime: Option<Uptime>,
    clusters: BTreeMap<String, ClusterCopy>,
    /// The nodes of each cluster. Each has its name, the time of its last heartbeat, and the last revision of its Node
    /// object or Lease that the leader has seen.
    nodes: BTreeMap<String, Vec<(String, u64, u64)>>,
}

impl TableCopy {
    /// Whether nothing but the uptime has changed since the previous copy.
    pub(crate) fn is_unchanged(&self) -> bool {
        !self.is_whole && self.clusters.is_empty() && self.nodes.is_empty()
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct ClusterCopy {
    silences: Option<Silences>,
    stopped_until_ms: BTreeMap<String, u64>,
}

impl Heartbeats {
    /// Whether this replica is a follower that has seen a node. A control plane without nodes copies nothing.
    pub(crate) fn needs_copy(&self) -> bool {
        let table = self.table.lock();
        table.leads_since_ms.is_none() && table.version > 0
    }

    /// Returns the records that a follower lacks.
    pub(crate) fn make_copy(&self, request: CopyRequest, cluster_ms: u64) -> Result<TableCopy, HeartbeatError> {
        let table = self.lock_as_leader()?;
        let is_whole = request.leads_since_ms != table.leads_since_ms
            || cluster_ms.saturating_sub(request.whole_ms) >= WHOLE_EVERY_MS;
        let is_lacking = |version| is_whole || version > request.version;

        let mut clusters = BTreeMap::new();
        for (cluster, record) in table.clusters.iter().filter(|(_, record)| is_lacking(record.version)) {
            let copy =
                ClusterCopy { silences: record.silences.clone(), stopped_until_ms: record.stopped_until_ms.clone() };
            clusters.insert(cluster.clone(), copy);
        }

        let mut nodes: BTreeMap<String, Vec<_>> = BTreeMap::new();
        for ((cluster, node), record) in table.nodes.iter().filter(|(_, record)| is_lacking(record.version)) {
            nodes.entry(cluster.clone()).or_default().push((node.clone(), record.alive_ms, record.revision));
        }

        let whole_ms = if is_whole { cluster_ms } else { request.whole_ms };
        let next = CopyRequest { leads_since_ms: table.leads_since_ms, version: table.version, whole_ms };
        Ok(TableCopy { next, is_whole, uptime: table.uptime.clone(), clusters, nodes })
    }

    /// Takes the leader's answer, unless this replica leads by now. Returns the next request.
    pub(crate) fn take_copy(&self, copy: TableCopy) -> CopyRequest {
        let mut table = self.table.lock();
        let has_no_nodes = table.version == 0 && copy.nodes.is_empty();
        if table.leads_since_ms.is_some() || has_no_nodes {
            return CopyRequest::default();
        }

        let version_before = table.version;
        table.uptime = copy.uptime;
        for (cluster, copied) in copy.clusters {
            let record = table.change_cluster(&cluster);
            record.silences = copied.silences;
            record.stopped_until_ms = copied.stopped_until_ms;
        }

        for (cluster, nodes) in copy.nodes {
            for (node, alive_ms, revision) in nodes {
                let Ok(record) = table.change_node((cluster.clone(), node), alive_ms) else { continue };
                // Take the leader's time, unless this replica has seen a newer revision of the Node object or its Lease
                // than the leader had. That revision may have counted as a heartbeat, so keep the later of the two
                // times then.
                record.alive_ms = if record.revision > revision { record.alive_ms.max(alive_ms) } else { alive_ms };
                record.revision = record.revision.max(revision);
            }
        }

        if copy.is_whole {
            table.clusters.retain(|_, record| record.version > version_before);
            table.nodes.retain(|_, record| record.version > version_before);
        }

        copy.next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a leader that has heard the nodes `a` and `b` at 1 s, a follower with a copy, and its next request.
    fn start() -> (Heartbeats, Heartbeats, CopyRequest) {
        let leader = Heartbeats::default();
        leader.gained(0);
        leader.confirm(0, 10_000);
        for node in ["a", "b"] {
            leader.beat("c", node, 1_000, 0).expect("leads");
        }

        let follower = Heartbeats::default();
        let next = follower.take_copy(leader.make_copy(CopyRequest::default(), 1_000).expect("leads"));
        (leader, follower, next)
    }

    #[test]
    fn only_changes_are_sent_and_only_copied_time_counts() {
        let (leader, follower, next) = start();
        leader.beat("c", "a", 5_000, 0).expect("leads");
        leader.confirm(6_000, 2_000);
        let copy = leader.make_copy(next, 6_000).expect("leads");
        assert_eq!(copy.nodes["c"], [("a".to_owned(), 5_000, 0)]);
        assert!(!copy.is_unchanged());
        assert!(leader.make_copy(copy.next, 6_500).expect("leads").is_unchanged());

        follower.take_copy(copy);
        follower.gained(90_000);
        follower.confirm(90_000, 2_000);
        assert_eq!(["a", "b"].map(|node| follower.silence_ms("c", node, 90_500)), [Some(1_500), Some(5_500)]);
    }

    #[test]
    fn a_missed_deletion_is_made_up_for() {
        let (leader, follower, next) = start();
        leader.forget("c", "b");
        follower.take_copy(leader.make_copy(next, 1_000 + WHOLE_EVERY_MS).expect("leads"));
        assert_eq!(follower.table.lock().nodes.len(), 1);
    }

    #[test]
    fn a_late_copy_does_not_replace_what_a_new_leader_has_heard() {
        let (leader, follower, _) = start();
        follower.gained(2_000);
        follower.beat("c", "a", 9_000, 0).expect("leads");
        follower.take_copy(leader.make_copy(CopyRequest::default(), 1_500).expect("leads"));
        assert_eq!(follower.silence_ms("c", "a", 9_000), Some(0));
    }
}
