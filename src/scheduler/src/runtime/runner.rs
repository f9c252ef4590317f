//! [`Runner`] is the scheduler of one cluster.
//!
//! On every replica it watches the store to keep the queue of pending Pods and the *snapshot* current. The snapshot is
//! an in-memory copy of the objects that matter for scheduling. On the leader it also runs *turns*, each of which
//! decides some Pods and writes the decisions.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quilt_proto::{Event, Key, KeyError, KeyPrefix, Record, Revision, Txn};
use quilt_raft::{Batch, Changes, ClusterRunner, Decision, LeaderId, ProposeError, Replica, RunnerError, RunnerInbox};
use quilt_values::event::{EventType, ObjectReference, PendingEvent, Recorder};
use quilt_values::labels::Labels;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::Instant;

use crate::bind::Binding;
use crate::node::Node;
use crate::pod::Pod;
use crate::preempt::Preemptor;
use crate::refusals::{Refusals, same_demands};
use crate::runtime::attempts::Attempts;
use crate::runtime::explanations::Explanations;
use crate::runtime::metrics::PendingPods;
use crate::runtime::new_pods::Offers;
use crate::runtime::queue::Queue;
use crate::runtime::turn::Assumed;
use crate::runtime::{Metrics, QUESTIONS_MAX, Question, Reviewers};
use crate::snapshot::Snapshot;

pub(super) const READ_DEADLINE: Duration = Duration::from_secs(5);
pub(super) const BUDGET_EXCEEDED: &str = "BudgetExceeded";
/// The user that the history of changes records for the scheduler's writes.
pub(super) const USER: &str = "system:controller:scheduler";
const STORAGE: &str = "storage.k8s.io";
/// The API groups and resources of which the snapshot consists, in the order in which they are listed.
const KINDS: [(&str, &str); 11] = [
    ("apps", "replicasets"),
    ("policy", "poddisruptionbudgets"),
    ("", "namespaces"),
    (STORAGE, "storageclasses"),
    (STORAGE, "csidrivers"),
    (STORAGE, "csinodes"),
    (STORAGE, "csistoragecapacities"),
    ("", "persistentvolumes"),
    ("", "persistentvolumeclaims"),
    ("", "nodes"),
    ("", "pods"),
];

/// The handles that the runners of all clusters share.
#[derive(Clone)]
pub(super) struct Shared {
    pub(super) replica: Replica,
    pub(super) metrics: Arc<Metrics>,
    pub(super) reviewers: Reviewers,
    pub(super) offers: Arc<Offers>,
}

pub(super) struct Runner {
    pub(super) shared: Shared,
    /// `None` on a follower.
    pub(super) leader: Option<LeaderId>,
    pub(super) inbox: RunnerInbox<Question>,
    questions: Vec<Question>,
    pub(super) cluster: String,
    pub(super) snapshot: Snapshot,
    pub(super) assumed: Assumed,
    pub(super) refusals: Refusals,
    pub(super) preemptor: Preemptor,
    pub(super) explanations: Explanations,
    pub(super) attempts: Attempts,
    /// The Pods that wait for their volumes, or for the review of their binding.
    pub(super) held: HashMap<Key, Binding>,
    /// Whether a Pod is pending because of its affinity or spread constraints, so that binding other Pods may help it.
    pub(super) waits_for_others: bool,
    /// Every change up to this revision is in the snapshot.
    pub(super) reached: Revision,
    pub(super) queue: Queue,
    recorder: Recorder,
    /// Records Events about writes that were refused because the tenant has used up its storage budget. The store
    /// accepts such Events beyond that budget, but only in a transaction of their own.
    budget_recorder: Recorder,
    /// The write of Events that is in flight.
    writing_events: Option<BoxFuture<'static, Result<(), ProposeError>>>,
}

impl ClusterRunner for Runner {
    type Message = Question;

    fn list_prefixes(cluster: &str) -> Result<Vec<KeyPrefix>, KeyError> {
        KINDS.into_iter().map(|(group, resource)| KeyPrefix::resource(cluster, group, resource)).collect()
    }

    fn is_woken_by(key: &Key) -> bool {
        is_listed(key)
    }

    fn add_record(&mut self, key: &Key, record: &Record) {
        self.put(key, record);
        self.inbox.cache_size.replace(None, Some(record));
    }

    fn follow(&mut self, batch: &Batch) {
        for event in &batch.events {
            self.apply_event(event);
        }
        self.reached = self.reached.max(batch.upto);
    }

    fn has_timed_objects(&self) -> bool {
        self.snapshot.pods().next().is_some()
    }

    async fn lead(&mut self, leader: LeaderId, changes: &mut Changes) -> Result<(), RunnerError> {
        if self.leader.is_some() {
            // Reset the state, because an error has ended the last turn, and the snapshot may still show decisions that
            // were assumed but never written.
            self.stand_down()?;
        }

        self.leader = Some(leader);
        let mut pending = PendingPods::new(&self.shared.metrics);

        loop {
            self.reached = self.reached.max(changes.position());
            // Nothing is decided on a snapshot that lacks the scheduler's last write.
            if self.is_current() {
                self.turn().await?;
                if self.queue.is_quiet() && !self.attempts.has_reviews() {
                    self.inbox.run_requests.answer(self.reached);
                }
                self.answer_questions();
            }

            pending.set(self.queue.count_pods());
            self.write_events();

            let events_due = self.events_due();
            let has_room = self.attempts.count_room() > 0;
            let ready = has_room && self.is_current() && !self.queue.is_quiet();
            let due = if ready {
                Some(Instant::now())
            } else if has_room {
                self.queue.next_due()
            } else {
                None
            };
            let wake = [due, events_due].into_iter().flatten().min();

            let is_awaited = self.inbox.run_requests.is_waiting() || !self.questions.is_empty();
            let is_busy = wake.is_some() || self.writing_events.is_some() || is_awaited;
            if changes.is_idle() && !is_busy && !self.has_timed_objects() {
                return Ok(());
            }

            tokio::select! {
                biased;
                Some(offer) = self.shared.offers.receive(&self.cluster), if self.queue.is_quiet() => {
                    self.bind_new_pods(offer, changes).await?;
                }
                pods = self.attempts.receive_answers(), if self.attempts.has_reviews() => self.queue_again(&pods),
                batch = changes.next() => self.follow(&batch?),
                written = async { self.writing_events.as_mut().expect("checked").await }, if self.writing_events.is_some() => {
                    self.writing_events = None;
                    // A lost Event is not worth a retry, but the end of the leadership must be noticed.
                    if matches!(written, Err(ProposeError::NotLeader | ProposeError::Stopped)) {
                        return Err(RunnerError::NotLeader);
                    }
                }
                Some(request) = self.inbox.run_requests.recv() => {
                    self.inbox.run_requests.accept(request, changes.head());
                    self.queue.wake_all(Instant::now());
                    self.preemptor.forget();
                }
                Some(question) = self.inbox.messages.recv(), if self.questions.len() < QUESTIONS_MAX => {
                    self.questions.push(question);
                }
                // Consume changes of the record that describes the cluster in the store. A change that stayed unseen
                // would start this runner again after it has stopped for being idle.
                Ok(()) = self.inbox.record.changed() => {}
                () = tokio::task::yield_now(), if ready => {}
                () = tokio::time::sleep_until(wake.unwrap_or_else(Instant::now)), if wake.is_some() => {}
            }
        }
    }

    fn stand_down(&mut self) -> Result<(), RunnerError> {
        self.take_back()?;
        for (key, held) in std::mem::take(&mut self.held) {
            self.snapshot.put_pod(&key, held.pod);
        }

        self.leader = None;
        self.writing_events = None;
        self.waits_for_others = false;
        self.queue = Queue::default();
        self.refusals = Refusals::default();
        self.explanations = Explanations::default();
        self.questions = Vec::new();
        self.recorder = Recorder::new(&self.cluster);
        self.budget_recorder = Recorder::new(&self.cluster);
        self.attempts = Attempts::default();
        self.preemptor.forget();

        for pod in self.snapshot.pods().filter(|pod| pod.is_waiting()) {
            self.queue.push_inherited(&pod.key, pod.priority, pod.created, pod.summary.unschedulable);
        }
        Ok(())
    }

    fn inbox(&mut self) -> &mut RunnerInbox<Question> {
        &mut self.inbox
    }

    fn into_inbox(self) -> RunnerInbox<Question> {
        self.inbox
    }
}

impl Runner {
    pub(super) fn new(shared: Shared, cluster: &str, inbox: RunnerInbox<Question>) -> Self {
        Self {
            shared,
            leader: None,
            inbox,
            questions: Vec::new(),
            cluster: cluster.to_owned(),
            snapshot: Snapshot::default(),
            assumed: Assumed::default(),
            refusals: Refusals::default(),
            preemptor: Preemptor::default(),
            explanations: Explanations::default(),
            attempts: Attempts::default(),
            held: HashMap::new(),
            waits_for_others: false,
            reached: Revision::ZERO,
            queue: Queue::default(),
            recorder: Recorder::new(cluster),
            budget_recorder: Recorder::new(cluster),
            writing_events: None,
        }
    }

    /// Whether the snapshot has the scheduler's last write, and all changes from before the last request to schedule
    /// all pending Pods at once (`Scheduler::schedule_now`).
    pub(super) fn is_current(&self) -> bool {
        self.inbox.run_requests.is_reached(self.reached)
    }

    /// Answers the *questions*, which are requests to read the snapshot, whose revision the snapshot has reached.
    fn answer_questions(&mut self) {
        let Self { questions, snapshot, reached, .. } = self;
        for question in questions.extract_if(.., |question| question.revision <= *reached) {
            (question.answer)(snapshot);
        }
    }

    /// Proposes a transaction under the present leadership.
    pub(super) fn propose_local(&self, txn: Txn) -> impl Future<Output = Result<Decision, ProposeError>> + use<> {
        let replica = self.shared.replica.clone();
        let leader = self.leader;
        async move { replica.propose_local(leader.ok_or(ProposeError::NotLeader)?, txn.by(USER)).await }
    }

    fn apply_event(&mut self, event: &Event) {
        if is_listed(&event.key) {
            self.inbox.cache_size.replace(event.previous.as_deref(), event.record.as_deref());
        }
        match &event.record {
            Some(record) => self.put(&event.key, record),
            None => self.remove(&event.key, event.previous.as_deref()),
        }
    }

    /// Adds a new version of an object to the snapshot, and wakes the pending Pods that it may help.
    fn put(&mut self, key: &Key, record: &Record) {
        let parts = key.parts();
        match (parts.group, parts.resource) {
            ("", "pods") => match Pod::read_with(key, record, |owner| self.snapshot.similar_pod(key, owner)) {
                Ok(pod) => self.put_pod(key, pod),
                Err(error) => tracing::error!(?key, %error, "corrupt object"),
            },
            ("", "nodes") => match Node::read(key, record) {
                Ok(node) => {
                    // Wake pending Pods only if the node offers something else now. Most changes of a node are status
                    // reports that make no difference to them.
                    if !self.snapshot.node(&node.name).is_some_and(|known| known.offers_the_same(&node)) {
                        self.wake();
                    }
                    self.snapshot.put_node(node);
                }
                Err(error) => tracing::error!(?key, %error, "corrupt object"),
            },
            ("", "namespaces") => match serde_json::from_slice::<NamespaceRaw>(&record.value) {
                Ok(namespace) => {
                    self.wake_if(|snapshot| snapshot.put_namespace(parts.name, namespace.metadata.labels));
                }
                Err(error) => tracing::error!(?key, %error, "corrupt object"),
            },
            ("", "persistentvolumeclaims" | "persistentvolumes") | (STORAGE, _) if is_listed(key) => {
                match serde_json::from_slice::<Value>(&record.value) {
                    Ok(object) => self.wake_if(|snapshot| snapshot.put_storage(key, Some(&object))),
                    Err(error) => tracing::error!(?key, %error, "corrupt object"),
                }
            }
            ("apps", "replicasets") => match serde_json::from_slice::<SetRaw>(&record.value) {
                Ok(set) => {
                    let owners = set.metadata.owner_references.unwrap_or_default();
                    let owner = owners.iter().find(|owner| owner.controller == Some(true));
                    let deployment = owner.filter(|owner| owner.kind == "Deployment").map(|owner| owner.uid.as_str());
                    self.snapshot.put_parent(&set.metadata.uid, deployment);
                }
                Err(error) => tracing::error!(?key, %error, "corrupt object"),
            },
            ("policy", "poddisruptionbudgets") => {
                if let Err(error) = self.preemptor.budgets.put(key, record) {
                    tracing::error!(?key, %error, "corrupt object");
                }
            }
            _ => {}
        }
    }

    fn put_pod(&mut self, key: &Key, pod: Pod) {
        match self.held.remove(key) {
            Some(held) if pod.is_waiting() && pod.uid == held.pod.uid => {
                let priority = pod.priority;
                let created = pod.created;
                self.hold(key, Binding { pod, ..held });
                return self.queue.push(key, priority, created);
            }
            Some(_) => self.wake(),
            None => {}
        }

        let known = self.snapshot.pod(key);
        let gives_back = known.is_some_and(|known| may_free_room(known, &pod));
        if pod.is_waiting() {
            // A change of only the condition, which the scheduler has written itself, must not wake the Pod.
            let is_same = |known: &Pod| {
                known.is_waiting() && !gives_back && known.replaces == pod.replaces && same_demands(known, &pod)
            };
            if self.leader.is_none() {
                self.queue.push_inherited(key, pod.priority, pod.created, pod.summary.unschedulable);
            } else if !known.is_some_and(is_same) {
                self.queue.push(key, pod.priority, pod.created);
            }
        } else {
            self.queue.remove(key);
            self.explanations.forget(key);
            self.attempts.forget_pod(key);
        }

        let is_elsewhere = !known.is_some_and(|known| {
            known.node == pod.node && known.terminating == pod.terminating && known.labels == pod.labels
        });
        let helps_others = self.waits_for_others && !pod.node.is_empty() && is_elsewhere;
        self.snapshot.put_pod(key, pod);
        if gives_back || helps_others {
            self.waits_for_others = false;
            self.wake();
        }
    }

    /// Applies a change to the snapshot, and wakes pending Pods if `change` returns true.
    fn wake_if(&mut self, change: impl FnOnce(&mut Snapshot) -> bool) {
        let is_changed = change(&mut self.snapshot);
        if is_changed {
            self.wake();
        }
    }

    /// Wakes the pending Pods, after a change that may help them.
    pub(super) fn wake(&mut self) {
        self.queue.wake(Instant::now());
        self.preemptor.forget();
    }

    fn remove(&mut self, key: &Key, previous: Option<&Record>) {
        let parts = key.parts();
        match (parts.group, parts.resource) {
            ("", "pods") => {
                self.queue.remove(key);
                self.explanations.forget(key);
                self.attempts.forget_pod(key);
                self.held.remove(key);
                let removed = self.snapshot.remove_pod(key);
                if removed.is_some_and(|pod| !pod.node.is_empty() || pod.nomination().is_some()) {
                    self.wake();
                }
            }
            ("", "nodes") => {
                // Wake pending Pods, because the node's topology domain and its Pods no longer count for their affinity
                // and spread rules.
                self.snapshot.remove_node(parts.name);
                self.wake();
            }
            ("", "namespaces") => self.wake_if(|snapshot| snapshot.put_namespace(parts.name, None)),
            ("", "persistentvolumeclaims" | "persistentvolumes") | (STORAGE, _) => {
                self.wake_if(|snapshot| snapshot.put_storage(key, None));
            }
            ("policy", "poddisruptionbudgets") => self.preemptor.budgets.remove(key),
            ("apps", "replicasets") => {
                let previous = previous.and_then(|record| serde_json::from_slice::<SetRaw>(&record.value).ok());
                if let Some(set) = previous {
                    self.snapshot.put_parent(&set.metadata.uid, None);
                }
            }
            _ => {}
        }
    }

    pub(super) fn record_scheduled(&mut self, pod: &Pod, node: &str) {
        let parts = pod.key.parts();
        let message = format!("Successfully assigned {}/{} to {node}", parts.namespace, parts.name);
        self.record_event(pod, EventType::Normal, "Scheduled", message);
    }

    pub(super) fn record_event(&mut self, pod: &Pod, kind: EventType, reason: &'static str, message: String) {
        let parts = pod.key.parts();
        let regarding = ObjectReference::pod(parts.namespace, parts.name, &pod.uid);
        let recorder = if reason == BUDGET_EXCEEDED { &mut self.budget_recorder } else { &mut self.recorder };
        recorder.add("default-scheduler", PendingEvent { regarding, kind, reason, message });
    }

    /// When the next Events are due. `None` while Events are being written or Pods are ready.
    fn events_due(&mut self) -> Option<Instant> {
        let now = self.shared.replica.cluster_time_ms();
        let due = [self.budget_recorder.due_ms(now), self.recorder.due_ms(now)].into_iter().flatten().min()?;
        if self.writing_events.is_some() || !self.queue.is_quiet() {
            return None;
        }
        Some(Instant::now() + Duration::from_millis(due.saturating_sub(now)))
    }

    /// Writes Events in the background, once no Pod in the queue is ready to be scheduled.
    fn write_events(&mut self) {
        let Some(leader) = self.leader else { return };
        if self.writing_events.is_some() || !self.queue.is_quiet() {
            return;
        }

        let replica = self.shared.replica.clone();
        let mut draw = || uuid::Uuid::new_v4().as_u128();
        let now = replica.cluster_time_ms();
        let wall = replica.wall_ms();
        let txn =
            self.budget_recorder.batch(now, wall, &mut draw).or_else(|| self.recorder.batch(now, wall, &mut draw));
        self.writing_events = txn.map(|txn| {
            let writing = async move { replica.propose_background(leader, txn).await };
            let writing: BoxFuture<'static, _> = Box::pin(writing);
            writing
        });
    }
}

/// Whether the snapshot includes objects of this key's resource.
fn is_listed(key: &Key) -> bool {
    let parts = key.parts();
    KINDS.contains(&(parts.group, parts.resource))
}

/// Whether a change of a Pod may make room for other Pods: it has ended, has lost its `nominatedNodeName`, or has other
/// requests or labels.
fn may_free_room(before: &Pod, after: &Pod) -> bool {
    let has_left = before.nomination().is_some_and(|node| after.nomination() != Some(node) && after.node != node);
    let has_changed = !before.node.is_empty()
        && !Arc::ptr_eq(&before.template, &after.template)
        && (before.requests != after.requests || before.labels != after.labels);
    (!before.ended && after.ended) || has_left || has_changed
}

/// The labels of a Namespace.
#[derive(Deserialize)]
struct NamespaceRaw {
    metadata: NamespaceMeta,
}

#[derive(Deserialize)]
struct NamespaceMeta {
    labels: Option<Labels>,
}

/// The fields of a `ReplicaSet` that say which Deployment it belongs to.
#[derive(Deserialize)]
struct SetRaw {
    metadata: SetMeta,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SetMeta {
    #[serde(default)]
    uid: String,
    owner_references: Option<Vec<SetOwner>>,
}

#[derive(Deserialize)]
struct SetOwner {
    #[serde(default)]
    kind: String,
    #[serde(default)]
    uid: String,
    controller: Option<bool>,
}
