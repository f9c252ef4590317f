//! [`FreeWrites`]: the bytes of Leases and node heartbeats that each user may write in a minute without counting
//! against its rate limit.
//!
//! Each replica counts for itself, because these requests must not wait for the leader.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

const WINDOW_MS: u64 = 60_000;
/// The free bytes of a user in one window. A client that renews a Lease for leader election uses a thirtieth of them.
const BYTES_MAX: usize = 1 << 20;
/// A smaller write counts as this many bytes.
const BYTES_MIN: usize = 1 << 10;

#[derive(Debug, Default)]
pub(super) struct FreeWrites(Mutex<Written>);

#[derive(Debug, Default)]
struct Written {
    until_ms: u64,
    bytes: HashMap<Arc<str>, usize>,
}

impl FreeWrites {
    /// Takes `bytes` from the user's free bytes. Returns false, and takes nothing, if too few are left.
    pub(super) fn take(&self, user: Arc<str>, bytes: usize, now_ms: u64) -> bool {
        let mut written = self.0.lock();
        if now_ms >= written.until_ms {
            *written = Written { until_ms: now_ms.saturating_add(WINDOW_MS), bytes: HashMap::new() };
        }

        let sum = written.bytes.entry(user).or_default();
        let new_sum = sum.saturating_add(bytes.max(BYTES_MIN));
        if new_sum > BYTES_MAX {
            return false;
        }

        *sum = new_sum;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_user_has_a_megabyte_a_minute() {
        let free = FreeWrites::default();
        assert_eq!((0..2_000).filter(|_| free.take("ann".into(), 1, 0)).count(), 1_024);
        assert!(!free.take("bob".into(), BYTES_MAX + 1, 0));
        assert!(free.take("bob".into(), BYTES_MAX, 0));
        assert!(!free.take("ann".into(), 1, WINDOW_MS - 1));
        assert!(free.take("ann".into(), 1, WINDOW_MS));
    }
}
