//! PersistentVolumes: their phase, and their reclamation once their claim is gone. A volume of the built-in driver is a
//! directory on a node. With the policy `Delete`, it stays for as long as an *undo*, which restores deleted objects
//! from the cluster's history, can bring its claim back. Then a *cleaner* Pod on that node removes the directory.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction.

mod review;

use quilt_proto::{Key, Revision};
use quilt_values::field;
use quilt_values::stored::StoredObject;
use quilt_values::timestamp::Timestamp;
use quilt_values::volumes::{
    ATTRIBUTES_PROTECTION, BOUND_BY_CONTROLLER, KEEP_DELETED, PROVISIONED_BY, VOLUME_PROTECTION, class_name,
};
use quilt_values::well_known::{LOCAL_VOLUMES, NO_IMAGE};
use serde_json::{Value, json};

use super::claim::{has_finalizer, restore_finalizer};
use crate::cache::object::{Facts, Object, Phase};
use crate::plan::deletion::{delete_pod, rely_on_absent_node, remove_finalizer};
use crate::plan::pods::{controller_reference, from_template};
use crate::plan::{EventType, ObjectReference, Plan};
use crate::typed::{Loaded, kind};
use crate::view::{LoadError, ReconcileContext, View, parse_as};

const PHASE_TIME: [&str; 2] = ["status", "lastPhaseTransitionTime"];
/// The namespace of the cleaner Pods. They mount a volume without a claim, which `quiltd agent` on the node allows only
/// in this namespace.
const NAMESPACE: &str = "kube-system";

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let Some(record) = view.source.record(key)? else { return Ok(plan) };
    let mut volume = parse_as::<kind::PersistentVolume>(key, &record)?;
    if review::is_due(view, &volume, &record) {
        return review::review_volume(view, volume);
    }

    let relation = relation(view, &volume);
    // Confirm in the stored state that the claim is gone, because the cache may be older than the volume. A mistake
    // would lose data: a CSI driver deletes a released volume without looking for its claim again.
    if matches!(relation, Relation::Left) && !rely_on_absent_claim(&mut plan, view, &volume)? {
        plan.requeue(context.now.plus_secs(1));
        return Ok(plan);
    }

    let is_left = matches!(relation, Relation::Left) && deletes_data(&volume);
    let kept_until = if is_left { find_end_of_keeping(view, &volume, context.now)? } else { None };
    let is_kept = kept_until.is_some() && !volume.is_terminating();
    if is_kept || !(matches!(relation, Relation::Unwanted | Relation::Left) && deletes_data(&volume)) {
        // The volume's data is not to be deleted now. If a cleaner Pod is left from an earlier decision, delete it so
        // that it does not remove the data.
        if let Some(pod) = find_cleaner(view, &volume)
            && delete_pod(&mut plan, view, pod, context.now)?.is_some()
        {
            return Ok(plan);
        }
    }

    let has_failed = volume.fields().status_phase() == Some("Failed");
    let phase = match relation {
        Relation::Reserved if !volume.is_terminating() => return Ok(plan),
        Relation::Free | Relation::Reserved => "Available",
        Relation::Bound => "Bound",
        Relation::Unwanted if is_reusable(&volume) => {
            let is_ours = field::remove(&mut volume.value, &["metadata", "annotations", BOUND_BY_CONTROLLER]).is_some();
            let reference: &[&str] = if is_ours { &["spec", "claimRef"] } else { &["spec", "claimRef", "uid"] };
            field::remove(&mut volume.value, reference);
            plan.update(volume);
            return Ok(plan);
        }
        Relation::Left if is_kept => {
            if let Some(end) = kept_until {
                plan.requeue(end);
            }
            "Released"
        }
        Relation::Unwanted | Relation::Left if deletes_data(&volume) => {
            return clean(plan, view, volume, kept_until.is_some(), context);
        }
        Relation::Unwanted | Relation::Left if has_failed || lacks_deleter(&volume) => "Failed",
        Relation::Unwanted | Relation::Left => "Released",
    };

    if phase != "Bound" && volume.is_terminating() && has_finalizer(&volume.value, VOLUME_PROTECTION) {
        remove_finalizer(&mut plan, view.cluster, volume, VOLUME_PROTECTION);
    } else if set_phase(&mut volume.value, phase, context.now) {
        if phase == "Failed" {
            let message = "no provisioner can delete the data of this volume; delete the data and the volume yourself";
            field::set(&mut volume.value, &["status", "message"], message);
            let regarding = ObjectReference::from_object("v1", "PersistentVolume", &volume.value);
            plan.record_event(regarding, EventType::Warning, "VolumeFailedDelete", message.to_owned());
        }
        plan.update(volume);
    } else {
        restore_finalizer(&mut plan, volume.into_stored(), VOLUME_PROTECTION);
    }
    Ok(plan)
}

/// Removes the finalizer of a deleted VolumeAttributesClass once no claim and no volume names the class.
pub fn release_attributes_class(view: &View<'_>, key: &Key) -> Result<Plan, LoadError> {
    const REFERENCES: [&[&str]; 3] = [
        &["spec", "volumeAttributesClassName"],
        &["status", "currentVolumeAttributesClassName"],
        &["status", "modifyVolumeStatus", "targetVolumeAttributesClassName"],
    ];

    let mut plan = Plan::nothing();
    let is_held = |class: &StoredObject| class.is_terminating() && has_finalizer(&class.value, ATTRIBUTES_PROTECTION);
    let Some(class) = view.load(key)?.filter(is_held) else { return Ok(plan) };

    for resource in ["persistentvolumeclaims", "persistentvolumes"] {
        for user in view.cluster.resource("", resource, "") {
            if view.load(&user.key)?.is_some_and(|user| REFERENCES.iter().any(|path| user.text(path) == class.name())) {
                return Ok(plan);
            }
        }
    }

    remove_finalizer(&mut plan, view.cluster, class, ATTRIBUTES_PROTECTION);
    Ok(plan)
}

/// Sets the phase of a volume. Returns whether it had another phase.
pub(super) fn set_phase(volume: &mut Value, phase: &str, now: Timestamp) -> bool {
    let is_changed = field::text(volume, &["status", "phase"]) != Some(phase);
    field::set(volume, &["status", "phase"], phase);
    if is_changed {
        field::remove(volume, &["status", "message"]);
        field::set(volume, &PHASE_TIME, now.rfc3339());
    }
    is_changed
}

/// The relation between a volume and the claim that it names.
enum Relation {
    /// The volume's `claimRef` is missing or has no uid.
    Free,
    /// The claim is about to get the volume.
    Reserved,
    Bound,
    /// The claim has got another volume.
    Unwanted,
    /// The claim is gone.
    Left,
}

fn build_claim_key(view: &View<'_>, volume: &Loaded<kind::PersistentVolume>) -> Option<Key> {
    let volume = volume.fields();
    view.cluster.key("", "persistentvolumeclaims", volume.claim_ref_namespace(), volume.claim_ref_name())
}

/// Returns whether the claim of a volume is gone. Adds a precondition, so that the plan fails if an undo brings the
/// claim back first.
fn rely_on_absent_claim(
    plan: &mut Plan,
    view: &View<'_>,
    volume: &Loaded<kind::PersistentVolume>,
) -> Result<bool, LoadError> {
    let Some(key) = build_claim_key(view, volume) else { return Ok(true) };
    let claim = view.load(&key)?;
    plan.rely_on(&key, claim.as_ref().map_or(Revision::ZERO, |claim| claim.revision));
    Ok(claim.is_none_or(|claim| claim.uid() != volume.fields().claim_ref_uid()))
}

fn relation(view: &View<'_>, volume: &Loaded<kind::PersistentVolume>) -> Relation {
    if volume.fields().claim_ref_uid().is_empty() {
        return Relation::Free;
    }

    let claim = build_claim_key(view, volume)
        .and_then(|key| view.cluster.get(&key))
        .filter(|claim| claim.uid == volume.fields().claim_ref_uid());
    // The volume may be newer than the cached claim, so its own phase counts too.
    let is_bound = volume.fields().status_phase().unwrap_or_default() == "Bound";

    match claim.map(|claim| &claim.facts) {
        None => Relation::Left,
        Some(_) if is_bound => Relation::Bound,
        Some(Facts::Claim { volume: name, is_bound: true }) if **name == *volume.name() => Relation::Bound,
        Some(Facts::Claim { is_bound: true, .. }) => Relation::Unwanted,
        Some(_) => Relation::Reserved,
    }
}

/// Whether this controller deletes the data together with the claim. Other drivers than the built-in one do that
/// themselves.
fn deletes_data(volume: &Loaded<kind::PersistentVolume>) -> bool {
    volume.fields().csi_driver() == LOCAL_VOLUMES && volume.fields().persistent_volume_reclaim_policy() == "Delete"
}

/// Whether a volume may be offered to other claims after the claim that it names was bound to another volume.
fn is_reusable(volume: &Loaded<kind::PersistentVolume>) -> bool {
    let is_retained = volume.fields().persistent_volume_reclaim_policy() != "Delete";
    volume.annotation(PROVISIONED_BY).is_none_or(|provisioner| is_retained && provisioner != LOCAL_VOLUMES)
}

/// Whether the data should be deleted with the claim, although no provisioner or driver is responsible for deleting it.
fn lacks_deleter(volume: &Loaded<kind::PersistentVolume>) -> bool {
    volume.fields().persistent_volume_reclaim_policy() == "Delete"
        && volume.fields().csi_driver().is_empty()
        && volume.annotation(PROVISIONED_BY).is_none()
}

/// Returns when the data of a volume whose claim is gone is to be deleted, if that is still to come.
fn find_end_of_keeping(
    view: &View<'_>,
    volume: &Loaded<kind::PersistentVolume>,
    now: Timestamp,
) -> Result<Option<Timestamp>, LoadError> {
    let class =
        class_name(&volume.value).and_then(|name| view.cluster.key("storage.k8s.io", "storageclasses", "", name));
    let class = class.map_or(Ok(None), |key| view.load(&key))?;
    let wish = volume.annotation(KEEP_DELETED).or_else(|| class.as_ref()?.annotation(KEEP_DELETED));
    if wish == Some("false") {
        return Ok(None);
    }

    let is_released = volume.fields().status_phase() == Some("Released");
    let since = if is_released { Timestamp::parse(volume.text(&PHASE_TIME)) } else { Some(now) };
    Ok(since.map(|since| since.plus_secs(view.settings.history_window_secs)).filter(|end| now < *end))
}

/// Returns the key of the volume's cleaner Pod. An undo looks for this Pod too, and does not bind a restored claim to
/// the volume if the Pod exists.
fn cleaner_key(view: &View<'_>, volume: &Loaded<kind::PersistentVolume>) -> Option<Key> {
    view.cluster.key("", "pods", NAMESPACE, &format!("delete-{}", volume.name()))
}

/// Returns the Pod that removes the directory of this volume, and not that of an earlier volume with its name.
fn find_cleaner<'a>(view: &View<'a>, volume: &Loaded<kind::PersistentVolume>) -> Option<&'a Object> {
    let pod = view.cluster.get(&cleaner_key(view, volume)?)?;
    pod.controller().is_some_and(|owner| owner.uid == volume.uid()).then_some(pod)
}

/// Returns another volume that names the same directory.
fn find_heir(
    view: &View<'_>,
    volume: &Loaded<kind::PersistentVolume>,
) -> Result<Option<Loaded<kind::PersistentVolume>>, LoadError> {
    let own = Some((LOCAL_VOLUMES.to_owned(), volume.fields().csi_volume_handle().to_owned()));
    for other in view.cluster.resource("", "persistentvolumes", "") {
        if matches!(&other.facts, Facts::Volume(facts) if facts.csi == own && other.key != volume.key)
            && let Some(heir) = view.load_as::<kind::PersistentVolume>(&other.key)?.filter(|other| {
                other.fields().csi_volume_attributes_node() == volume.fields().csi_volume_attributes_node()
            })
        {
            return Ok(Some(heir));
        }
    }
    Ok(None)
}

/// Has the node remove the directory, and deletes the volume after that, or at once if the node is gone or another
/// volume uses the directory. `is_early` says that a user or the node has deleted the volume while it was still being
/// kept for an undo.
fn clean(
    mut plan: Plan,
    view: &View<'_>,
    mut volume: Loaded<kind::PersistentVolume>,
    is_early: bool,
    context: &mut ReconcileContext,
) -> Result<Plan, LoadError> {
    let node = volume.fields().csi_volume_attributes_node();
    let Some(key) = cleaner_key(view, &volume) else { return Ok(plan) };

    let is_done =
        find_cleaner(view, &volume).and_then(Object::pod).is_some_and(|facts| facts.phase == Phase::Succeeded);
    let heir = find_heir(view, &volume)?;
    if let Some(heir) = &heir {
        plan.rely_on(&heir.key, heir.revision);
    }

    if is_done || heir.is_some() || view.cluster.node(node).is_none() {
        rely_on_absent_node(&mut plan, view.cluster, node);
        // The volume owns its cleaner Pod, so garbage collection deletes that Pod.
        plan.delete(&volume.key, volume.revision);
        return Ok(plan);
    }

    if view.cluster.get(&key).is_none() {
        // An admission rule against deleting the volume is meant to protect its data, but the data is deleted before
        // the volume. So ask admission about the volume's deletion now, in a trial plan that is never committed. The
        // trial is returned in only two cases: admission has refused the deletion, or webhooks have yet to answer, and
        // the caller has to ask them and reconcile again.
        let mut trial = Plan::nothing();
        let request = trial.begin_group();
        trial.delete(&volume.key, volume.revision);
        if trial.admit_group(request, view, context.now)?.is_some() || trial.lacks_answers() {
            return Ok(trial);
        }

        let group = plan.begin_group();
        let owner = controller_reference("v1", "PersistentVolume", &volume.value);
        let pod = from_template(&cleaner(volume.name(), node), NAMESPACE, key.parts().name, &owner, context);
        plan.rely_on(&volume.key, volume.revision);
        plan.create(key, pod);
        if is_early {
            let [namespace, name] = ["namespace", "name"].map(|field| volume.text(&["spec", "claimRef", field]));
            let message = format!(
                "The volume was deleted by a user, or by node {node} because its disk is short. So an undo no longer brings \
                 back the data of the claim {namespace}/{name}"
            );
            let regarding = ObjectReference::from_object("v1", "PersistentVolume", &volume.value);
            plan.record_event(regarding, EventType::Warning, "DataDeletedEarly", message);
        }
        plan.admit_group(group, view, context.now)?;
    }

    if set_phase(&mut volume.value, "Released", context.now) {
        plan.update(volume);
    }
    Ok(plan)
}

/// Returns the template of the Pod that removes the directory of `volume` on `node`.
fn cleaner(volume: &str, node: &str) -> Value {
    json!({"spec": {
        "nodeName": node, "restartPolicy": "OnFailure", "terminationGracePeriodSeconds": 1,
        "automountServiceAccountToken": false, "tolerations": [{"operator": "Exists"}],
        "containers": [{
            "name": "delete", "image": NO_IMAGE, "command": ["sh", "-c", "rm -rf \"$QUILT_VOLUME_DATA\""],
        }],
        "volumes": [{"name": "data", "csi": {"driver": LOCAL_VOLUMES, "volumeAttributes": {"volume": volume}}}],
    }})
}
