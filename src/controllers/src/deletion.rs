//! Deletes objects as the API does: Pods with their grace period, objects with finalizers by setting their deletion
//! timestamp, the rest at once.

use quilt_objects::rules::system_objects::SYSTEM_NAMESPACES;
use quilt_objects::rules::system_objects::addresses::IP_ADDRESSES;
use quilt_proto::Key;
use quilt_values::disruption::Disruption;
use quilt_values::field;
use quilt_values::stored::StoredObject;
pub use quilt_values::stored::mark_deleted;
use quilt_values::timestamp::Timestamp;
use serde_json::Value;

use crate::object::{Object, Phase};
use crate::plan::{Plan, Write};
use crate::view::{Cluster, LoadError, View};

/// Group of the control plane's own records in a cluster's range.
const INTERNAL: &str = quilt_values::well_known::INTERNAL_GROUP;

/// Deletes a Pod: at once when no node runs it, else with its grace period, and its node then removes it.
///
/// # Errors
/// The Pod cannot be loaded.
pub fn delete_pod(plan: &mut Plan, view: &View<'_>, pod: &Object, now: Timestamp) -> Result<(), LoadError> {
    delete_pod_with(plan, view, pod, now, |_| {})
}

/// Deletes a Pod like [`delete_pod`]. While it still exists, its status says why.
///
/// # Errors
/// The Pod cannot be loaded.
pub fn disrupt_pod(
    plan: &mut Plan,
    view: &View<'_>,
    pod: &Object,
    disruption: Disruption<'_>,
    now: Timestamp,
) -> Result<(), LoadError> {
    delete_pod_with(plan, view, pod, now, |pod| disruption.record(pod, &now.rfc3339()))
}

fn delete_pod_with(
    plan: &mut Plan,
    view: &View<'_>,
    pod: &Object,
    now: Timestamp,
    change: impl FnOnce(&mut Value),
) -> Result<(), LoadError> {
    if pod.deletion.is_some() {
        return Ok(());
    }
    let facts = pod.pod();
    let runs = facts.is_some_and(|facts| !facts.node.is_empty() && facts.phase < Phase::Succeeded);
    if !runs && pod.finalizers.is_empty() {
        plan.delete(&pod.key, pod.revision);
        return Ok(());
    }
    if let Some(mut loaded) = view.load_if_current(pod)? {
        let grace = field::int(&loaded.value, &["spec", "terminationGracePeriodSeconds"]).unwrap_or(30).max(0);
        mark_deleted(&mut loaded.value, now, if runs { u64::try_from(grace).unwrap_or_default() } else { 0 });
        change(&mut loaded.value);
        plan.update(loaded);
    }
    Ok(())
}

/// Deletes any loaded object: at once, together with the addresses it holds, or when its last finalizer is removed.
///
/// # Errors
/// A Pod cannot be loaded.
pub fn delete_object(plan: &mut Plan, view: &View<'_>, loaded: StoredObject, now: Timestamp) -> Result<(), LoadError> {
    if is_namespace(&loaded.key) {
        delete_namespace(plan, view, loaded, now);
        return Ok(());
    }
    if field::items(&loaded.value, &["metadata", "finalizers"]).is_empty() {
        if let Some(pod) = view.cluster.get(&loaded.key).filter(|object| object.pod().is_some()) {
            return if pod.revision == loaded.revision { delete_pod(plan, view, pod, now) } else { Ok(()) };
        }
        remove(plan, view.cluster, &loaded);
        return Ok(());
    }
    if field::get(&loaded.value, &["metadata", "deletionTimestamp"]).is_none() {
        let mut loaded = loaded;
        mark_deleted(&mut loaded.value, now, 0);
        plan.update(loaded);
    }
    Ok(())
}

fn is_namespace(key: &Key) -> bool {
    let parts = key.parts();
    parts.group.is_empty() && parts.resource == "namespaces"
}

/// A Namespace is removed once it is empty, and never if the control plane needs it.
fn delete_namespace(plan: &mut Plan, view: &View<'_>, mut loaded: StoredObject, now: Timestamp) {
    let terminating = field::get(&loaded.value, &["metadata", "deletionTimestamp"]).is_some();
    if terminating || SYSTEM_NAMESPACES.contains(&loaded.key.parts().name) {
        return;
    }
    if ["spec", "metadata"].iter().all(|part| field::items(&loaded.value, &[part, "finalizers"]).is_empty()) {
        remove(plan, view.cluster, &loaded);
        return;
    }
    mark_deleted(&mut loaded.value, now, 0);
    field::set(&mut loaded.value, &["status", "phase"], "Terminating");
    plan.update(loaded);
}

/// Removes a loaded object from storage, with the addresses and ports that a Service holds.
pub fn remove(plan: &mut Plan, cluster: &Cluster, loaded: &StoredObject) {
    plan.delete(&loaded.key, loaded.revision);
    let parts = loaded.key.parts();
    if parts.group.is_empty() && parts.resource == "services" {
        for key in held_by_service(cluster, &loaded.value) {
            plan.writes.push(Write::Free { key });
        }
    }
}

/// Removes `finalizer` from a loaded object, and the object itself if it is being deleted and this was the last one.
pub fn remove_finalizer(plan: &mut Plan, cluster: &Cluster, mut loaded: StoredObject, finalizer: &str) {
    field::retain(&mut loaded.value, &["metadata", "finalizers"], |held| held.as_str() != Some(finalizer));
    let last = field::get(&loaded.value, &["metadata", "finalizers"]).is_none();
    let ends = field::get(&loaded.value, &["metadata", "deletionTimestamp"]).is_some();
    let grace = field::int(&loaded.value, &["metadata", "deletionGracePeriodSeconds"]).unwrap_or_default();
    // The content of a Namespace is deleted before it.
    let emptied = !is_namespace(&loaded.key) || field::items(&loaded.value, &["spec", "finalizers"]).is_empty();
    if last && ends && grace == 0 && emptied {
        remove(plan, cluster, &loaded);
    } else {
        plan.update(loaded);
    }
}

/// Keys of the records by which a Service holds its addresses and ports.
fn held_by_service(cluster: &Cluster, service: &Value) -> Vec<Key> {
    let mut held: Vec<(&str, String)> = Vec::new();
    let given = |ip: &&str| !ip.is_empty() && *ip != "None";
    let addresses = field::items(service, &["spec", "clusterIPs"]).iter().filter_map(Value::as_str).filter(given);
    held.extend(addresses.map(|ip| ("serviceips", ip.to_owned())));
    let balancers = field::items(service, &["status", "loadBalancer", "ingress"])
        .iter()
        .map(|at| field::text_or_empty(at, &["ip"]));
    held.extend(balancers.filter(given).map(|ip| ("loadbalancerips", ip.to_owned())));
    let ports = field::items(service, &["spec", "ports"]).iter().filter_map(|port| field::int(port, &["nodePort"]));
    let ports = ports.chain(field::int(service, &["spec", "healthCheckNodePort"]));
    held.extend(ports.filter(|port| *port > 0).map(|port| ("nodeports", port.to_string())));
    let keys = held.into_iter().filter_map(|(resource, name)| cluster.key(INTERNAL, resource, "", &name));
    let mut keys: Vec<Key> = keys.collect();
    let address = field::text(service, &["spec", "clusterIP"]).filter(given);
    keys.extend(address.and_then(|ip| cluster.key(IP_ADDRESSES.0, IP_ADDRESSES.1, "", ip)));
    keys.sort();
    keys.dedup();
    keys
}
