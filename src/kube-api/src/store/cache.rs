//! [`Cache`]: the bounded cache that this crate uses everywhere. It is scan-resistant: a flood of entries that are used
//! once does not displace the entries in use.

use std::hash::Hash;
use std::ops::Deref;

use quick_cache::sync::DefaultLifecycle;
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter, sync};

/// The smallest usual size of an entry. A cache that is limited in bytes estimates its number of entries from this
/// size.
const ENTRY_BYTES: usize = 4 << 10;

#[derive(Debug)]
pub struct Cache<K, V>(sync::Cache<K, V, Size<K, V>>);

/// The function that computes how much an entry counts against the limit.
#[derive(Clone)]
pub struct Size<K, V>(fn(&K, &V) -> usize);

impl<K, V> Weighter<K, V> for Size<K, V> {
    fn weight(&self, key: &K, value: &V) -> u64 {
        self.0(key, value) as u64
    }
}

impl<K: Clone + Eq + Hash, V: Clone> Cache<K, V> {
    /// Returns a cache that keeps at most `max` entries.
    #[must_use]
    pub fn with_max_entries(max: usize) -> Self {
        Self::new(max, max, |_, _| 1)
    }

    /// Returns a cache whose entries have at most `max` bytes together.
    pub(crate) fn with_max_bytes(max: usize, bytes: fn(&K, &V) -> usize) -> Self {
        Self::new(max.div_ceil(ENTRY_BYTES), max, bytes)
    }

    fn new(entries: usize, max: usize, size: fn(&K, &V) -> usize) -> Self {
        // Use one shard: with several, no entry could be larger than one shard's part of the limit.
        let options =
            OptionsBuilder::new().shards(1).estimated_items_capacity(entries).weight_capacity(max as u64).build();
        let options = options.expect("capacities are given");
        Self(sync::Cache::with_options(options, Size(size), DefaultHashBuilder::default(), DefaultLifecycle::default()))
    }
}

impl<K, V> Deref for Cache<K, V> {
    type Target = sync::Cache<K, V, Size<K, V>>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// However many entries are added, the limit holds, and both an entry in use and the newest entry are kept.
    #[test]
    fn entries_in_use_stay() {
        for cache in [Cache::with_max_entries(8), Cache::with_max_bytes(8_000, |_, _| 1_000)] {
            cache.insert(0_u32, 7_u32);
            for number in 1..100 {
                cache.insert(number, number);
                assert_eq!(cache.get(&0), Some(7));
                assert_eq!(cache.peek(&number), Some(number));
                assert!(cache.len() <= 8);
            }
        }
    }
}
