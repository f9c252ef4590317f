//! Preemption: chooses Pods of lower priority (the *victims*) to evict from a node, so that a Pod that fits nowhere
//! gets room. The node and the victims are chosen by the rules of Kubernetes' scheduler. The Pod is then *nominated*
//! for that node, which reserves the room while the victims end.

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
use crate::snapshot::{NodeLedger, Snapshot};

/// The search ends once this many nodes could make room, or one in [`CANDIDATES_SHARE`] nodes if that is more. It
/// continues as long as the best node would violate a PodDisruptionBudget.
const CANDIDATES_MIN: usize = 100;
const CANDIDATES_SHARE: usize = 10;

/// The maximum number of Pods, each with different scheduling requirements, for which it is remembered that no eviction
/// helps.
const REMEMBERED_MAX: usize = 16;

/// The result of preemption for a Pod that no node takes.
#[derive(Clone, Debug)]
pub enum Preemption {
    Evict(Eviction),
    /// Victims are still leaving the node for which the Pod is nominated.
    Wait,
    /// The Pod may not preempt, or no eviction would help. Holds a message if the cause is one that users can change.
    Nowhere(Option<&'static str>),
}

#[derive(Clone, Debug)]
pub struct Eviction {
    pub node: String,
    /// The Pods to evict, the most important first. Empty if the Pods that are being deleted already make enough room.
    pub victims: Vec<Pod>,
    /// Pending Pods of lower priority that were nominated for the node, and lose their nomination.
    pub displaced: Vec<Pod>,
}

/// A node that could make room.
struct CandidateNode<'a> {
    node: &'a Node,
    victims: Vec<&'a Pod>,
    /// The number of victims whose eviction violates a disruption budget.
    violations: usize,
}

/// The sort key of a candidate; the lowest wins. It compares the number of victims that violate a budget, the highest
/// priority among the victims, the sum of their priorities, and their number. Then it prefers the node whose most
/// important victim has run for the shortest time, and then the oldest node.
type Rank = (usize, i64, i64, usize, Reverse<Timestamp>, Revision);

/// Plans evictions, and remembers for which Pods no eviction helps.
#[derive(Debug, Default)]
pub struct Preemptor {
    pub budgets: Budgets,
    /// Pods for which no eviction helps: one example for each set of scheduling requirements.
    hopeless: Vec<Pod>,
}

impl Preemptor {
    /// Finds Pods of lower priority to evict for `pod`, which currently fits on no node.
    #[must_use]
    pub fn preempt(&mut self, snapshot: &Snapshot, pod: &Pod) -> Preemption {
        if pod.spreads || snapshot.lowest_priority().is_none_or(|lowest| lowest >= pod.priority) {
            return Preemption::Nowhere(None);
        }
        if !pod.preempts {
            return Preemption::Nowhere(Some("preemption: not eligible due to preemptionPolicy=Never."));
        }
        if is_waiting_for_victims(snapshot, &self.budgets, pod) {
            return Preemption::Wait;
        }

        // If the Pod replaces another Pod, the result depends on that other Pod, so it is not remembered.
        let is_usual = pod.replaces.is_none();
        if is_usual && self.hopeless.iter().any(|known| same_demands(known, pod)) {
            return Preemption::Nowhere(None);
        }
        if let Some(eviction) = find_eviction(snapshot, &self.budgets, pod) {
            return Preemption::Evict(eviction);
        }

        if is_usual {
            self.hopeless.truncate(REMEMBERED_MAX - 1);
            self.hopeless.insert(0, pod.clone());
        }
        Preemption::Nowhere(None)
    }

    /// Forgets the hopeless Pods. Call it when Pods have left or nodes have changed, since evictions may help now.
    pub fn forget(&mut self) {
        self.hopeless.clear();
    }
}

/// Finds the best node to make room on, and its victims.
fn find_eviction(snapshot: &Snapshot, budgets: &Budgets, pod: &Pod) -> Option<Eviction> {
    let enough = CANDIDATES_MIN.max(snapshot.node_count() / CANDIDATES_SHARE);
    let mut best: Option<(Rank, CandidateNode<'_>)> = None;
    let mut found = 0;

    for node in snapshot.nodes_by_load() {
        let Some(candidate) = find_victims(snapshot, budgets, pod, node) else { continue };
        let rank = candidate.rank();
        if best.as_ref().is_none_or(|(lowest, _)| rank < *lowest) {
            best = Some((rank, candidate));
        }

        found += 1;
        if found >= enough && best.as_ref().is_some_and(|(_, best)| best.violations == 0) {
            break;
        }
    }

    let (_, CandidateNode { node, victims, .. }) = best?;
    let displaced = snapshot.nominated_on(&node.name).filter(|other| other.priority < pod.priority);
    Some(Eviction {
        node: node.name.clone(),
        victims: victims.into_iter().cloned().collect(),
        displaced: displaced.cloned().collect(),
    })
}

/// Whether Pods were evicted for `pod` that have not ended yet, on a node that can still take it.
fn is_waiting_for_victims(snapshot: &Snapshot, budgets: &Budgets, pod: &Pod) -> bool {
    let Some(node) = pod.nomination().and_then(|node| snapshot.node(node)) else { return false };
    list_lower_priority_pods(snapshot, pod, node).any(|other| other.terminating)
        && find_victims(snapshot, budgets, pod, node).is_some()
}

/// The Pods on `node` that have not ended and have a lower priority than `pod`, except a Pod that `pod` replaces.
fn list_lower_priority_pods<'a>(snapshot: &'a Snapshot, pod: &'a Pod, node: &Node) -> impl Iterator<Item = &'a Pod> {
    let replaced = pod.replaces.as_deref();
    let pods = snapshot.pods_on(&node.name);
    pods.filter(move |other| !other.ended && other.priority < pod.priority && replaced != Some(&*other.uid))
}

/// Finds the Pods that have to leave `node` for `pod`, and spares every Pod that can stay. `None` if the node has no
/// Pods of lower priority, or if `pod` would not fit even after all of them have left.
fn find_victims<'a>(
    snapshot: &'a Snapshot,
    budgets: &Budgets,
    pod: &'a Pod,
    node: &'a Node,
) -> Option<CandidateNode<'a>> {
    let (leaving, mut staying): (Vec<&Pod>, Vec<&Pod>) =
        list_lower_priority_pods(snapshot, pod, node).partition(|other| other.terminating);
    if leaving.is_empty() && staying.is_empty() {
        return None;
    }

    let mut ledger = snapshot.ledger_for(pod, &node.name).into_owned();
    let replaced = pod.replaces.as_deref().and_then(|uid| snapshot.pod_by_uid(uid));
    let mut gone: Vec<&Pod> = leaving.iter().chain(&staying).copied().chain(replaced).collect();
    for pod in gone.iter().filter(|gone| gone.node == node.name) {
        ledger.remove(pod);
    }
    let fits = |ledger: &NodeLedger, gone: &[&Pod]| refuse(snapshot, pod, node, ledger, gone).is_none();
    if !fits(&ledger, &gone) {
        return None;
    }

    // Put Pods back while `pod` still fits: first those whose eviction would violate a budget, then the rest, each by
    // falling priority. A Pod that cannot be put back is a victim.
    staying.sort_by_key(|other| (Reverse(other.priority), start_time(other), other.created));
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
    Some(CandidateNode { node, victims: victims.into_iter().map(|(_, victim, _)| victim).collect(), violations })
}

/// When a Pod was started. A Pod that has not started counts as the latest.
fn start_time(pod: &Pod) -> Timestamp {
    pod.summary.started.unwrap_or(Timestamp(u64::MAX))
}

impl CandidateNode<'_> {
    fn rank(&self) -> Rank {
        let highest = self.victims.first().map_or(i64::MIN, |victim| victim.priority);
        // Priorities may be negative. The offset makes each weight positive, so that an additional victim raises the
        // sum.
        let weight = |victim: &&Pod| victim.priority.saturating_add(1 << 31);
        let sum = self.victims.iter().map(weight).fold(0, i64::saturating_add);
        let most_important = self.victims.iter().filter(|victim| victim.priority == highest);
        let earliest = most_important.map(|victim| start_time(victim)).min().unwrap_or(Timestamp(u64::MAX));
        (self.violations, highest, sum, self.victims.len(), Reverse(earliest), self.node.created)
    }
}
