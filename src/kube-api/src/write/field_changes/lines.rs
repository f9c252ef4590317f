//! A linear-time diff of two long strings or lists, for showing only the lines or items that have changed.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;

use quilt_shares::allowance;

/// The characters of a long line that are shown before and after its changed part.
const CONTEXT_CHARACTERS: usize = 30;

/// Returns the differences as pairs of an index in `old` and an index in `new`. A changed item has both, a removed item
/// only the first, and an added item only the second.
///
/// The algorithm is greedy and takes linear time, so the result need not be the shortest.
pub(super) fn compare<T: Eq + Hash>(old: &[T], new: &[T]) -> Vec<(Option<usize>, Option<usize>)> {
    let same_end = old.iter().rev().zip(new.iter().rev()).take_while(|(one, other)| one == other).count();
    let old = &old[..old.len() - same_end];
    let new = &new[..new.len() - same_end];

    let mut in_old = Positions::new(old);
    let mut in_new = Positions::new(new);
    let mut at_old = 0;
    let mut at_new = 0;
    let mut places = Vec::new();
    while (at_old < old.len() || at_new < new.len()) && allowance::charge_step().is_ok() {
        let one = old.get(at_old);
        let other = new.get(at_new);
        let (is_removed, is_added) = match (one, other) {
            (Some(one), Some(other)) if one == other => {
                at_old += 1;
                at_new += 1;
                continue;
            }
            (Some(one), Some(other))
                if old.get(at_old + 1) != new.get(at_new + 1) || old.len() - at_old != new.len() - at_new =>
            {
                // The current items differ. Look up how soon each occurs in the other list, and advance in the list in
                // which that takes fewer steps.
                match (in_new.find_distance(one, at_new), in_old.find_distance(other, at_old)) {
                    (None, None) => (true, true),
                    (Some(added), Some(removed)) => (removed <= added, removed > added),
                    (added, removed) => (removed.is_some(), added.is_some()),
                }
            }
            _ => (one.is_some(), other.is_some()),
        };

        places.push((is_removed.then_some(at_old), is_added.then_some(at_new)));
        at_old += usize::from(is_removed);
        at_new += usize::from(is_added);
    }

    places
}

/// For each distinct item of a list, the indexes at which it occurs, in ascending order.
struct Positions<'a, T>(HashMap<&'a T, VecDeque<usize>>);

impl<'a, T: Eq + Hash> Positions<'a, T> {
    fn new(items: &'a [T]) -> Self {
        let mut positions = HashMap::<_, VecDeque<usize>>::new();
        for (at, item) in items.iter().enumerate() {
            positions.entry(item).or_default().push_back(at);
        }
        Self(positions)
    }

    /// Returns how far after the index `from` the item next occurs. `from` must not decrease between calls.
    fn find_distance(&mut self, item: &T, from: usize) -> Option<usize> {
        let positions = self.0.get_mut(item)?;
        while positions.pop_front_if(|at| *at < from).is_some() {}
        positions.front().map(|at| at - from)
    }
}

/// Returns both strings without their common beginning and end, except for some context.
pub(super) fn trim_common(old: &str, new: &str) -> [String; 2] {
    let same = |(one, other): &(char, char)| one == other;
    let start = old.chars().zip(new.chars()).take_while(same).count();
    let shorter = old.chars().count().min(new.chars().count());
    let end = old.chars().rev().zip(new.chars().rev()).take(shorter - start).take_while(same).count();

    let [start, end] = [start, end].map(|count| count.saturating_sub(CONTEXT_CHARACTERS));
    let mark = |count: usize| if count > 0 { "…" } else { "" };
    [old, new].map(|text| {
        let middle: String = text.chars().skip(start).take(text.chars().count() - start - end).collect();
        format!("{}{middle}{}", mark(start), mark(end))
    })
}

#[cfg(test)]
mod tests {
    use quilt_test_support::Rng;

    use super::*;

    #[test]
    fn what_is_not_listed_is_the_same() {
        let mut rng = Rng::new(1);
        for _ in 0..2_000 {
            let [old, new] = [(); 2].map(|()| Vec::from_iter((0..rng.below(9)).map(|_| rng.below(4))));

            let (removed, added): (Vec<_>, Vec<_>) = compare(&old, &new).into_iter().unzip();
            let rest = |items: &[_], listed: Vec<Option<usize>>| {
                Vec::from_iter((0..items.len()).filter(|at| !listed.contains(&Some(*at))).map(|at| items[at]))
            };
            assert_eq!(rest(&old, removed), rest(&new, added), "{old:?}, {new:?}");
        }
    }
}
