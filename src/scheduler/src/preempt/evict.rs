//! Evictions as one transaction with the nomination of the Pod for which they are made. A scheduler that finds the
//! nomination waits for them, so nothing is evicted twice for one Pod, whatever stops in between.

use quilt_objects::admission::Part;
use quilt_values::disruption::Disruption;
use quilt_values::field;
use quilt_values::stored::StoredObject;
use quilt_values::timestamp::Timestamp;
use serde_json::Value;

use crate::admission::{Attempt, Hindrance};
use crate::bind::{
    Basis, Batch, GENERATION, NOMINATED, Read, end_gracefully, load, set_observed_generation, unschedulable,
};
use crate::pod::Pod;
use crate::preempt::Eviction;
use crate::preempt::budgets::Budgets;

/// What admission has left of an eviction. Each Pod is reviewed, and refused, by itself.
pub(crate) struct AdmittedEviction {
    /// Its victims are only those that leave.
    pub(crate) eviction: Eviction,
    pub(crate) changed: Vec<StoredObject>,
    /// Why a victim stays, or why the Pod is not nominated.
    pub(crate) refusal: Option<String>,
}

impl Eviction {
    /// Changes the Pods for the sake of `pod`, which is pending for the reason in `message`. Grace periods begin `now`.
    pub(crate) fn admit_changes(
        mut self,
        pod: &Pod,
        message: &str,
        attempt: &Attempt,
        read: Read<'_>,
        now: Timestamp,
    ) -> Result<AdmittedEviction, Hindrance> {
        let load = |pod: &Pod| load(read, pod.key.as_ref()?, pod.revision);
        let mut changed = Vec::new();
        let mut refusal = None;
        let mut note_refusal = |hindrance| {
            if let Hindrance::Refused(why) = hindrance {
                refusal = Some(why);
            }
        };

        let mut nominated = load(pod).ok_or(Hindrance::Outdated)?;
        let nominate = |pod: &mut Value| {
            field::set(pod, &NOMINATED, self.node.as_str());
            unschedulable(pod, message, attempt.now);
        };
        let nomination = attempt.update_object(&mut nominated, Part::Status, read, nominate);
        // Without the nomination, the successors of the victims would take the room, and be evicted in turn.
        if matches!(nomination, Err(Hindrance::Refused(_))) {
            self.victims.clear();
            self.displaced.clear();
        }
        if nomination.map_err(&mut note_refusal) == Ok(true) {
            changed.push(nominated);
        }

        let mark = |pod: &mut Value| {
            Disruption::Preemption("default-scheduler").record(pod, &attempt.now.rfc3339());
            set_observed_generation(pod, "DisruptionTarget", field::int(pod, &GENERATION));
        };
        for victim in std::mem::take(&mut self.victims) {
            let mut object = load(&victim).ok_or(Hindrance::Outdated)?;
            let marked = attempt.update_object(&mut object, Part::Status, read, mark);
            let Ok(is_changed) = marked.map_err(&mut note_refusal) else { continue };

            let leaves = attempt.admit_deletion(&object, read).map_err(&mut note_refusal).is_ok();
            if leaves {
                end_gracefully(&mut object.value, now);
                self.victims.push(victim);
            }
            if leaves || is_changed {
                changed.push(object);
            }
        }

        // Those that have changed meanwhile, or must not change, keep their nomination, which then only delays them.
        for mut displaced in self.displaced.iter().filter_map(load) {
            let withdraw = |pod: &mut Value| drop(field::remove(pod, &NOMINATED));
            if matches!(attempt.update_object(&mut displaced, Part::Status, read, withdraw), Ok(true)) {
                changed.push(displaced);
            }
        }

        if attempt.reviews.are_incomplete() {
            return Err(Hindrance::Unanswered);
        }
        Ok(AdmittedEviction { eviction: self, changed, refusal })
    }
}

impl Batch {
    /// Adds the eviction for `pod`, and counts its victims in their budgets. Returns `false`, and adds nothing, if the batch
    /// writes one of the Pods already.
    pub(crate) fn evict(&mut self, pod: &Pod, admitted: &AdmittedEviction, budgets: &Budgets, read: Read<'_>) -> bool {
        let AdmittedEviction { eviction, changed, .. } = admitted;
        if changed.iter().any(|object| self.relies_on(&object.key)) {
            return false;
        }

        let key = &pod.summary.meta.key;
        self.compare(Basis::Pod(key.clone()), key, pod.revision);
        for object in changed {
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
