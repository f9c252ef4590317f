//! The steps that the controllers of StatefulSets and DaemonSets share. [`Set::load`] claims a set's Pods and records
//! its template in a ControllerRevision, and [`write_status`] ends the reconcile.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction.

use std::sync::Arc;

use quilt_proto::Key;
use quilt_values::field;
use quilt_values::stored::StoredObject;
use serde_json::Value;

use crate::cache::object::{Object, label_selector};
use crate::plan::{ObjectReference, Plan, pods};
use crate::reconcile::ownership::Claimant;
use crate::reconcile::replicaset::note_refusal;
use crate::reconcile::revision::History;
use crate::typed::{Loaded, Revisioned};
use crate::view::{Allowance, LoadError, ReconcileContext, View};

/// A StatefulSet or a DaemonSet, with its Pods and revisions.
pub(super) struct Set<K> {
    pub(super) loaded: Loaded<K>,
    /// The reference to the set in the objects that it owns.
    pub(super) owner: Value,
    /// The set, as the subject of Events.
    pub(super) reference: ObjectReference,
    pub(super) pods: Vec<Arc<Object>>,
    /// The revisions, of which the newest has the template of the set.
    pub(super) history: History,
}

impl<K: Revisioned> Set<K> {
    /// Loads the set at `key`, claims its Pods, and records its template. `hash_label` names the label in which a
    /// revision has the hash that its name ends with. Returns `None` if there is nothing more to do now, in which case
    /// the plan is complete.
    ///
    /// # Errors
    /// An object cannot be loaded.
    pub(super) fn load(
        plan: &mut Plan,
        view: &View<'_>,
        key: &Key,
        hash_label: &str,
        may_own: impl Fn(&Object) -> bool,
        context: &mut ReconcileContext,
    ) -> Result<Option<Self>, LoadError> {
        let Some(object) = view.cluster.get(key) else { return Ok(None) };
        let Some(loaded) = view.load_current_as::<K>(object)? else { return Ok(None) };
        let Some(selector) = label_selector(loaded.revisioned_fields().selector()) else {
            return Ok(None);
        };

        let owner = pods::controller_reference("apps/v1", K::NAME, &loaded.value);
        let claimant = Claimant { object, reference: &owner, selector: &selector, finalizer: None };
        let pods = claimant.claim_pods(plan, view, may_own)?;

        let Some(mut history) = History::load(view, &loaded, &selector, &owner)? else { return Ok(None) };
        // As in Kubernetes, a StatefulSet records its template only once no Pods are left to adopt or release.
        if pods.is_some() || K::NAME == "DaemonSet" {
            history.record(view, &loaded, &owner, hash_label, context);
        }

        let is_admitted = is_ending(view, &loaded) || history.write_changes(plan, view, context.now)?;
        // Withdraw the writes of Pods if their revision is refused, or still waits for a webhook's answer. No webhook
        // is to be asked about Pods whose revision may yet be refused.
        if !is_admitted || plan.lacks_answers() {
            plan.withdraw_writes(|written| written.parts().resource == "pods");
            let mut status = loaded.revisioned_fields().status().cloned().unwrap_or_default();
            if let Allowance::Refused(why) = view.allowance {
                note_refusal(&mut status, Some(why), context.now);
            }
            write_status(plan, loaded, status);
            return Ok(None);
        }

        let Some(pods) = pods else { return Ok(None) };
        let reference = ObjectReference::from_object("apps/v1", K::NAME, &loaded.value);
        Ok(Some(Self { loaded, owner, reference, pods, history }))
    }
}

/// Whether a set or its namespace is being deleted. The set's controller then changes neither Pods nor revisions.
pub(super) fn is_ending(view: &View<'_>, set: &StoredObject) -> bool {
    set.is_terminating() || view.cluster.is_terminating(set.namespace())
}

/// Returns how many earlier revisions a set keeps. A negative limit keeps all.
pub(super) fn read_history_limit(set: &Loaded<impl Revisioned>) -> usize {
    usize::try_from(set.revisioned_fields().revision_history_limit().unwrap_or(10)).unwrap_or(usize::MAX)
}

/// Writes the status if it has changed or the plan creates objects. Otherwise a plan with writes gets the precondition
/// that the set is unchanged.
pub(super) fn write_status(plan: &mut Plan, mut set: Loaded<impl Revisioned>, status: Value) {
    if *field::at(&set.value, &["status"]) != status || plan.creates_objects() {
        field::set(&mut set.value, &["status"], status);
        plan.update(set);
    } else if !plan.writes.is_empty() {
        plan.rely_on(&set.key, set.revision);
    }
}

/// Makes an attempt to create objects although another creation of the plan was refused. The plan keeps its first
/// refusal.
pub(super) fn try_despite_refusal<T>(plan: &mut Plan, attempt: impl FnOnce(&mut Plan) -> T) -> T {
    let first = plan.refusal.take();
    let result = attempt(plan);
    if first.is_some() {
        plan.refusal = first;
    }
    result
}

/// Whether a creation was refused for a reason that applies to every creation of this plan, so that further attempts
/// are useless.
pub(super) const fn is_barred(plan: &Plan, view: &View<'_>) -> bool {
    plan.refusal.is_some() && matches!(view.allowance, Allowance::Refused(_))
}
