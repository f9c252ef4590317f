//! [`Pending`] is the batch of rows that one call of apply builds before it writes them to the store. Reads go through
//! it, so that each command sees the changes of the commands before it.
//!
//! Each version of a key is one row, and the latest one is the key's *head*. The batch also maintains the state's hash,
//! a sum over the *live rows*: the heads of existing keys, and the rows with the outcomes of recent requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use quilt_proto::{Event, Record, Revision};

use crate::hash::StateHash;
use crate::head_cache::HeadCache;
use crate::machine::ApplyError;
use crate::row;
use crate::store::{Batch, Family, Step, Store};

/// Bytes of latest versions that one batch prefetches.
const PREFETCH_BYTES_MAX: usize = 16 << 20;

/// The latest version of a key, and the hash of its row.
#[derive(Clone, Debug)]
pub(crate) struct Head {
    pub(crate) record: Arc<Record>,
    hash: StateHash,
}

impl Head {
    /// Encodes a version as a row. The returned record shares the bytes of the row: watchers hold it for a while, and
    /// slices of a log entry would keep the whole entry in memory.
    pub(crate) fn new(key: &[u8], record: &Record) -> Result<(Self, Bytes), ApplyError> {
        let row = Bytes::from(record.encode_to_vec());
        let head = Self::decode(key, row.clone())?.ok_or(ApplyError::Broken("a record encodes to nothing"))?;
        Ok((head, row))
    }

    /// Decodes a stored version; `None` for a tombstone.
    pub(crate) fn decode(key: &[u8], row: Bytes) -> Result<Option<Self>, ApplyError> {
        if row.is_empty() {
            return Ok(None);
        }
        let hash = StateHash::from_row(Family::Versions, key, &row);
        Ok(Some(Self { record: Arc::new(Record::decode(row)?), hash }))
    }
}

/// The store, overlaid with the changes that are not written yet.
pub(crate) struct Pending<'a, S: ?Sized> {
    store: &'a S,
    head_cache: &'a HeadCache,
    /// Latest versions that were read or changed; `None` for absent keys.
    pub(crate) heads: BTreeMap<Bytes, Option<Head>>,
    pub(crate) batch: Batch,
    /// The changes of objects, in revision order.
    pub(crate) events: Vec<Arc<Event>>,
    /// Hash of live rows after this batch.
    pub(crate) hash: StateHash,
    /// Number of keys after this batch.
    pub(crate) live_keys: u64,
    /// If an audit is recomputing the hash in the background: for each change of a latest version, the key and the old
    /// and new hash of its row.
    pub(crate) hash_changes: Option<Vec<(Bytes, StateHash, StateHash)>>,
}

impl<'a, S: Store + ?Sized> Pending<'a, S> {
    pub(crate) const fn new(store: &'a S, head_cache: &'a HeadCache, hash: StateHash, live_keys: u64) -> Self {
        Self {
            store,
            head_cache,
            heads: BTreeMap::new(),
            batch: Batch { writes: Vec::new() },
            events: Vec::new(),
            hash,
            live_keys,
            hash_changes: None,
        }
    }

    /// Whether a row exists, after the changes of this batch.
    pub(crate) fn has_row(&self, family: Family, key: &[u8]) -> Result<bool, ApplyError> {
        match self.batch.writes.iter().rfind(|write| write.family == family && *write.key == *key) {
            Some(write) => Ok(write.value.is_some()),
            None => Ok(self.store.get(family, key)?.is_some()),
        }
    }

    /// The first `limit` rows with `from <= key < to`, and whether there are more.
    ///
    /// Includes the changes of this batch: what a command reads must not depend on how entries were batched.
    pub(crate) fn rows(
        &self,
        family: Family,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<(Vec<(Bytes, Bytes)>, bool), ApplyError> {
        let changed: BTreeMap<&Bytes, &Option<Bytes>> = self
            .batch
            .writes
            .iter()
            .filter(|write| write.family == family && from <= &*write.key && &*write.key < to)
            .map(|write| (&write.key, &write.value))
            .collect();

        let mut rows = Vec::new();
        self.store.scan(family, from, to, &mut |key, value| {
            let key = Bytes::copy_from_slice(key);
            if !changed.contains_key(&key) {
                rows.push((key, Bytes::copy_from_slice(value)));
            }
            if rows.len() > limit { Step::Stop } else { Step::Next }
        })?;

        rows.extend(changed.into_iter().filter_map(|(key, value)| Some((key.clone(), value.clone()?))));
        rows.sort();
        let more = rows.len() > limit;
        rows.truncate(limit);
        Ok((rows, more))
    }

    /// Visits the newest version of each key with `from <= key < to`, including tombstones and the changes of this
    /// batch, until the visitor stops.
    pub(crate) fn newest_versions(
        &self,
        from: &[u8],
        to: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> Step,
    ) -> Result<(), ApplyError> {
        let mut changed: BTreeMap<&[u8], Option<&Bytes>> = BTreeMap::new();
        for write in &self.batch.writes {
            if write.family == Family::Versions && from <= &*write.key && &*write.key < to {
                changed.insert(&write.key, write.value.as_ref());
            }
        }

        // Merge the rows that this batch puts with the stored rows, in key order.
        let mut added = changed.iter().filter_map(|(row, value)| Some((*row, (*value)?))).peekable();
        let mut newest = NewestFilter { current: None, stopped: false, malformed: false };
        self.store.scan(Family::Versions, from, to, &mut |row, value| {
            while !newest.stopped
                && let Some((row, value)) = added.next_if(|(added, _)| *added <= row)
            {
                newest.offer(row, value, visit);
            }
            // Rows that this batch changes are skipped: puts were offered above, and deleted rows do not count.
            if !newest.stopped && !changed.contains_key(row) {
                newest.offer(row, value, visit);
            }

            match (newest.stopped, row::split_version(row)) {
                (false, Some((key, _))) if newest.current.as_deref() == Some(key) => Step::Seek(row::versions_end(key)),
                (false, _) => Step::Next,
                (true, _) => Step::Stop,
            }
        })?;

        while !newest.stopped
            && let Some((row, value)) = added.next()
        {
            newest.offer(row, value, visit);
        }

        if newest.malformed { Err(ApplyError::Broken("a version row has a malformed key")) } else { Ok(()) }
    }

    /// Loads the latest versions of the keys that the commands of this batch name: from the cache, and the rest with
    /// one read of the store, which is cheaper than a read for each key. Stops after `PREFETCH_BYTES_MAX`; the
    /// remaining versions are read when they are needed.
    pub(crate) fn prefetch(&mut self, mut keys: Vec<&Bytes>) -> Result<(), ApplyError> {
        keys.retain(|key| match self.head_cache.get(key) {
            Some(head) => {
                self.heads.insert(Bytes::clone(key), Some(head.clone()));
                false
            }
            None => true,
        });

        keys.sort_unstable();
        keys.dedup();
        let from: Vec<Bytes> = keys.iter().map(|key| row::newest_version(key)).collect();

        let mut found: Vec<(usize, Bytes)> = Vec::with_capacity(keys.len());
        let mut bytes = 0;
        let mut searched = keys.len();
        self.store.first_version(&from, &mut |index, value| {
            bytes += value.len();
            found.push((index, Bytes::copy_from_slice(value)));
            if bytes < PREFETCH_BYTES_MAX {
                Step::Next
            } else {
                searched = index + 1;
                Step::Stop
            }
        })?;

        let mut found = found.into_iter().peekable();
        for (index, key) in keys.into_iter().enumerate().take(searched) {
            let row = found.next_if(|(at, _)| *at == index).map(|(_, row)| row);
            let head = match row {
                Some(row) => Head::decode(key, row)?,
                None => None,
            };
            self.heads.insert(key.clone(), head);
        }
        Ok(())
    }

    /// The latest version of `key`, expired or not; `None` when absent or deleted.
    pub(crate) fn head(&self, key: &[u8]) -> Result<Option<Head>, ApplyError> {
        if let Some(head) = self.heads.get(key) {
            return Ok(head.clone());
        }
        match self.head_cache.get(key) {
            Some(head) => Ok(Some(head.clone())),
            None => read_head(self.store, key),
        }
    }

    /// Replaces the latest version of `key` with `record`, or with a tombstone, and updates hash, key count and expiry
    /// rows. Returns the record as it is stored.
    pub(crate) fn set_head(
        &mut self,
        key: &Bytes,
        revision: Revision,
        previous: Option<&Head>,
        record: Option<&Record>,
    ) -> Result<Option<Arc<Record>>, ApplyError> {
        if let Some(previous) = previous {
            self.subtract_head(key, previous);
        }

        let (head, row) = match record {
            Some(record) => Head::new(key, record).map(|(head, row)| (Some(head), row))?,
            None => (None, Bytes::new()),
        };
        if let Some(head) = &head {
            self.hash.replace(None, head.hash);
            self.report_hash_change(key, StateHash::default(), head.hash);
            self.live_keys += 1;
            if head.record.expires_at_ms != 0 {
                self.batch.put(Family::Expiry, row::expiry(head.record.expires_at_ms, key), Bytes::new());
            }
        }

        self.batch.put(Family::Versions, row::version(key, revision), row);
        let stored = head.as_ref().map(|head| Arc::clone(&head.record));
        self.heads.insert(key.clone(), head);
        Ok(stored)
    }

    /// Removes the latest version of `key`, stored as `row`, without a tombstone. The caller deletes the row itself.
    pub(crate) fn remove_head(&mut self, key: &[u8], row: Bytes) -> Result<(), ApplyError> {
        if let Some(head) = Head::decode(key, row)? {
            self.subtract_head(key, &head);
        }
        self.heads.insert(Bytes::copy_from_slice(key), None);
        Ok(())
    }

    /// Removes a latest version from hash, key count and expiry rows.
    fn subtract_head(&mut self, key: &[u8], head: &Head) {
        self.hash.subtract(head.hash);
        self.report_hash_change(key, head.hash, StateHash::default());
        self.live_keys = self.live_keys.saturating_sub(1);
        if head.record.expires_at_ms != 0 {
            self.batch.delete(Family::Expiry, row::expiry(head.record.expires_at_ms, key));
        }
    }

    fn report_hash_change(&mut self, key: &[u8], old: StateHash, new: StateHash) {
        if let Some(changes) = &mut self.hash_changes {
            changes.push((Bytes::copy_from_slice(key), old, new));
        }
    }

    /// Puts a row that is part of the hash. `stored` is the hash of the row's old value, and is set to the hash of
    /// `value`.
    pub(crate) fn put_hashed(&mut self, family: Family, key: Bytes, stored: &mut Option<StateHash>, value: Bytes) {
        let hash = StateHash::from_row(family, &key, &value);
        let previous = stored.replace(hash);
        self.hash.replace(previous, hash);
        self.batch.put(family, key, value);
    }

    /// Deletes a row that is part of the hash. `stored` is `None` if the row was never written.
    pub(crate) fn delete_hashed(&mut self, family: Family, key: Bytes, stored: Option<StateHash>) {
        if let Some(stored) = stored {
            self.hash.subtract(stored);
            self.batch.delete(family, key);
        }
    }
}

/// Passes only the first row of each key to the visitor, which is the newest version.
struct NewestFilter {
    /// The key of the last row that was offered.
    current: Option<Vec<u8>>,
    /// The visitor stopped, or a row is malformed.
    stopped: bool,
    malformed: bool,
}

impl NewestFilter {
    fn offer(&mut self, row: &[u8], value: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> Step) {
        let Some((key, _)) = row::split_version(row) else {
            self.stopped = true;
            self.malformed = true;
            return;
        };

        if self.current.as_deref() != Some(key) {
            self.current = Some(key.to_vec());
            self.stopped = visit(key, value) == Step::Stop;
        }
    }
}

/// Reads the latest version of `key` from the store.
fn read_head<S: Store + ?Sized>(store: &S, key: &[u8]) -> Result<Option<Head>, ApplyError> {
    let mut row = None;
    store.first_version(&[row::newest_version(key)], &mut |_, value| {
        row = Some(Bytes::copy_from_slice(value));
        Step::Stop
    })?;
    row.map_or(Ok(None), |row| Head::decode(key, row))
}
