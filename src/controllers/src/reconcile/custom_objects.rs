//! Deletes CustomResourceDefinitions (*definitions*): first their custom objects, then the objects that these own, then
//! the definition.
//!
//! The API creates no objects of a definition that is being deleted, so once none is left, there will be no new ones.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction. Its size is limited.

use quilt_objects::kinds::split_api_version;
use quilt_proto::{Key, KeyPrefix};
use quilt_values::condition;
use quilt_values::timestamp::Timestamp;
use serde_json::{Value, json};

use super::definition::is_built_in;
use super::garbage;
use crate::cache::definition::{Definition, FINALIZER};
use crate::cache::object::Object;
use crate::plan::Plan;
use crate::plan::deletion::{delete_object, remove_finalizer};
use crate::typed;
use crate::view::{LoadError, ReconcileContext, View, WRITES_MAX, parse};

/// Status, reason and message of condition `Terminating`.
type Progress<'a> = (&'a str, &'a str, &'a str);

const IN_PROGRESS: Progress<'_> = ("True", "InstanceDeletionInProgress", "CustomResource deletion is in progress");

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let Some(object) = view.cluster.get(key) else { return Ok(plan) };
    let Some(definition) = object.definition() else { return Ok(plan) };
    if object.deletion.is_none() {
        return Ok(plan);
    }
    if !object.finalizers.iter().any(|finalizer| finalizer == FINALIZER) {
        return Ok(plan);
    }

    if is_built_in(definition) {
        let overlap = ("False", "OverlappingBuiltInResource", "instances overlap with built-in resources in storage");
        finish(&mut plan, view, object, overlap, context.now)?;
        return Ok(plan);
    }
    if !definition.is_established() {
        finish(&mut plan, view, object, ("False", "NeverEstablished", "resource was never established"), context.now)?;
        return Ok(plan);
    }

    let remain = delete_objects(&mut plan, view, definition, context.now)?;
    if !remain {
        delete_dependents(&mut plan, view, definition, context)?;
        if plan.writes.is_empty() && !plan.has_refusals() {
            let completed = ("False", "InstanceDeletionCompleted", "removed all instances");
            finish(&mut plan, view, object, completed, context.now)?;
            return Ok(plan);
        }
    }

    if !plan.writes.is_empty() {
        // Make the plan fail if the definition has changed: if an earlier version of the definition is restored, its
        // deletion is cancelled and its objects must stay.
        plan.rely_on(key, object.revision);
        plan.more = true;
    }

    let reported = condition::get(&definition.outline, "Terminating");
    if reported.is_none_or(|reported| typed::Condition(reported).reason() != IN_PROGRESS.1)
        && let Some(mut loaded) = view.load_if_current(object)?
    {
        report(&mut loaded.value, IN_PROGRESS, context.now);
        plan.update(loaded);
    }
    Ok(plan)
}

/// Deletes as many objects of a definition as fit into the plan. Returns whether there were any, so that the next plan
/// has to check again.
fn delete_objects(
    plan: &mut Plan,
    view: &View<'_>,
    definition: &Definition,
    now: Timestamp,
) -> Result<bool, LoadError> {
    let objects = KeyPrefix::resource(view.cluster.id(), &definition.group, &definition.names.plural);
    let Ok(objects) = objects else { return Ok(false) };

    let mut after: Option<Key> = None;
    loop {
        let page = view.source.page(&objects, after.as_ref(), u32::try_from(WRITES_MAX).unwrap_or(u32::MAX))?;
        let Some((last, _)) = page.last() else { return Ok(after.is_some()) };
        after = Some(last.clone());

        for (place, record) in &page {
            if plan.is_full() {
                return Ok(true);
            }
            let is_held = |object: &Object| object.deletion.is_some() && !object.finalizers.is_empty();
            if view.cluster.get(place).is_none_or(|object| !is_held(object)) {
                delete_object(plan, view, parse(place, record)?, now)?;
            }
        }
    }
}

/// Deletes the objects that the deleted custom objects owned. This must happen before the definition is gone, because
/// their owner references can no longer be resolved then.
fn delete_dependents(
    plan: &mut Plan,
    view: &View<'_>,
    definition: &Definition,
    context: &ReconcileContext,
) -> Result<(), LoadError> {
    for dependent in view.cluster.all().filter(|object| object.deletion.is_none()) {
        let is_owner_of_kind = |group: &str, kind: &str| group == definition.group && kind == definition.accepted.kind;
        if !dependent.owners.iter().any(|owner| is_owner_of_kind(split_api_version(&owner.api_version).0, &owner.kind))
        {
            continue;
        }
        if plan.is_full() {
            break;
        }

        garbage::follow_owners(plan, view, dependent, context)?;
    }
    Ok(())
}

/// Reports the outcome and removes the finalizer.
fn finish(
    plan: &mut Plan,
    view: &View<'_>,
    object: &Object,
    outcome: Progress<'_>,
    now: Timestamp,
) -> Result<(), LoadError> {
    if let Some(mut loaded) = view.load_if_current(object)? {
        report(&mut loaded.value, outcome, now);
        remove_finalizer(plan, view.cluster, loaded, FINALIZER);
    }
    Ok(())
}

fn report(definition: &mut Value, progress: Progress<'_>, now: Timestamp) {
    let (status, reason, message) = progress;
    let condition = json!({
        "type": "Terminating", "status": status, "reason": reason, "message": message, "lastTransitionTime": now,
    });
    condition::set(definition, condition);
}
