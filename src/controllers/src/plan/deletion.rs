//! Deletes objects as the API does: Pods with their grace period, objects with finalizers by setting their deletion
//! timestamp, the rest at once.
//!
//! The deletions are added to a *plan*, the transaction that one reconcile returns.
//!
//! The functions that return a `Refusal` run admission on the deletion at once. The writes of `remove` and
//! `remove_finalizer` are admitted later, with the plan's other writes.

use quilt_objects::rules::system_objects::SYSTEM_NAMESPACES;
use quilt_objects::rules::system_objects::addresses::IP_ADDRESSES;
use quilt_proto::{Key, Revision};
use quilt_values::disruption::Disruption;
use quilt_values::field;
use quilt_values::stored::StoredObject;

use crate::typed::{self, Kind, Loaded, kind};
pub use quilt_values::stored::mark_deleted;
use quilt_values::timestamp::Timestamp;
use serde_json::Value;

use crate::cache::Cluster;
use crate::cache::object::{Object, Phase};
use crate::plan::admission::Refusal;
use crate::plan::{Plan, Write};
use crate::view::{LoadError, View};

/// The API group of the control plane's own records among the keys of a cluster.
const INTERNAL: &str = quilt_values::well_known::INTERNAL_GROUP;

/// Deletes a Pod: at once if no node runs it or its grace period is 0. Otherwise the Pod is marked as deleted, and its
/// node removes it after the grace period.
///
/// # Errors
/// The Pod cannot be loaded.
pub fn delete_pod(
    plan: &mut Plan,
    view: &View<'_>,
    pod: &Object,
    now: Timestamp,
) -> Result<Option<Refusal>, LoadError> {
    let group = plan.begin_group();
    delete_pod_with(plan, view, pod, now, |_| {})?;
    plan.admit_group(group, view, now)
}

/// Deletes a Pod like [`delete_pod`]. If the Pod is not removed at once, `disruption` is recorded in its status.
///
/// # Errors
/// The Pod cannot be loaded.
pub fn disrupt_pod(
    plan: &mut Plan,
    view: &View<'_>,
    pod: &Object,
    disruption: Disruption<'_>,
    now: Timestamp,
) -> Result<Option<Refusal>, LoadError> {
    let group = plan.begin_group();
    delete_pod_with(plan, view, pod, now, |pod| disruption.record(pod, &now.rfc3339()))?;
    plan.admit_group(group, view, now)
}

/// Deletes a Pod, and applies `change` to it if it stays for a grace period or a finalizer.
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

    if !is_running(pod) && pod.finalizers.is_empty() {
        plan.delete_cached(pod);
    } else if let Some(mut loaded) = view.load_current_as::<kind::Pod>(pod)? {
        change(&mut loaded.value);
        delete_loaded_pod(plan, pod, loaded, now);
    }
    Ok(())
}

/// Whether a node may run containers of the Pod.
fn is_running(pod: &Object) -> bool {
    pod.pod().is_some_and(|facts| !facts.node.is_empty() && facts.phase < Phase::Succeeded)
}

fn delete_loaded_pod(plan: &mut Plan, pod: &Object, mut loaded: Loaded<kind::Pod>, now: Timestamp) {
    let wanted_secs = loaded.fields().termination_grace_period_seconds().unwrap_or(30);
    let grace_secs = if is_running(pod) { u64::try_from(wanted_secs).unwrap_or_default() } else { 0 };

    if grace_secs == 0 && !loaded.has_finalizers() {
        plan.delete_cached(pod);
    } else {
        mark_deleted(&mut loaded.value, now, grace_secs);
        plan.update(loaded);
    }
}

/// Deletes any loaded object. Without finalizers it is removed at once, and a Service's addresses are released with it.
/// Otherwise it is removed after its last finalizer. A Pod gets its grace period in either case.
///
/// # Errors
/// State could not be read.
pub fn delete_object(
    plan: &mut Plan,
    view: &View<'_>,
    loaded: impl Into<StoredObject>,
    now: Timestamp,
) -> Result<Option<Refusal>, LoadError> {
    let mut loaded = loaded.into();
    let group = plan.begin_group();
    if let Some(pod) = view.cluster.get(&loaded.key).filter(|object| object.pod().is_some()) {
        if pod.revision == loaded.revision && pod.deletion.is_none() {
            delete_loaded_pod(plan, pod, Loaded::new(loaded), now);
        }
    } else if kind::Namespace::is_stored_at(&loaded.key) {
        delete_namespace(plan, view, Loaded::new(loaded), now);
    } else if !loaded.has_finalizers() {
        remove(plan, view.cluster, &loaded);
    } else if typed::Metadata(&loaded.value).deletion_timestamp().is_none() {
        mark_deleted(&mut loaded.value, now, 0);
        plan.update(loaded);
    }

    plan.admit_group(group, view, now)
}

/// Adds the precondition that a Node which the cache lacks is absent from the replicated state too. The Node may have
/// been created again.
pub(crate) fn rely_on_absent_node(plan: &mut Plan, cluster: &Cluster, node: &str) {
    if !node.is_empty()
        && let Some(key) = cluster.key("", "nodes", "", node)
        && cluster.get(&key).is_none()
    {
        plan.rely_on(&key, Revision::ZERO);
    }
}

/// Begins the deletion of a Namespace, which is removed once it is empty. Does nothing for a system namespace.
fn delete_namespace(plan: &mut Plan, view: &View<'_>, mut loaded: Loaded<kind::Namespace>, now: Timestamp) {
    let terminating = typed::Metadata(&loaded.value).deletion_timestamp().is_some();
    if terminating || SYSTEM_NAMESPACES.contains(&loaded.key.parts().name) {
        return;
    }

    if loaded.fields().finalizers().is_empty() && !loaded.has_finalizers() {
        remove(plan, view.cluster, &loaded);
        return;
    }

    mark_deleted(&mut loaded.value, now, 0);
    field::set(&mut loaded.value, &["status", "phase"], "Terminating");
    plan.update(loaded);
}

/// Removes a loaded object from storage, with the addresses and ports that a Service holds.
pub fn remove(plan: &mut Plan, cluster: &Cluster, loaded: &StoredObject) {
    plan.delete_loaded(loaded);

    if let Some(service) = kind::Service::fields_of(loaded) {
        for key in list_held_records(cluster, service) {
            plan.writes.push(Write::Free { key });
        }
    }
}

/// Removes `finalizer` from a loaded object, and the object itself if it is being deleted and this was the last one.
pub fn remove_finalizer(plan: &mut Plan, cluster: &Cluster, loaded: impl Into<StoredObject>, finalizer: &str) {
    let mut loaded = loaded.into();
    field::retain(&mut loaded.value, &["metadata", "finalizers"], |held| held.as_str() != Some(finalizer));

    let was_last = typed::Metadata(&loaded.value).finalizers_json().is_none();
    let is_terminating = typed::Metadata(&loaded.value).deletion_timestamp().is_some();
    let grace = typed::Metadata(&loaded.value).deletion_grace_period_seconds().unwrap_or_default();

    // A Namespace is removed only after its content, that is, once its `spec.finalizers` are empty too.
    let is_emptied = kind::Namespace::fields_of(&loaded).is_none_or(|namespace| namespace.finalizers().is_empty());

    if was_last && is_terminating && grace == 0 && is_emptied {
        remove(plan, cluster, &loaded);
    } else {
        plan.update(loaded);
    }
}

/// Returns the keys of the records that reserve a Service's addresses and node ports for it.
fn list_held_records(cluster: &Cluster, service: typed::Service<'_>) -> Vec<Key> {
    let mut held: Vec<(&str, String)> = Vec::new();
    let is_address = |ip: &&str| !ip.is_empty() && *ip != "None";

    let addresses = service.cluster_ips().iter().filter_map(Value::as_str).filter(is_address);
    held.extend(addresses.map(|ip| ("serviceips", ip.to_owned())));

    let balancers = service.status_load_balancer_ingress().iter().map(|at| typed::LoadBalancerIngress(at).ip());
    held.extend(balancers.filter(is_address).map(|ip| ("loadbalancerips", ip.to_owned())));

    let ports = service.ports().iter().filter_map(|port| typed::ServicePort(port).node_port());
    let ports = ports.chain(service.health_check_node_port());
    held.extend(ports.filter(|port| *port > 0).map(|port| ("nodeports", port.to_string())));

    let keys = held.into_iter().filter_map(|(resource, name)| cluster.key(INTERNAL, resource, "", &name));
    let mut keys: Vec<Key> = keys.collect();
    let address = service.cluster_ip().filter(is_address);
    keys.extend(address.and_then(|ip| cluster.key(IP_ADDRESSES.0, IP_ADDRESSES.1, "", ip)));

    keys.sort();
    keys.dedup();
    keys
}
