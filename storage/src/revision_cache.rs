//! [`RevisionCache`]: the latest revision of recently written keys, so that reading them needs no cursor.
//!
//! The state database has one row for each version of a key. The row key is the key followed by the inverted revision,
//! so the newest version sorts first.
//!
//! The versions of a key are spread over as many RocksDB tables as there were flushes while it changed, and a cursor
//! that looks for the newest one has to read a block of each. With the revision known, a point lookup reads that row
//! alone, from the first table that may have it. The cache is only a hint: if the row does not exist, the caller falls
//! back to a cursor.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use quilt_state::store::stem;
use xxhash_rust::xxh3::xxh3_64;

/// Slots for keys, a power of two: with 100,000 keys in use, nine of ten are found. They have 8 bytes each, 4 MiB in
/// all, which are allocated as they are needed.
const SLOTS: usize = 1 << 19;

/// Slots that are allocated together: a page of memory.
const PAGE_SLOTS: usize = 512;

/// Bits of a slot for the revision, counted from the cache's base. The remaining bits are a tag that distinguishes keys
/// with the same slot.
const REVISION_BITS: u32 = 44;
const REVISION_MAX: u64 = (1 << REVISION_BITS) - 1;

/// The latest revision of a key, by the hash of the key. When two keys collide, the later one takes the slot.
///
/// Revisions of writes never decrease, so a slot has the highest revision of all keys that share it. If a key has a row
/// at that revision, it is therefore the newest one of the key, even if the entry comes from another key.
pub(crate) struct RevisionCache {
    pages: Box<[OnceLock<Box<[AtomicU64]>>]>,
    /// The revision before the first write. Slots store the distance from it, because revisions after a restore begin
    /// at a time in microseconds, which does not fit in a slot.
    base: OnceLock<u64>,
}

impl Default for RevisionCache {
    fn default() -> Self {
        Self::with_slots(SLOTS)
    }
}

impl RevisionCache {
    fn with_slots(slots: usize) -> Self {
        Self { pages: (0..slots.div_ceil(PAGE_SLOTS)).map(|_| OnceLock::new()).collect(), base: OnceLock::new() }
    }

    /// Records that `row` was written. Has to be called after the write, and before any reader is notified of it.
    pub(crate) fn record_write(&self, row: &[u8]) {
        let Some((hash, revision)) = split_row_key(row) else { return };
        let Some(page) = self.pages.get(self.page(hash)) else { return };
        let page = page.get_or_init(|| (0..PAGE_SLOTS).map(|_| AtomicU64::new(0)).collect());
        let Some(slot) = page.get(index_in_page(hash)) else { return };

        let base = *self.base.get_or_init(|| revision.saturating_sub(1));
        let offset = revision.saturating_sub(base);
        // A revision that does not fit clears the slot, since the previous one is no longer the latest.
        let entry = if offset <= REVISION_MAX { (tag(hash) << REVISION_BITS) | offset } else { 0 };
        slot.store(entry, Ordering::Release);
    }

    /// The newest row of the same key as `from`, if it is cached and not newer than `from`. The row may not exist.
    pub(crate) fn newest_row(&self, from: &[u8]) -> Option<Bytes> {
        let (hash, revision_max) = split_row_key(from)?;
        let entry = self.pages.get(self.page(hash))?.get()?.get(index_in_page(hash))?.load(Ordering::Acquire);
        let offset = entry & REVISION_MAX;
        let revision = self.base.get()? + offset;

        if entry >> REVISION_BITS != tag(hash) || offset == 0 || revision > revision_max {
            return None;
        }
        Some([stem(from), &(!revision).to_be_bytes()].concat().into())
    }

    const fn page(&self, hash: u64) -> usize {
        // The cast may truncate: only the low bits are used.
        (hash as usize / PAGE_SLOTS) & (self.pages.len() - 1)
    }
}

/// Splits a row key into the hash of the key and the revision, which is stored inverted.
fn split_row_key(row: &[u8]) -> Option<(u64, u64)> {
    let (stem, tail) = row.split_last_chunk::<8>()?;
    Some((xxh3_64(stem), !u64::from_be_bytes(*tail)))
}

const fn index_in_page(hash: u64) -> usize {
    hash as usize % PAGE_SLOTS
}

/// The high bits of the hash, which do not select the slot.
const fn tag(hash: u64) -> u64 {
    hash >> REVISION_BITS
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn row(key: u64, revision: u64) -> Vec<u8> {
        [key.to_be_bytes(), (!revision).to_be_bytes()].concat()
    }

    /// If a returned row exists, it is the newest row of its key at or below the requested revision, however many keys
    /// share a slot.
    #[test]
    fn an_existing_row_is_the_newest() {
        let cache = RevisionCache::with_slots(PAGE_SLOTS);
        let mut written = BTreeSet::new();
        let mut hits = 0;

        for revision in 1..20_000_u64 {
            // Some keys are written often, some seldom, and several at the same revision.
            for key in [revision * revision % 40, revision * 7 % 4_001] {
                cache.record_write(&row(key, revision));
                written.insert(row(key, revision));
            }

            let key = revision * 13 % 4_001;
            for requested in [revision, revision.saturating_sub(30)] {
                let from = row(key, requested);
                let Some(cached) = cache.newest_row(&from) else { continue };
                if written.contains(&*cached) {
                    let first = written.range(from..).next().expect("at least the cached row");
                    assert_eq!(**first, *cached);
                    hits += 1;
                }
            }
        }

        assert!(hits > 2_000, "only {hits} found");
    }

    /// Nothing is returned for a key that was never written, for a row newer than requested, and for a revision that
    /// does not fit in a slot.
    #[test]
    fn unknown_revisions_are_not_returned() {
        let cache = RevisionCache::default();
        assert_eq!(cache.newest_row(&row(1, u64::MAX)), None);
        cache.record_write(&row(1, 5));
        assert_eq!(cache.newest_row(&row(1, u64::MAX)).as_deref(), Some(&*row(1, 5)));
        assert_eq!(cache.newest_row(&row(1, 4)), None);
        cache.record_write(&row(1, 5 + REVISION_MAX));
        assert_eq!(cache.newest_row(&row(1, u64::MAX)), None, "revision 5 is no longer the newest");
        assert_eq!(cache.newest_row(b"short"), None);
    }

    #[test]
    fn revisions_of_a_later_epoch_are_cached() {
        let first = 1_800_000_000_000_000;
        let cache = RevisionCache::default();
        for revision in [first, first + 1, first + (1 << 40)] {
            cache.record_write(&row(1, revision));
            assert_eq!(cache.newest_row(&row(1, u64::MAX)).as_deref(), Some(&*row(1, revision)));
        }
    }
}
