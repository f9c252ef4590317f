//! [`Orphans`]: the Pods whose Node does not exist, and since when. A replica that has not seen the Node's deletion
//! only waits longer before it removes them.

use std::collections::HashMap;

use quilt_proto::Key;
use quilt_values::well_known::AGENT;

use crate::cache::{Change, Cluster};

#[derive(Default)]
pub(super) struct Orphans(HashMap<Key, NodeAbsence>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeAbsence {
    /// The Node belonged to an agent, which has lost its token with the Node, and stops its Pods.
    Final,
    /// The node may still register. The leader has missed it since this cluster time.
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
