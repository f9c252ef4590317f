//! [`Runaways`]: exponential backoff for owners, such as ReplicaSets, that do not converge.
//!
//! An owner has a *setback* whenever it has to repeat its work although its spec has not changed:
//!
//! - A new Pod is deleted, or leaves its owner, before it has run.
//! - The owner creates another ReplicaSet or ControllerRevision.
//! - A StatefulSet creates a claim with owner references, but no Pod. If those owners do not exist, garbage collection
//!   deletes the claim at once, and the StatefulSet creates it again.
//! - An admission webhook or policy undoes an update, and changes something else, so that the controller is woken
//!   again.
//!
//! After a few setbacks, each further one begins a [`Pause`], in which the writes that could repeat the work are
//! refused, with a message that names the cause. The owner still deletes Pods and writes its status. The counts are in
//! the leader's memory, so a new leader begins at zero.
//!
//! A *plan* is the transaction that one reconcile returns, and a `Work` names one reconcile: it is the pair of a
//! controller and the key of an owner. To *propose* a plan is to submit it to Raft.

use std::collections::HashMap;

use quilt_proto::Key;

use crate::cache::object::{Object, Phase};
use crate::cache::{Change, Cluster};
use crate::plan::{Plan, Write};
use crate::typed;
pub use crate::view::pause::Pause;
use crate::view::pause::SpecVersion;
use crate::view::work::{Controller, Work};
use crate::view::{LoadError, View};

/// This many setbacks cause no pause. After them, the pause doubles with each setback.
const FREE_SETBACKS: u32 = 4;
const PAUSE_MIN_MS: u64 = 1_000;
const PAUSE_MAX_MS: u64 = 60_000;
/// Each full period of this length between the owner's last write and its next setback lowers its count by one.
const FORGIVEN_MS: u64 = 70_000;
/// An owner is forgotten after this time without a setback or a new Pod.
const KEPT_MS: u64 = 180_000;

/// The owners of one cluster that have recently created Pods or had setbacks. All times are cluster time, the clock
/// that leaders stamp on log entries.
#[derive(Debug, Default)]
pub(crate) struct Runaways {
    owners: HashMap<Work, OwnerHistory>,
    /// The owner of each *watched* Pod, which is a Pod in an `OwnerHistory::pods`.
    watched: HashMap<Key, Work>,
    swept_ms: u64,
}

#[derive(Debug)]
struct OwnerHistory {
    spec: SpecVersion,
    setbacks: u32,
    pause: Option<Pause>,
    /// The oldest and the newest of the owner's Pods that have not run yet. Only these two are watched, as samples of
    /// all Pods since the last setback, so a thousand Pods that are lost together count as one setback.
    pods: Vec<Key>,
    /// The webhooks and policies that have changed objects of the last plan.
    mutators: String,
    /// The setback that the proposed plan counts as, once it is applied.
    proposed: Option<Cause>,
    /// When the owner last had a setback, or proposed a plan that can lead to one.
    active_ms: u64,
}

/// Why an owner has had a setback.
#[derive(Debug, thiserror::Error)]
enum Cause {
    #[error("new Pods are deleted, because their node {0:?} does not exist")]
    MissingNode(String),
    #[error("new Pods are evicted, because they do not tolerate the taint {taint:?} of their node {node:?}")]
    Taint { node: String, taint: String },
    #[error("new Pods fail at once")]
    Failed,
    #[error("new Pods lose their labels or their owner")]
    Released,
    #[error("new Pods are deleted before they run")]
    Deleted,
    #[error("new {0} are changed or deleted")]
    Revision(String),
    #[error("new claims are deleted; check that the owners in their template exist")]
    Claim,
    #[error("updates of {resource} {name:?} are undone")]
    Overridden { resource: String, name: String },
}

impl SpecVersion {
    /// Returns the version of the spec of the owner at `key`, if the plan can lead to a setback.
    pub(crate) fn find_in_plan(plan: &Plan, view: &View<'_>, key: &Key) -> Result<Option<Self>, LoadError> {
        let may_repeat = plan.decisions.overridden.is_some()
            || list_created(plan).any(|new| is_pod(new) || is_revision(new))
            || (key.parts().resource == "statefulsets" && restores_owned_claim(plan));
        if !may_repeat {
            return Ok(None);
        }

        // Most such plans write their owner, which saves loading it again.
        match plan.writes.iter().rfind(|write| write.key() == key).and_then(Write::value) {
            Some(owner) => Ok(Some(Self::read(owner))),
            None => Self::load(view, key).map(Some),
        }
    }
}

impl Runaways {
    pub(crate) fn find_pause(&self, work: &Work, now_ms: u64) -> Option<&Pause> {
        self.owners.get(work)?.pause.as_ref().filter(|pause| now_ms < pause.until_ms)
    }

    /// Notes a plan when it is proposed, because its Pods may be gone before its outcome is known.
    pub(crate) fn note_proposal(&mut self, cluster: &Cluster, work: &Work, plan: &Plan, now_ms: u64) {
        self.forget_quiet_owners(now_ms);
        if let Some(owner) = self.owners.get_mut(work) {
            owner.proposed = None;
        }

        let Some(spec) = &plan.owner_spec else { return };

        if self.owners.get(work).is_some_and(|owner| owner.spec != *spec) {
            self.unwatch_pods(work, |_| true);
            self.owners.remove(work);
        }

        // Stop watching the Pods that are not in the cache, because those of a rejected plan never appear.
        self.unwatch_pods(work, |pod| cluster.get(pod).is_none());

        let owner = self.owners.entry(work.clone()).or_insert_with(|| OwnerHistory::new(spec.clone()));
        owner.active_ms = now_ms;
        owner.mutators = plan.decisions.mutators.iter().cloned().collect::<Vec<_>>().join(" and ");
        owner.proposed = find_repetition(plan);

        if let Some(pod) = list_created(plan).find(|key| is_pod(key)) {
            // The oldest Pod stays watched, and the new one replaces the newest.
            for replaced in owner.pods.split_off(owner.pods.len().min(1)) {
                self.watched.remove(&replaced);
            }
            owner.pods.push(pod.clone());
            self.watched.insert(pod.clone(), work.clone());
        }
    }

    /// Notes that the last plan that was proposed for `work` has been applied.
    pub(crate) fn note_success(&mut self, work: &Work, now_ms: u64) {
        if let Some(owner) = self.owners.get_mut(work)
            && let Some(cause) = owner.proposed.take()
        {
            owner.count_setback(&cause, now_ms);
        }
    }

    /// Notes the change of a watched Pod. Losing the Pod is a setback. A Pod that gets to run lowers the count of
    /// setbacks by one.
    pub(crate) fn note_change(&mut self, cluster: &Cluster, change: &Change, now_ms: impl FnOnce() -> u64) {
        let Some(work) = self.watched.get(&change.key).cloned() else { return };
        let Some(pod) = change.versions().last() else { return };
        let Some(owner) = self.owners.get_mut(&work) else { return };

        let is_released = pod.controller().is_none_or(|controller| controller.uid != owner.spec.0);
        // A failed Pod on a missing node counts as lost already, because its owner may replace it before it is deleted.
        let is_stranded = pod.pod().is_some_and(|facts| facts.phase == Phase::Failed)
            && matches!(explain_deletion(cluster, pod), Cause::MissingNode(_));

        if is_released || is_stranded || change.after.is_none() || pod.deletion.is_some() {
            let cause = if is_released { Cause::Released } else { explain_deletion(cluster, pod) };
            owner.count_setback(&cause, now_ms());
            self.unwatch_pods(&work, |_| true);
        } else if has_run(work.0, pod) {
            owner.setbacks = owner.setbacks.saturating_sub(1);
            self.unwatch_pods(&work, |watched| *watched == change.key);
        }
    }

    fn unwatch_pods(&mut self, work: &Work, is_done: impl Fn(&Key) -> bool) {
        let Some(owner) = self.owners.get_mut(work) else { return };
        for pod in owner.pods.extract_if(.., |pod| is_done(pod)) {
            self.watched.remove(&pod);
        }
    }

    fn forget_quiet_owners(&mut self, now_ms: u64) {
        if now_ms < self.swept_ms + PAUSE_MAX_MS {
            return;
        }
        self.swept_ms = now_ms;

        self.owners.retain(|_, owner| now_ms < owner.active_ms + KEPT_MS);
        self.watched.retain(|_, work| self.owners.contains_key(work));
        self.owners.shrink_to_fit();
        self.watched.shrink_to_fit();
    }
}

impl OwnerHistory {
    const fn new(spec: SpecVersion) -> Self {
        Self { spec, setbacks: 0, pause: None, pods: Vec::new(), mutators: String::new(), proposed: None, active_ms: 0 }
    }

    fn count_setback(&mut self, cause: &Cause, now_ms: u64) {
        const DOUBLINGS_MAX: u32 = (PAUSE_MAX_MS / PAUSE_MIN_MS).ilog2() + 1;

        let forgiven = now_ms.saturating_sub(self.active_ms) / FORGIVEN_MS;
        self.setbacks = self.setbacks.saturating_sub(u32::try_from(forgiven).unwrap_or(u32::MAX));

        self.active_ms = now_ms;
        self.setbacks = (self.setbacks + 1).min(FREE_SETBACKS + 1 + DOUBLINGS_MAX);
        let Some(doublings) = self.setbacks.checked_sub(FREE_SETBACKS + 1) else { return };

        let message = if self.mutators.is_empty() {
            format!("the controller is backing off: {cause}")
        } else {
            format!("the controller is backing off: {cause}; its objects are changed by {}", self.mutators)
        };
        let until_ms = now_ms + (PAUSE_MIN_MS << doublings).min(PAUSE_MAX_MS);
        self.pause = Some(Pause { message, until_ms, spec: self.spec.clone() });
    }
}

/// Whether the key is that of a ReplicaSet or a ControllerRevision. An owner needs one such object for each Pod
/// template.
pub(crate) fn is_revision(key: &Key) -> bool {
    let parts = key.parts();
    parts.group == "apps" && matches!(parts.resource, "replicasets" | "controllerrevisions")
}

fn is_pod(key: &Key) -> bool {
    let parts = key.parts();
    (parts.group, parts.resource) == ("", "pods")
}

fn list_created(plan: &Plan) -> impl Iterator<Item = &Key> {
    plan.writes.iter().filter(|write| matches!(write, Write::Create { .. })).map(Write::key)
}

fn restores_owned_claim(plan: &Plan) -> bool {
    let creates_owned_claim = |write: &Write| {
        let Write::Create { key, value } = write else { return false };
        key.parts().resource == "persistentvolumeclaims" && !typed::Metadata(value).owner_references().is_empty()
    };
    !list_created(plan).any(is_pod) && plan.writes.iter().any(creates_owned_claim)
}

/// Returns the setback that the plan itself counts as. That is a write which an owner with an unchanged spec should
/// need at most once: an update that admission undoes, a claim without a Pod, or a new revision.
fn find_repetition(plan: &Plan) -> Option<Cause> {
    if let Some(key) = &plan.decisions.overridden {
        let parts = key.parts();
        return Some(Cause::Overridden { resource: parts.resource.to_owned(), name: parts.name.to_owned() });
    }

    if restores_owned_claim(plan) {
        return Some(Cause::Claim);
    }

    let revision = list_created(plan).find(|key| is_revision(key))?;
    Some(Cause::Revision(revision.parts().resource.to_owned()))
}

/// Whether a Pod has come far enough for its end not to count as a setback.
fn has_run(controller: Controller, pod: &Object) -> bool {
    match pod.pod().map(|facts| facts.phase) {
        Some(Phase::Running) => true,
        // A StatefulSet replaces a succeeded Pod at once, so it needs the back-off of this file.
        Some(Phase::Succeeded) => controller != Controller::StatefulSet,
        // These controllers have their own back-off for failed Pods, so they need no second one.
        Some(Phase::Failed) => matches!(controller, Controller::Job | Controller::DaemonSet | Controller::ReplicaSet),
        _ => false,
    }
}

/// Returns the most likely reason why a new Pod was deleted.
fn explain_deletion(cluster: &Cluster, pod: &Object) -> Cause {
    let Some(facts) = pod.pod().filter(|facts| !facts.node.is_empty()) else { return Cause::Deleted };
    let Some(node) = cluster.node(&facts.node).and_then(|node| node.node()) else {
        return Cause::MissingNode(facts.node.to_string());
    };

    for taint in node.taints.iter().filter(|taint| taint.effect == "NoExecute") {
        let mut lasting = facts.tolerations.iter().filter(|toleration| toleration.seconds().is_none());
        if !lasting.any(|toleration| toleration.tolerates(&taint.key, &taint.value, &taint.effect)) {
            return Cause::Taint { node: facts.node.to_string(), taint: taint.key.clone() };
        }
    }

    if facts.phase == Phase::Failed { Cause::Failed } else { Cause::Deleted }
}
