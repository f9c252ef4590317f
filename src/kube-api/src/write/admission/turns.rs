//! [`Turns`]: those who create objects in a namespace with quotas take turns on each replica. Each of them changes a
//! quota, so that all others would have to plan again, and give up after many attempts.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout_at};

/// Namespaces that are remembered, before those that nobody writes to are forgotten.
const NAMESPACES_MAX: usize = 1_000;

/// Held by the one whose turn it is.
type Turn = Arc<tokio::sync::Mutex<()>>;

#[derive(Debug, Default)]
pub(crate) struct Turns {
    /// By cluster and namespace.
    namespaces: Mutex<HashMap<(String, String), Turn>>,
}

impl Turns {
    /// Notes that a quota of the namespace was charged.
    pub(crate) fn note(&self, cluster: &str, namespace: &str) {
        let mut namespaces = self.namespaces.lock();
        if namespaces.len() >= NAMESPACES_MAX {
            namespaces.retain(|_, turn| Arc::strong_count(turn) > 1);
        }
        namespaces.entry((cluster.to_owned(), namespace.to_owned())).or_default();
    }

    /// Waits for the caller's turn, at most until the deadline. `None` at once for a namespace without quotas.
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
        turns.note("c", "a");
        assert!(turns.take("c", "b", soon()).await.is_none());
        let first = turns.take("c", "a", soon()).await;
        assert!(first.is_some());
        assert!(turns.take("c", "a", soon()).await.is_none(), "the deadline has passed");
        drop(first);
        assert!(turns.take("c", "a", soon()).await.is_some());
    }
}
