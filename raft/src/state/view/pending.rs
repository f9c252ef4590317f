//! [`Pending`]: operations that are planned but not committed, in the form in which a view shows them.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use quilt_proto::state::op;
use quilt_proto::{Key, KeyPrefix, Op, Record, Revision};

use crate::base::error::ReadError;

/// The keys that the operations write.
#[derive(Clone, Default)]
pub(super) struct Pending {
    /// The new record of each key, by the encoded key. `None` for a deleted key.
    written: BTreeMap<Bytes, (Key, Option<Record>)>,
    /// The number of revisions that the operations take.
    revisions: u64,
}

impl Pending {
    /// Returns `None` if no operation writes the key, and `Some(None)` if one deletes it.
    pub(super) fn get(&self, key: &Key) -> Option<Option<&Record>> {
        self.written.get(key.bytes()).map(|(_, record)| record.as_ref())
    }

    /// Adds an operation, as the state machine applies it. `base` is the revision before the transaction, `before` the
    /// live record of the key.
    pub(super) fn add(
        &mut self,
        op: &Op,
        key: Key,
        before: Option<&Record>,
        base: Revision,
        now_ms: u64,
    ) -> Result<(), ReadError> {
        self.revisions += 1;
        let revision = Revision::new(base.get() + self.revisions);
        let record = match &op.kind {
            Some(op::Kind::Put(put)) => Some(quilt_state::record(put, revision, before, now_ms)),
            Some(op::Kind::Delete(_)) => None,
            Some(op::Kind::DeleteRange(_)) | None => return Err(unsupported()),
        };

        self.written.insert(key.bytes().clone(), (key, record));
        Ok(())
    }

    /// The written keys under `prefix` after `after` and up to `last`, in key order.
    pub(super) fn between<'a>(
        &'a self,
        prefix: &'a KeyPrefix,
        after: Option<&'a Key>,
        last: Option<&'a Key>,
    ) -> impl Iterator<Item = (&'a Key, Option<&'a Record>)> {
        let from: Bound<&[u8]> = match after {
            Some(key) => Bound::Excluded(key.bytes()),
            None => Bound::Included(prefix.bytes()),
        };
        let to: Bound<&[u8]> = Bound::Unbounded;

        self.written
            .range::<[u8], _>((from, to))
            .map(|(_, (key, record))| (key, record.as_ref()))
            .take_while(move |(key, _)| prefix.contains(key) && last.is_none_or(|last| *key <= last))
    }
}

/// The error for a deletion of a range, whose keys are known only when the transaction is applied.
pub(super) fn unsupported() -> ReadError {
    ReadError::Storage("a view cannot show an operation without a key".into())
}
