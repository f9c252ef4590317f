//! The rules of a restore that depend on an object's kind: which objects are restored or pruned, which other objects
//! each one needs, and in which order they are written.
//!
//! A *definition* is a CustomResourceDefinition, and a *claim* is a PersistentVolumeClaim. To *prune* is to delete the
//! objects that the restored state did not have. A *command* is a group of writes by one user, such as one run of
//! kubectl, which a restore can undo.

use quilt_objects::kinds::registry::registry;
use quilt_objects::rules::system_objects::addresses::{DEFAULT_RANGE, IP_ADDRESSES, SERVICE_CIDRS};
use quilt_objects::rules::system_objects::served::{API_SERVICES, AUTOMANAGED};
use quilt_objects::rules::system_objects::{
    CLUSTER_INFO, EXTENSION_AUTHENTICATION, KUBEADM_CONFIG, KUBELET_CONFIG, ROOT_CA, SERVICE_ACCOUNT, cluster_objects,
};
use quilt_proto::Key;
use quilt_values::field;
use quilt_values::well_known::{API_SERVICE, INTERNAL_GROUP, MIRROR, SERVICE_ACCOUNT_TOKEN, SERVICE_NAME};
use serde_json::Value;

use crate::access::authn::bootstrap_token;
use crate::access::authz::GROUP as RBAC;
use crate::history::page::NOISY;
use crate::store::cluster_kinds;
use crate::write::bootstrap::NAMESPACE_NAMES;

/// The API group and the plural name of a resource.
pub(super) type Resource<'a> = (&'a str, &'a str);

pub(super) const DEFINITIONS: Resource<'_> = (cluster_kinds::GROUP, cluster_kinds::RESOURCE);
pub(super) const NAMESPACES: Resource<'_> = ("", "namespaces");
pub(super) const ACCOUNTS: Resource<'_> = ("", "serviceaccounts");
pub(super) const CLAIMS: Resource<'_> = ("", "persistentvolumeclaims");
pub(super) const VOLUMES: Resource<'_> = ("", "persistentvolumes");
pub(super) const NODES: Resource<'_> = ("", "nodes");
pub(super) const PODS: Resource<'_> = ("", "pods");
pub(super) const SERVICES: Resource<'_> = ("", "services");
pub(super) const SETS: Resource<'_> = ("apps", "statefulsets");
pub(super) const JOBS: Resource<'_> = ("batch", "jobs");

pub(super) const FINALIZERS: [&str; 2] = ["metadata", "finalizers"];
pub(super) const OWNERS: [&str; 2] = ["metadata", "ownerReferences"];
pub(super) const UID: [&str; 2] = ["metadata", "uid"];

/// The resources that are never restored, because their objects describe a short-lived state, a machine or a
/// credential.
const LEFT_OUT: [Resource<'_>; 10] = [
    ("", "componentstatuses"),
    ("", "events"),
    NODES,
    ("certificates.k8s.io", "certificatesigningrequests"),
    ("coordination.k8s.io", "leases"),
    ("resource.k8s.io", "resourceslices"),
    ("storage.k8s.io", "csinodes"),
    ("storage.k8s.io", "csistoragecapacities"),
    ("storage.k8s.io", "volumeattachments"),
    IP_ADDRESSES,
];

pub(super) fn resource_of(key: &Key) -> Resource<'_> {
    let parts = key.parts();
    (parts.group, parts.resource)
}

/// Returns the namespace of an object. A Namespace counts as being in itself.
pub(crate) fn namespace_of(key: &Key) -> &str {
    if resource_of(key) == NAMESPACES { key.parts().name } else { key.parts().namespace }
}

/// Whether writes of this key belong to no command, because they only accompany other writes, or programs make them all
/// the time.
pub(crate) fn is_side_effect(key: &Key) -> bool {
    let resource = resource_of(key);
    resource.0 == INTERNAL_GROUP || resource == IP_ADDRESSES || NOISY.contains(&resource)
}

/// Returns the full name of a resource, such as `deployments.apps`.
pub(crate) fn qualify(resource: Resource<'_>) -> String {
    let (group, plural) = resource;
    if group.is_empty() { plural.to_owned() } else { format!("{plural}.{group}") }
}

/// Names an object for messages, such as `deployments.apps shop/web`.
pub(super) fn describe(key: &Key) -> String {
    let parts = key.parts();
    let slash = if parts.namespace.is_empty() { "" } else { "/" };
    format!("{} {}{slash}{}", qualify(resource_of(key)), parts.namespace, parts.name)
}

pub(super) fn is_restored(resource: Resource<'_>) -> bool {
    resource.0 != INTERNAL_GROUP && !LEFT_OUT.contains(&resource)
}

/// Whether a restore can write this object. That includes Nodes: their labels and taints are restored if the request
/// names Nodes, or if the undone command has set them.
pub(crate) fn is_restorable(key: &Key, object: &Value) -> bool {
    (is_restored(resource_of(key)) || resource_of(key) == NODES) && !is_left_out(key, object)
}

pub(super) fn is_custom(resource: Resource<'_>) -> bool {
    let (group, plural) = resource;
    registry().stored(group, plural).is_none()
}

pub(super) fn controller(object: &Value) -> Option<&Value> {
    field::items(object, &OWNERS).iter().find(|owner| field::flag(owner, &["controller"]))
}

/// Whether the object is never restored, because it is a credential or the cluster creates it by itself.
pub(super) fn is_left_out(key: &Key, object: &Value) -> bool {
    let namespace = key.parts().namespace;
    let name = key.parts().name;
    let label = |name| field::text_or_empty(object, &["metadata", "labels", name]);

    match resource_of(key) {
        PODS => controller(object).is_some() || field::get(object, &["metadata", "annotations", MIRROR]).is_some(),
        ("", "secrets") => {
            matches!(field::text(object, &["type"]), Some(SERVICE_ACCOUNT_TOKEN | bootstrap_token::TYPE))
        }
        ("", "configmaps") => {
            name == ROOT_CA || [CLUSTER_INFO, KUBEADM_CONFIG, EXTENSION_AUTHENTICATION].contains(&(namespace, name))
        }
        SERVICES | ("", "endpoints") => (namespace, name) == API_SERVICE,
        ("discovery.k8s.io", "endpointslices") => {
            controller(object).is_some() || (namespace, label(SERVICE_NAME)) == API_SERVICE
        }
        SERVICE_CIDRS => name == DEFAULT_RANGE,
        API_SERVICES => !label(AUTOMANAGED).is_empty() && field::get(object, &["spec", "service"]).is_none(),
        _ => false,
    }
}

/// Whether the object is a revision or a run of its owner, such as the ReplicaSet of a Deployment or the Job of a
/// CronJob. Such objects are restored only together with a deleted owner. An owner that still exists manages them
/// itself, so a Deployment rolls back by its own strategy.
pub(super) fn is_derived(key: &Key, object: &Value) -> bool {
    matches!(resource_of(key), JOBS | ("apps", "replicasets" | "controllerrevisions")) && controller(object).is_some()
}

pub(super) fn is_provisioned(volume: &Value) -> bool {
    field::get(volume, &["metadata", "annotations", "pv.kubernetes.io/provisioned-by"]).is_some()
}

pub(super) fn is_default_account(key: &Key) -> bool {
    resource_of(key) == ACCOUNTS && key.parts().name == SERVICE_ACCOUNT
}

/// Whether pruning deletes this object. Pruning keeps the objects that every cluster has, and leaves the deletion of
/// provisioned volumes and of objects with a controller to their controllers.
pub(super) fn is_pruned(key: &Key, object: &Value) -> bool {
    let place = (key.parts().namespace, key.parts().name);

    let stays = match resource_of(key) {
        NAMESPACES => NAMESPACE_NAMES.contains(&place.1),
        ACCOUNTS => is_default_account(key),
        VOLUMES => is_provisioned(object),
        ("", "configmaps") => place == KUBELET_CONFIG,
        other => {
            cluster_objects().iter().any(|own| (own.group, own.resource) == other && (own.namespace, own.name) == place)
        }
    };

    !stays && controller(object).is_none()
}

/// Whether deleting this object also deletes data or other objects.
pub(super) fn has_contents(key: &Key) -> bool {
    matches!(resource_of(key), DEFINITIONS | NAMESPACES | CLAIMS | VOLUMES)
}

/// Returns the key of another object in the same cluster as `key`, or `None` if the name is empty or invalid.
pub(super) fn sibling(key: &Key, resource: Resource<'_>, namespace: &str, name: &str) -> Option<Key> {
    if name.is_empty() {
        return None;
    }

    let (group, plural) = resource;
    Key::new(key.cluster(), group, plural, namespace, name).ok()
}

/// Returns the keys of an object's Namespace and definition, as far as it has them.
pub(super) fn parents(key: &Key) -> impl Iterator<Item = Key> + use<> {
    let resource = resource_of(key);
    let definition = if is_custom(resource) { sibling(key, DEFINITIONS, "", &qualify(resource)) } else { None };
    sibling(key, NAMESPACES, "", key.parts().namespace).into_iter().chain(definition)
}

/// Returns the key of the volume that a claim names, or `None` for any other object.
pub(super) fn volume_of(key: &Key, object: &Value) -> Option<Key> {
    if resource_of(key) != CLAIMS {
        return None;
    }

    let name = field::text(object, &["spec", "volumeName"])?;
    sibling(key, VOLUMES, "", name)
}

/// Returns the key of the claim that a volume is bound to, is reserved for, or has had last. Returns `None` for any
/// other object.
pub(super) fn claim_of(key: &Key, volume: &Value) -> Option<Key> {
    if resource_of(key) != VOLUMES {
        return None;
    }

    let reference = field::get(volume, &["spec", "claimRef"])?;
    sibling(key, CLAIMS, field::text_or_empty(reference, &["namespace"]), field::text_or_empty(reference, &["name"]))
}

/// Returns the object that must exist before this one is written: a Pod's service account, a binding's role, or a
/// claim's volume.
pub(super) fn prerequisite(key: &Key, object: &Value) -> Option<Key> {
    let namespace = key.parts().namespace;
    let text = |path: &[&str]| field::text_or_empty(object, path);

    match resource_of(key) {
        PODS => sibling(key, ACCOUNTS, namespace, text(&["spec", "serviceAccountName"])),
        (RBAC, _) if text(&["roleRef", "kind"]) == "Role" => {
            sibling(key, (RBAC, "roles"), namespace, text(&["roleRef", "name"]))
        }
        (RBAC, _) => sibling(key, (RBAC, "clusterroles"), "", text(&["roleRef", "name"])),
        _ => volume_of(key, object),
    }
}

/// Returns the position of an object's kind in the order of writing. Lower ranks are written first.
pub(super) fn rank(key: &Key) -> u8 {
    match resource_of(key) {
        DEFINITIONS => 0,
        NAMESPACES | SERVICE_CIDRS => 1,
        CLAIMS => 3,
        PODS => 4,
        // LimitRanges and quotas are written after Pods and claims, which may predate them and so violate them, but
        // before the controllers that create new Pods and claims.
        ("", "limitranges" | "resourcequotas") => 5,
        ("apps" | "batch" | "quilt.sh", _) | ("", "replicationcontrollers") => 6,
        // Webhooks and aggregated APIs come last, because their servers do not run before the rest is there.
        ("admissionregistration.k8s.io", _) | API_SERVICES => 8,
        other if is_custom(other) => 7,
        _ => 2,
    }
}
