//! Deployments: one `ReplicaSet` per template, and rolling updates within `maxSurge` and `maxUnavailable`.
//!
//! Every plan that writes has the versions of all the Deployment's `ReplicaSets` (*sets*) as preconditions. Of each
//! set, either its desired or its running Pods are counted, whichever are more, so that there are never more than
//! `replicas + maxSurge` Pods, even while surplus Pods are still being deleted.
//!
//! Each write of a set goes through admission as soon as it is planned, so the later steps and the status build only on
//! what will be stored.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction.

pub(crate) mod follow_up;
mod revisions;
mod scaling;
mod sets;
mod status;

use quilt_proto::Key;
use quilt_values::field;
use quilt_values::int_or_string::RollingBounds;
use quilt_values::label_selector::LabelSelector;
use serde_json::Value;

use self::sets::Set;
use crate::cache::object::{Object, Phase, label_selector};
use crate::plan::templates::{HASH, comparable_template};
use crate::plan::{EventType, ObjectReference, Plan};
use crate::typed::{self, Document, Loaded, kind};
use crate::view::{LoadError, ReconcileContext, View};

const REVISION: &str = "deployment.kubernetes.io/revision";
const HISTORY: &str = "deployment.kubernetes.io/revision-history";
const DESIRED: &str = "deployment.kubernetes.io/desired-replicas";
const MAX: &str = "deployment.kubernetes.io/max-replicas";

fn annotation<'a>(object: &'a Value, name: &str) -> &'a str {
    typed::Metadata(object).annotations().and_then(|annotations| annotations.get(name)?.as_str()).unwrap_or_default()
}

fn annotate(object: &mut Value, name: &str, value: &str) {
    field::set(object, &["metadata", "annotations", name], value);
}

fn raise_generation(object: &mut Value) {
    let generation = typed::Metadata(object).generation().unwrap_or_default();
    field::set(object, &["metadata", "generation"], generation + 1);
}

/// The size and the strategy that the Deployment's spec asks for.
struct Desired {
    replicas: i64,
    recreate: bool,
    bounds: RollingBounds,
}

impl Desired {
    fn from_deployment(deployment: typed::Deployment<'_>) -> Self {
        let replicas = deployment.replicas().unwrap_or(1).max(0);
        let recreate = deployment.strategy_type() == "Recreate";

        // The strategy `Recreate` has neither `maxSurge` nor `maxUnavailable`: the Deployment is available when all of
        // its Pods are.
        let mut bounds = if recreate {
            RollingBounds::default()
        } else {
            RollingBounds::new(deployment.max_surge(), deployment.max_unavailable(), replicas)
        };
        bounds.max_surge = bounds.max_surge.min(i32::MAX.into());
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
    let plan = Plan::nothing();
    let Some(object) = view.cluster.get(key) else { return Ok(plan) };
    let Some(deployment) = view.load_current_as::<kind::Deployment>(object)? else { return Ok(plan) };
    let Some(selector) = label_selector(deployment.fields().selector()) else {
        return Ok(plan);
    };

    let mut rollout = Rollout {
        view,
        context,
        reference: ObjectReference::from_object("apps/v1", "Deployment", &deployment.value),
        before: deployment.clone_document(),
        desired: Desired::from_deployment(deployment.fields()),
        deployment,
        sets: Vec::new(),
        new: None,
        plan,
    };
    match rollout.run(object, &selector) {
        Ok(()) | Err(Stop::Postponed) => Ok(rollout.finish()),
        Err(Stop::Unreadable(error)) => Err(error),
    }
}

/// Why a reconcile ends early.
enum Stop {
    /// The rest is left to a later plan: a write was refused, does not fit, or has to be stored first. As in
    /// Kubernetes, `observedGeneration` then does not claim that the spec has been acted on.
    Postponed,
    Unreadable(LoadError),
}

impl From<LoadError> for Stop {
    fn from(error: LoadError) -> Self {
        Self::Unreadable(error)
    }
}

/// One reconcile of a Deployment. Its methods are spread over this file and its submodules.
struct Rollout<'a> {
    view: &'a View<'a>,
    context: &'a mut ReconcileContext,
    reference: ObjectReference,
    /// The Deployment as it is stored.
    before: Document<kind::Deployment>,
    deployment: Loaded<kind::Deployment>,
    /// The Deployment's ReplicaSets, the oldest first.
    sets: Vec<Set>,
    /// The index in `sets` of the *new* set, which has the Deployment's template. All other sets are *old*.
    new: Option<usize>,
    desired: Desired,
    plan: Plan,
}

impl Rollout<'_> {
    fn run(&mut self, object: &Object, selector: &LabelSelector) -> Result<(), Stop> {
        self.claim_sets(object, selector)?;
        if object.deletion.is_some() {
            self.report_counts();
            return Ok(());
        }

        self.report_pause();
        self.update_new_set()?;
        self.take_step()?;
        self.pass_annotations_on()
    }

    /// Does the one thing that the Deployment needs now: it scales, rolls back, or continues the rollout.
    fn take_step(&mut self) -> Result<(), Stop> {
        if self.before.fields().paused() {
            self.scale()?;
            self.report_counts();
            return self.prune_old_sets();
        }

        if let Some(revision) = self.find_requested_rollback() {
            return self.roll_back(revision);
        }
        self.drop_ignored_rollback();

        if self.was_scaled() {
            self.scale()?;
            self.report_counts();
            return Ok(());
        }

        if self.desired.recreate { self.recreate_pods() } else { self.roll_pods() }
    }

    fn roll_pods(&mut self) -> Result<(), Stop> {
        let Some(new) = self.new else { return self.begin_rollout() };
        self.grow_new_set(new)?;

        // Update the status even if an old set cannot be shrunk, so that the rollout can still exceed its progress
        // deadline.
        let shrunk = self.shrink_old_sets(new);
        self.end_step()?;
        shrunk
    }

    fn recreate_pods(&mut self) -> Result<(), Stop> {
        let active = self.list_active_old_sets();

        for old in &active {
            self.scale_set(*old, 0)?;
        }

        if active.is_empty() && !self.old_pods_remain() {
            let Some(new) = self.new else { return self.begin_rollout() };
            self.scale_set(new, self.desired.replicas)?;
        }
        self.end_step()
    }

    fn begin_rollout(&mut self) -> Result<(), Stop> {
        self.create_new_set()?;
        self.report_counts();
        Ok(())
    }

    fn end_step(&mut self) -> Result<(), Stop> {
        self.report_rollout();
        if self.is_complete() { self.prune_old_sets() } else { Ok(()) }
    }

    fn new_set(&self) -> Option<&Set> {
        self.new.map(|new| &self.sets[new])
    }

    fn list_old_sets(&self) -> impl Iterator<Item = usize> {
        (0..self.sets.len()).filter(|index| Some(*index) != self.new)
    }

    fn list_active_old_sets(&self) -> Vec<usize> {
        self.list_old_sets().filter(|old| self.sets[*old].replicas() > 0).collect()
    }

    /// Returns the number of Pods that exist or may still be created, in all sets.
    fn possible(&self) -> i64 {
        self.sets.iter().map(Set::possible).sum()
    }

    /// Whether Pods of older templates have not ended, including those that are being deleted.
    fn old_pods_remain(&self) -> bool {
        self.list_old_sets().map(|old| &self.sets[old]).any(|set| {
            let mut pods = self.view.cluster.pods_of(set.loaded.uid()).filter_map(|pod| pod.pod());
            set.count("replicas") > 0 || pods.any(|facts| facts.phase < Phase::Succeeded)
        })
    }

    fn record_event(&mut self, kind: EventType, reason: &'static str, message: String) {
        self.plan.record_event(self.reference.clone(), kind, reason, message);
    }

    /// Completes the plan with the changed Deployment, and with preconditions that the Deployment and its sets are
    /// unchanged, as far as the plan does not write them.
    fn finish(self) -> Plan {
        let Self { before, deployment, sets, mut plan, .. } = self;
        if deployment.value != *before {
            plan.update(deployment);
        } else if plan.writes.is_empty() {
            return plan;
        } else {
            plan.rely_on(&deployment.key, deployment.revision);
        }

        for set in sets.iter().filter(|set| !set.is_written) {
            plan.rely_on(&set.loaded.key, set.loaded.revision);
        }
        plan
    }
}
