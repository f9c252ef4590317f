//! How fast the controllers of one cluster may write. All tenants wait for the same disks and CPUs.

use std::time::Duration;

use serde_json::Value;

use crate::plan::size;

/// What the controllers of one cluster write in a second.
const BYTES_PER_SECOND: u64 = 8 << 20;
/// For how long they may save that up.
pub(crate) const BURST: Duration = Duration::from_secs(2);
/// What objects have beyond an ordinary size is written more slowly.
const ORDINARY_OBJECT_BYTES: usize = 8 << 10;
const LARGE_BYTES_PER_SECOND: u64 = 3 << 19;
/// Every replica parses and indexes each field of a new Pod, which costs more CPU time than its bytes suggest.
const BYTES_PER_FIELD: usize = 16;

/// Returns the share of a cluster's time that the writing of these objects uses up.
pub(crate) fn estimate_write_time(objects: usize, bytes: usize) -> Duration {
    let ordinary = bytes.min(objects * ORDINARY_OBJECT_BYTES);
    divide(ordinary, BYTES_PER_SECOND) + divide(bytes - ordinary, LARGE_BYTES_PER_SECOND)
}

/// Returns how long an owner waits after it has created this object, before it creates more. An ordinary object causes no
/// pause. Unlike the cluster's time, a pause cannot be saved up, so a long series of large objects begins without a burst.
pub(crate) fn choose_pause(object: &Value) -> Duration {
    let weight = size(object) + count_fields(object) * BYTES_PER_FIELD;
    divide(weight.saturating_sub(ORDINARY_OBJECT_BYTES), LARGE_BYTES_PER_SECOND)
}

const fn divide(bytes: usize, bytes_per_second: u64) -> Duration {
    Duration::from_micros(bytes as u64 * 1_000_000 / bytes_per_second)
}

/// Counts the fields and the items of lists, at every depth.
fn count_fields(value: &Value) -> usize {
    match value {
        Value::Array(items) => items.len() + items.iter().map(count_fields).sum::<usize>(),
        Value::Object(fields) => fields.len() + fields.values().map(count_fields).sum::<usize>(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn make_labels(count: usize) -> Value {
        (0..count).map(|number| (format!("{number:016}"), "v")).collect()
    }

    #[test]
    fn large_objects_are_written_more_slowly() {
        assert_eq!(estimate_write_time(2_048, 8 << 20), Duration::from_secs(1));
        assert_eq!(estimate_write_time(80, 8 << 20).as_secs(), 4);
    }

    #[test]
    fn an_ordinary_object_causes_no_pause() {
        assert_eq!(choose_pause(&make_labels(150)), Duration::ZERO);
    }

    #[test]
    fn many_fields_cause_a_longer_pause_than_one_text_of_their_size() {
        let labels = json!([{"labels": make_labels(1_000)}]);
        let text = json!("x".repeat(size(&labels)));

        assert_eq!(choose_pause(&text).as_millis(), 10);
        assert_eq!(choose_pause(&labels).as_millis(), 20);
    }
}
