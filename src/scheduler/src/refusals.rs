//! [`Refusals`]: remembers why no node takes a Pod, so that after a change only the changed nodes are checked again.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use crate::decide::{Decision, check, decide, sentence};
use crate::filter::Candidate;
use crate::others::Others;
use crate::pod::Pod;
use crate::snapshot::Snapshot;

/// Different demands that are remembered. Pods of one owner mostly have the same.
const REMEMBERED_MAX: usize = 16;

/// Whether all filters treat two pending Pods the same.
pub(crate) fn same_demands(a: &Pod, b: &Pod) -> bool {
    need_the_same(a, b)
        && a.labels == b.labels
        && a.rules == b.rules
        && a.claims == b.claims
        && a.namespace() == b.namespace()
}

/// The same for Pods to which others make no difference, except by what they use on a node.
fn need_the_same(a: &Pod, b: &Pod) -> bool {
    a.node == b.node
        && a.requests == b.requests
        && a.tolerations == b.tolerations
        && a.node_selector == b.node_selector
        && a.node_terms == b.node_terms
        && a.host_ports == b.host_ports
        && a.runs_on_host == b.runs_on_host
        && a.gpu_ids == b.gpu_ids
        && a.priority == b.priority
}

#[derive(Debug, Default)]
pub(crate) struct Refusals {
    /// The last used first.
    demands: VecDeque<Demand>,
}

/// Which nodes refuse Pods with the same demands, and why.
#[derive(Debug)]
struct Demand {
    /// One of these Pods.
    pod: Pod,
    /// Whether other Pods make no difference to them, except by what they use on a node.
    alone: bool,
    /// The last change of the snapshot that is included.
    seen: u64,
    /// How many nodes had been removed by then.
    removed: u64,
    /// By node.
    reasons: HashMap<Arc<str>, Arc<str>>,
    /// The number of nodes for each reason.
    counts: BTreeMap<Arc<str>, usize>,
}

impl Refusals {
    /// Finds the node for `pod` and its devices there, as [`decide`].
    ///
    /// # Errors
    /// Why no node takes it, in one sentence.
    pub(crate) fn decide(&mut self, snapshot: &Snapshot, pod: &Pod) -> Result<(String, Vec<String>), String> {
        // What a replacement may use depends on the Pod that it replaces, and others were evicted for a nominated one.
        // The claim of an ephemeral volume is for the Pod with its uid only.
        let is_usual = pod.replaces.is_none() && pod.nominated.is_none() && pod.ephemeral_claims == 0;
        let is_alone = || Others::of(snapshot, pod, &[]).make_no_difference();
        let alone = is_usual && !self.demands.is_empty() && is_alone();
        let known = self.demands.iter().position(|demand| demand.is_of(pod, alone)).filter(|_| is_usual);
        if let Some(mut demand) = known.and_then(|place| self.demands.remove(place))
            && demand.removed == snapshot.removed_nodes()
            // Otherwise any change may make a difference to all nodes.
            && (demand.alone || demand.seen == snapshot.last_change())
        {
            demand.check_changed(snapshot);
            let refused = demand.reasons.len() == snapshot.node_count();
            let message = refused.then(|| demand.message());
            self.demands.push_front(demand);
            if let Some(message) = message {
                return Err(message);
            }
        }
        match decide(snapshot, pod) {
            Decision::Bind { node, gpus } => Ok((node, gpus)),
            Decision::Unschedulable(refusal) => {
                let alone = is_usual && is_alone();
                if is_usual && !self.demands.iter().any(|demand| demand.is_of(pod, alone)) {
                    let mut demand = Demand::new(pod, alone, snapshot);
                    for rejection in &refusal.nodes {
                        demand.set(&rejection.node.as_str().into(), Some(&rejection.reason));
                    }
                    self.demands.truncate(REMEMBERED_MAX - 1);
                    self.demands.push_front(demand);
                }
                Err(refusal.message())
            }
        }
    }
}

impl Demand {
    fn new(pod: &Pod, alone: bool, snapshot: &Snapshot) -> Self {
        Self {
            // Without its uid, so that it remains one of many when it is nominated.
            pod: Pod { uid: Arc::default(), ..pod.clone() },
            alone,
            seen: snapshot.last_change(),
            removed: snapshot.removed_nodes(),
            reasons: HashMap::new(),
            counts: BTreeMap::new(),
        }
    }

    fn is_of(&self, pod: &Pod, alone: bool) -> bool {
        self.alone == alone && if alone { need_the_same(&self.pod, pod) } else { same_demands(&self.pod, pod) }
    }

    fn check_changed(&mut self, snapshot: &Snapshot) {
        let others = Others::default();
        for name in snapshot.changed_nodes(self.seen) {
            let Some(node) = snapshot.node(name) else { continue };
            let ledger = snapshot.ledger_for(&self.pod, name);
            let refusal = check(&Candidate { pod: &self.pod, node, ledger: &ledger, others: &others });
            self.set(name, refusal.as_ref().map(|(_, reason)| reason.as_str()));
        }
        self.seen = snapshot.last_change();
    }

    /// Records why `node` refuses the Pods; `None` if it does not.
    fn set(&mut self, node: &Arc<str>, reason: Option<&str>) {
        if let Some(before) = self.reasons.remove(node)
            && let Some(count) = self.counts.get_mut(&before)
        {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&before);
            }
        }
        if let Some(reason) = reason {
            let known = self.counts.get_key_value(reason).map(|(known, _)| Arc::clone(known));
            let reason = known.unwrap_or_else(|| reason.into());
            *self.counts.entry(Arc::clone(&reason)).or_default() += 1;
            self.reasons.insert(Arc::clone(node), reason);
        }
    }

    fn message(&self) -> String {
        sentence(self.reasons.len(), self.counts.iter().map(|(reason, count)| (&**reason, *count)))
    }
}
