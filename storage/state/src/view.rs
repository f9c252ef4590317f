//! [`View`]: reads the state at one revision, and the changes since another.
//!
//! A view keeps no snapshot of the store open. It reads versions at its revision, and needs a current [`Horizon`] (the
//! range of readable revisions) after a long pause, since compaction may have removed its revision meanwhile. The
//! oldest revision of a cluster that compaction has left is the cluster's *floor*.
//!
//! Expired keys are part of a revision until a later revision deletes them. Only the latest state hides them from the
//! moment they expire (docs/decisions/0032).

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use quilt_proto::state::{Change, ChangeKind};
use quilt_proto::{Event, EventKind, Key, KeyPrefix, Record, Revision};

use crate::horizon::Horizon;
use crate::row;
use crate::store::{Family, Step, Store, StoreError};

/// Why a read failed.
#[derive(Debug, thiserror::Error)]
pub enum ViewError {
    #[error("revision {revision} was compacted: the oldest readable revision is {floor}")]
    Compacted { revision: Revision, floor: Revision },
    #[error("the cluster was deleted")]
    Dropped,
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("the row of key {key} is corrupt: {reason}")]
    Corrupt { key: String, reason: String },
}

/// One page of a scan.
#[derive(Clone, Debug, Default)]
pub struct Page {
    /// Live records in key order.
    pub records: Vec<(Key, Record)>,
    /// Whether there may be more after the last record.
    pub more: bool,
}

/// Changes with their revisions.
pub type HistoryRows = Vec<(Revision, Change)>;

/// The maximum size of one page. A page always has at least one record, if any is left.
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    pub records: usize,
    /// Bytes of record values.
    pub bytes: usize,
}

/// Whether a view shows expired keys that have not been deleted yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpiredKeys {
    /// Shown, so that a revision reads the same on every replica and at any time.
    Visible,
    /// Hidden if they have expired at this cluster time (the clock that leaders stamp on log entries), in milliseconds.
    HiddenAt(u64),
}

/// The fields of a [`Record`] that say when it was written and when it expires. Decoding only these does not copy the
/// value.
#[derive(Clone, Copy, PartialEq, Message)]
struct VersionFields {
    #[prost(uint64, tag = "2")]
    mod_revision: u64,
    #[prost(uint64, tag = "6")]
    expires_at_ms: u64,
}

/// The state at one revision.
#[derive(Clone, Debug)]
pub struct View<'a, S: ?Sized> {
    store: &'a S,
    horizon: &'a Horizon,
    revision: Revision,
    expired_keys: ExpiredKeys,
}

impl<'a, S: Store + ?Sized> View<'a, S> {
    /// The state at `revision`, which must not be newer than the horizon.
    #[must_use]
    pub const fn new(store: &'a S, horizon: &'a Horizon, revision: Revision, expired_keys: ExpiredKeys) -> Self {
        Self { store, horizon, revision, expired_keys }
    }

    /// The latest state, without expired keys.
    #[must_use]
    pub const fn newest(store: &'a S, horizon: &'a Horizon) -> Self {
        Self::new(store, horizon, horizon.revision, ExpiredKeys::HiddenAt(horizon.cluster_time_ms))
    }

    /// Checks that `cluster` is not deleted, and that this view's revision is not compacted.
    fn check_readable(&self, cluster: &str) -> Result<(), ViewError> {
        if self.horizon.dropped.contains(cluster) {
            return Err(ViewError::Dropped);
        }

        let floor = self.horizon.floor(cluster);
        // Revision 0 is the empty state before the first change. It can be read until the first compaction.
        if self.revision < floor {
            return Err(ViewError::Compacted { revision: self.revision, floor });
        }
        Ok(())
    }

    /// The record of `key`; `None` if the key is absent in this view.
    ///
    /// # Errors
    /// See [`ViewError`].
    pub fn get(&self, key: &Key) -> Result<Option<Record>, ViewError> {
        self.check_readable(key.cluster())?;

        let mut found = None;
        self.store.first_version(&[row::version(key.bytes(), self.revision)], &mut |_, value| {
            found = Some(Bytes::copy_from_slice(value));
            Step::Stop
        })?;
        match found {
            Some(bytes) => self.decode_live(key.bytes(), bytes),
            None => Ok(None),
        }
    }

    /// Decodes a version. Returns `None` for a tombstone, and for an expired key that this view hides.
    fn decode_live(&self, key: &[u8], bytes: Bytes) -> Result<Option<Record>, ViewError> {
        if bytes.is_empty() {
            return Ok(None);
        }

        let record = Record::decode(bytes).map_err(|error| corrupt(key, &error))?;
        if self.hides(record.expires_at_ms) {
            return Ok(None);
        }
        Ok(Some(record))
    }

    const fn hides(&self, expires_at_ms: u64) -> bool {
        match self.expired_keys {
            ExpiredKeys::Visible => false,
            ExpiredKeys::HiddenAt(now_ms) => expires_at_ms != 0 && expires_at_ms <= now_ms,
        }
    }

    /// The revision at which `key` was last written. `None` if the key is absent in this view. Does not copy the value.
    ///
    /// # Errors
    /// See [`ViewError`].
    pub fn revision_of(&self, key: &Key) -> Result<Option<Revision>, ViewError> {
        self.check_readable(key.cluster())?;

        let mut found = Ok(None);
        self.store.first_version(&[row::version(key.bytes(), self.revision)], &mut |_, value| {
            found = self.live_revision(key.bytes(), value);
            Step::Stop
        })?;
        found
    }

    fn live_revision(&self, key: &[u8], bytes: &[u8]) -> Result<Option<Revision>, ViewError> {
        if bytes.is_empty() {
            return Ok(None);
        }

        let fields = VersionFields::decode(bytes).map_err(|error| corrupt(key, &error))?;
        if self.hides(fields.expires_at_ms) {
            return Ok(None);
        }
        Ok(Some(Revision::new(fields.mod_revision)))
    }

    /// The live keys under `prefix` in key order, each with the revision at which it was last written. Does not copy
    /// values.
    ///
    /// # Errors
    /// See [`ViewError`].
    pub fn revisions(&self, prefix: &KeyPrefix) -> Result<Vec<(Key, Revision)>, ViewError> {
        self.check_readable(prefix.cluster_part())?;

        let mut found = Vec::new();
        let mut failure = None;
        self.store.scan(Family::Versions, prefix.bytes(), &prefix.end(), &mut |row_key, value| {
            let Some((key, revision)) = row::split_version(row_key) else {
                failure = Some(corrupt(row_key, &"malformed row key"));
                return Step::Stop;
            };
            if revision > self.revision {
                return Step::Seek(row::version(key, self.revision).to_vec());
            }

            let parsed = Key::from_bytes(Bytes::copy_from_slice(key)).map_err(|error| corrupt(key, &error));
            match parsed.and_then(|parsed| Ok((parsed, self.live_revision(key, value)?))) {
                Ok((parsed, Some(revision))) => found.push((parsed, revision)),
                Ok((_, None)) => {}
                Err(error) => {
                    failure = Some(error);
                    return Step::Stop;
                }
            }
            Step::Seek(row::versions_end(key))
        })?;

        failure.map_or(Ok(found), Err)
    }

    /// Live records under `prefix` with a key greater than `after`, in key order.
    ///
    /// # Errors
    /// See [`ViewError`].
    pub fn scan(&self, prefix: &KeyPrefix, after: Option<&Key>, limit: Limit) -> Result<Page, ViewError> {
        let mut page = Page::default();
        let mut bytes = 0;
        page.more = self.visit(prefix, after, |key, record| {
            bytes += record.count_bytes();
            page.records.push((key, record));
            if page.records.len() >= limit.records || bytes >= limit.bytes {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        })?;
        Ok(page)
    }

    /// Visits live records under `prefix` with a key greater than `after`, in key order. Returns whether the visitor
    /// stopped.
    ///
    /// # Errors
    /// See [`ViewError`].
    pub fn visit(
        &self,
        prefix: &KeyPrefix,
        after: Option<&Key>,
        mut visit: impl FnMut(Key, Record) -> ControlFlow<()>,
    ) -> Result<bool, ViewError> {
        self.check_readable(prefix.cluster_part())?;

        let from = after.map_or_else(|| prefix.bytes().to_vec(), |key| row::versions_end(key.bytes()));
        let mut failure = None;
        let mut stopped = false;
        self.store.scan(Family::Versions, &from, &prefix.end(), &mut |row_key, value| {
            let Some((key, revision)) = row::split_version(row_key) else {
                failure = Some(corrupt(row_key, &"malformed row key"));
                return Step::Stop;
            };
            if revision > self.revision {
                return Step::Seek(row::version(key, self.revision).to_vec());
            }

            match self.decode_live(key, Bytes::copy_from_slice(value)) {
                Ok(None) => {}
                Ok(Some(record)) => match Key::from_bytes(Bytes::copy_from_slice(key)) {
                    Ok(parsed) => {
                        if visit(parsed, record).is_break() {
                            stopped = true;
                            return Step::Stop;
                        }
                    }
                    Err(error) => failure = Some(corrupt(key, &error)),
                },
                Err(error) => failure = Some(error),
            }
            if failure.is_some() { Step::Stop } else { Step::Seek(row::versions_end(key)) }
        })?;

        failure.map_or(Ok(stopped), Err)
    }

    /// About `limit` changes of a cluster after revision `after`, in order and without splitting transactions.
    ///
    /// Returns the events, and the revision up to which they are complete.
    ///
    /// # Errors
    /// [`ViewError::Compacted`] when `after` is below the history floor; else see [`ViewError`].
    pub fn changes(&self, cluster: &str, after: Revision, limit: usize) -> Result<(Vec<Event>, Revision), ViewError> {
        let (rows, complete) = self.history(cluster, after, limit)?;
        let events =
            rows.into_iter().map(|(revision, change)| self.event(revision, &change)).collect::<Result<_, _>>()?;
        Ok((events, complete))
    }

    /// Returns the same changes as [`View::changes`], but only as rows of the history, without their records.
    ///
    /// # Errors
    /// The errors of [`View::changes`].
    pub fn history(&self, cluster: &str, after: Revision, limit: usize) -> Result<(HistoryRows, Revision), ViewError> {
        let mut rows = Vec::new();
        let complete = self.visit_changes(cluster, after, limit, |revision, change| rows.push((revision, change)))?;
        Ok((rows, complete))
    }

    /// The wall time of the last change that compaction has removed from the history of `cluster`, if it is known. The
    /// cluster's state at its floor dates from that time.
    ///
    /// # Errors
    /// See [`ViewError`].
    pub fn floor_time_ms(&self, cluster: &str) -> Result<Option<u64>, ViewError> {
        let row = self.store.get(Family::Meta, &row::floor_time(cluster))?;
        Ok(row.and_then(|time| time.first_chunk().copied()).map(u64::from_be_bytes))
    }

    /// The last change of `key` up to this view, if the history still has it. It may be a deletion.
    ///
    /// # Errors
    /// See [`ViewError`].
    pub fn last_change(&self, key: &Key) -> Result<Option<(Revision, Change)>, ViewError> {
        self.check_readable(key.cluster())?;

        let mut found = None;
        let from = row::version(key.bytes(), self.revision);
        let to = row::versions_end(key.bytes());
        self.store.scan(Family::Versions, &from, &to, &mut |row_key, _| {
            found = row::split_version(row_key).map(|(_, revision)| revision);
            Step::Stop
        })?;

        let Some(revision) = found else { return Ok(None) };
        let row = self.store.get(Family::Changes, &row::change(key.cluster(), revision))?;
        let change = row.map(Change::decode).transpose().map_err(|error| corrupt(key.bytes(), &error))?;
        Ok(change.map(|change| (revision, change)))
    }

    /// Keys under `prefix` that changed after revision `after`, among about `limit` changes of the cluster. Cheaper
    /// than [`View::changes`], since it reads no records.
    ///
    /// Returns the keys, and the revision up to which they are complete.
    ///
    /// # Errors
    /// The errors of [`View::changes`].
    pub fn changed_keys(
        &self,
        prefix: &KeyPrefix,
        after: Revision,
        limit: usize,
    ) -> Result<(BTreeSet<Key>, Revision), ViewError> {
        let mut keys: BTreeSet<Bytes> = BTreeSet::new();
        let complete = self.visit_changes(prefix.cluster_part(), after, limit, |_, change| {
            if change.key.starts_with(prefix.bytes()) {
                keys.insert(change.key);
            }
        })?;

        let key = |bytes: Bytes| Key::from_bytes(bytes.clone()).map_err(|error| corrupt(&bytes, &error));
        Ok((keys.into_iter().map(key).collect::<Result<_, _>>()?, complete))
    }

    /// Calls `each` for changes in order. Returns the revision up to which they are complete, which ends a transaction.
    fn visit_changes(
        &self,
        cluster: &str,
        after: Revision,
        limit: usize,
        mut each: impl FnMut(Revision, Change),
    ) -> Result<Revision, ViewError> {
        if self.horizon.dropped.contains(cluster) {
            return Err(ViewError::Dropped);
        }
        let floor = self.horizon.floor(cluster);
        if after < floor {
            return Err(ViewError::Compacted { revision: after, floor });
        }

        let from = row::change(cluster, after.next());
        let to = row::change(cluster, self.revision.next());
        let mut count = 0;
        let mut complete = self.revision;
        let mut txn_end = after;
        let mut failure = None;
        self.store.scan(Family::Changes, &from, &to, &mut |row_key, value| {
            let Some((_, revision)) = row::split_change(row_key) else {
                failure = Some(corrupt(row_key, &"malformed row key"));
                return Step::Stop;
            };
            // Stop only between transactions.
            if count >= limit && revision > txn_end {
                complete = txn_end;
                return Step::Stop;
            }
            match Change::decode(Bytes::copy_from_slice(value)) {
                Ok(change) => {
                    txn_end = Revision::new(change.txn_end);
                    each(revision, change);
                }
                Err(error) => {
                    failure = Some(corrupt(row_key, &error));
                    return Step::Stop;
                }
            }

            count += 1;
            Step::Next
        })?;

        failure.map_or(Ok(complete), Err)
    }

    /// Builds the event of a change by reading the versions that the change names.
    fn event(&self, revision: Revision, change: &Change) -> Result<Event, ViewError> {
        let key = Key::from_bytes(change.key.clone()).map_err(|error| corrupt(&change.key, &error))?;
        let kind = match change.kind() {
            ChangeKind::Create => EventKind::Create,
            ChangeKind::Update => EventKind::Update,
            ChangeKind::Delete => EventKind::Delete,
            ChangeKind::Unspecified => return Err(corrupt(&change.key, &"a change without a kind")),
        };

        let version =
            |revision: Revision| match self.store.get(Family::Versions, &row::version(&change.key, revision))? {
                Some(bytes) if !bytes.is_empty() => {
                    Record::decode(bytes).map(Arc::new).map_err(|error| corrupt(&change.key, &error))
                }
                _ => Err(corrupt(&change.key, &format!("version {revision} named by history is missing"))),
            };

        let record = match kind {
            EventKind::Delete => None,
            EventKind::Create | EventKind::Update => Some(version(revision)?),
        };
        let previous = match change.previous_revision {
            0 => None,
            previous => Some(version(Revision::new(previous))?),
        };

        Ok(Event { revision, txn_end: Revision::new(change.txn_end), key, kind, record, previous })
    }
}

fn corrupt(key: &[u8], reason: &dyn std::fmt::Display) -> ViewError {
    ViewError::Corrupt { key: String::from_utf8_lossy(key).replace('\0', "/"), reason: reason.to_string() }
}
