//! [`View`]: reads the applied state at one revision. Every call is synchronous and bounded, and leaves no iterator
//! open in the database.
//!
//! A cluster's *floor* is its oldest revision that compaction has left readable.
//!
//! A *row* is one key with its value in the database that stores the state.

mod pending;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use quilt_proto::state::Change;
use quilt_proto::{Event, Key, KeyPrefix, Op, Record, Revision};
use quilt_shares::allowance;
pub use quilt_state::Page;
pub use quilt_state::view::{HistoryRows, Limit};
use quilt_state::{ExpiredKeys, Family, Store, ViewError, row};

use crate::base::error::ReadError;
use crate::state::applied::Applied;
use crate::state::recent::Span;
use pending::Pending;

/// The number of changes that [`View::written_keys`] reads at a time.
const CHANGES_PER_READ: usize = 256;
/// The number of changes, with their records, that [`View::changes`] reads at a time.
const EVENTS_PER_READ: usize = 8;
/// [`View::changes`] stops once its records have this many bytes.
const EVENT_BYTES_MAX: usize = 4 << 20;

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// At least as new as any write acknowledged before the read began, on any replica.
    Linearizable,
    /// The state applied here, but never older than the first linearizable read since this replica started.
    Stale,
    /// At least this revision.
    AtLeast(Revision),
}

/// The state at one revision. Cheap to clone. A view stays the same whatever is written meanwhile, until compaction has
/// passed its revision.
#[derive(Clone)]
pub struct View {
    applied: Arc<Applied>,
    revision: Revision,
    expired_keys: ExpiredKeys,
    /// The uncommitted operations that the view shows; see [`View::add`].
    pending: Option<Arc<Pending>>,
}

impl std::fmt::Debug for View {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "View at {}", self.revision)
    }
}

/// Translates storage errors to what the caller needs to know.
fn translate(error: ViewError) -> ReadError {
    match error {
        ViewError::Compacted { floor, .. } => ReadError::Compacted { floor },
        ViewError::Dropped => ReadError::Dropped,
        other => ReadError::Storage(other.to_string()),
    }
}

/// Returns a page of the committed records with the pending writes laid over them.
fn scan_with_pending(
    pending: &Pending,
    prefix: &KeyPrefix,
    after: Option<&Key>,
    limit: Limit,
    committed: impl Fn(Option<&Key>) -> Result<Page, ReadError>,
) -> Result<Page, ReadError> {
    let mut merged = Page::default();
    let mut bytes = 0;
    let mut after = after.cloned();
    loop {
        let page = committed(after.as_ref())?;
        // Pending records after the page's last committed record belong to the next page, unless there is no next page.
        let last = if page.more { page.records.last().map(|(key, _)| key.clone()) } else { None };

        let mut records: BTreeMap<Key, Record> = page.records.into_iter().collect();
        for (key, record) in pending.between(prefix, after.as_ref(), last.as_ref()) {
            match record {
                Some(record) => records.insert(key.clone(), record.clone()),
                None => records.remove(key),
            };
        }

        for (key, record) in records {
            bytes += record.count_bytes();
            merged.records.push((key, record));
            if merged.records.len() >= limit.records || bytes >= limit.bytes {
                merged.more = true;
                return Ok(merged);
            }
        }

        if last.is_none() {
            return Ok(merged);
        }
        after = last;
    }
}

impl View {
    /// The newest applied state, without keys that have expired by now.
    pub(crate) fn newest(applied: &Arc<Applied>) -> Self {
        let horizon = applied.horizon();
        let expired_keys = ExpiredKeys::HiddenAt(horizon.cluster_time_ms);
        Self { applied: Arc::clone(applied), revision: horizon.revision, expired_keys, pending: None }
    }

    /// The revision of this view, always the last of a transaction.
    #[must_use]
    pub const fn revision(&self) -> Revision {
        self.revision
    }

    /// The current wall time, as [`crate::Replica::wall_ms`] returns it, whatever the revision of this view is.
    #[must_use]
    pub fn wall_ms(&self) -> u64 {
        self.applied.wall_time.now_ms()
    }

    /// The state at a revision, the same on every replica and at any time: keys that expire are included until the
    /// revision that deletes them. So do not use such a view to decide whether a stored credential, such as a token, is
    /// still valid.
    ///
    /// # Errors
    /// [`ReadError::Ahead`] when this replica has not reached the revision. A revision before a cluster's floor fails
    /// on reading.
    pub fn at(&self, revision: Revision) -> Result<Self, ReadError> {
        let current = self.applied.horizon().revision;
        if revision > current {
            return Err(ReadError::Ahead { current });
        }
        Ok(Self { applied: Arc::clone(&self.applied), revision, expired_keys: ExpiredKeys::Visible, pending: None })
    }

    /// Adds operations that are not committed yet. From now on the view shows the state as it would be if they were the
    /// next transaction, revisions included. So a part of a transaction can be planned on what its earlier parts write.
    ///
    /// [`View::revision`], [`View::changes`] and [`View::changed_keys`] still show only what is committed.
    ///
    /// # Errors
    /// See [`ReadError`]. Ranges cannot be deleted in a view.
    pub fn add(&mut self, ops: &[Op]) -> Result<(), ReadError> {
        let now_ms = match self.expired_keys {
            ExpiredKeys::HiddenAt(now_ms) => now_ms,
            ExpiredKeys::Visible => 0,
        };

        for op in ops {
            let key = Key::from_bytes(Bytes::copy_from_slice(op.key())).map_err(|_| pending::unsupported())?;
            let before = self.get(&key)?;
            let pending = Arc::make_mut(self.pending.get_or_insert_default());
            pending.add(op, key, before.as_ref(), self.revision, now_ms)?;
        }

        Ok(())
    }

    /// Whether an operation that is not committed yet writes `key`. The transaction cannot then have a precondition on
    /// the revision that this view shows for the key.
    #[must_use]
    pub fn is_pending(&self, key: &Key) -> bool {
        self.pending.as_ref().is_some_and(|pending| pending.get(key).is_some())
    }

    /// The record of `key`; `None` when it is absent or deleted, or, in the newest state, expired.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn get(&self, key: &Key) -> Result<Option<Record>, ReadError> {
        if let Some(written) = self.pending.as_ref().and_then(|pending| pending.get(key)) {
            return Ok(written.cloned());
        }

        self.read(key.cluster(), self.revision, |view| view.get(key))
    }

    /// Like [`View::get`], for small records that most requests read, such as credentials. They stay in memory until
    /// any record of their resource is written.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn get_cached(&self, key: &Key) -> Result<Option<Record>, ReadError> {
        if self.pending.is_some() {
            return self.get(key);
        }

        if let Some(record) = self.applied.recent().get(key, self.revision) {
            if self.applied.is_dropped(key.cluster()) {
                return Err(ReadError::Dropped);
            }

            let is_hidden = match self.expired_keys {
                ExpiredKeys::HiddenAt(now_ms) => record.expires_at_ms != 0 && record.expires_at_ms <= now_ms,
                ExpiredKeys::Visible => false,
            };
            return Ok((!is_hidden).then_some(record));
        }

        let found = self.get(key)?;
        if let Some(record) = &found {
            self.applied.recent().keep(key, record, self.revision);
        }
        Ok(found)
    }

    /// Whether nothing under `prefix` was written after revision `since` up to this view. Does not access the store, so
    /// it may return false although nothing was written, for example after a restart.
    #[must_use]
    pub fn is_unchanged(&self, prefix: &KeyPrefix, since: Revision) -> bool {
        let is_unchanged = since >= self.revision || self.applied.recent().is_unchanged(prefix.bytes(), since);
        self.pending.is_none() && is_unchanged && !self.applied.is_dropped(prefix.cluster_part())
    }

    /// The revision at which `key` was last written. `None` if it is absent. Cheap even for large records.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn revision_of(&self, key: &Key) -> Result<Option<Revision>, ReadError> {
        if let Some(written) = self.pending.as_ref().and_then(|pending| pending.get(key)) {
            return Ok(written.map(|record| Revision::new(record.mod_revision)));
        }

        self.read(key.cluster(), self.revision, |view| view.revision_of(key))
    }

    /// Like [`View::revision_of`], for keys that many requests read and that never expire. The answer stays in memory
    /// until any record of their resource is written.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn cached_revision_of(&self, key: &Key) -> Result<Option<Revision>, ReadError> {
        if self.pending.is_some() || self.applied.is_dropped(key.cluster()) {
            return self.revision_of(key);
        }
        if let Some(written_at) = self.applied.recent().revision_of(key, self.revision) {
            return Ok(Some(written_at));
        }

        let found = self.revision_of(key)?;
        if let Some(written_at) = found {
            self.applied.recent().keep_revision(key, written_at, self.revision);
        }
        Ok(found)
    }

    /// The live keys under `prefix` in key order, each with the revision at which it was last written.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn revisions(&self, prefix: &KeyPrefix) -> Result<Vec<(Key, Revision)>, ReadError> {
        let found = self.read(prefix.cluster_part(), self.revision, |view| view.revisions(prefix))?;
        let Some(pending) = &self.pending else { return Ok(found) };

        let mut found: BTreeMap<Key, Revision> = found.into_iter().collect();
        for (key, record) in pending.between(prefix, None, None) {
            match record {
                Some(record) => found.insert(key.clone(), Revision::new(record.mod_revision)),
                None => found.remove(key),
            };
        }

        Ok(found.into_iter().collect())
    }

    /// Live records under `prefix` after the key `after`, in key order.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn scan(&self, prefix: &KeyPrefix, after: Option<&Key>, limit: Limit) -> Result<Page, ReadError> {
        let committed = |after: Option<&Key>| {
            self.read(prefix.cluster_part(), self.revision, |view| view.scan(prefix, after, limit))
        };
        match &self.pending {
            None => committed(after),
            Some(pending) => scan_with_pending(pending, prefix, after, limit, committed),
        }
    }

    /// Changes of a cluster after revision `after` up to this view: whole transactions, about `limit` changes, and the
    /// revision up to which they are complete. There are fewer if their records are large.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn changes(&self, cluster: &str, after: Revision, limit: usize) -> Result<(Vec<Event>, Revision), ReadError> {
        let mut events = Vec::new();
        let mut bytes = 0;
        let mut reached = after;
        loop {
            let count = EVENTS_PER_READ.min(limit - events.len());
            let (next, upto) = self.read(cluster, reached, |view| view.changes(cluster, reached, count))?;

            let records = next.iter().flat_map(|event| event.record.iter().chain(&event.previous));
            bytes += records.map(|record| record.count_bytes()).sum::<usize>();
            events.extend(next);
            if upto >= self.revision || events.len() >= limit || bytes >= EVENT_BYTES_MAX {
                return Ok((events, upto));
            }
            reached = upto;
        }
    }

    /// Like [`View::changes`], but returns who made each change and when, instead of its records.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn history(&self, cluster: &str, after: Revision, limit: usize) -> Result<HistoryRows, ReadError> {
        Ok(self.read(cluster, after, |view| view.history(cluster, after, limit))?.0)
    }

    /// The last committed change of `key` up to this view, if the history still has that change. The change may be a
    /// deletion.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn last_change(&self, key: &Key) -> Result<Option<(Revision, Change)>, ReadError> {
        self.read(key.cluster(), self.revision, |view| view.last_change(key))
    }

    /// Keys under `prefix` that changed after revision `after` up to this view, each once. Covers about `limit`
    /// changes; also returns the revision up to which they are complete.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn changed_keys(
        &self,
        prefix: &KeyPrefix,
        after: Revision,
        limit: usize,
    ) -> Result<(BTreeSet<Key>, Revision), ReadError> {
        self.read(prefix.cluster_part(), after, |view| view.changed_keys(prefix, after, limit))
    }

    /// All keys under `prefix`, which names a resource or a part of one, that changed after revision `after` up to this
    /// view.
    /// Only the parts of the history in which the resource was written are read. `None` if these parts have more than
    /// about `limit` changes of the cluster.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn written_keys(
        &self,
        prefix: &KeyPrefix,
        after: Revision,
        limit: usize,
    ) -> Result<Option<BTreeSet<Key>>, ReadError> {
        let mut written = BTreeSet::new();
        let mut changes = 0;
        for span in self.applied.recent().spans(prefix.bytes(), Span { after, upto: self.revision }) {
            let view = Self { revision: span.upto, ..self.clone() };
            let mut reached = span.after;
            loop {
                let (keys, upto) = view.changed_keys(prefix, reached, CHANGES_PER_READ)?;
                written.extend(keys);
                if upto >= span.upto {
                    break;
                }

                reached = upto;
                changes += CHANGES_PER_READ;
                if changes >= limit {
                    return Ok(None);
                }
            }
        }

        Ok(Some(written))
    }

    /// Checks that `cluster` can still be read at this revision.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] or [`ReadError::Dropped`].
    pub fn check_readable(&self, cluster: &str) -> Result<(), ReadError> {
        self.read(cluster, self.revision, |_| Ok(()))
    }

    /// The oldest revision at which `cluster` can be read and from which it can be watched.
    #[must_use]
    pub fn floor(&self, cluster: &str) -> Revision {
        self.applied.horizon().floor(cluster)
    }

    /// The wall time at which `cluster` reached the state that it has at its floor, if that time is known.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn floor_time_ms(&self, cluster: &str) -> Result<Option<u64>, ReadError> {
        self.read(cluster, self.revision, |view| view.floor_time_ms(cluster))
    }

    /// Reads, then checks that compaction has not passed `oldest` meanwhile: compaction may have removed rows during
    /// the read.
    fn read<T>(
        &self,
        cluster: &str,
        oldest: Revision,
        read: impl FnOnce(&quilt_state::View<'_, dyn Store>) -> Result<T, ViewError>,
    ) -> Result<T, ReadError> {
        allowance::charge()?;

        let _reading = self.applied.reading();
        let (store, horizon) = self.applied.state();
        let result = read(&quilt_state::View::new(&*store, &horizon, self.revision, self.expired_keys));

        let now = self.applied.horizon();
        if now.dropped.contains(cluster) {
            return Err(ReadError::Dropped);
        }
        // Once all rows of a deleted cluster are removed, the cluster has no floor and is no longer in `dropped`. Look
        // for the row that records the removal, so that the cluster does not seem empty at a revision at which it had
        // objects.
        if oldest < now.forgotten_upto && !now.floors.contains_key(cluster) {
            let swept = store.get(Family::Meta, &row::swept(cluster)).map_err(|error| translate(error.into()))?;
            if swept.is_some() {
                return Err(ReadError::Dropped);
            }
        }

        let floor = now.floor(cluster);
        if oldest < floor {
            return Err(ReadError::Compacted { floor });
        }

        result.map_err(translate)
    }
}
