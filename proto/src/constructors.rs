//! Short constructors for the parts of a transaction, whose types are generated from `state.proto`. A transaction
//! applies its operations only if all its *compares*, which are conditions on keys, hold.

use bytes::Bytes;

use crate::key::Key;
use crate::revision::Revision;
use crate::state::{Compare, Delete, DeleteRange, Op, Outcome, Put, Record, Txn, compare, op, outcome};

impl Compare {
    /// The condition that the key's latest version is exactly `revision`.
    #[must_use]
    pub fn at(key: &Key, revision: Revision) -> Self {
        Self { key: key.bytes().clone(), condition: Some(compare::Condition::ModRevision(revision.get())) }
    }

    /// The condition that the key does not exist.
    #[must_use]
    pub fn absent(key: &Key) -> Self {
        Self { key: key.bytes().clone(), condition: Some(compare::Condition::ModRevision(0)) }
    }

    /// The condition that the key exists, at any revision.
    #[must_use]
    pub fn exists(key: &Key) -> Self {
        Self { key: key.bytes().clone(), condition: Some(compare::Condition::Exists(true)) }
    }

    /// The condition that the key has the value that `put` writes. It lets a transaction depend on an earlier one whose
    /// revisions are not known yet.
    #[must_use]
    pub fn written_by(put: &Put) -> Self {
        Self { key: put.key.clone(), condition: Some(compare::Condition::Value(put.value.clone())) }
    }

    /// Returns whether the key exists if the condition holds, or `None` without a condition.
    #[must_use]
    pub fn expects_key(&self) -> Option<bool> {
        Some(match self.condition.as_ref()? {
            compare::Condition::ModRevision(revision) => *revision != 0,
            compare::Condition::Exists(exists) => *exists,
            compare::Condition::Value(_) => true,
        })
    }
}

impl From<Put> for Op {
    fn from(put: Put) -> Self {
        Self { kind: Some(op::Kind::Put(put)) }
    }
}

impl Op {
    /// Stores `value` at `key` unchanged: no revision is inserted into it, no field is encrypted, and it never expires.
    #[must_use]
    pub fn put(key: &Key, value: impl Into<Bytes>) -> Self {
        Put { key: key.bytes().clone(), value: value.into(), ..Put::default() }.into()
    }

    /// Deletes `key`. Deleting an absent key changes nothing, but still uses up a revision.
    #[must_use]
    pub fn delete(key: &Key) -> Self {
        Self { kind: Some(op::Kind::Delete(Delete { key: key.bytes().clone() })) }
    }

    /// Deletes up to `limit` keys with `from <= key < to`, in key order. The outcome says whether any remain.
    #[must_use]
    pub const fn delete_range(from: Bytes, to: Bytes, limit: u32) -> Self {
        Self { kind: Some(op::Kind::DeleteRange(DeleteRange { from, to, limit })) }
    }

    /// The single key this operation writes; empty for a range, and for a malformed operation without a kind.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        match &self.kind {
            Some(op::Kind::Put(put)) => &put.key,
            Some(op::Kind::Delete(delete)) => &delete.key,
            Some(op::Kind::DeleteRange(_)) | None => &[],
        }
    }
}

impl Txn {
    /// A transaction of `compares` and `ops`. The replica that proposes the transaction fills in its request id and its
    /// expiry.
    #[must_use]
    pub const fn new(compares: Vec<Compare>, ops: Vec<Op>) -> Self {
        Self { request_id: None, expires_at_ms: 0, compares, ops, user: String::new(), uses_reserve: false }
    }

    /// Sets the user who is stored as the author of the changes, for the history of each changed key.
    #[must_use]
    pub fn by(self, user: impl Into<String>) -> Self {
        Self { user: user.into(), ..self }
    }
}

impl Record {
    /// Returns the size of the object. Of a Secret, nearly all is in the sealed part.
    #[must_use]
    pub fn count_bytes(&self) -> usize {
        self.value.len() + self.sealed.len()
    }
}

impl Put {
    /// Returns what [`Record::count_bytes`] will return for the written object.
    #[must_use]
    pub fn count_bytes(&self) -> usize {
        self.value.len() + self.sealed.len()
    }
}

impl From<outcome::Result> for Outcome {
    fn from(result: outcome::Result) -> Self {
        Self { result: Some(result) }
    }
}

impl From<Txn> for crate::state::Command {
    fn from(txn: Txn) -> Self {
        Self { kind: Some(crate::state::command::Kind::Txn(txn)) }
    }
}
