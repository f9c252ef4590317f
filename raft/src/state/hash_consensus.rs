//! [`HashConsensus`]: compares the replicas' state hashes at the same log entry. The same entries always give the same
//! state, so a replica that differs from the majority is damaged.
//!
//! A *row* is one key with its value in the database that stores the state.

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// Every replica records its hash at each log index that is a multiple of this number (a *milestone*), so that busy
/// replicas have entries in common to compare.
pub(crate) const MILESTONE: u64 = 1_024;

/// Number of log entries whose hashes are kept for comparison.
const ENTRIES_KEPT: usize = 32;

/// Hash of all live rows, as two halves.
pub(crate) type Hash = (u64, u64);

/// The hashes that replicas have reported, by log index.
#[derive(Debug, Default)]
pub(crate) struct HashConsensus {
    /// The hash of each replica, by log index and replica id.
    reported: Mutex<BTreeMap<u64, BTreeMap<u64, Hash>>>,
}

/// A replica whose state differs from the majority's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Diverged {
    pub(crate) replica: u64,
    pub(crate) index: u64,
}

impl HashConsensus {
    /// Records the hash that a replica had at a log entry.
    pub(crate) fn report(&self, replica: u64, index: u64, hash: Hash) {
        if index == 0 {
            return;
        }

        let mut reported = self.reported.lock();
        reported.entry(index).or_default().insert(replica, hash);
        while reported.len() > ENTRIES_KEPT {
            reported.pop_first();
        }
    }

    /// Whether any replica has reported a hash for a log entry.
    pub(crate) fn has_reports_at(&self, index: u64) -> bool {
        self.reported.lock().contains_key(&index)
    }

    /// Discards a replica's hashes, because its state has been replaced.
    pub(crate) fn forget(&self, replica: u64) {
        for reported in self.reported.lock().values_mut() {
            reported.remove(&replica);
        }
    }

    /// Returns the replicas that differ from a majority of all `members`, and the log entries where hashes differ
    /// without a majority.
    pub(crate) fn compare(&self, members: usize) -> (Vec<Diverged>, Vec<u64>) {
        let mut diverged = Vec::new();
        let mut split = Vec::new();

        for (index, reported) in self.reported.lock().iter() {
            let mut counts: BTreeMap<Hash, usize> = BTreeMap::new();
            for hash in reported.values() {
                *counts.entry(*hash).or_default() += 1;
            }
            if counts.len() < 2 {
                continue;
            }

            match counts.iter().find(|(_, count)| **count > members / 2) {
                Some((majority, _)) => {
                    let differing = reported.iter().filter(|(_, hash)| *hash != majority);
                    diverged.extend(differing.map(|(replica, _)| Diverged { replica: *replica, index: *index }));
                }
                None => split.push(*index),
            }
        }

        (diverged, split)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One replica of three that differs is named as diverged. Two that differ while the third has not reported are a
    /// difference without a majority. Equal hashes are neither.
    #[test]
    fn a_diverged_replica_is_named() {
        let hashes = HashConsensus::default();
        for (replica, index, hash) in
            [(1, 10, 7), (2, 10, 7), (1, 20, 8), (2, 20, 8), (3, 20, 9), (1, 30, 1), (3, 30, 2)]
        {
            hashes.report(replica, index, (0, hash));
        }
        assert_eq!(hashes.compare(3), (vec![Diverged { replica: 3, index: 20 }], vec![30]));

        hashes.forget(3);
        assert_eq!(hashes.compare(3), (vec![], vec![]));

        for index in 100..200 {
            hashes.report(1, index, (0, 0));
        }
        assert!(!hashes.has_reports_at(20), "old entries are dropped");
        assert!(hashes.has_reports_at(199), "old entries are dropped");
    }
}
