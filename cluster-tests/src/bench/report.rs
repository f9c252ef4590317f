//! Formats the results of a benchmark as a table for people and as JSON.
//!
//! A *case* is one measurement, and each quantity that it measures is a *row*. The *peer* is what quiltd is compared
//! with: etcd, or another build of quiltd.

use std::fmt::Write as _;

use serde_json::{Value, json};

use super::pairs::Row;
use super::servers::Peer;
use super::slices::Measured;
use super::syncs::Method;

#[derive(Clone, Debug)]
pub struct Results {
    /// The results of the cases, in the order in which they ran.
    pub measured: Vec<Measured>,
    pub peer: Option<Peer>,
    /// How the servers' calls of `fsync` and `fdatasync` were counted.
    pub syncs: Option<Method>,
}

/// Returns a table of all rows, followed by remarks on each case.
#[must_use]
pub fn table(results: &Results) -> String {
    let peer = results.peer.as_ref().map_or("etcd", Peer::name);
    let mut text = rows(peer, results.measured.iter().flat_map(|measured| &measured.rows));
    text.push('\n');

    for measured in results.measured.iter().filter(|measured| !measured.name.is_empty()) {
        let name = &measured.name;
        let mut notes = vec![format!("{} pairs", measured.pairs)];
        if let Some(baseline) = measured.baseline {
            notes.push(format!("the second column is {baseline}"));
        }
        if measured.discarded > 0 {
            notes.push(format!("{} thrown away because the disk changed between their slices", measured.discarded));
        }
        if let Some(probe) = measured.probe {
            notes.push(format!("sync probe {probe:.0?}"));
        }
        if let Some(percent) = measured.foreign_percent {
            notes.push(format!("{percent} % of the CPU time went to other programs"));
        }
        if let Some(percent) = measured.stolen_percent.filter(|percent| *percent > 0) {
            notes.push(format!("{percent} % were kept by the machine's host"));
        }
        let failures = &measured.failures;
        if failures.ours + failures.peer > 0 {
            let error = failures.first.as_deref().unwrap_or_default();
            notes.push(format!("errors {} and {} ({error})", failures.ours, failures.peer));
        }

        let _ = writeln!(text, "{name}: {}", notes.join(", "));
    }

    text
}

/// Returns a heading, and a line for each row.
pub fn rows<'a>(peer: &str, rows: impl IntoIterator<Item = &'a Row>) -> String {
    let mut text = align(&["row", "quiltd", peer, "ratio", "range", "unit"]) + "\n";
    for row in rows {
        text += &line(row);
        text.push('\n');
    }
    text
}

/// Formats a line of any table: the name of a row, its figures, and its unit. The widths are fixed, so that a line can
/// be printed as soon as its row is done.
pub(super) fn align(cells: &[&str]) -> String {
    let [name, figures @ .., unit] = cells else { return cells.concat() };
    figures.iter().fold(format!("{name:<42}"), |text, figure| format!("{text} {figure:>14}")) + "  " + unit
}

/// Returns a table of rows with goals. Each row has its cells, and whether it has missed its goal.
pub(super) fn with_goals<const N: usize>(
    heading: [&str; N],
    rows: impl Iterator<Item = ([String; N], bool)>,
) -> String {
    let mut text = align(&heading) + "\n";
    for (cells, is_missed) in rows {
        text += &align(&cells.each_ref().map(String::as_str));
        text += if is_missed { "  MISSED\n" } else { "\n" };
    }
    text
}

fn line(row: &Row) -> String {
    let peer = row.peer.map_or_else(|| "absent".to_owned(), number);
    let ratio = row.ratio.map_or_else(|| "-".to_owned(), |ratio| format!("{ratio:.2}"));
    let range = match (row.ratio_low, row.ratio_high) {
        (Some(low), Some(high)) => format!("{low:.2} .. {high:.2}"),
        _ => "-".to_owned(),
    };
    align(&[&row.row, &number(row.ours), &peer, &ratio, &range, row.unit])
}

/// Formats a number with fewer decimals the larger it is.
pub(super) fn number(value: f64) -> String {
    match value {
        value if value >= 1_000.0 => format!("{value:.0}"),
        value if value >= 10.0 => format!("{value:.1}"),
        value => format!("{value:.3}"),
    }
}

/// Returns the rows and the conditions of the run as JSON.
#[must_use]
pub fn json(results: &Results, about: &Value) -> Value {
    let rows: Vec<&Row> = results.measured.iter().flat_map(|measured| &measured.rows).collect();
    let cases = results.measured.iter().filter(|measured| !measured.name.is_empty()).map(|measured| {
        json!({
            "row": measured.name,
            "baseline": measured.baseline,
            "pairs": measured.pairs,
            "discarded": measured.discarded,
            "errors_ours": measured.failures.ours,
            "errors_peer": measured.failures.peer,
            "error": measured.failures.first,
            "sync_probe_us": measured.probe.map(|probe| probe.as_micros()),
            "foreign_cpu_percent": measured.foreign_percent,
            "stolen_cpu_percent": measured.stolen_percent,
        })
    });
    json!({ "rows": rows, "cases": cases.collect::<Vec<_>>(), "about": about })
}

/// Formats a number, with one decimal if it is below 100.
pub(super) fn round(value: f64) -> String {
    if value >= 100.0 || value == 0.0 { format!("{value:.0}") } else { format!("{value:.1}") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::pairs::Pair;

    /// A row has its ratio and range, and shows if there is no peer.
    #[test]
    fn rows_are_readable() {
        let pairs: Vec<Pair> = (0..5).map(|_| Pair { ours: 20_000.0, peer: Some(10_000.0) }).collect();
        let row = Row::of("put/256c/256B".into(), "1/s", &pairs).expect("pairs");
        let text = line(&row);
        assert!(text.contains("20000"), "{text}");
        assert!(text.contains("2.00 .. 2.00"), "{text}");

        let alone = Row::of("put/256c/256B".into(), "1/s", &[Pair { ours: 0.5, peer: None }]).expect("a slice");
        let text = line(&alone);
        assert!(text.contains("absent"), "{text}");
        assert!(!text.contains(".."), "{text}");
    }
}
