//! [`Housekeeping`]: the leader's cleanup of the state. Each step is a bounded command in the log, proposed only when
//! there is work.
//!
//! The leader *expires* keys whose time is up, and *compacts* history by removing old versions of objects. A *dropped*
//! (deleted) cluster has a *mark*, a row that says that the cluster is gone. The leader *sweeps* such a cluster by
//! removing its other rows, and finally *forgets* it by removing the mark.
//!
//! A cluster's *floor* is the revision up to which its history has been compacted. The *window* is the time for which
//! history is kept. *Cluster time* is the clock that leaders stamp on log entries, by which keys expire.
//!
//! A *row* is one key with its value in the database that stores the state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::Instant as _;
use openraft::type_config::TypeConfigExt;
use quilt_proto::state::{Compact, Expire, ForgetClusters, Sweep};
use quilt_proto::{KeyPrefix, Revision, command};
use quilt_state::limits::{COMPACT_ROWS_MAX, EXPIRE_KEYS_MAX, FORGET_CLUSTERS_MAX};
use quilt_state::{Family, Feature, Horizon, Step, Store, StoreError, SweepCursors, row};

use crate::base::duration::millis;
use crate::base::host::{until_next_check, watch};
use crate::base::leader_id::LeaderId;
use crate::base::types::TypeConfig;
use crate::disk::space::Space;
use crate::election::leadership::Leadership;
use crate::request::proposer::Proposer;
use crate::state::applied::Applied;
use crate::state::clock::Clock;
use crate::state::history::{Floors, SAMPLE_EVERY_MS, Window, Written};

/// How often to check for work.
const TICK: Duration = Duration::from_secs(1);
/// How long history is kept while a voter's disk is nearly full, so that deletions make room.
const WINDOW_ON_FULL_DISK: Duration = Duration::from_secs(600);
/// Time limit for one command to be applied; the next round retries.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// The approximate limit of the object bytes that one command reads. The writes of all tenants wait for the command.
const COMMAND_BYTES_MAX: usize = 1 << 20;
/// The mark of a dropped cluster stays for one to two periods of this length, in which caches can find out that the
/// cluster is gone.
const FORGET_EVERY_MS: u64 = 30_000;

pub(crate) struct Housekeeping {
    pub(crate) applied: Arc<Applied>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) leadership: watch::Receiver<Leadership>,
    pub(crate) space: Space,
    /// How long history is kept.
    pub(crate) window: Duration,
    /// How many bytes of history are kept.
    pub(crate) budget_bytes: u64,
    pub(crate) written: Arc<Written>,
}

impl Housekeeping {
    /// Works whenever this replica leads, until the replica stops.
    pub(crate) async fn run(mut self) {
        let mut window = Window::new(self.window, self.budget_bytes);
        let mut marks = AgingMarks::default();
        // The window is measured by this process's own clock: cluster time may jump when a new leader first stamps it,
        // which would shorten the window for a watch that lags.
        let began = TypeConfig::now();
        let uptime_ms = || millis(TypeConfig::now().saturating_duration_since(began));

        loop {
            let elected = async { self.leadership.wait_for(|now| now.held().is_some()).await.map(|now| now.held()) };
            match TypeConfig::timeout(Duration::from_millis(SAMPLE_EVERY_MS), elected).await {
                Ok(Ok(Some(leader))) => self.lead(leader, &mut window, &mut marks, uptime_ms).await,
                Ok(Err(_)) => return,
                // A follower only samples which revision is current at which time. The leader uses such samples to
                // remove the history that is older than the window.
                Ok(Ok(None)) | Err(_) => {
                    drop(window.take_sample(uptime_ms(), self.applied.mark().revision, &self.written));
                }
            }
        }
    }

    fn leads(&self, leader: LeaderId) -> bool {
        self.leadership.borrow().held() == Some(leader)
    }

    async fn lead(&self, leader: LeaderId, window: &mut Window, marks: &mut AgingMarks, uptime_ms: impl Fn() -> u64) {
        let mut expired = ExpiredKeys::default();
        let mut swept = SweepCursors::default();
        while self.leads(leader) {
            let now_ms = uptime_ms();
            let mut floors = window.take_sample(now_ms, self.applied.mark().revision, &self.written);
            if self.space.is_short() {
                window.expire(now_ms, WINDOW_ON_FULL_DISK, &mut floors);
            }
            window.shorten(now_ms, self.applied.metering().clusters_short_of_room(), &mut floors);

            if let Err(error) = self.round(leader, floors, &mut expired, &mut swept).await {
                // Only log the error: applying entries hits the same error, and stops the replica.
                tracing::error!(%error, "cannot read the state for housekeeping");
            }
            self.forget_clusters(&marks.take_due(&self.applied.horizon(), now_ms)).await;
            TypeConfig::sleep(until_next_check(TICK)).await;
        }
    }

    /// Expires keys, compacts history up to `floors`, and sweeps dropped clusters, while this replica has the
    /// leadership `leader`.
    pub(crate) async fn round(
        &self,
        leader: LeaderId,
        floors: Floors,
        expired: &mut ExpiredKeys,
        swept: &mut SweepCursors,
    ) -> Result<(), StoreError> {
        while self.leads(leader) && expired.any(&*self.applied.state().0, self.clock.now_ms())? {
            let limit = expired.next_limit(&*self.applied.state().0, self.clock.now_ms())?;
            if !self.command(command::Kind::Expire(Expire { limit })).await {
                return Ok(());
            }
        }

        if let Some(floor) = floors.all {
            while self.leads(leader)
                && let (store, horizon) = self.applied.state()
                && let Some(cluster) = find_cluster_to_compact(&*store, &horizon, floor)?
            {
                if !self.compact(cluster, floor).await {
                    return Ok(());
                }
            }
        }

        for (cluster, floor) in floors.by_cluster {
            while self.leads(leader)
                && let before = self.applied.horizon().floor(&cluster)
                && before < floor
            {
                if !self.compact(cluster.clone(), floor).await {
                    return Ok(());
                }
                // Stop if the floor has not risen. That happens if the cluster was dropped after it wrote the history
                // that is to be compacted.
                if self.applied.horizon().floor(&cluster) <= before {
                    break;
                }
            }
        }

        // Sweep for one tick at most, so that a large cluster does not hold up the other work.
        let began = TypeConfig::now();
        while self.leads(leader) && began.elapsed() < TICK {
            let (store, horizon) = self.applied.state();
            let limit = swept.next_limit(&*store, &horizon.dropped, COMMAND_BYTES_MAX)?;
            if limit == 0 || !self.command(command::Kind::Sweep(Sweep { limit })).await {
                break;
            }
        }
        Ok(())
    }

    /// Removes the marks of dropped clusters. The state machine skips the clusters that are not swept yet. These are
    /// proposed again after `FORGET_EVERY_MS`.
    async fn forget_clusters(&self, clusters: &[String]) {
        for part in clusters.chunks(FORGET_CLUSTERS_MAX) {
            if !self.command(command::Kind::ForgetClusters(ForgetClusters { clusters: part.to_vec() })).await {
                return;
            }
        }
    }

    async fn compact(&self, cluster: String, floor: Revision) -> bool {
        let compact = Compact { cluster, floor: floor.get(), limit: COMPACT_ROWS_MAX };
        self.command(command::Kind::Compact(compact)).await
    }

    /// Proposes a command, and returns whether it was applied in time.
    async fn command(&self, kind: command::Kind) -> bool {
        match self.proposer.command(kind) {
            Ok(done) => matches!(TypeConfig::timeout(COMMAND_TIMEOUT, done).await, Ok(Ok(true))),
            Err(_) => false,
        }
    }
}

/// Finds the clusters that have been dropped for a whole period of [`FORGET_EVERY_MS`].
#[derive(Default)]
struct AgingMarks {
    /// The dropped clusters at the beginning of the current period.
    dropped: Arc<BTreeSet<String>>,
    period_ends_ms: u64,
}

impl AgingMarks {
    /// Returns the clusters to forget, once in each period.
    fn take_due(&mut self, horizon: &Horizon, now_ms: u64) -> Vec<String> {
        if now_ms < self.period_ends_ms || !Feature::ForgottenClusters.is_active_at(horizon.feature_level) {
            return Vec::new();
        }

        let due = self.dropped.intersection(&horizon.dropped).cloned().collect();
        *self = Self { dropped: Arc::clone(&horizon.dropped), period_ends_ms: now_ms + FORGET_EVERY_MS };
        due
    }
}

/// Finds out whether keys have expired. RocksDB keeps tombstones of expired keys until it compacts, and an iterator has
/// to pass all of them, so each search starts where the last one ended.
#[derive(Default)]
pub(crate) struct ExpiredKeys {
    /// No key expires before this cluster time: the last search found none, and keys written later expire later.
    none_before_ms: u64,
}

impl ExpiredKeys {
    /// Whether a key expires at `now_ms` or before. Within one leadership `now_ms` never goes back.
    fn any(&mut self, store: &(impl Store + ?Sized), now_ms: u64) -> Result<bool, StoreError> {
        let mut next = None;
        store.scan(Family::Expiry, &row::expiry(self.none_before_ms, &[]), &[0xff; 9], &mut |key, _| {
            next = row::split_expiry(key).map(|(at, _)| at);
            Step::Stop
        })?;

        self.none_before_ms = next.unwrap_or(now_ms).min(now_ms);
        Ok(next.is_some_and(|at| at <= now_ms))
    }

    /// The limit with which the next `Expire` reads about [`COMMAND_BYTES_MAX`] at most.
    fn next_limit(&self, store: &(impl Store + ?Sized), now_ms: u64) -> Result<u32, StoreError> {
        let from = row::expiry(self.none_before_ms, &[]);
        let to = row::expiry(now_ms.saturating_add(1), &[]);
        let mut due = Vec::new();
        store.scan(Family::Expiry, &from, &to, &mut |key, _| {
            if let Some((_, key)) = row::split_expiry(key) {
                due.push(row::newest_version(key));
            }
            if due.len() < EXPIRE_KEYS_MAX as usize { Step::Next } else { Step::Stop }
        })?;

        let mut keys = 0;
        let mut bytes = 0;
        store.first_version(&due, &mut |_, value| {
            keys += 1;
            bytes += value.len();
            if bytes < COMMAND_BYTES_MAX { Step::Next } else { Step::Stop }
        })?;

        Ok(keys.max(1))
    }
}

/// Finds a cluster with history at or below `floor` that has not been compacted yet. Skips compacted ranges, since an
/// iterator would have to pass all their tombstones.
fn find_cluster_to_compact(
    store: &(impl Store + ?Sized),
    horizon: &Horizon,
    floor: Revision,
) -> Result<Option<String>, StoreError> {
    let mut found = None;
    let mut search = |from: &[u8], to: &[u8]| {
        store.scan(Family::Changes, from, to, &mut |key, _| {
            let Some((cluster, revision)) = row::split_change(key) else { return Step::Stop };
            let Ok(cluster) = std::str::from_utf8(cluster) else { return Step::Stop };
            if revision <= floor && horizon.floor(cluster) < floor && !horizon.dropped.contains(cluster) {
                found = Some(cluster.to_owned());
                return Step::Stop;
            }
            KeyPrefix::cluster(cluster).map_or(Step::Stop, |prefix| Step::Seek(prefix.end().to_vec()))
        })?;
        Ok(found.take())
    };

    let mut start = Vec::new();
    for (cluster, compacted) in horizon.floors.iter() {
        let Ok(prefix) = KeyPrefix::cluster(cluster) else { continue };
        // Search the clusters without a floor that sort before this cluster, then this cluster above its floor.
        let ranges = [
            (start, row::change(cluster, Revision::ZERO)),
            (row::change(cluster, Revision::new(compacted + 1)).to_vec(), prefix.end().to_vec().into()),
        ];
        for (from, to) in ranges {
            if let Some(cluster) = search(&from, &to)? {
                return Ok(Some(cluster));
            }
        }
        start = prefix.end().to_vec();
    }

    search(&start, &[0xff; 9])
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use quilt_state::{Batch, MemoryStore};

    use super::*;

    /// A store with nothing but these rows of one family.
    fn store(family: Family, keys: impl IntoIterator<Item = Bytes>) -> MemoryStore {
        let store = MemoryStore::default();
        let mut batch = Batch { writes: Vec::new() };
        keys.into_iter().for_each(|key| batch.put(family, key, Bytes::new()));
        store.write(&batch).expect("memory accepts it");
        store
    }

    /// An expired key is found at its time and not before, however often the search ran, including keys written in
    /// between.
    #[test]
    fn expired_keys_are_found() {
        let mut expired = ExpiredKeys::default();
        let keys = |times: &[u64]| times.iter().map(|at| row::expiry(*at, b"key")).collect::<Vec<_>>();
        assert!(!expired.any(&store(Family::Expiry, []), 10).expect("read"));

        let rows = store(Family::Expiry, keys(&[20, 30]));
        for (now_ms, any) in [(10, false), (19, false), (20, true), (20, true), (35, true)] {
            assert_eq!(expired.any(&rows, now_ms).expect("read"), any, "at {now_ms}");
        }

        let rows = store(Family::Expiry, keys(&[36, 50]));
        for (now_ms, any) in [(35, false), (36, true)] {
            assert_eq!(expired.any(&rows, now_ms).expect("read"), any, "at {now_ms}");
        }
    }

    /// One `Sweep` or `Expire` command covers many small objects, or a few large ones.
    #[test]
    fn commands_are_limited_by_bytes() {
        for (objects, bytes, sweep, expire) in
            [(0, 1, 0, 1), (30, 100, 30, 30), (6_000, 100, 5_000, 1_000), (30, COMMAND_BYTES_MAX / 4, 4, 4)]
        {
            let store = MemoryStore::default();
            let mut batch = Batch { writes: Vec::new() };
            for name in 0..objects {
                let key = quilt_proto::Key::new("c", "", "events", "n", &format!("e{name}")).expect("valid");
                batch.put(Family::Versions, row::version(key.bytes(), Revision::new(1)), vec![0_u8; bytes]);
                batch.put(Family::Expiry, row::expiry(20, key.bytes()), Bytes::new());
            }
            batch.put(Family::Meta, row::dropped("c"), Bytes::new());
            store.write(&batch).expect("memory accepts it");

            let limit = SweepCursors::default().next_limit(&store, &["c".to_owned()].into(), COMMAND_BYTES_MAX);
            assert_eq!(limit.expect("read"), sweep, "{objects} of {bytes} bytes");
            assert_eq!(
                ExpiredKeys::default().next_limit(&store, 20).expect("read"),
                expire,
                "{objects} of {bytes} bytes"
            );
        }
    }

    /// Finds every cluster with history at or below the floor, whichever of its neighbours are compacted, and none that
    /// has no such history, is already compacted, or is deleted.
    #[test]
    fn clusters_to_compact_are_found() {
        let clusters = ["a", "a-b", "b", "c"];
        // For each cluster: its floor, or none, and its first change, or none.
        let states = [
            (None, None),
            (None, Some(3)),
            (None, Some(9)),
            (Some(2), Some(3)),
            (Some(5), Some(6)),
            (Some(2), Some(9)),
        ];
        for case in 0..states.len().pow(4) {
            let state = |at: usize| states[case / states.len().pow(u32::try_from(at).expect("small")) % states.len()];
            let rows = (0..4).filter_map(|at| Some(row::change(clusters[at], Revision::new(state(at).1?))));
            let store = store(Family::Changes, rows);
            let mut floors: BTreeMap<String, u64> =
                (0..4).filter_map(|at| Some((clusters[at].to_owned(), state(at).0?))).collect();

            let mut found = Vec::new();
            loop {
                let horizon = Horizon { floors: Arc::new(floors.clone()), ..Horizon::default() };
                let Some(cluster) = find_cluster_to_compact(&store, &horizon, Revision::new(5)).expect("read") else {
                    break;
                };
                floors.insert(cluster.clone(), 5);
                found.push(cluster);
            }

            let due =
                |at: &usize| state(*at).1.is_some_and(|first| first <= 5) && state(*at).0.is_none_or(|floor| floor < 5);
            let expected: Vec<&str> = (0..4).filter(due).map(|at| clusters[at]).collect();
            assert_eq!(found, expected, "case {case}");
        }
    }

    #[test]
    fn marks_are_due_after_a_whole_period_from_level_4() {
        for (feature_level, due) in [(3, vec![]), (4, vec!["old"])] {
            let mut marks = AgingMarks::default();
            let mut horizon = Horizon { feature_level, dropped: Arc::new(["old".into()].into()), ..Horizon::default() };
            assert!(marks.take_due(&horizon, 0).is_empty());

            Arc::make_mut(&mut horizon.dropped).insert("new".into());
            assert!(marks.take_due(&horizon, FORGET_EVERY_MS - 1).is_empty());
            assert_eq!(marks.take_due(&horizon, FORGET_EVERY_MS), due);
        }
    }
}
