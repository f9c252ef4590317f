//! The moves that are left of a request to spread the Pods of a Workload. The API adds to them, and the controller of
//! Workloads makes them.

use serde_json::Value;

use crate::field;
use crate::well_known::SPREAD;

const MOVES_LEFT: [&str; 3] = ["metadata", "annotations", SPREAD];

/// How many Pods are still to move so that they are spread evenly.
#[must_use]
pub fn moves_left(workload: &Value) -> u32 {
    field::text_or_empty(workload, &MOVES_LEFT).parse().unwrap_or_default()
}

/// Sets their number. Without any, the Workload has no annotation for them.
pub fn set_moves_left(workload: &mut Value, moves: u32) {
    field::set_or_remove(workload, &MOVES_LEFT, (moves > 0).then(|| moves.to_string().into()));
}
