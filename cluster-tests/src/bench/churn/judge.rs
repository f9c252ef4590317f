//! Decides whether the samples of a churn run level off, or show a leak. In a *churn run*, objects are created and
//! deleted for hours while their number stays the same. This module does no I/O.
//!
//! The first half of a run is not judged: Kubernetes Events accumulate for an hour, and the earlier versions of
//! objects, the Raft log and the data of deleted clusters also grow at first, until they reach their retention limits.
//! The *level* of a quarter of the run is a quartile of its samples. A leak raises both the lower and the upper
//! quartile, and noise mostly moves only one.

use std::fmt;

use serde::Serialize;

use super::sample::Sample;

/// The fewest samples for a verdict. With fewer, a quarter would have only one.
pub const SAMPLES_MIN: usize = 8;

/// A replica's caches, by their names in the metric `quiltd_memory_bytes`, each with its fixed limit in MiB.
///
/// Some take longer than a run to fill, so their growth is no leak, up to twice the limit: a flush or a large entry
/// exceeds the limit for a moment. A replica's in-memory indexes are not listed, because their size must stay level
/// when the number of objects does.
const BOUNDED_CACHES: [(&str, f64); 8] = [
    ("block_cache", 40.0),
    ("definition_cache", 64.0),
    ("document_cache", 52.0),
    ("event_ring", 12.0),
    ("head_cache", 24.0),
    ("log_cache", 4.0),
    ("log_memtables", 16.0),
    ("state_memtables", 48.0),
];

/// Which quartile of a quarter's samples is its level.
enum Quartile {
    /// The lower quartile suits values that rise and fall like a sawtooth. It ignores the peaks that a compaction or a
    /// busy host causes.
    Lower,
    /// The upper quartile suits resident memory. It ignores the times at which the kernel reclaims pages.
    Upper,
}

struct Quantity {
    name: &'static str,
    read: fn(&Sample) -> f64,
    level: Quartile,
    /// The growth that is allowed from the level of the third quarter to the level of the last quarter.
    allowed_growth: f64,
}

const QUANTITIES: [Quantity; 6] = [
    // If the workload retries the creation of a cluster, an extra cluster with about 200 objects can be left behind.
    Quantity { name: "objects", read: |sample| sample.objects, level: Quartile::Lower, allowed_growth: 500.0 },
    Quantity {
        name: "allocated MiB without caches",
        read: |sample| sample.allocated_mib - sum_caches(sample),
        level: Quartile::Lower,
        allowed_growth: 6.0,
    },
    // The allowance is large, since resident memory grows by whole huge pages, in each arena of the allocator.
    Quantity {
        name: "resident MiB without caches",
        read: |sample| sample.resident_mib - sum_caches(sample),
        level: Quartile::Upper,
        allowed_growth: 20.0,
    },
    Quantity { name: "descriptors", read: |sample| sample.descriptors, level: Quartile::Lower, allowed_growth: 12.0 },
    Quantity { name: "disk MiB", read: |sample| sample.disk_mib, level: Quartile::Lower, allowed_growth: 10.0 },
    Quantity {
        name: "idle CPU ms/s",
        read: |sample| sample.idle_cpu_ms_per_second / sample.host_slowdown.unwrap_or(1.0),
        level: Quartile::Lower,
        allowed_growth: 1.5,
    },
];

fn sum_caches(sample: &Sample) -> f64 {
    BOUNDED_CACHES.iter().filter_map(|(part, limit)| Some(sample.parts_mib.get(*part)?.min(2.0 * limit))).sum()
}

/// The levels of a quantity in the third and the last quarter, on the replica where it has grown most.
#[derive(Clone, Debug, Serialize)]
pub struct Trend {
    pub quantity: &'static str,
    before: f64,
    after: f64,
    allowed_growth: f64,
}

impl Trend {
    fn growth(&self) -> f64 {
        self.after - self.before
    }

    #[must_use]
    pub fn is_level(&self) -> bool {
        self.growth() <= self.allowed_growth
    }
}

impl fmt::Display for Trend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { quantity, before, after, allowed_growth } = self;
        let verdict = if self.is_level() { "level" } else { "GROWS" };
        write!(f, "{verdict}  {quantity}: from {before:.1} to {after:.1}, and may grow by {allowed_growth}")
    }
}

/// Returns the trend of each quantity, or `None` if there are too few samples. `samples` has the samples of all
/// replicas for each minute.
#[must_use]
pub fn find_trends(samples: &[Vec<Sample>]) -> Option<Vec<Trend>> {
    if samples.len() < SAMPLES_MIN {
        return None;
    }

    let mut quarters = samples.rchunks(samples.len() / 4);
    let last = quarters.next()?;
    let third = quarters.next()?;

    let mut trends = Vec::new();
    for quantity in &QUANTITIES {
        let by_rank = (0..samples[0].len()).map(|rank| Trend {
            quantity: quantity.name,
            before: find_level(third, quantity, rank),
            after: find_level(last, quantity, rank),
            allowed_growth: quantity.allowed_growth,
        });
        trends.push(by_rank.max_by(|a, b| a.growth().total_cmp(&b.growth()))?);
    }
    Some(trends)
}

/// Returns the level of a quantity in a quarter. From each minute it takes the value at position `rank` among the
/// replicas' sorted values. It does not follow one replica's id, since a leader uses more and the leader may change.
fn find_level(quarter: &[Vec<Sample>], quantity: &Quantity, rank: usize) -> f64 {
    let values = quarter.iter().map(|replicas| sort_values(replicas.iter().map(quantity.read))[rank]);
    let position = match quantity.level {
        Quartile::Lower => quarter.len() / 4,
        Quartile::Upper => quarter.len() * 3 / 4,
    };
    sort_values(values)[position]
}

fn sort_values(values: impl Iterator<Item = f64>) -> Vec<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sets the values of a sample from its minute.
    type Course = fn(&mut Sample, f64);

    /// Returns the quantities that grow in two hours.
    fn find_growing(course: impl Fn(&mut Sample, f64)) -> Vec<&'static str> {
        let mut samples = Vec::new();
        for minute in 0..120 {
            let mut replicas = [1, 2, 3].map(|replica| Sample { replica, ..Sample::default() });
            for sample in &mut replicas {
                course(sample, f64::from(minute));
            }
            samples.push(replicas.to_vec());
        }

        let trends = find_trends(&samples).expect("enough samples");
        trends.iter().filter(|trend| !trend.is_level()).map(|trend| trend.quantity).collect()
    }

    fn fill_part(sample: &mut Sample, part: &str, mib: f64) {
        sample.allocated_mib += mib;
        sample.parts_mib.insert(part.to_owned(), mib);
    }

    #[test]
    fn a_leak_of_one_replica_is_found() {
        let leaks: [(&str, Course); 9] = [
            ("objects", |sample, minute| sample.objects = 38.0 * minute),
            ("allocated MiB without caches", |sample, minute| sample.allocated_mib = 0.25 * minute),
            ("allocated MiB without caches", |sample, minute| fill_part(sample, "cluster_indexes", minute)),
            ("allocated MiB without caches", |sample, minute| fill_part(sample, "event_ring", minute)),
            ("resident MiB without caches", |sample, minute| sample.resident_mib = minute),
            ("descriptors", |sample, minute| sample.descriptors = minute),
            ("disk MiB", |sample, minute| sample.disk_mib = minute + 20.0 * (minute % 7.0)),
            ("idle CPU ms/s", |sample, minute| sample.idle_cpu_ms_per_second = 0.1 * minute),
            ("idle CPU ms/s", |sample, minute| {
                sample.idle_cpu_ms_per_second = 20.0;
                sample.host_slowdown = Some(1.0 - 0.003 * minute);
            }),
        ];
        for (quantity, leak) in leaks {
            let growing = find_growing(|sample, minute| leak(sample, if sample.replica == 2 { minute } else { 0.0 }));
            assert_eq!(growing, [quantity]);
        }
    }

    #[test]
    fn bounded_growth_is_no_leak() {
        let courses: [(&str, Course); 7] = [
            ("growth for an hour", |sample, minute| sample.disk_mib = 5.0 * minute.min(65.0)),
            ("a sawtooth", |sample, minute| sample.disk_mib = 8.0 * (minute % 13.0)),
            ("a cache that fills slowly", |sample, minute| fill_part(sample, "definition_cache", 0.5 * minute)),
            ("a busy host at the end", |sample, minute| sample.idle_cpu_ms_per_second = (minute - 105.0).max(1.0)),
            ("a host that gets slower", |sample, minute| {
                sample.idle_cpu_ms_per_second = 20.0 + 0.1 * minute;
                sample.host_slowdown = Some(1.0 + 0.005 * minute);
            }),
            ("pages that are reclaimed for a while", |sample, minute| {
                sample.resident_mib = if (75.0..88.0).contains(&minute) { 60.0 } else { 220.0 };
            }),
            ("another leader", |sample, minute| {
                let leader = if minute < 90.0 { 1 } else { 2 };
                sample.allocated_mib = if sample.replica == leader { 200.0 } else { 100.0 };
            }),
        ];
        for (name, course) in courses {
            assert_eq!(find_growing(course), [""; 0], "{name}");
        }
    }

    #[test]
    fn a_short_run_has_no_verdict() {
        assert!(find_trends(&vec![vec![Sample::default()]; SAMPLES_MIN - 1]).is_none());
    }
}
