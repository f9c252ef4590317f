//! Runs one *turn* of the scheduler: it decides the Pods that are ready in its queue, in order, and writes the
//! decisions in batches. A *runner* is the scheduler's loop for one cluster, and a *compare* is a precondition of a
//! transaction.
//!
//! Each decision is *assumed*, which means applied to the snapshot before it is written, so that the next decision sees
//! it. At the end of the turn all assumptions are taken back, and the watch delivers what was really written.
//!
//! A Pod that no node takes *sleeps* in the queue until a change that may help it *wakes* it.

use std::time::Duration;

use quilt_proto::{Compare, Key, Op, Txn};
use quilt_raft::{Consistency, ProposeError, RunnerError, View};
use quilt_values::event::EventType;
use quilt_values::field;
use quilt_values::stored::StoredObject;
use quilt_values::timestamp::Timestamp;
use serde_json::Value;
use tokio::time::Instant;
use tracing::Span;

use crate::admission::{SchedulingAttempt, WriteBlocked};
use crate::bind::{Batch, Binding, CompareSubject, ReadRecord, load};
use crate::pod::Pod;
use crate::preempt::budgets::Budgets;
use crate::preempt::{Eviction, Preemption};
use crate::runtime::hold::Reservations;
use crate::runtime::pending::Refused;
use crate::runtime::runner::{BUDGET_EXCEEDED, READ_DEADLINE, Runner};

/// Limits of one batch: Pods, and bytes of its transaction.
const BATCH_PODS: usize = 200;
pub(super) const BATCH_BYTES: usize = 512 << 10;
/// The number of batches in one turn. The snapshot takes no changes from the watch until the turn ends.
const BATCHES: usize = 8;
/// After deciding for this long, a runner yields the thread to the runners of other clusters.
pub(super) const YIELD_AFTER: Duration = Duration::from_millis(5);

/// The decisions of one batch, and the transactions that write them.
#[derive(Default)]
struct Decisions {
    bindings: Vec<Binding>,
    bound: Batch,
    reserved: Reservations,
    /// Each Pod that preempts, with its eviction and the reason why it is pending.
    evictions: Vec<(Pod, Eviction, String)>,
    evicted: Batch,
    refused: Vec<Refused>,
}

/// The original state of everything that this turn's assumptions have changed in the snapshot.
#[derive(Default)]
pub(super) struct Assumed {
    pods: Vec<(Key, Pod)>,
    budgets: Option<Budgets>,
    /// The keys of the changed PersistentVolumeClaims and PersistentVolumes, whose originals are read from the store.
    pub(super) storage: Vec<Key>,
}

/// Creates the tracing span of one decision. Decisions are logged only at `debug`, so the span costs nothing at other
/// levels.
fn create_span(key: &Key, pod: &Pod) -> Span {
    tracing::debug_span!(
        "schedule",
        id = %pod.uid,
        cluster = key.parts().cluster,
        namespace = key.parts().namespace,
        object = key.parts().name,
    )
}

impl Runner {
    /// Decides Pods and writes the decisions.
    pub(super) async fn turn(&mut self) -> Result<(), RunnerError> {
        let keys = self.pop_batch();
        if keys.is_empty() {
            return Ok(());
        }

        let newest = self.shared.replica.read(Consistency::Stale, READ_DEADLINE).await?;
        let view = newest.at(self.reached)?;
        self.attempts.reviewer = (self.shared.reviewers)(&self.cluster)?;

        let written = self.write_batches(keys, &view).await;
        self.take_back()?;
        written
    }

    fn pop_batch(&mut self) -> Vec<Key> {
        self.queue.pop(BATCH_PODS.min(self.attempts.count_room()), Instant::now())
    }

    /// Takes back all assumptions. The watch delivers what was written, and the next turn waits for those events.
    pub(super) fn take_back(&mut self) -> Result<(), RunnerError> {
        let Assumed { pods, budgets, storage } = std::mem::take(&mut self.assumed);
        for (key, pod) in pods.into_iter().rev() {
            self.snapshot.put_pod(&key, pod);
        }

        for key in storage {
            let stored = self.shared.replica.own_view().at(self.reached)?.get(&key)?;
            let stored = stored.and_then(|record| serde_json::from_slice::<Value>(&record.value).ok());
            self.snapshot.put_storage(&key, stored.as_ref());
        }
        if let Some(budgets) = budgets {
            self.preemptor.budgets = budgets;
        }
        Ok(())
    }

    /// Decides each batch while the bindings of the previous batch are replicated. A batch is written only if those
    /// bindings were applied, since its decisions rely on them.
    async fn write_batches(&mut self, keys: Vec<Key>, view: &View) -> Result<(), RunnerError> {
        let now = Timestamp(self.shared.replica.wall_ms());
        let mut batch = self.decide(keys, view, now).await;
        for number in 1..=BATCHES {
            let Decisions { bindings, bound, reserved, evictions, evicted, refused } = std::mem::take(&mut batch);
            let has_next = number < BATCHES && reserved.batch.is_empty() && evictions.is_empty() && refused.is_empty();
            if !bound.is_empty() {
                let (txn, subjects) = bound.finish();
                let proposal = self.propose_local(txn);
                let keys = if has_next { self.pop_batch() } else { Vec::new() };
                let deciding = self.decide(keys.clone(), view, now);
                // The proposal is polled first, and so is on its way before the next batch is decided.
                let (outcome, next) = futures::join!(proposal, deciding);
                if let Some(first) = bindings.first() {
                    self.report_refusal(&first.pod, &outcome);
                }
                let rejected = self.failed_compare(outcome)?;
                self.settle_bindings(bindings, rejected.map(|compare| subjects.get(compare).cloned()));
                match rejected {
                    None => batch = next,
                    Some(_) => self.queue_again(&keys),
                }
            }

            if !reserved.batch.is_empty() {
                let (txn, _) = reserved.batch.finish();
                let failed_compare = self.propose(txn).await?;
                if failed_compare.is_some() {
                    for key in &reserved.pods {
                        let Some(pod) = self.snapshot.pod(key) else { continue };
                        self.queue.retry(key, pod.priority, pod.created, Instant::now());
                    }
                }
            }

            let mut is_rejected = false;
            if !evicted.is_empty() {
                let (txn, _) = evicted.finish();
                is_rejected = self.propose(txn).await?.is_some();
            }

            self.remove_graceless_victims(&evictions).await?;
            self.settle_evictions(evictions, is_rejected);
            self.write_refusals(refused, view).await?;
        }
        Ok(())
    }

    /// Puts Pods back into the queue whose decisions were not made, or will not be written.
    pub(super) fn queue_again(&mut self, keys: &[Key]) {
        for key in keys {
            if let Some(pod) = self.snapshot.pod(key) {
                self.queue.push(key, pod.priority, pod.created);
            } else {
                self.attempts.forget_pod(key);
            }
        }
    }

    /// Decides the Pods in order. Each decision sees the assumptions of the decisions before it.
    async fn decide(&mut self, keys: Vec<Key>, view: &View, now: Timestamp) -> Decisions {
        let read = |key: &Key| view.get(key).ok().flatten();
        let mut decisions = Decisions::default();
        let mut yielded_at = Instant::now();
        for key in keys {
            if yielded_at.elapsed() > YIELD_AFTER {
                tokio::task::yield_now().await;
                yielded_at = Instant::now();
            }

            let batches = [&decisions.bound, &decisions.reserved.batch, &decisions.evicted];
            if batches.iter().any(|batch| batch.bytes() > BATCH_BYTES) {
                self.queue_again(&[key]);
                continue;
            }
            // A Pod that waits for an admission webhook or policy is queued again when that review ends.
            if !self.attempts.is_in_review(&key) {
                self.decide_pod(key, &mut decisions, &read, now);
            }
        }
        decisions
    }

    /// Decides one Pod, and adds the resulting writes to `decisions`.
    fn decide_pod(&mut self, key: Key, decisions: &mut Decisions, read: ReadRecord<'_>, now: Timestamp) {
        let mut attempt = self.attempts.take_attempt(&key, now);
        let held = self.release(&key);
        let Some(pod) = self.snapshot.pod(&key).filter(|pod| pod.is_waiting()).cloned() else { return };
        if let Some(until) = self.attempts.find_pause(&key) {
            return self.queue.back_off(&key, pod.priority, pod.created, until);
        }
        if let Some(message) = attempt.failure.clone() {
            return decisions.refused.push(Refused { is_stranded: pod.nominated.is_some(), pod, message, attempt });
        }

        let _entered = create_span(&key, &pod).entered();
        self.shared.metrics.decisions.inc();
        // A Pod is *held* on its chosen node while it waits for its volumes. Such a Pod stays on that node if it can.
        let staying = held.clone().map(|node| Pod { nominated: Some(node), ..pod.clone() });
        let decided = self.refusals.decide(&self.snapshot, staying.as_ref().unwrap_or(&pod));
        if held.is_some() && held.as_ref() != decided.as_ref().ok().map(|(node, _)| node) {
            self.wake();
        }
        let (node, gpus) = match decided {
            Ok(found) => found,
            Err(message) => return self.make_room(pod, message, attempt, decisions, read, now),
        };

        tracing::debug!(node, "chose a node");
        let index = pod.replica_index.is_none().then(|| self.snapshot.free_index(&pod));
        let mut binding = Binding { pod: pod.clone(), node, gpus, index, metadata: Value::Null };
        let choices = self.choose_volumes(&binding);
        let admitted = if choices.is_empty() {
            self.admit_binding(&mut binding, &attempt, read)
        } else {
            self.reserve(&choices, &binding.node, &attempt, &mut decisions.reserved.batch, read)
        };

        match admitted {
            Ok(()) if !choices.is_empty() => {
                self.hold(&key, binding);
                decisions.reserved.pods.push(key);
            }
            Ok(()) if decisions.bound.add(&binding, &self.snapshot, read, now) => {
                self.assume(binding.to_bound_pod());
                decisions.bindings.push(binding);
            }
            Ok(()) | Err(WriteBlocked::Outdated) => self.queue.retry(&key, pod.priority, pod.created, Instant::now()),
            Err(WriteBlocked::Unanswered) => {
                self.hold(&key, binding);
                self.attempts.start_review(key, attempt);
            }
            Err(WriteBlocked::Refused(why)) => {
                let step = if choices.is_empty() {
                    r#"Bind plugin "DefaultBinder""#
                } else {
                    r#"PreBind plugin "VolumeBinding""#
                };
                let message = format!("running {step}: {why}");
                attempt.failure = Some(message.clone());
                decisions.refused.push(Refused { is_stranded: pod.nominated.is_some(), pod, message, attempt });
                // Wake the pending Pods, which may have waited for the room that this Pod occupied on its chosen node.
                self.wake();
            }
        }
    }

    /// Passes a binding through admission, and also the deletion of the Pod that it replaces. A webhook may choose
    /// another node.
    fn admit_binding(
        &self,
        binding: &mut Binding,
        attempt: &SchedulingAttempt,
        read: ReadRecord<'_>,
    ) -> Result<(), WriteBlocked> {
        if !attempt.reviews.are_on() {
            return Ok(());
        }

        let replaced = binding.pod.replaces.as_deref().and_then(|uid| self.snapshot.pod_by_uid(uid));
        if let Some(old) = replaced.filter(|old| !old.terminating) {
            let old = load(read, &old.key, old.revision).ok_or(WriteBlocked::Outdated)?;
            attempt.admit_deletion(&old, read)?;
        }

        let mut admitted = attempt.admit_binding(&binding.pod, &binding.node, read)?;
        if let Some(node) = field::text(&admitted, &["target", "name"]).filter(|node| *node != binding.node) {
            if self.snapshot.node(node).is_none() || !binding.gpus.is_empty() {
                let why = format!("a webhook has chosen node {node:?}, which does not exist or lacks the Pod's GPUs");
                return Err(WriteBlocked::Refused(why));
            }
            node.clone_into(&mut binding.node);
        }

        binding.metadata = field::remove(&mut admitted, &["metadata"]).unwrap_or_default();
        Ok(())
    }

    /// Queues a Pod again with a backoff, after admission has refused a write for it.
    pub(super) fn pause_pod(&mut self, pod: &Pod) {
        let key = &pod.key;
        let until = self.attempts.begin_pause(key, Instant::now());
        self.queue.back_off(key, pod.priority, pod.created, until);
    }

    /// Puts `pod` into the snapshot as it will be after the write, and remembers its previous state.
    fn assume(&mut self, pod: Pod) {
        let key = pod.key.clone();
        if let Some(before) = self.snapshot.pod(&key) {
            self.assumed.pods.push((key.clone(), before.clone()));
        }
        self.snapshot.put_pod(&key, pod);
    }

    /// Evicts other Pods for a Pod that no node takes, if that helps. The Pod then sleeps until something changes,
    /// unless its decision or its write has to be retried.
    fn make_room(
        &mut self,
        pod: Pod,
        mut message: String,
        mut attempt: SchedulingAttempt,
        decisions: &mut Decisions,
        read: ReadRecord<'_>,
        now: Timestamp,
    ) {
        let key = &pod.key;
        tracing::debug!(reason = message, "no node fits");
        self.queue.sleep(key, pod.priority, pod.created, Instant::now());
        if attempt.reviews.are_on() {
            let reviewed = attempt.explanation.get_or_insert_with(|| message.clone());
            if *reviewed != message {
                message.clone_from(reviewed);
                self.queue.retry(key, pod.priority, pod.created, Instant::now());
            }
        }

        self.waits_for_others |= pod.rules.wait_for_others();
        let preemption = self.preemptor.preempt(&self.snapshot, &pod);
        let is_stranded = match preemption {
            Preemption::Evict(eviction) => {
                match eviction.admit_changes(&pod, &message, &attempt, read, now) {
                    Ok(admitted) if decisions.evicted.evict(&pod, &admitted, &self.preemptor.budgets, read) => {
                        self.assume_eviction(&pod, &admitted.eviction);
                        if let Some(why) = admitted.refusal {
                            message = format!("{message} preemption: {why}");
                            self.pause_pod(&pod);
                        }
                        decisions.evictions.push((pod, admitted.eviction, message));
                    }
                    Err(WriteBlocked::Unanswered) => self.attempts.start_review(key.clone(), attempt),
                    _ => self.queue.retry(key, pod.priority, pod.created, Instant::now()),
                }
                return;
            }
            Preemption::Wait => false,
            Preemption::Nowhere(reason) => {
                if let Some(reason) = reason {
                    message = format!("{message} {reason}");
                }
                pod.nominated.is_some()
            }
        };
        decisions.refused.push(Refused { pod, message, is_stranded, attempt });
    }

    fn assume_eviction(&mut self, pod: &Pod, eviction: &Eviction) {
        self.assumed.budgets.get_or_insert_with(|| self.preemptor.budgets.clone());
        for victim in &eviction.victims {
            self.preemptor.budgets.spend(victim);
            self.assume(Pod { terminating: true, ..victim.clone() });
        }
        for displaced in &eviction.displaced {
            self.assume(Pod { nominated: None, ..displaced.clone() });
        }
        self.assume(Pod { nominated: Some(eviction.node.clone()), ..pod.clone() });
    }

    /// Proposes a transaction. Returns the result of [`Runner::failed_compare`].
    pub(super) async fn propose(&mut self, txn: Txn) -> Result<Option<usize>, RunnerError> {
        let outcome = self.propose_local(txn).await;
        self.failed_compare(outcome)
    }

    /// Records an Event if a batch of bindings was refused as a whole. `pod` is the first Pod of the batch.
    fn report_refusal(&mut self, pod: &Pod, outcome: &Result<quilt_raft::Decision, ProposeError>) {
        let (reason, why) = match outcome {
            Err(ProposeError::OverBudget(over)) => (BUDGET_EXCEEDED, over.message.clone()),
            Err(ProposeError::Invalid(why)) => ("FailedScheduling", format!("the binding cannot be stored: {why}")),
            _ => return,
        };
        self.record_event(pod, EventType::Warning, reason, why);
    }

    /// Returns `None` if a transaction was applied, and otherwise the index of the compare that failed. The index is
    /// `usize::MAX` if the transaction was refused for another reason.
    pub(super) fn failed_compare(
        &mut self,
        outcome: Result<quilt_raft::Decision, ProposeError>,
    ) -> Result<Option<usize>, RunnerError> {
        match outcome {
            Ok(quilt_raft::Decision::Applied { last, .. }) => {
                self.inbox.run_requests.raise_barrier(last);
                Ok(None)
            }
            Ok(quilt_raft::Decision::Rejected { compare, .. }) => Ok(Some(compare)),
            Err(ProposeError::NotLeader | ProposeError::Stopped) => Err(RunnerError::NotLeader),
            Err(ProposeError::Unknown) => Err(RunnerError::OutcomeUnknown),
            Err(error) => {
                tracing::warn!(%error, cluster = self.cluster, "decisions not applied");
                Ok(Some(usize::MAX))
            }
        }
    }

    /// Reports the bindings, or queues their Pods again if the transaction was rejected. `rejected` then names the
    /// object whose compare failed, if a compare was the cause. Pods that the failed compare does not affect are queued
    /// at once, and the rest after a backoff.
    pub(super) fn settle_bindings(&mut self, bindings: Vec<Binding>, rejected: Option<Option<CompareSubject>>) {
        let metrics = &self.shared.metrics;
        let Some(reason) = rejected else {
            metrics.bound.inc_by(bindings.len() as u64);
            for binding in &bindings {
                self.record_scheduled(&binding.pod, &binding.node);
            }
            return;
        };

        metrics.rejected.inc();
        for Binding { pod, node, .. } in bindings {
            let key = pod.key.clone();
            let is_unaffected = match &reason {
                Some(CompareSubject::Pod(changed)) => *changed != key && pod.replaces.is_none(),
                Some(CompareSubject::Shared(changed)) => {
                    let changed = changed.parts();
                    changed.resource == "nodes" && changed.name != node
                }
                None => false,
            };
            if is_unaffected {
                self.queue.push(&key, pod.priority, pod.created);
            } else {
                self.queue.retry(&key, pod.priority, pod.created, Instant::now());
            }
        }
    }

    /// Deletes the preempted Pods that have no grace period. This is a transaction of its own after the eviction, so
    /// that watchers first see why the Pods are evicted. If it fails, the Pods' nodes remove them.
    async fn remove_graceless_victims(&mut self, evictions: &[(Pod, Eviction, String)]) -> Result<(), RunnerError> {
        for victim in evictions.iter().flat_map(|(_, eviction, _)| &eviction.victims) {
            let key = &victim.key;
            let record = self.shared.replica.own_view().get(key)?;
            let Some(pod) = record.and_then(|record| StoredObject::parse(key.clone(), &record).ok()) else { continue };

            if field::int(&pod.value, &["metadata", "deletionGracePeriodSeconds"]) == Some(0) && !pod.has_finalizers() {
                self.propose(Txn::new(vec![Compare::at(key, pod.revision)], vec![Op::delete(key)])).await?;
            }
        }
        Ok(())
    }

    /// Reports the evictions. If their transaction was rejected, queues the preempting Pods again instead.
    fn settle_evictions(&mut self, evictions: Vec<(Pod, Eviction, String)>, is_rejected: bool) {
        if is_rejected {
            self.shared.metrics.rejected.inc();
        }
        for (pod, eviction, message) in evictions {
            if is_rejected {
                self.queue.retry(&pod.key, pod.priority, pod.created, Instant::now());
                continue;
            }

            for victim in &eviction.victims {
                let message = format!("Preempted by pod {} on node {}", pod.uid, eviction.node);
                self.record_event(victim, EventType::Normal, "Preempted", message);
            }
            self.record_event(&pod, EventType::Warning, "FailedScheduling", message);
        }
    }
}
