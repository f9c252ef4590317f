//! Keeps an APIService for each served version of a group of custom resources.

use quilt_objects::rules::system_objects::served::{AUTOMANAGED, custom_api_service};
use quilt_proto::Key;

use crate::plan::Plan;
use crate::typed;
use crate::view::{LoadError, ReconcileContext, View};

/// Creates or deletes the APIService at `key`. An APIService that a user has made is left alone.
pub(super) fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let name = key.parts().name;
    let Some((version, group)) = name.split_once('.') else { return Ok(plan) };

    let is_served = view.cluster.definitions().any(|(_, own)| own.group == group && own.serves(version));
    match view.load(key)? {
        None if is_served => plan.create(key.clone(), custom_api_service(&context.new_metadata("", name))),
        Some(known) if !is_served && typed::Metadata(&known.value).label(AUTOMANAGED).unwrap_or_default() == "true" => {
            plan.delete(key, known.revision);
        }
        _ => {}
    }
    Ok(plan)
}
