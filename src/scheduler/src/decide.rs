//! [`decide`]: the only place that decides where a Pod goes. Its condition, its Event and the answer to "why is it
//! pending" are made from this decision.

use std::collections::BTreeMap;

use crate::filter::{Candidate, FILTERS, gpu};
use crate::node::Node;
use crate::others::Others;
use crate::pod::Pod;
use crate::search::Search;
use crate::snapshot::{Ledger, Snapshot};
use crate::volumes::is_about_a_claim;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    Bind {
        node: String,
        /// The devices it gets there.
        gpus: Vec<String>,
    },
    Unschedulable(Refusal),
}

/// Why no node takes a Pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Refusal {
    /// The reason of each node, oldest node first.
    pub nodes: Vec<Rejection>,
}

/// Why one node does not take the Pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    pub node: String,
    /// Name of the filter that refused.
    pub filter: &'static str,
    pub reason: String,
}

impl Refusal {
    /// The reasons in one sentence, each with its number of nodes, in the words of Kubernetes' scheduler.
    #[must_use]
    pub fn message(&self) -> String {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for rejection in &self.nodes {
            *counts.entry(&rejection.reason).or_default() += 1;
        }
        sentence(self.nodes.len(), counts.into_iter())
    }
}

/// Why none of `nodes` nodes takes a Pod, from the number of nodes for each reason.
pub(crate) fn sentence<'a>(nodes: usize, counts: impl Iterator<Item = (&'a str, usize)>) -> String {
    if nodes == 0 {
        return "no nodes available to schedule pods".to_owned();
    }
    let counts: Vec<_> = counts.collect();
    let mut reasons: Vec<String> = match counts.iter().find(|(reason, _)| is_about_a_claim(reason)) {
        Some((reason, _)) => vec![(*reason).to_owned()],
        None => counts.iter().map(|(reason, count)| format!("{count} {reason}")).collect(),
    };
    reasons.sort();
    format!("0/{nodes} nodes are available: {}.", reasons.join(", "))
}

/// The first filter that refuses the node, and its reason.
pub(crate) fn check(candidate: &Candidate<'_>) -> Option<(&'static str, String)> {
    FILTERS.iter().find_map(|filter| Some((filter.name, (filter.refuse)(candidate)?)))
}

/// The first filter that refuses `node` to `pod`, and its reason, if the Pods in `without` were gone. `ledger` is what the
/// others use there.
#[must_use]
pub fn refuse(
    snapshot: &Snapshot,
    pod: &Pod,
    node: &Node,
    ledger: &Ledger,
    without: &[&Pod],
) -> Option<(&'static str, String)> {
    check(&Candidate { pod, node, ledger, others: &Others::of(snapshot, pod, without) })
}

/// Finds the node for `pod`. A Pod that is moved to spread it goes only where that makes a difference.
#[must_use]
pub fn decide(snapshot: &Snapshot, pod: &Pod) -> Decision {
    let search = Search::new(snapshot, pod);
    match search.node() {
        Some(node) => Decision::Bind { node: node.name.clone(), gpus: gpu::assign(pod, node, &search.ledger(node)) },
        None => Decision::Unschedulable(search.refusal()),
    }
}
