//! Decides which objects move with a namespace, in which form, and in which order.

use quilt_values::field;
use quilt_values::volumes::PROVISIONED_BY;
use serde_json::{Value, json};

use super::inventory::{CLAIM, CRD, Inventory, JOB, Object, STORAGE_CLASS};
use super::kubectl::MANAGER;
use super::stop;

/// When an object is created in the new cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// Before the dry run of the others, which need it.
    Foundation,
    /// Before the application is stopped.
    Claim,
    /// Before anything runs that would generate a missing Secret.
    Configuration,
    Application,
    /// Last, because it could refuse the others: a webhook has no Pod yet, and a quota may be used up.
    Guard,
}

pub(super) fn find_stage(object: &Object) -> Stage {
    match (object.kind(), object.group_and_version().0) {
        ("Namespace" | "ServiceAccount" | CRD | STORAGE_CLASS, _) | (_, "scheduling.k8s.io" | "node.k8s.io") => {
            Stage::Foundation
        }
        (CLAIM, _) => Stage::Claim,
        ("ResourceQuota", _) | (_, "admissionregistration.k8s.io" | "apiregistration.k8s.io") => Stage::Guard,
        ("ReplicationController", _) => Stage::Application,
        (_, "" | "rbac.authorization.k8s.io" | "networking.k8s.io") => Stage::Configuration,
        _ => Stage::Application,
    }
}

/// Returns the namespace with which an object moves. It is `None` if the object stays behind, or a controller creates
/// it again.
pub(super) fn find_carrier<'a>(object: &'a Object, old: &Inventory) -> Option<&'a str> {
    let group = object.group_and_version().0;
    let has_data = matches!(object.kind(), "Secret" | "ConfigMap" | CLAIM);
    let is_derived = object.owners().iter().any(|owner| !has_data || owner["kind"] == "Pod");
    let is_api = object.namespace() == "default"
        && object.label("kubernetes.io/service-name").unwrap_or_else(|| object.name()) == "kubernetes";
    let stays = match object.kind() {
        "Pod" | JOB | "PersistentVolume" => true,
        "ConfigMap" => object.name() == "kube-root-ca.crt",
        "Service" | "EndpointSlice.discovery.k8s.io" => is_api,
        "Endpoints" => {
            let service = old.get("Service", object.namespace(), object.name());
            is_api
                || service
                    .is_none_or(|it| field::map(&it.value, &["spec", "selector"]).is_some_and(|it| !it.is_empty()))
        }
        _ => matches!(group, "helm.cattle.io" | "k3s.cattle.io"),
    };
    if is_derived || stays || !object.text(&["metadata", "deletionTimestamp"]).is_empty() {
        return None;
    }

    let is_setting = group == "rbac.authorization.k8s.io" || matches!(object.kind(), "Service" | "ConfigMap");
    let carrier = match object.namespace() {
        "" if object.kind() == "Namespace" => object.name(),
        "" => object.release_namespace()?,
        // Charts have roles there for their leader election, and Services for metrics.
        "kube-system" if is_setting => object.release_namespace()?,
        namespace => namespace,
    };
    Some(carrier).filter(|carrier| *carrier != "kube-system")
}

/// Whether a provisioner has created the volume. A claim of any other volume keeps naming it, and is not copied.
pub(super) fn is_provisioned(volume: &Object) -> bool {
    volume.annotation(PROVISIONED_BY).is_some()
}

/// Returns the object without what belongs to the old cluster.
pub(super) fn export(object: &Object, old: &Inventory) -> Object {
    let mut value = stop::as_before(object);
    field::remove(&mut value, &["status"]);
    if let Some(metadata) = field::ensure_map(&mut value, &["metadata"]) {
        metadata.retain(|key, _| ["name", "namespace", "labels", "annotations"].contains(&key.as_str()));
    }

    let mut removed: Vec<&[&str]> = Vec::new();
    let mut annotations = vec!["objectset.rio.cattle.io/", "deployment.kubernetes.io/revision"];
    match object.kind() {
        CLAIM => {
            annotations.extend(["pv.", "volume.", "volumes."]);
            removed.extend([&["spec", "dataSource"] as &[&str], &["spec", "dataSourceRef"]]);
            if old.find_volume(object).is_some_and(is_provisioned) {
                removed.push(&["spec", "volumeName"]);
            }
        }
        "Service" if object.text(&["spec", "clusterIP"]) != "None" => {
            removed.extend([&["spec", "clusterIP"] as &[&str], &["spec", "clusterIPs"]]);
        }
        "Secret" if is_account_token(object) => {
            annotations.push("kubernetes.io/service-account.uid");
            removed.push(&["data"]);
        }
        _ => {}
    }

    for path in removed {
        field::remove(&mut value, path);
    }
    if let Some(Value::Object(map)) = field::get_mut(&mut value, &["metadata", "annotations"]) {
        map.retain(|key, _| !annotations.iter().any(|start| key.starts_with(start)));
    }
    Object::new(value)
}

pub(super) fn is_account_token(secret: &Object) -> bool {
    secret.text(&["type"]) == "kubernetes.io/service-account-token"
}

/// What links a created object to the rest of the new cluster.
pub(super) struct Links {
    /// A merge patch with the object's owners, and with its field managers, without which Helm would report conflicts.
    pub(super) patch: Option<Value>,
    /// The owners that the new cluster lacks.
    pub(super) lost_owners: Vec<String>,
}

pub(super) fn plan_links(object: &Object, new: &Inventory) -> Links {
    let mut owners = Vec::new();
    let mut lost_owners = Vec::new();
    for reference in object.owners() {
        let Some(owner) = new.find_owner(object, reference) else {
            lost_owners.push(name_owner(reference));
            continue;
        };
        let mut reference = reference.clone();
        field::set(&mut reference, &["uid"], owner.text(&["metadata", "uid"]));
        owners.push(reference);
    }

    let is_kept = |entry: &&Value| entry["manager"] != MANAGER && entry["subresource"] != "status";
    let managers: Vec<&Value> = object.items(&["metadata", "managedFields"]).iter().filter(is_kept).collect();

    let mut patch = json!({});
    if !owners.is_empty() {
        field::set(&mut patch, &["metadata", "ownerReferences"], owners);
    }
    if !managers.is_empty() {
        field::set(&mut patch, &["metadata", "managedFields"], json!(managers));
    }
    Links { patch: Some(patch).filter(|patch| patch.get("metadata").is_some()), lost_owners }
}

pub(super) fn name_owner(reference: &Value) -> String {
    format!("{} {}", field::text_or_empty(reference, &["kind"]), field::text_or_empty(reference, &["name"]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_nothing_creates_again_moves() {
        let old = Inventory::from_yaml(
            "
            - {is: v1 Namespace default}
            - {is: v1 Namespace other}
            - {is: v1 Service default/kubernetes}
            - {is: v1 Endpoints default/kubernetes}
            - {is: v1 Service default/web, spec: {selector: {app: web}}}
            - {is: v1 Endpoints default/web}
            - {is: v1 Service default/nas}
            - {is: v1 Endpoints default/nas}
            - {is: v1 ConfigMap default/kube-root-ca.crt}
            - {is: v1 Secret default/sealed, metadata: &owned {ownerReferences: [{kind: SealedSecret}]}}
            - {is: apps/v1 ReplicaSet default/web, metadata: *owned}
            - {is: v1 PersistentVolumeClaim default/scratch, metadata: {ownerReferences: [{kind: Pod}]}}
            - {is: batch/v1 Job default/once}
            - {is: helm.cattle.io/v1 HelmChart default/web}
            - {is: rbac.authorization.k8s.io/v1 ClusterRole own}
            - {is: rbac.authorization.k8s.io/v1 ClusterRole web, metadata: &chart {annotations: {meta.helm.sh/release-namespace: default}}}
            - {is: rbac.authorization.k8s.io/v1 Role kube-system/web, metadata: *chart}",
        );

        let moved = old.all().filter(|object| find_carrier(object, &old) == Some("default"));
        let expected = [
            "clusterrole.rbac.authorization.k8s.io/web",
            "endpoints/nas in default",
            "namespace/default",
            "role.rbac.authorization.k8s.io/web in kube-system",
            "secret/sealed in default",
            "service/nas in default",
            "service/web in default",
        ];
        assert_eq!(Vec::from_iter(moved.map(Object::to_string)), expected);
    }

    #[test]
    fn only_a_claim_of_a_volume_made_by_hand_keeps_its_name() {
        let old = Inventory::from_yaml(
            "
            - {is: v1 PersistentVolume made, metadata: {annotations: {pv.kubernetes.io/provisioned-by: a}}}
            - {is: v1 PersistentVolume nfs}
            - {is: v1 PersistentVolumeClaim a/made, spec: {volumeName: made}}
            - {is: v1 PersistentVolumeClaim a/nfs, spec: {volumeName: nfs}}",
        );

        let specs = old.of_kind(CLAIM).map(|claim| export(claim, &old).value["spec"].take());
        assert_eq!(Vec::from_iter(specs), [json!({}), json!({"volumeName": "nfs"})]);
    }
}
