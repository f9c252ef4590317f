//! Spreads the Pods of one owner evenly again after nodes have joined. That happens only on request: Pods stay where
//! they are otherwise.

use std::borrow::Cow;
use std::collections::BTreeSet;

use quilt_values::well_known::TAINT_DRAINING;

use crate::decide::check;
use crate::filter::Candidate;
use crate::node::Node;
use crate::others::Others;
use crate::pod::Pod;
use crate::score::soft_taints;
use crate::snapshot::{Ledger, Snapshot};

/// Whether a move from a node with `home` Pods of the owner to one with `target` makes a difference.
const fn improves(home: u32, target: u32) -> bool {
    home > target.saturating_add(1)
}

/// Why a Pod that leaves the node of `home` to be spread does not go to the candidate.
pub(crate) fn refuse(candidate: &Candidate<'_>, home: &Ledger) -> Option<String> {
    let owner = &candidate.pod.owner.as_ref()?.uid;
    let is_better = improves(home.held(owner), candidate.ledger.held(owner)) && has_no_soft_taint(candidate);
    (!is_better).then(|| "node(s) would not spread the pods more evenly".to_owned())
}

/// A node that prefers not to get the Pod gets none only for the sake of the spread.
fn has_no_soft_taint(candidate: &Candidate<'_>) -> bool {
    soft_taints::cost(candidate, None) == 0
}

/// How many Pods of `owner` have to move until they are spread evenly over the nodes that take them, without a move that
/// is under way.
#[must_use]
pub fn moves(snapshot: &Snapshot, owner: &str) -> u32 {
    let active = || snapshot.pods_of(owner).filter(|pod| !pod.terminating && !pod.ended);
    // They all request the same, so one stands for each. Its GPUs are those of its present node.
    let Some(newest) = active().max_by_key(|pod| pod.created) else { return 0 };
    let pod = Pod { node: "".into(), gpu_ids: Vec::new(), ..newest.clone() };
    let others = Others::of(snapshot, &pod, &[]);
    let mut nodes: Vec<(&Node, Cow<'_, Ledger>)> =
        snapshot.nodes().map(|node| (node, Cow::Borrowed(snapshot.ledger(&node.name)))).collect();
    // Numbers of Pods, with the index of their node.
    let counts = |accepts: fn(&Node) -> bool| {
        let accepted = nodes.iter().enumerate().filter(move |(_, (node, _))| accepts(node));
        accepted.map(|(index, (_, ledger))| (ledger.held(owner), index)).collect::<BTreeSet<_>>()
    };
    // The Pods of other nodes move anyway.
    let mut homes = counts(|node| node.ready && !node.taints.iter().any(|taint| taint.key == TAINT_DRAINING));
    let mut targets = counts(|_| true);
    let mut moves = 0_u32;
    while let (Some(&(most, home)), Some(&(least, target))) = (homes.last(), targets.first())
        && improves(most, least)
    {
        let (node, ledger) = &mut nodes[target];
        let candidate = Candidate { pod: &pod, node, ledger, others: &others };
        if !has_no_soft_taint(&candidate) || check(&candidate).is_some() {
            targets.remove(&(least, target));
            continue;
        }
        ledger.to_mut().add(&pod);
        for nodes in [&mut homes, &mut targets] {
            for (index, before, after) in [(home, most, most - 1), (target, least, least + 1)] {
                if nodes.remove(&(before, index)) {
                    nodes.insert((after, index));
                }
            }
        }
        moves += 1;
    }
    let under_way = active().filter(|pod| pod.spreads && pod.is_waiting()).count();
    moves.saturating_sub(u32::try_from(under_way).unwrap_or(u32::MAX))
}
