//! [`ListCache`]: keeps the records of large resources that are listed again and again, and their protobuf form.
//! Decision 93 in `docs/decisions/` gives the reasons.
//!
//! Writes do not update the cache. Each read first removes the keys that were written since the previous read, which it
//! finds in the history of the state. A *view* is a snapshot of the state at one revision.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use quilt_objects::kinds::schema::TypeId;
use quilt_proto::{Key, KeyPrefix, Record, Revision};
use quilt_raft::{Limit, Page, ReadError, View};
use quilt_shares::allowance::exempt;
use quilt_shares::{Claim, Holder, Pool, PoolSpec, Size, Unit};
use tokio::time::Instant;

use crate::http::negotiate::Shape;

pub(crate) const LIST_CACHE: PoolSpec = PoolSpec {
    name: "list_cache",
    holds: "objects of large collections that are listed repeatedly",
    unit: Unit::Bytes,
    size: Size { total: 96 << 20, share: 4 << 20, common: 60 << 20, reserve: 0 },
    beyond: "lists read the other objects from the store",
};

/// The records of a resource that was not listed for this long are deleted.
const IDLE_MAX: Duration = Duration::from_secs(120);
/// They are deleted after this long in any case, so that other resources and tenants get their turn in a full pool.
const AGE_MAX: Duration = Duration::from_secs(600);

/// The memory of a resource, a record and an encoding besides their bytes.
const RESOURCE_BYTES: usize = 1 << 10;
const RECORD_BYTES: usize = 512;
const ENCODING_BYTES: usize = 128;

/// The changes that are read to bring a small cache up to date. A larger one reads as many as it has records.
const CHANGES_MAX: usize = 1024;
/// A page that would end at a gap in the cache after fewer records than this is read from the store instead.
const PAGE_RECORDS_MIN: usize = 8;

/// What an encoding depends on besides its record: the type that is served, and whether whole or as metadata.
pub(crate) type Style = (TypeId, Shape);

pub(crate) struct ListCache {
    pool: Arc<Pool>,
    resources: Mutex<HashMap<KeyPrefix, ListedResource>>,
}

struct ListedResource {
    records: Arc<CachedResource>,
    /// Who pays for the memory.
    tenant: Holder,
    /// Whether a second list has begun. Most clients list once and then watch, so the first list keeps nothing.
    is_repeated: bool,
    first_listed: Instant,
    last_listed: Instant,
}

/// Whether a request begins a list, or asks for a later page of one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Listing {
    New,
    Continued,
}

impl ListCache {
    pub(crate) fn new(pool: Arc<Pool>) -> Self {
        Self { pool, resources: Mutex::default() }
    }

    /// Notes a list of `resource`, and returns its cache if it was listed before. `tenant` pays for the memory.
    pub(super) fn open(&self, resource: &KeyPrefix, tenant: &Holder, listing: Listing) -> Option<Arc<CachedResource>> {
        let now = Instant::now();
        let mut resources = self.resources.lock();
        if let Some(listed) = resources.get_mut(resource) {
            listed.last_listed = now;
            listed.is_repeated |= listing == Listing::New;
            return listed.is_repeated.then(|| Arc::clone(&listed.records));
        }

        let claim = self.pool.take_if_free(tenant, RESOURCE_BYTES)?;
        let contents = RwLock::new(Contents { reached: Revision::ZERO, entries: BTreeMap::new(), claim });
        let records = Arc::new(CachedResource { resource: resource.clone(), pool: Arc::clone(&self.pool), contents });
        let tenant = tenant.clone();
        let listed = ListedResource { records, tenant, is_repeated: false, first_listed: now, last_listed: now };
        resources.insert(resource.clone(), listed);
        None
    }

    /// Deletes the records that are unused or old, and those of deleted clusters and disabled tenants.
    pub(super) fn delete_unused(&self, view: &View, is_disabled: impl Fn(&str) -> bool) {
        // The tenants are looked up while the lock is not held.
        let mut disabled: BTreeSet<Holder> =
            self.resources.lock().values().map(|listed| listed.tenant.clone()).collect();
        disabled.retain(|tenant| tenant.is_tenant() && is_disabled(tenant.name()));

        let is_unused = |resource: &KeyPrefix, listed: &mut ListedResource| {
            listed.last_listed.elapsed() >= IDLE_MAX
                || listed.first_listed.elapsed() >= AGE_MAX
                || disabled.contains(&listed.tenant)
                || matches!(view.check_readable(resource.cluster_part()), Err(ReadError::Dropped))
        };

        // The records are collected, so that they are freed after the lock is released.
        let unused: Vec<_> = self.resources.lock().extract_if(is_unused).collect();
        drop(unused);
    }
}

/// Some of the records of one resource.
pub(crate) struct CachedResource {
    resource: KeyPrefix,
    pool: Arc<Pool>,
    /// The lock is never held while the store is read.
    contents: RwLock<Contents>,
}

struct Contents {
    /// The revision at which every entry is the current version of its key.
    reached: Revision,
    entries: BTreeMap<Key, Entry>,
    claim: Claim,
}

struct Entry {
    /// The record as it is stored, so its sensitive fields are encrypted.
    record: Record,
    /// From this revision up to `reached`, no key exists between the previous entry and this one.
    adjacent_since: Option<Revision>,
    protobuf: Option<(Style, Bytes)>,
}

/// An encoding with its memory in the pool. A response may keep it after it has left the cache.
struct ClaimedBytes {
    bytes: Box<[u8]>,
    _claim: Claim,
}

impl AsRef<[u8]> for ClaimedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl CachedResource {
    /// Reads a page like [`View::scan`], though it may be shorter. `prefix` has to be in this resource.
    pub(super) fn scan(
        &self,
        view: &View,
        prefix: &KeyPrefix,
        after: Option<&Key>,
        limit: Limit,
    ) -> Result<Page, ReadError> {
        self.follow(view)?;
        let cached = after.and_then(|after| self.contents.read().scan(view.revision(), prefix, after, limit));
        if let Some(page) = cached {
            return Ok(page);
        }

        let page = view.scan(prefix, after, limit)?;
        exempt(|| self.contents.write().keep_page(view.revision(), after, &page.records));
        Ok(page)
    }

    /// Prepares reads of single keys in `view`.
    pub(super) fn at<'a>(&'a self, view: &'a View) -> Result<CachedView<'a>, ReadError> {
        self.follow(view)?;
        Ok(CachedView { cache: self, view })
    }

    /// Returns the protobuf form of a record, if it is kept.
    pub(crate) fn find_protobuf(&self, key: &Key, record: &Record, style: Style) -> Option<Bytes> {
        let contents = self.contents.read();
        let entry = contents.entries.get(key)?;
        let (own_style, bytes) = entry.protobuf.as_ref()?;
        (entry.record.mod_revision == record.mod_revision && *own_style == style).then(|| bytes.clone())
    }

    /// Keeps the protobuf form of a record, and returns the kept copy. Returns `None` if the record is not in the
    /// cache, if it has another encoding there, or if the pool has no room.
    pub(crate) fn keep_protobuf(&self, key: &Key, record: &Record, style: Style, encoded: &[u8]) -> Option<Bytes> {
        // The encoding of such a record has its sensitive fields in plain text.
        if !record.sealed.is_empty() {
            return None;
        }

        exempt(|| {
            let mut contents = self.contents.write();
            let Contents { entries, claim, .. } = &mut *contents;
            let entry = entries.get_mut(key)?;
            if entry.record.mod_revision != record.mod_revision || entry.protobuf.is_some() {
                return None;
            }

            let claim = self.pool.take_if_free(claim.holder(), encoded.len() + ENCODING_BYTES)?;
            let bytes = Bytes::from_owner(ClaimedBytes { bytes: encoded.into(), _claim: claim });
            entry.protobuf = Some((style, bytes.clone()));
            Some(bytes)
        })
    }

    /// Removes what was written up to `view`, and fails if the view can no longer be read.
    fn follow(&self, view: &View) -> Result<(), ReadError> {
        view.check_readable(self.resource.cluster_part())?;

        let (reached, count) = {
            let contents = self.contents.read();
            (contents.reached, contents.entries.len())
        };
        if reached >= view.revision() {
            return Ok(());
        }

        // A cache that was empty may have been filled by another request meanwhile. It is then emptied again.
        let written = if count == 0 { None } else { self.read_written(view, reached, count.max(CHANGES_MAX))? };
        exempt(|| {
            let outdated = self.contents.write().advance(view.revision(), written);
            // Freeing many records takes a while, so the lock is released first.
            drop(outdated);
        });
        Ok(())
    }

    /// Returns the keys that were written after `after`, or `None` if that history is too long or compacted.
    fn read_written(&self, view: &View, after: Revision, limit: usize) -> Result<Option<BTreeSet<Key>>, ReadError> {
        match view.written_keys(&self.resource, after, limit) {
            Err(ReadError::Compacted { .. }) => Ok(None),
            written => written,
        }
    }
}

/// A view, and a cache that has reached its revision.
pub(super) struct CachedView<'a> {
    cache: &'a CachedResource,
    view: &'a View,
}

impl CachedView<'_> {
    /// Reads a key of the resource like [`View::get`].
    pub(super) fn get(&self, key: &Key) -> Result<Option<Record>, ReadError> {
        let revision = self.view.revision();
        if let Some(entry) = self.cache.contents.read().entries.get(key)
            && entry.record.mod_revision <= revision.get()
        {
            return Ok(Some(entry.record.clone()));
        }

        let Some(record) = self.view.get(key)? else { return Ok(None) };
        exempt(|| {
            self.cache.contents.write().keep(revision, key, &record);
        });
        Ok(Some(record))
    }
}

impl Contents {
    /// Returns the records that follow `after` at `revision` without a gap, unless they are too few to be worth a page.
    fn scan(&self, revision: Revision, prefix: &KeyPrefix, after: &Key, limit: Limit) -> Option<Page> {
        let mut records = Vec::new();
        let mut bytes = 0;

        for (key, entry) in self.entries.range((Bound::Excluded(after), Bound::Unbounded)) {
            let is_next = entry.adjacent_since.is_some_and(|since| since <= revision);
            if !is_next || !prefix.contains(key) {
                break;
            }

            bytes += entry.record.count_bytes();
            records.push((key.clone(), entry.record.clone()));
            if records.len() >= limit.records || bytes >= limit.bytes {
                return Some(Page { records, more: true });
            }
        }

        (records.len() >= PAGE_RECORDS_MIN).then_some(Page { records, more: true })
    }

    /// Keeps the records of a page that was read at `revision`.
    fn keep_page(&mut self, revision: Revision, after: Option<&Key>, records: &[(Key, Record)]) {
        let mut has_previous = after.is_some_and(|after| self.entries.contains_key(after));
        for (key, record) in records {
            let Some(entry) = self.keep(revision, key, record) else { return };
            if has_previous {
                entry.adjacent_since.get_or_insert(revision);
            }
            has_previous = true;
        }
    }

    /// Keeps a record that was read at `revision`, and returns its entry. Returns `None` if the record may be outdated
    /// already, or if the pool has no room.
    fn keep(&mut self, revision: Revision, key: &Key, record: &Record) -> Option<&mut Entry> {
        // Whether a view shows a record with a time to live depends on the time. Either all objects of a resource have
        // one, as Events do, or none has.
        if revision != self.reached || record.expires_at_ms != 0 {
            return None;
        }

        if !self.entries.contains_key(key) {
            let has_room = self.claim.grow_if_free(weigh(key, record));
            if !has_room {
                return None;
            }
            let (key, record) = copy(key, record)?;
            self.entries.insert(key, Entry { record, adjacent_since: None, protobuf: None });
        }
        self.entries.get_mut(key)
    }

    /// Moves on to `revision`. Without the `written` keys, it empties the cache and returns the former entries.
    fn advance(&mut self, revision: Revision, written: Option<BTreeSet<Key>>) -> BTreeMap<Key, Entry> {
        // Another request may have got there first. If it has got only part of the way, some of the keys are removed
        // needlessly, which does no harm.
        if self.reached >= revision {
            return BTreeMap::new();
        }
        self.reached = revision;

        let Some(written) = written else {
            self.claim.shrink_to(RESOURCE_BYTES);
            return std::mem::take(&mut self.entries);
        };

        let mut freed = 0;
        for key in written {
            if let Some(entry) = self.entries.remove(&key) {
                freed += weigh(&key, &entry.record);
            }
            if let Some((_, next)) = self.entries.range_mut(key..).next() {
                next.adjacent_since = None;
            }
        }
        self.claim.shrink_to(self.claim.amount().saturating_sub(freed));
        BTreeMap::new()
    }
}

fn weigh(key: &Key, record: &Record) -> usize {
    RECORD_BYTES + key.bytes().len() + record.count_bytes()
}

/// Copies a record, so that the cache keeps no memory alive that counts against the request which has read it.
fn copy(key: &Key, record: &Record) -> Option<(Key, Record)> {
    let key = Key::from_bytes(Bytes::copy_from_slice(key.bytes())).ok()?;
    let value = Bytes::copy_from_slice(&record.value);
    let sealed = Bytes::copy_from_slice(&record.sealed);
    let tags = record.tags.iter().map(|tag| Bytes::copy_from_slice(tag)).collect();
    Some((key, Record { value, sealed, tags, ..*record }))
}
