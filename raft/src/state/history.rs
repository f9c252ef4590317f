//! Decides which history (the old versions of records) to remove.
//!
//! History is kept for a configured time, the *window*. All history together also has a size limit, the *budget*, of
//! which each cluster with history has an equal *share*. When the budget is exceeded, the clusters that hold more than
//! their share lose their oldest history.
//!
//! The result is a *floor* for each cluster, its oldest readable revision. [`crate::leader::housekeeping`] removes the
//! history below each floor.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quilt_proto::{Event, Revision};

use crate::base::duration::millis;

/// How often the newest revision is recorded, and so the precision of the window.
pub(crate) const SAMPLE_EVERY_MS: u64 = 5_000;
/// The shortest window: no watch loses history younger than this, whatever is configured and however large the history
/// is.
pub const WINDOW_MIN: Duration = Duration::from_secs(75);
/// Estimated bytes that a stored version and its entry in the list of changes take, besides key and value.
const ROW_OVERHEAD_BYTES: u64 = 64;

/// Bytes of history by cluster.
pub(crate) type BytesByCluster = BTreeMap<String, u64>;

/// Counts the bytes written into history, on every replica.
#[derive(Default)]
pub(crate) struct Written {
    since_last: Mutex<BytesByCluster>,
}

impl Written {
    pub(crate) fn note(&self, events: &[Arc<Event>]) {
        let mut since_last = self.since_last.lock();
        for event in events {
            let record = event.record.as_ref().map_or(0, |record| record.count_bytes());
            let bytes = ROW_OVERHEAD_BYTES + (event.key.bytes().len() + record) as u64;
            let cluster = event.key.cluster();

            match since_last.get_mut(cluster) {
                Some(sum) => *sum += bytes,
                None => {
                    since_last.insert(cluster.to_owned(), bytes);
                }
            }
        }
    }

    fn take(&self) -> BytesByCluster {
        std::mem::take(&mut *self.since_last.lock())
    }
}

/// The newest revision at a point in time, and the bytes written since the previous sample.
struct Sample {
    at_ms: u64,
    revision: Revision,
    written: BytesByCluster,
}

/// The history window as one replica sees it. Followers take samples too, so that a new leader knows how old and how
/// large the history is. A replica starts without samples, so after a restart history is kept longer, never shorter.
pub(crate) struct Window {
    samples: VecDeque<Sample>,
    length: Duration,
    budget_bytes: u64,
}

/// The revisions up to which history may be removed.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Floors {
    /// The floor of every cluster, which follows from the age of the history.
    pub(crate) all: Option<Revision>,
    /// The floors of single clusters that hold more than their share.
    pub(crate) by_cluster: BTreeMap<String, Revision>,
}

impl Window {
    pub(crate) fn new(length: Duration, budget_bytes: u64) -> Self {
        Self { samples: VecDeque::new(), length: length.max(WINDOW_MIN), budget_bytes }
    }

    /// Takes a sample and returns what may be removed.
    pub(crate) fn take_sample(&mut self, now_ms: u64, newest: Revision, written: &Written) -> Floors {
        let mut floors = Floors::default();
        if self.samples.back().is_some_and(|last| now_ms < last.at_ms + SAMPLE_EVERY_MS) {
            return floors;
        }

        self.samples.push_back(Sample { at_ms: now_ms, revision: newest, written: written.take() });
        self.expire(now_ms, self.length, &mut floors);
        floors.by_cluster = self.trim_to_budget(now_ms);
        floors
    }

    /// Raises the floor of all clusters, so that nothing older than `length` is left.
    pub(crate) fn expire(&mut self, now_ms: u64, length: Duration, floors: &mut Floors) {
        while let Some(oldest) = self.samples.pop_front_if(|oldest| now_ms >= oldest.at_ms + millis(length)) {
            floors.all = Some(oldest.revision);
        }
    }

    /// Makes room in `clusters`, whose tenants are close to their storage limit.
    ///
    /// Of each cluster's history that is older than `WINDOW_MIN`, this raises the floor past the older half. Later
    /// calls remove the rest, unless the first half has made enough room.
    pub(crate) fn shorten(&mut self, now_ms: u64, clusters: Vec<String>, floors: &mut Floors) {
        let old = self.samples.partition_point(|sample| now_ms >= sample.at_ms + millis(WINDOW_MIN));
        for cluster in clusters {
            let first = self.samples.range(..old).position(|sample| sample.written.contains_key(&cluster));
            let removed = first.map_or(old, |first| (first + old).div_ceil(2));
            for sample in self.samples.range_mut(..removed) {
                sample.written.remove(&cluster);
                let floor = floors.by_cluster.entry(cluster.clone()).or_insert(sample.revision);
                *floor = sample.revision.max(*floor);
            }
        }
    }

    /// Removes the oldest history of clusters that hold more than their share, until they are down to that share or
    /// their remaining history is younger than `WINDOW_MIN`.
    fn trim_to_budget(&mut self, now_ms: u64) -> BTreeMap<String, Revision> {
        let mut floors = BTreeMap::new();
        let total_bytes: u64 = self.samples.iter().flat_map(|sample| sample.written.values()).sum();
        if total_bytes <= self.budget_bytes {
            return floors;
        }

        let mut held = BTreeMap::<&str, u64>::new();
        for (cluster, bytes) in self.samples.iter().flat_map(|sample| &sample.written) {
            *held.entry(cluster).or_default() += bytes;
        }
        let held: BytesByCluster = held.into_iter().map(|(cluster, bytes)| (cluster.to_owned(), bytes)).collect();

        let share = self.budget_bytes / (held.len() as u64).max(1);
        for (cluster, mut bytes) in held {
            for sample in &mut self.samples {
                if bytes <= share || now_ms < sample.at_ms + millis(WINDOW_MIN) {
                    break;
                }
                if let Some(removed) = sample.written.remove(&cluster) {
                    bytes -= removed;
                    floors.insert(cluster.clone(), sample.revision);
                }
            }
        }

        floors
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: u64 = SAMPLE_EVERY_MS;

    fn wrote(cluster: &str, bytes: u64) -> Written {
        Written { since_last: Mutex::new(BytesByCluster::from([(cluster.to_owned(), bytes)])) }
    }

    fn window(length_secs: u64, budget_bytes: u64) -> Window {
        Window::new(Duration::from_secs(length_secs), budget_bytes)
    }

    /// Without a budget, nothing is removed before the window has passed, then one sample after the other. A window
    /// below the minimum is raised to the minimum.
    #[test]
    fn old_history_is_removed() {
        let mut window = window(10, u64::MAX);
        let mut first = None;
        for n in 0..20 {
            let floors = window.take_sample(n * STEP, Revision::new(n), &Written::default());
            assert_eq!(floors.by_cluster, BTreeMap::new());
            if first.is_none() && floors.all.is_some() {
                first = Some((n * STEP, floors.all));
            }
        }

        assert_eq!(first, Some((75_000, Some(Revision::new(0)))));
    }

    #[test]
    fn a_cluster_that_is_short_of_room_keeps_the_shortest_window() {
        let mut window = window(600, u64::MAX);
        for n in 0..20 {
            let mut floors = window.take_sample(n * STEP, Revision::new(n), &wrote("full", 1));
            window.shorten(n * STEP, vec!["full".to_owned()], &mut floors);
            let floor = n.checked_sub(15).map(|floor| ("full".to_owned(), Revision::new(floor)));
            assert_eq!(floors, Floors { all: None, by_cluster: floor.into_iter().collect() }, "at {n}");
        }
    }

    #[test]
    fn a_cluster_that_becomes_short_of_room_loses_its_history_by_halves() {
        let mut window = window(3_600, u64::MAX);
        for n in 0..31 {
            window.take_sample(n * STEP, Revision::new(n), &wrote("full", 1));
        }

        let floors = [(); 6].map(|()| {
            let mut floors = Floors::default();
            window.shorten(30 * STEP, vec!["full".to_owned()], &mut floors);
            floors.by_cluster["full"].get()
        });
        assert_eq!(floors, [7, 11, 13, 14, 15, 15]);
    }

    /// Over the budget, the cluster that holds more than its share loses its oldest history and no other does. History
    /// younger than the shortest window stays, however large it is.
    #[test]
    fn over_budget_the_largest_cluster_loses_history() {
        let mut window = window(600, 1_000);
        for n in 0..15 {
            let written = if n == 3 { wrote("small", 400) } else { wrote("large", 100) };
            let floors = window.take_sample(n * STEP, Revision::new(n), &written);
            assert_eq!(floors, Floors::default(), "too young at {n}");
        }

        // 1,400 bytes of the large cluster and 400 of the small one; a share is 500. Only the first sample is old
        // enough.
        let floors = window.take_sample(15 * STEP, Revision::new(15), &Written::default());
        assert_eq!(floors.by_cluster, BTreeMap::from([("large".to_owned(), Revision::new(0))]));

        let again = window.take_sample(15 * STEP + 1, Revision::new(15), &Written::default());
        assert_eq!(again, Floors::default(), "nothing is removed twice");

        let floors = window.take_sample(40 * STEP, Revision::new(40), &Written::default());
        assert_eq!(floors.by_cluster.get("large"), Some(&Revision::new(9)), "down to its share");
        assert!(!floors.by_cluster.contains_key("small"));
    }
}
