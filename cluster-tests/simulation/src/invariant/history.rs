//! [`History`] records the change at every revision, as reported by the first replica that applied it. The invariant in
//! `state_machine_safety` compares the other replicas with this record.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::observation::{Changed, Observation};

#[derive(Default)]
pub(super) struct History {
    pub(super) changes: BTreeMap<u64, Changed>,
    /// For each key, the revisions at which it changed.
    by_key: BTreeMap<Bytes, BTreeSet<u64>>,
    /// When a revision was first reached anywhere.
    reached_ms: BTreeMap<u64, u64>,
    /// The newest revision applied anywhere.
    pub(super) newest: u64,
    now_ms: u64,
}

impl History {
    pub(super) fn observe(&mut self, now_ms: u64, observation: &Observation<'_>) {
        self.now_ms = now_ms;
        let Observation::Applied { mark, changes, .. } = observation else { return };

        for (revision, changed) in *changes {
            if !self.changes.contains_key(revision) {
                self.by_key.entry(changed.key.clone()).or_default().insert(*revision);
                self.changes.insert(*revision, changed.clone());
            }
        }

        if mark.revision > self.newest {
            self.newest = mark.revision;
            self.reached_ms.insert(mark.revision, now_ms);
        }
    }

    /// The last change of a key at or before a revision.
    pub(super) fn at(&self, key: &[u8], revision: u64) -> Option<(u64, &Changed)> {
        let revisions = self.by_key.get(key)?;
        let last = *revisions.range(..=revision).next_back()?;
        Some((last, self.changes.get(&last)?))
    }

    /// The changes of a key after one revision, up to another.
    pub(super) fn changes_of(&self, key: &[u8], after: u64, upto: u64) -> impl Iterator<Item = (u64, &Changed)> {
        let revisions = self.by_key.get(key).into_iter();
        let within = revisions.flat_map(move |revisions| revisions.range(after + 1..(upto + 1).max(after + 1)));
        within.filter_map(|revision| Some((*revision, self.changes.get(revision)?)))
    }

    /// How long ago a revision was first reached.
    pub(super) fn age_ms(&self, revision: u64) -> Option<u64> {
        self.reached_ms.range(revision..).next().map(|(_, reached)| self.now_ms - reached)
    }

    /// Whether a revision is the last of its transaction.
    pub(super) fn is_boundary(&self, revision: u64) -> bool {
        self.changes.get(&revision).is_none_or(|changed| changed.txn_end == revision)
    }
}
