//! Binds the Pods of controllers in the log entry that creates them (decision 95 in `docs/decisions`).
//!
//! The controllers *offer* their writes to the *runner*, the scheduler's loop for their cluster, before these are
//! proposed. The runner adds one transaction, which binds the new Pods if they are stored as offered. A Pod that is not
//! bound in this way reaches the runner through its watch, like any other.

use std::cmp::Reverse;
use std::collections::HashMap;

use futures::FutureExt;
use parking_lot::Mutex;
use quilt_proto::state::op;
use quilt_proto::{Compare, Key, Op, Put, Record};
use quilt_raft::{Changes, ClusterRunner, Proposals, RunnerError};
use quilt_values::timestamp::Timestamp;
use serde_json::Value;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::admission::SchedulingAttempt;
use crate::bind::{Batch, Binding, CompareSubject};
use crate::pod::Pod;
use crate::runtime::runner::{Runner, USER};
use crate::runtime::turn::YIELD_AFTER;

/// The most Pods of one offer, and their bytes together. The binding repeats each Pod twice, and more Pods share the cost
/// of an entry of their own anyway.
const PODS_MAX: usize = 16;
const BYTES_MAX: usize = 64 << 10;

/// Writes that create Pods. Dropping them proposes them.
pub(super) struct Offer {
    proposals: Proposals,
    pods: Vec<(Key, Put)>,
}

/// The runners that wait for an offer, by cluster. A runner that is in a turn gets none.
#[derive(Default)]
pub(super) struct Offers(Mutex<HashMap<String, oneshot::Sender<Offer>>>);

impl Offers {
    /// Hands `proposals` to the runner of `cluster` if it waits and may bind their Pods. Otherwise proposes them.
    pub(super) fn offer(&self, cluster: &str, proposals: Proposals) {
        let Some(pods) = find_new_pods(&proposals) else { return proposals.propose() };
        let Some(runner) = self.0.lock().remove(cluster) else { return proposals.propose() };

        if let Err(offer) = runner.send(Offer { proposals, pods }) {
            offer.proposals.propose();
        }
    }

    /// Waits for an offer. If this future is dropped instead of returning one, the writes are proposed without bindings.
    pub(super) async fn receive(&self, cluster: &str) -> Option<Offer> {
        let (sender, offered) = oneshot::channel();
        self.0.lock().insert(cluster.to_owned(), sender);
        let _waiting = WaitGuard { offers: self, cluster };

        offered.await.ok()
    }

    #[cfg(test)]
    pub(super) fn is_awaited(&self, cluster: &str) -> bool {
        self.0.lock().contains_key(cluster)
    }
}

/// Removes a runner from [`Offers`] when it stops waiting.
struct WaitGuard<'a> {
    offers: &'a Offers,
    cluster: &'a str,
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        self.offers.0.lock().remove(self.cluster);
    }
}

/// Returns the Pods that `proposals` create. Returns `None` if there are none or too many, or if another Pod is changed,
/// because a decision has to see that change.
fn find_new_pods(proposals: &Proposals) -> Option<Vec<(Key, Put)>> {
    let mut pods = Vec::new();
    for txn in proposals.list_txns() {
        for Op { kind } in &txn.ops {
            let (key, put) = match kind.as_ref()? {
                op::Kind::Put(put) => (&put.key, Some(put)),
                op::Kind::Delete(delete) => (&delete.key, None),
                op::Kind::DeleteRange(_) => return None,
            };
            let key = Key::from_bytes(key.clone()).ok()?;
            let parts = key.parts();
            if (parts.group, parts.resource) != ("", "pods") {
                continue;
            }

            if pods.len() == PODS_MAX || !txn.compares.contains(&Compare::absent(&key)) {
                return None;
            }
            pods.push((key, put?.clone()));
        }
    }

    let bytes: usize = pods.iter().map(|(_, put)| put.value.len()).sum();
    (!pods.is_empty() && bytes <= BYTES_MAX).then_some(pods)
}

/// A Pod that is not stored yet.
struct NewPod<'a> {
    pod: Pod,
    put: &'a Put,
    /// The record that `put` will write, but without its revision.
    record: Record,
}

impl<'a> NewPod<'a> {
    fn read((key, put): &'a (Key, Put)) -> Option<Self> {
        let record = Record { value: put.value.clone(), sealed: put.sealed.clone(), ..Record::default() };
        let pod = Pod::read(key, &record).ok()?;
        Some(Self { pod, put, record })
    }
}

impl Runner {
    /// Proposes the writes of an offer together with the bindings of its Pods, and waits for the outcome of those.
    pub(super) async fn bind_new_pods(&mut self, offer: Offer, changes: &mut Changes) -> Result<(), RunnerError> {
        let Offer { mut proposals, pods } = offer;

        // The snapshot must have the changes that the controllers have acted on, such as the deletion of a Pod.
        let head = changes.head();
        if let Some(batch) = changes.next().now_or_never() {
            self.follow(&batch?);
        }
        self.reached = self.reached.max(changes.position());

        // A Pod that is due in the queue goes first.
        let has_due_pods = !self.queue.is_quiet() || self.queue.next_due().is_some_and(|due| due <= Instant::now());
        if has_due_pods || self.reached < head || !self.is_current() || self.leader != Some(proposals.leader()) {
            proposals.propose();
            return Ok(());
        }

        let reviewer = (self.shared.reviewers)(&self.cluster)?;
        let attempt = SchedulingAttempt::new(reviewer, Timestamp(self.shared.replica.wall_ms()));
        let (batch, bindings) = self.decide_new_pods(&pods, &attempt);
        if bindings.is_empty() {
            proposals.propose();
            return Ok(());
        }

        let (txn, subjects) = batch.finish();
        let outcome = proposals.add(txn.by(USER));
        proposals.propose();

        let Some(failed) = self.failed_compare(outcome.await)? else {
            self.shared.metrics.bound_new.inc_by(bindings.len() as u64);
            self.settle_bindings(bindings, None);
            return Ok(());
        };

        // A Pod that was not created is no conflict.
        if matches!(subjects.get(failed), Some(CompareSubject::Shared(_))) {
            self.shared.metrics.rejected.inc();
        }
        Ok(())
    }

    /// Decides the Pods in the order of the queue, up to the first that needs more than a binding. Each decision sees those
    /// before it, and the snapshot is left as it was.
    fn decide_new_pods(&mut self, pods: &[(Key, Put)], attempt: &SchedulingAttempt) -> (Batch, Vec<Binding>) {
        let begun = Instant::now();
        let mut pods: Vec<NewPod<'_>> = pods.iter().filter_map(NewPod::read).collect();
        pods.sort_by_key(|new| Reverse(new.pod.priority));

        let mut batch = Batch::default();
        let mut bindings = Vec::new();
        for NewPod { pod, put, record } in pods {
            let Some(binding) = self.decide_new_pod(pod, attempt) else { break };
            let key = &binding.pod.key;

            batch.compare_new_pod(key, put);
            if !batch.add(&binding, &self.snapshot, &|_| Some(record.clone()), attempt.now) {
                break;
            }
            self.snapshot.put_pod(key, binding.to_bound_pod());
            bindings.push(binding);

            if begun.elapsed() > YIELD_AFTER {
                break;
            }
        }

        for binding in &bindings {
            self.snapshot.remove_pod(&binding.pod.key);
        }
        (batch, bindings)
    }

    /// Returns the binding of a Pod, unless no node takes it, or it needs a review, a volume or the deletion of another Pod.
    fn decide_new_pod(&mut self, pod: Pod, attempt: &SchedulingAttempt) -> Option<Binding> {
        let is_plain = pod.is_waiting() && pod.replaces.is_none() && !attempt.reviews_binding(&pod.key);
        if !is_plain || self.snapshot.pod(&pod.key).is_some() {
            return None;
        }

        self.shared.metrics.decisions.inc();
        let (node, gpus) = self.refusals.decide(&self.snapshot, &pod).ok()?;
        let index = pod.replica_index.is_none().then(|| self.snapshot.free_index(&pod));
        let binding = Binding { pod, node, gpus, index, metadata: Value::Null };
        self.choose_volumes(&binding).is_empty().then_some(binding)
    }
}
