//! Deletes expired keys in (expiry, key) order, each at its own revision.

use bytes::Bytes;
use quilt_proto::Key;

use crate::apply::{Origin, change};
use crate::limits::EXPIRE_KEYS_MAX;
use crate::machine::{ApplyError, Facts, ensure};
use crate::pending::Pending;
use crate::row;
use crate::store::{Family, Store};

/// Deletes up to `limit` keys whose time to live has ended by the current cluster time, which is the time that the
/// leader stamped on the log entry.
pub(super) fn apply<S: Store + ?Sized>(
    facts: &mut Facts,
    pending: &mut Pending<'_, S>,
    limit: u32,
) -> Result<(), ApplyError> {
    let limit = usize::try_from(limit.clamp(1, EXPIRE_KEYS_MAX)).unwrap_or(1);
    let end = facts.cluster_time_ms.saturating_add(1).to_be_bytes();
    let (due, _) = pending.rows(Family::Expiry, &[], &end, limit)?;

    for (row, _) in due {
        let (at, key) = row::split_expiry(&row).ok_or(ApplyError::Broken("an expiry row has a malformed key"))?;
        ensure(at <= facts.cluster_time_ms, "a key is deleted before it has expired")?;

        let bytes = Bytes::copy_from_slice(key);
        let head = pending.head(&bytes)?.filter(|head| head.record.expires_at_ms == at);
        let head = head.ok_or(ApplyError::Broken("an expiry row refers to a version that is not the latest"))?;
        let key = Key::from_bytes(bytes).map_err(|_| ApplyError::Broken("an expiry row has a malformed key"))?;

        if facts.dropped.contains(key.cluster()) {
            // The rows of a deleted cluster are removed in steps, from a remembered position on. The tombstone is a new
            // row that may lie before that position, so the position is reset.
            facts.sweep_cursors.forget(key.cluster());
        }

        facts.revision = facts.revision.next();
        let origin = Origin { first: facts.revision, last: facts.revision, user: "" };
        change(facts, pending, &key, origin, Some(head), None)?;
    }
    Ok(())
}
