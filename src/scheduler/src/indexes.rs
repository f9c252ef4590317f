//! [`Indexes`] records which replica indexes the Pods of one owner have, so that the lowest free index is found without
//! reading all those Pods.
//!
//! A *replica index* numbers a Pod among the Pods of its owner, such as a ReplicaSet. Runs of consecutive indexes are
//! stored as intervals.

use std::collections::BTreeMap;

#[derive(Clone, Debug, Default)]
pub(crate) struct Indexes {
    /// How many Pods have each index. Two Pods have the same index if a user has copied a Pod.
    holders: BTreeMap<u32, usize>,
    /// The first and the last index of each run without a gap.
    runs: BTreeMap<u32, u32>,
}

impl Indexes {
    /// Records that one more Pod has `index`.
    pub(crate) fn hold(&mut self, index: u32) {
        let holders = self.holders.entry(index).or_default();
        *holders += 1;
        if *holders > 1 {
            return;
        }

        // Merge the index with the runs that end just before it and begin just after it.
        let before = self.runs.range(..index).next_back().filter(|(_, last)| **last + 1 == index);
        let first = before.map_or(index, |(first, _)| *first);
        let after = index.checked_add(1).and_then(|next| self.runs.remove(&next));
        self.runs.insert(first, after.unwrap_or(index));
    }

    /// Records that one Pod fewer has `index`.
    pub(crate) fn release(&mut self, index: u32) {
        let Some(holders) = self.holders.get_mut(&index) else { return };
        *holders -= 1;
        if *holders > 0 {
            return;
        }
        self.holders.remove(&index);

        // Split the run that contains the index.
        let Some((first, last)) = self.runs.range(..=index).next_back().map(|(first, last)| (*first, *last)) else {
            return;
        };
        self.runs.remove(&first);
        if first < index {
            self.runs.insert(first, index - 1);
        }
        if index < last {
            self.runs.insert(index + 1, last);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.holders.is_empty()
    }

    /// The lowest index from `from` on that no Pod has.
    fn free_from(&self, from: u32) -> u32 {
        let run = self.runs.range(..=from).next_back().filter(|(_, last)| **last >= from);
        run.map_or(from, |(_, last)| last.saturating_add(1))
    }

    /// The lowest index that no Pod of any of these owners has.
    pub(crate) fn lowest_free<'a>(all: &(impl Iterator<Item = &'a Self> + Clone)) -> u32 {
        let mut lowest = 0;
        loop {
            let next = all.clone().fold(lowest, |from, indexes| indexes.free_from(from));
            if next == lowest {
                return lowest;
            }
            lowest = next;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use quilt_test_support::Rng;

    use super::*;

    /// After any sequence of holds and releases, the lowest free index is the one that a linear search finds.
    #[test]
    fn the_lowest_free_index_is_found() {
        let mut rng = Rng::new(3);
        let mut held: [(Indexes, Vec<u32>); 2] = Default::default();
        for _ in 0..3_000 {
            let (indexes, list) = &mut held[usize::from(rng.below(2) == 0)];
            if list.len() > 12 || (rng.below(2) == 0 && !list.is_empty()) {
                let place = rng.index(list.len());
                indexes.release(list.swap_remove(place));
            } else {
                let index = if rng.below(20) == 0 { u32::MAX } else { u32::try_from(rng.below(16)).expect("small") };
                indexes.hold(index);
                list.push(index);
            }

            let all: BTreeSet<u32> = held.iter().flat_map(|(_, list)| list).copied().collect();
            let expected = (0..).find(|index| !all.contains(index));
            assert_eq!(Some(Indexes::lowest_free(&held.iter().map(|(indexes, _)| indexes))), expected, "{held:?}");
        }

        for (indexes, list) in &mut held {
            list.drain(..).for_each(|index| indexes.release(index));
            assert!(indexes.is_empty());
            assert!(indexes.runs.is_empty());
        }
    }
}
