//! Compares the counts of a run with those in `cluster-tests/counts.json`. Unlike times, counts depend little on the
//! machine, so a nightly run can tell that a change has made an operation more expensive.
//!
//! A *row* is one named measurement in the benchmark's results.

use std::collections::BTreeMap;

use super::instructions;
use crate::bench::counts::{MESSAGES, SYNCS, WAKE_UPS, WRITTEN};
use crate::bench::pairs::Row;

/// The recorded count of each row.
pub type Recorded = BTreeMap<String, f64>;

/// How far a count may exceed the recorded one.
struct Tolerance {
    unit: &'static str,
    share: f64,
    /// An amount on top of the share, for the noise that remains in a count near zero when idling is subtracted.
    noise: f64,
}

/// The units that are guarded. Timing decides which steps share a wake-up, a message or a sync, so these counts vary
/// more than instructions do.
const TOLERANCES: [Tolerance; 5] = [
    Tolerance { unit: instructions::UNIT, share: 0.1, noise: 0.0 },
    Tolerance { unit: WAKE_UPS, share: 0.25, noise: 1.0 },
    Tolerance { unit: MESSAGES, share: 0.2, noise: 0.5 },
    Tolerance { unit: SYNCS, share: 0.2, noise: 0.5 },
    Tolerance { unit: WRITTEN, share: 0.2, noise: 2.0 },
];

/// Returns the rows that are counts, each with its tolerance.
fn select_guarded(rows: &[Row]) -> impl Iterator<Item = (&Row, &'static Tolerance)> {
    rows.iter().filter_map(|row| Some((row, TOLERANCES.iter().find(|tolerance| tolerance.unit == row.unit)?)))
}

/// Adds the counts among these rows to `recorded`, with one decimal.
pub fn record(rows: &[Row], recorded: &mut Recorded) {
    for (row, _) in select_guarded(rows) {
        recorded.insert(row.row.clone(), (row.ours * 10.0).round() / 10.0);
    }
}

/// Returns one sentence for each count that has grown too much, or is not recorded.
#[must_use]
pub fn find_growth(rows: &[Row], recorded: &Recorded) -> Vec<String> {
    let check = |(Row { row, unit, ours, .. }, tolerance): (&Row, &Tolerance)| match recorded.get(row) {
        Some(before) if *ours <= before * (1.0 + tolerance.share) + tolerance.noise => None,
        Some(before) => Some(format!("{row} has grown from {before} to {ours:.1} {unit}")),
        None => Some(format!("{row} has no recorded count")),
    };
    select_guarded(rows).filter_map(check).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::counts::CPU;
    use crate::bench::pairs::Pair;

    fn row(name: &str, unit: &'static str, ours: f64) -> Row {
        Row::of(name.to_owned(), unit, &[Pair { ours, peer: None }]).expect("a pair")
    }

    #[test]
    fn growth_beyond_the_tolerance_of_its_unit_is_found() {
        let recorded = [("a", 100.0), ("b", 100.0), ("c", 100.0), ("d", 100.0), ("e", 0.0), ("f", 0.0)];
        let recorded = recorded.into_iter().map(|(name, count)| (name.to_owned(), count)).collect();
        let rows = [
            row("a", instructions::UNIT, 110.0),
            row("b", instructions::UNIT, 111.0),
            row("c", WAKE_UPS, 126.0),
            row("d", WAKE_UPS, 127.0),
            row("e", SYNCS, 0.1),
            row("f", SYNCS, 1.0),
            row("g", MESSAGES, 1.0),
        ];

        let expected = [
            "b has grown from 100 to 111.0 thousand instructions",
            "d has grown from 100 to 127.0 wake-ups",
            "f has grown from 0 to 1.0 syncs",
            "g has no recorded count",
        ];
        assert_eq!(find_growth(&rows, &recorded), expected);
    }

    #[test]
    fn times_are_neither_recorded_nor_guarded() {
        let rows = [row("write", CPU, 5.0), row("write/latency", "ms", 2.0), row("write/syncs", SYNCS, 3.04)];
        let mut recorded = Recorded::new();

        record(&rows, &mut recorded);
        assert_eq!(recorded, Recorded::from([("write/syncs".to_owned(), 3.0)]));
        assert!(find_growth(&rows, &recorded).is_empty());
    }
}
