//! Evictions as one transaction with the nomination of the Pod for which they are made. A scheduler that finds the
//! nomination waits for them, so nothing is evicted twice for one Pod, whatever stops in between.

use quilt_values::disruption::Disruption;
use quilt_values::field;
use quilt_values::timestamp::Timestamp;

use crate::bind::{Basis, Batch, Read, end_gracefully, load, unschedulable};
use crate::pod::Pod;
use crate::preempt::Eviction;
use crate::preempt::budgets::Budgets;

const NOMINATED: [&str; 2] = ["status", "nominatedNodeName"];

impl Batch {
    /// Evicts Pods for `pod`, which is pending for the reason in `message`. Returns `false`, and adds nothing, when one of
    /// the Pods has changed since the decision.
    pub fn evict(
        &mut self,
        pod: &Pod,
        eviction: &Eviction,
        message: &str,
        budgets: &Budgets,
        read: Read<'_>,
        now: Timestamp,
    ) -> bool {
        let load = |pod: &Pod| load(read, pod.key.as_ref()?, pod.revision);
        let Some(mut nominated) = load(pod) else { return false };
        let victims: Option<Vec<_>> = eviction.victims.iter().map(load).collect();
        let Some(victims) = victims else { return false };
        field::set(&mut nominated.value, &NOMINATED, eviction.node.as_str());
        unschedulable(&mut nominated.value, message, now);
        let mut changed = vec![nominated];
        for mut victim in victims {
            Disruption::Preemption("default-scheduler").record(&mut victim.value, &now.rfc3339());
            end_gracefully(&mut victim.value, now);
            changed.push(victim);
        }
        // Those that have changed meanwhile keep their nomination, which then only delays them.
        for mut displaced in eviction.displaced.iter().filter_map(load) {
            field::remove(&mut displaced.value, &NOMINATED);
            changed.push(displaced);
        }
        for object in &changed {
            self.compare(Basis::Pod(object.key.clone()), &object.key, object.revision);
            self.put(object);
        }
        for (key, _) in eviction.victims.iter().flat_map(|victim| budgets.covering(victim)) {
            let Some(budget) = self.shared(key, read) else { continue };
            let allowed = field::int(&budget.value, &["status", "disruptionsAllowed"]).unwrap_or_default();
            field::set(&mut budget.value, &["status", "disruptionsAllowed"], (allowed - 1).max(0));
        }
        true
    }
}
