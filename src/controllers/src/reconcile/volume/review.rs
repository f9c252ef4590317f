//! Reviews each PersistentVolume once after the control plane was restored from a backup. The backup may have been
//! taken during a deletion that a user undid later, and the restored control plane would complete that deletion. So a
//! volume that such a deletion would remove gets the policy `Retain`, which every provisioner obeys.

use quilt_proto::Record;
use quilt_values::field;
use quilt_values::stored::StoredObject;
use quilt_values::volumes::{REVIEWED_IN_EPOCH, awaits_review, stateful_set_ordinals};

use super::build_claim_key;
use crate::cache::object::Object;
use crate::plan::{EventType, ObjectReference, Plan};
use crate::typed::{Loaded, kind};
use crate::view::{LoadError, View};

/// The maximum number of objects that are visited among a claim and its direct and indirect owners. If there are more,
/// the claim is treated as if it were about to be deleted.
const OWNERS_MAX: usize = 32;
const RETAINED: &str = "The restored state of the control plane would delete this volume, but the deletion may have been \
    undone since. So the volume now has the policy Retain. To confirm the deletion, set the policy Delete again";

/// Whether a volume, which was parsed from `record`, is inherited from a backup and has not been reviewed since the
/// restore.
pub(super) fn is_due(view: &View<'_>, volume: &StoredObject, record: &Record) -> bool {
    view.settings.epoch != 0 && awaits_review(&volume.value, record.create_revision, view.settings.epoch)
}

/// Marks a volume as reviewed, and gives it the policy `Retain` if the restored state would delete it.
///
/// The mark is an annotation with the *epoch*, a number that changes with each restore and is 0 before the first.
pub(super) fn review_volume(view: &View<'_>, mut volume: Loaded<kind::PersistentVolume>) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();

    let is_deleted = volume.fields().persistent_volume_reclaim_policy() == "Delete";
    if is_deleted && is_doomed(view, &volume)? {
        field::set(&mut volume.value, &["spec", "persistentVolumeReclaimPolicy"], "Retain");
        let regarding = ObjectReference::from_object("v1", "PersistentVolume", &volume.value);
        plan.record_event(regarding, EventType::Warning, "DeletionUnconfirmed", RETAINED.to_owned());
    }

    field::set(&mut volume.value, &["metadata", "annotations", REVIEWED_IN_EPOCH], view.settings.epoch.to_string());
    plan.update(volume);
    Ok(plan)
}

/// Whether the volume has lost its claim, or will lose it without any further request.
fn is_doomed(view: &View<'_>, volume: &Loaded<kind::PersistentVolume>) -> Result<bool, LoadError> {
    if volume.is_terminating() {
        return Ok(true);
    }

    let holder = volume.fields().claim_ref_uid();
    if holder.is_empty() {
        return Ok(false);
    }

    let claim = build_claim_key(view, volume).and_then(|key| view.cluster.get(&key));
    let Some(claim) = claim.filter(|claim| claim.uid == holder) else { return Ok(true) };
    let Some(stored) = view.load_as::<kind::Claim>(&claim.key)? else { return Ok(true) };
    let has_another = !["", volume.name()].contains(&stored.fields().volume_name());

    Ok(has_another
        || view.cluster.is_terminating(claim.namespace())
        || is_going_with_owner(view, claim)
        || is_scaled_away(view, claim)?)
}

/// Whether the claim is being deleted, or one of its direct or indirect owners is being deleted or gone. An owner that
/// is a Job always counts as being deleted, because a Job may delete itself when it ends. For example, the Job that
/// fills a volume for a restore does that.
fn is_going_with_owner(view: &View<'_>, claim: &Object) -> bool {
    let mut unvisited = vec![claim];
    for _ in 0..OWNERS_MAX {
        let Some(object) = unvisited.pop() else { return false };
        let parts = object.key.parts();
        let definition = view.cluster.definition(parts.group, parts.resource);
        let is_job = (parts.group, parts.resource) == ("batch", "jobs");
        if is_job || object.deletion.is_some() || definition.is_some_and(|definition| definition.deletion.is_some()) {
            return true;
        }

        for reference in object.owners.iter() {
            let owner = view.cluster.owner_key(object, reference).ok().and_then(|key| view.cluster.get(&key));
            let Some(owner) = owner.filter(|owner| owner.uid == reference.uid) else { return true };
            unvisited.push(owner);
        }
    }
    true
}

/// Whether a StatefulSet no longer wants the Pod of the claim, and deletes the claims of such Pods.
fn is_scaled_away(view: &View<'_>, claim: &Object) -> Result<bool, LoadError> {
    let Some((prefix, ordinal)) = claim.name().rsplit_once('-') else { return Ok(false) };
    let Ok(ordinal) = ordinal.parse::<i64>() else { return Ok(false) };

    // The name is TEMPLATE-SET-ORDINAL, and both names may have hyphens.
    for (hyphen, _) in prefix.match_indices('-') {
        let Some(key) = view.cluster.key("apps", "statefulsets", claim.namespace(), &prefix[hyphen + 1..]) else {
            continue;
        };
        let Some(set) = view.load_as::<kind::StatefulSet>(&key)? else { continue };

        let is_wanted = stateful_set_ordinals(&set.value).contains(&ordinal);
        if !is_wanted && set.fields().when_scaled() == "Delete" {
            return Ok(true);
        }
    }
    Ok(false)
}
