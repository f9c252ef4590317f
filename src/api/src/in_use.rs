//! [`InUse`]: a cache with two generations. A flood of new entries only removes those that are not in use.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::hash::Hash;

use parking_lot::Mutex;

/// Each generation has at most `MAX` entries.
#[derive(Debug)]
pub(crate) struct InUse<K, V, const MAX: usize>(Mutex<Generations<K, V>>);

#[derive(Debug)]
struct Generations<K, V> {
    newer: HashMap<K, V>,
    older: HashMap<K, V>,
}

impl<K, V, const MAX: usize> Default for InUse<K, V, MAX> {
    fn default() -> Self {
        Self(Mutex::new(Generations { newer: HashMap::new(), older: HashMap::new() }))
    }
}

impl<K: Hash + Eq, V: Clone, const MAX: usize> InUse<K, V, MAX> {
    pub(crate) fn get<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let mut generations = self.0.lock();
        if let Some(value) = generations.newer.get(key) {
            return Some(value.clone());
        }
        let (key, value) = generations.older.remove_entry(key)?;
        drop(generations);
        self.insert(key, value.clone());
        Some(value)
    }

    pub(crate) fn insert(&self, key: K, value: V) {
        let mut generations = self.0.lock();
        if generations.newer.len() >= MAX {
            generations.older = std::mem::take(&mut generations.newer);
        }
        generations.newer.insert(key, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// However many others there are, memory is limited, and an entry in use stays.
    #[test]
    fn entries_in_use_stay() {
        let known = InUse::<u32, u32, 8>::default();
        known.insert(0, 7);
        for number in 1..100 {
            known.insert(number, number);
            assert_eq!(known.get(&0), Some(7));
        }
        assert_eq!(known.get(&1), None);
        let generations = known.0.lock();
        assert!(generations.newer.len() <= 8 && generations.older.len() <= 8);
    }
}
