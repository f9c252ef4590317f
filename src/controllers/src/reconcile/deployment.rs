//! Deployments: one `ReplicaSet` per template, and rolling updates within `maxSurge` and `maxUnavailable`.
//!
//! Every plan has the versions of all the Deployment's `ReplicaSets` as preconditions. Of each set, either its desired
//! or its running Pods are counted, whichever are more, so that there are never more than `replicas + maxSurge`, even
//! while surplus Pods are still being deleted.

mod revisions;
mod scaling;
mod status;

use quilt_objects::rules::hooks::default_host_ports;
use quilt_proto::Key;
use quilt_values::field;
use quilt_values::int_or_string::RollingBounds;
use quilt_values::label_selector::LabelSelector;
use quilt_values::stored::StoredObject;
use serde_json::Value;

use self::status::progress_deadline;
use super::folded::Folded;
use super::replicaset;
use crate::object::{Object, Phase, label_selector};
use crate::plan::{ObjectReference, Plan};
use crate::view::{LoadError, ReconcileContext, View};
use crate::{pods, typed};

const HASH: &str = "pod-template-hash";
const REVISION: &str = "deployment.kubernetes.io/revision";
const HISTORY: &str = "deployment.kubernetes.io/revision-history";
const DESIRED: &str = "deployment.kubernetes.io/desired-replicas";
const MAX: &str = "deployment.kubernetes.io/max-replicas";

/// One `ReplicaSet` of the Deployment, with its changes.
struct Set {
    /// Without its template and selector, which are in `folded`.
    loaded: StoredObject,
    folded: Folded,
    has_wanted_template: bool,
    changed: bool,
    /// Pods that are neither being deleted nor finished.
    active: i64,
}

impl Set {
    fn replicas(&self) -> i64 {
        typed::ReplicaSet(&self.loaded.value).replicas().unwrap_or(1)
    }

    fn available(&self) -> i64 {
        typed::ReplicaSet(&self.loaded.value).status_available_replicas().unwrap_or_default().min(self.replicas())
    }

    /// The number of Pods that exist or may still be created.
    fn possible(&self) -> i64 {
        self.replicas().max(self.active)
    }

    fn name(&self) -> String {
        typed::Metadata(&self.loaded.value).name().to_owned()
    }

    fn revision(&self) -> i64 {
        annotation(&self.loaded.value, REVISION).parse().unwrap_or_default()
    }

    fn count(&self, field: &str) -> i64 {
        field::int(&self.loaded.value, &["status", field]).unwrap_or_default()
    }
}

fn annotation<'a>(object: &'a Value, name: &str) -> &'a str {
    typed::Metadata(object).annotations().and_then(|annotations| annotations.get(name)?.as_str()).unwrap_or_default()
}

/// What the Deployment's spec says.
struct Desired {
    replicas: i64,
    recreate: bool,
    bounds: RollingBounds,
}

impl Desired {
    fn of(deployment: &Value) -> Self {
        let replicas = typed::Deployment(deployment).replicas().unwrap_or(1).max(0);
        let recreate = typed::Deployment(deployment).strategy_type() == "Recreate";
        // Recreate has no bounds: the Deployment is available when all of its Pods are.
        let bounds = if recreate {
            RollingBounds::default()
        } else {
            RollingBounds::new(
                typed::Deployment(deployment).max_surge(),
                typed::Deployment(deployment).max_unavailable(),
                replicas,
            )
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
    let Some(selector) = label_selector(typed::Deployment(&deployment.value).selector()) else {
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
    rollout.new = rollout.sets.iter().position(|set| set.has_wanted_template);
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
    let uid = typed::Metadata(&deployment.value).uid();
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
    let (mut sets, wanted) = (Vec::with_capacity(cached.len()), comparable_template(&deployment.value));
    for object in cached {
        let Some(mut loaded) = view.load_if_current(object)? else { return Ok(None) };
        let adopted = object.controller().is_none();
        if adopted {
            field::push(&mut loaded.value, &["metadata", "ownerReferences"], owner.clone());
        }
        let active = replicaset::active_pods(view, object);
        let has_wanted_template = comparable_template(&loaded.value) == wanted;
        let folded = Folded::take(&mut loaded.value, &[&["spec", "template"], &["spec", "selector"]]);
        sets.push(Set {
            loaded,
            folded,
            has_wanted_template,
            changed: adopted,
            active: i64::try_from(active).unwrap_or(i64::MAX),
        });
    }
    Ok(Some(sets))
}

/// The template of a set or a Deployment, without what differs between the two.
pub(crate) fn comparable_template(object: &Value) -> Value {
    let mut template = typed::Deployment(object).template().cloned().unwrap_or_default();
    field::remove(&mut template, &["metadata", "labels", HASH]);
    if let Some(spec) = field::get_mut(&mut template, &["spec"]) {
        default_host_ports(spec);
    }
    template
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
        let paused = typed::Deployment(&self.deployment.value).paused();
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
            let uid = typed::Metadata(&self.sets[old].loaded.value).uid();
            view.cluster.pods_of(uid).any(|pod| pod.pod().is_some_and(|facts| facts.phase < Phase::Succeeded))
        })
    }

    fn annotate(&mut self, index: usize, name: &str, value: &str) {
        let set = &mut self.sets[index];
        if annotation(&set.loaded.value, name) != value {
            field::set(&mut set.loaded.value, &["metadata", "annotations", name], value);
            set.changed = true;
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

    fn finish(self, context: &ReconcileContext) {
        let status = self.status(context);
        let Self { before, mut deployment, sets, new, plan, .. } = self;
        field::set(&mut deployment.value, &["status"], status);
        if let Some(deadline) = typed::Deployment(&deployment.value).progress_deadline_seconds()
            && let Some(due) = progress_deadline(&deployment.value, deadline)
        {
            plan.requeue(due);
        }
        for (index, mut set) in sets.into_iter().enumerate() {
            // Old sets can wait for the next plan: the new one has not counted on their changes.
            if set.changed && (new == Some(index) || !plan.is_full()) {
                set.folded.restore(&mut set.loaded.value);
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
}
