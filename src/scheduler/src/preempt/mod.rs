//! Preemption: which Pods of lower priority leave their node for a Pod that no node takes. The node is chosen by the
//! rules of Kubernetes.

pub mod budgets;
pub mod evict;

use std::cmp::Reverse;

use quilt_proto::Revision;
use quilt_values::timestamp::Timestamp;

use crate::decide::refuse;
use crate::node::Node;
use crate::pod::Pod;
use crate::preempt::budgets::Budgets;
use crate::refusals::same_demands;
use crate::snapshot::{Ledger, Snapshot};

/// The search ends once this many nodes could make room, or this share of all nodes if that is more.
const CANDIDATES_MIN: usize = 100;
const CANDIDATES_SHARE: usize = 10;

/// Different demands that are remembered.
const REMEMBERED_MAX: usize = 16;

/// What happens for a Pod that no node takes.
#[derive(Clone, Debug)]
pub enum Preemption {
    Evict(Eviction),
    /// Pods are leaving the node where it will go.
    Wait,
    /// It may not preempt, or that would not help. The reason is given if users can change it.
    Nowhere(Option<&'static str>),
}

#[derive(Clone, Debug)]
pub struct Eviction {
    pub node: String,
    /// The Pods to evict, the most important first. Empty if those that leave the node anyway are enough.
    pub victims: Vec<Pod>,
    /// Pending Pods of lower priority that would have gone to the node.
    pub displaced: Vec<Pod>,
}

/// A node that could make room.
struct Candidate<'a> {
    node: &'a Node,
    victims: Vec<&'a Pod>,
    violations: usize,
}

/// The lowest is chosen: the number of violated budgets, the highest priority among the victims, the sum of their
/// priorities, and their number; then the node whose most important victim runs for the shortest time.
type Rank = (usize, i64, i64, usize, Reverse<Timestamp>, Revision);

/// Evicts Pods for others. Remembers for which Pods that does not help.
#[derive(Debug, Default)]
pub struct Preemptor {
    pub budgets: Budgets,
    /// One Pod of each demand that no eviction can meet.
    hopeless: Vec<Pod>,
}

impl Preemptor {
    /// Finds Pods of lower priority that leave their node for `pod`, which fits on no node as it is.
    #[must_use]
    pub fn preempt(&mut self, snapshot: &Snapshot, pod: &Pod) -> Preemption {
        if pod.spreads || snapshot.lowest_priority().is_none_or(|lowest| lowest >= pod.priority) {
            return Preemption::Nowhere(None);
        }
        if !pod.preempts {
            return Preemption::Nowhere(Some("preemption: not eligible due to preemptionPolicy=Never."));
        }
        if is_awaited(snapshot, &self.budgets, pod) {
            return Preemption::Wait;
        }
        let is_usual = pod.replaces.is_none();
        if is_usual && self.hopeless.iter().any(|known| same_demands(known, pod)) {
            return Preemption::Nowhere(None);
        }
        if let Some(eviction) = search(snapshot, &self.budgets, pod) {
            return Preemption::Evict(eviction);
        }
        if is_usual {
            self.hopeless.truncate(REMEMBERED_MAX - 1);
            self.hopeless.insert(0, pod.clone());
        }
        Preemption::Nowhere(None)
    }

    /// To be called when Pods have left or nodes have changed: evictions may help now.
    pub fn forget(&mut self) {
        self.hopeless.clear();
    }
}

fn search(snapshot: &Snapshot, budgets: &Budgets, pod: &Pod) -> Option<Eviction> {
    let enough = CANDIDATES_MIN.max(snapshot.node_count() / CANDIDATES_SHARE);
    let mut best: Option<(Rank, Candidate<'_>)> = None;
    let mut found = 0;
    for node in snapshot.nodes_by_load() {
        let Some(candidate) = candidate(snapshot, budgets, pod, node) else { continue };
        let rank = candidate.rank();
        if best.as_ref().is_none_or(|(lowest, _)| rank < *lowest) {
            best = Some((rank, candidate));
        }
        found += 1;
        if found >= enough && best.as_ref().is_some_and(|(_, best)| best.violations == 0) {
            break;
        }
    }
    let (_, Candidate { node, victims, .. }) = best?;
    let displaced = snapshot.nominated_on(&node.name).filter(|other| other.priority < pod.priority);
    Some(Eviction {
        node: node.name.clone(),
        victims: victims.into_iter().cloned().collect(),
        displaced: displaced.cloned().collect(),
    })
}

/// Whether Pods were evicted for `pod` that have not ended yet, on a node that can still take it.
fn is_awaited(snapshot: &Snapshot, budgets: &Budgets, pod: &Pod) -> bool {
    let Some(node) = pod.nomination().and_then(|node| snapshot.node(node)) else { return false };
    lower(snapshot, pod, node).any(|other| other.terminating) && candidate(snapshot, budgets, pod, node).is_some()
}

/// The Pods on `node` that use something there and have a lower priority than `pod`.
fn lower<'a>(snapshot: &'a Snapshot, pod: &'a Pod, node: &Node) -> impl Iterator<Item = &'a Pod> {
    let replaced = pod.replaces.as_deref();
    let pods = snapshot.pods_on(&node.name);
    pods.filter(move |other| !other.ended && other.priority < pod.priority && replaced != Some(&*other.uid))
}

/// The fewest Pods that have to leave `node` for `pod`; `None` if it would not fit without all those of lower priority.
fn candidate<'a>(snapshot: &'a Snapshot, budgets: &Budgets, pod: &'a Pod, node: &'a Node) -> Option<Candidate<'a>> {
    let (leaving, mut staying): (Vec<&Pod>, Vec<&Pod>) =
        lower(snapshot, pod, node).partition(|other| other.terminating);
    if leaving.is_empty() && staying.is_empty() {
        return None;
    }
    let mut ledger = snapshot.ledger_for(pod, &node.name).into_owned();
    let replaced = pod.replaces.as_deref().and_then(|uid| snapshot.pod_by_uid(uid));
    let mut gone: Vec<&Pod> = leaving.iter().chain(&staying).copied().chain(replaced).collect();
    for pod in gone.iter().filter(|gone| gone.node == node.name) {
        ledger.remove(pod);
    }
    let fits = |ledger: &Ledger, gone: &[&Pod]| refuse(snapshot, pod, node, ledger, gone).is_none();
    if !fits(&ledger, &gone) {
        return None;
    }
    // The most important ones stay if there is room, and those whose eviction would violate a budget before all others.
    staying.sort_by_key(|other| (Reverse(other.priority), since(other), other.created));
    let violates = budgets.violated(&staying);
    let mut victims: Vec<(usize, &Pod, bool)> = Vec::new();
    let ordered = staying.into_iter().zip(violates).enumerate();
    let (protected, others): (Vec<_>, Vec<_>) = ordered.partition(|(_, (_, violates))| *violates);
    for (place, (other, violates)) in protected.into_iter().chain(others) {
        ledger.add(other);
        gone.retain(|one| one.uid != other.uid);
        if !fits(&ledger, &gone) {
            ledger.remove(other);
            gone.push(other);
            victims.push((place, other, violates));
        }
    }
    victims.sort_by_key(|(place, ..)| *place);
    let violations = victims.iter().filter(|(.., violates)| *violates).count();
    Some(Candidate { node, victims: victims.into_iter().map(|(_, victim, _)| victim).collect(), violations })
}

/// When a Pod was started. One that was not counts as the last.
fn since(pod: &Pod) -> Timestamp {
    pod.summary.started.unwrap_or(Timestamp(u64::MAX))
}

impl Candidate<'_> {
    fn rank(&self) -> Rank {
        let highest = self.victims.first().map_or(i64::MIN, |victim| victim.priority);
        // Priorities may be negative; with this one Pod is always better than two.
        let weight = |victim: &&Pod| victim.priority.saturating_add(1 << 31);
        let sum = self.victims.iter().map(weight).fold(0, i64::saturating_add);
        let most_important = self.victims.iter().filter(|victim| victim.priority == highest);
        let earliest = most_important.map(|victim| since(victim)).min().unwrap_or(Timestamp(u64::MAX));
        (self.violations, highest, sum, self.victims.len(), Reverse(earliest), self.node.created)
    }
}
