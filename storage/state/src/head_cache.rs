//! [`HeadCache`] holds the latest version (the *head*) of recently used keys, so that writing them again needs no read.
//!
//! The store returns the same versions, so no outcome depends on what is cached. Every write looks up its keys here,
//! and the cost of a lookup is the memory it touches. So the cache is set-associative: the hash of a key chooses a few
//! adjacent slots, and when all are taken, the key replaces the key with the oldest version. A miss is expensive too,
//! since it may have to wait for the disk.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use crate::pending::Head;

/// The default size of the cache. The versions share their bytes with the newest events of the watchers.
const BYTES_MAX: usize = 12 << 20;

/// Memory for a cached version besides its bytes: slots, record and reference counts.
const OVERHEAD_BYTES: usize = 400;

/// Slots for keys: a power of two, and several times the versions that fit, so that collisions are rare. They take 1
/// MiB, which the operating system allocates as it is used.
const SLOTS: usize = 1 << 18;
/// The number of slots that one key can choose from.
const WAYS: usize = 4;

/// Latest versions by key, up to a limit of bytes. The oldest ones are evicted first: versions that were allocated
/// together are freed together, which keeps memory from fragmenting.
#[derive(Debug)]
pub(crate) struct HeadCache {
    /// The number of the version in each slot. The version may have been evicted, or belong to a colliding key.
    slots: Vec<u32>,
    /// Versions in the order of their numbers; `None` where a newer version of the key has another number.
    versions: VecDeque<Option<CachedHead>>,
    /// The number of the first element of `versions`. Numbers wrap around.
    first: u32,
    bytes: usize,
    bytes_max: usize,
}

#[derive(Debug)]
struct CachedHead {
    key: Bytes,
    head: Head,
}

impl CachedHead {
    fn size(&self) -> usize {
        self.key.len() + self.head.record.count_bytes() + OVERHEAD_BYTES
    }
}

impl Default for HeadCache {
    fn default() -> Self {
        Self { slots: vec![0; SLOTS], versions: VecDeque::new(), first: 0, bytes: 0, bytes_max: BYTES_MAX }
    }
}

/// Returns the indexes of the slots in which `key` can be.
fn slots(key: &[u8]) -> Range<usize> {
    let first = usize::try_from(xxh3_64(key) % (SLOTS / WAYS) as u64).unwrap_or(0) * WAYS;
    first..first + WAYS
}

impl HeadCache {
    pub(crate) fn set_limit(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
        self.evict();
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// The latest version of `key`, if it is cached.
    pub(crate) fn get(&self, key: &[u8]) -> Option<&Head> {
        self.versions.get(self.index(key)?)?.as_ref().map(|cached| &cached.head)
    }

    /// Index in `versions` of the version of `key`.
    fn index(&self, key: &[u8]) -> Option<usize> {
        let mut versions = slots(key).filter_map(|slot| self.version_in(slot));
        versions.find(|(_, cached)| cached.key == key).map(|(index, _)| index)
    }

    /// The version in a slot with its index in `versions`, unless it was evicted or replaced.
    fn version_in(&self, slot: usize) -> Option<(usize, &CachedHead)> {
        let index = self.slots.get(slot)?.wrapping_sub(self.first) as usize;
        Some((index, self.versions.get(index)?.as_ref()?))
    }

    /// Adds the versions that an applied batch read or wrote; `None` for keys that are absent now.
    pub(crate) fn update(&mut self, heads: BTreeMap<Bytes, Option<Head>>) {
        for (key, head) in heads {
            let index = self.index(&key);
            let previous = index.and_then(|index| self.versions.get_mut(index)?.take());
            self.bytes -= previous.as_ref().map_or(0, CachedHead::size);

            let Some(head) = head else { continue };
            // Reuse the cached key or make a copy: the batch's key may be a slice of a log entry, and would keep the
            // whole entry in memory.
            let key = previous.map_or_else(|| Bytes::copy_from_slice(&key), |previous| previous.key);
            let cached = CachedHead { key, head };
            self.bytes += cached.size();

            // A recent version keeps its number, so that rewriting one key over and over does not evict others.
            let newer_half = self.versions.len() / 2;
            let recent_index = index.filter(|index| *index >= newer_half);
            match recent_index.and_then(|index| self.versions.get_mut(index)) {
                Some(version) => *version = Some(cached),
                None => self.push(cached),
            }
        }

        self.evict();
    }

    /// Appends a version under a new number, which takes the slot of its key that is empty or has the oldest version.
    fn push(&mut self, cached: CachedHead) {
        // `evict` bounds the length far below the range of `u32`.
        let number = self.first.wrapping_add(u32::try_from(self.versions.len()).unwrap_or(0));

        let oldest = slots(&cached.key).min_by_key(|slot| self.version_in(*slot).map(|(index, _)| index));
        if let Some(slot) = oldest.and_then(|slot| self.slots.get_mut(slot)) {
            *slot = number;
        }

        self.versions.push_back(Some(cached));
    }

    /// Removes versions from the front while the cache is over its limits, and any gaps at the front.
    fn evict(&mut self) {
        let is_full = |cache: &Self| cache.bytes > cache.bytes_max || cache.versions.len() > SLOTS;
        while let Some(first) = self.versions.front()
            && (first.is_none() || is_full(self))
        {
            self.bytes -= first.as_ref().map_or(0, CachedHead::size);
            self.versions.pop_front();
            self.first = self.first.wrapping_add(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use quilt_proto::Record;

    use super::*;

    fn head(revision: u64, bytes: usize) -> Option<Head> {
        let record = Record { mod_revision: revision, value: vec![b'x'; bytes].into(), ..Record::default() };
        Some(Head::new(b"k", &record).expect("whole").0)
    }

    fn update(cache: &mut HeadCache, key: &str, head: Option<Head>) {
        cache.update([(Bytes::copy_from_slice(key.as_bytes()), head)].into());
    }

    /// Number and total size of the cached versions.
    fn contents(cache: &HeadCache) -> (usize, usize) {
        let cached = cache.versions.iter().flatten();
        (cached.clone().count(), cached.map(CachedHead::size).sum())
    }

    /// The cache stays within its limit, evicts the oldest versions first, and does not grow when one key is rewritten.
    #[test]
    fn memory_is_limited() {
        let mut cache = HeadCache::default();
        cache.set_limit(3_500);

        update(&mut cache, "a", head(1, 1_000));
        update(&mut cache, "b", head(2, 1_000));
        update(&mut cache, "c", head(3, 1_000));
        assert!(cache.get(b"a").is_none(), "the oldest is evicted");
        assert!(cache.get(b"b").is_some());
        assert!(cache.get(b"c").is_some());

        update(&mut cache, "b", head(4, 1_000));
        update(&mut cache, "d", head(5, 1_000));
        assert!(cache.get(b"c").is_none(), "b was rewritten after c");
        assert_eq!(cache.get(b"b").expect("cached").record.mod_revision, 4);

        update(&mut cache, "b", None);
        assert!(cache.get(b"b").is_none(), "deleted");

        for revision in 6..10_000 {
            update(&mut cache, "d", head(revision, 10));
        }
        assert_eq!(cache.get(b"d").expect("cached").record.mod_revision, 9_999);
        assert!(cache.bytes < 500, "{} bytes", cache.bytes);
        assert_eq!(contents(&cache).0, 1);
        assert_eq!(cache.versions.len(), 1);

        update(&mut cache, "e", head(10_000, 5_000));
        assert_eq!(contents(&cache), (0, 0), "larger than the limit");
        assert_eq!(cache.bytes, 0);
        assert_eq!(cache.versions.len(), 0);
    }

    /// After every update, the byte count is the size of the cached versions, and within the limit.
    #[test]
    fn bytes_are_counted_correctly() {
        let mut cache = HeadCache::default();
        cache.set_limit(10_000);

        for revision in 1..5_000_u64 {
            let key = format!("k{}", revision * revision % 97);
            let size = usize::try_from(revision % 700).expect("small");
            update(&mut cache, &key, if revision % 11 == 0 { None } else { head(revision, size) });
            assert!(cache.bytes <= 10_000, "{} bytes", cache.bytes);
            assert!(contents(&cache).1 == cache.bytes, "{} bytes", cache.bytes);
        }

        assert!(contents(&cache).0 > 5, "most of the limit is used");

        cache.set_limit(0);
        assert_eq!(contents(&cache), (0, 0));
        assert_eq!(cache.bytes, 0);
    }

    /// A lookup returns the latest version of the key, never that of a colliding one, and nothing once the key is
    /// deleted.
    #[test]
    fn lookups_return_the_latest_version() {
        let mut cache = HeadCache::default();

        update(&mut cache, "a", head(1, 10));
        update(&mut cache, "b", head(2, 10));
        update(&mut cache, "a", head(3, 10));
        assert_eq!(cache.get(b"a").expect("cached").record.mod_revision, 3);
        assert_eq!(cache.get(b"b").expect("cached").record.mod_revision, 2);

        update(&mut cache, "a", None);
        assert!(cache.get(b"a").is_none());

        // One key more than there are slots for: the one with the oldest version is no longer found.
        let colliding = (0..).map(|n| format!("k{n}")).filter(|key| slots(key.as_bytes()) == slots(b"b"));
        let others: Vec<String> = colliding.take(WAYS).collect();
        for (revision, other) in (4..).zip(&others) {
            assert!(cache.get(b"b").is_some());
            update(&mut cache, other, head(revision, 10));
        }
        assert!(cache.get(b"b").is_none());

        update(&mut cache, "b", None);
        for (revision, other) in (4..).zip(&others) {
            assert_eq!(cache.get(other.as_bytes()).expect("cached").record.mod_revision, revision);
        }
        assert_eq!(
            contents(&cache),
            (WAYS + 1, cache.bytes),
            "the version of the earlier key stays until it is evicted"
        );
    }

    /// Lookups stay correct when the numbers of versions wrap around.
    #[test]
    fn numbers_wrap_around() {
        let mut cache = HeadCache { first: u32::MAX - 50, ..HeadCache::default() };
        cache.set_limit(20_000);

        for revision in 1..1_000_u64 {
            let key = format!("k{}", revision % 30);
            update(&mut cache, &key, head(revision, 100));
            assert_eq!(cache.get(key.as_bytes()).expect("cached").record.mod_revision, revision);
        }

        assert!(cache.first < 10_000, "they wrapped around");
        assert_eq!(contents(&cache), (30, cache.bytes));
    }

    /// Keys that are written often stay cached while many others are written once.
    #[test]
    fn hot_keys_stay_cached() {
        let mut cache = HeadCache::default();
        cache.set_limit(50_000);
        let hot: Vec<String> = (0..20).map(|n| format!("hot{n}")).collect();

        let mut missing = 0;
        for revision in 1..20_000_u64 {
            update(&mut cache, &format!("cold{revision}"), head(revision, 100));
            let key = &hot[usize::try_from(revision).expect("small") % hot.len()];
            missing += u64::from(cache.get(key.as_bytes()).is_none());
            update(&mut cache, key, head(revision, 100));
        }

        assert!(missing < 200, "a hot key was missing {missing} times");
    }
}
