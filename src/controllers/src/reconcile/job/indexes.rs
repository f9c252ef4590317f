//! [`Indexes`]: a set of completion indexes, as ranges. A Job may have billions of them.

use std::collections::BTreeSet;
use std::fmt;

/// Sorted, disjoint ranges, each with its first and its last index. They print like `1,3-5,7`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Indexes(Vec<(i64, i64)>);

impl Indexes {
    /// Parses the indexes below `end` that `text` lists. Parts that are not numbers or ranges are ignored.
    pub(super) fn parse(text: &str, end: i64) -> Self {
        let range = |part: &str| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let first = first.parse::<i64>().ok()?;
            let last = last.parse::<i64>().ok()?.min(end.saturating_sub(1));
            (0 <= first && first <= last).then_some((first, last))
        };

        let mut ranges: Vec<(i64, i64)> = text.split(',').filter_map(range).collect();
        ranges.sort_unstable();

        let mut merged: Vec<(i64, i64)> = Vec::with_capacity(ranges.len());
        for (first, last) in ranges {
            match merged.last_mut() {
                Some(known) if first <= known.1.saturating_add(1) => known.1 = known.1.max(last),
                _ => merged.push((first, last)),
            }
        }
        Self(merged)
    }

    pub(super) fn insert(&mut self, index: i64) {
        let at = self.0.partition_point(|(_, last)| *last < index);
        if self.0.get(at).is_some_and(|(first, _)| *first <= index) {
            return;
        }

        let before = at.checked_sub(1).filter(|before| self.0.get(*before).is_some_and(|range| range.1 + 1 == index));
        let joins_next = self.0.get(at).is_some_and(|(first, _)| *first == index + 1);
        let last = if joins_next { self.0.remove(at).1 } else { index };
        match before.and_then(|before| self.0.get_mut(before)) {
            Some(range) => range.1 = last,
            None => self.0.insert(at, (index, last)),
        }
    }

    /// Returns the last index of the range that has `index`, by binary search.
    fn end_of_range_with(&self, index: i64) -> Option<i64> {
        let range = self.0.get(self.0.partition_point(|(_, last)| *last < index))?;
        (range.0 <= index).then_some(range.1)
    }

    pub(super) fn contains(&self, index: i64) -> bool {
        self.end_of_range_with(index).is_some()
    }

    pub(super) fn len(&self) -> i64 {
        self.0.iter().map(|(first, last)| last - first + 1).sum()
    }

    /// Counts the indexes that are in both sets.
    pub(super) fn common(&self, other: &Self) -> i64 {
        let mut own = self.0.iter().peekable();
        let mut others = other.0.iter().peekable();
        let mut common = 0;
        while let (Some(a), Some(b)) = (own.peek(), others.peek()) {
            common += (a.1.min(b.1) - a.0.max(b.0) + 1).max(0);
            if a.1 <= b.1 {
                own.next();
            } else {
                others.next();
            }
        }
        common
    }

    /// Returns the first `count` indexes below `end` that are in none of `sets` and not `taken`.
    pub(super) fn missing(sets: &[&Self], taken: &BTreeSet<i64>, end: i64, count: usize) -> Vec<i64> {
        let mut missing = Vec::new();
        let mut next = 0;
        while next < end && missing.len() < count {
            if let Some(last) = sets.iter().find_map(|set| set.end_of_range_with(next)) {
                next = last + 1;
                continue;
            }
            if !taken.contains(&next) {
                missing.push(next);
            }
            next += 1;
        }
        missing
    }
}

impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (first, last)) in self.0.iter().enumerate() {
            let comma = if at > 0 { "," } else { "" };
            match last - first {
                0 => write!(f, "{comma}{first}")?,
                1 => write!(f, "{comma}{first},{last}")?,
                _ => write!(f, "{comma}{first}-{last}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ranges print and parse as in Kubernetes, in whatever order they were added.
    #[test]
    fn indexes_are_written_as_ranges() {
        let mut indexes = Indexes::default();
        for index in [7, 4, 1, 3, 5, 3, 11, 10] {
            indexes.insert(index);
        }

        assert_eq!(indexes.to_string(), "1,3-5,7,10,11");
        assert_eq!(Indexes::parse("10,11,3-4,1,x,4-5,7,9-8", 100), indexes);
        assert_eq!(Indexes::parse("0-9999999999", 5).to_string(), "0-4");
        assert_eq!(indexes.len(), 7);
        assert!(indexes.contains(4));
        assert!(!indexes.contains(6));
        assert_eq!(indexes.common(&Indexes::parse("0-3,5-10", 100)), 5);
        assert_eq!(Indexes::parse("", 9), Indexes::default());
    }

    /// Missing indexes are found without a walk over those that are present.
    #[test]
    fn the_first_missing_indexes_are_found() {
        let done = Indexes::parse("0-999999999,1000000002", i64::MAX);
        let failed = Indexes::parse("1000000000", i64::MAX);
        let taken = BTreeSet::from([1_000_000_003]);
        let end = 1_000_000_006;

        assert_eq!(Indexes::missing(&[&done, &failed], &taken, end, 2), [1_000_000_001, 1_000_000_004]);
        assert_eq!(Indexes::missing(&[&done, &failed], &taken, end, 9).len(), 3);
    }
}
