//! [`DatabaseMonitor`] exports the metrics of both RocksDB databases (the Raft log and the state), and raises an alarm
//! when their writes stall.
//!
//! A call into RocksDB may hang with the disk. So one blocking thread takes samples, and scrapes read the last sample.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use quilt_raft::until_next_check;
use quilt_storage::{DatabaseStatistics, RocksLog, RocksStore, WriteStall};

/// The time between samples. A sample that shows a stall counts as one second of stalling.
const INTERVAL: Duration = Duration::from_secs(1);
/// The length of a stall that raises the alarm. An ordinary burst of writes can cause a shorter stall.
const ALARM_AFTER_SECS: u64 = 3;

type ReadValue = fn(&DatabaseStatistics) -> u64;

const GAUGES: [(&str, &str, ReadValue); 6] = [
    ("quiltd_rocksdb_writes_slowed", "Whether RocksDB slows writes down", |it| (it.stall == WriteStall::Slowed).into()),
    ("quiltd_rocksdb_writes_stopped", "Whether RocksDB stops writes", |it| (it.stall == WriteStall::Stopped).into()),
    ("quiltd_rocksdb_waiting_memtables", "Memtables that wait for a flush", |it| it.waiting_memtables),
    ("quiltd_rocksdb_waiting_tables", "Tables that wait for a compaction", |it| it.waiting_tables),
    ("quiltd_rocksdb_pending_compaction_bytes", "What compactions have to rewrite", |it| it.pending_compaction_bytes),
    ("quiltd_rocksdb_table_bytes", "Size of all tables", |it| it.table_bytes),
];

pub(crate) struct DatabaseMonitor(Mutex<Sampled>);

#[derive(Clone, Copy)]
struct Sampled {
    at: Instant,
    log: Database,
    state: Database,
    log_cache_bytes: u64,
}

#[derive(Clone, Copy, Default)]
struct Database {
    name: &'static str,
    statistics: DatabaseStatistics,
    current_stall_secs: u64,
    total_stall_secs: u64,
}

impl Database {
    fn new(name: &'static str) -> Self {
        Self { name, ..Self::default() }
    }

    fn add_sample(&mut self, statistics: DatabaseStatistics) {
        let had_alarm = self.describe_stall().is_some();

        self.statistics = statistics;
        if statistics.stall == WriteStall::None {
            self.current_stall_secs = 0;
        } else {
            self.current_stall_secs += 1;
            self.total_stall_secs += 1;
        }

        match self.describe_stall() {
            Some(alarm) if !had_alarm => tracing::warn!(database = self.name, "{alarm}"),
            None if had_alarm => tracing::info!(database = self.name, "the write stall has ended"),
            _ => {}
        }
    }

    /// Returns the text of the alarm, if a stall has lasted long enough for one.
    fn describe_stall(&self) -> Option<String> {
        if self.current_stall_secs < ALARM_AFTER_SECS {
            return None;
        }

        let DatabaseStatistics { stall, waiting_memtables, waiting_tables, .. } = self.statistics;
        let effect = if stall == WriteStall::Stopped { "has stopped" } else { "slows down" };
        Some(format!(
            "RocksDB {effect} the writes to its {} (waiting memtables: {waiting_memtables}, waiting tables: {waiting_tables})",
            self.name
        ))
    }
}

impl DatabaseMonitor {
    pub(crate) fn new() -> Arc<Self> {
        let log = Database::new("log");
        let state = Database::new("state");
        Arc::new(Self(Mutex::new(Sampled { at: Instant::now(), log, state, log_cache_bytes: 0 })))
    }

    /// Takes samples until it is cancelled.
    pub(crate) async fn run(self: Arc<Self>, log: Arc<RocksLog>, state: RocksStore) {
        let take_sample = move || self.take_sample(&log, &state);
        while tokio::task::spawn_blocking(take_sample.clone()).await.is_ok() {
            tokio::time::sleep(until_next_check(INTERVAL)).await;
        }
    }

    fn take_sample(&self, log: &RocksLog, state: &RocksStore) {
        // This works on a copy, so that the lock is free while RocksDB is called.
        let mut sampled = *self.0.lock();
        sampled.log.add_sample(log.read_statistics());
        sampled.state.add_sample(state.read_statistics());
        sampled.log_cache_bytes = log.cached_bytes();
        sampled.at = Instant::now();
        *self.0.lock() = sampled;
    }

    pub(crate) fn alarms(&self) -> Vec<String> {
        let Sampled { log, state, .. } = *self.0.lock();
        [log, state].iter().filter_map(Database::describe_stall).collect()
    }

    /// Returns the bytes in each cache of the storage, by the name that the metrics give it.
    pub(crate) fn measure_caches(&self) -> [(&'static str, u64); 5] {
        let Sampled { log, state, log_cache_bytes, .. } = *self.0.lock();
        [
            ("log_cache", log_cache_bytes),
            ("log_memtables", log.statistics.memtable_bytes),
            ("state_memtables", state.statistics.memtable_bytes),
            ("block_cache", log.statistics.block_cache_bytes + state.statistics.block_cache_bytes),
            ("table_readers", log.statistics.table_reader_bytes + state.statistics.table_reader_bytes),
        ]
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        let Sampled { at, log, state, .. } = *self.0.lock();

        for (name, help, read_value) in GAUGES {
            let gauges = Family::<_, Gauge<u64, AtomicU64>>::default();
            for database in [log, state] {
                gauges.get_or_create(&[("database", database.name)]).set(read_value(&database.statistics));
            }
            registry.register(name, help, gauges);
        }

        let stalls = Family::<_, Counter>::default();
        for database in [log, state] {
            stalls.get_or_create(&[("database", database.name)]).inc_by(database.total_stall_secs);
        }
        registry.register("quiltd_rocksdb_stall_seconds", "Time in which writes were slowed down or stopped", stalls);

        let age = ConstGauge::new(at.elapsed().as_secs_f64());
        registry.register("quiltd_rocksdb_sample_age_seconds", "Time since RocksDB last reported its values", age);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_stalls(stalls: &[WriteStall]) -> Database {
        let mut database = Database::new("state");
        for stall in stalls {
            database.add_sample(DatabaseStatistics { stall: *stall, waiting_tables: 36, ..Default::default() });
        }
        database
    }

    #[test]
    fn short_stalls_are_counted_without_an_alarm() {
        let database = sample_stalls(&[WriteStall::Stopped, WriteStall::Slowed, WriteStall::None, WriteStall::Stopped]);
        assert_eq!(database.total_stall_secs, 3);
        assert_eq!(database.describe_stall(), None);
    }

    #[test]
    fn a_lasting_stall_is_an_alarm_until_it_ends() {
        let mut database = sample_stalls(&[WriteStall::Slowed, WriteStall::Slowed, WriteStall::Stopped]);
        let expected = "RocksDB has stopped the writes to its state (waiting memtables: 0, waiting tables: 36)";
        assert_eq!(database.describe_stall().as_deref(), Some(expected));

        database.add_sample(DatabaseStatistics::default());
        assert_eq!(database.describe_stall(), None);
    }
}
