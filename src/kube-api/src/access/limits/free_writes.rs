//! [`FreeWrites`]: how much each user has written without being counted, by Leases and heartbeats.
//!
//! Each replica counts for itself: these requests must not wait for the leader.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

const WINDOW_MS: u64 = 60_000;
/// Of a user in one window. Leader election takes a thirtieth of it.
const BYTES_MAX: usize = 1 << 20;
/// What any write costs.
const BYTES_MIN: usize = 1 << 10;

#[derive(Debug, Default)]
pub(super) struct FreeWrites(Mutex<Written>);

#[derive(Debug, Default)]
struct Written {
    until_ms: u64,
    bytes: HashMap<Arc<str>, usize>,
}

impl FreeWrites {
    /// Whether the user may write so much more without being counted.
    pub(super) fn take(&self, user: Arc<str>, bytes: usize, now_ms: u64) -> bool {
        let mut written = self.0.lock();
        if now_ms >= written.until_ms {
            *written = Written { until_ms: now_ms.saturating_add(WINDOW_MS), bytes: HashMap::new() };
        }
        let sum = written.bytes.entry(user).or_default();
        let more = sum.saturating_add(bytes.max(BYTES_MIN));
        if more <= BYTES_MAX {
            *sum = more;
        }
        more <= BYTES_MAX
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
