//! The rules for writing a Workload, the Quilt API's kind for a set of identical Pods (its replicas).
//!
//! An annotation records when the Workload's spec last changed. The Workload's status lists one entry, called a *slot*,
//! for each replica. So a spec is refused if the object would be too large to store with all of its slots.

use quilt_raft::VALUE_BYTES_MAX;
use quilt_values::field;
use quilt_values::field_error::{FieldError, Path};
use quilt_values::well_known::UPDATED_AT;
use serde_json::Value;

use super::{AllocationContext, Claims};
use crate::http::problem::Problem;
use crate::store::WORKLOADS;

const UPDATED_AT_PATH: [&str; 3] = ["metadata", "annotations", UPDATED_AT];
/// The size of one slot as JSON, without the prefix of its Pod's name.
const SLOT_BYTES: usize = 88;
/// The most bytes of the workload's name that become the prefix of a Pod's name.
const POD_PREFIX_BYTES_MAX: usize = 57;
/// The room for the rest of the status, and for metadata that is added later.
const MARGIN_BYTES: usize = 8 << 10;

/// Checks the size of the workload, and sets the time of its last change. This is the step of a write in which other
/// kinds reserve addresses and ports. A Workload needs none, so the returned `Claims` are empty.
pub(super) fn allocate(
    context: &AllocationContext<'_>,
    old: Option<&Value>,
    new: Option<&mut Value>,
) -> Result<Claims, Problem> {
    if let Some(new) = new {
        check_room(old, new)?;

        match old.filter(|old| field::get(old, &["spec"]) == field::get(new, &["spec"])) {
            Some(old) => keep_update_time(new, old),
            None => field::set(new, &UPDATED_AT_PATH, (context.now_ms / 1000).to_string()),
        }
    }
    Ok(Claims::default())
}

/// Returns the size of the workload once all its replicas exist, and the size of one slot.
fn full_size(workload: &Value) -> (usize, usize) {
    let size = |part: &str| workload.get(part).map_or(0, |part| part.to_string().len());
    let slot = SLOT_BYTES + field::text_or_empty(workload, &["metadata", "name"]).len().min(POD_PREFIX_BYTES_MAX);
    let replicas = usize::try_from(field::int(workload, &["spec", "replicas"]).unwrap_or(0)).unwrap_or(0);

    (slot.saturating_mul(replicas).saturating_add(size("metadata") + size("spec") + MARGIN_BYTES), slot)
}

/// Refuses a spec that leaves no room for the slots. An oversized spec that an earlier release has accepted may stay as
/// it is, or shrink.
fn check_room(old: Option<&Value>, new: &Value) -> Result<(), Problem> {
    let (bytes, slot) = full_size(new);
    let is_no_worse = |old: &Value| old.get("spec") == new.get("spec") || bytes <= full_size(old).0;
    if bytes <= VALUE_BYTES_MAX || old.is_some_and(is_no_worse) {
        return Ok(());
    }

    let replicas = field::int(new, &["spec", "replicas"]).unwrap_or(0);
    let most = usize::try_from(replicas).unwrap_or(0).saturating_sub((bytes - VALUE_BYTES_MAX).div_ceil(slot));
    let why = format!(
        "must be at most {most} with a spec of this size: a workload is stored with its placements, in at most \
         {VALUE_BYTES_MAX} bytes; make the spec smaller, or split the workload"
    );
    let error = FieldError::invalid(&Path::new("spec").child("replicas"), &replicas.into(), &why);
    Err(Problem::invalid(WORKLOADS.kind(), field::text_or_empty(new, &["metadata", "name"]), &[error]))
}

/// Keeps the stored time of the last change, and discards any that the client has sent.
fn keep_update_time(new: &mut Value, old: &Value) {
    if field::get(old, &UPDATED_AT_PATH).is_some() || field::get(new, &UPDATED_AT_PATH).is_some() {
        field::keep(new, old, &UPDATED_AT_PATH);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn workload(replicas: usize, environment_bytes: usize) -> Value {
        let spec = json!({"replicas": replicas, "environment": {"A": "x".repeat(environment_bytes)}});
        json!({"metadata": {"name": "n".repeat(63)}, "spec": spec})
    }

    /// The largest workload that is accepted can be stored with all its slots.
    #[test]
    fn an_accepted_workload_has_room_for_its_slots() {
        assert!(check_room(None, &workload(10_000, 100_000)).is_ok());
        let too_large = workload(10_000, 1_000_000);
        let size = 1_000_000;
        assert!(check_room(None, &too_large).is_err());
        assert!(check_room(Some(&workload(1, size)), &too_large).is_err());
        assert!(check_room(Some(&too_large), &workload(9_000, size)).is_ok(), "it may shrink");

        let most = Vec::from_iter(1..=10_000).partition_point(|n| check_room(None, &workload(*n, size)).is_ok());
        let slot = |index| json!({"index": index, "placementId": "p".repeat(36), "podName": "n".repeat(63)});
        let mut full = workload(most, size);
        full["status"] = json!({"slots": (0..most).map(slot).collect::<Vec<_>>()});
        assert!((VALUE_BYTES_MAX - 3 * MARGIN_BYTES..VALUE_BYTES_MAX - MARGIN_BYTES).contains(&full.to_string().len()));
    }
}
