//! Turns pairs of measurements into a [`Row`] of the result: the median of their ratios, and its bootstrap confidence
//! interval. A pair has one *slice* (a few seconds of load) of quiltd, and one of its *peer*, the system that it is
//! compared with.

use quilt_test_support::Rng;
use serde::Serialize;

/// The confidence level of the interval, in thousandths.
const CONFIDENCE_PERMILLE: usize = 950;
const RESAMPLES: usize = 2_000;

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
    /// The 95 % interval of that median.
    pub ratio_low: Option<f64>,
    pub ratio_high: Option<f64>,
}

impl Row {
    /// Sums up pairs into a row. Returns `None` if there are none.
    #[must_use]
    pub fn of(row: String, unit: &'static str, pairs: &[Pair]) -> Option<Self> {
        let ours = median(&mut pairs.iter().map(|pair| pair.ours).collect::<Vec<_>>())?;
        let peer = median(&mut pairs.iter().filter_map(|pair| pair.peer).collect::<Vec<_>>());

        let ratios = pairs.iter().filter_map(|pair| pair.peer.filter(|peer| *peer > 0.0).map(|peer| pair.ours / peer));
        let ratios: Vec<f64> = ratios.collect();
        let ratio = median(&mut ratios.clone());
        let interval = interval(&ratios);
        let ratio_low = interval.map(|(low, _)| low);
        let ratio_high = interval.map(|(_, high)| high);
        Some(Self { row, unit, ours, peer, ratio, ratio_low, ratio_high })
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

/// Returns the bootstrap confidence interval of the median. The seed is fixed, so the result is deterministic.
fn interval(ratios: &[f64]) -> Option<(f64, f64)> {
    if ratios.is_empty() {
        return None;
    }

    let mut rng = Rng::new(0x51_7c_c1_b7_27_22_0a_95);
    let mut medians: Vec<f64> = (0..RESAMPLES)
        .filter_map(|_| {
            let mut drawn: Vec<f64> = ratios.iter().map(|_| *rng.one(ratios)).collect();
            median(&mut drawn)
        })
        .collect();
    medians.sort_by(f64::total_cmp);

    let outside = RESAMPLES * (1_000 - CONFIDENCE_PERMILLE) / 2_000;
    Some((medians[outside], medians[RESAMPLES - 1 - outside]))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A row's ratio is the median of the pairs' ratios, and not the ratio of two medians. One outlier moves neither
    /// that ratio nor its confidence interval.
    #[test]
    fn ratios_are_of_pairs() {
        let mut pairs: Vec<Pair> =
            (1..=20).map(|n| Pair { ours: f64::from(n) * 2.0, peer: Some(f64::from(n)) }).collect();
        pairs.push(Pair { ours: 1_000.0, peer: Some(1.0) });

        let row = Row::of("put".into(), "1/s", &pairs).expect("pairs");
        assert_eq!(row.ratio, Some(2.0));
        assert_eq!(row.ratio_low, Some(2.0));
        assert_eq!(row.ratio_high, Some(2.0));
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
