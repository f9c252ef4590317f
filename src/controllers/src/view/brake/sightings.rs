//! [`Sightings`]: when the leader has first seen each node and each `NoExecute` taint.
//!
//! A reconcile of a node may be run again, for example after it has waited for a webhook, and then gets the same clock
//! reading as in its first run. The second run has to get the same [`NodeNews`], so a change counts as new in every
//! call that passes the time at which the change was first seen.

use std::collections::HashMap;

use parking_lot::Mutex;
use quilt_values::timestamp::Timestamp;

use crate::cache::object::{Object, Ready, Taint};
use crate::view::ReconcileContext;

#[derive(Debug, Default)]
pub(crate) struct Sightings(Mutex<HashMap<String, Sighting>>);

#[derive(Debug)]
struct Sighting {
    uid: String,
    first_ms: u64,
    removed_ms: Option<u64>,
    /// When the node was last seen ready while it still had the `NoExecute` taint for not ready or unreachable nodes.
    ready_ms: Option<u64>,
    /// The `NoExecute` taints by key. Each has the time at which it was first seen with its value.
    taints: HashMap<String, Taint>,
    /// When the last `NoExecute` taints were removed from the node, and which these were.
    lifted: Option<(u64, Vec<Taint>)>,
}

/// The changes of a node that one reconcile has to report.
pub(crate) struct NodeNews {
    pub(crate) is_first: bool,
    /// The `NoExecute` taints that were just removed from the node. It is empty while the node still has such a taint.
    pub(crate) lifted_taints: Vec<Taint>,
}

impl Sightings {
    pub(crate) fn note_node(&self, node: &Object, context: &ReconcileContext) -> NodeNews {
        let now_ms = context.cluster_ms;
        let mut nodes = self.0.lock();
        if nodes.get(node.name()).is_some_and(|seen| node.uid != seen.uid.as_str() || seen.removed_ms.is_some()) {
            nodes.remove(node.name());
        }

        let new = || Sighting {
            uid: node.uid.to_string(),
            first_ms: now_ms,
            removed_ms: None,
            ready_ms: None,
            taints: HashMap::new(),
            lifted: None,
        };
        let seen = nodes.entry(node.name().to_owned()).or_insert_with(new);
        if node.node().is_some_and(|facts| facts.ready == Ready::Yes && facts.unavailable_since.is_some()) {
            seen.ready_ms = Some(now_ms);
        }

        let before = std::mem::take(&mut seen.taints);
        for taint in node.node().iter().flat_map(|facts| &facts.taints).filter(|taint| taint.effect == "NoExecute") {
            // A new value of a taint may match other tolerations, so the toleration period starts again with it.
            let known = before.get(&taint.key).filter(|known| known.value == taint.value);
            let since = known.and_then(|known| known.since).unwrap_or(context.now);
            seen.taints.insert(taint.key.clone(), Taint { since: Some(since), ..taint.clone() });
        }

        seen.lifted.take_if(|(at_ms, _)| *at_ms != now_ms);
        if seen.taints.is_empty() && !before.is_empty() {
            seen.lifted = Some((now_ms, before.into_values().collect()));
        }

        let lifted_taints = seen.lifted.clone().map(|(_, taints)| taints).unwrap_or_default();
        NodeNews { is_first: seen.first_ms == now_ms, lifted_taints }
    }

    /// Returns when the taint with this key was first seen.
    pub(crate) fn find_taint(&self, node: &Object, key: &str) -> Option<Timestamp> {
        self.0.lock().get(node.name())?.taints.get(key)?.since
    }

    /// Returns when the node was last seen ready while it still had the taint for not ready or unreachable nodes. That
    /// happens if admission refuses to remove the taint.
    pub(super) fn find_return(&self, node: &Object) -> Option<u64> {
        self.0.lock().get(node.name())?.ready_ms
    }

    /// Returns the uid of a node whose removal is first seen now. A call at a later time forgets the node.
    pub(crate) fn note_removal(&self, node: &str, now_ms: u64) -> Option<String> {
        let mut nodes = self.0.lock();
        let seen = nodes.get_mut(node)?;
        if *seen.removed_ms.get_or_insert(now_ms) == now_ms {
            return Some(seen.uid.clone());
        }

        nodes.remove(node);
        None
    }
}
