//! [`Refusals`] caches why each node refuses a Pod, for all Pods with the same *demands*: the requests, selectors and
//! other fields that the scheduler's filters read. After a change of the cluster, only the changed nodes are checked
//! again.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use crate::decide::{Decision, check, decide, format_refusal};
use crate::filter::Candidate;
use crate::others::OtherObjects;
use crate::pod::Pod;
use crate::snapshot::Snapshot;

/// The number of different demands that are cached. The Pods of one owner mostly have the same demands.
const REMEMBERED_MAX: usize = 16;

/// Whether all filters treat two pending Pods the same.
pub(crate) fn same_demands(a: &Pod, b: &Pod) -> bool {
    same_node_demands(a, b)
        && a.labels == b.labels
        && a.rules == b.rules
        && a.claims == b.claims
        && a.namespace() == b.namespace()
}

/// Whether all filters treat two pending Pods the same, provided that neither depends on other Pods or on volumes.
fn same_node_demands(a: &Pod, b: &Pod) -> bool {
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
    /// An LRU cache: the most recently used demand comes first.
    demands: VecDeque<Demand>,
}

/// Which nodes refuse Pods with the same demands, and why.
#[derive(Debug)]
struct Demand {
    /// One example of these Pods.
    pod: Pod,
    /// Whether other Pods affect these Pods only through the resources that they use on a node.
    is_independent: bool,
    /// The sequence number of the last change that `reasons` reflects. The changes are those of the *snapshot*, the
    /// scheduler's in-memory copy of the cluster.
    seen: u64,
    /// How many nodes had been removed from the snapshot up to that change.
    removed: u64,
    /// The reason of each refusing node, keyed by the node's name.
    reasons: HashMap<Arc<str>, Arc<str>>,
    /// The number of nodes for each reason.
    counts: BTreeMap<Arc<str>, usize>,
    /// Why these Pods cannot use one of their claims.
    claim_problem: Option<String>,
}

impl Refusals {
    /// Finds the node for `pod` and its GPUs there, with the same result as [`decide`].
    ///
    /// # Errors
    /// Why no node takes the Pod, in one sentence.
    pub(crate) fn decide(&mut self, snapshot: &Snapshot, pod: &Pod) -> Result<(String, Vec<String>), String> {
        // Three kinds of Pod are not cached. A Pod that replaces another may use that Pod's resources. A Pod with a
        // `nominatedNodeName` has room reserved for it. The claim of an ephemeral volume is valid only for one Pod's
        // uid.
        let is_cacheable = pod.replaces.is_none() && pod.nominated.is_none() && pod.ephemeral_claims == 0;
        let check_independence = || OtherObjects::for_pod(snapshot, pod, &[]).make_no_difference();
        let is_independent = is_cacheable && !self.demands.is_empty() && check_independence();

        let cached_at = if is_cacheable {
            self.demands.iter().position(|demand| demand.covers_pod(pod, is_independent))
        } else {
            None
        };
        let cached = cached_at.and_then(|place| self.demands.remove(place));
        if let Some(mut demand) = cached
            && demand.removed == snapshot.removed_nodes()
            // If the Pods depend on other Pods, use the cache only while the snapshot is unchanged, because any change
            // may affect all nodes.
            && (demand.is_independent || demand.seen == snapshot.last_change())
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
                let is_independent = is_cacheable && check_independence();
                if is_cacheable && !self.demands.iter().any(|demand| demand.covers_pod(pod, is_independent)) {
                    let mut demand = Demand::new(pod, is_independent, refusal.claim_problem.clone(), snapshot);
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
    fn new(pod: &Pod, is_independent: bool, claim_problem: Option<String>, snapshot: &Snapshot) -> Self {
        Self {
            // The uid is cleared, so that the example still stands for all these Pods after the real Pod is nominated.
            pod: Pod { uid: Arc::default(), ..pod.clone() },
            is_independent,
            seen: snapshot.last_change(),
            removed: snapshot.removed_nodes(),
            reasons: HashMap::new(),
            counts: BTreeMap::new(),
            claim_problem,
        }
    }

    fn covers_pod(&self, pod: &Pod, is_independent: bool) -> bool {
        if self.is_independent != is_independent {
            return false;
        }
        if is_independent { same_node_demands(&self.pod, pod) } else { same_demands(&self.pod, pod) }
    }

    /// Runs the filters again for the nodes that have changed since the last check.
    fn check_changed(&mut self, snapshot: &Snapshot) {
        let others = OtherObjects::default();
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
        let counts = self.counts.iter().map(|(reason, count)| (&**reason, *count));
        format_refusal(self.reasons.len(), counts, self.claim_problem.as_deref())
    }
}
