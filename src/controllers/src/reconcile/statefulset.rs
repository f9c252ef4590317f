//! StatefulSets: one Pod for each ordinal, with a name and claims of its own. Pods are created, updated and deleted in
//! the order of their ordinals, or in parallel.
//!
//! The name of a Pod is made from its ordinal, so that two can never exist for one ordinal, whichever replica leads.
//! On a node that is silent a Pod may still run, so `termination` keeps it until the node returns or is deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use quilt_proto::Key;
use quilt_values::int_or_string::RollingBounds;
use quilt_values::stored::StoredObject;
use quilt_values::timestamp::Timestamp;
use quilt_values::{field, names};
use serde_json::{Value, json};

use crate::admission::Report;
use crate::deletion::delete_pod;
use crate::object::{Object, Phase};
use crate::plan::{EventType, ObjectReference, Plan};
use crate::pods::{self, Readiness};
use crate::reconcile::replicaset::note_refused_plan;
use crate::reconcile::revision::Revision;
use crate::reconcile::set::{self, Set};
use crate::reconcile::statefulset_claims::Claims;
use crate::typed;
use crate::view::{LoadError, ReconcileContext, View};

/// Label of a Pod with the name of its revision.
const REVISION: &str = "controller-revision-hash";
/// Label of a revision with the hash in its name.
const REVISION_HASH: &str = "controller.kubernetes.io/hash";
const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
const POD_INDEX: &str = "apps.kubernetes.io/pod-index";
/// Most available Pods whose versions a plan relies on.
const RELIES_ON_MAX: usize = 1000;

/// What the spec says.
struct Desired {
    ordinals: Range<i64>,
    /// The first ordinal that gets the newest template in a rolling update.
    partition: i64,
    /// Outdated Pods are replaced only once someone deletes them.
    on_delete: bool,
    /// Each Pod waits for those before it.
    ordered: bool,
    max_unavailable: i64,
    min_ready_secs: u64,
}

impl Desired {
    fn of(set: &Value) -> Self {
        let replicas = typed::StatefulSet(set).replicas().unwrap_or(1).max(0);
        let start = typed::StatefulSet(set).ordinals_start().unwrap_or_default().max(0);
        let end = start.saturating_add(replicas);
        let max_unavailable = typed::StatefulSet(set).max_unavailable();
        Self {
            ordinals: start..end,
            partition: start.saturating_add(typed::StatefulSet(set).partition().unwrap_or_default().max(0)).min(end),
            on_delete: typed::StatefulSet(set).update_strategy_type() == "OnDelete",
            ordered: typed::StatefulSet(set).pod_management_policy() != "Parallel",
            max_unavailable: RollingBounds::new(None, max_unavailable, replicas).max_unavailable,
            min_ready_secs: u64::try_from(typed::StatefulSet(set).min_ready_seconds().unwrap_or_default().max(0))
                .unwrap_or_default(),
        }
    }

    const fn replicas(&self) -> i64 {
        self.ordinals.end - self.ordinals.start
    }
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

    /// Whether it serves, and will go on doing so.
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
    let set = Set::load(&mut plan, view, key, ("StatefulSet", REVISION_HASH), may_own, context)?;
    let Some(Set { loaded: set, owner, reference, pods, history }) = set else { return Ok(plan) };
    let Some(newest) = history.newest() else { return Ok(plan) };
    let current = history.get(typed::StatefulSet(&set.value).status_current_revision()).unwrap_or(newest);

    let desired = Desired::of(&set.value);
    let members = members(&mut plan, view, &set, pods, desired.min_ready_secs, context.now);
    let mut live: BTreeSet<String> =
        members.values().filter_map(|member| member.pod.labels.get(REVISION).cloned()).collect();
    live.extend([current.name().to_owned(), newest.name().to_owned()]);
    let mut status = status(&set.value, &desired, &members, current, newest, history.collisions);
    let mut reconciler = Reconciler {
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
    set::finish(&mut plan, set, history, status, |revision| live.contains(revision.name()));
    Ok(plan)
}

/// The ordinal in the name of a Pod of `set`.
fn ordinal(set: &str, pod: &str) -> Option<i64> {
    let digits = pod.strip_prefix(set)?.strip_prefix('-')?;
    let ordinal = digits.parse::<i64>().ok()?;
    // Only the name that the set itself would give.
    (ordinal >= 0 && ordinal.to_string() == digits).then_some(ordinal)
}

fn members(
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

struct Reconciler<'a, 'v> {
    view: &'a View<'v>,
    set: &'a StoredObject,
    owner: &'a Value,
    reference: &'a ObjectReference,
    claims: Claims<'a, 'v>,
    desired: Desired,
    /// The revision that all Pods had after the last complete update.
    current: &'a Revision,
    newest: &'a Revision,
    /// By ordinal.
    members: BTreeMap<i64, Member>,
    plan: &'a mut Plan,
}

impl Reconciler<'_, '_> {
    fn run(&mut self, context: &mut ReconcileContext) -> Result<(), LoadError> {
        // A longer name leaves no room for the labels of Pods.
        if let Some(problem) = names::label_value(self.newest.name()).first() {
            let message = format!("create Pods in StatefulSet {} failed error: {problem}", self.set.name());
            self.plan.record_event(self.reference.clone(), EventType::Warning, "FailedCreate", message);
            return Ok(());
        }
        if self.keep_claims()? {
            // This is a plan of its own, because one that creates Pods may have to wait.
            self.plan.more = true;
            return Ok(());
        }
        if self.fill(context)? && self.shrink(context)? && !self.desired.on_delete {
            self.update(context)?;
        }
        Ok(())
    }

    /// Sets the owners of the claims of all wanted Pods, in whatever state these are. A Pod that was surplus for a while
    /// would otherwise take its claims with it. Returns whether any claim changes.
    fn keep_claims(&mut self) -> Result<bool, LoadError> {
        let writes_before = self.plan.writes.len();
        for (ordinal, member) in self.members.range(self.desired.ordinals.clone()) {
            self.claims.set_owners(self.plan, *ordinal, &member.pod, true)?;
        }
        Ok(self.plan.writes.len() > writes_before)
    }

    /// Creates missing Pods and replaces those that have ended. Returns whether Pods may be deleted now.
    fn fill(&mut self, context: &mut ReconcileContext) -> Result<bool, LoadError> {
        let mut ordinals = self.desired.ordinals.clone();
        while let Some(ordinal) = ordinals.next() {
            if self.plan.is_full() {
                return Ok(false);
            }
            let Some(member) = self.members.get(&ordinal) else {
                self.create(ordinal, context)?;
                if self.desired.ordered {
                    return Ok(false);
                }
                if self.plan.refusal.is_some() {
                    // Billions of ordinals may be left, whose Pods would be refused too.
                    ordinals.start = self.members.range(ordinal..).next().map_or(ordinals.end, |(next, _)| *next);
                }
                continue;
            };
            let pod = Arc::clone(&member.pod);
            let (is_up, is_terminating) = (member.is_up(), member.is_terminating());
            let has_ended = pod.pod().is_some_and(|facts| facts.phase >= Phase::Succeeded);
            let restart_at = pod.created.plus_secs(super::daemonset::RESTART_SECS);
            if has_ended && !is_terminating && restart_at > context.now {
                self.plan.requeue(restart_at);
            } else if has_ended && !is_terminating {
                self.delete(&pod, context)?;
            } else if pod.pod().is_some_and(|facts| facts.node.is_empty()) {
                self.claims.create(self.plan, ordinal, pod.name(), context)?;
            }
            if self.desired.ordered && !is_up {
                return Ok(false);
            }
            if !has_ended {
                self.identify(&pod, ordinal)?;
            }
        }
        Ok(true)
    }

    /// Deletes the Pods that the set no longer has, from the highest ordinal down. Returns whether none are left.
    fn shrink(&mut self, context: &ReconcileContext) -> Result<bool, LoadError> {
        let surplus: Vec<i64> =
            self.members.keys().rev().copied().filter(|ordinal| !self.desired.ordinals.contains(ordinal)).collect();
        for ordinal in &surplus {
            if self.plan.is_full() {
                return Ok(false);
            }
            if let Some(member) = self.members.get(ordinal) {
                let pod = Arc::clone(&member.pod);
                self.claims.set_owners(self.plan, *ordinal, &pod, false)?;
            }
        }
        let lowest_down =
            surplus.iter().rev().find(|ordinal| self.members.get(ordinal).is_some_and(|one| !one.is_up()));
        for ordinal in &surplus {
            let Some(member) = self.members.get(ordinal) else { continue };
            let waits = member.is_terminating() || (!member.readiness.is_available && lowest_down != Some(ordinal));
            if self.plan.is_full() || (self.desired.ordered && waits) {
                return Ok(false);
            }
            if !member.is_terminating() {
                let pod = Arc::clone(&member.pod);
                self.delete(&pod, context)?;
                if self.desired.ordered {
                    return Ok(false);
                }
            }
        }
        Ok(surplus.is_empty())
    }

    /// Deletes outdated Pods, from the highest ordinal down to the partition, so that no more than `maxUnavailable` are
    /// down. One that is down already is replaced even if others are, or an update could not repair a set.
    fn update(&mut self, context: &ReconcileContext) -> Result<(), LoadError> {
        let count = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        let all = || self.members.range(self.desired.ordinals.clone()).map(|(_, member)| member);
        let updated =
            || self.members.range(self.desired.partition..self.desired.ordinals.end).map(|(_, member)| member);
        let down = self.desired.replicas() - count(all().filter(|member| member.is_up()).count());
        let outdated: Vec<(Arc<Object>, bool)> = updated()
            .rev()
            .filter(|member| !member.has(self.newest) && !member.is_terminating())
            .map(|member| (Arc::clone(&member.pod), member.is_up()))
            .collect();
        let complete = count(updated().filter(|member| member.has(self.newest) && member.is_up()).count());
        let being_replaced = self.desired.ordinals.end - self.desired.partition - count(outdated.len()) - complete;
        let mut replaceable = self.desired.max_unavailable - being_replaced;
        let mut stoppable = self.desired.max_unavailable - down;
        let mut deleted = BTreeSet::new();
        for (pod, is_up) in outdated {
            if replaceable <= 0 || self.plan.is_full() {
                break;
            }
            if is_up && stoppable <= 0 {
                continue;
            }
            stoppable -= i64::from(is_up);
            replaceable -= 1;
            deleted.insert(pod.key.clone());
            self.delete(&pod, context)?;
        }
        if !deleted.is_empty() {
            let up = self.members.values().filter(|member| member.is_up() && !deleted.contains(&member.pod.key));
            for member in up.take(RELIES_ON_MAX) {
                self.plan.rely_on(&member.pod.key, member.pod.revision);
            }
        }
        Ok(())
    }

    fn delete(&mut self, pod: &Object, context: &ReconcileContext) -> Result<(), LoadError> {
        delete_pod(self.plan, self.view, pod, context.now)?;
        let message = format!("delete Pod {} in StatefulSet {} successful", pod.name(), self.set.name());
        self.plan.record_event(self.reference.clone(), EventType::Normal, "SuccessfulDelete", message);
        Ok(())
    }

    /// Creates the Pod of an ordinal, unless an earlier Pod or claim still has a name that it needs.
    fn create(&mut self, ordinal: i64, context: &mut ReconcileContext) -> Result<(), LoadError> {
        let namespace = self.set.namespace();
        let name = format!("{}-{ordinal}", self.set.name());
        let Some(key) = self.view.cluster.key("", "pods", namespace, &name) else { return Ok(()) };
        if self.view.cluster.get(&key).is_some() || !self.claims.create(self.plan, ordinal, &name, context)? {
            return Ok(());
        }
        let keeps_current = !self.desired.on_delete && ordinal < self.desired.partition;
        let revision = if keeps_current { self.current } else { self.newest };
        let mut template = revision.template().clone();
        for (label, value) in identity(&name, ordinal) {
            field::set(&mut template, &["metadata", "labels", label], value);
        }
        field::set(&mut template, &["metadata", "labels", REVISION], revision.name());
        field::set(&mut template, &["spec", "hostname"], name.as_str());
        let service = typed::StatefulSet(&self.set.value).service_name();
        if !service.is_empty() {
            field::set(&mut template, &["spec", "subdomain"], service);
        }
        self.claims.mount(&mut template, ordinal);
        let pod = pods::from_template(&template, namespace, &name, self.owner, context);
        let of_set = format!("create Pod {name} in StatefulSet {}", self.set.name());
        let refused = format!("{of_set} failed error: ");
        let report = Report { owner: self.reference, created: format!("{of_set} successful"), refused: &refused };
        self.plan.admit(self.view, key, pod, context.now, report)?;
        Ok(())
    }

    /// Restores the labels that say which Pod of the set it is.
    fn identify(&mut self, pod: &Object, ordinal: i64) -> Result<(), LoadError> {
        let labels = identity(pod.name(), ordinal);
        if labels.iter().all(|(label, value)| pod.labels.get(label) == Some(value)) {
            return Ok(());
        }
        if let Some(mut loaded) = self.view.load_if_current(pod)? {
            for (label, value) in labels {
                field::set(&mut loaded.value, &["metadata", "labels", label], value);
            }
            self.plan.update(loaded);
        }
        Ok(())
    }
}

fn identity(name: &str, ordinal: i64) -> [(&'static str, String); 2] {
    [(POD_NAME, name.to_owned()), (POD_INDEX, ordinal.to_string())]
}

fn status(
    set: &Value,
    desired: &Desired,
    members: &BTreeMap<i64, Member>,
    current: &Revision,
    newest: &Revision,
    collisions: i64,
) -> Value {
    let count = |counts: &dyn Fn(&Member) -> bool| {
        i64::try_from(members.values().filter(|member| counts(member)).count()).unwrap_or(i64::MAX)
    };
    let (replicas, ready) = (count(&|_| true), count(&|member| member.readiness.is_ready));
    let of = |revision: &Revision| count(&|member| member.has(revision) && !member.is_terminating());
    let updated = of(newest);
    // The update is complete: the newest revision becomes the current one.
    let is_complete = !desired.on_delete && [replicas, ready, updated].iter().all(|count| *count == desired.replicas());
    let current = if is_complete { newest } else { current };
    let mut status = json!({
        "replicas": replicas, "availableReplicas": count(&|member| member.readiness.is_available),
        "currentRevision": current.name(), "updateRevision": newest.name(), "collisionCount": collisions,
    });
    for (name, count) in [("readyReplicas", ready), ("currentReplicas", of(current)), ("updatedReplicas", updated)] {
        field::set_or_remove(&mut status, &[name], (count > 0).then(|| json!(count)));
    }
    field::set_or_remove(&mut status, &["observedGeneration"], typed::Metadata(set).generation_json().cloned());
    field::keep(&mut status, typed::StatefulSet(set).status().unwrap_or(&Value::Null), &["conditions"]);
    status
}
