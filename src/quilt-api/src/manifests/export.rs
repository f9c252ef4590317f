//! Makes stored objects *portable*: removes what the control plane has added, so that they can be applied again, also
//! in another cluster. The `managedFields` of an object say which fields users have set.
//!
//! An *export* is the portable form of an *application*: the objects that were applied from one manifest, which a label
//! marks.

use quilt_kube_api::store::records;
use quilt_kube_api::write::field_changes::MASK;
use quilt_kube_api::write::field_manager::QUILT;
use quilt_objects::apply::{self, BEFORE_FIRST_APPLY, Manager};
use quilt_objects::kinds::Kind;
use quilt_objects::rules::custom::establish::FINALIZER;
use quilt_objects::rules::hooks::JOB_LABELS;
use quilt_objects::rules::system_objects::{
    EXTENSION_AUTHENTICATION, JOIN_CONFIG_MAPS, ROOT_CA, SERVICE_ACCOUNT, SYSTEM_NAMESPACES,
};
use quilt_proto::Key;
use quilt_values::field;
use quilt_values::volumes::{ATTRIBUTES_PROTECTION, CLAIM_PROTECTION, VOLUME_PROTECTION};
use quilt_values::well_known::{
    API_SERVICE, APPLICATION, LAST_APPLIED, PREFIX, SERVICE_ACCOUNT_TOKEN, SERVICE_ACCOUNT_UID,
};
use serde_json::{Value, json};

use super::stored;

/// Metadata that users write.
const METADATA: [&str; 5] = ["annotations", "finalizers", "labels", "name", "namespace"];
/// Finalizers that the control plane sets.
const FINALIZERS: [&str; 6] =
    [FINALIZER, "foregroundDeletion", "orphan", ATTRIBUTES_PROTECTION, CLAIM_PROTECTION, VOLUME_PROTECTION];
/// The prefix of the annotations that the Deployment controller sets.
const DEPLOYMENT: &str = "deployment.kubernetes.io/";

/// The fields that the cluster fills in for these core kinds, unless a user has set them. [`apply::extract`] leaves
/// them in if the object was created before `managedFields` were recorded for it.
const ALLOCATED: [(&str, &[&str]); 13] = [
    ("Node", &["spec", "podCIDR"]),
    ("Node", &["spec", "podCIDRs"]),
    ("PersistentVolume", &["metadata", "annotations", "pv.kubernetes.io/bound-by-controller"]),
    ("PersistentVolume", &["spec", "claimRef"]),
    ("PersistentVolumeClaim", &["metadata", "annotations", "pv.kubernetes.io/bind-completed"]),
    ("PersistentVolumeClaim", &["metadata", "annotations", "volume.kubernetes.io/selected-node"]),
    ("PersistentVolumeClaim", &["metadata", "annotations", "pv.kubernetes.io/bound-by-controller"]),
    ("PersistentVolumeClaim", &["metadata", "annotations", "volume.kubernetes.io/storage-provisioner"]),
    ("PersistentVolumeClaim", &["metadata", "annotations", "volume.beta.kubernetes.io/storage-provisioner"]),
    ("PersistentVolumeClaim", &["spec", "volumeName"]),
    ("Pod", &["spec", "nodeName"]),
    ("Pod", &["spec", "priority"]),
    ("Service", &["spec", "healthCheckNodePort"]),
];

/// The fields that would mean nothing in another cluster. They are removed regardless of who has set them.
const LOCAL: [(&str, &[&str]); 5] = [
    ("Namespace", &["metadata", "labels", "kubernetes.io/metadata.name"]),
    ("Namespace", &["spec", "finalizers"]),
    ("PersistentVolume", &["spec", "claimRef", "resourceVersion"]),
    ("PersistentVolume", &["spec", "claimRef", "uid"]),
    ("Secret", &["metadata", "annotations", SERVICE_ACCOUNT_UID]),
];

/// Whether an export omits this object, because every cluster creates it by itself. `portable` is its portable form.
pub(super) fn is_left_out(key: &Key, object: &Value, portable: &Value) -> bool {
    let is_unchanged = || {
        let count = |path: &[&str]| field::map(portable, path).map_or(0, serde_json::Map::len);
        // An untouched object has only `apiVersion`, `kind` and `metadata`. Its metadata has only the name, the
        // namespace and the labels, and its only label is that of the application.
        let metadata = 2 + usize::from(!key.parts().namespace.is_empty());
        count(&[]) == 3 && count(&["metadata"]) == metadata && count(&["metadata", "labels"]) == 1
    };

    let parts = key.parts();
    match (parts.group, parts.resource) {
        ("", "namespaces") if SYSTEM_NAMESPACES.contains(&parts.name) => is_unchanged(),
        ("", "serviceaccounts") if parts.name == SERVICE_ACCOUNT => is_unchanged(),
        // These ConfigMaps have the CA and the addresses of this cluster.
        ("", "configmaps")
            if parts.name == ROOT_CA
                || (parts.namespace, parts.name) == EXTENSION_AUTHENTICATION
                || JOIN_CONFIG_MAPS.contains(&(parts.namespace, parts.name)) =>
        {
            true
        }
        ("", "services") if (parts.namespace, parts.name) == API_SERVICE => true,
        // An object that has an owner, and was not applied from a manifest, is left out. A Kubernetes operator has
        // created it and copied the application's label from the owner. That operator will create it in another cluster
        // too. A Secret with a service-account token is the exception, and is exported.
        _ => {
            !field::items(object, &["metadata", "ownerReferences"]).is_empty()
                && !stored::is_applied(object)
                && object["type"] != SERVICE_ACCOUNT_TOKEN
        }
    }
}

/// Whether the fields of this field manager can be part of a manifest.
fn is_user(manager: &Manager) -> bool {
    manager.name != "kube-controller-manager" && matches!(&*manager.subresource, "" | "scale" | "resize")
}

/// Returns what users have set in an object, without what belongs only to this cluster.
pub(super) fn portable(kind: &Kind, stored: &Value) -> Value {
    let asked_for = UserFields::from_managed_fields(stored);
    let mut portable = apply::extract(kind, stored, is_user).unwrap_or_else(|| stored.clone());
    let object = &mut portable;
    if kind.subresource("status").is_some() {
        field::remove(object, &["status"]);
    }

    let allocated = ALLOCATED.iter().filter(|(name, path)| *name == kind.kind && !asked_for.has(path));
    for (_, path) in allocated.chain(&LOCAL).filter(|(name, _)| *name == kind.kind && kind.group.is_empty()) {
        field::remove(object, path);
    }

    match (&*kind.group, &*kind.kind) {
        ("", "Service") => strip_service(object, &asked_for),
        ("", "Secret") if stored["type"] == SERVICE_ACCOUNT_TOKEN => {
            for key in ["ca.crt", "namespace", "token"] {
                field::remove(object, &["data", key]);
            }
            remove_if_empty(object, &["data"]);
        }
        ("batch", "Job") => strip_job(object),
        ("rbac.authorization.k8s.io", "ClusterRole") if !stored["aggregationRule"].is_null() => {
            field::remove(object, &["rules"]);
        }
        _ => {}
    }

    strip_metadata(object);
    if kind.custom.is_none() {
        remove_if_empty(object, &["spec"]);
    }

    portable
}

/// Removes the metadata, labels, annotations and finalizers that the control plane sets.
fn strip_metadata(object: &mut Value) {
    if let Some(metadata) = field::get_mut(object, &["metadata"]).and_then(Value::as_object_mut) {
        metadata.retain(|field, _| METADATA.contains(&field.as_str()));
    }
    field::retain(object, &["metadata", "finalizers"], |own| !FINALIZERS.iter().any(|finalizer| own == finalizer));

    for part in ["labels", "annotations", "finalizers"] {
        if let Some(map) = field::get_mut(object, &["metadata", part]).and_then(Value::as_object_mut) {
            map.retain(|key, _| {
                key == APPLICATION || !(key.starts_with(PREFIX) || key.starts_with(DEPLOYMENT) || key == LAST_APPLIED)
            });
        }
        remove_if_empty(object, &["metadata", part]);
    }
}

fn remove_if_empty(object: &mut Value, path: &[&str]) {
    if field::get(object, path).is_some_and(|value| *value == json!({}) || *value == json!([])) {
        field::remove(object, path);
    }
}

/// Removes the cluster IPs and node ports of a Service, unless a user has asked for exactly these.
fn strip_service(object: &mut Value, asked_for: &UserFields<'_>) {
    let is_headless = field::text(object, &["spec", "clusterIP"]) == Some("None");
    let asks = ["clusterIP", "clusterIPs"].iter().any(|field| asked_for.has(&["spec", field]));
    if !is_headless && !asks {
        field::remove(object, &["spec", "clusterIP"]);
        field::remove(object, &["spec", "clusterIPs"]);
    }

    for port in field::items_mut(object, &["spec", "ports"]) {
        let key = json!({"port": port["port"], "protocol": field::text(port, &["protocol"]).unwrap_or("TCP")});
        if !asked_for.has_steps(&["f:spec", "f:ports", &format!("k:{key}"), "f:nodePort"]) {
            field::remove(port, &["nodePort"]);
        }
    }
}

/// Removes the selector and the labels that a Job gets from its uid.
fn strip_job(object: &mut Value) {
    if field::flag(object, &["spec", "manualSelector"]) {
        return;
    }

    field::remove(object, &["spec", "selector"]);
    for label in JOB_LABELS {
        field::remove(object, &["spec", "template", "metadata", "labels", label]);
        field::remove(object, &["metadata", "labels", label]);
    }
}

/// The fields that clients have set: the `fieldsV1` of their entries in `managedFields`.
struct UserFields<'a>(Vec<&'a Value>);

impl<'a> UserFields<'a> {
    fn from_managed_fields(object: &'a Value) -> Self {
        let entries = field::items(object, &["metadata", "managedFields"]).iter();
        let entries = entries.filter(|entry| {
            entry["manager"] != BEFORE_FIRST_APPLY && entry["manager"] != QUILT.name && entry["subresource"].is_null()
        });
        Self(entries.map(|entry| &entry["fieldsV1"]).collect())
    }

    fn has(&self, path: &[&str]) -> bool {
        self.0.iter().any(|fields| path.iter().try_fold(*fields, |at, field| at.get(format!("f:{field}"))).is_some())
    }

    /// Like [`Self::has`], for a path in the notation of `fieldsV1`, such as `f:spec`.
    fn has_steps(&self, steps: &[&str]) -> bool {
        self.0.iter().any(|fields| field::get(fields, steps).is_some())
    }
}

/// Replaces each secret value of an object with a placeholder.
pub(super) fn mask(kind: &Kind, object: &mut Value) {
    for field in records::sensitive(kind) {
        if let Some(values) = field::get_mut(object, &[field]).and_then(Value::as_object_mut) {
            for value in values.values_mut() {
                *value = MASK.into();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quilt_objects::kinds::registry::registry;

    use super::*;

    /// An address that was allocated is left out. An address that a user asked for stays.
    #[test]
    fn addresses_of_a_service() {
        let kind = registry().kind("", "v1", "Service").expect("a kind");
        let fields = json!({"f:spec": {"f:ports": {"k:{\"port\":80,\"protocol\":\"TCP\"}": {"f:nodePort": {}}}}});
        let service = json!({
            "metadata": {"name": "a", "uid": "u", "ownerReferences": [], "managedFields": [{"fieldsV1": fields}],
                "annotations": {LAST_APPLIED: "{}"}, "labels": {APPLICATION: "shop"}},
            "spec": {"type": "NodePort", "clusterIP": "10.96.0.9", "clusterIPs": ["10.96.0.9"], "ports": [
                {"port": 80, "protocol": "TCP", "nodePort": 30080}, {"port": 81, "protocol": "TCP", "nodePort": 31234}]},
            "status": {"loadBalancer": {}},
        });

        let service = portable(kind, &service);
        assert_eq!(
            service,
            json!({
                "metadata": {"name": "a", "labels": {APPLICATION: "shop"}},
                "spec": {"type": "NodePort", "ports": [
                    {"port": 80, "protocol": "TCP", "nodePort": 30080}, {"port": 81, "protocol": "TCP"}]},
            })
        );

        let headless = json!({"spec": {"clusterIP": "None", "clusterIPs": ["None"]}});
        let headless = portable(kind, &headless);
        assert_eq!(headless, json!({"spec": {"clusterIP": "None", "clusterIPs": ["None"]}}));
    }

    /// What a Job gets from its uid is left out, so that it can be created again.
    #[test]
    fn selectors_of_a_job() {
        let kind = registry().kind("batch", "v1", "Job").expect("a kind");
        let job = json!({"metadata": {"name": "j"}, "spec": {"selector": {"matchLabels": {"controller-uid": "u"}},
            "template": {"metadata": {"labels": {"controller-uid": "u", "app": "j"}}}}});

        let job = portable(kind, &job);
        assert_eq!(job["spec"], json!({"template": {"metadata": {"labels": {"app": "j"}}}}));
    }
}
