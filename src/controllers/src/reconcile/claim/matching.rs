//! Chooses the existing PersistentVolume that a claim is bound to.

use quilt_values::stored::StoredObject;
use quilt_values::volumes::{Claim, Volume};
use serde_json::Value;

use crate::cache::object::Facts;
use crate::typed::{Loaded, kind};
use crate::view::{LoadError, View};

/// Why a volume cannot serve a claim.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum Mismatch {
    #[error("the volume is marked for deletion")]
    Terminating,
    #[error("requested PV is too small")]
    Size,
    #[error("storageClassName does not match")]
    Class,
    #[error("volumeAttributesClassName does not match")]
    AttributesClass,
    #[error("incompatible volumeMode")]
    VolumeMode,
    #[error("incompatible accessMode")]
    AccessMode,
}

/// Returns why a claim cannot have the free volume that it names. The claim's selector is not checked.
pub(super) fn find_mismatch(volume: &StoredObject, claim: &Loaded<kind::Claim>) -> Option<Mismatch> {
    const ATTRIBUTES_CLASS: [&str; 2] = ["spec", "volumeAttributesClassName"];
    let offered = Volume::read(&volume.value);
    let wanted = Claim::read(&claim.value).storage;
    let is_block = |object: &StoredObject| object.text(&["spec", "volumeMode"]) == "Block";
    let mut modes = claim.fields().access_modes().iter().filter_map(Value::as_str);

    if volume.is_terminating() {
        Some(Mismatch::Terminating)
    } else if offered.storage.bytes < wanted.bytes {
        Some(Mismatch::Size)
    } else if offered.storage.class != wanted.class {
        Some(Mismatch::Class)
    } else if volume.text(&ATTRIBUTES_CLASS) != claim.text(&ATTRIBUTES_CLASS) {
        Some(Mismatch::AttributesClass)
    } else if is_block(volume) != is_block(claim) {
        Some(Mismatch::VolumeMode)
    } else if modes.any(|mode| !offered.storage.has_mode(mode)) {
        Some(Mismatch::AccessMode)
    } else {
        None
    }
}

/// Returns a volume that is reserved for the claim, if there is one. Otherwise it chooses among the `permitted`
/// volumes: the fewest access modes first, which leaves shared volumes to the claims that need them, and then the
/// smallest size.
pub(super) fn find_best_volume(
    view: &View<'_>,
    claim: &StoredObject,
    permitted: impl Fn(&Volume) -> bool,
) -> Result<Option<Loaded<kind::PersistentVolume>>, LoadError> {
    let wanted = Claim::read(&claim.value);

    let mut best = None;
    for object in view.cluster.resource("", "persistentvolumes", "") {
        let Facts::Volume(facts) = &object.facts else { continue };
        let is_reserved = facts.claim.as_ref() == Some(&claim.key);
        if !facts.claim_uid.is_empty() && !is_reserved {
            continue;
        }

        let Some(stored) = view.load_as::<kind::PersistentVolume>(&object.key)? else { continue };
        let volume = Volume::read(&stored.value);
        let is_free = volume.claim.is_none();
        let modes = stored.fields().access_modes().len();
        let rank = (is_free, modes, volume.storage.bytes);
        if best.as_ref().is_some_and(|(lowest, _)| *lowest <= rank) || !volume.suits(&wanted) {
            continue;
        }

        if !is_free || permitted(&volume) {
            best = Some((rank, stored));
        }
    }

    Ok(best.map(|(_, volume)| volume))
}
