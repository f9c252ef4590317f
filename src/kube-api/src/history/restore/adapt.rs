//! Adapts an earlier version of an object to the cluster as it is now, before a restore writes it.
//!
//! A *restore* writes earlier versions of Kubernetes objects, from the history of a cluster or from a backup, into a
//! cluster. Some fields must not come back as they were, because controllers and nodes have decided them: addresses,
//! the node of a Pod, the binding of a volume, the status. A *claim* is a PersistentVolumeClaim, and a *directory* is a
//! PersistentVolume of quiltd's built-in volume driver, whose data is in a directory on one node. A *clone* is a
//! cluster that is filled with the objects of another cluster.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use quilt_api_types::volume_backups::Orphans;
use quilt_api_types::volume_backups::{REQUEST, STATUS};
use quilt_objects::codec::record::put_back;
use quilt_objects::kinds::Kind;
use quilt_proto::state::ChangeKind;
use quilt_proto::{Key, Revision};
use quilt_raft::View;
use quilt_values::stored::StoredObject;
use quilt_values::volumes::{BIND_COMPLETED, BOUND_BY_CONTROLLER, CREATED, SELECTED_NODE, USED};
use quilt_values::well_known::{APPLICATION, LOCAL_VOLUMES, PREFIX, UPDATED_AT};
use quilt_values::{condition, field, phase};
use serde_json::{Map, Value};

use super::draft::Draft;
use super::note::Note;
use super::owners;
use super::rules::{self, CLAIMS, FINALIZERS, JOBS, NAMESPACES, NODES, PODS, SERVICES, UID, VOLUMES, resource_of};
use crate::access::authn::token::internal;
use crate::access::authz::GROUP as RBAC;
use crate::http::problem::Problem;
use crate::store::cidr::Ipv4Block;
use crate::store::directory::Cluster;
use crate::store::record;
use crate::write::metadata;

/// Annotations of a claim or a volume that record its binding, and what its node has reported.
const BINDING: [&str; 8] = [
    quilt_values::volumes::SOURCE,
    USED,
    STATUS,
    BIND_COMPLETED,
    BOUND_BY_CONTROLLER,
    SELECTED_NODE,
    "volume.kubernetes.io/storage-provisioner",
    "volume.beta.kubernetes.io/storage-provisioner",
];
/// Annotations with which the control plane counts and dates changes.
const COUNTERS: [&str; 3] =
    ["deployment.kubernetes.io/revision", "deprecated.daemonset.template.generation", UPDATED_AT];
/// Annotations that are messages between users and the node of a claim, such as a request for a backup. A restore never
/// resets them to their earlier values.
const MESSAGES: [&str; 3] = [REQUEST, STATUS, USED];
/// The fields of `metadata` that do not count as written by users.
const OWN_METADATA: [&str; 6] =
    ["creationTimestamp", "finalizers", "generation", "managedFields", "resourceVersion", "uid"];

/// The most versions of one Job or Pod that are read to learn whether it has ended.
const VERSIONS_MAX: usize = 10_000;

pub(super) fn has_status(kind: &Kind) -> bool {
    kind.subresource("status").is_some()
}

/// Returns the part of an object that users have written, as JSON.
pub(super) fn render_content(kind: &Kind, object: &Value) -> Vec<u8> {
    let head = copy_content_metadata(object);
    let members = [object, &head].into_iter().filter_map(Value::as_object).flatten();

    let mut content = BTreeMap::new();
    content.extend(members.filter(|(name, _)| *name != "status" || !has_status(kind)));
    serde_json::to_vec(&content).expect("values always serialize into memory")
}

/// Reduces an object to what users and controllers write, other than its status.
pub(super) fn keep_written_part(has_status: bool, object: &mut Value) {
    let mut head = copy_written_metadata(object);
    field::set_or_remove(object, &["metadata"], field::remove(&mut head, &["metadata"]));
    if has_status {
        field::remove(object, &["status"]);
    }
}

/// Whether two objects would be equal after [`keep_written_part`].
pub(super) fn has_same_written_part(kind: &Kind, one: &Value, other: &Value) -> bool {
    let ignored: &[&str] = if has_status(kind) { &["metadata", "status"] } else { &["metadata"] };
    copy_written_metadata(one) == copy_written_metadata(other) && field::equal_except(one, other, ignored)
}

/// Returns an object that has only the metadata which users write.
fn copy_content_metadata(object: &Value) -> Value {
    let mut head = Value::Object(Map::new());
    if let Some(metadata) = field::map(object, &["metadata"]) {
        let written = metadata.iter().filter(|(name, _)| !OWN_METADATA.contains(&name.as_str()));
        head["metadata"] = written.map(|(name, value)| (name.clone(), value.clone())).collect();
    }
    keep_annotations(&mut head, &Value::Null, &COUNTERS);
    keep_annotations(&mut head, &Value::Null, &MESSAGES);
    head
}

/// Returns an object that has only the metadata which users write, and the finalizers.
fn copy_written_metadata(object: &Value) -> Value {
    let mut head = copy_content_metadata(object);
    if !field::items(object, &FINALIZERS).is_empty() {
        field::keep(&mut head, object, &FINALIZERS);
    }
    head
}

/// Gives the annotations `names` the values that they have in `current`, and removes those that it lacks.
fn keep_annotations(object: &mut Value, current: &Value, names: &[&str]) {
    for name in names {
        field::keep(object, current, &["metadata", "annotations", name]);
    }
    if field::map(object, &["metadata", "annotations"]).is_some_and(Map::is_empty) {
        field::remove(object, &["metadata", "annotations"]);
    }
}

/// Prepares an earlier `object` for an update of `current`: copies into it what controllers have decided since.
pub(super) fn to_existing(key: &Key, object: &mut Value, current: &Value) {
    let has_address =
        |service: &Value| field::text_or_empty(service, &["spec", "clusterIP"]).parse::<Ipv4Addr>().is_ok();

    let kept: &[&[&str]] = match resource_of(key) {
        NAMESPACES => &[&["spec"]],
        SERVICES if has_address(object) && has_address(current) => &[&["spec", "clusterIP"], &["spec", "clusterIPs"]],
        CLAIMS => &[&["spec", "volumeName"], &["spec", "storageClassName"]],
        // Keep the current reclaim policy too: with its earlier policy, a released volume might be deleted at once.
        VOLUMES if field::text(current, &["status", "phase"]) == Some("Released") => {
            &[&["spec", "claimRef"], &["spec", "persistentVolumeReclaimPolicy"]]
        }
        VOLUMES => &[&["spec", "claimRef"]],
        PODS => {
            keep_placement(object, current);
            &[&["spec", "nodeName"], &["spec", "schedulingGates"]]
        }
        (RBAC, _) if field::get(object, &["aggregationRule"]).is_some() => &[&["rules"]],
        _ => &[],
    };

    for path in kept {
        field::keep(object, current, path);
    }

    for field in ["finalizers", "resourceVersion", "uid"] {
        field::keep(object, current, &["metadata", field]);
    }

    // The current status stays, so keep the entries of `managedFields` that own its fields too.
    let records = owners::combine_records(object, current);
    field::set_or_remove(object, &owners::RECORDS, records);

    keep_annotations(object, current, &BINDING);
    keep_annotations(object, current, &COUNTERS);
    keep_annotations(object, current, &MESSAGES);

    // Keep the annotation that says that the directory was created. Without it, the node would create a lost directory
    // again, empty.
    if field::get(current, &["metadata", "annotations", CREATED]).is_some() {
        keep_annotations(object, current, &[CREATED]);
    }
}

/// Returns the `current` Node with the labels, the taints and the cordon of an earlier version. The taints that reflect
/// its conditions stay as they are now.
pub(super) fn to_existing_node(earlier: &Value, current: &Value) -> Value {
    const TAINTS: [&str; 2] = ["spec", "taints"];

    let mut node = current.clone();
    field::keep(&mut node, earlier, &["metadata", "labels"]);
    field::keep(&mut node, earlier, &["spec", "unschedulable"]);

    let is_automatic = |taint: &&Value| field::text_or_empty(taint, &["key"]).starts_with("node.kubernetes.io/");
    let set_by_users = |node| Vec::from_iter(field::items(node, &TAINTS).iter().filter(|it| !is_automatic(it)));
    if set_by_users(earlier) != set_by_users(current) {
        let taints = field::items(current, &TAINTS).iter().filter(is_automatic).chain(set_by_users(earlier));
        field::set(&mut node, &TAINTS, Vec::from_iter(taints.cloned()));
    }

    node
}

/// Whether the history shows that this Job or Pod has ended, which may have been after the version in `object`.
pub(super) fn has_ended_since(view: &View, key: &Key, object: &Value) -> Result<bool, Problem> {
    if !matches!(resource_of(key), JOBS | PODS) {
        return Ok(false);
    }

    let mut upto = view.revision();
    for _ in 0..VERSIONS_MAX {
        let past = view.at(upto)?;
        let last = past.last_change(key)?;
        if last.as_ref().is_none_or(|(_, change)| change.kind() != ChangeKind::Delete)
            && let Some((version, _)) = record(&past, key)?
            && field::get(&version, &UID) == field::get(object, &UID)
        {
            if resource_of(key) == JOBS {
                return Ok(is_finished(&version));
            }
            // A Pod that is being deleted may have ended only because of the deletion, which does not count. So the
            // last version from before the deletion decides.
            if !metadata::is_deleting(&version) {
                return Ok(phase::has_ended(&version));
            }
        }

        let Some((revision, _)) = last.filter(|(revision, _)| *revision > view.floor(key.cluster())) else { break };
        upto = Revision::new(revision.get() - 1);
    }
    Ok(false)
}

pub(super) fn is_finished(job: &Value) -> bool {
    condition::is_true(job, "Complete") || condition::is_true(job, "Failed")
}

/// Copies from `current` what the scheduler, admission and debugging have added to a Pod.
fn keep_placement(pod: &mut Value, current: &Value) {
    for part in ["labels", "annotations"] {
        let names = [&*pod, current].into_iter().filter_map(|pod| field::map(pod, &["metadata", part])).flatten();
        let names = names.map(|(name, _)| name.clone()).filter(|name| name.starts_with(PREFIX) && name != APPLICATION);
        for name in Vec::from_iter(names) {
            field::keep(pod, current, &["metadata", part, &name]);
        }
    }
    for field in ["ephemeralContainers", "priority", "preemptionPolicy"] {
        field::keep(pod, current, &["spec", field]);
    }
}

/// Returns why an object that is gone must not be created again, if there is a reason.
pub(super) fn reason_to_skip(key: &Key, object: &Value, is_absent: bool) -> Option<Note> {
    match resource_of(key) {
        PODS if phase::has_ended(object) => Some(Note::HasEnded),
        NODES => Some("a deleted Node comes back when its host joins again, with a new join token".into()),
        VOLUMES if is_absent && goes_with_claim(object) => Some("its storage is deleted with its claim".into()),
        _ => None,
    }
}

/// Whether the volume's storage is deleted once its claim is.
fn goes_with_claim(volume: &Value) -> bool {
    rules::is_provisioned(volume) && field::text(volume, &["spec", "persistentVolumeReclaimPolicy"]) == Some("Delete")
}

/// Prepares an object for its creation, in place of `current` if there is one. Removes its status and its uid where the
/// new object must not reuse them. Returns a note to show the user beside this object.
pub(super) fn to_new(
    draft: &mut Draft,
    cluster: &Cluster,
    key: &Key,
    kind: &Kind,
    object: &mut Value,
    current: Option<&Value>,
) -> Result<Option<Note>, Problem> {
    let same = current.filter(|current| field::get(current, &UID) == field::get(object, &UID));
    if let Some(same) = same {
        let is_storage = matches!(resource_of(key), CLAIMS | VOLUMES);
        if is_storage {
            to_existing(key, object, same);
            field::retain(object, &["metadata", "finalizers"], |name| name != "orphan" && name != "foregroundDeletion");
        }
        if is_storage || (resource_of(key) == JOBS && is_finished(same)) {
            field::keep(object, same, &["status"]);
        }
    }

    let (keeps_status, note) = match resource_of(key) {
        JOBS if is_finished(object) => (true, None),
        JOBS => (false, Some("it had not finished, and starts from the beginning".into())),
        SERVICES if field::items(object, &["status", "loadBalancer", "ingress"]).is_empty() => (false, None),
        SERVICES if has_free_balancer(&draft.view, cluster, object)? => (true, None),
        SERVICES => (false, Some("the address of its load balancer is assigned anew".into())),
        PODS => {
            keep_placement(object, &Value::Null);
            // The Pod keeps its node only if a client has set it, and not the scheduler.
            let is_pinned = |fields: &Value| {
                fields.get("subresource").is_none()
                    && field::get(fields, &["fieldsV1", "f:spec", "f:nodeName"]).is_some()
            };
            if !field::items(object, &["metadata", "managedFields"]).iter().any(is_pinned) {
                field::remove(object, &["spec", "nodeName"]);
            }
            // A node never starts a Pod again that it has stopped, so the Pod needs a new uid.
            field::remove(object, &UID);
            (false, Some("it starts anew, with another uid".into()))
        }
        CLAIMS if same.is_some() => (true, is_bound(object).then_some(Note::DataIsKept)),
        VOLUMES if same.is_some() => (true, None),
        CLAIMS => bind_claim(draft, key, object)?,
        VOLUMES if lacks_node(&draft.view, key, object)? => {
            (false, Some("it is on a node that this cluster does not have, so Pods that use it stay pending".into()))
        }
        // A custom resource keeps its status: its operator may have recorded there what it has made outside of the
        // cluster.
        other if rules::is_custom(other) => {
            if has_status(kind) {
                // The new object's generation starts anew, so the old `observedGeneration` would be wrong.
                field::remove(object, &["status", "observedGeneration"]);
            }
            (true, None)
        }
        _ => (false, None),
    };

    if has_status(kind) && !keeps_status {
        field::remove(object, &["status"]);
    }

    Ok(note)
}

/// Whether a volume is a directory on a node that the cluster does not have, as in a clone.
fn lacks_node(view: &View, key: &Key, volume: &Value) -> Result<bool, Problem> {
    let Some(node) = read_directory_node(volume) else { return Ok(false) };
    let Ok(node) = Key::new(key.cluster(), NODES.0, NODES.1, "", node) else {
        return Ok(false);
    };
    Ok(view.revision_of(&node)?.is_none())
}

/// Returns the name of the node on which a volume lies, if the volume is a directory.
pub(super) fn read_directory_node(volume: &Value) -> Option<&str> {
    let node = field::text(volume, &["spec", "csi", "volumeAttributes", "node"])?;
    is_directory(volume).then_some(node)
}

/// Returns whether a Node is ready, or `None` if the cluster of `key` has no such Node.
pub(super) fn read_readiness(view: &View, key: &Key, node: &str) -> Result<Option<bool>, Problem> {
    let node = rules::sibling(key, NODES, "", node).map(|node| record(view, &node)).transpose()?.flatten();
    Ok(node.map(|(node, _)| condition::is_true(&node, "Ready")))
}

/// Returns the node of a directory if that node is missing, is not ready, or has lost the directory. No Pod can use the
/// volume then.
pub(super) fn find_lost_node<'a>(view: &View, key: &Key, volume: &'a Value) -> Result<Option<&'a str>, Problem> {
    let Some(node) = read_directory_node(volume) else { return Ok(None) };
    let stored = rules::sibling(key, NODES, "", node).map(|node| record(view, &node)).transpose()?.flatten();

    let name = field::text_or_empty(volume, &["metadata", "name"]);
    let has_directory = stored.is_some_and(|(stored, _)| {
        condition::is_true(&stored, "Ready") && !Orphans::read(&stored).missing.iter().any(|lost| lost == name)
    });
    Ok((!has_directory).then_some(node))
}

pub(super) fn is_directory(volume: &Value) -> bool {
    field::text(volume, &["spec", "csi", "driver"]) == Some(LOCAL_VOLUMES)
}

pub(super) fn is_bound(claim: &Value) -> bool {
    field::text(claim, &["status", "phase"]) == Some("Bound")
}

/// Returns the volume at `key`, unless its data is being deleted. Adds preconditions to `draft`, the transaction of the
/// restore, so that it fails if the deletion of the data begins before it commits.
pub(super) fn find_intact_volume(draft: &mut Draft, key: &Key) -> Result<Option<Value>, Problem> {
    let Some((volume, _)) = record(&draft.view, key)?.filter(|(volume, _)| !metadata::is_deleting(volume)) else {
        return Ok(None);
    };

    // Other provisioners delete the data at once. The built-in driver keeps a directory until it starts the Pod
    // `cleaner`, which removes the directory.
    let cleaner = rules::sibling(key, PODS, "kube-system", &format!("delete-{}", key.parts().name));
    let cleaner = if is_directory(&volume) { cleaner } else { None };
    match cleaner {
        Some(cleaner) if draft.view.revision_of(&cleaner)?.is_some() => return Ok(None),
        Some(cleaner) => draft.rely_on(&cleaner)?,
        None if goes_with_claim(&volume) => return Ok(None),
        None => {}
    }

    draft.rely_on(key)?;
    Ok(Some(volume))
}

pub(super) fn forget_binding(claim: &mut Value) {
    keep_annotations(claim, &Value::Null, &BINDING);
}

/// Binds a claim that is created again to its former volume, if that still has the data, and otherwise prepares it for
/// a new volume. Returns whether the claim is bound, and a note to show the user.
fn bind_claim(draft: &mut Draft, key: &Key, claim: &mut Value) -> Result<(bool, Option<Note>), Problem> {
    if let Some(named) = rules::volume_of(key, claim)
        && let Some(mut volume) = find_intact_volume(draft, &named)?
    {
        // If the restore creates the volume too, nothing is known about its data, so there is no note.
        let is_away = find_lost_node(&draft.view, &named, &volume)?.is_some();
        let note = if draft.view.is_pending(&named) {
            None
        } else if is_away {
            Some(Note::DataIsAway)
        } else {
            Some(Note::DataIsKept)
        };

        match field::text(&volume, &["spec", "claimRef", "uid"]) {
            None => return Ok((false, note)),
            holder if holder == field::text(claim, &UID) => {
                // A controller may have just decided to delete the volume's data. Writing the volume makes that
                // controller's transaction fail.
                if goes_with_claim(&volume) {
                    field::set(&mut volume, &["status", "phase"], "Bound");
                    draft.add(Vec::new(), vec![put_back(&StoredObject::new(named, volume)).into()])?;
                }
                return Ok((true, note));
            }
            Some(_) => {}
        }
    }

    // The claim needs a new uid, because provisioners name storage after it. The storage with the old name may be in
    // deletion or, if this cluster is a clone, belong to the original cluster.
    field::remove(claim, &UID);
    let was_bound = is_bound(claim);
    if was_bound {
        field::remove(claim, &["spec", "volumeName"]);
    }
    forget_binding(claim);
    Ok((false, was_bound.then_some(Note::GetsEmptyVolume)))
}

/// Whether the load balancer address of a Service lies in the cluster's range for load balancers, and no Service has
/// that address now.
pub(super) fn has_free_balancer(view: &View, cluster: &Cluster, service: &Value) -> Result<bool, Problem> {
    let [ingress] = field::items(service, &["status", "loadBalancer", "ingress"]) else { return Ok(false) };

    let address = field::text_or_empty(ingress, &["ip"]);
    let pool = Ipv4Block::parse(&cluster.load_balancer_cidr).ok().zip(address.parse::<Ipv4Addr>().ok());
    match internal(&cluster.id, "loadbalancerips", address) {
        Some(key) if pool.is_some_and(|(pool, address)| pool.contains(address)) => {
            Ok(view.revision_of(&key)?.is_none())
        }
        _ => Ok(false),
    }
}

/// Calls `write` with the object. As long as `write` refuses a Service because an address or a node port is not free,
/// removes that address or port from the Service, adds a note, and calls `write` again.
pub(super) fn with_free_addresses<T>(
    key: &Key,
    object: &mut Value,
    notes: &mut Vec<Note>,
    mut write: impl FnMut(&Value) -> Result<T, Problem>,
) -> Result<T, Problem> {
    loop {
        match write(object) {
            Err(problem) if resource_of(key) == SERVICES => {
                let note = drop_address(object, &problem).ok_or(problem)?;
                notes.push(Note::Text(note));
            }
            other => return other,
        }
    }
}

/// Removes the address or node port that `problem` reports as not free, and returns a note about it. Returns `None` for
/// any other problem.
fn drop_address(service: &mut Value, problem: &Problem) -> Option<String> {
    if !problem.is_not_free {
        return None;
    }
    let cause = problem.status().details.as_ref()?.causes.first()?;

    if cause.field == "spec.clusterIPs" {
        let listed = field::remove(service, &["spec", "clusterIPs"]);
        let address = field::remove(service, &["spec", "clusterIP"]).or_else(|| listed?.get(0).cloned())?;
        return Some(format!("address {} is not free: it gets another one", address.as_str()?));
    }

    let port = match cause.field.strip_prefix("spec.ports[").and_then(|rest| rest.strip_suffix("].nodePort")) {
        Some(at) => field::remove(
            field::items_mut(service, &["spec", "ports"]).get_mut(at.parse::<usize>().ok()?)?,
            &["nodePort"],
        ),
        None => field::remove(service, &["spec", "healthCheckNodePort"]),
    };
    Some(format!("node port {} is not free: it gets another one", port?))
}
