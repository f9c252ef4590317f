//! Replays the changes that a write made to `metadata.managedFields` on another revision of the same object.
//!
//! Restoring an object from its history uses this to repeat some writes while it leaves out others.

use serde_json::Value;

use super::fields::FieldSet;
use super::managers::{Managers, Operation, Record};

/// Makes the same changes to the `managedFields` of `own` that a write made from `old` to `new`.
///
/// Returns the fields that managers with the operation `Apply` gained in that write. Malformed `managedFields` count as
/// empty.
pub fn replay_owners(own: &mut Value, old: &Value, new: &Value) -> FieldSet {
    let [mut managers, before, after] = [&*own, old, new].map(|object| Managers::read(object).unwrap_or_default());

    for record in &before.records {
        let mut lost = record.fields.clone();
        if let Some(later) = after.get(&record.manager) {
            lost.subtract(&later.fields);
        }
        if let Some(mut own) = managers.take(&record.manager) {
            own.fields.subtract(&lost);
            managers.set(own);
        }
    }

    let mut applied = FieldSet::default();
    for record in &after.records {
        let mut gained = record.fields.clone();
        if let Some(earlier) = before.get(&record.manager) {
            gained.subtract(&earlier.fields);
        }
        if gained.is_empty() {
            continue;
        }
        if record.manager.operation == Operation::Apply {
            applied.add(&gained);
        }
        if let Some(own) = managers.get(&record.manager) {
            gained.add(&own.fields);
        }
        managers.set(Record { fields: gained, manager: record.manager.clone(), time: record.time.clone() });
    }

    managers.drop_empty();
    managers.write(own);
    applied
}
