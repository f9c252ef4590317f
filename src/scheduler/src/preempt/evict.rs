//! Builds the writes of a preemption. The evictions of the victims are in one transaction with the *nomination*, which
//! records the freed node in the status of the Pod that needs the room. A scheduler that finds a nomination waits for
//! the victims to leave, so nothing is evicted twice for one Pod, even if the leader changes in between.

use quilt_objects::admission::Part;
use quilt_values::disruption::Disruption;
use quilt_values::field;
use quilt_values::stored::StoredObject;
use quilt_values::timestamp::Timestamp;
use serde_json::Value;

use crate::admission::{SchedulingAttempt, WriteBlocked};
use crate::bind::{
    Batch, CompareSubject, GENERATION, NOMINATED, ReadRecord, end_gracefully, load, set_observed_generation,
    unschedulable,
};
use crate::pod::Pod;
use crate::preempt::Eviction;
use crate::preempt::budgets::Budgets;

/// The part of an eviction that admission has allowed. Each Pod is reviewed, and may be refused, separately.
pub(crate) struct AdmittedEviction {
    /// The eviction, with only the victims whose deletion was allowed.
    pub(crate) eviction: Eviction,
    /// The changed Pods that have to be written.
    pub(crate) changed: Vec<StoredObject>,
    /// Why a victim stays, or why the Pod is not nominated.
    pub(crate) refusal: Option<String>,
}

impl Eviction {
    /// Nominates `pod` and marks the victims as deleted, as far as admission allows. `message` says why `pod` is
    /// pending. Grace periods begin `now`.
    pub(crate) fn admit_changes(
        mut self,
        pod: &Pod,
        message: &str,
        attempt: &SchedulingAttempt,
        read: ReadRecord<'_>,
        now: Timestamp,
    ) -> Result<AdmittedEviction, WriteBlocked> {
        let load = |pod: &Pod| load(read, &pod.key, pod.revision);
        let mut changed = Vec::new();
        let mut refusal = None;
        let mut note_refusal = |blocked| {
            if let WriteBlocked::Refused(why) = blocked {
                refusal = Some(why);
            }
        };

        let mut nominated = load(pod).ok_or(WriteBlocked::Outdated)?;
        let nominate = |pod: &mut Value| {
            field::set(pod, &NOMINATED, self.node.as_str());
            unschedulable(pod, message, attempt.now);
        };
        let nomination = attempt.update_object(&mut nominated, Part::Status, read, nominate);
        // Evict nothing if admission refuses the nomination. Without it, the Pods that replace the victims would take
        // the room, and be evicted in turn.
        if matches!(nomination, Err(WriteBlocked::Refused(_))) {
            self.victims.clear();
            self.displaced.clear();
        }
        match nomination {
            Ok(true) => changed.push(nominated),
            Ok(false) => {}
            Err(blocked) => note_refusal(blocked),
        }

        let mark = |pod: &mut Value| {
            Disruption::Preemption("default-scheduler").record(pod, &attempt.now.rfc3339());
            set_observed_generation(pod, "DisruptionTarget", field::int(pod, &GENERATION));
        };
        for victim in std::mem::take(&mut self.victims) {
            let mut object = load(&victim).ok_or(WriteBlocked::Outdated)?;
            let marked = attempt.update_object(&mut object, Part::Status, read, mark);
            let is_changed = match marked {
                Ok(is_changed) => is_changed,
                Err(blocked) => {
                    note_refusal(blocked);
                    continue;
                }
            };

            let deletion = attempt.admit_deletion(&object, read);
            let leaves = deletion.is_ok();
            if let Err(blocked) = deletion {
                note_refusal(blocked);
            }
            if leaves {
                end_gracefully(&mut object.value, now);
                self.victims.push(victim);
            }
            if leaves || is_changed {
                changed.push(object);
            }
        }

        // A displaced Pod is a pending Pod of lower priority that was nominated for the same node. If it has changed
        // meanwhile, or admission refuses the change, it keeps its nomination, which only delays its scheduling.
        for mut displaced in self.displaced.iter().filter_map(load) {
            let withdraw = |pod: &mut Value| drop(field::remove(pod, &NOMINATED));
            let withdrawn = attempt.update_object(&mut displaced, Part::Status, read, withdraw);
            if matches!(withdrawn, Ok(true)) {
                changed.push(displaced);
            }
        }

        if attempt.reviews.are_incomplete() {
            return Err(WriteBlocked::Unanswered);
        }
        Ok(AdmittedEviction { eviction: self, changed, refusal })
    }
}

impl Batch {
    /// Adds the eviction for `pod`, and counts its victims in their PodDisruptionBudgets. Returns `false`, and adds
    /// nothing, if the batch already has a precondition on one of the Pods that the eviction changes.
    pub(crate) fn evict(
        &mut self,
        pod: &Pod,
        admitted: &AdmittedEviction,
        budgets: &Budgets,
        read: ReadRecord<'_>,
    ) -> bool {
        let AdmittedEviction { eviction, changed, .. } = admitted;
        if changed.iter().any(|object| self.relies_on(&object.key)) {
            return false;
        }

        let key = &pod.key;
        self.compare(CompareSubject::Pod(key.clone()), key, pod.revision);
        for object in changed {
            self.compare(CompareSubject::Pod(object.key.clone()), &object.key, object.revision);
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
