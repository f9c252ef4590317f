//! StatefulSets: one Pod for each ordinal, with a name and claims of its own. Pods are created, updated and deleted in
//! the order of their ordinals, or in parallel.
//!
//! The name of a Pod is made from its ordinal, so that two can never exist for one ordinal, even if the Raft leader
//! changes. On a node that sends no heartbeats a Pod may still run, so the controller in `termination.rs` keeps the Pod
//! until the node returns, is deleted, or gets the taint `out-of-service`.
//!
//! An ordinal and its Pod are *wanted* if the spec asks for them, and *surplus* otherwise. A Pod is *down* if it is not
//! available or is being deleted.
//!
//! A *plan* is the writes of one reconcile. It is committed only if the objects that it *relies on* are unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use quilt_proto::Key;
use quilt_values::int_or_string::RollingBounds;
use quilt_values::stored::StoredObject;
use quilt_values::timestamp::Timestamp;
use quilt_values::{field, names};
use serde_json::{Value, json};

use crate::cache::object::{Object, Phase};
use crate::plan::admission::Report;
use crate::plan::deletion::delete_pod;
use crate::plan::pods::{self, Readiness};
use crate::plan::{EventType, ObjectReference, Plan};
use crate::reconcile::node::readiness::is_in_doubt;
use crate::reconcile::replicaset::note_refused_plan;
use crate::reconcile::revision::Revision;
use crate::reconcile::set::{self, Set};
use crate::reconcile::statefulset_claims::{Claims, OwnerChange, Supply};
use crate::typed::{self, Loaded, WholeObject, kind};
use crate::view::{LoadError, ReconcileContext, View};

/// Label of a Pod with the name of its revision.
const REVISION: &str = "controller-revision-hash";
/// Label of a revision with the hash in its name.
const REVISION_HASH: &str = "controller.kubernetes.io/hash";
const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
const POD_INDEX: &str = "apps.kubernetes.io/pod-index";
/// The maximum number of available Pods that a plan relies on.
const RELIES_ON_MAX: usize = 1000;
/// The time after which the deletion of a wanted Pod is tried again, if it was held back because the Pod still owns a
/// claim.
const RETRY_SECS: u64 = 10;
/// The maximum number of ordinals in one of the batches in which a set with the policy `Parallel` handles its Pods.
const BATCH_MAX: i64 = 500;

/// The ordinals and the strategy that the spec asks for.
struct DesiredPods {
    ordinals: Range<i64>,
    /// The first ordinal that gets the newest template in a rolling update.
    partition: i64,
    /// Outdated Pods are replaced only once a client deletes them.
    on_delete: bool,
    /// Each Pod waits for the Pods with lower ordinals.
    ordered: bool,
    max_unavailable: Option<i64>,
    min_ready_secs: u64,
}

impl DesiredPods {
    fn from_spec(set: typed::StatefulSet<'_>) -> Self {
        let replicas = set.replicas().unwrap_or(1).max(0);
        let start = set.ordinals_start().unwrap_or_default().max(0);
        let end = start.saturating_add(replicas);
        let max_unavailable = set.max_unavailable();
        Self {
            ordinals: start..end,
            partition: start.saturating_add(set.partition().unwrap_or_default().max(0)).min(end),
            on_delete: set.update_strategy_type() == "OnDelete",
            ordered: set.pod_management_policy() != "Parallel",
            max_unavailable: max_unavailable
                .map(|bound| RollingBounds::new(None, Some(bound), replicas).max_unavailable),
            min_ready_secs: u64::try_from(set.min_ready_seconds().unwrap_or_default().max(0)).unwrap_or_default(),
        }
    }

    const fn replicas(&self) -> i64 {
        self.ordinals.end - self.ordinals.start
    }

    /// Returns the ordinal after the batch that has `ordinal`. Kubernetes handles the Pods of a parallel set in batches of
    /// 1, 2, 4 and so on, and begins no further batch after a failure.
    fn find_end_of_batch(&self, ordinal: i64) -> i64 {
        let position = ordinal - self.ordinals.start;
        let end = (2_i64 << (position + 1).ilog2()) - 1;
        (self.ordinals.start + end.min(position + BATCH_MAX)).min(self.ordinals.end)
    }
}

/// The outcome of one ordinal, and its consequence for the next ordinals.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Done,
    /// The next ordinals of an ordered set wait.
    Waiting,
    /// A write was not possible, and all later work waits.
    Failed,
}

/// One Pod of the set.
struct Member {
    pod: Arc<Object>,
    readiness: Readiness,
}

impl Member {
    fn is_terminating(&self) -> bool {
        self.pod.deletion.is_some()
    }

    /// Whether the Pod is available and not being deleted.
    fn is_up(&self) -> bool {
        self.readiness.is_available && !self.is_terminating()
    }

    fn has(&self, revision: &Revision) -> bool {
        self.pod.labels.get(REVISION).is_some_and(|name| name == revision.name())
    }
}

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let may_own = |pod: &Object| ordinal(key.parts().name, pod.name()).is_some();
    let set = Set::<kind::StatefulSet>::load(&mut plan, view, key, REVISION_HASH, may_own, context)?;
    let Some(Set { loaded: set, owner, reference, pods, history }) = set else { return Ok(plan) };
    let Some(newest) = history.newest() else { return Ok(plan) };
    let current = history.get(set.fields().status_current_revision()).unwrap_or(newest);

    let desired = DesiredPods::from_spec(set.fields());
    let members = list_members(&mut plan, view, &set, pods, desired.min_ready_secs, context.now);
    let mut live: BTreeSet<String> =
        members.values().filter_map(|member| member.pod.labels.get(REVISION).cloned()).collect();
    live.extend([current.name().to_owned(), newest.name().to_owned()]);

    let mut status = build_status(set.fields(), &desired, &members, current, newest, history.collisions);
    if set::is_ending(view, &set) {
        // Keep `currentRevision`. The set's revisions may be deleted already, and that must not look like a completed
        // update.
        field::keep(&mut status, set.fields().status().unwrap_or(&Value::Null), &["currentRevision"]);
        set::write_status(&mut plan, set, status);
        return Ok(plan);
    }

    // Without `rollingUpdate` there is no partition. The update has then reached the ordinal that follows the Pods
    // which still have the current revision.
    let first_updated = if desired.on_delete || set.fields().partition().is_some() {
        desired.partition
    } else {
        let outdated = members.values().filter(|member| member.has(current) && !member.is_terminating());
        desired.ordinals.start.saturating_add(i64::try_from(outdated.count()).unwrap_or(i64::MAX))
    };

    let mut reconciler = StatefulSetReconciler {
        first_updated,
        written: BTreeSet::new(),
        view,
        set: &set,
        claims: Claims::new(view, &set, &owner, &reference),
        owner: &owner,
        reference: &reference,
        desired,
        current,
        newest,
        members,
        plan: &mut plan,
    };
    reconciler.run(context)?;
    note_refused_plan(&mut status, view, &plan, context.now);

    let is_live = |revision: &Revision| live.contains(revision.name());
    history.delete_unused(&mut plan, view, set::read_history_limit(&set), is_live, context.now)?;
    set::write_status(&mut plan, set, status);
    Ok(plan)
}

/// Returns the ordinal in the name of a Pod of `set`.
fn ordinal(set: &str, pod: &str) -> Option<i64> {
    let digits = pod.strip_prefix(set)?.strip_prefix('-')?;
    let ordinal = digits.parse::<i64>().ok()?;
    // Only the spelling that the set itself would give counts, so `01` is no ordinal.
    (ordinal >= 0 && ordinal.to_string() == digits).then_some(ordinal)
}

fn list_members(
    plan: &mut Plan,
    view: &View<'_>,
    set: &StoredObject,
    claimed: Vec<Arc<Object>>,
    min_ready_secs: u64,
    now: Timestamp,
) -> BTreeMap<i64, Member> {
    let mut members = BTreeMap::new();
    for pod in claimed {
        let Some(ordinal) = ordinal(set.name(), pod.name()) else { continue };
        let readiness = pods::readiness(plan, view, &pod, min_ready_secs, now);
        members.insert(ordinal, Member { pod, readiness });
    }
    members
}

/// Creates, updates and deletes the Pods of one StatefulSet.
struct StatefulSetReconciler<'a, 'v> {
    view: &'a View<'v>,
    set: &'a Loaded<kind::StatefulSet>,
    owner: &'a Value,
    reference: &'a ObjectReference,
    claims: Claims<'a, 'v>,
    desired: DesiredPods,
    /// The revision that all Pods had after the last complete update.
    current: &'a Revision,
    newest: &'a Revision,
    /// The first ordinal whose new Pod gets the newest revision.
    first_updated: i64,
    /// The Pods that the plan changes or deletes.
    written: BTreeSet<Key>,
    /// The set's Pods, by ordinal.
    members: BTreeMap<i64, Member>,
    plan: &'a mut Plan,
}

impl StatefulSetReconciler<'_, '_> {
    fn run(&mut self, context: &mut ReconcileContext) -> Result<(), LoadError> {
        // Create no Pods if the revision's name is not a valid label value, because each Pod has that name as a label.
        // This happens if the set's name is too long.
        if let Some(problem) = names::label_value(self.newest.name()).first() {
            let message = format!("create Pods in StatefulSet {} failed error: {problem}", self.set.name());
            self.plan.record_event(self.reference.clone(), EventType::Warning, "FailedCreate", message);
            return Ok(());
        }

        let writes_before = self.plan.writes.len();
        let blocked = self.keep_claims(context.now)?;
        if self.plan.writes.len() > writes_before {
            // Store the changed claims in a plan of their own, so that they are not held up if the creation of Pods has
            // to wait.
            self.plan.more = true;
            return Ok(());
        }

        if !self.fill(blocked, context)? || !self.shrink(context)? || self.desired.on_delete {
            return Ok(());
        }

        let written_before = self.written.len();
        match self.desired.max_unavailable {
            Some(max_unavailable) => self.update_several_pods(max_unavailable, context)?,
            None => self.update_next_pod(context)?,
        }

        // Make the deletions of an update conditional on the Pods that it counted as available being unchanged.
        if self.written.len() > written_before {
            let up = self.members.values().filter(|member| member.is_up() && !self.written.contains(&member.pod.key));
            for member in up.take(RELIES_ON_MAX) {
                self.plan.rely_on(&member.pod.key, member.pod.revision);
            }
        }
        Ok(())
    }

    /// Sets the owners of the claims of all wanted Pods, in whatever state these Pods are. A Pod that was surplus for a
    /// while may still own its claims, which would then be deleted with it. Returns the first ordinal for which
    /// admission refuses the change.
    fn keep_claims(&mut self, now: Timestamp) -> Result<Option<i64>, LoadError> {
        // Report an added owner in an Event only if the spec is new, since the retention policy may have changed then.
        // Otherwise, giving a claim its first owner is a part of creating the claim.
        let set = self.set.fields();
        let is_spec_new = set.status_observed_generation() != typed::Metadata(set.json()).generation();

        let mut blocked = None;
        for (ordinal, member) in self.members.range(self.desired.ordinals.clone()) {
            if self.plan.is_full() {
                break;
            }
            let has_started = member.pod.pod().is_some_and(|facts| facts.phase != Phase::Pending);
            match self.claims.set_owners(self.plan, *ordinal, &member.pod, true, now)? {
                OwnerChange::Replaced if has_started => UPDATE.report(self.plan, self.reference, &member.pod, None),
                OwnerChange::Added if is_spec_new && has_started => {
                    UPDATE.report(self.plan, self.reference, &member.pod, None);
                }
                OwnerChange::Refused(why) => {
                    UPDATE.report(self.plan, self.reference, &member.pod, Some(&why));
                    blocked.get_or_insert(*ordinal);
                }
                _ => {}
            }
        }
        Ok(blocked)
    }

    /// Creates missing Pods and replaces those that have ended. `blocked` is the first ordinal whose claims could not
    /// be updated. Returns whether Pods may be deleted now.
    fn fill(&mut self, blocked: Option<i64>, context: &mut ReconcileContext) -> Result<bool, LoadError> {
        let mut has_failed = false;
        let mut ordinals = self.desired.ordinals.clone();
        while let Some(ordinal) = ordinals.next() {
            if self.plan.is_full() || set::is_barred(self.plan, self.view) {
                return Ok(false);
            }

            let progress = self.fill_ordinal(ordinal, context)?;
            if progress == Progress::Failed || blocked == Some(ordinal) {
                has_failed = true;
                ordinals.end = ordinals.end.min(self.desired.find_end_of_batch(ordinal));
            }
            if self.desired.ordered && (has_failed || progress == Progress::Waiting) {
                return Ok(false);
            }
        }
        Ok(!has_failed)
    }

    fn fill_ordinal(&mut self, ordinal: i64, context: &mut ReconcileContext) -> Result<Progress, LoadError> {
        let Some(member) = self.members.get(&ordinal) else { return self.create(ordinal, context) };
        let pod = Arc::clone(&member.pod);
        if member.is_terminating() {
            return Ok(Progress::Waiting);
        }

        if pod.is_finished_pod() {
            return self.delete(&pod, context);
        }

        let is_unbound = pod.pod().is_some_and(|facts| facts.node.is_empty());
        if is_unbound && self.claims.create(self.plan, ordinal, pod.name(), context)? == Supply::Lacking {
            return Ok(Progress::Failed);
        }

        if self.desired.ordered && !member.is_up() {
            return Ok(Progress::Waiting);
        }
        self.identify(&pod, ordinal, context.now)
    }

    /// Deletes the surplus Pods, from the highest ordinal down. Returns whether an update may go on.
    fn shrink(&mut self, context: &ReconcileContext) -> Result<bool, LoadError> {
        let mut surplus = Vec::new();
        let mut lowest_down = None;
        for (ordinal, member) in
            self.members.iter().rev().filter(|(ordinal, _)| !self.desired.ordinals.contains(ordinal))
        {
            // Set the owners of the claims before deleting the Pod. With the retention policy `whenScaled: Delete`,
            // garbage collection deletes the claims together with the Pod, but only if the Pod has become their owner.
            let change = self.claims.set_owners(self.plan, *ordinal, &member.pod, false, context.now)?;
            if matches!(change, OwnerChange::Postponed | OwnerChange::Refused(_)) {
                return Ok(false);
            }
            if !member.is_up() {
                lowest_down = Some(*ordinal);
            }
            surplus.push(*ordinal);
        }

        // Delete nothing until the webhooks have answered about the claims, so that no webhook is asked about a
        // deletion that a refusal may yet rule out.
        if self.plan.lacks_answers() {
            return Ok(false);
        }

        for ordinal in surplus {
            let Some(member) = self.members.get(&ordinal) else { continue };
            let waits = !member.readiness.is_available && lowest_down != Some(ordinal);
            if self.plan.is_full() || (self.desired.ordered && waits) {
                return Ok(false);
            }

            let pod = Arc::clone(&member.pod);
            if self.delete(&pod, context)? == Progress::Failed || self.desired.ordered {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Deletes the outdated Pod with the highest ordinal, once all Pods above it are available.
    fn update_next_pod(&mut self, context: &ReconcileContext) -> Result<(), LoadError> {
        for ordinal in (self.desired.partition..self.desired.ordinals.end).rev() {
            let Some(member) = self.members.get(&ordinal) else { break };
            if !member.has(self.newest) {
                let pod = Arc::clone(&member.pod);
                self.delete(&pod, context)?;
                break;
            }
            if !member.is_up() {
                break;
            }
        }
        Ok(())
    }

    /// Deletes outdated Pods, from the highest ordinal down to the partition, so that no more than `max_unavailable`
    /// are down. An outdated Pod that is down already is replaced even if that limit is reached, or an update could
    /// never repair a broken set.
    fn update_several_pods(&mut self, max_unavailable: i64, context: &ReconcileContext) -> Result<(), LoadError> {
        let count = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        let all = || self.members.range(self.desired.ordinals.clone()).map(|(_, member)| member);
        let updated =
            || self.members.range(self.desired.partition..self.desired.ordinals.end).map(|(_, member)| member);
        let down = self.desired.replicas() - count(all().filter(|member| member.is_up()).count());
        let outdated: Vec<(Arc<Object>, Readiness)> = updated()
            .rev()
            .filter(|member| !member.has(self.newest) && !member.is_terminating())
            .map(|member| (Arc::clone(&member.pod), member.readiness))
            .collect();
        let complete = count(updated().filter(|member| member.has(self.newest) && member.is_up()).count());
        let being_replaced = self.desired.ordinals.end - self.desired.partition - count(outdated.len()) - complete;

        let mut replaceable = max_unavailable - being_replaced;
        let mut stoppable = max_unavailable - down;

        for (pod, readiness) in outdated {
            if replaceable <= 0 || self.plan.is_full() {
                break;
            }

            let is_up = readiness.is_available;
            if stoppable <= 0 && (is_up || is_in_doubt(self.view, &pod, readiness)?) {
                continue;
            }
            stoppable -= i64::from(is_up);
            replaceable -= 1;
            if self.delete(&pod, context)? == Progress::Failed {
                break;
            }
        }
        Ok(())
    }

    fn delete(&mut self, pod: &Object, context: &ReconcileContext) -> Result<Progress, LoadError> {
        if pod.deletion.is_some() || self.written.contains(&pod.key) {
            return Ok(Progress::Waiting);
        }

        // Do not delete a wanted Pod that still owns a claim. Admission may have refused the write by which
        // `keep_claims` resets the owners of the claims.
        let wanted = ordinal(self.set.name(), pod.name()).filter(|ordinal| self.desired.ordinals.contains(ordinal));
        if wanted.is_some_and(|ordinal| self.claims.is_any_owned_by(ordinal, pod)) {
            DELETE.report(self.plan, self.reference, pod, Some("it owns a claim that would be deleted with it"));
            self.plan.requeue(context.now.plus_secs(RETRY_SECS));
            return Ok(Progress::Failed);
        }

        let writes_before = self.plan.writes.len();
        if let Some(refusal) = delete_pod(self.plan, self.view, pod, context.now)? {
            DELETE.report(self.plan, self.reference, pod, Some(&refusal.message));
            return Ok(Progress::Failed);
        }

        if self.plan.writes.len() > writes_before {
            DELETE.report(self.plan, self.reference, pod, None);
            self.written.insert(pod.key.clone());
        }
        Ok(Progress::Waiting)
    }

    /// Creates the Pod of an ordinal, unless an earlier Pod or claim still has a name that it needs.
    fn create(&mut self, ordinal: i64, context: &mut ReconcileContext) -> Result<Progress, LoadError> {
        let namespace = self.set.namespace();
        let name = format!("{}-{ordinal}", self.set.name());
        let Some(key) = self.view.cluster.key("", "pods", namespace, &name) else { return Ok(Progress::Failed) };

        match self.claims.create(self.plan, ordinal, &name, context)? {
            Supply::Complete if self.view.cluster.get(&key).is_none() => {}
            Supply::Stale => return Ok(Progress::Waiting),
            Supply::Complete | Supply::Lacking => return Ok(Progress::Failed),
        }

        let keeps_current = !self.desired.on_delete && ordinal < self.first_updated;
        let revision = if keeps_current { self.current } else { self.newest };
        let mut template = revision.template().clone();
        for (label, value) in identity(&name, ordinal) {
            field::set(&mut template, &["metadata", "labels", label], value);
        }
        field::set(&mut template, &["metadata", "labels", REVISION], revision.name());
        field::set(&mut template, &["spec", "hostname"], name.as_str());
        let service = self.set.fields().service_name();
        if !service.is_empty() {
            field::set(&mut template, &["spec", "subdomain"], service);
        }
        self.claims.mount(&mut template, ordinal);

        let pod = pods::from_template(&template, namespace, &name, self.owner, context);
        let of_set = format!("create Pod {name} in StatefulSet {}", self.set.name());
        let refused = format!("{of_set} failed error: ");
        let report = Report { owner: self.reference, created: format!("{of_set} successful"), refused: &refused };
        let is_created =
            set::try_despite_refusal(self.plan, |plan| plan.admit(self.view, key, pod, context.now, report))?;
        Ok(if is_created { Progress::Waiting } else { Progress::Failed })
    }

    /// Restores the labels that say which Pod of the set it is.
    fn identify(&mut self, pod: &Object, ordinal: i64, now: Timestamp) -> Result<Progress, LoadError> {
        if pod.labels.get(POD_NAME).is_some_and(|name| name == pod.name()) {
            return Ok(Progress::Done);
        }

        let Some(mut loaded) = self.view.load_if_current(pod)? else { return Ok(Progress::Done) };
        for (label, value) in identity(pod.name(), ordinal) {
            field::set(&mut loaded.value, &["metadata", "labels", label], value);
        }

        let writes_before = self.plan.writes.len();
        let group = self.plan.begin_group();
        self.plan.update(loaded);
        if let Some(refusal) = self.plan.admit_group(group, self.view, now)? {
            UPDATE.report(self.plan, self.reference, pod, Some(&refusal.message));
            return Ok(Progress::Failed);
        }

        // A mutating webhook or policy may have undone the change, in which case the plan has no new write.
        if self.plan.writes.len() > writes_before {
            UPDATE.report(self.plan, self.reference, pod, None);
            self.written.insert(pod.key.clone());
        }
        Ok(Progress::Done)
    }
}

/// An operation of a set on a Pod, with the reasons of its Events.
struct PodOperation {
    verb: &'static str,
    succeeded: &'static str,
    failed: &'static str,
}

const UPDATE: PodOperation = PodOperation { verb: "update", succeeded: "SuccessfulUpdate", failed: "FailedUpdate" };
const DELETE: PodOperation = PodOperation { verb: "delete", succeeded: "SuccessfulDelete", failed: "FailedDelete" };

impl PodOperation {
    fn report(&self, plan: &mut Plan, set: &ObjectReference, pod: &Object, refusal: Option<&str>) {
        let what = format!("{} Pod {} in StatefulSet {}", self.verb, pod.name(), set.name);
        match refusal {
            Some(why) => {
                plan.record_event(set.clone(), EventType::Warning, self.failed, format!("{what} failed error: {why}"));
            }
            None => plan.record_event(set.clone(), EventType::Normal, self.succeeded, format!("{what} successful")),
        }
    }
}

/// Returns the labels that say which Pod of its set a Pod is.
fn identity(name: &str, ordinal: i64) -> [(&'static str, String); 2] {
    [(POD_NAME, name.to_owned()), (POD_INDEX, ordinal.to_string())]
}

fn build_status(
    set: typed::StatefulSet<'_>,
    desired: &DesiredPods,
    members: &BTreeMap<i64, Member>,
    current: &Revision,
    newest: &Revision,
    collisions: i64,
) -> Value {
    let count = |counts: &dyn Fn(&Member) -> bool| {
        i64::try_from(members.values().filter(|member| counts(member)).count()).unwrap_or(i64::MAX)
    };
    let replicas = count(&|_| true);
    let ready = count(&|member| member.readiness.is_ready);
    let count_with = |revision: &Revision| count(&|member| member.has(revision) && !member.is_terminating());
    let updated = count_with(newest);
    // The update is complete: the newest revision becomes the current one.
    let is_complete = !desired.on_delete && [replicas, ready, updated].iter().all(|count| *count == desired.replicas());
    let current = if is_complete { newest } else { current };

    let mut status = json!({
        "replicas": replicas, "availableReplicas": count(&|member| member.readiness.is_available),
        "currentRevision": current.name(), "updateRevision": newest.name(), "collisionCount": collisions,
    });

    for (name, count) in
        [("readyReplicas", ready), ("currentReplicas", count_with(current)), ("updatedReplicas", updated)]
    {
        field::set_or_remove(&mut status, &[name], (count > 0).then(|| json!(count)));
    }
    field::set_or_remove(&mut status, &["observedGeneration"], typed::Metadata(set.json()).generation_json().cloned());
    field::keep(&mut status, set.status().unwrap_or(&Value::Null), &["conditions"]);
    status
}
