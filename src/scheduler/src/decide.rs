//! [`decide`] is the only place that decides on which node a Pod runs. The Pod's condition, its Event and the answer to
//! "why is it pending" are all made from this decision.

use std::collections::BTreeMap;

use crate::filter::{Candidate, FILTERS, gpu};
use crate::node::Node;
use crate::others::OtherObjects;
use crate::pod::Pod;
use crate::search::Search;
use crate::snapshot::{NodeLedger, Snapshot};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    Bind {
        node: String,
        /// The ids of the GPUs that the Pod gets on the node.
        gpus: Vec<String>,
    },
    Unschedulable(Refusal),
}

/// Why no node takes a Pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Refusal {
    /// The reason of each node, oldest node first.
    pub nodes: Vec<Rejection>,
    /// Why the Pod cannot use one of its PersistentVolumeClaims. The volume filter refuses every node with this reason,
    /// unless an earlier filter has refused the node.
    pub claim_problem: Option<String>,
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
        format_refusal(self.nodes.len(), counts.into_iter(), self.claim_problem.as_deref())
    }
}

/// Formats why none of `nodes` nodes takes a Pod, from the number of nodes for each reason.
pub(crate) fn format_refusal<'a>(
    nodes: usize,
    counts: impl Iterator<Item = (&'a str, usize)>,
    claim_problem: Option<&str>,
) -> String {
    if nodes == 0 {
        return "no nodes available to schedule pods".to_owned();
    }

    let counts: Vec<_> = counts.collect();
    // A problem with a claim is the same for all nodes, so it is the only reason that is shown.
    let mut reasons: Vec<String> = match counts.iter().find(|(reason, _)| Some(*reason) == claim_problem) {
        Some((reason, _)) => vec![(*reason).to_owned()],
        None => counts.iter().map(|(reason, count)| format!("{count} {reason}")).collect(),
    };
    reasons.sort();
    format!("0/{nodes} nodes are available: {}.", reasons.join(", "))
}

/// Returns the name of the first filter that refuses the node, and its reason.
pub(crate) fn check(candidate: &Candidate<'_>) -> Option<(&'static str, String)> {
    FILTERS.iter().find_map(|filter| Some((filter.name, (filter.refuse)(candidate)?)))
}

/// Returns the name of the first filter that would refuse `node` to `pod` if the Pods in `without` were gone, and its
/// reason. `ledger` is what the remaining Pods use on the node.
#[must_use]
pub fn refuse(
    snapshot: &Snapshot,
    pod: &Pod,
    node: &Node,
    ledger: &NodeLedger,
    without: &[&Pod],
) -> Option<(&'static str, String)> {
    check(&Candidate { pod, node, ledger, others: &OtherObjects::for_pod(snapshot, pod, without) })
}

/// Finds the node for `pod`. A Pod that replaces another in order to spread its owner's Pods more evenly goes only to a
/// node that improves the spread.
#[must_use]
pub fn decide(snapshot: &Snapshot, pod: &Pod) -> Decision {
    let search = Search::new(snapshot, pod);
    match search.node() {
        Some(node) => Decision::Bind { node: node.name.clone(), gpus: gpu::assign(pod, node, &search.ledger(node)) },
        None => Decision::Unschedulable(search.refusal()),
    }
}
