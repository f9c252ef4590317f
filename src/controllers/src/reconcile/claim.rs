//! PersistentVolumeClaims: each gets a PersistentVolume that users have created, or a new one for a directory on the node
//! of the first Pod that uses it. A claim that a Pod still uses is not removed.

use std::sync::Arc;

use quilt_objects::place;
use quilt_objects::quantity::Quantity;
use quilt_objects::stored::StoredObject;
use quilt_objects::well_known::{AGENT, DEFAULT_CLASS, HOSTNAME, LOCAL_VOLUMES};
use quilt_proto::Key;
use serde_json::{Value, json};

use super::volume;
use crate::deletion::remove_finalizer;
use crate::object::{Facts, Labels, Object, Phase, label_selector};
use crate::plan::{EventType, ObjectReference, Plan};
use crate::view::{LoadError, ReconcileContext, View};

const PROTECTION: &str = "kubernetes.io/pvc-protection";
const CLASS: [&str; 2] = ["spec", "storageClassName"];

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    if !view.settings.volumes {
        return Ok(plan);
    }
    let Some(mut claim) = view.load(key)? else { return Ok(plan) };
    let users = users(view, key);
    if claim.is_terminating() {
        if users.is_empty() && has_finalizer(&claim.value, PROTECTION) {
            remove_finalizer(&mut plan, view.cluster, claim, PROTECTION);
        }
        return Ok(plan);
    }
    if claim.text(&["status", "phase"]) == "Bound" {
        return Ok(plan);
    }
    let class = match place::text(&claim.value, &CLASS) {
        Some("") => None,
        Some(name) => load_class(view, name)?,
        None => default_class(view)?,
    };
    let class_is_new = place::get(&claim.value, &CLASS).is_none() && class.is_some();
    if let Some(class) = class.as_ref().filter(|_| class_is_new) {
        place::set(&mut claim.value, &CLASS, class.name());
    }
    if let Some(mut volume) = matching(view, &claim)? {
        bind(&mut claim.value, &mut volume.value);
        plan.update(volume);
        plan.update(claim);
        return Ok(plan);
    }
    let subject = ObjectReference::of("v1", "PersistentVolumeClaim", &claim.value);
    let is_open = claim.text(&["spec", "volumeName"]).is_empty();
    let is_ours = |class: &StoredObject| class.text(&["provisioner"]) == LOCAL_VOLUMES;
    if let Some(class) = class.filter(|class| is_open && is_ours(class)) {
        match provision(view, &claim, &class, &users, context) {
            Ok(Some((node, mut volume))) => {
                bind(&mut claim.value, &mut volume);
                place::set(&mut claim.value, &["metadata", "annotations", "volume.kubernetes.io/selected-node"], node);
                let name = place::text_or_empty(&volume, &["metadata", "name"]).to_owned();
                if let Some(key) = view.cluster.key("", "persistentvolumes", "", &name) {
                    plan.create(key, volume);
                    plan.update(claim);
                }
                let message = format!("Successfully provisioned volume {name}");
                plan.record_event(subject, EventType::Normal, "ProvisioningSucceeded", message);
                return Ok(plan);
            }
            Ok(None) => {
                let message = "waiting for first consumer to be created before binding".to_owned();
                plan.record_event(subject, EventType::Normal, "WaitForFirstConsumer", message);
            }
            Err(reason) => {
                let message = format!("failed to provision volume with StorageClass \"{}\": {reason}", class.name());
                plan.record_event(subject, EventType::Warning, "ProvisioningFailed", message);
            }
        }
    }
    if class_is_new {
        plan.update(claim);
    }
    Ok(plan)
}

/// The Pods on nodes that use a claim.
fn users<'a>(view: &View<'a>, key: &Key) -> Vec<&'a Arc<Object>> {
    let parts = key.parts();
    let uses = |pod: &&Arc<Object>| {
        pod.pod().is_some_and(|facts| {
            !facts.node.is_empty()
                && facts.phase < Phase::Succeeded
                && facts.claims.iter().any(|claim| **claim == *parts.name)
        })
    };
    view.cluster.resource("", "pods", parts.namespace).filter(uses).collect()
}

pub(super) fn has_finalizer(object: &Value, name: &str) -> bool {
    place::items(object, &["metadata", "finalizers"]).iter().any(|finalizer| finalizer.as_str() == Some(name))
}

fn load_class(view: &View<'_>, name: &str) -> Result<Option<StoredObject>, LoadError> {
    view.cluster.key("storage.k8s.io", "storageclasses", "", name).map_or(Ok(None), |key| view.load(&key))
}

/// The newest of the classes that are marked as the default.
fn default_class(view: &View<'_>) -> Result<Option<StoredObject>, LoadError> {
    let mut newest: Option<StoredObject> = None;
    for object in view.cluster.resource("storage.k8s.io", "storageclasses", "") {
        let Some(class) = view.load(&object.key)?.filter(|class| class.annotation(DEFAULT_CLASS) == Some("true"))
        else {
            continue;
        };
        if newest.as_ref().is_none_or(|newest| class.created_at() > newest.created_at()) {
            newest = Some(class);
        }
    }
    Ok(newest)
}

/// The smallest free volume that suits the claim, or the one that is reserved for it.
fn matching(view: &View<'_>, claim: &StoredObject) -> Result<Option<StoredObject>, LoadError> {
    let mut best: Option<((bool, i128), StoredObject)> = None;
    let volumes = view.cluster.resource("", "persistentvolumes", "");
    for object in volumes.filter(|volume| matches!(volume.facts, Facts::Volume { is_free: true })) {
        let Some(volume) = view.load(&object.key)?.filter(|volume| suits(volume, &object.labels, claim)) else {
            continue;
        };
        let rank = (place::get(&volume.value, &["spec", "claimRef"]).is_none(), capacity(&volume.value));
        if best.as_ref().is_none_or(|(lowest, _)| rank < *lowest) {
            best = Some((rank, volume));
        }
    }
    Ok(best.map(|(_, volume)| volume))
}

fn suits(volume: &StoredObject, labels: &Labels, claim: &StoredObject) -> bool {
    let wanted = claim.text(&["spec", "volumeName"]);
    if volume.is_terminating() || !(wanted.is_empty() || wanted == volume.name()) {
        return false;
    }
    if let Some(reserved) = place::get(&volume.value, &["spec", "claimRef"]) {
        let uid = place::text_or_empty(reserved, &["uid"]);
        return place::text_or_empty(reserved, &["name"]) == claim.name()
            && place::text_or_empty(reserved, &["namespace"]) == claim.namespace()
            && (uid.is_empty() || uid == claim.uid());
    }
    let modes = place::items(&volume.value, &["spec", "accessModes"]);
    let selector = place::get(&claim.value, &["spec", "selector"]);
    let is_selected =
        selector.is_none() || label_selector(selector).is_some_and(|selector| selector.matches_labels(labels));
    is_selected
        && volume.text(&CLASS) == claim.text(&CLASS)
        && volume_mode(&volume.value) == volume_mode(&claim.value)
        && place::items(&claim.value, &["spec", "accessModes"]).iter().all(|mode| modes.contains(mode))
        && capacity(&volume.value) >= requested(&claim.value)
}

fn volume_mode(object: &Value) -> &str {
    place::text(object, &["spec", "volumeMode"]).unwrap_or("Filesystem")
}

fn amount(value: Option<&Value>) -> i128 {
    value.and_then(|value| Quantity::from_value(value).ok()).map_or(0, Quantity::nano)
}

fn capacity(volume: &Value) -> i128 {
    amount(place::get(volume, &["spec", "capacity", "storage"]))
}

fn requested(claim: &Value) -> i128 {
    amount(place::get(claim, &["spec", "resources", "requests", "storage"]))
}

/// Makes a claim and a volume refer to each other.
fn bind(claim: &mut Value, volume: &mut Value) {
    let metadata = |field: &str| place::text_or_empty(claim, &["metadata", field]);
    let reference = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "namespace": metadata("namespace"), "name": metadata("name"), "uid": metadata("uid"),
    });
    place::set(volume, &["spec", "claimRef"], reference);
    place::set(volume, &["status", "phase"], "Bound");
    place::set(volume, &["metadata", "annotations", "pv.kubernetes.io/bound-by-controller"], "yes");
    if !has_finalizer(volume, volume::PROTECTION) {
        place::push(volume, &["metadata", "finalizers"], volume::PROTECTION);
    }
    place::set(claim, &["spec", "volumeName"], place::text_or_empty(volume, &["metadata", "name"]));
    place::set(claim, &["metadata", "annotations", "pv.kubernetes.io/bind-completed"], "yes");
    if !has_finalizer(claim, PROTECTION) {
        place::push(claim, &["metadata", "finalizers"], PROTECTION);
    }
    place::set(claim, &["status", "phase"], "Bound");
    for field in ["accessModes", "capacity"] {
        place::set_or_remove(claim, &["status", field], place::get(volume, &["spec", field]).cloned());
    }
}

/// The node of the first Pod that uses the claim, and a volume for a directory there. `None` if no Pod uses it yet.
fn provision(
    view: &View<'_>,
    claim: &StoredObject,
    class: &StoredObject,
    users: &[&Arc<Object>],
    context: &mut ReconcileContext,
) -> Result<Option<(String, Value)>, &'static str> {
    let age = |pod: &Object| (pod.created, pod.name().to_owned());
    let first = users.iter().filter(|pod| pod.deletion.is_none()).min_by_key(|pod| age(pod));
    let Some(node) = first.and_then(|pod| view.cluster.node(&pod.pod()?.node)) else { return Ok(None) };
    if volume_mode(&claim.value) != "Filesystem" {
        return Err("only volume mode Filesystem is supported");
    }
    let modes = place::items(&claim.value, &["spec", "accessModes"]);
    if !modes.iter().all(|mode| matches!(mode.as_str(), Some("ReadWriteOnce" | "ReadWriteOncePod"))) {
        return Err("only access mode ReadWriteOnce is supported: the volume is a directory of one node");
    }
    if !node.labels.contains_key(AGENT) {
        return Err("the node of the Pod has no Quilt agent");
    }
    let name = format!("pvc-{}", claim.uid());
    let host = node.labels.get(HOSTNAME).map_or_else(|| node.name(), String::as_str);
    let on_node = json!({"key": HOSTNAME, "operator": "In", "values": [host]});
    let mut metadata = context.new_metadata("", &name);
    place::remove(&mut metadata, &["namespace"]);
    place::set(&mut metadata, &["annotations", "pv.kubernetes.io/provisioned-by"], LOCAL_VOLUMES);
    let storage = place::get(&claim.value, &["spec", "resources", "requests", "storage"]);
    let policy = place::text(&class.value, &["reclaimPolicy"]).unwrap_or("Delete");
    let volume = json!({
        "metadata": metadata,
        "spec": {
            "accessModes": modes, "capacity": {"storage": storage}, "volumeMode": "Filesystem",
            "persistentVolumeReclaimPolicy": policy, "storageClassName": class.name(),
            "csi": {"driver": LOCAL_VOLUMES, "volumeHandle": name, "volumeAttributes": {"node": node.name()}},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
        },
    });
    Ok(Some((node.name().to_owned(), volume)))
}
