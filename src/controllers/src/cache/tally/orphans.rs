//! [`Orphans`]: the Pods whose Node does not exist, and since when.
//!
//! The leader removes such Pods once their Node has been missing for a while. It counts that time from when it first
//! finds the Node missing, so a change of the leader can only delay the removal.

use std::collections::HashMap;

use quilt_proto::Key;
use quilt_values::well_known::AGENT;

use crate::cache::{Change, Cluster};

#[derive(Default)]
pub(super) struct Orphans(HashMap<Key, NodeAbsence>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeAbsence {
    /// The Node belonged to a Quilt agent. Its deletion has revoked the agent's token, so the agent stops its Pods.
    Final,
    /// The node may still register. The leader has found it missing since this time, in cluster time (the clock that
    /// leaders stamp on log entries).
    Since(u64),
}

impl Orphans {
    /// Notes a change that `cluster` already includes.
    pub(super) fn note_change(&mut self, cluster: &Cluster, change: &Change) {
        match (&change.before, &change.after) {
            (Some(node), None) if node.node().is_some() && node.labels.contains_key(AGENT) => {
                self.0.extend(cluster.on_node(node.name()).map(|pod| (pod.key.clone(), NodeAbsence::Final)));
            }
            (None, Some(node)) if node.node().is_some() => {
                for pod in cluster.on_node(node.name()) {
                    self.0.remove(&pod.key);
                }
            }
            (_, None) if !self.0.is_empty() => {
                self.0.remove(&change.key);
            }
            _ => {}
        }
    }

    pub(super) fn note_pod(&mut self, pod: &Key, now_ms: u64) -> NodeAbsence {
        *self.0.entry(pod.clone()).or_insert(NodeAbsence::Since(now_ms))
    }
}
