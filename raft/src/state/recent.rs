//! [`Recent`]: an index of when each resource was written, and a cache of small records that most requests read. With
//! both, a reader can often prove without the store that nothing has changed.
//!
//! A *row* is one key with its value in the database that stores the state.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::Arc;

use parking_lot::RwLock;
use quilt_proto::{Event, Key, Record, Revision};

/// The most resources whose writes are tracked. If there are more, all are forgotten.
const RESOURCES_MAX: usize = 16_384;
/// The most entries of a cache. If there are more, all are forgotten.
const RECORDS_MAX: usize = 2_048;
const RECORD_BYTES_MAX: usize = 4 << 10;
/// Parts of a key that name its resource: cluster, group and resource.
const RESOURCE_PARTS: usize = 3;
/// The most *spans* (ranges of revisions that contain writes) of one resource. If there are more, the oldest two are
/// merged.
pub(crate) const SPANS_MAX: usize = 16;
/// A write that follows the previous write of its resource by at most this many revisions extends the last span of that
/// resource.
const SPAN_GAP_MAX: u64 = 32;

pub(crate) struct Recent {
    writes: RwLock<Writes>,
    records: Cache<Record>,
    /// The revisions at which records of any size were last written.
    revisions: Cache<Revision>,
}

struct Writes {
    /// Every write after this revision is known.
    since: Revision,
    /// For each resource, by its encoded key prefix: the spans that contain all its writes, oldest first.
    spans: BTreeMap<Box<[u8]>, Vec<Span>>,
}

/// The revisions after `after`, up to and including `upto`.
#[derive(Clone, Copy)]
pub(crate) struct Span {
    pub(crate) after: Revision,
    pub(crate) upto: Revision,
}

fn add_write(spans: &mut Vec<Span>, revision: Revision) {
    if let Some(last) = spans.last_mut().filter(|last| revision.get() <= last.upto.get() + SPAN_GAP_MAX) {
        last.upto = revision;
        return;
    }

    if spans.len() >= SPANS_MAX {
        let oldest = spans.remove(0);
        spans[0].after = oldest.after;
    }
    spans.push(Span { after: Revision::new(revision.get().saturating_sub(1)), upto: revision });
}

/// What was read for each key, and the revision at which it was read.
struct Cache<T>(RwLock<HashMap<Key, (T, Revision)>>);

impl<T: Clone> Cache<T> {
    fn new() -> Self {
        Self(RwLock::default())
    }

    fn get(&self, key: &Key) -> Option<(T, Revision)> {
        self.0.read().get(key).cloned()
    }

    fn insert(&self, key: &Key, value: T, read_at: Revision) {
        let mut entries = self.0.write();
        if entries.len() >= RECORDS_MAX && !entries.contains_key(key) {
            entries.clear();
        }
        entries.insert(key.clone(), (value, read_at));
    }

    fn retain(&self, is_kept: impl Fn(&Key) -> bool) {
        self.0.write().retain(|key, _| is_kept(key));
    }
}

/// The part of a key or prefix that names a resource.
fn resource(key: &[u8]) -> &[u8] {
    let mut ends = key.iter().enumerate().filter(|(_, byte)| **byte == 0).map(|(at, _)| at + 1);
    ends.nth(RESOURCE_PARTS - 1).and_then(|end| key.get(..end)).unwrap_or(key)
}

impl Recent {
    pub(crate) fn new(revision: Revision) -> Self {
        let writes = RwLock::new(Writes { since: revision, spans: BTreeMap::new() });
        Self { writes, records: Cache::new(), revisions: Cache::new() }
    }

    /// Records the writes of one batch of applied log entries. Has to be called before a reader can see these writes.
    pub(crate) fn note(&self, events: &[Arc<Event>]) {
        if events.is_empty() {
            return;
        }

        let mut writes = self.writes.write();
        for event in events {
            let resource = resource(event.key.bytes());
            if let Some(spans) = writes.spans.get_mut(resource) {
                add_write(spans, event.revision);
                continue;
            }

            if writes.spans.len() >= RESOURCES_MAX {
                *writes = Writes { since: event.revision, spans: BTreeMap::new() };
            }
            add_write(writes.spans.entry(resource.into()).or_default(), event.revision);
        }
    }

    /// Forgets everything, because a snapshot at `revision` has replaced the state, and the writes between the old
    /// state and the snapshot are unknown.
    pub(crate) fn reset(&self, revision: Revision) {
        *self.writes.write() = Writes { since: revision, spans: BTreeMap::new() };
        self.retain(|_| false);
    }

    /// Forgets the cached records of deleted clusters whose rows have been removed from the store. That removal has no
    /// events, so the records would still count as unchanged.
    pub(crate) fn forget_records(&self, clusters: &[String]) {
        self.retain(|key| clusters.iter().all(|cluster| cluster != key.cluster()));
    }

    fn retain(&self, is_kept: impl Fn(&Key) -> bool) {
        self.records.retain(&is_kept);
        self.revisions.retain(&is_kept);
    }

    /// Whether every resource that overlaps `prefix` is unwritten after revision `at`. False if that is not known.
    pub(crate) fn is_unchanged(&self, prefix: &[u8], at: Revision) -> bool {
        let prefix = resource(prefix);
        let writes = self.writes.read();
        let from = writes.spans.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        let mut under = from.take_while(|(resource, _)| resource.starts_with(prefix));
        at >= writes.since && under.all(|(_, spans)| spans.last().is_none_or(|last| last.upto <= at))
    }

    /// The parts of `within` in which the resource of `prefix` may have been written, in order.
    pub(crate) fn spans(&self, prefix: &[u8], within: Span) -> Vec<Span> {
        let writes = self.writes.read();
        let unknown = Span { after: within.after, upto: writes.since };
        let known = writes.spans.get(resource(prefix)).into_iter().flatten().copied();
        let clip = |span: Span| Span { after: span.after.max(within.after), upto: span.upto.min(within.upto) };
        std::iter::once(unknown).chain(known).map(clip).filter(|span| span.after < span.upto).collect()
    }

    /// The record of `key` at revision `at`, if it is cached and known to be the same at that revision.
    pub(crate) fn get(&self, key: &Key, at: Revision) -> Option<Record> {
        self.read_unchanged(&self.records, key, at)
    }

    /// Like [`Self::get`], but only the revision at which the record was last written.
    pub(crate) fn revision_of(&self, key: &Key, at: Revision) -> Option<Revision> {
        self.read_unchanged(&self.revisions, key, at)
    }

    fn read_unchanged<T: Clone>(&self, cache: &Cache<T>, key: &Key, at: Revision) -> Option<T> {
        let (value, read_at) = cache.get(key)?;
        self.is_unchanged(key.bytes(), read_at.min(at)).then_some(value)
    }

    /// Caches a record that was read at revision `at`, if it is small.
    pub(crate) fn keep(&self, key: &Key, record: &Record, at: Revision) {
        if record.count_bytes() <= RECORD_BYTES_MAX {
            self.records.insert(key, record.clone(), at);
        }
    }

    /// Caches that at revision `at`, the last write of `key` was the one at `written_at`.
    pub(crate) fn keep_revision(&self, key: &Key, written_at: Revision, at: Revision) {
        self.revisions.insert(key, written_at, at);
    }
}
