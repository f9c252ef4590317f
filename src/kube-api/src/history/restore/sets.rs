//! What a restore has to know about StatefulSets, whose Pods and claims are found by their names.

use std::collections::HashSet;
use std::ops::Range;

use quilt_proto::Key;
use quilt_shares::allowance;
use quilt_values::field;
use serde_json::Value;

use super::rules::CLAIMS;
use super::source::Source;
use crate::http::problem::Problem;

pub(super) fn read_ordinals(set: &Value) -> Range<i64> {
    let start = field::int(set, &["spec", "ordinals", "start"]).unwrap_or(0);
    start..start.saturating_add(field::int(set, &["spec", "replicas"]).unwrap_or(1))
}

/// Whether the claims of a Pod are deleted when the set is scaled below its ordinal.
pub(super) fn deletes_scaled_claims(set: &Value) -> bool {
    field::text(set, &["spec", "persistentVolumeClaimRetentionPolicy", "whenScaled"]) == Some("Delete")
}

/// Returns the claims in `source` that the Pods of a set have, each with its ordinal.
pub(super) fn find_claims(source: &Source, key: &Key, set: &Value) -> Result<Vec<(Key, i64)>, Problem> {
    let parts = key.parts();
    let name_claims = |template| format!("{}-{}", field::text_or_empty(template, &["metadata", "name"]), parts.name);
    let prefixes: HashSet<String> =
        field::items(set, &["spec", "volumeClaimTemplates"]).iter().map(name_claims).collect();
    let ordinals = read_ordinals(set);

    let mut claims = Vec::new();
    for claim in source.keys(Some(parts.namespace), |resource| resource == CLAIMS)? {
        allowance::charge_step()?;
        let own = claim.parts().name.rsplit_once('-').filter(|(prefix, _)| prefixes.contains(*prefix));
        let ordinal = own.and_then(|(_, digits)| digits.parse().ok()).filter(|ordinal| ordinals.contains(ordinal));
        claims.extend(ordinal.map(|ordinal| (claim, ordinal)));
    }
    Ok(claims)
}
