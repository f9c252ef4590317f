//! Counts the Pod moves that remain of a request to rebalance a Workload over the nodes. The count is an annotation:
//! the API increases it, and the Workload controller carries out the moves.

use serde_json::Value;

use crate::field;
use crate::well_known::SPREAD;

const MOVES_LEFT: [&str; 3] = ["metadata", "annotations", SPREAD];

/// Returns how many Pods still have to move so that they are spread evenly.
#[must_use]
pub fn moves_left(workload: &Value) -> u32 {
    field::text_or_empty(workload, &MOVES_LEFT).parse().unwrap_or_default()
}

/// Sets the number of remaining moves. Zero removes the annotation.
pub fn set_moves_left(workload: &mut Value, moves: u32) {
    field::set_or_remove(workload, &MOVES_LEFT, (moves > 0).then(|| moves.to_string().into()));
}
