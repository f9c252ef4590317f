//! [`ClusterMemory`]: keeps the caches of the controllers and the scheduler (the *runners*) within the memory of the
//! process.
//!
//! The memory that the process really uses decides *when* to act, and an estimate of each cache only decides *on which*
//! cluster. First the largest cluster becomes *crowded*: its controllers create nothing more, but still delete. If
//! memory grows further, that cluster is *set aside*: its runners are dropped, and started again after a pause to see
//! whether the cluster fits. A follower sets the cluster aside in the first step already, because a follower's caches
//! serve no client.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use quilt_proto::Record;

use crate::base::host::watch;
use crate::base::types::TypeConfig;
use crate::election::loading::Loading;

type Instant = openraft::alias::InstantOf<TypeConfig>;

/// From this percentage of the process's memory limit on, the controllers of the largest cluster create nothing.
const CROWDED_PERCENT: u64 = 70;
/// From this percentage of the limit on, the largest cluster is set aside.
const FULL_PERCENT: u64 = 85;
/// Freed memory stays in the process for a while, and is used again. So after a cluster was set aside, no further
/// cluster is restricted until the process has grown by this percentage of the limit, or uses more than
/// [`ALWAYS_PERCENT`].
const GROWTH_PERCENT: u64 = 2;
const ALWAYS_PERCENT: u64 = 93;
/// If all caches together are estimated at less than this percentage of the limit, they are not the cause of a memory
/// shortage, and no cluster is restricted.
const CACHES_PERCENT_MIN: u64 = 12;
/// Memory is measured whenever the estimate of a cache has changed by this much.
const CHECK_BYTES: u64 = 256 << 10;
/// A cluster stays set aside for this many times as long as its last attempt to load took, but between `PAUSE_MIN` and
/// `PAUSE_MAX`.
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MIN: Duration = Duration::from_secs(20);
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// The memory of one replica, shared by its controllers and its scheduler.
pub struct ClusterMemory {
    limit_bytes: u64,
    used_bytes: Box<dyn Fn() -> Option<u64> + Send + Sync>,
    caches: Mutex<Caches>,
    /// The sum of all estimates, including the changes that are too small to be reported to `caches`.
    estimated_bytes: AtomicU64,
    set_aside: watch::Sender<()>,
    /// The number of runners that exist, by their kind (controllers or scheduler).
    pub(crate) runners: Family<[(&'static str, &'static str); 1], Gauge>,
    loading: Loading,
}

#[derive(Default)]
struct Caches {
    /// The estimated bytes of each cluster that has any.
    sizes: BTreeMap<String, u64>,
    /// When each cluster that was set aside is tried again. A cluster stays in this map until it has been loaded.
    aside: BTreeMap<String, Instant>,
    /// The cluster whose controllers create nothing.
    crowded: Option<String>,
    /// The least memory that the process has used since a cluster was last set aside.
    least_bytes: u64,
    is_leading: bool,
}

impl ClusterMemory {
    /// Creates the memory accounting for a process with this limit. `used_bytes` measures the process.
    #[must_use]
    pub fn new(limit_bytes: u64, used_bytes: impl Fn() -> Option<u64> + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            limit_bytes,
            used_bytes: Box::new(used_bytes),
            caches: Mutex::default(),
            estimated_bytes: AtomicU64::new(0),
            set_aside: watch::Sender::new(()),
            runners: Family::default(),
            loading: Loading::default(),
        })
    }

    /// Creates a memory accounting that never sets a cluster aside.
    #[must_use]
    pub fn unlimited() -> Arc<Self> {
        Self::new(u64::MAX, || None)
    }

    /// Says whether the runners that share this memory are still loading their indexes after the start.
    #[must_use]
    pub const fn loading(&self) -> &Loading {
        &self.loading
    }

    const fn share(&self, percent: u64) -> u64 {
        self.limit_bytes / 100 * percent
    }

    /// Measures the memory of the process, and decides whether the largest cluster becomes crowded or is set aside.
    fn check(&self, now: Instant) {
        let Some(used) = (self.used_bytes)() else { return };
        let mut caches = self.caches.lock();

        // The runners of a cluster that was just set aside may still be adding to their caches. Until these runners
        // have stopped, do not count growth, so that no other cluster is blamed for that growth.
        let is_stopping = caches.aside.iter().any(|(cluster, at)| now < *at && caches.sizes.contains_key(cluster));
        caches.least_bytes = if is_stopping { used } else { caches.least_bytes.min(used) };

        let has_grown = used > (caches.least_bytes + self.share(GROWTH_PERCENT)).min(self.share(ALWAYS_PERCENT));
        let is_crowded = has_grown && !is_stopping && used > self.share(CROWDED_PERCENT);
        let largest = if is_crowded { caches.largest(self.share(CACHES_PERCENT_MIN), now) } else { None };

        match largest {
            Some(cluster) if !caches.is_leading => {
                tracing::warn!(
                    cluster,
                    used,
                    limit = self.limit_bytes,
                    "memory is short: this replica drops the indexes of a cluster, and has to load them if it is elected"
                );
                caches.aside.insert(cluster, now + PAUSE_MAX);
                caches.least_bytes = used;
                drop(caches);
                self.set_aside.send_replace(());
            }
            Some(cluster) if used > self.share(FULL_PERCENT) => {
                tracing::error!(
                    cluster,
                    used,
                    limit = self.limit_bytes,
                    "a cluster does not fit into memory: set aside"
                );
                let loading = caches.aside.get(&cluster).map_or(Duration::ZERO, |since| now - *since);
                caches.aside.insert(cluster, now + (loading * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX));
                caches.crowded = None;
                caches.least_bytes = used;
                drop(caches);
                self.set_aside.send_replace(());
            }
            largest => caches.crowded = largest,
        }
    }

    /// Returns one sentence for each cluster that is not served as usual.
    #[must_use]
    pub fn alarms(&self) -> Vec<String> {
        self.check(TypeConfig::now());
        let caches = self.caches.lock();
        let limit = self.limit_bytes >> 20;

        let mut alarms = Vec::new();
        // On a follower, a cluster that is set aside is no alarm.
        if caches.is_leading {
            for cluster in caches.aside.keys() {
                alarms.push(format!(
                    "cluster {cluster} does not fit into {limit} MiB of memory and is set aside: it has no controllers and no \
                     scheduler until objects of it are deleted"
                ));
            }
        }
        if let Some(cluster) = &caches.crowded
            && !caches.aside.contains_key(cluster)
        {
            alarms.push(format!(
                "cluster {cluster} nearly fills {limit} MiB of memory: its controllers create no objects"
            ));
        }

        alarms
    }

    /// The estimated size of the caches of all runners.
    #[must_use]
    pub fn estimated_bytes(&self) -> u64 {
        self.estimated_bytes.load(Ordering::Relaxed)
    }

    pub fn register_metrics(&self, registry: &mut Registry) {
        let (aside, crowded) = {
            let caches = self.caches.lock();
            let aside = if caches.is_leading { caches.aside.len() } else { 0 };
            (aside, usize::from(caches.crowded.is_some()))
        };

        let help = "Clusters without controllers and scheduler because they do not fit into the leader's memory";
        registry.register("quiltd_clusters_set_aside", help, ConstGauge::new(aside));
        let help = "Clusters whose controllers create no objects because the leader's memory is nearly full";
        registry.register("quiltd_clusters_near_memory_limit", help, ConstGauge::new(crowded));
        registry.register(
            "quiltd_clusters_indexed",
            "Clusters whose index this replica keeps in memory",
            self.runners.clone(),
        );
        let help = "Whether this replica is still loading its indexes after its start";
        registry.register("quiltd_indexes_loading", help, ConstGauge::new(u64::from(self.loading.is_loading())));
    }

    /// Whether the cluster must have no runners now.
    pub(crate) fn is_aside(&self, cluster: &str, now: Instant) -> bool {
        self.caches.lock().aside.get(cluster).is_some_and(|until| now < *until)
    }

    /// The earliest time at which a cluster that is set aside at `now` is tried again.
    pub(crate) fn next_retry(&self, now: Instant) -> Option<Instant> {
        self.caches.lock().aside.values().copied().filter(|until| now < *until).min()
    }

    /// Returns a channel that signals whenever a cluster is set aside, and when all clusters that were set aside are
    /// tried again because the role has changed.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.set_aside.subscribe()
    }

    /// Ends the alarm about a cluster that this replica has no reason to serve any more.
    pub(crate) fn forget(&self, cluster: &str) {
        self.caches.lock().aside.remove(cluster);
    }

    /// Records whether this replica leads. A follower sets clusters aside earlier than a leader, so all clusters that
    /// are set aside are tried again when the role changes.
    pub(crate) fn set_leading(&self, is_leading: bool) {
        let mut caches = self.caches.lock();
        if caches.is_leading != is_leading {
            caches.is_leading = is_leading;
            caches.crowded = None;
            caches.least_bytes = 0;
            let retried = std::mem::take(&mut caches.aside);
            drop(caches);
            self.set_aside.send_if_modified(|()| !retried.is_empty());
        }
    }
}

impl Caches {
    /// The largest cluster with runners, except that a cluster that is being tried again is chosen before any other.
    /// `None` if the caches of all clusters with runners together are smaller than `total_min`.
    fn largest(&self, total_min: u64, now: Instant) -> Option<String> {
        let running = || self.sizes.iter().filter(|(cluster, _)| self.aside.get(*cluster).is_none_or(|at| *at <= now));
        if running().map(|(_, size)| size).sum::<u64>() < total_min {
            return None;
        }

        let (cluster, _) = running().max_by_key(|(cluster, size)| (self.aside.contains_key(*cluster), **size))?;
        Some(cluster.clone())
    }
}

/// The estimated size of one runner's cache. It counts until it is dropped.
pub struct CacheSize {
    memory: Arc<ClusterMemory>,
    cluster: String,
    bytes: u64,
    /// The size that was last reported to [`ClusterMemory`].
    reported: u64,
}

impl CacheSize {
    pub(crate) fn new(memory: &Arc<ClusterMemory>, cluster: &str) -> Self {
        Self { memory: Arc::clone(memory), cluster: cluster.to_owned(), bytes: 0, reported: 0 }
    }

    /// Records that the cache has `after` in place of `before`.
    pub fn replace(&mut self, before: Option<&Record>, after: Option<&Record>) {
        self.set_bytes((self.bytes + after.map_or(0, estimate)).saturating_sub(before.map_or(0, estimate)));
        if self.bytes.abs_diff(self.reported) >= CHECK_BYTES {
            self.report();
            self.memory.check(TypeConfig::now());
        }
    }

    /// Records that the cache is empty.
    pub fn clear(&mut self) {
        self.set_bytes(0);
        self.report();
    }

    /// Records that the whole cluster is in the cache. If the cluster was being tried again, it fits.
    pub fn note_loaded(&self) {
        if self.memory.is_aside(&self.cluster, TypeConfig::now()) {
            return;
        }

        let was_aside = self.memory.caches.lock().aside.remove(&self.cluster).is_some();
        if was_aside {
            tracing::warn!(cluster = self.cluster, "a cluster that was set aside fits into memory again");
        }
    }

    /// Why the runner must not create objects now, if so.
    #[must_use]
    pub fn refuse_growth(&self) -> Option<String> {
        self.memory.check(TypeConfig::now());
        let is_crowded = self.memory.caches.lock().crowded.as_ref() == Some(&self.cluster);
        let why =
            "the cluster nearly fills the memory of the control plane: delete objects, or ask the operator for more";
        is_crowded.then(|| why.to_owned())
    }

    fn set_bytes(&mut self, bytes: u64) {
        // If the cache has shrunk, the difference wraps around. So does `fetch_add`, which therefore lowers the sum.
        self.memory.estimated_bytes.fetch_add(bytes.wrapping_sub(self.bytes), Ordering::Relaxed);
        self.bytes = bytes;
    }

    fn report(&mut self) {
        let mut caches = self.memory.caches.lock();
        let others = caches.sizes.remove(&self.cluster).unwrap_or(0) - self.reported;
        if others + self.bytes > 0 {
            caches.sizes.insert(self.cluster.clone(), others + self.bytes);
        }
        drop(caches);
        self.reported = self.bytes;
    }
}

impl Drop for CacheSize {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Estimates the memory for a cached object, within a factor of a few. Many short strings, such as labels, cost far
/// more than their bytes. Long strings are mostly not cached.
fn estimate(record: &Record) -> u64 {
    let quotes = memchr::memchr_iter(b'"', &record.value).count() as u64;
    512 + 24 * quotes + record.value.len() as u64 / 4
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Creates the accounting of a leader with a limit of 100 MiB. Also returns the number of MiB that the process
    /// seems to use, for the test to set.
    fn memory() -> (Arc<ClusterMemory>, Arc<AtomicU64>) {
        let used = Arc::new(AtomicU64::new(0));
        let measured = Arc::clone(&used);
        let memory = ClusterMemory::new(100 * MIB, move || Some(measured.load(Ordering::Relaxed) * MIB));
        memory.set_leading(true);
        (memory, used)
    }

    #[test]
    fn the_estimate_has_small_caches_until_they_are_dropped() {
        let memory = ClusterMemory::unlimited();
        let mut size = CacheSize::new(&memory, "small");

        size.replace(None, Some(&Record::default()));
        assert_eq!(memory.estimated_bytes(), 512);

        drop(size);
        assert_eq!(memory.estimated_bytes(), 0);
    }

    fn cache(memory: &Arc<ClusterMemory>, cluster: &str, mib: usize) -> CacheSize {
        let mut size = CacheSize::new(memory, cluster);
        size.replace(None, Some(&Record { value: vec![b'x'; mib << 22].into(), ..Record::default() }));
        size
    }

    /// Only the largest cluster becomes crowded, and is then set aside. The memory that the process keeps after freeing
    /// that cluster's caches harms no other cluster. When the cluster is tried again, it is set aside before a larger
    /// one.
    #[tokio::test]
    async fn the_largest_cluster_gives_way() {
        let (memory, used) = memory();
        let large = cache(&memory, "large", 15);
        let other = cache(&memory, "other", 13);
        let refused = || [&large, &other].map(|cache| cache.refuse_growth().is_some());

        used.store(69, Ordering::Relaxed);
        assert_eq!(refused(), [false, false]);
        assert_eq!(memory.alarms().len(), 0);

        used.store(71, Ordering::Relaxed);
        assert_eq!(refused(), [true, false]);
        assert_eq!(
            memory.alarms(),
            ["cluster large nearly fills 100 MiB of memory: its controllers create no objects"]
        );

        used.store(86, Ordering::Relaxed);
        assert!(memory.alarms()[0].starts_with("cluster large does not fit into 100 MiB"));
        large.note_loaded();
        drop(large);
        let now = TypeConfig::now();
        assert!(other.refuse_growth().is_none());
        assert!(memory.is_aside("large", now));
        assert!(!memory.is_aside("other", now));

        let retry = memory.next_retry(now).expect("it is tried again");
        used.store(40, Ordering::Relaxed);
        let _loading = cache(&memory, "large", 1);
        used.store(86, Ordering::Relaxed);
        let found = retry + Duration::from_secs(5);
        memory.check(found);
        assert_eq!(memory.next_retry(found), Some(found + Duration::from_secs(50)));
        assert!(!memory.is_aside("other", found));
    }

    /// A follower drops the caches that a leader would keep, raises no alarm for that, and loads the caches again when
    /// it is elected.
    #[tokio::test]
    async fn a_follower_gives_way_earlier() {
        let (memory, used) = memory();
        memory.set_leading(false);
        let _large = cache(&memory, "large", 15);

        used.store(71, Ordering::Relaxed);
        assert!(memory.alarms().is_empty());
        assert!(memory.is_aside("large", TypeConfig::now()));

        memory.set_leading(true);
        assert!(memory.alarms()[0].contains("nearly fills"));
        assert!(!memory.is_aside("large", TypeConfig::now()));
    }

    /// Small clusters are neither crowded nor set aside when something other than the caches has taken the memory.
    #[tokio::test]
    async fn small_clusters_are_not_the_cause() {
        let (memory, used) = memory();
        let small = cache(&memory, "small", 5);

        used.store(99, Ordering::Relaxed);
        assert_eq!(small.refuse_growth(), None);
        assert_eq!(memory.alarms(), Vec::<String>::new());
    }
}
