//! Which Pods a Job has.

use std::sync::Arc;

use quilt_values::field;
use quilt_values::label_selector::LabelSelector;
use serde_json::Value;

use super::FINALIZER;
use crate::object::Object;
use crate::plan::Plan;
use crate::view::{LoadError, View};
use crate::{pods, typed};

/// The Pods of the Job. Releases those that its selector no longer matches, and adopts matching ones without an owner.
pub(super) fn claim(
    plan: &mut Plan,
    view: &View<'_>,
    object: &Object,
    job: &Value,
    selector: &LabelSelector,
) -> Result<Vec<Arc<Object>>, LoadError> {
    let mut claimed = Vec::new();
    for pod in view.cluster.pods_of(&object.uid) {
        if selector.matches_labels(&pod.labels) {
            claimed.push(Arc::clone(pod));
        } else if pod.deletion.is_none()
            && !plan.is_full()
            && let Some(mut loaded) = view.load_if_current(pod)?
        {
            let metadata = |field| ["metadata", field];
            field::retain(&mut loaded.value, &metadata("ownerReferences"), |owner| {
                typed::OwnerReference(owner).uid() != object.uid
            });
            field::retain(&mut loaded.value, &metadata("finalizers"), |held| held.as_str() != Some(FINALIZER));
            plan.update(loaded);
        }
    }
    if object.deletion.is_some() {
        return Ok(claimed);
    }
    for pod in view.cluster.pods_matching(object.namespace(), selector) {
        if pod.controller().is_none()
            && pod.deletion.is_none()
            && !plan.is_full()
            && let Some(mut loaded) = view.load_if_current(pod)?
        {
            let owner = pods::controller_reference("batch/v1", "Job", job);
            field::push(&mut loaded.value, &["metadata", "ownerReferences"], owner);
            if !super::is_tracked(pod) {
                field::push(&mut loaded.value, &["metadata", "finalizers"], FINALIZER);
            }
            plan.update(loaded);
        }
    }
    Ok(claimed)
}
