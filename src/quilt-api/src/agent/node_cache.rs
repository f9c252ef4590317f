//! [`NodeCache`]: a map with an entry for each node that uses this replica. A node that was deleted, or has moved to
//! another replica, sends no more requests here, and its entry expires.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::NODES_MAX;

/// An entry is forgotten if it is not used for a whole period of this length. A live node sends its heartbeats and
/// polls more often than that, so its entry stays.
const PERIOD: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub(super) struct NodeCache<K, V>(Mutex<Entries<K, V>>);

#[derive(Debug)]
struct Entries<K, V> {
    /// Each value, and whether it was used in this period.
    values: HashMap<K, (V, bool)>,
    period_ends: Instant,
}

impl<K, V> Default for NodeCache<K, V> {
    fn default() -> Self {
        Self(Mutex::new(Entries { values: HashMap::new(), period_ends: Instant::now() + PERIOD }))
    }
}

impl<K, V> Entries<K, V> {
    fn forget_unused(&mut self, now: Instant) {
        if now >= self.period_ends {
            self.values.retain(|_, (_, is_used)| std::mem::take(is_used));
            self.period_ends = now + PERIOD;
        }
    }
}

impl<K: Eq + Hash, V: Clone> NodeCache<K, V> {
    pub(super) fn get(&self, key: &K) -> Option<V> {
        let mut entries = self.0.lock();
        entries.forget_unused(Instant::now());
        let (value, is_used) = entries.values.get_mut(key)?;
        *is_used = true;
        Some(value.clone())
    }

    /// Inserts or replaces a value. A full cache takes no further key, so that a flood of new nodes does not displace
    /// the nodes in use.
    pub(super) fn insert(&self, key: K, value: V) {
        let mut entries = self.0.lock();
        entries.forget_unused(Instant::now());
        if entries.values.len() < NODES_MAX || entries.values.contains_key(&key) {
            entries.values.insert(key, (value, true));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nodes_that_ask_are_remembered() {
        let cache = NodeCache::default();
        cache.insert("asks", 1);
        cache.insert("gone", 2);

        for _ in 0..2 {
            cache.0.lock().period_ends = Instant::now();
            assert_eq!(cache.get(&"asks"), Some(1));
        }

        assert_eq!(cache.get(&"gone"), None);
    }
}
