//! Creates the objects that every namespace has: the service account `default`, and the CA that its Pods verify the API
//! with; namespace `default` also has the Service of the API. As long as `kube-system` exists, so do the default roles
//! and the other objects that every cluster has. Deleted objects are created again, and a changed CA is repaired.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction.

use quilt_objects::rules::system_objects;
use quilt_proto::Key;
use quilt_values::{field, well_known};
use serde_json::{Value, json};

use crate::plan::{Plan, Write};
use crate::view::{LoadError, ReconcileContext, View, parse};

/// Namespaces from which the ConfigMap with the CA certificate is copied if the control plane does not know that
/// certificate. The first one that has the ConfigMap is used.
const HAVE_CA: [&str; 3] = ["kube-system", "default", "kube-public"];
/// The API group under which the control plane stores its internal records, such as the allocated cluster IPs.
const INTERNAL: &str = well_known::INTERNAL_GROUP;

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let Some(namespace) = view.cluster.get(key).filter(|namespace| namespace.deletion.is_none()) else {
        return Ok(plan);
    };

    let name = namespace.name();
    if let Some(place) = find_missing(view, "serviceaccounts", name, system_objects::SERVICE_ACCOUNT)? {
        let account = system_objects::service_account(&context.new_metadata(name, system_objects::SERVICE_ACCOUNT));
        plan.create(place, account);
    }

    if let Some(place) = find_missing(view, "configmaps", name, system_objects::ROOT_CA)?
        && let Some(data) = find_ca_data(view)?
    {
        let map = system_objects::root_ca(&context.new_metadata(name, system_objects::ROOT_CA), &data);
        plan.create(place, map);
    }
    repair_ca(&mut plan, view, name)?;

    if name == well_known::API_SERVICE.0 {
        create_api_service(&mut plan, view, context)?;
        super::addresses::create_default_range(&mut plan, view, context)?;
    }
    if name == system_objects::CLUSTER_OBJECTS_NAMESPACE {
        create_cluster_objects(&mut plan, view, context)?;
    }

    if !plan.writes.is_empty() {
        // Make the plan fail if the namespace has changed, because it may be deleted concurrently.
        plan.rely_on(key, namespace.revision);
    }
    Ok(plan)
}

/// Returns the key of an object in the core group, if that object does not exist.
fn find_missing(view: &View<'_>, resource: &str, namespace: &str, name: &str) -> Result<Option<Key>, LoadError> {
    let Some(key) = view.cluster.key("", resource, namespace, name) else { return Ok(None) };
    Ok(if view.source.record(&key)?.is_none() { Some(key) } else { None })
}

/// Restores the CA in a namespace's ConfigMap, if a client has changed it.
fn repair_ca(plan: &mut Plan, view: &View<'_>, namespace: &str) -> Result<(), LoadError> {
    let key = view.cluster.key("", "configmaps", namespace, system_objects::ROOT_CA);
    let Some((key, pem)) = key.zip(view.source.root_ca()) else { return Ok(()) };

    let data = json!({"ca.crt": &*pem});
    let Some(mut map) = view.load(&key)?.filter(|map| map.value.get("data") != Some(&data)) else { return Ok(()) };

    field::set(&mut map.value, &["data"], data);
    // Remove `binaryData`: the client may have moved `ca.crt` there, and no key may be in both `data` and `binaryData`.
    field::remove(&mut map.value, &["binaryData"]);
    field::remove(&mut map.value, &["immutable"]);
    plan.update(map);
    Ok(())
}

/// Returns the data of the ConfigMap with the CA.
fn find_ca_data(view: &View<'_>) -> Result<Option<Value>, LoadError> {
    if let Some(pem) = view.source.root_ca() {
        return Ok(Some(json!({"ca.crt": &*pem})));
    }

    for namespace in HAVE_CA {
        let Some(key) = view.cluster.key("", "configmaps", namespace, system_objects::ROOT_CA) else { continue };
        let data = view.load(&key)?.and_then(|map| map.value.get("data").cloned());
        if data.is_some() {
            return Ok(data);
        }
    }
    Ok(None)
}

/// Creates those of every cluster's standard objects that are missing, such as the default roles, and adds missing
/// rules to these roles.
fn create_cluster_objects(plan: &mut Plan, view: &View<'_>, context: &mut ReconcileContext) -> Result<(), LoadError> {
    for own in system_objects::cluster_objects() {
        let Some(place) = view.cluster.key(own.group, own.resource, own.namespace, own.name) else { continue };
        let Some(record) = view.source.record(&place)? else {
            plan.create(place, own.create(&context.new_metadata(own.namespace, own.name)));
            continue;
        };
        if own.is_intact(&record.value) {
            continue;
        }

        let mut stored = parse(&place, &record)?;
        if own.binds_another_role(&stored.value) {
            // A binding's role cannot be changed. Deleting the binding causes another reconcile, which creates it
            // again.
            plan.delete(&place, stored.revision);
        } else if own.repair(&mut stored.value) {
            plan.update(stored);
        }
    }
    Ok(())
}

fn create_api_service(plan: &mut Plan, view: &View<'_>, context: &mut ReconcileContext) -> Result<(), LoadError> {
    let (namespace, name) = well_known::API_SERVICE;
    let Some(address) = view.settings.api_address else { return Ok(()) };
    let Some(place) = find_missing(view, "services", namespace, name)? else { return Ok(()) };
    let Some(claim) = view.cluster.key(INTERNAL, "serviceips", "", &address.to_string()) else { return Ok(()) };
    if view.source.record(&claim)?.is_some() {
        // Another Service has the API's cluster IP. Schedule no retry: the address becomes free when that Service is
        // deleted, and the deletion of any Service causes another reconcile.
        tracing::warn!(%address, "cannot create Service default/kubernetes: another Service has its address");
        return Ok(());
    }

    let service = system_objects::api_service(context.new_metadata(namespace, name), address);
    plan.writes.push(Write::Claim { key: claim, holder: json!({"namespace": namespace, "name": name}) });
    plan.create(place, service);
    Ok(())
}
