//! The histograms in which openraft counts batch sizes, at two kilobytes each.
//!
//! openraft depends on a crate of this name, which this one replaces. The crate on crates.io allocates 28 MiB of tables
//! with the first histogram, for sixteen precisions of which one is used: half the memory of an idle replica. This
//! crate computes the bucket of each value instead. It provides only what openraft calls.
#![forbid(unsafe_code)]

mod chart;

use std::fmt;
use std::marker::PhantomData;

pub use chart::{AsciiChart, Detailed};

/// Buckets per power of two: the values in one bucket differ by a quarter at most.
const STEPS: usize = 4;
/// Number of bits that select the bucket within a power of two.
const STEP_BITS: usize = STEPS.ilog2() as usize;
/// Each value below [`STEPS`] has a bucket of its own, and each power of two from there on has [`STEPS`] buckets.
const BUCKETS: usize = STEPS + (u64::BITS as usize - STEP_BITS) * STEPS;

/// Counts how often values of each size occur. `T` stands for the payload of the original crate, which is not
/// supported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Histogram<T = ()> {
    counts: Vec<u64>,
    attached: PhantomData<T>,
}

/// Percentiles of the counted values: one value in a thousand lies below `p0_1`, half of the values below `p50`, and
/// all but one in a thousand below `p99_9`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are the shares")]
pub struct PercentileStats {
    /// Number of values.
    pub samples: u64,
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { samples, p50, p90, p99, p99_9, .. } = self;
        write!(f, "{samples} values, p50 {p50}, p90 {p90}, p99 {p99}, p99.9 {p99_9}")
    }
}

/// The index of the bucket that counts `value`.
fn bucket(value: u64) -> usize {
    let Some(power) = value.checked_ilog2().map(|power| power as usize).filter(|power| *power >= STEP_BITS) else {
        // The value is below `STEPS`.
        return usize::try_from(value).unwrap_or(0);
    };

    // The bits after the highest one select the bucket within the power of two.
    let step = usize::try_from(value >> (power - STEP_BITS)).unwrap_or(0) % STEPS;
    STEPS + (power - STEP_BITS) * STEPS + step
}

/// The lowest value of a bucket.
fn lowest(bucket: usize) -> u64 {
    match bucket.checked_sub(STEPS) {
        None => bucket as u64,
        Some(above) => ((STEPS + above % STEPS) as u64) << (above / STEPS),
    }
}

impl<T> Histogram<T> {
    /// An empty histogram.
    #[must_use]
    pub fn new() -> Self {
        Self { counts: vec![0; BUCKETS], attached: PhantomData }
    }

    pub fn record(&mut self, value: u64) {
        self.record_n(value, 1);
    }

    /// Counts a value `count` times.
    pub fn record_n(&mut self, value: u64, count: u64) {
        if let Some(met) = self.counts.get_mut(bucket(value)) {
            *met = met.saturating_add(count);
        }
    }

    /// Number of values counted.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.counts.iter().fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// The usual percentiles.
    #[must_use]
    pub fn percentile_stats(&self) -> PercentileStats {
        let samples = self.total();
        let at = |permille| self.permille(samples, permille);
        PercentileStats {
            samples,
            p0_1: at(1),
            p1: at(10),
            p5: at(50),
            p10: at(100),
            p50: at(500),
            p90: at(900),
            p99: at(990),
            p99_9: at(999),
        }
    }

    /// The lowest value of the bucket that contains the given permille of all values; 0 for an empty histogram.
    fn permille(&self, samples: u64, permille: u64) -> u64 {
        let wanted = samples.saturating_mul(permille).div_ceil(1_000).max(1);

        let mut sum = 0_u64;
        for (bucket, count) in self.counts.iter().enumerate() {
            sum = sum.saturating_add(*count);
            if sum >= wanted {
                return lowest(bucket);
            }
        }

        0
    }
}

impl<T> Default for Histogram<T> {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every value is in a bucket that starts at or below it and is no wider than a quarter of it.
    #[test]
    fn a_bucket_holds_its_values() {
        let around = |value: u64| [value.saturating_sub(1), value, value.saturating_add(1)];
        for value in (0..64).map(|power| 1_u64 << power).flat_map(around).chain(0..1_000).chain([u64::MAX]) {
            let begins = lowest(bucket(value));
            assert!(begins <= value, "{value} is in the bucket from {begins}");
            assert!(value - begins <= value / 4, "{value} is in the bucket from {begins}");
        }

        assert_eq!(bucket(u64::MAX), BUCKETS - 1);
        assert!((1..BUCKETS).all(|n| lowest(n - 1) < lowest(n)));
        assert!((1..BUCKETS).all(|n| bucket(lowest(n)) == n));
    }

    /// Percentiles match the counted values; those of an empty histogram are zero.
    #[test]
    fn percentiles_match_the_counts() {
        let mut histogram = Histogram::<()>::new();
        assert_eq!(histogram.percentile_stats(), PercentileStats::default());

        histogram.record_n(1, 989);
        histogram.record_n(64, 10);
        histogram.record(1_024);

        let stats = histogram.percentile_stats();
        assert_eq!(stats.samples, 1_000);
        assert_eq!([stats.p50, stats.p99, stats.p99_9], [1, 64, 64]);
        assert_eq!(histogram.permille(1_000, 1_000), 1_024);
    }
}
