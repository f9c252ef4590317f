//! [`Histogram`]: a log-linear histogram, like HdrHistogram. It holds the latencies of any number of operations in a
//! few kilobytes, with an error below two percent.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Each power of two is divided into 2 to the power of this many buckets.
const PARTS_BITS: u32 = 6;
const PARTS: u64 = 1 << PARTS_BITS;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Histogram {
    counts: Vec<u64>,
    total: u64,
}

/// Returns the index of the bucket for a duration.
fn bucket(nanos: u64) -> usize {
    let bits = u64::BITS - nanos.leading_zeros();
    let shift = bits.saturating_sub(PARTS_BITS + 1);
    let index = u64::from(shift) * PARTS + (nanos >> shift);
    usize::try_from(index).unwrap_or(usize::MAX)
}

/// Returns the largest duration of a bucket, in nanoseconds.
fn upper(bucket: usize) -> u64 {
    let bucket = bucket as u64;
    let shift = (bucket / PARTS).saturating_sub(1);
    let part = bucket - shift * PARTS;
    ((part + 1) << shift) - 1
}

impl Histogram {
    pub fn record(&mut self, duration: Duration) {
        let bucket = bucket(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX));
        if self.counts.len() <= bucket {
            self.counts.resize(bucket + 1, 0);
        }
        self.counts[bucket] += 1;
        self.total += 1;
    }

    pub fn add(&mut self, other: &Self) {
        if self.counts.len() < other.counts.len() {
            self.counts.resize(other.counts.len(), 0);
        }
        for (count, more) in self.counts.iter_mut().zip(&other.counts) {
            *count += more;
        }
        self.total += other.total;
    }

    #[must_use]
    pub const fn total(&self) -> u64 {
        self.total
    }

    /// Returns a quantile, given in thousandths, or `None` if the histogram is empty.
    #[must_use]
    pub fn permille(&self, permille: u64) -> Option<Duration> {
        let wanted = (self.total * permille).div_ceil(1_000).max(1);

        let mut seen = 0;
        for (bucket, count) in self.counts.iter().enumerate() {
            seen += count;
            if seen >= wanted {
                return Some(Duration::from_nanos(upper(bucket)));
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every duration is in its bucket, and no bucket is wider than two percent of its durations.
    #[test]
    fn buckets_are_narrow() {
        for nanos in (0..64).map(|bits| 1_u64 << bits).flat_map(|power| [power - 1, power, power + power / 3]) {
            let upper = upper(bucket(nanos));
            assert!(upper >= nanos, "{nanos}");
            assert!(upper - nanos <= nanos / 50, "{nanos} in a bucket up to {upper}");
        }
    }

    /// The quantiles of known durations, and of two merged histograms.
    #[test]
    fn quantiles_are_found() {
        let mut low = Histogram::default();
        let mut high = Histogram::default();
        assert_eq!(low.permille(500), None);

        for millis in 1..=1_000 {
            let into = if millis % 2 == 0 { &mut low } else { &mut high };
            into.record(Duration::from_millis(millis));
        }
        low.add(&high);

        assert_eq!(low.total(), 1_000);
        for (permille, millis) in [(500, 500), (990, 990), (999, 999)] {
            let found = low.permille(permille).expect("counted").as_millis();
            assert!((millis..=millis + millis / 50).contains(&found), "{permille}: {found}");
        }
    }
}
