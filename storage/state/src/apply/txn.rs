//! Applies transactions: all operations if every *compare* (a precondition on a key) holds, else none; and each request
//! only once.

use bytes::Bytes;
use quilt_proto::state::{Applied, Expired, Put, Rejected, compare, op, outcome};
use quilt_proto::{Compare, Key, Op, Outcome, Record, Revision, Txn};

use crate::apply::drop::is_writable;
use crate::apply::range::{self, Deletions};
use crate::apply::{Origin, change};
use crate::feature::Feature;
use crate::limits::{TXN_BYTES_MAX, TXN_COMPARES_MAX, TXN_OPS_MAX, TXN_RANGES_MAX, VALUE_BYTES_MAX};
use crate::machine::{ApplyError, Facts, ensure};
use crate::pending::{Head, Pending};
use crate::session::Seen;
use crate::store::Store;

/// Applies a transaction. If its request id was seen before, returns the first outcome instead.
pub(super) fn apply<S: Store + ?Sized>(
    facts: &mut Facts,
    pending: &mut Pending<'_, S>,
    txn: &Txn,
) -> Result<Outcome, ApplyError> {
    if let Some(id) = txn.request_id {
        match facts.sessions.seen(id.session, id.sequence) {
            Seen::New => {}
            Seen::Answered(outcome) => return Ok(outcome.clone()),
            Seen::Closed => return Ok(invalid("request id of a closed session, or already acknowledged")),
        }
    }

    let outcome = execute(facts, pending, txn)?;
    if let Some(id) = txn.request_id {
        facts.sessions.record(id.session, id.sequence, &outcome)?;
    }
    Ok(outcome)
}

/// Returns the outcome of an invalid transaction. The text is stored and hashed, so an existing text must never change.
fn invalid(text: impl Into<String>) -> Outcome {
    outcome::Result::Invalid(text.into()).into()
}

/// Validates a transaction, evaluates its compares, and applies its operations if all compares hold.
fn execute<S: Store + ?Sized>(
    facts: &mut Facts,
    pending: &mut Pending<'_, S>,
    txn: &Txn,
) -> Result<Outcome, ApplyError> {
    if txn.expires_at_ms != 0 && facts.cluster_time_ms >= txn.expires_at_ms {
        return Ok(outcome::Result::Expired(Expired {}).into());
    }

    let (cluster, keys) = match validate(txn) {
        Ok(checked) => checked,
        Err(text) => return Ok(invalid(text)),
    };
    if !is_writable(facts, pending, &cluster)? {
        return Ok(invalid(format!("cluster '{cluster}' was deleted")));
    }

    for (index, compare) in txn.compares.iter().enumerate() {
        let head = pending.head(&compare.key)?;
        let found = live(facts, head.as_ref());
        let mod_revision_found = found.map_or(0, |record| record.mod_revision);
        let holds = match &compare.condition {
            Some(compare::Condition::ModRevision(wanted)) => mod_revision_found == *wanted,
            Some(compare::Condition::Exists(wanted)) => (mod_revision_found != 0) == *wanted,
            Some(compare::Condition::Value(wanted)) => {
                Feature::ValueCompares.is_active_at(facts.feature_level.level)
                    && found.is_some_and(|record| has_value(record, wanted))
            }
            None => false,
        };
        if !holds {
            let compare = u32::try_from(index).unwrap_or(u32::MAX);
            return Ok(outcome::Result::Rejected(Rejected { compare, mod_revision: mod_revision_found }).into());
        }
    }

    // The keys to delete are needed before the first write, since every change contains the last revision of the
    // transaction. No other operation writes in these ranges, so finding them early gives the same result.
    let deletions = txn.ops.iter().map(|op| range::find(facts, pending, op)).collect::<Result<Vec<_>, _>>()?;
    let deletions: Vec<Deletions> = deletions.into_iter().flatten().collect();
    let changes = keys.len() + deletions.iter().map(|range| range.heads.len()).sum::<usize>();

    let first = facts.revision.next();
    let last = Revision::new(facts.revision.get() + u64::try_from(changes).unwrap_or(u64::MAX));
    let origin = Origin { first, last, user: &txn.user };
    let ranges = deletions.iter().map(Deletions::outcome).collect();

    let mut keys = keys.iter();
    let mut deletions = deletions.into_iter();
    for op in &txn.ops {
        match &op.kind {
            Some(op::Kind::Put(put)) => {
                let key = keys.next().ok_or(UNCHECKED)?;
                facts.revision = facts.revision.next();
                self::put(facts, pending, key, put, origin)?;
            }
            Some(op::Kind::Delete(_)) => {
                let key = keys.next().ok_or(UNCHECKED)?;
                facts.revision = facts.revision.next();
                if let Some(previous) = pending.head(key.bytes())? {
                    change(facts, pending, key, origin, Some(previous), None)?;
                }
            }
            Some(op::Kind::DeleteRange(_)) => {
                for (key, previous) in deletions.next().ok_or(UNCHECKED)?.heads {
                    facts.revision = facts.revision.next();
                    change(facts, pending, &key, origin, Some(previous), None)?;
                }
            }
            None => return Err(UNCHECKED),
        }
    }

    ensure(facts.revision == last, "a transaction has taken other revisions than its outcome says")?;
    let applied = Applied { first_revision: first.get(), last_revision: last.get(), ranges };
    Ok(outcome::Result::Applied(applied).into())
}

/// The error for an operation that [`validate`] should have rejected.
const UNCHECKED: ApplyError = ApplyError::Broken("an operation without a kind or key passed validation");

/// The record of a key, unless it has expired: expired keys count as absent before they are deleted.
pub(super) fn live<'a>(facts: &Facts, head: Option<&'a Head>) -> Option<&'a Record> {
    head.map(|head| &*head.record)
        .filter(|record| record.expires_at_ms == 0 || record.expires_at_ms > facts.cluster_time_ms)
}

/// Whether a put of `value` gives the value of `record`.
fn has_value(record: &Record, value: &Bytes) -> bool {
    record.value == splice(value, record.splice_at, Revision::new(record.mod_revision))
}

fn put<S: Store + ?Sized>(
    facts: &Facts,
    pending: &mut Pending<'_, S>,
    key: &Key,
    put: &Put,
    origin: Origin<'_>,
) -> Result<(), ApplyError> {
    let previous = pending.head(key.bytes())?;
    let revision = facts.revision;
    let record = record(put, revision, live(facts, previous.as_ref()), facts.cluster_time_ms);
    change(facts, pending, key, origin, previous, Some(&record))
}

/// The record that `put` writes at `revision`. `previous` is the live record of its key.
#[must_use]
pub fn record(put: &Put, revision: Revision, previous: Option<&Record>, cluster_time_ms: u64) -> Record {
    Record {
        create_revision: previous.map_or_else(|| revision.get(), |record| record.create_revision),
        mod_revision: revision.get(),
        value: splice(&put.value, put.splice_at, revision),
        splice_at: put.splice_at,
        sealed: put.sealed.clone(),
        expires_at_ms: if put.ttl_ms == 0 { 0 } else { cluster_time_ms.saturating_add(put.ttl_ms) },
        tags: put.tags.clone(),
    }
}

/// Inserts the revision in decimal at offset `at`, which is how an object gets its `resourceVersion`. An offset of 0
/// leaves the value as it is.
fn splice(value: &Bytes, at: u32, revision: Revision) -> Bytes {
    let at = usize::try_from(at).unwrap_or(usize::MAX);
    match (at, value.split_at_checked(at)) {
        (0, _) | (_, None) => value.clone(),
        (_, Some((head, tail))) => [head, revision.to_string().as_bytes(), tail].concat().into(),
    }
}

/// Validates a transaction and returns its cluster, and the keys of its puts and deletes in their order.
///
/// A transaction writes in one cluster, or in the *tenant range*, which holds the objects outside any cluster. Its
/// compares may use the tenant range in addition, because a write in a cluster depends on the credential of the caller
/// and on the cluster's entry in the list of clusters, which are both stored there.
fn validate(txn: &Txn) -> Result<(String, Vec<Key>), String> {
    if txn.ops.len() > TXN_OPS_MAX || txn.compares.len() > TXN_COMPARES_MAX {
        return Err(format!(
            "transaction of {} operations and {} compares is over the limit of {TXN_OPS_MAX} and {TXN_COMPARES_MAX}",
            txn.ops.len(),
            txn.compares.len()
        ));
    }

    let mut bytes = 0_usize;
    let mut ranges = Vec::new();
    for op in &txn.ops {
        match &op.kind {
            Some(op::Kind::Put(put)) => {
                let size = put.count_bytes();
                if size > VALUE_BYTES_MAX {
                    return Err(format!("object of {size} bytes is over the limit of {VALUE_BYTES_MAX} bytes"));
                }
                if usize::try_from(put.splice_at).unwrap_or(usize::MAX) > put.value.len() {
                    return Err("splice_at lies outside the value".into());
                }
                bytes += size;
            }
            Some(op::Kind::Delete(_)) => {}
            Some(op::Kind::DeleteRange(range)) => ranges.push(range),
            None => return Err("operation without kind".into()),
        }
    }

    if bytes > TXN_BYTES_MAX {
        return Err(format!("transaction of {bytes} bytes is over the limit of {TXN_BYTES_MAX} bytes"));
    }

    let deletions: usize = ranges.iter().map(|range| usize::try_from(range.limit).unwrap_or(usize::MAX)).sum();
    if ranges.len() > TXN_RANGES_MAX || txn.ops.len() - ranges.len() + deletions > TXN_OPS_MAX {
        return Err(format!(
            "transaction of {} operations with {} delete-ranges of up to {deletions} keys is over the limit of \
             {TXN_OPS_MAX} operations, {TXN_RANGES_MAX} of them delete-ranges",
            txn.ops.len(),
            ranges.len()
        ));
    }

    let parse = |bytes: Bytes| Key::from_bytes(bytes).map_err(|error| error.to_string());
    // Copy the keys, because events keep them for a while. As slices of the log entry they would keep the whole entry
    // in memory.
    let named = txn.ops.iter().filter_map(op_key);
    let keys = named.map(|key| parse(Bytes::copy_from_slice(key))).collect::<Result<Vec<_>, _>>()?;
    let compared = txn.compares.iter().map(|Compare { key, .. }| parse(key.clone())).collect::<Result<Vec<_>, _>>()?;
    let emptied = range::clusters(&ranges, &keys)?;

    let written = keys.iter().map(Key::cluster).chain(emptied.iter().map(String::as_str));
    let compared = compared.iter().map(Key::cluster).filter(|cluster| !cluster.is_empty());
    let mut clusters = written.chain(compared);
    let own = clusters.next().unwrap_or_default();
    if let Some(other) = clusters.find(|cluster| *cluster != own) {
        return Err(format!("transaction touches two clusters: '{own}' and '{other}'"));
    }
    Ok((own.to_owned(), keys))
}

/// The key of a put or delete.
pub(super) const fn op_key(op: &Op) -> Option<&Bytes> {
    match &op.kind {
        Some(op::Kind::Put(put)) => Some(&put.key),
        Some(op::Kind::Delete(delete)) => Some(&delete.key),
        Some(op::Kind::DeleteRange(_)) | None => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All writes are in one cluster, and compares are in that cluster or in the tenant range.
    #[test]
    fn transactions_are_limited_to_one_cluster() {
        let key = |cluster: &str| Key::new(cluster, "", "things", "", "x").expect("valid");
        let is_valid = |compares: &[&str], ops: &[&str]| {
            let compares = compares.iter().map(|cluster| Compare::exists(&key(cluster))).collect();
            let ops = ops.iter().map(|cluster| Op::delete(&key(cluster))).collect();
            validate(&Txn::new(compares, ops)).is_ok()
        };
        assert!(is_valid(&["a", ""], &["a", "a"]), "the write depends on a credential");
        assert!(is_valid(&[""], &[""]));
        assert!(is_valid(&["", "a"], &[]));
        assert!(!is_valid(&["b"], &["a"]));
        assert!(!is_valid(&[], &["a", ""]));
        assert!(!is_valid(&["a"], &[""]), "writes in the tenant range cannot depend on a cluster");
        assert!(!is_valid(&["a", "b"], &[]));
    }
}
