//! [`new_epoch`] turns a copy of a state into the first state of a new *epoch*: a life of the control plane that begins
//! when a backup is restored or a lost quorum is recovered.
//!
//! Objects are kept. History, sessions (the outcomes of recent requests), the log position and keys that must not come
//! back are removed. The revision jumps past every revision that the old epoch can have assigned, and the history of
//! every cluster begins there. So each watch has to list again, and cannot miss changes that were lost.
//!
//! The writes are not atomic: the caller must be the only user of the store, and deletes the copy after an error.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use quilt_proto::state::MachineState;
use quilt_proto::{Key, Revision};

use crate::hash::StateHash;
use crate::head_cache::HeadCache;
use crate::machine::{ApplyError, Position};
use crate::pending::Pending;
use crate::row;
use crate::store::{Batch, Family, Store, for_each_row};

/// How a new epoch begins.
pub struct EpochOptions<'a> {
    /// First revision of the new epoch. If the state has reached it already, the next revision is used.
    pub revision: Revision,
    /// Log entry that counts as the last applied one. The log of the new epoch begins after it.
    pub position: Position,
    /// Raft membership of the new epoch, encoded by the Raft layer.
    pub membership: Bytes,
    /// Selects keys that must not come back, such as join tokens that may have been used since the backup.
    pub forget: &'a dyn Fn(&Key) -> bool,
}

/// What the first state of a new epoch contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochSummary {
    /// Latest revision of the old epoch.
    pub revision_before: Revision,
    /// First revision of the new epoch, and the beginning of all history.
    pub revision: Revision,
    /// Number of keys that were kept.
    pub live_keys: u64,
    /// Number of keys that were removed because of [`EpochOptions::forget`].
    pub forgotten: u64,
}

/// The number of rows that are changed by one write to the store.
const BATCH_ROWS: usize = 4_096;

/// Makes the state in `store` the first one of a new epoch.
///
/// # Errors
/// The store has no state, or cannot be read or written. It must not be used afterwards.
pub fn new_epoch<S: Store + ?Sized>(store: &S, options: &EpochOptions<'_>) -> Result<EpochSummary, ApplyError> {
    let machine = store.get(Family::Meta, row::MACHINE)?.ok_or(ApplyError::Broken("the store has no state"))?;
    let before = MachineState::decode(machine)?;
    let revision = options.revision.max(Revision::new(before.revision).next());

    let hash = StateHash::from_halves(before.hash_high, before.hash_low);
    let head_cache = HeadCache::default();
    let mut pending = Pending::new(store, &head_cache, hash, before.live_keys);
    let mut clusters = BTreeSet::new();
    let mut forgotten = 0;

    // Keep only the newest version of each key. It comes first, and is a tombstone if the key was deleted.
    let mut current_key: Option<Bytes> = None;
    for_each_row(store, Family::Versions, |row_key, value| {
        let (key, _) = row::split_version(row_key).ok_or(ApplyError::Broken("a version row has a malformed key"))?;
        let is_newest = current_key.as_deref() != Some(key);
        if is_newest {
            current_key = Some(Bytes::copy_from_slice(key));
        }
        let key = Key::from_bytes(Bytes::copy_from_slice(key))
            .map_err(|_| ApplyError::Broken("a version row has a malformed key"))?;
        clusters.insert(key.cluster().to_owned());

        if is_newest && !value.is_empty() {
            if !(options.forget)(&key) {
                return Ok(());
            }
            pending.remove_head(key.bytes(), value)?;
            forgotten += 1;
        }

        pending.batch.delete(Family::Versions, Bytes::copy_from_slice(row_key));
        write_if_full(store, &mut pending.batch)
    })?;

    for_each_row(store, Family::Changes, |key, _| {
        pending.batch.delete(Family::Changes, Bytes::copy_from_slice(key));
        write_if_full(store, &mut pending.batch)
    })?;

    for_each_row(store, Family::Sessions, |key, value| {
        let stored = StateHash::from_row(Family::Sessions, key, &value);
        pending.delete_hashed(Family::Sessions, Bytes::copy_from_slice(key), Some(stored));
        write_if_full(store, &mut pending.batch)
    })?;

    // The history of every cluster that has rows or a floor (a recorded oldest readable revision) begins at the new
    // revision.
    for_each_row(store, Family::Meta, |key, _| {
        if let Some(cluster) = row::split_floor(key) {
            clusters.insert(cluster.to_owned());
        }
        Ok::<_, ApplyError>(())
    })?;
    for cluster in &clusters {
        pending.batch.delete(Family::Meta, row::floor_time(cluster));
        pending.batch.put(Family::Meta, row::floor(cluster), Bytes::copy_from_slice(&revision.get().to_be_bytes()));
    }

    let (hash_high, hash_low) = pending.hash.halves();
    let after = MachineState {
        revision: revision.get(),
        hash_high,
        hash_low,
        live_keys: pending.live_keys,
        applied_index: options.position.index,
        applied_term: options.position.term,
        applied_leader: options.position.leader,
        membership: options.membership.clone(),
        ..before
    };

    pending.batch.put(Family::Meta, row::MACHINE, after.encode_to_vec());
    store.write(&pending.batch)?;
    store.flush()?;

    Ok(EpochSummary {
        revision_before: Revision::new(before.revision),
        revision,
        live_keys: after.live_keys,
        forgotten,
    })
}

fn write_if_full<S: Store + ?Sized>(store: &S, batch: &mut Batch) -> Result<(), ApplyError> {
    if batch.writes.len() >= BATCH_ROWS {
        store.write(batch)?;
        batch.writes.clear();
    }
    Ok(())
}
