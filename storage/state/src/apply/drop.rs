//! Drops (deletes) one of the Kubernetes clusters that share the store.
//!
//! A row that *marks* the cluster as dropped makes it unreadable at once, and *sweeping* later removes its rows in
//! bounded steps. In the end the cluster is *forgotten*: only its id stays, in a row that is never loaded into memory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use quilt_proto::KeyPrefix;

use crate::feature::Feature;
use crate::limits::{FORGET_CLUSTERS_MAX, SWEEP_ROWS_MAX};
use crate::machine::{Applied, ApplyError, Facts};
use crate::pending::Pending;
use crate::row;
use crate::store::{Family, Step, Store, StoreError};

/// The families with rows of a cluster, in the order in which they are swept.
const FAMILIES: [Family; 2] = [Family::Versions, Family::Changes];

/// The position at which the remaining rows of each dropped cluster begin. Without these cursors, each search would
/// scan the removed rows again, until RocksDB has compacted them. A dropped cluster gets new rows only when one of its
/// keys expires.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SweepCursors {
    /// The cursors, keyed by family and by the key prefix of the cluster.
    starts: BTreeMap<(Family, Bytes), Bytes>,
    /// Whether the last [`SweepCursors::next_limit`] has found rows.
    is_sweeping: bool,
}

impl SweepCursors {
    fn cursor_mut(&mut self, family: Family, prefix: &KeyPrefix) -> &mut Bytes {
        self.starts.entry((family, prefix.bytes().clone())).or_insert_with_key(|(_, start)| start.clone())
    }

    /// Removes the cursors of a cluster, so that the next search begins at the cluster's first row.
    pub(super) fn forget(&mut self, cluster: &str) {
        let Ok(prefix) = KeyPrefix::cluster(cluster) else { return };
        for family in FAMILIES {
            self.starts.remove(&(family, prefix.bytes().clone()));
        }
    }

    /// Returns the limit of rows with which the next `Sweep` command reads at most about `bytes_max` bytes, or 0 if no
    /// rows remain.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn next_limit(
        &mut self,
        store: &(impl Store + ?Sized),
        dropped: &BTreeSet<String>,
        bytes_max: usize,
    ) -> Result<u32, StoreError> {
        if self.starts.len() > dropped.len() * FAMILIES.len() {
            // Remove the cursors of clusters that were forgotten.
            let prefixes = dropped.iter().filter_map(|cluster| KeyPrefix::cluster(cluster).ok());
            let prefixes: BTreeSet<Bytes> = prefixes.map(|prefix| prefix.bytes().clone()).collect();
            self.starts.retain(|(_, prefix), _| prefixes.contains(prefix));
        }

        let mut rows = self.count_rows(store, dropped, bytes_max)?;
        if rows == 0 && self.is_sweeping {
            // Search once more from the beginning before the sweep ends: keys may have expired since the cursors moved,
            // and their tombstones may lie before the cursors.
            self.starts.clear();
            rows = self.count_rows(store, dropped, bytes_max)?;
        }

        self.is_sweeping = rows > 0;
        Ok(rows)
    }

    /// Counts the rows of dropped clusters, up to the limits of one sweep, and moves each cursor to the first row
    /// found.
    fn count_rows(
        &mut self,
        store: &(impl Store + ?Sized),
        dropped: &BTreeSet<String>,
        bytes_max: usize,
    ) -> Result<u32, StoreError> {
        let mut rows = 0;
        let mut bytes = 0;
        for cluster in dropped {
            let Ok(prefix) = KeyPrefix::cluster(cluster) else { continue };

            // Skip a cluster whose mark is not in the store yet, so that its cursors do not move. Readers learn that a
            // cluster is dropped before the batch with its mark is written, and that batch may still add rows to the
            // cluster.
            let is_new = *self.cursor_mut(Family::Versions, &prefix) == *prefix.bytes();
            if is_new && store.get(Family::Meta, &row::dropped(cluster))?.is_none() {
                continue;
            }

            for family in FAMILIES {
                let cursor = self.cursor_mut(family, &prefix);
                let end = prefix.end();
                let mut first = None;
                let mut is_full = false;
                store.scan_uncached(family, cursor, &end, &mut |key, value| {
                    first.get_or_insert_with(|| Bytes::copy_from_slice(key));
                    rows += 1;
                    bytes += value.len();
                    is_full = rows >= SWEEP_ROWS_MAX || bytes >= bytes_max;
                    if is_full { Step::Stop } else { Step::Next }
                })?;

                *cursor = first.unwrap_or(end);
                if is_full {
                    return Ok(rows);
                }
            }
        }
        Ok(rows)
    }
}

/// Marks a cluster as dropped, which makes it unreadable at once.
pub(super) fn mark<S: Store + ?Sized>(
    facts: &mut Facts,
    pending: &mut Pending<'_, S>,
    applied: &mut Applied,
    cluster: &str,
) {
    // The empty name stands for the objects outside any cluster, such as tenants, which cannot be dropped.
    if cluster.is_empty() || facts.dropped.contains(cluster) {
        return;
    }

    let mut dropped: BTreeSet<String> = (*facts.dropped).clone();
    dropped.insert(cluster.to_owned());
    facts.dropped = dropped.into();
    facts.writable.remove(cluster);

    pending.batch.put(Family::Meta, row::dropped(cluster), Bytes::new());
    applied.dropped.push(cluster.to_owned());
}

/// Whether a cluster is neither dropped nor forgotten.
pub(super) fn is_writable<S: Store + ?Sized>(
    facts: &mut Facts,
    pending: &Pending<'_, S>,
    cluster: &str,
) -> Result<bool, ApplyError> {
    if facts.writable.contains(cluster) {
        return Ok(true);
    }
    if facts.dropped.contains(cluster) || pending.has_row(Family::Meta, &row::swept(cluster))? {
        return Ok(false);
    }

    facts.writable.insert(cluster.to_owned());
    Ok(true)
}

/// Forgets each of `clusters` that is dropped and has no rows left.
pub(super) fn forget<S: Store + ?Sized>(
    facts: &mut Facts,
    pending: &mut Pending<'_, S>,
    clusters: &[String],
) -> Result<(), ApplyError> {
    if !Feature::ForgottenClusters.is_active_at(facts.feature_level.level) {
        return Ok(());
    }

    for cluster in clusters.iter().take(FORGET_CLUSTERS_MAX) {
        if !facts.dropped.contains(cluster) || has_rows(&mut facts.sweep_cursors, pending, cluster)? {
            continue;
        }

        for key in [row::dropped(cluster), row::floor(cluster), row::floor_time(cluster)] {
            pending.batch.delete(Family::Meta, key);
        }
        pending.batch.put(Family::Meta, row::swept(cluster), Bytes::new());

        Arc::make_mut(&mut facts.dropped).remove(cluster);
        Arc::make_mut(&mut facts.floors).remove(cluster);
        facts.sweep_cursors.forget(cluster);
        facts.forgotten_upto = facts.revision;
    }
    Ok(())
}

/// Whether a dropped cluster has rows left to sweep.
fn has_rows<S: Store + ?Sized>(
    cursors: &mut SweepCursors,
    pending: &Pending<'_, S>,
    cluster: &str,
) -> Result<bool, ApplyError> {
    let Ok(prefix) = KeyPrefix::cluster(cluster) else { return Ok(false) };
    for family in FAMILIES {
        let (_, has_more) = pending.rows(family, cursors.cursor_mut(family, &prefix), &prefix.end(), 0)?;
        if has_more {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Removes up to `limit` rows of dropped clusters.
pub(super) fn sweep<S: Store + ?Sized>(
    facts: &mut Facts,
    pending: &mut Pending<'_, S>,
    limit: u32,
) -> Result<(), ApplyError> {
    let mut budget = usize::try_from(limit.clamp(2, SWEEP_ROWS_MAX)).unwrap_or(2);

    for cluster in facts.dropped.iter() {
        let Ok(prefix) = KeyPrefix::cluster(cluster) else { continue };
        for family in FAMILIES {
            if budget > 0 {
                budget -=
                    remove(pending, family, facts.sweep_cursors.cursor_mut(family, &prefix), &prefix.end(), budget)?;
            }
        }
    }
    Ok(())
}

/// Removes up to `budget` rows between `cursor` and `to`, and returns their number.
///
/// The newest version of a key is removed last, so that an older version never counts as the newest in the state's
/// hash, which covers the newest version of each key.
fn remove<S: Store + ?Sized>(
    pending: &mut Pending<'_, S>,
    family: Family,
    cursor: &mut Bytes,
    to: &[u8],
    budget: usize,
) -> Result<usize, ApplyError> {
    let (rows, has_more) = pending.rows(family, cursor, to, budget)?;
    *cursor = rows.first().map_or_else(|| Bytes::copy_from_slice(to), |(row_key, _)| row_key.clone());

    // If there are more rows, they may include older versions of the last key, so that key's newest version is kept for
    // now.
    let last = if has_more { rows.last() } else { None };
    let incomplete_key = last.and_then(|(row_key, _)| row::split_version(row_key)).map(|(key, _)| key.to_vec());

    let mut current_key: Option<Bytes> = None;
    let mut removed = 0;
    for (row_key, value) in rows {
        if family == Family::Versions {
            let (key, _) =
                row::split_version(&row_key).ok_or(ApplyError::Broken("a version row has a malformed key"))?;
            let is_newest = current_key.as_deref() != Some(key);
            if is_newest {
                current_key = Some(Bytes::copy_from_slice(key));
                if incomplete_key.as_deref() == Some(key) {
                    continue;
                }
                pending.remove_head(key, value)?;
            }
        }

        pending.batch.delete(family, row_key);
        removed += 1;
    }

    Ok(removed)
}
