//! Writes the reason why a Pod stays pending into its `PodScheduled` condition, and records an Event.

use quilt_objects::admission::Part;
use quilt_proto::{Compare, Key, Put, Txn};
use quilt_raft::{ProposeError, RunnerError, View};
use quilt_values::event::EventType;
use quilt_values::field;
use quilt_values::partial::PartialObject;
use serde_json::Value;
use tokio::time::Instant;

use crate::admission::{SchedulingAttempt, WriteBlocked};
use crate::bind::{GENERATION, NOMINATED, ReadRecord, UNSCHEDULABLE, load, mark_pending, read_at};
use crate::pod::Pod;
use crate::runtime::runner::Runner;
use crate::runtime::turn::BATCH_BYTES;

/// The fields of a Pod that are read or changed to record why it is pending, and `spec.nodeName`, from which the
/// store's index entries for the Pod are derived.
const REFUSAL_FIELDS: [[&str; 2]; 4] = [GENERATION, ["status", "conditions"], NOMINATED, ["spec", "nodeName"]];

/// A Pod that stays pending.
pub(super) struct Refused {
    pub(super) pod: Pod,
    pub(super) message: String,
    /// Whether the Pod's `status.nominatedNodeName` must be cleared, because the Pod no longer waits for preempted Pods
    /// to leave that node.
    pub(super) is_stranded: bool,
    pub(super) attempt: SchedulingAttempt,
}

impl Refused {
    /// Returns the write of the Pod's status, unless that would change nothing.
    fn plan_status(&self, key: &Key, read: ReadRecord<'_>) -> Result<Option<Put>, WriteBlocked> {
        let Self { pod, message, is_stranded, attempt } = self;
        let reason = if attempt.failure.is_some() { "SchedulerError" } else { UNSCHEDULABLE };
        let explain = |pod: &mut Value| {
            let is_withdrawn = *is_stranded && field::remove(pod, &NOMINATED).is_some();
            mark_pending(pod, reason, message, attempt.now) || is_withdrawn
        };

        if attempt.reviews_status(key) {
            let mut object = load(read, key, pod.revision).ok_or(WriteBlocked::Outdated)?;
            let is_changed = attempt.update_object(&mut object, Part::Status, read, |pod| {
                explain(pod);
            })?;
            return Ok(is_changed.then(|| object.put_built_in()));
        }

        let record = read_at(read, key, pod.revision).ok_or(WriteBlocked::Outdated)?;
        let mut object = PartialObject::parse(key, &record, &REFUSAL_FIELDS).ok().ok_or(WriteBlocked::Outdated)?;
        Ok(explain(&mut object.value).then(|| object.put()))
    }
}

impl Runner {
    /// Writes into each refused Pod why it is pending, unless its condition has that reason already.
    pub(super) async fn write_refusals(&mut self, refusals: Vec<Refused>, view: &View) -> Result<(), RunnerError> {
        let read = |key: &Key| view.get(key).ok().flatten();
        let mut compares = Vec::new();
        let mut ops = Vec::new();
        let mut reasons = Vec::new();
        let mut bytes = 0;
        for refused in refusals {
            let key = refused.pod.key.clone();
            let is_due = self.explanations.is_due(&key, &refused.message, Instant::now()) || refused.is_stranded;
            if is_due && bytes > BATCH_BYTES {
                self.queue_again(&[key]);
                continue;
            }

            let planned = if is_due { Some(refused.plan_status(&key, &read)) } else { None };
            let Refused { pod, message, attempt, .. } = refused;
            match planned {
                Some(Ok(Some(put))) => {
                    compares.push(Compare::at(&key, pod.revision));
                    bytes += put.value.len();
                    ops.push(put.into());
                    reasons.push((key, message.clone()));
                    self.record_event(&pod, EventType::Warning, "FailedScheduling", message);
                }
                Some(Ok(None)) => self.explanations.note(key, &message),
                Some(Err(WriteBlocked::Refused(_))) => {
                    self.record_event(&pod, EventType::Warning, "FailedScheduling", message);
                }
                Some(Err(WriteBlocked::Unanswered)) => {
                    self.attempts.start_review(key, attempt);
                    continue;
                }
                Some(Err(WriteBlocked::Outdated)) | None => {}
            }
            if attempt.failure.is_some() {
                self.pause_pod(&pod);
            }
        }

        self.shared.metrics.unschedulable.inc_by(ops.len() as u64);
        while !ops.is_empty() {
            let txn = Txn::new(compares.clone(), ops.clone());
            let outcome = self.propose_local(txn).await;
            let is_invalid = matches!(outcome, Err(ProposeError::Invalid(_)));
            let Some(failed) = self.failed_compare(outcome)? else {
                for (key, reason) in reasons {
                    self.explanations.note(key, &reason);
                }
                break;
            };

            if failed >= ops.len() {
                // No precondition has failed, so the transaction was refused as a whole. If it was too large, write
                // each Pod separately. If the store has no room, the reasons are written when the Pods are decided
                // again.
                if is_invalid {
                    for (compare, op) in compares.into_iter().zip(ops) {
                        self.propose(Txn::new(vec![compare], vec![op])).await?;
                    }
                }
                break;
            }

            // One of the Pods has changed meanwhile. Drop its write, and propose the others again: their reasons are
            // still valid.
            compares.remove(failed);
            ops.remove(failed);
            reasons.remove(failed);
        }
        Ok(())
    }
}
