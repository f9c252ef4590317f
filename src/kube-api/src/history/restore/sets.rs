//! What a restore has to know about StatefulSets, here called *sets*: which PersistentVolumeClaims (*claims*) they have
//! and which they delete.
//!
//! A set's claims are found by their names, `TEMPLATE-SET-ORDINAL`.

use std::collections::HashSet;

use quilt_proto::Key;
use quilt_raft::View;
use quilt_shares::allowance;
use quilt_values::field;
use quilt_values::volumes::{belongs_to_pod, stateful_set_ordinals};
use serde_json::Value;

use super::rules::{self, CLAIMS};
use super::source::ObjectSource;
use crate::http::problem::Problem;
use crate::store::record;
use crate::write::metadata;

/// Whether the claims of a Pod are deleted when the set is scaled below its ordinal.
pub(super) fn deletes_scaled_claims(set: &Value) -> bool {
    field::text(set, &["spec", "persistentVolumeClaimRetentionPolicy", "whenScaled"]) == Some("Delete")
}

/// Whether the set deletes claims at all: when it is scaled down, or when it is deleted.
pub(super) fn deletes_claims(set: &Value) -> bool {
    deletes_scaled_claims(set)
        || field::text(set, &["spec", "persistentVolumeClaimRetentionPolicy", "whenDeleted"]) == Some("Delete")
}

/// Whether a claim is gone, is being deleted, or will be deleted as soon as its Pod is gone.
pub(super) fn is_given_up(view: &View, claim: &Key) -> Result<bool, Problem> {
    Ok(record(view, claim)?.is_none_or(|(claim, _)| metadata::is_deleting(&claim) || belongs_to_pod(&claim)))
}

/// Whether a claim lacks the volume that it has in `earlier`, or is about to lose it.
pub(super) fn has_lost_volume(view: &View, claim: &Key, earlier: &Value) -> Result<bool, Problem> {
    let present = record(view, claim)?.and_then(|(present, _)| rules::volume_of(claim, &present));
    let has_another = rules::volume_of(claim, earlier).is_some_and(|former| Some(former) != present);
    Ok(has_another || is_given_up(view, claim)?)
}

/// Returns the claims in `source` that a set deletes when it is changed from `old` to `new`.
pub(super) fn find_scaled_claims(
    source: &ObjectSource,
    key: &Key,
    old: &Value,
    new: &Value,
) -> Result<Vec<Key>, Problem> {
    let kept = stateful_set_ordinals(new);
    if !deletes_scaled_claims(new) || stateful_set_ordinals(old) == kept {
        return Ok(Vec::new());
    }

    let claims = find_claims(source, key, old)?.into_iter();
    Ok(claims.filter(|(_, ordinal)| !kept.contains(ordinal)).map(|(claim, _)| claim).collect())
}

/// Returns the claims in `source` that the Pods of a set have, each with its ordinal.
pub(super) fn find_claims(source: &ObjectSource, key: &Key, set: &Value) -> Result<Vec<(Key, i64)>, Problem> {
    let parts = key.parts();
    let name_claims = |template| format!("{}-{}", field::text_or_empty(template, &["metadata", "name"]), parts.name);
    let prefixes: HashSet<String> =
        field::items(set, &["spec", "volumeClaimTemplates"]).iter().map(name_claims).collect();
    let ordinals = stateful_set_ordinals(set);

    let mut claims = Vec::new();
    for claim in source.keys(Some(parts.namespace), |resource| resource == CLAIMS)? {
        allowance::charge_step()?;
        let Some((prefix, digits)) = claim.parts().name.rsplit_once('-') else { continue };
        if prefixes.contains(prefix)
            && let Ok(ordinal) = digits.parse::<i64>()
            && ordinals.contains(&ordinal)
        {
            claims.push((claim, ordinal));
        }
    }
    Ok(claims)
}
