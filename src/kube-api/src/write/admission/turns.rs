//! [`Turns`]: a lock for each namespace with a ResourceQuota, so that clients of one replica create objects there one
//! at a time.
//!
//! Each creation changes the quota, so every concurrent transaction that has read the quota fails. Without the lock,
//! those writes would be tried again and again, and finally give up.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout_at};

/// When this many namespaces have a lock, the locks that are not in use are dropped.
const NAMESPACES_MAX: usize = 1_000;

/// The lock of one namespace.
type NamespaceLock = Arc<tokio::sync::Mutex<()>>;

#[derive(Debug, Default)]
pub(crate) struct Turns {
    /// Keyed by cluster and namespace.
    namespaces: Mutex<HashMap<(String, String), NamespaceLock>>,
}

impl Turns {
    /// Notes that a write has added to the usage of a quota of the namespace, so that later writers take the
    /// namespace's lock.
    pub(crate) fn note_quota_charge(&self, cluster: &str, namespace: &str) {
        let mut namespaces = self.namespaces.lock();
        if namespaces.len() >= NAMESPACES_MAX {
            namespaces.retain(|_, turn| Arc::strong_count(turn) > 1);
        }
        namespaces.entry((cluster.to_owned(), namespace.to_owned())).or_default();
    }

    /// Waits for the namespace's lock. Returns `None` if `until` passes first, and at once if no write to a quota of
    /// the namespace has been noted.
    pub(crate) async fn take(&self, cluster: &str, namespace: &str, until: Instant) -> Option<OwnedMutexGuard<()>> {
        let turn = {
            let namespaces = self.namespaces.lock();
            if namespaces.is_empty() {
                return None;
            }
            Arc::clone(namespaces.get(&(cluster.to_owned(), namespace.to_owned()))?)
        };

        timeout_at(until, turn.lock_owned()).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Only writers of a namespace with quotas wait for each other, and none waits for ever.
    #[tokio::test]
    async fn writers_take_turns() {
        let turns = Turns::default();
        let soon = || Instant::now() + Duration::from_millis(10);

        assert!(turns.take("c", "a", soon()).await.is_none());

        turns.note_quota_charge("c", "a");
        assert!(turns.take("c", "b", soon()).await.is_none());

        let first = turns.take("c", "a", soon()).await;
        assert!(first.is_some());
        assert!(turns.take("c", "a", soon()).await.is_none(), "the deadline has passed");

        drop(first);
        assert!(turns.take("c", "a", soon()).await.is_some());
    }
}
