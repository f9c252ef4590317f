//! Adds the status of a Deployment to the plan that changes the status of its ReplicaSet (its *set*). The Deployment's
//! own reconcile would write the same status one log entry later.
//!
//! This is only a shortcut. That reconcile still follows each change of the set, and does whatever is left out here.

use std::sync::Arc;

use quilt_objects::kinds::registry::registry;
use quilt_proto::{Key, KeyPrefix, Record};
use quilt_values::stored::StoredObject;

use crate::cache::object::Object;
use crate::plan::admission::{AccountReviews, is_any_change_wanted};
use crate::plan::{Plan, Write};
use crate::view::work::{Controller, Work};
use crate::view::{Allowance, LoadError, ReconcileContext, Source, View};

/// A larger Deployment would delay the Pods that the plan creates.
const DEPLOYMENT_BYTES_MAX: usize = 32 << 10;
/// So would its sets, all of which are loaded and compared, if they are larger than this together.
const SETS_BYTES_MAX: usize = 512 << 10;
/// The plan of each set loads all sets, so the work grows with the square of their number. The default history keeps 11.
const SETS_MAX: usize = 16;

/// Completes the admitted `plan` of `work`, if it updates the set of a Deployment that is not in a rollout. The plan
/// then also has the versions of the Deployment and of its other sets as preconditions.
pub(crate) fn add_status(
    plan: &mut Plan,
    view: &View<'_>,
    work: &Work,
    context: &ReconcileContext,
) -> Result<(), LoadError> {
    let is_hindered = plan.has_refusals() || view.allowance != Allowance::default();
    if work.0 != Controller::ReplicaSet || is_hindered {
        return Ok(());
    }
    let Some(set) = find_update(plan, &work.1) else { return Ok(()) };
    let Some(deployment) = find_deployment(view, &set.key) else { return Ok(()) };
    if is_reviewed(view)? {
        return Ok(());
    }

    // The plans below are only looked at, so no webhook or policy may be asked about their writes.
    let reviews = AccountReviews::new((Controller::Deployment, deployment.key.clone()), Arc::new(|_, _| Ok(None)));
    let view = View { reviews: &reviews, pause: None, ..*view };
    let reconcile = |view: &View<'_>| super::reconcile(view, &deployment.key, &mut context.clone());

    // If the Deployment has a plan of its own, one of the two plans would be rejected.
    if !reconcile(&view)?.writes.is_empty() {
        return Ok(());
    }

    let source = WithUpdate { stored: view.source, updated: set };
    let Plan { mut writes, relies_on, events, size, .. } = reconcile(&View { source: &source, ..view })?;
    let is_only_status = matches!(&writes[..], [Write::Update(object)] if object.key == deployment.key);
    if !is_only_status || !events.is_empty() {
        return Ok(());
    }

    let can_linger = plan.can_linger();
    plan.writes.append(&mut writes);
    if can_linger {
        plan.let_linger();
    }

    plan.relies_on.extend(relies_on.into_iter().filter(|(key, _)| *key != work.1));
    plan.size.bytes += size.bytes;
    Ok(())
}

fn find_update<'a>(plan: &'a Plan, key: &Key) -> Option<&'a StoredObject> {
    plan.writes.iter().find_map(|write| match write {
        Write::Update(object) if object.key == *key => Some(object),
        _ => None,
    })
}

/// Returns the Deployment that controls a set, unless it is large, its sets are large or many, or another of its sets
/// has Pods. The plans of two sets would both write the Deployment, and one of them would be rejected.
fn find_deployment<'a>(view: &View<'a>, set: &Key) -> Option<&'a Object> {
    let set = view.cluster.get(set)?;
    let owner = set.controller()?;
    let key = view.cluster.key("apps", "deployments", set.namespace(), &owner.name)?;
    let deployment = view.cluster.get(&key)?;
    if deployment.uid != owner.uid || deployment.stored_bytes > DEPLOYMENT_BYTES_MAX {
        return None;
    }

    if view.cluster.owned_by(&deployment.uid).nth(SETS_MAX).is_some() {
        return None;
    }

    let sets_bytes: usize = view.cluster.owned_by(&deployment.uid).map(|owned| owned.stored_bytes).sum();
    if sets_bytes > SETS_BYTES_MAX {
        return None;
    }

    let mut others = view.cluster.owned_by(&deployment.uid).filter(|other| other.key != set.key);
    let is_rolling = others.any(|other| view.cluster.pods_of(&other.uid).next().is_some());
    (!is_rolling).then_some(&**deployment)
}

/// Whether a webhook or a policy may match the update of a Deployment. It has to see the request of the Deployment's own
/// controller.
fn is_reviewed(view: &View<'_>) -> Result<bool, LoadError> {
    let reviews = view.reviews.of_controller()?;
    let kind = registry().stored("apps", "deployments");
    Ok(kind.is_none_or(|kind| is_any_change_wanted(&reviews, kind)))
}

/// The stored state with one planned update. The object keeps its stored revision, which preconditions have to name.
struct WithUpdate<'a> {
    stored: &'a dyn Source,
    updated: &'a StoredObject,
}

impl WithUpdate<'_> {
    fn update(&self, key: &Key, record: &mut Record) {
        if *key == self.updated.key {
            record.value = self.updated.value.to_string().into();
        }
    }
}

impl Source for WithUpdate<'_> {
    fn record(&self, key: &Key) -> Result<Option<Record>, LoadError> {
        let mut found = self.stored.record(key)?;
        if let Some(record) = &mut found {
            self.update(key, record);
        }
        Ok(found)
    }

    fn page(&self, prefix: &KeyPrefix, after: Option<&Key>, limit: u32) -> Result<Vec<(Key, Record)>, LoadError> {
        let mut page = self.stored.page(prefix, after, limit)?;
        for (key, record) in &mut page {
            self.update(key, record);
        }
        Ok(page)
    }
}
