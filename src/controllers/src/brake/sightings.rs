//! [`Sightings`]: when the leader has first seen each node and each taint that evicts.
//!
//! A change is news at the time at which it is first seen. So a reconcile that is repeated with its time gets the same news.

use std::collections::HashMap;

use parking_lot::Mutex;
use quilt_values::timestamp::Timestamp;

use crate::object::{Object, Taint};
use crate::view::ReconcileContext;

#[derive(Debug, Default)]
pub(crate) struct Sightings(Mutex<HashMap<String, Sighting>>);

#[derive(Debug)]
struct Sighting {
    first_ms: u64,
    /// Each has the time at which it was first seen.
    taints: Vec<Taint>,
    /// When the node has lost its last taints, and which these were.
    lifted: Option<(u64, Vec<Taint>)>,
}

pub(crate) struct NodeNews {
    pub(crate) is_first: bool,
    /// The taints that the node had until now, if none is left.
    pub(crate) lifted_taints: Vec<Taint>,
}

impl Sightings {
    pub(crate) fn note_node(&self, node: &Object, context: &ReconcileContext) -> NodeNews {
        let now_ms = context.cluster_ms;
        let mut nodes = self.0.lock();
        let new = Sighting { first_ms: now_ms, taints: Vec::new(), lifted: None };
        let seen = nodes.entry(node.name().to_owned()).or_insert(new);

        let before = std::mem::take(&mut seen.taints);
        let times: HashMap<_, _> = before.iter().filter_map(|taint| Some((&taint.key, taint.since?))).collect();
        for taint in node.node().iter().flat_map(|facts| &facts.taints).filter(|taint| taint.effect == "NoExecute") {
            let since = times.get(&taint.key).copied().unwrap_or(context.now);
            seen.taints.push(Taint { since: Some(since), ..taint.clone() });
        }

        seen.lifted.take_if(|(at_ms, _)| *at_ms != now_ms);
        if seen.taints.is_empty() && !before.is_empty() {
            seen.lifted = Some((now_ms, before));
        }
        let lifted_taints = seen.lifted.clone().map(|(_, taints)| taints).unwrap_or_default();
        NodeNews { is_first: seen.first_ms == now_ms, lifted_taints }
    }

    /// Returns when the taint with this key was first seen.
    pub(crate) fn find_taint(&self, node: &Object, key: &str) -> Option<Timestamp> {
        self.0.lock().get(node.name())?.taints.iter().find(|taint| taint.key == key)?.since
    }

    pub(super) fn forget_node(&self, node: &str) {
        self.0.lock().remove(node);
    }
}
