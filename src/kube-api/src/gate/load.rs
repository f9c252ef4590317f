//! [`Load`]: finds the *heavy* tenants, whose CPU-intensive requests would occupy the threads that serve connections
//! and so delay other tenants.
//!
//! No route knows in advance what a request costs: a short patch of a large object takes long. So the replica measures
//! the cost. A tenant's *long work* is the CPU time of those polls of its requests' futures that take a millisecond or
//! more. While a tenant causes much long work and other tenants use the replica too, all of its requests run on worker
//! threads.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The time after its last request during which a tenant counts as using the replica.
const RECENTLY: Duration = Duration::from_secs(10);
/// Each tenant's long work fills a leaky bucket, which drains at the rate of one core divided by this number.
const DRAIN_DIVISOR: u32 = 8;
/// A tenant is heavy while its bucket needs longer than this to drain.
const HEAVY: Duration = Duration::from_millis(100);
/// The capacity of a bucket, as the time that it needs to drain.
const DRAIN_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Load {
    /// The tenant of the last request, and when that request came.
    last: Option<(Arc<str>, Instant)>,
    /// When the last request of any other tenant came.
    other: Option<Instant>,
    /// When the bucket of each tenant is empty.
    drained_at: HashMap<Arc<str>, Instant>,
}

impl Load {
    pub(super) fn note_request(&mut self, tenant: &Arc<str>, now: Instant) {
        let before = self.last.replace((Arc::clone(tenant), now));
        if let Some((last, at)) = before
            && last != *tenant
        {
            self.other = Some(at);
        }
    }

    pub(super) fn note_long_work(&mut self, tenant: &Arc<str>, cpu: Duration, now: Instant) {
        self.drained_at.retain(|_, at| *at > now);

        let drained_at = self.drained_at.entry(Arc::clone(tenant)).or_insert(now);
        *drained_at = (*drained_at + cpu * DRAIN_DIVISOR).min(now + DRAIN_MAX);
    }

    /// Whether `tenant` causes much long work while another tenant uses the replica.
    pub(super) fn is_heavy(&self, tenant: &str, now: Instant) -> bool {
        self.is_shared(tenant, now) && self.drained_at.get(tenant).is_some_and(|at| *at > now + HEAVY)
    }

    /// Whether a tenant other than `tenant` uses the replica.
    pub(super) fn is_shared(&self, tenant: &str, now: Instant) -> bool {
        let other = match &self.last {
            Some((last, at)) if **last != *tenant => Some(*at),
            _ => self.other,
        };
        other.is_some_and(|at| now - at < RECENTLY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_is_heavy_only_for_a_while_and_only_beside_another() {
        let mut load = Load::default();
        let start = Instant::now();
        let rude = Arc::from("rude");
        load.note_request(&rude, start);
        load.note_long_work(&rude, Duration::from_secs(60), start);
        assert!(!load.is_heavy("rude", start));

        load.note_request(&Arc::from("quiet"), start);
        assert!(load.is_heavy("rude", start));
        assert!(!load.is_heavy("quiet", start));

        load.note_request(&rude, start);
        assert!(load.is_heavy("rude", start));
        assert!(!load.is_heavy("rude", start + DRAIN_MAX));
    }
}
