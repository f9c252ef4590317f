//! Counts the usage of ResourceQuotas. Admission already adds each new object to the usage, so this controller counts
//! again only when the usage may have decreased, and for new and changed quotas.

mod pods;

use quilt_objects::admission::Resource;
use quilt_objects::admission::quota::{self, Count};
use quilt_objects::kinds::registry::registry;
use quilt_proto::{Key, KeyPrefix};
use quilt_values::amounts::Amounts;
use quilt_values::field;
use quilt_values::timestamp::Timestamp;
use serde_json::Value;

use crate::plan::Plan;
use crate::typed::kind;
use crate::view::{LoadError, View};

/// The usage is also counted again at this interval, even if nothing has changed.
const AGAIN_SECS: u64 = 300;
const PAGE: u32 = 500;

pub fn reconcile(view: &View<'_>, key: &Key, now: Timestamp) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let Some(object) = view.cluster.get(key) else { return Ok(plan) };
    let Some(mut stored) = view.load_current_as::<kind::ResourceQuota>(object)? else {
        return Ok(plan);
    };

    let mut count = Count::new(&stored.value);
    let spec = stored.fields().spec();
    let mut of_pods = Amounts::default();
    for (group, plural) in quota::users(spec) {
        let resource = Resource::new(&group, &plural);
        if resource == pods::PODS {
            of_pods = pods::count(&mut plan, view, key, spec, now)?;
        } else if let Some(prefix) = prefix(view, resource, key.parts().namespace) {
            count_objects(view, &mut count, resource, &prefix, now)?;
        }
    }

    let mut status = count.status();
    for (name, amount) in of_pods.iter() {
        if let Some(used) = field::get_mut(&mut status, &["used", name]) {
            *used = amount.to_string().into();
        }
    }

    if stored.value.get("status") != Some(&status) {
        field::set(&mut stored.value, &["status"], status);
        plan.update(stored);
    }

    plan.requeue(now.plus_secs(AGAIN_SECS));
    Ok(plan)
}

/// Returns the prefix under which the objects of a resource are stored in a namespace.
fn prefix(view: &View<'_>, resource: Resource<'_>, namespace: &str) -> Option<KeyPrefix> {
    let mut kinds = registry().kinds().iter();
    let known = kinds.find(|kind| kind.group == resource.group && kind.plural == resource.plural);
    let group = known.map_or(resource.group, |kind| &*kind.storage_group);
    KeyPrefix::namespace(view.cluster.id(), group, resource.plural, namespace).ok()
}

/// Adds the objects under `prefix` to the count. They are parsed only if the quota limits more than their number.
fn count_objects(
    view: &View<'_>,
    count: &mut Count<'_>,
    resource: Resource<'_>,
    prefix: &KeyPrefix,
    now: Timestamp,
) -> Result<(), LoadError> {
    let needs_objects = count.needs_objects(resource);
    let mut after: Option<Key> = None;
    loop {
        let page = view.source.page(prefix, after.as_ref(), PAGE)?;
        let Some((last, _)) = page.last() else { return Ok(()) };
        after = Some(last.clone());

        if !needs_objects {
            count.add_count(resource, page.len());
            continue;
        }

        for (key, record) in page {
            let object: Value =
                serde_json::from_slice(&record.value).map_err(|source| LoadError::Corrupt { key, source })?;
            count.add(resource, &object, now);
        }
    }
}
