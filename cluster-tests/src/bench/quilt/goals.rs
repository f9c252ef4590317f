//! The project's goals for the benchmark of the Quilt API: the highest value that each row may show.
//!
//! The *Quilt API* is quiltd's own REST API. A *row* is one measured quantity in the table of results.

use super::Value;

/// Returns the goal of a row, if it has one. Some goals are relative to other rows in `values`.
pub(super) fn most(row: &str, values: &[Value]) -> Option<f64> {
    let value_of = |row: &str| values.iter().find(|value| value.row == row).map(|value| value.value);
    let kind = row.split('/').next().unwrap_or_default();
    match kind {
        // An unchanged heartbeat costs no more than a linearizable read.
        "heartbeat-cpu" => value_of("read-cpu"),
        "registration-cpu" => value_of("configmap-create-cpu").map(|create| 5.0 * create),
        // Applying 200 objects in one request (a manifest) costs at most half as much as applying them one by one.
        "manifest-cpu" => value_of("apply-cpu").map(|apply| 100.0 * apply),
        "leader-memory" => Some(600.0),
        "nodes-not-ready" | "placements-moved" => Some(0.0),
        _ => None,
    }
}
