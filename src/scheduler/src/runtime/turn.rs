//! One turn of the scheduler: it decides some Pods, one on what the other leaves, and writes the decisions in batches.

use std::time::Duration;

use quilt_proto::{Compare, Key, Txn};
use quilt_raft::{Consistency, ProposeError, RunnerError, View};
use quilt_values::event::EventType;
use quilt_values::field;
use quilt_values::partial::PartialObject;
use quilt_values::timestamp::Timestamp;
use serde_json::Value;
use tokio::time::Instant;
use tracing::Span;

use crate::bind::{Basis, Batch, Binding, Read, read_at, unschedulable};
use crate::pod::Pod;
use crate::preempt::budgets::Budgets;
use crate::preempt::{Eviction, Preemption};
use crate::runtime::hold::Reservations;
use crate::runtime::runner::{BUDGET_EXCEEDED, READ_DEADLINE, Runner};

/// Limits of one batch: Pods, and bytes of its transaction.
const BATCH_PODS: usize = 200;
const BATCH_BYTES: usize = 512 << 10;
/// Batches of one turn. The snapshot takes no changes until it ends.
const BATCHES: usize = 8;
/// After deciding for this long, a runner lets those of other clusters have the thread.
const YIELD_AFTER: Duration = Duration::from_millis(5);
/// The fields of a Pod that a refusal changes, and the one that its record is tagged with.
const REFUSAL_FIELDS: [[&str; 2]; 3] =
    [["status", "conditions"], ["status", "nominatedNodeName"], ["spec", "nodeName"]];

/// What was decided.
#[derive(Default)]
struct Decisions {
    bindings: Vec<Binding>,
    bound: Batch,
    reserved: Reservations,
    evictions: Vec<(Pod, Eviction, String)>,
    evicted: Batch,
    refused: Vec<Refused>,
}

/// What the snapshot showed before it was changed as if the decisions of a turn had been written.
#[derive(Default)]
pub(super) struct Assumed {
    pods: Vec<(Key, Pod)>,
    budgets: Option<Budgets>,
    /// Changed claims and volumes.
    storage: Vec<Key>,
}

/// A Pod that stays pending.
struct Refused {
    pod: Pod,
    message: String,
    /// Nothing leaves the node any more that it was nominated for.
    is_stranded: bool,
}

/// Creates the span of one decision. Decisions are logged only at `debug`, so it costs nothing at other levels.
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
        let keys = self.queue.pop(BATCH_PODS, Instant::now());
        if keys.is_empty() {
            return Ok(());
        }
        let newest = self.shared.replica.read(Consistency::Stale, READ_DEADLINE).await?;
        let view = newest.at(self.reached)?;
        let written = self.write_batches(keys, &view).await;
        self.take_back()?;
        written
    }

    /// Takes back what was assumed: the watch brings what was written, and the barrier waits for it.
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

    /// Decides each batch while the bindings of the one before it are replicated. It is written only if they were applied,
    /// since it relies on them.
    async fn write_batches(&mut self, keys: Vec<Key>, view: &View) -> Result<(), RunnerError> {
        let now = Timestamp(self.shared.replica.wall_ms());
        let mut batch = self.decide(keys, view, now).await;
        for number in 1..=BATCHES {
            let Decisions { bindings, bound, reserved, evictions, evicted, refused } = std::mem::take(&mut batch);
            let has_next = number < BATCHES && reserved.batch.is_empty() && evictions.is_empty() && refused.is_empty();
            if !bound.is_empty() {
                let (txn, bases) = bound.finish();
                let proposal = self.propose_local(txn);
                let keys = if has_next { self.queue.pop(BATCH_PODS, Instant::now()) } else { Vec::new() };
                let deciding = self.decide(keys.clone(), view, now);
                // The proposal is polled first, and so is on its way before the next batch is decided.
                let (outcome, next) = futures::join!(proposal, deciding);
                if let Some(first) = bindings.first() {
                    self.report_refusal(&first.pod, &outcome);
                }
                let rejected = self.failed_compare(outcome)?;
                self.settle(bindings, rejected.map(|compare| bases.get(compare).cloned()));
                match rejected {
                    None => batch = next,
                    Some(_) => self.queue_again(&keys),
                }
            }
            if !reserved.batch.is_empty() && self.propose(reserved.batch.finish().0).await?.is_some() {
                for key in &reserved.pods {
                    let Some(pod) = self.snapshot.pod(key) else { continue };
                    self.queue.retry(key, pod.priority, pod.created, Instant::now());
                }
            }
            if !evicted.is_empty() {
                let (txn, _) = evicted.finish();
                let is_rejected = self.propose(txn).await?.is_some();
                self.settle_evictions(evictions, is_rejected);
            }
            self.write_refusals(refused, view, now).await?;
        }
        Ok(())
    }

    /// Queues Pods whose decisions are not written.
    fn queue_again(&mut self, keys: &[Key]) {
        for key in keys {
            if let Some(pod) = self.snapshot.pod(key) {
                self.queue.push(key, pod.priority, pod.created);
            }
        }
    }

    /// Decides in order, each Pod on what the ones before it leave.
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
            let held = self.release(&key);
            let Some(pod) = self.snapshot.pod(&key).filter(|pod| pod.is_waiting()).cloned() else { continue };

            let _entered = create_span(&key, &pod).entered();
            self.shared.metrics.decisions.inc();
            // A Pod that was held stays on its node if it can.
            let staying = held.clone().map(|node| Pod { nominated: Some(node), ..pod.clone() });
            let decided = self.refusals.decide(&self.snapshot, staying.as_ref().unwrap_or(&pod));
            if held.is_some() && held.as_ref() != decided.as_ref().ok().map(|(node, _)| node) {
                self.wake();
            }
            match decided {
                Ok((node, gpus)) => {
                    tracing::debug!(node, "chose a node");
                    let needs_index = pod.replica_index.is_none();
                    let index = needs_index.then(|| self.snapshot.free_index(&pod));
                    let binding = Binding { pod: pod.clone(), node, gpus, index };
                    let choices = self.choose_volumes(&binding);
                    if !choices.is_empty() {
                        for choice in &choices {
                            let changed = self.reserve(choice, &binding.node, &mut decisions.reserved.batch, &read);
                            self.assumed.storage.extend(changed);
                        }
                        self.hold(&key, binding);
                        decisions.reserved.pods.push(key);
                        continue;
                    }
                    if !decisions.bound.add(&binding, &self.snapshot, &read, now) {
                        self.queue.retry(&key, pod.priority, pod.created, Instant::now());
                        continue;
                    }
                    let taken = Pod {
                        node: binding.node.as_str().into(),
                        gpu_ids: binding.gpus.clone(),
                        replica_index: binding.index.or(pod.replica_index),
                        ..pod
                    };
                    self.assume(taken);
                    decisions.bindings.push(binding);
                }
                Err(message) => self.make_room(pod, message, &mut decisions, &read, now),
            }
        }
        decisions
    }

    /// Has the snapshot show `pod` as it will be.
    fn assume(&mut self, pod: Pod) {
        let Some(key) = pod.key.clone() else { return };
        if let Some(before) = self.snapshot.pod(&key) {
            self.assumed.pods.push((key.clone(), before.clone()));
        }
        self.snapshot.put_pod(&key, pod);
    }

    /// Evicts others for a Pod that no node takes, if that helps. In any case it sleeps until something changes.
    fn make_room(&mut self, pod: Pod, mut message: String, decisions: &mut Decisions, read: Read<'_>, now: Timestamp) {
        let Some(key) = &pod.key else { return };
        tracing::debug!(reason = message, "no node fits");
        self.queue.sleep(key, pod.priority, pod.created, Instant::now());
        self.waits_for_others |= pod.rules.wait_for_others();
        let preemption = self.preemptor.preempt(&self.snapshot, &pod);
        let is_stranded = match preemption {
            Preemption::Evict(eviction) => {
                if decisions.evicted.evict(&pod, &eviction, &message, &self.preemptor.budgets, read, now) {
                    self.assume_eviction(&pod, &eviction);
                    decisions.evictions.push((pod, eviction, message));
                } else {
                    self.queue.retry(key, pod.priority, pod.created, Instant::now());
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
        decisions.refused.push(Refused { pod, message, is_stranded });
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

    /// Returns the index of the compare that failed, if one did.
    async fn propose(&mut self, txn: Txn) -> Result<Option<usize>, RunnerError> {
        let outcome = self.propose_local(txn).await;
        self.failed_compare(outcome)
    }

    /// Says why the binding of a Pod, and of those after it, cannot be written.
    fn report_refusal(&mut self, pod: &Pod, outcome: &Result<quilt_raft::Decision, ProposeError>) {
        let (reason, why) = match outcome {
            Err(ProposeError::OverBudget(over)) => (BUDGET_EXCEEDED, over.message.clone()),
            Err(ProposeError::Invalid(why)) => ("FailedScheduling", format!("the binding cannot be stored: {why}")),
            _ => return,
        };
        self.record_event(pod, EventType::Warning, reason, why);
    }

    fn failed_compare(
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

    /// Reports the bindings, or queues their Pods again: at once those that were not the reason for the rejection.
    fn settle(&mut self, bindings: Vec<Binding>, rejected: Option<Option<Basis>>) {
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
            let Some(key) = pod.key.clone() else { continue };
            let is_unaffected = match &reason {
                Some(Basis::Pod(changed)) => *changed != key && pod.replaces.is_none(),
                Some(Basis::Shared(changed)) => {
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

    /// Reports the evictions, or queues the Pods for which they were to be made again.
    fn settle_evictions(&mut self, evictions: Vec<(Pod, Eviction, String)>, is_rejected: bool) {
        if is_rejected {
            self.shared.metrics.rejected.inc();
        }
        for (pod, eviction, message) in evictions {
            if is_rejected {
                if let Some(key) = &pod.key {
                    self.queue.retry(key, pod.priority, pod.created, Instant::now());
                }
                continue;
            }
            for victim in &eviction.victims {
                let message = format!("Preempted by pod {} on node {}", pod.uid, eviction.node);
                self.record_event(victim, EventType::Normal, "Preempted", message);
            }
            self.record_event(&pod, EventType::Warning, "FailedScheduling", message);
        }
    }

    /// Writes into each refused Pod why it is pending, unless it says so already.
    async fn write_refusals(&mut self, refused: Vec<Refused>, view: &View, now: Timestamp) -> Result<(), RunnerError> {
        let read = |key: &Key| view.get(key).ok().flatten();
        let (mut compares, mut ops, mut reasons, mut bytes) = (Vec::new(), Vec::new(), Vec::new(), 0);
        for Refused { pod, message, is_stranded } in refused {
            let Some(key) = &pod.key else { continue };
            if !self.explanations.is_due(key, &message, Instant::now()) && !is_stranded {
                continue;
            }
            if bytes > BATCH_BYTES {
                self.queue.push(key, pod.priority, pod.created);
                continue;
            }
            let Some(record) = read_at(&read, key, pod.revision) else { continue };
            let Ok(mut object) = PartialObject::parse(key, &record, &REFUSAL_FIELDS) else { continue };
            let is_news = unschedulable(&mut object.value, &message, now);
            if is_stranded {
                field::remove(&mut object.value, &["status", "nominatedNodeName"]);
            }
            if is_news || is_stranded {
                compares.push(Compare::at(key, pod.revision));
                let put = object.put();
                bytes += put.value.len();
                ops.push(put.into());
                reasons.push((key.clone(), message.clone()));
            } else {
                self.explanations.note(key.clone(), &message);
            }
            if is_news {
                self.record_event(&pod, EventType::Warning, "FailedScheduling", message);
            }
        }
        self.shared.metrics.unschedulable.inc_by(ops.len() as u64);
        while !ops.is_empty() {
            let txn = Txn::new(compares.clone(), ops.clone());
            let outcome = self.propose_local(txn).await;
            let has_too_large = matches!(outcome, Err(ProposeError::Invalid(_)));
            let Some(failed) = self.failed_compare(outcome)? else {
                for (key, reason) in reasons {
                    self.explanations.note(key, &reason);
                }
                break;
            };
            if failed >= ops.len() {
                // If there is no room, the Pods are explained when they are decided again.
                for (compare, op) in compares.into_iter().zip(ops).filter(|_| has_too_large) {
                    self.propose(Txn::new(vec![compare], vec![op])).await?;
                }
                break;
            }
            // One of the Pods has changed meanwhile. The other refusals still hold.
            compares.remove(failed);
            ops.remove(failed);
            reasons.remove(failed);
        }
        Ok(())
    }
}
