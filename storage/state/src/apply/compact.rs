//! Removes the history of a cluster below a revision, in bounded steps. A *cluster* is one of the Kubernetes clusters
//! that share the store.
//!
//! A cluster's *floor* is the oldest revision at which it can be read. From revision r on, a change at r hides the
//! previous version of its key. So when the floor reaches r, that version can be removed, and so can the tombstone if
//! the change was a deletion. Reads at or above the floor see no difference.

use bytes::Bytes;
use prost::Message;
use quilt_proto::Revision;
use quilt_proto::state::{Change, ChangeKind, Compact};

use crate::apply::drop::is_writable;
use crate::limits::COMPACT_ROWS_MAX;
use crate::machine::{ApplyError, Facts, ensure};
use crate::pending::Pending;
use crate::row;
use crate::store::{Family, Store};

/// Raises the floor of a cluster towards `compact.floor`, as far as the limit of rows allows.
pub(super) fn apply<S: Store + ?Sized>(
    facts: &mut Facts,
    pending: &mut Pending<'_, S>,
    compact: &Compact,
) -> Result<(), ApplyError> {
    let cluster = compact.cluster.as_str();
    let floor = facts.floors.get(cluster).copied().unwrap_or(0);
    let target = compact.floor.min(facts.revision.get());
    if target <= floor || !is_writable(facts, pending, cluster)? {
        return Ok(());
    }

    let limit = usize::try_from(compact.limit.clamp(1, COMPACT_ROWS_MAX)).unwrap_or(1);
    let from = row::change(cluster, Revision::new(floor + 1));
    let to = row::change(cluster, Revision::new(target + 1));
    let (rows, has_more) = pending.rows(Family::Changes, &from, &to, limit)?;

    let mut reached = target;
    let mut wall_ms = 0;
    for (key, value) in rows {
        let (_, revision) = row::split_change(&key).ok_or(ApplyError::Broken("a change row has a malformed key"))?;
        let change = Change::decode(value)?;
        wall_ms = change.wall_ms;

        if change.previous_revision != 0 {
            let previous = row::version(&change.key, Revision::new(change.previous_revision));
            pending.batch.delete(Family::Versions, previous);
        }
        if change.kind() == ChangeKind::Delete {
            pending.batch.delete(Family::Versions, row::version(&change.key, revision));
        }
        pending.batch.delete(Family::Changes, key);

        if has_more {
            reached = revision.get();
        }
    }

    ensure(reached > floor, "a compaction has not raised the floor")?;
    ensure(reached <= facts.revision.get(), "a floor is above the latest revision")?;

    // Record the time of the last removed change, if it has one. Changes that were written before feature level 2 (a
    // version of the stored format) have none.
    if wall_ms != 0 {
        pending.batch.put(Family::Meta, row::floor_time(cluster), Bytes::copy_from_slice(&wall_ms.to_be_bytes()));
    }

    let mut floors = (*facts.floors).clone();
    floors.insert(cluster.to_owned(), reached);
    facts.floors = floors.into();
    pending.batch.put(Family::Meta, row::floor(cluster), Bytes::copy_from_slice(&reached.to_be_bytes()));
    Ok(())
}
