//! Supports the delete-range operation of a transaction: validates its bounds, and finds the keys to delete and the key
//! at which the next delete-range has to continue.
//!
//! A key has five parts (cluster, group, resource, namespace and name), and each part ends with a zero byte. Each
//! version of a key is one row, whose row key is the key followed by the revision.

use bytes::Bytes;
use quilt_proto::state::{DeleteRange, DeletedRange, op};
use quilt_proto::{Key, Op};

use crate::apply::txn::live;
use crate::limits::{RANGE_BYTES_MAX, RANGE_KEYS_SEEN_MAX};
use crate::machine::{ApplyError, Facts};
use crate::pending::{Head, Pending};
use crate::store::{Step, Store};

/// The keys that one delete-range deletes.
pub(super) struct Deletions {
    /// The keys with their latest versions, in key order.
    pub(super) heads: Vec<(Key, Head)>,
    /// Where the next delete-range has to continue; `None` when the range has no more keys.
    next: Option<Bytes>,
}

impl Deletions {
    pub(super) fn outcome(&self) -> DeletedRange {
        let deleted = u32::try_from(self.heads.len()).unwrap_or(u32::MAX);
        DeletedRange { deleted, next: self.next.clone().unwrap_or_default() }
    }
}

/// Finds the keys that a delete-range deletes; `None` for other operations. Stops early at limits of keys, tombstones
/// and bytes. Expired keys count as absent, and are left for the command `Expire`.
pub(super) fn find<S: Store + ?Sized>(
    facts: &Facts,
    pending: &Pending<'_, S>,
    op: &Op,
) -> Result<Option<Deletions>, ApplyError> {
    let Some(op::Kind::DeleteRange(DeleteRange { from, to, limit })) = &op.kind else { return Ok(None) };
    let limit = usize::try_from(*limit).unwrap_or(usize::MAX);

    let mut heads = Vec::new();
    let mut seen = 0;
    let mut bytes = 0;
    let mut next = None;
    let mut failure = None;
    pending.newest_versions(from, to, &mut |key, value| {
        if heads.len() >= limit || seen >= RANGE_KEYS_SEEN_MAX || bytes > RANGE_BYTES_MAX {
            next = Some(Bytes::copy_from_slice(key));
            return Step::Stop;
        }

        seen += 1;
        match live_head(facts, key, value) {
            Ok(None) => {}
            Ok(Some(head)) => {
                bytes += value.len();
                heads.push(head);
            }
            Err(error) => {
                failure = Some(error);
                return Step::Stop;
            }
        }
        Step::Next
    })?;

    match failure {
        Some(error) => Err(error),
        None => Ok(Some(Deletions { heads, next })),
    }
}

/// Decodes the latest version of a key; `None` if it was deleted or has expired.
fn live_head(facts: &Facts, key: &[u8], row: &[u8]) -> Result<Option<(Key, Head)>, ApplyError> {
    let Some(head) = Head::decode(key, Bytes::copy_from_slice(row))? else { return Ok(None) };
    if live(facts, Some(&head)).is_none() {
        return Ok(None);
    }

    let key = Key::from_bytes(Bytes::copy_from_slice(key))
        .map_err(|_| ApplyError::Broken("a version row has a malformed key"))?;
    Ok(Some((key, head)))
}

/// Whether a bound is valid: a prefix of a key, or a whole key. Any longer bound would separate the versions of one
/// key, since row keys continue with the revision there.
fn is_bound(bound: &[u8]) -> bool {
    match bound.iter().filter(|byte| **byte == 0).count() {
        0..=4 => true,
        5 => bound.ends_with(&[0]),
        _ => false,
    }
}

/// Checks the ranges of a transaction and returns their clusters. Each range must be non-empty and within one cluster,
/// and overlap neither another range nor a key that the transaction writes.
///
/// Texts of errors are stored in the outcome and hashed: they must never change.
pub(super) fn clusters(ranges: &[&DeleteRange], keys: &[Key]) -> Result<Vec<String>, String> {
    let mut clusters = Vec::with_capacity(ranges.len());
    for range in ranges {
        if range.limit == 0 {
            return Err("delete-range with a limit of 0 keys".into());
        }
        if range.from.len() > Key::BYTES_MAX || range.to.len() > Key::BYTES_MAX {
            return Err(format!("delete-range with a bound longer than a key, which has {} bytes", Key::BYTES_MAX));
        }
        if !is_bound(&range.from) || !is_bound(&range.to) {
            // The bound has bytes after the end of a complete key.
            return Err("delete-range with a bound that goes on behind a key".into());
        }
        if range.from >= range.to {
            return Err("delete-range that ends before it begins".into());
        }

        let begin = range.from.split(|byte| *byte == 0).next().unwrap_or_default();
        // All keys of the cluster begin with its id and 0x00, so the id with 0x01 sorts after them.
        let end = [begin, &[1]].concat();
        if begin.len() == range.from.len() || *range.to > *end {
            return Err("delete-range that is not within one cluster".into());
        }
        let cluster =
            std::str::from_utf8(begin).map_err(|_| "delete-range in a cluster that is not text".to_owned())?;

        if let Some(key) = keys.iter().find(|key| range.from <= *key.bytes() && *key.bytes() < range.to) {
            return Err(format!("transaction writes {key:?}, which lies in a range that it deletes"));
        }

        clusters.push(cluster.to_owned());
    }

    let mut sorted: Vec<_> = ranges.iter().map(|range| (&range.from, &range.to)).collect();
    sorted.sort();
    if sorted.windows(2).any(|pair| matches!(pair, [(_, end), (begin, _)] if begin < end)) {
        return Err("delete-ranges that overlap".into());
    }

    Ok(clusters)
}

#[cfg(test)]
mod tests {
    use quilt_proto::KeyPrefix;

    use super::*;

    #[test]
    fn ranges_are_within_one_cluster_and_do_not_overlap() {
        let range = |from: &[u8], to: &[u8]| DeleteRange {
            from: Bytes::copy_from_slice(from),
            to: Bytes::copy_from_slice(to),
            limit: 1,
        };
        let check = |ranges: &[DeleteRange], keys: &[Key]| clusters(&ranges.iter().collect::<Vec<_>>(), keys);
        let under = |prefix: KeyPrefix| range(prefix.bytes(), &prefix.end());
        let cluster = |name: &str| under(KeyPrefix::cluster(name).expect("valid"));
        let things = |name: &str| under(KeyPrefix::resource("a", "", name).expect("valid"));
        let key = |resource: &str| Key::new("a", "", resource, "", "x").expect("valid");

        assert_eq!(check(&[cluster("a")], &[]), Ok(vec!["a".into()]));
        assert_eq!(check(&[cluster("")], &[]), Ok(vec!["".into()]));
        assert_eq!(check(&[things("x"), things("y")], &[key("z")]).map(|found| found.len()), Ok(2));
        assert!(check(&[things("x"), things("x")], &[]).is_err(), "ranges overlap");
        assert!(check(&[things("x")], &[key("x")]).is_err(), "a written key is in the range");
        assert!(check(&[range(b"a\0", b"b\x01")], &[]).is_err(), "two clusters");
        assert!(check(&[range(b"", b"a")], &[]).is_err(), "outside of any cluster");
        assert!(check(&[range(b"a", b"a\x01")], &[]).is_err(), "a cluster id without its zero byte");
        assert!(check(&[range(b"a\0b", b"a\0a")], &[]).is_err(), "an empty range");
        assert!(check(&[range(b"a\0\0x\0\0k\0\0", b"a\0\0x\0\0l")], &[]).is_err(), "a bound longer than a key");
        assert!(check(&[range(b"a\0\0x\0\0k", b"a\0\0x\0\0l")], &[]).is_ok(), "a bound within a name");
        assert!(check(&[DeleteRange { limit: 0, ..cluster("a") }], &[]).is_err(), "a limit of 0");
    }
}
