//! Deployments: one `ReplicaSet` per template, and rolling updates within `maxSurge` and `maxUnavailable`.
//!
//! Every plan has the versions of all the Deployment's `ReplicaSets` as preconditions. Of each set, either its desired
//! or its running Pods are counted, whichever are more, so that there are never more than `replicas + maxSurge`, even
//! while surplus Pods are still being deleted.

use std::cmp::Reverse;

use quilt_objects::hooks::default_host_ports;
use quilt_objects::int_or_string::RollingBounds;
use quilt_objects::select::LabelSelector;
use quilt_objects::stored::StoredObject;
use quilt_objects::timestamp::Timestamp;
use quilt_objects::well_known::LAST_APPLIED;
use quilt_objects::{condition, place};
use quilt_proto::Key;
use serde_json::{Value, json};

use crate::object::{Object, Phase, label_selector};
use crate::plan::{EventType, ObjectReference, Plan};
use crate::pods;
use crate::reconcile::replicaset::REPLICA_FAILURE;
use crate::view::{LoadError, ReconcileContext, View};

const HASH: &str = "pod-template-hash";
const REVISION: &str = "deployment.kubernetes.io/revision";
const HISTORY: &str = "deployment.kubernetes.io/revision-history";
const DESIRED: &str = "deployment.kubernetes.io/desired-replicas";
const MAX: &str = "deployment.kubernetes.io/max-replicas";

/// Annotations of a Deployment that are not copied to its sets.
const OWN_ANNOTATIONS: [&str; 5] = [LAST_APPLIED, REVISION, HISTORY, DESIRED, MAX];
/// Maximum length of the list of earlier revisions of a set.
const HISTORY_BYTES_MAX: usize = 2000;

/// One `ReplicaSet` of the Deployment, with its changes.
struct Set {
    loaded: StoredObject,
    changed: bool,
    /// Pods that are neither being deleted nor finished.
    active: i64,
}

impl Set {
    fn replicas(&self) -> i64 {
        place::int(&self.loaded.value, &["spec", "replicas"]).unwrap_or(1)
    }

    fn available(&self) -> i64 {
        place::int(&self.loaded.value, &["status", "availableReplicas"]).unwrap_or_default().min(self.replicas())
    }

    /// The number of Pods that exist or may still be created.
    fn possible(&self) -> i64 {
        self.replicas().max(self.active)
    }

    fn name(&self) -> String {
        place::text_or_empty(&self.loaded.value, &["metadata", "name"]).to_owned()
    }

    fn revision(&self) -> i64 {
        annotation(&self.loaded.value, REVISION).parse().unwrap_or_default()
    }

    fn count(&self, field: &str) -> i64 {
        place::int(&self.loaded.value, &["status", field]).unwrap_or_default()
    }
}

fn annotation<'a>(object: &'a Value, name: &str) -> &'a str {
    place::map(object, &["metadata", "annotations"])
        .and_then(|annotations| annotations.get(name)?.as_str())
        .unwrap_or_default()
}

/// Adds a revision to a list. Drops the oldest ones if it becomes too long.
fn with_revision(history: &str, number: i64) -> String {
    let mut all: Vec<&str> = history.split(',').filter(|earlier| !earlier.is_empty()).collect();
    let number = number.to_string();
    all.push(&number);
    while all.iter().map(|earlier| earlier.len() + 1).sum::<usize>() > HISTORY_BYTES_MAX + 1 {
        all.remove(0);
    }
    all.join(",")
}

/// What the Deployment's spec says.
struct Desired {
    replicas: i64,
    recreate: bool,
    bounds: RollingBounds,
}

impl Desired {
    fn of(deployment: &Value) -> Self {
        let replicas = place::int(deployment, &["spec", "replicas"]).unwrap_or(1).max(0);
        let recreate = place::text_or_empty(deployment, &["spec", "strategy", "type"]) == "Recreate";
        let bound = |name: &str| place::get(deployment, &["spec", "strategy", "rollingUpdate", name]);
        // Recreate has no bounds: the Deployment is available when all of its Pods are.
        let bounds = if recreate {
            RollingBounds::default()
        } else {
            RollingBounds::new(bound("maxSurge"), bound("maxUnavailable"), replicas)
        };
        Self { replicas, recreate, bounds }
    }

    const fn max_pods(&self) -> i64 {
        self.replicas + self.bounds.max_surge
    }

    const fn min_available(&self) -> i64 {
        self.replicas - self.bounds.max_unavailable
    }
}

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let Some(object) = view.cluster.get(key).filter(|object| object.deletion.is_none()) else { return Ok(plan) };
    let Some(deployment) = view.load_if_current(object)? else { return Ok(plan) };
    let Some(selector) = label_selector(place::get(&deployment.value, &["spec", "selector"])) else {
        return Ok(plan);
    };
    let Some(sets) = claim(view, key, &deployment, &selector)? else { return Ok(plan) };
    let desired = Desired::of(&deployment.value);
    let mut rollout = Rollout {
        reference: ObjectReference::of("apps/v1", "Deployment", &deployment.value),
        before: deployment.value.clone(),
        deployment,
        sets,
        new: None,
        desired,
        plan: &mut plan,
    };
    rollout.new = rollout.sets.iter().position(|set| same_template(&set.loaded.value, &rollout.deployment.value));
    rollout.run(view, context);
    rollout.finish(context);
    Ok(plan)
}

/// The Deployment's sets, oldest first; matching orphans are adopted. `None` when the cached version of a set is
/// outdated: its change will cause another reconcile.
fn claim(
    view: &View<'_>,
    key: &Key,
    deployment: &StoredObject,
    selector: &LabelSelector,
) -> Result<Option<Vec<Set>>, LoadError> {
    let uid = place::text_or_empty(&deployment.value, &["metadata", "uid"]);
    let owner = pods::controller_reference("apps/v1", "Deployment", &deployment.value);
    let mut cached: Vec<&Object> = Vec::new();
    for object in view.cluster.resource("apps", "replicasets", key.parts().namespace) {
        let ours = object.controller().is_some_and(|owner| owner.uid == uid);
        let orphan =
            object.controller().is_none() && object.deletion.is_none() && selector.matches_labels(&object.labels);
        if ours || orphan {
            cached.push(object);
        }
    }
    cached.sort_by(|a, b| (a.created, &a.key).cmp(&(b.created, &b.key)));
    let mut sets = Vec::with_capacity(cached.len());
    for object in cached {
        let Some(mut loaded) = view.load_if_current(object)? else { return Ok(None) };
        let adopted = object.controller().is_none();
        if adopted {
            place::push(&mut loaded.value, &["metadata", "ownerReferences"], owner.clone());
        }
        let active = view.cluster.pods_of(&object.uid).filter(|pod| pod.is_active_pod()).count();
        sets.push(Set { loaded, changed: adopted, active: i64::try_from(active).unwrap_or(i64::MAX) });
    }
    Ok(Some(sets))
}

/// Whether a set has the Deployment's template.
fn same_template(set: &Value, deployment: &Value) -> bool {
    let template = |object: &Value| {
        let mut template = place::get(object, &["spec", "template"]).cloned().unwrap_or_default();
        place::remove(&mut template, &["metadata", "labels", HASH]);
        if let Some(spec) = place::get_mut(&mut template, &["spec"]) {
            default_host_ports(spec);
        }
        template
    };
    template(set) == template(deployment)
}

/// When a rollout that is in progress exceeds its deadline.
fn progress_deadline(deployment: &Value, deadline: i64) -> Option<Timestamp> {
    let condition = condition::get(deployment, "Progressing")?;
    let in_progress = place::text_or_empty(condition, &["status"]) == "True"
        && place::text_or_empty(condition, &["reason"]) != "NewReplicaSetAvailable";
    let since = Timestamp::parse(place::text_or_empty(condition, &["lastUpdateTime"]))?;
    in_progress.then(|| since.plus_secs(u64::try_from(deadline).unwrap_or_default()))
}

fn set_condition(deployment: &mut Value, kind: &str, status: &str, reason: &str, message: &str, now: Timestamp) {
    let condition =
        json!({ "type": kind, "status": status, "reason": reason, "message": message, "lastTransitionTime": now });
    if condition::set(deployment, condition) {
        set_update_time(deployment, kind, now);
    }
}

/// Conditions of Deployments also have the time of their last update, from which the progress deadline counts.
fn set_update_time(deployment: &mut Value, kind: &str, now: Timestamp) {
    if let Some(condition) = condition::get_mut(deployment, kind) {
        place::set(condition, &["lastUpdateTime"], now);
    }
}

struct Rollout<'a> {
    reference: ObjectReference,
    before: Value,
    deployment: StoredObject,
    sets: Vec<Set>,
    new: Option<usize>,
    desired: Desired,
    plan: &'a mut Plan,
}

impl Rollout<'_> {
    fn run(&mut self, view: &View<'_>, context: &mut ReconcileContext) {
        let paused = place::flag(&self.deployment.value, &["spec", "paused"]);
        if paused || self.was_scaled() {
            self.number_new_set();
            self.scale();
            if paused {
                self.prune_old_sets();
            }
            return;
        }
        if self.desired.recreate {
            for old in self.old_sets() {
                self.scale_set(old, 0);
            }
            if self.new.is_none() && self.old_pods_remain(view) {
                return;
            }
            self.ensure_new_set(view, context);
            if let Some(new) = self.new.filter(|_| !self.old_pods_remain(view)) {
                self.scale_set(new, self.desired.replicas);
            }
        } else {
            self.ensure_new_set(view, context);
            self.grow_new_set();
            self.shrink_old_sets();
        }
        if self.is_complete() {
            self.prune_old_sets();
        }
    }

    fn old_sets(&self) -> Vec<usize> {
        (0..self.sets.len()).filter(|index| Some(*index) != self.new).collect()
    }

    fn possible(&self) -> i64 {
        self.sets.iter().map(Set::possible).sum()
    }

    /// Whether Pods of older templates have not ended, including those that are being deleted.
    fn old_pods_remain(&self, view: &View<'_>) -> bool {
        self.old_sets().into_iter().any(|old| {
            let uid = place::text_or_empty(&self.sets[old].loaded.value, &["metadata", "uid"]);
            view.cluster.pods_of(uid).any(|pod| pod.pod().is_some_and(|facts| facts.phase < Phase::Succeeded))
        })
    }

    /// Whether `spec.replicas` has changed since the sets were last scaled.
    fn was_scaled(&self) -> bool {
        self.sets.iter().filter(|set| set.replicas() > 0).any(|set| {
            let desired = annotation(&set.loaded.value, DESIRED).parse::<i64>();
            desired.is_ok_and(|desired| desired != self.desired.replicas)
        })
    }

    /// Copies the Deployment's annotations, such as the cause of a change, to the set of the current template. Gives
    /// that set and the Deployment the highest revision number.
    fn number_new_set(&mut self) {
        let Some(new) = self.new else { return };
        for (name, value) in self.copied_annotations() {
            self.annotate(new, &name, value.as_str().unwrap_or_default());
        }
        let highest = self.old_sets().into_iter().map(|old| self.sets[old].revision()).max().unwrap_or_default();
        let mut number = self.sets[new].revision();
        if number <= highest {
            if number > 0 {
                // This is a rollback. The set keeps a list of its earlier numbers.
                let history = with_revision(annotation(&self.sets[new].loaded.value, HISTORY), number);
                self.annotate(new, HISTORY, &history);
            }
            number = highest + 1;
            self.annotate(new, REVISION, &number.to_string());
        }
        self.show_revision(number);
    }

    fn copied_annotations(&self) -> serde_json::Map<String, Value> {
        let mut annotations =
            place::map(&self.deployment.value, &["metadata", "annotations"]).cloned().unwrap_or_default();
        annotations.retain(|name, _| !OWN_ANNOTATIONS.contains(&name.as_str()));
        annotations
    }

    fn show_revision(&mut self, number: i64) {
        if annotation(&self.deployment.value, REVISION) != number.to_string() {
            place::set(&mut self.deployment.value, &["metadata", "annotations", REVISION], number.to_string());
        }
    }

    fn annotate(&mut self, index: usize, name: &str, value: &str) {
        let set = &mut self.sets[index];
        if annotation(&set.loaded.value, name) != value {
            place::set(&mut set.loaded.value, &["metadata", "annotations", name], value);
            set.changed = true;
        }
    }

    fn ensure_new_set(&mut self, view: &View<'_>, context: &mut ReconcileContext) {
        if self.new.is_some() {
            self.number_new_set();
            let wait = place::int(&self.deployment.value, &["spec", "minReadySeconds"]).unwrap_or_default();
            if let Some(new) = self.new
                && place::int(&self.sets[new].loaded.value, &["spec", "minReadySeconds"]).unwrap_or_default() != wait
            {
                place::set(&mut self.sets[new].loaded.value, &["spec", "minReadySeconds"], wait);
                self.sets[new].changed = true;
            }
            return;
        }
        let number = self.sets.iter().map(Set::revision).max().unwrap_or_default() + 1;
        let collisions = place::int(&self.deployment.value, &["status", "collisionCount"]);
        let template = place::get(&self.deployment.value, &["spec", "template"]).cloned().unwrap_or_default();
        let hash = pods::hash_of(&template, collisions);
        let parts = self.deployment.key.parts();
        let name = format!("{}-{hash}", &parts.name[..parts.name.floor_char_boundary(240)]);
        let Some(key) = view.cluster.key("apps", "replicasets", parts.namespace, &name) else { return };
        if view.cluster.get(&key).is_some() {
            // The set of that name has another template: the next reconcile tries another name.
            place::set(&mut self.deployment.value, &["status", "collisionCount"], collisions.unwrap_or_default() + 1);
            self.plan.more = true;
            return;
        }
        let room =
            if self.desired.recreate { self.desired.replicas } else { self.desired.max_pods() - self.possible() };
        let replicas = room.clamp(0, self.desired.replicas);
        let set = self.new_set(&name, &hash, template, replicas, number, context);
        self.plan.create(key, set);
        self.show_revision(number);
        let mut message = format!("Created new replica set \"{name}\"");
        let deployment = &mut self.deployment.value;
        set_condition(deployment, "Progressing", "True", "NewReplicaSetCreated", &message, context.now);
        message = format!("Scaled up replica set {name} from 0 to {replicas}");
        self.plan.record_event(self.reference.clone(), EventType::Normal, "ScalingReplicaSet", message);
    }

    fn new_set(
        &self,
        name: &str,
        hash: &str,
        mut template: Value,
        replicas: i64,
        number: i64,
        context: &mut ReconcileContext,
    ) -> Value {
        let deployment = &self.deployment.value;
        place::set(&mut template, &["metadata", "labels", HASH], hash);
        let mut selector = place::get(deployment, &["spec", "selector"]).cloned().unwrap_or_default();
        place::set(&mut selector, &["matchLabels", HASH], hash);
        let mut annotations = self.copied_annotations();
        annotations.insert(REVISION.into(), number.to_string().into());
        annotations.insert(DESIRED.into(), self.desired.replicas.to_string().into());
        annotations.insert(MAX.into(), self.desired.max_pods().to_string().into());
        let labels = place::get(&template, &["metadata", "labels"]).cloned().unwrap_or_default();
        let mut spec = json!({ "replicas": replicas, "selector": selector, "template": template });
        if let Some(wait) = place::int(deployment, &["spec", "minReadySeconds"]).filter(|wait| *wait > 0) {
            place::set(&mut spec, &["minReadySeconds"], wait);
        }
        json!({
            "metadata": {
                "name": name, "namespace": place::text_or_empty(deployment, &["metadata", "namespace"]),
                "uid": context.entropy.uid(), "generation": 1, "creationTimestamp": context.now.rfc3339(),
                "labels": labels, "annotations": annotations,
                "ownerReferences": [pods::controller_reference("apps/v1", "Deployment", deployment)],
            },
            "spec": spec, "status": { "replicas": 0 },
        })
    }

    /// Scales a set, and notes the Deployment's size in it.
    fn scale_set(&mut self, index: usize, replicas: i64) {
        let (desired, max_pods) = (self.desired.replicas.to_string(), self.desired.max_pods().to_string());
        let before = self.sets[index].replicas();
        if before == replicas && before == 0 {
            return;
        }
        self.annotate(index, DESIRED, &desired);
        self.annotate(index, MAX, &max_pods);
        if before == replicas {
            return;
        }
        let set = &mut self.sets[index];
        set.changed = true;
        place::set(&mut set.loaded.value, &["spec", "replicas"], replicas);
        let generation = place::int(&set.loaded.value, &["metadata", "generation"]).unwrap_or_default();
        place::set(&mut set.loaded.value, &["metadata", "generation"], generation + 1);
        let direction = if replicas > before { "up" } else { "down" };
        let message = format!("Scaled {direction} replica set {} from {before} to {replicas}", set.name());
        self.plan.record_event(self.reference.clone(), EventType::Normal, "ScalingReplicaSet", message);
    }

    /// Applies a change of `replicas` alone: several active sets share it in proportion to their sizes.
    fn scale(&mut self) {
        let active: Vec<usize> = (0..self.sets.len()).filter(|index| self.sets[*index].replicas() > 0).collect();
        if let [only] | [only, ..] = active.as_slice()
            && active.len() == 1
        {
            let only = *only;
            let others: i64 = self.possible() - self.sets[only].possible();
            let room = (self.desired.max_pods() - others).max(0);
            self.scale_set(only, self.desired.replicas.min(room));
            return;
        }
        if active.is_empty() {
            if let Some(new) = self.new {
                let room = (self.desired.max_pods() - self.possible()).max(0);
                self.scale_set(new, self.desired.replicas.min(room));
            }
            return;
        }
        if self.desired.recreate {
            return;
        }
        let total: i64 = active.iter().map(|index| self.sets[*index].replicas()).sum();
        let allowed = if self.desired.replicas > 0 { self.desired.max_pods() } else { 0 };
        let mut left = allowed - total;
        // The largest set gets its share first; of equal ones the newest when growing, the oldest when shrinking.
        let mut order = active;
        order.sort_by_key(|index| (Reverse(self.sets[*index].replicas()), *index));
        if left > 0 {
            left = left.min(allowed - self.possible()).max(0);
            order.sort_by_key(|index| (Reverse(self.sets[*index].replicas()), Reverse(*index)));
        }
        let mut sizes: Vec<(usize, i64)> = Vec::new();
        for index in &order {
            let size = self.sets[*index].replicas();
            let share = self.share(*index).clamp(left.min(0), left.max(0));
            left -= share;
            sizes.push((*index, (size + share).max(0)));
        }
        if let Some(first) = sizes.first_mut() {
            first.1 = (first.1 + left).max(0);
        }
        for (index, size) in sizes {
            self.scale_set(index, size);
        }
    }

    /// By how much a set grows or shrinks to keep its share of the Deployment, rounded.
    fn share(&self, index: usize) -> i64 {
        let set = &self.sets[index];
        let size = set.replicas();
        if self.desired.replicas == 0 {
            return -size;
        }
        let before = annotation(&set.loaded.value, MAX).parse::<i64>().ok().filter(|before| *before > 0);
        let before = before.or_else(|| place::int(&self.deployment.value, &["status", "replicas"])).unwrap_or_default();
        let part = (2 * size * self.desired.max_pods() + before).checked_div(2 * before);
        part.map_or(0, |part| part - size)
    }

    fn grow_new_set(&mut self) {
        let Some(new) = self.new else { return };
        let has = self.sets[new].replicas();
        if has > self.desired.replicas {
            self.scale_set(new, self.desired.replicas);
            return;
        }
        let room = (self.desired.max_pods() - self.possible()).max(0);
        self.scale_set(new, has + room.min(self.desired.replicas - has));
    }

    fn shrink_old_sets(&mut self) {
        let Some(new) = self.new else { return };
        let old = self.old_sets();
        let total: i64 = self.sets.iter().map(Set::replicas).sum();
        let new_unavailable = self.sets[new].replicas() - self.sets[new].available();
        let mut surplus = total - self.desired.min_available() - new_unavailable;
        // First the old Pods that are not available: deleting them does not reduce availability.
        for index in &old {
            let set = &self.sets[*index];
            let idle = (set.replicas() - set.available()).min(surplus).max(0);
            if idle > 0 {
                let size = set.replicas() - idle;
                self.scale_set(*index, size);
                surplus -= idle;
            }
        }
        let available: i64 = self.sets.iter().map(Set::available).sum();
        let mut surplus = surplus.min(available - self.desired.min_available());
        for index in old {
            let removed = self.sets[index].replicas().min(surplus).max(0);
            if removed > 0 {
                let size = self.sets[index].replicas() - removed;
                self.scale_set(index, size);
                surplus -= removed;
            }
        }
    }

    fn is_complete(&self) -> bool {
        let count = |field: &str| -> i64 { self.sets.iter().map(|set| set.count(field)).sum() };
        self.new.is_some_and(|new| {
            self.sets[new].count("replicas") == self.desired.replicas
                && self.sets[new].replicas() == self.desired.replicas
                && count("replicas") == self.desired.replicas
                && count("availableReplicas") == self.desired.replicas
        })
    }

    /// Deletes the oldest empty sets beyond `revisionHistoryLimit`.
    fn prune_old_sets(&mut self) {
        let keep = place::int(&self.deployment.value, &["spec", "revisionHistoryLimit"]).unwrap_or(10);
        let mut empty = self.old_sets();
        empty.retain(|index| {
            let set = &self.sets[*index];
            set.replicas() == 0
                && set.active == 0
                && set.count("replicas") == 0
                && !set.changed
                && place::get(&set.loaded.value, &["metadata", "deletionTimestamp"]).is_none()
                && place::items(&set.loaded.value, &["metadata", "finalizers"]).is_empty()
        });
        empty.sort_by_key(|index| self.sets[*index].revision());
        let surplus = empty.len().saturating_sub(usize::try_from(keep).unwrap_or_default());
        let mut deleted: Vec<usize> = empty.into_iter().take(surplus).collect();
        deleted.sort_unstable_by_key(|index| Reverse(*index));
        for index in deleted {
            let set = self.sets.remove(index);
            self.plan.delete(&set.loaded.key, set.loaded.revision);
            self.new = self.new.map(|new| if new > index { new - 1 } else { new });
        }
    }

    fn finish(self, context: &ReconcileContext) {
        let status = self.status(context);
        let Self { before, mut deployment, sets, plan, .. } = self;
        place::set(&mut deployment.value, &["status"], status);
        if let Some(deadline) = place::int(&deployment.value, &["spec", "progressDeadlineSeconds"])
            && let Some(due) = progress_deadline(&deployment.value, deadline)
        {
            plan.requeue(due);
        }
        for set in sets {
            if set.changed {
                plan.update(set.loaded);
            } else {
                plan.rely_on(&set.loaded.key, set.loaded.revision);
            }
        }
        if deployment.value == before {
            if plan.writes.is_empty() {
                plan.relies_on.clear();
            } else {
                plan.rely_on(&deployment.key, deployment.revision);
            }
        } else {
            plan.update(deployment);
        }
    }

    fn status(&self, context: &ReconcileContext) -> Value {
        let now = context.now;
        let mut scratch = self.deployment.value.clone();
        let count = |field: &str| -> i64 { self.sets.iter().map(|set| set.count(field)).sum() };
        let (replicas, available) = (count("replicas"), count("availableReplicas"));
        let updated = self.new.map_or(0, |new| self.sets[new].count("replicas"));
        // Desired Pods that do not exist yet are unavailable too.
        let desired: i64 = self.sets.iter().map(Set::replicas).sum();
        let counts = [
            ("replicas", replicas),
            ("updatedReplicas", updated),
            ("readyReplicas", count("readyReplicas")),
            ("availableReplicas", available),
            ("unavailableReplicas", (desired - available).max(0)),
        ];
        for (name, count) in counts {
            place::set_or_remove(&mut scratch, &["status", name], (count > 0).then(|| json!(count)));
        }
        let generation = place::get(&scratch, &["metadata", "generation"]).cloned();
        place::set_or_remove(&mut scratch, &["status", "observedGeneration"], generation);
        if available >= self.desired.min_available() {
            let message = "Deployment has minimum availability.";
            set_condition(&mut scratch, "Available", "True", "MinimumReplicasAvailable", message, now);
        } else {
            let message = "Deployment does not have minimum availability.";
            set_condition(&mut scratch, "Available", "False", "MinimumReplicasUnavailable", message, now);
        }
        let failure = self.new.and_then(|new| condition::get(&self.sets[new].loaded.value, REPLICA_FAILURE)).cloned();
        condition::remove(&mut scratch, REPLICA_FAILURE);
        if let Some(failure) = failure {
            condition::set(&mut scratch, failure);
        }
        self.progress(&mut scratch, now, (replicas, updated, available));
        scratch.get("status").cloned().unwrap_or_default()
    }

    fn progress(&self, scratch: &mut Value, now: Timestamp, (replicas, updated, available): (i64, i64, i64)) {
        let Some(deadline) =
            place::int(scratch, &["spec", "progressDeadlineSeconds"]).filter(|secs| *secs < 2_147_483_647)
        else {
            condition::remove(scratch, "Progressing");
            return;
        };
        if place::flag(scratch, &["spec", "paused"]) {
            set_condition(scratch, "Progressing", "Unknown", "DeploymentPaused", "Deployment is paused", now);
            return;
        }
        let Some(new) = self.new else { return };
        let name = self.sets[new].name();
        if self.is_complete() {
            let message = format!("ReplicaSet \"{name}\" has successfully progressed.");
            set_condition(scratch, "Progressing", "True", "NewReplicaSetAvailable", &message, now);
            return;
        }
        let was = |field: &str| place::int(&self.before, &["status", field]).unwrap_or_default();
        let progressed = updated > was("updatedReplicas")
            || replicas - updated < was("replicas") - was("updatedReplicas")
            || available > was("availableReplicas");
        if progressed {
            let message = format!("ReplicaSet \"{name}\" is progressing.");
            set_condition(scratch, "Progressing", "True", "ReplicaSetUpdated", &message, now);
            set_update_time(scratch, "Progressing", now);
            return;
        }
        let late = progress_deadline(scratch, deadline).is_some_and(|due| due <= now);
        if late {
            let message = format!("ReplicaSet \"{name}\" has timed out progressing.");
            set_condition(scratch, "Progressing", "False", "ProgressDeadlineExceeded", &message, now);
        }
    }
}
