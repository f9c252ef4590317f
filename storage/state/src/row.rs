//! Builds and splits the row keys of each column family of the store. In the comments, `‖` is concatenation and `!` is
//! bitwise negation. Numbers are big-endian, so that rows sort by them.
//!
//! A cluster's *floor* is its oldest readable revision. A deleted cluster is *dropped* while its rows are being
//! removed, and *forgotten* afterwards. A *session* is one process lifetime of a replica, and holds the outcomes of its
//! recent requests.

use bytes::Bytes;
use quilt_proto::Revision;

/// Key of the row in `Meta` that holds [`quilt_proto::state::MachineState`].
pub const MACHINE: &[u8] = b"machine";

const FLOOR: &[u8] = b"floor/";
const FLOOR_TIME: &[u8] = b"floor-time/";
const DROPPED: &[u8] = b"dropped/";
/// The prefix of the rows of forgotten clusters. It sorts after all other rows of `Meta`, so that opening the state can
/// stop reading there.
pub(crate) const SWEPT: &[u8] = b"swept/";

fn join(parts: &[&[u8]]) -> Bytes {
    parts.concat().into()
}

/// Returns the `Versions` row key `key ‖ !revision`, with which newer versions sort before older ones.
#[must_use]
pub fn version(key: &[u8], revision: Revision) -> Bytes {
    join(&[key, &(!revision.get()).to_be_bytes()])
}

/// The position in `Versions` from which a search finds the newest version of `key`.
#[must_use]
pub fn newest_version(key: &[u8]) -> Bytes {
    version(key, Revision::new(u64::MAX))
}

/// Splits a `Versions` row key.
#[must_use]
pub fn split_version(row: &[u8]) -> Option<(&[u8], Revision)> {
    let (key, tail) = row.split_last_chunk::<8>()?;
    Some((key, Revision::new(!u64::from_be_bytes(*tail))))
}

/// First `Versions` row key after all versions of `key`. A key ends in 0x00, so no other key starts with it.
#[must_use]
pub fn versions_end(key: &[u8]) -> Vec<u8> {
    let mut end = [key, &[0xff; 8]].concat();
    end.push(0);
    end
}

/// Returns the `Changes` row key `cluster ‖ 0 ‖ revision`.
#[must_use]
pub fn change(cluster: &str, revision: Revision) -> Bytes {
    join(&[cluster.as_bytes(), &[0], &revision.get().to_be_bytes()])
}

/// Splits a `Changes` row key into cluster and revision.
#[must_use]
pub fn split_change(row: &[u8]) -> Option<(&[u8], Revision)> {
    let (head, tail) = row.split_last_chunk::<8>()?;
    Some((head.strip_suffix(&[0])?, Revision::new(u64::from_be_bytes(*tail))))
}

/// Returns the `Expiry` row key `expiry ‖ key`.
#[must_use]
pub fn expiry(at_ms: u64, key: &[u8]) -> Bytes {
    join(&[&at_ms.to_be_bytes(), key])
}

/// Splits an `Expiry` row key.
#[must_use]
pub fn split_expiry(row: &[u8]) -> Option<(u64, &[u8])> {
    let (at, key) = row.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*at), key))
}

/// Key of the row of a session in `Sessions`.
#[must_use]
pub fn session(session: u64) -> Bytes {
    join(&[&session.to_be_bytes()])
}

/// Key of the row with the outcomes of consecutive requests.
#[must_use]
pub fn outcomes(session: u64, chunk: u64) -> Bytes {
    join(&[&session.to_be_bytes(), &chunk.to_be_bytes()])
}

/// Splits a `Sessions` row key into session and, for a row of outcomes, the number of its chunk.
#[must_use]
pub fn split_session(row: &[u8]) -> Option<(u64, Option<u64>)> {
    let (session, rest) = row.split_first_chunk::<8>()?;
    let chunk = match rest {
        [] => None,
        rest => Some(u64::from_be_bytes(rest.try_into().ok()?)),
    };
    Some((u64::from_be_bytes(*session), chunk))
}

/// Key of the row with the history floor of a cluster.
#[must_use]
pub fn floor(cluster: &str) -> Bytes {
    join(&[FLOOR, cluster.as_bytes()])
}

/// Returns the cluster, if `row` is the key of a history floor.
#[must_use]
pub fn split_floor(row: &[u8]) -> Option<&str> {
    std::str::from_utf8(row.strip_prefix(FLOOR)?).ok()
}

/// Key of the row with the wall time of the last change that was removed from the history of a cluster.
#[must_use]
pub fn floor_time(cluster: &str) -> Bytes {
    join(&[FLOOR_TIME, cluster.as_bytes()])
}

/// Key of the row that marks a cluster as dropped.
#[must_use]
pub fn dropped(cluster: &str) -> Bytes {
    join(&[DROPPED, cluster.as_bytes()])
}

/// Returns the cluster, if `row` is the key of a mark of a dropped cluster.
#[must_use]
pub fn split_dropped(row: &[u8]) -> Option<&str> {
    std::str::from_utf8(row.strip_prefix(DROPPED)?).ok()
}

/// Key of the only row that is left of a deleted cluster after all its other rows were removed.
#[must_use]
pub fn swept(cluster: &str) -> Bytes {
    join(&[SWEPT, cluster.as_bytes()])
}
