//! Spreads the Pods of one owner evenly again after nodes have joined. This file counts the moves that are needed, and
//! checks the new node of each moved Pod.
//!
//! Pods are moved only on request. Otherwise they stay where they are.

use std::borrow::Cow;
use std::collections::BTreeSet;

use quilt_values::well_known::TAINT_DRAINING;

use crate::decide::check;
use crate::filter::Candidate;
use crate::node::Node;
use crate::others::OtherObjects;
use crate::pod::Pod;
use crate::score::soft_taints;
use crate::snapshot::{NodeLedger, Snapshot};

/// Whether moving a Pod from a node with `home` Pods of the owner to a node with `target` such Pods improves the
/// spread.
const fn improves(home: u32, target: u32) -> bool {
    home > target.saturating_add(1)
}

/// Returns why a Pod that is moved to improve the spread must not go to the candidate. `home` is the usage of the node
/// that it leaves.
pub(crate) fn refuse(candidate: &Candidate<'_>, home: &NodeLedger) -> Option<String> {
    let owner = &candidate.pod.owner.as_ref()?.uid;
    let is_better = improves(home.held(owner), candidate.ledger.held(owner)) && has_no_soft_taint(candidate);
    (!is_better).then(|| "node(s) would not spread the pods more evenly".to_owned())
}

/// Whether the Pod tolerates the node's `PreferNoSchedule` taints. Improving the spread is no reason to move a Pod to a
/// node with such a taint that it does not tolerate.
fn has_no_soft_taint(candidate: &Candidate<'_>) -> bool {
    soft_taints::cost(candidate, None) == 0
}

/// How many Pods of `owner` have to move until they are spread evenly over the nodes that take them, not counting moves
/// that are under way.
#[must_use]
pub fn moves(snapshot: &Snapshot, owner: &str) -> u32 {
    let active = || snapshot.pods_of(owner).filter(|pod| !pod.terminating && !pod.ended);
    // All Pods of the owner request the same, so the newest stands for all. Its GPU ids belong to its current node, and
    // are cleared.
    let Some(newest) = active().max_by_key(|pod| pod.created) else { return 0 };
    let pod = Pod { node: "".into(), gpu_ids: Vec::new(), ..newest.clone() };
    let others = OtherObjects::for_pod(snapshot, &pod, &[]);
    let mut nodes: Vec<(&Node, Cow<'_, NodeLedger>)> =
        snapshot.nodes().map(|node| (node, Cow::Borrowed(snapshot.ledger(&node.name)))).collect();

    // Returns the number of the owner's Pods on each accepted node, with the node's index, in ascending order.
    let counts = |accepts: fn(&Node) -> bool| {
        let accepted = nodes.iter().enumerate().filter(move |(_, (node, _))| accepts(node));
        accepted.map(|(index, (_, ledger))| (ledger.held(owner), index)).collect::<BTreeSet<_>>()
    };
    // Do not count moves away from nodes that are not ready or are being drained, since their Pods move anyway.
    let mut homes = counts(|node| node.ready && !node.taints.iter().any(|taint| taint.key == TAINT_DRAINING));
    let mut targets = counts(|_| true);

    // Simulate moves from the fullest node to the emptiest, until no move improves the spread.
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
