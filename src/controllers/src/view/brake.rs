//! [`Brake`]: decides when a node that is not ready gets the `NoExecute` taint that evicts its Pods, by the rate limits
//! of Kubernetes' node lifecycle controller. When many nodes are *silent* (send no heartbeats), evictions are slowed or
//! stopped: the fault is then more likely between them and the control plane, and there is no room for their Pods.
//!
//! A node is *lost* if it is not ready, or has been silent for the whole heartbeat timeout. Unlike Kubernetes, the
//! brake also counts the nodes that are about to time out. Nodes that fail together reach their timeouts seconds apart,
//! and a Pod may tolerate the taint for zero seconds. If only lost nodes were counted, the first of them would look
//! like a single failure, and its Pods would be evicted.

mod sightings;

use std::collections::{BTreeMap, HashMap};

use parking_lot::Mutex;
use quilt_values::timestamp::Timestamp;

use self::sightings::Sightings;
use crate::cache::object::{Object, Ready};
use crate::view::{ReconcileContext, Urgency, View};

/// A zone is *partly disrupted* if at least this percentage of its nodes is lost, and at least three, but not all.
const DISRUPTED_PERCENT: usize = 55;
const DISRUPTED_NODES_MIN: usize = 3;
/// Evictions stop in a partly disrupted zone with at most this many nodes. In a larger zone they are only slowed.
const SMALL_ZONE_MAX: usize = 50;
/// The time between the taints of two nodes in a zone: usually, and when the zone is partly disrupted.
const INTERVAL_MS: u64 = 10_000;
const SLOW_INTERVAL_MS: u64 = 100_000;
/// Nodes with this label are left out when the nodes of a zone are counted.
pub(crate) const EXCLUDED: &str = "node.kubernetes.io/exclude-disruption";
/// The labels of the region and of the zone. The first of each pair is deprecated, and has precedence.
const ZONE_LABELS: [[&str; 2]; 2] = [
    ["failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region"],
    ["failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"],
];

/// How often a node that is not ready is reconciled, since its taint depends on the state of other nodes.
const POLL_MS: u64 = 5_000;
/// How often a node that is not ready is reconciled while other nodes are about to send a heartbeat or to reach their
/// timeout.
const RETRY_MS: u64 = 1_000;
/// The counts of nodes are reused for one millisecond per this many nodes. Otherwise the reconcile of each lost node
/// would count all nodes again, which takes quadratic time when many are lost.
const NODES_PER_MS: usize = 50;

/// How fast the lost nodes of a zone get the taint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Pace {
    #[default]
    Normal,
    Slow,
    /// No further node gets the taint.
    Stopped,
    /// No node of the cluster is ready. The nodes that have the taint lose it.
    Outage,
}

impl Pace {
    /// Returns the pace of a zone. If all of its nodes are lost, their Pods are evicted at the normal pace, provided
    /// that another zone has a ready node.
    const fn for_zone(nodes: usize, lost: usize, is_outage: bool) -> Self {
        let is_partial = lost < nodes && lost >= DISRUPTED_NODES_MIN && lost * 100 >= nodes * DISRUPTED_PERCENT;
        match (is_outage, is_partial) {
            (true, _) => Self::Outage,
            (false, true) if nodes > SMALL_ZONE_MAX => Self::Slow,
            (false, true) => Self::Stopped,
            (false, false) => Self::Normal,
        }
    }

    /// Returns the time between two taints, or `None` if evictions are stopped.
    const fn interval_ms(self) -> Option<u64> {
        match self {
            Self::Normal => Some(INTERVAL_MS),
            Self::Slow => Some(SLOW_INTERVAL_MS),
            Self::Stopped | Self::Outage => None,
        }
    }
}

/// The numbers of nodes in a zone.
#[derive(Clone, Copy, Debug, Default)]
struct Count {
    nodes: usize,
    /// The nodes that are not ready, or silent for the whole timeout.
    lost: usize,
    /// The lost nodes, and the nodes that are silent for half of the timeout.
    suspect: usize,
}

#[derive(Debug, Default)]
struct Zone {
    count: Count,
    pace: Pace,
    /// The pace if all suspect nodes are lost.
    expected: Pace,
    /// The last time at which evictions in this zone were stopped, under this leader or an earlier one.
    resumed_ms: u64,
    /// The last node whose taint has passed admission, and when. The write of that taint may still have failed.
    last: Option<(String, u64)>,
}

#[derive(Debug, Default)]
struct BrakeState {
    zones: BTreeMap<String, Zone>,
    /// Until when the counts in `zones` are reused without counting again.
    counted_until_ms: u64,
    /// For each node, the pace that its last warning Event has reported, and the time of the reconcile that made the
    /// Event. A node gets one Event for each change of the pace. But a reconcile that has waited for webhooks is run
    /// again with the same time, and that run has to return the warning again.
    reported: HashMap<String, (Pace, u64)>,
}

/// The leader's in-memory state about the nodes of one cluster. A new leader counts the nodes again.
#[derive(Debug, Default)]
pub struct Brake {
    state: Mutex<BrakeState>,
    pub(crate) sightings: Sightings,
}

fn zone_of(node: &Object) -> String {
    let values = ZONE_LABELS.iter().filter_map(|pair| pair.iter().find_map(|label| node.labels.get(label)));
    values.map(String::as_str).collect::<Vec<_>>().join("/")
}

impl BrakeState {
    /// Counts the lost nodes of each zone and updates its pace, unless the last count is still recent.
    fn count(&mut self, view: &View<'_>, now_ms: u64) {
        if now_ms < self.counted_until_ms {
            return;
        }

        let timeout_ms = view.settings.node_timeout_secs * 1000;
        let mut counts: BTreeMap<String, Count> = BTreeMap::new();
        for node in view.cluster.resource("", "nodes", "") {
            let count = counts.entry(zone_of(node)).or_default();
            let silence_ms = match node.node().map(|facts| facts.ready) {
                _ if node.labels.contains_key(EXCLUDED) => continue,
                None | Some(Ready::Registered) => continue,
                Some(Ready::Yes) => view.heartbeats.silence_ms(view.cluster.id(), node.name(), now_ms).unwrap_or(0),
                Some(Ready::No | Ready::Unknown) => timeout_ms,
            };

            count.nodes += 1;
            count.lost += usize::from(silence_ms >= timeout_ms);
            count.suspect += usize::from(silence_ms >= timeout_ms / 2);
        }

        let sum = |field: fn(&Count) -> usize| counts.values().map(field).sum::<usize>();
        let nodes = sum(|it| it.nodes);
        let lost = sum(|it| it.lost);
        let suspect = sum(|it| it.suspect);
        self.counted_until_ms = now_ms + (nodes / NODES_PER_MS) as u64;

        self.zones.retain(|name, _| counts.contains_key(name));
        for (name, count) in counts {
            let pace = Pace::for_zone(count.nodes, count.lost, nodes > 0 && lost == nodes);
            let zone = self.zones.entry(name.clone()).or_default();
            zone.resumed_ms = zone.resumed_ms.max(view.heartbeats.stopped_until_ms(view.cluster.id(), &name));

            if pace != zone.pace {
                log(view, &name, count, pace);
            }
            if zone.pace.interval_ms().is_none() || pace.interval_ms().is_none() {
                zone.resumed_ms = now_ms;
            }
            zone.expected = Pace::for_zone(count.nodes, count.suspect, nodes > 0 && suspect == nodes);
            zone.count = count;
            zone.pace = pace;
        }

        let stops = self.zones.iter().map(|(name, zone)| (name.clone(), zone.resumed_ms));
        view.heartbeats.note_stops(view.cluster.id(), stops.collect());
    }
}

fn log(view: &View<'_>, zone: &str, count: Count, pace: Pace) {
    let cluster = view.cluster.id();
    let zone = Some(zone).filter(|zone| !zone.is_empty());
    match explain(count, pace) {
        Some(why) => tracing::warn!(cluster, zone, "{why}"),
        None => tracing::info!(cluster, zone, "enough nodes are ready: Pods are evicted from lost nodes again"),
    }
}

/// Returns why evictions are slowed or stopped, if they are.
fn explain(count: Count, pace: Pace) -> Option<String> {
    let Count { nodes, lost, .. } = count;
    let many = format!("{lost} of {nodes} nodes in the zone are not ready");
    match pace {
        Pace::Normal => None,
        Pace::Slow => Some(format!("{many}: Pods are evicted from one node every {} s", SLOW_INTERVAL_MS / 1000)),
        Pace::Stopped => Some(format!("{many}: Pods are evicted from no further node")),
        Pace::Outage => Some("no node is ready: no Pod is evicted".to_owned()),
    }
}

/// Returns how much longer a silent node has to stay silent before it may be tainted or lose Pods. The timeout starts
/// again after a period in which all nodes were silent, because after such an outage some nodes reconnect later than
/// others, through no fault of their own.
fn doubt_ms(view: &View<'_>, node: &Object, ready: Ready, now_ms: u64) -> u64 {
    let timeout_ms = view.settings.node_timeout_secs * 1000;
    if ready != Ready::Unknown {
        return 0;
    }
    timeout_ms.saturating_sub(view.heartbeats.own_silence_ms(view.cluster.id(), node.name(), timeout_ms, now_ms))
}

/// The brake's decision about one node.
#[derive(Debug, Default)]
pub(crate) struct TaintDecision {
    /// Whether the node is to have the taint that evicts its Pods.
    pub(crate) is_tainted: bool,
    /// When the decision may change.
    pub(crate) recheck_at: Option<Timestamp>,
    /// The message of an Event that says why the node does not get the taint yet.
    pub(crate) warning: Option<String>,
}

impl Brake {
    /// Decides whether a node in the state `ready` is to have the taint that evicts its Pods.
    pub(crate) fn decide_taint(
        &self,
        view: &View<'_>,
        node: &Object,
        ready: Ready,
        context: &ReconcileContext,
    ) -> TaintDecision {
        let mut state = self.state.lock();
        let now_ms = context.cluster_ms;

        if matches!(ready, Ready::Yes | Ready::Registered) {
            state.reported.remove(node.name());
            if state.zones.values().any(|zone| zone.pace != Pace::Normal) {
                state.count(view, now_ms);
            }
            return TaintDecision::default();
        }

        state.count(view, now_ms);
        let BrakeState { zones, reported, .. } = &mut *state;
        let zone = zones.entry(zone_of(node)).or_default();

        let has_pods = view.cluster.on_node(node.name()).any(|pod| pod.is_active_pod());
        let has_taint = node.node().is_some_and(|facts| facts.unavailable_since.is_some());
        if has_taint && zone.pace != Pace::Outage {
            let recheck_at = has_pods.then(|| context.after_ms(POLL_MS));
            return TaintDecision { is_tainted: true, recheck_at, warning: None };
        }

        let wait_ms = zone.wait_ms(view, node.name(), ready, now_ms).max(doubt_ms(view, node, ready, now_ms));
        if wait_ms == 0 {
            return TaintDecision { is_tainted: true, ..TaintDecision::default() };
        }

        let recheck_at = Some(context.after_ms(wait_ms.min(POLL_MS)));
        let mut decision = TaintDecision { is_tainted: false, recheck_at, warning: None };
        if !has_pods {
            return decision;
        }

        let Some(why) = explain(zone.count, zone.pace) else { return decision };
        let report = (zone.pace, now_ms);
        let last = reported.entry(node.name().to_owned()).or_insert(report);
        if last.0 != zone.pace || *last == report {
            *last = report;
            let message = format!("{why}. If this node is gone for good, run: kubectl delete node {}", node.name());
            decision.warning = Some(message);
        }
        decision
    }

    /// Notes that admission has allowed the taint of this node. The next taint in its zone has to wait for one
    /// interval.
    pub(crate) fn take_turn(&self, node: &Object, now_ms: u64) {
        if node.node().is_some_and(|facts| facts.unavailable_since.is_none()) {
            self.state.lock().zones.entry(zone_of(node)).or_default().last = Some((node.name().to_owned(), now_ms));
        }
    }

    /// Returns when a Pod has to leave a node that was tainted at `since`, if the Pod tolerates the taint for
    /// `seconds`. Only the time in which the control plane had a working leader counts, and none before the node was
    /// last ready.
    pub(crate) fn due(
        &self,
        view: &View<'_>,
        node: &Object,
        since: Timestamp,
        seconds: u64,
        context: &ReconcileContext,
    ) -> Timestamp {
        let now_ms = context.cluster_ms;
        let tainted_ms = now_ms.saturating_sub(context.now.0.saturating_sub(since.0));
        let since_ms = tainted_ms.max(self.sightings.find_return(node).unwrap_or_default());
        let seconds = if view.urgency == Urgency::Now { 0 } else { seconds };
        let tolerated_ms = seconds.saturating_mul(1000).saturating_sub(view.heartbeats.served_ms(since_ms, now_ms));

        let ready = node.node().map(|facts| facts.ready).unwrap_or_default();
        // Evict nothing from a node that is ready again, and check later. It can still have the taint if admission has
        // refused to remove it.
        if ready == Ready::Yes {
            return context.after_ms(POLL_MS);
        }

        let mut wait_ms = tolerated_ms.max(doubt_ms(view, node, ready, now_ms));
        if wait_ms == 0 {
            let mut state = self.state.lock();
            state.count(view, now_ms);
            if state.zones.values().any(|zone| zone.expected == Pace::Outage) {
                wait_ms = RETRY_MS;
            }
        }
        context.after_ms(wait_ms)
    }

    /// Forgets a node that was removed.
    pub(crate) fn forget(&self, node: &str) {
        self.state.lock().reported.remove(node);
    }
}

impl Zone {
    /// Returns how long `node` has to wait for its taint, at least.
    fn wait_ms(&self, view: &View<'_>, node: &str, ready: Ready, now_ms: u64) -> u64 {
        // A node that itself reports that it is not ready is certainly at fault, so it does not wait if a client has
        // requested an immediate run of the controllers.
        let has_reported = ready == Ready::No;
        if has_reported && view.urgency == Urgency::Now && self.pace != Pace::Outage {
            return 0;
        }
        if self.pace.interval_ms().is_none() {
            return POLL_MS;
        }

        let Some(interval_ms) = self.expected.interval_ms() else { return RETRY_MS };
        // A node does not wait for the interval that its own taint has started: the write of that taint may have
        // failed.
        let other = self.last.as_ref().filter(|(last, _)| last != node);
        let turn_ms = other.map_or(0, |(_, at_ms)| (at_ms + interval_ms).saturating_sub(now_ms));
        if has_reported {
            return turn_ms;
        }

        // After evictions were stopped, wait a whole timeout from when they resumed. They resume because some nodes are
        // ready again, and the other nodes may be about to follow.
        let resumed_for_ms = view.heartbeats.served_ms(self.resumed_ms, now_ms);
        turn_ms.max((view.settings.node_timeout_secs * 1000).saturating_sub(resumed_for_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pace_follows_the_share_of_lost_nodes() {
        for (nodes, lost, pace) in [
            (2, 1, Pace::Normal),
            (3, 2, Pace::Normal),
            (6, 3, Pace::Normal),
            (5, 3, Pace::Stopped),
            (20, 11, Pace::Stopped),
            (50, 49, Pace::Stopped),
            (51, 28, Pace::Normal),
            (51, 29, Pace::Slow),
            (5, 5, Pace::Normal),
        ] {
            assert_eq!(Pace::for_zone(nodes, lost, false), pace, "{lost} of {nodes}");
        }
    }
}
