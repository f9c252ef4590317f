//! Limits how fast the controllers of one tenant write, because all tenants wait for the same disks and CPUs.
//!
//! Each tenant has a token bucket, which is stored as the time at which its writes so far would be done at the
//! permitted rate. A *plan* is the transaction that one reconcile has decided on.
//!
//! An object is *large* if its size, with an allowance for each field, exceeds `ORDINARY_OBJECT_BYTES`. The creation of
//! a large object also causes a *pause*, in which the tenant may create no further large objects.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use quilt_shares::Holder;
use serde_json::Value;
use tokio::time::Instant;

use crate::plan::{Plan, size};

/// The number of bytes that the controllers of one tenant may write in a second.
const BYTES_PER_SECOND: u64 = 8 << 20;
/// The size of the bucket: unused capacity is saved for this long.
const BURST: Duration = Duration::from_secs(2);
/// The bytes of an object beyond this size are written at the lower rate [`LARGE_BYTES_PER_SECOND`].
const ORDINARY_OBJECT_BYTES: usize = 8 << 10;
const LARGE_BYTES_PER_SECOND: u64 = 3 << 19;
/// For a pause, each field of an object counts as this many further bytes. Every replica parses and indexes each field
/// of a new Pod, which costs more CPU time than the field's bytes suggest.
const BYTES_PER_FIELD: usize = 16;

/// The time that each tenant has used up with its writes.
#[derive(Default)]
pub(crate) struct WritePaces(Mutex<HashMap<Holder, UsedTime>>);

struct UsedTime {
    /// When all that was written so far would be done, by [`estimate_write_time`].
    written_until: Instant,
    /// When all pauses for large objects are over, by [`choose_pause`].
    paused_until: Instant,
}

/// The times at which the controllers of a plan's cluster may write again after that plan.
pub(crate) struct Resumption {
    pub(crate) any_plan: Instant,
    /// When the cluster may create large objects again, if this plan has created some.
    pub(crate) large_plan: Option<Instant>,
}

impl WritePaces {
    /// Counts a plan that is written `now`, and returns when its cluster may write again. Later plans of the tenant's
    /// other clusters do not move that time, so the clusters of a tenant take turns.
    pub(crate) fn count_plan(&self, tenant: &Holder, plan: &Plan, now: Instant) -> Resumption {
        let mut tenants = self.0.lock();
        if !tenants.contains_key(tenant) {
            tenants.retain(|_, used| used.written_until.max(used.paused_until) > now);
        }

        let used = tenants.entry(tenant.clone()).or_insert(UsedTime { written_until: now, paused_until: now });

        used.written_until = used.written_until.max(now) + estimate_write_time(plan.writes.len(), plan.size.bytes);
        let backlog = used.written_until - now;
        let any_plan = now + backlog.saturating_sub(BURST);
        if plan.size.pause.is_zero() {
            return Resumption { any_plan, large_plan: None };
        }

        used.paused_until = used.paused_until.max(now) + plan.size.pause;
        // A plan with large objects may use only half of the bucket, which leaves the other half to other plans.
        let large_plan = used.paused_until.max(now + backlog.saturating_sub(BURST / 2));
        Resumption { any_plan, large_plan: Some(large_plan) }
    }
}

/// Returns how long writing these objects takes at a tenant's permitted rate.
fn estimate_write_time(objects: usize, bytes: usize) -> Duration {
    let ordinary = bytes.min(objects * ORDINARY_OBJECT_BYTES);
    time_to_write(ordinary, BYTES_PER_SECOND) + time_to_write(bytes - ordinary, LARGE_BYTES_PER_SECOND)
}

/// Returns how long further large objects wait after the creation of this object. An ordinary object causes no pause.
/// Pauses are not part of the token bucket, so idle time does not shorten them, and a long series of large objects
/// begins without a burst.
pub(crate) fn choose_pause(object: &Value) -> Duration {
    let weight = size(object) + count_fields(object) * BYTES_PER_FIELD;
    time_to_write(weight.saturating_sub(ORDINARY_OBJECT_BYTES), LARGE_BYTES_PER_SECOND)
}

const fn time_to_write(bytes: usize, bytes_per_second: u64) -> Duration {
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

    /// Returns how many milliseconds any plan and a large plan wait after each plan, if all are written at the same time.
    fn list_waits<const N: usize>(plans: [(&str, &Plan); N]) -> [(u128, Option<u128>); N] {
        let paces = WritePaces::default();
        let now = Instant::now();
        let count_millis = |until: Instant| (until - now).as_millis();
        let resumptions = plans.map(|(tenant, plan)| paces.count_plan(&Holder::tenant(tenant), plan, now));
        resumptions.map(|next| (count_millis(next.any_plan), next.large_plan.map(count_millis)))
    }

    #[test]
    fn each_tenant_has_one_burst() {
        let mut plan = Plan::nothing();
        plan.size.bytes = 3 << 19;

        let waits = list_waits(["a", "a", "a", "b", "a"].map(|tenant| (tenant, &plan)));
        assert_eq!(waits, [0, 0, 1_000, 0, 2_000].map(|wait| (wait, None)));
    }

    #[test]
    fn the_pauses_of_a_tenant_add_up_without_a_burst() {
        let mut large = Plan::nothing();
        large.size.pause = Duration::from_millis(100);

        let waits = list_waits([("a", &large), ("b", &large), ("a", &large), ("a", &Plan::nothing())]);
        assert_eq!(waits, [(0, Some(100)), (0, Some(100)), (0, Some(200)), (0, None)]);
    }

    #[test]
    fn large_plans_wait_before_the_burst_is_used_up() {
        let mut large = Plan::nothing();
        large.size.bytes = 3 << 19;
        large.size.pause = Duration::from_millis(100);

        assert_eq!(list_waits([("a", &large); 2]), [(0, Some(100)), (0, Some(1_000))]);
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
