//! Usage of quotas. Whoever creates an object charges the quotas for it, so usage is counted again only when it may have
//! become less, and for new and changed quotas.

use quilt_objects::admission::quota::{self, Count};
use quilt_objects::admission::{Resource, usage};
use quilt_objects::place;
use quilt_objects::registry::registry;
use quilt_objects::timestamp::Timestamp;
use quilt_proto::{Key, KeyPrefix};
use serde_json::Value;

use crate::plan::Plan;
use crate::view::{LoadError, View};

/// Usage is also counted after this time, whatever has changed.
const AGAIN_SECS: u64 = 300;
const PAGE: u32 = 500;

pub fn reconcile(view: &View<'_>, key: &Key, now: Timestamp) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let Some(object) = view.cluster.get(key).filter(|_| view.settings.quotas) else { return Ok(plan) };
    let Some(mut stored) = view.load_if_current(object)?.filter(|quota| !quota.is_terminating()) else {
        return Ok(plan);
    };
    let mut count = Count::new(&stored.value);
    for (group, plural) in quota::users(place::get(&stored.value, &["spec"]).unwrap_or(&Value::Null)) {
        let resource = Resource::new(&group, &plural);
        if let Some(prefix) = prefix(view, resource, key.parts().namespace) {
            add(&mut plan, view, &mut count, resource, &prefix, now)?;
        }
    }
    let status = count.status();
    if stored.value.get("status") != Some(&status) {
        place::set(&mut stored.value, &["status"], status);
        plan.update(stored);
    }
    plan.requeue(now.plus_secs(AGAIN_SECS));
    Ok(plan)
}

/// Where the objects of a kind are stored.
fn prefix(view: &View<'_>, resource: Resource<'_>, namespace: &str) -> Option<KeyPrefix> {
    let mut kinds = registry().kinds().iter();
    let known = kinds.find(|kind| kind.group == resource.group && kind.plural == resource.plural);
    let group = known.map_or(resource.group, |kind| &*kind.storage_group);
    KeyPrefix::namespace(view.cluster.id(), group, resource.plural, namespace).ok()
}

fn add(
    plan: &mut Plan,
    view: &View<'_>,
    count: &mut Count<'_>,
    resource: Resource<'_>,
    prefix: &KeyPrefix,
    now: Timestamp,
) -> Result<(), LoadError> {
    let reads = count.needs_objects(resource);
    let mut after: Option<Key> = None;
    loop {
        let page = view.source.page(prefix, after.as_ref(), PAGE)?;
        let Some((last, _)) = page.last() else { return Ok(()) };
        after = Some(last.clone());
        if !reads {
            count.add_count(resource, page.len());
            continue;
        }
        for (key, record) in page {
            let object: Value =
                serde_json::from_slice(&record.value).map_err(|source| LoadError::Corrupt { key, source })?;
            count.add(resource, &object, now);
            if let Some(released) = usage::released_at(&object).filter(|released| *released >= now) {
                plan.requeue(released.plus_secs(1));
            }
        }
    }
}
