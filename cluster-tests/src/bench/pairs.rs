//! Turns pairs of measurements into a [`Row`] of the result: the median of their ratios, and their range. A pair has one
//! *slice* (a few seconds of load) of quiltd, and one of its *peer*, the system that it is compared with.

use serde::Serialize;

/// The default number of pairs. It is the smallest whose range contains the true median in more than 95 % of all runs.
pub const PAIRS: usize = 6;

/// A quantity of one slice: the end of its row's name, its unit and its value.
pub type Figure = (&'static str, &'static str, f64);

/// One quantity, measured on both sides right after each other.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Pair {
    pub ours: f64,
    /// The value of the peer, if there is one.
    pub peer: Option<f64>,
}

/// A row of the result.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Row {
    pub row: String,
    pub unit: &'static str,
    /// The median of quiltd's slices.
    pub ours: f64,
    /// The median of the peer's slices.
    pub peer: Option<f64>,
    /// The median of the pairs' ratios, quiltd to the peer.
    pub ratio: Option<f64>,
    /// The lowest and the highest ratio of a pair.
    pub ratio_low: Option<f64>,
    pub ratio_high: Option<f64>,
    pub pairs: usize,
}

impl Row {
    /// Sums up pairs into a row. Returns `None` if there are none.
    #[must_use]
    pub fn of(row: String, unit: &'static str, pairs: &[Pair]) -> Option<Self> {
        let ours = median(&mut pairs.iter().map(|pair| pair.ours).collect::<Vec<_>>())?;
        let peer = median(&mut pairs.iter().filter_map(|pair| pair.peer).collect::<Vec<_>>());

        let ratios = pairs.iter().filter_map(|pair| pair.peer.filter(|peer| *peer > 0.0).map(|peer| pair.ours / peer));
        let mut ratios: Vec<f64> = ratios.collect();
        let ratio = median(&mut ratios);
        let ratio_low = ratios.iter().copied().reduce(f64::min);
        let ratio_high = ratios.iter().copied().reduce(f64::max);
        Some(Self { row, unit, ours, peer, ratio, ratio_low, ratio_high, pairs: pairs.len() })
    }

    /// Returns a row for each figure. Each pair has the figures of quiltd, and then those of the peer if there is one.
    /// `name` completes the end of a row's name.
    pub fn of_figures(name: impl Fn(&str) -> String, pairs: &[Vec<Vec<Figure>>]) -> Vec<Self> {
        let figures = pairs.first().and_then(|pair| pair.first()).into_iter().flatten();
        let rows = figures.enumerate().filter_map(|(index, (ending, unit, _))| {
            let values = pairs.iter().map(|pair| Pair {
                ours: pair[0][index].2,
                peer: pair.get(1).and_then(|peer| Some(peer.get(index)?.2)),
            });
            Self::of(name(ending), unit, &values.collect::<Vec<_>>())
        });
        rows.collect()
    }
}

fn median(values: &mut [f64]) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    match values.len() {
        0 => None,
        odd if odd % 2 == 1 => Some(values[middle]),
        _ => Some(f64::midpoint(values[middle - 1], values[middle])),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A row's ratio is the median of the pairs' ratios, and not the ratio of two medians. One outlier does not move
    /// that ratio, but shows in the range.
    #[test]
    fn ratios_are_of_pairs() {
        let mut pairs: Vec<Pair> =
            (1..=20).map(|n| Pair { ours: f64::from(n) * 2.0, peer: Some(f64::from(n)) }).collect();
        pairs.push(Pair { ours: 1_000.0, peer: Some(1.0) });

        let row = Row::of("put".into(), "1/s", &pairs).expect("pairs");
        assert_eq!(row.ratio, Some(2.0));
        assert_eq!(row.ratio_low, Some(2.0));
        assert_eq!(row.ratio_high, Some(1_000.0));
    }

    /// Without a peer there is no ratio, and without slices no row.
    #[test]
    fn an_absent_peer_is_no_win() {
        let row = Row::of("put".into(), "1/s", &[Pair { ours: 5.0, peer: None }]).expect("a slice");
        assert_eq!(row.ours, 5.0);
        assert_eq!(row.peer, None);
        assert_eq!(row.ratio, None);
        assert_eq!(row.ratio_low, None);

        assert_eq!(Row::of("put".into(), "1/s", &[]), None);
    }
}
