//! Opens the two RocksDB databases of a replica: the Raft log, and the *state* that results from applying the log. All
//! RocksDB options are set here, each with its reason.

use std::path::Path;

use quilt_state::Family;
use quilt_state::store::stem;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamily, ColumnFamilyDescriptor, DB, DBCompressionType,
    DBRecoveryMode, Env, LogLevel, LruCacheOptions, Options, SliceTransform,
};
use rustix::fs::{Mode, OFlags};

use crate::family::access;

/// Memory budgets of the storage. All other memory is small in comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Memory {
    /// Log entries that are not in a table yet.
    pub log_memtable_bytes: usize,
    /// Latest log entries, kept decoded for replication and apply.
    pub log_tail_bytes: usize,
    /// Rows of the state that are not in a table yet.
    pub state_memtable_bytes: usize,
    /// Cached blocks of the state.
    pub block_cache_bytes: usize,
}

impl Default for Memory {
    fn default() -> Self {
        Self {
            log_memtable_bytes: 12 << 20,
            log_tail_bytes: 4 << 20,
            state_memtable_bytes: 48 << 20,
            block_cache_bytes: 40 << 20,
        }
    }
}

impl Memory {
    /// Returns the default budgets, with memtables of 84 to 116 % of the default size, depending on the replica's id.
    /// All replicas get the same writes, so with equal memtables they would flush and compact at the same time, and no
    /// majority would be fast meanwhile.
    pub(crate) fn for_replica(replica: u64) -> Self {
        let percent = 84 + 8 * usize::try_from(replica % 5).unwrap_or(0);
        let usual = Self::default();
        Self {
            log_memtable_bytes: usual.log_memtable_bytes / 100 * percent,
            state_memtable_bytes: usual.state_memtable_bytes / 100 * percent,
            ..usual
        }
    }
}

/// Open files of each database: well below the usual limit of 1,024 for a process.
const OPEN_FILES_MAX: i32 = 256;

/// Size of a file of RocksDB's diagnostic log, of which two are kept.
const DIAGNOSTIC_BYTES_MAX: usize = 1 << 20;

/// The size at which RocksDB begins a new manifest.
///
/// RocksDB appends to its manifest at every flush and compaction, and by default begins a new one only at 1 GiB.
/// Opening the database reads the whole manifest into memory, and each snapshot copies it. RocksDB raises this limit if
/// the live tables alone need more.
const MANIFEST_BYTES_MAX: usize = 1 << 20;

/// Size of a table. Snapshots are sent table by table, and a table that the receiver already has is not sent again.
const FILE_BYTES: u64 = 64 << 20;

/// How many level-0 tables of the log may wait for compaction before RocksDB holds back writes to the log. Both
/// databases share one compaction thread with the lowest priority, which the state can occupy for minutes on a busy
/// host. RocksDB's default would stop the log at 36 tables, and the replica would exit as if its disk had stalled.
/// There is a limit because a read opens all these tables.
const LOG_LEVEL_ZERO_TABLES_MAX: i32 = 500;

/// Column family of the *marks*, all rows of the log that are not entries: vote, committed entry, purged position, and
/// the record of entries that were lost through damage.
///
/// They are kept apart so that keys only increase in the family of entries. Its tables then never overlap, and
/// compaction moves them instead of rewriting the log.
pub(crate) const MARKS: &str = "marks";

/// Returns the column family [`MARKS`] of the log.
pub(crate) fn marks(log: &DB) -> Result<&ColumnFamily, String> {
    log.cf_handle(MARKS).ok_or_else(|| format!("the log has no family {MARKS:?}"))
}

/// Opens the database of the Raft log.
pub(crate) fn open_log(dir: &Path, memory: &Memory) -> Result<DB, rocksdb::Error> {
    let mut options = base_options();
    // Families are created only with the database. If one is missing later, the log is damaged and its vote may be
    // lost.
    let is_new = !dir.join("CURRENT").exists();
    options.create_if_missing(is_new);
    options.create_missing_column_families(is_new);

    // Flush the marks together with the entries: otherwise their few bytes would keep old write-ahead logs forever.
    options.set_atomic_flush(true);
    // A crash can leave an incomplete last record, which is dropped. A damaged record that is followed by others is
    // corruption, and the log does not open.
    options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);

    options.set_use_direct_io_for_flush_and_compaction(supports_direct_io(dir));
    DB::open_cf_descriptors(&options, dir, log_families(memory))
}

fn log_families(memory: &Memory) -> [ColumnFamilyDescriptor; 2] {
    let mut entries = base_options();
    entries.set_block_based_table_factory(&blocks(16 << 10, None));
    // Two memtables share the budget: one is filled while the other is flushed.
    entries.set_write_buffer_size(memory.log_memtable_bytes / 2);
    entries.set_max_write_buffer_number(2);
    entries.set_target_file_size_base(FILE_BYTES);
    entries.set_max_bytes_for_level_base(4 * FILE_BYTES);

    let mut marks = base_options();
    // Limit this memtable too, although it stays nearly empty: RocksDB preallocates as much disk space for each
    // write-ahead log as the largest memtable may hold.
    marks.set_write_buffer_size(memory.log_memtable_bytes / 2);

    for family in [&mut entries, &mut marks] {
        family.set_level_zero_slowdown_writes_trigger(LOG_LEVEL_ZERO_TABLES_MAX);
        family.set_level_zero_stop_writes_trigger(LOG_LEVEL_ZERO_TABLES_MAX);
    }

    [
        ColumnFamilyDescriptor::new(rocksdb::DEFAULT_COLUMN_FAMILY_NAME, entries),
        ColumnFamilyDescriptor::new(MARKS, marks),
    ]
}

/// The block cache of the state. It is reused when a snapshot replaces the database.
pub(crate) fn block_cache(memory: &Memory) -> Cache {
    let mut options = LruCacheOptions::default();
    options.set_capacity(memory.block_cache_bytes);
    // Use few, large shards, because a block that is larger than a shard is never cached. Tables that earlier quiltd
    // releases wrote have their whole index in one block.
    options.set_num_shard_bits(3);
    Cache::new_lru_cache_opts(&options)
}

/// Whether a database has to exist when it is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    /// Creates the database if it is missing.
    Create,
    /// Fails if the database is missing.
    Required,
}

/// Opens a database of the state. It needs no write-ahead log, because the Raft log serves as one.
pub(crate) fn open_state(dir: &Path, memory: &Memory, cache: &Cache, presence: Presence) -> Result<DB, rocksdb::Error> {
    let mut options = base_options();
    options.create_if_missing(presence == Presence::Create);
    options.create_missing_column_families(presence == Presence::Create);

    // Flush all families together: after a crash they must be at the same log entry, and there is no write-ahead log to
    // make up for differences.
    options.set_atomic_flush(true);
    options.set_db_write_buffer_size(memory.state_memtable_bytes);

    // Compactions get the CPU time that requests leave. Flushes, which writes wait for, have a thread of their own.
    Env::new()?.lower_thread_pool_cpu_priority();
    options.set_use_direct_io_for_flush_and_compaction(supports_direct_io(dir));
    DB::open_cf_descriptors(&options, dir, state_families(memory, cache))
}

/// Whether the file system supports direct IO. With it, flushes and compactions do not fill the page cache with dirty
/// pages that a sync of the log would have to wait for. The test file has no name, so nothing is left behind.
fn supports_direct_io(dir: &Path) -> bool {
    let unnamed = OFlags::TMPFILE | OFlags::WRONLY | OFlags::DIRECT;
    // Test the nearest existing ancestor, because the directory of a new database does not exist yet.
    let existing = dir.ancestors().find(|ancestor| ancestor.is_dir());
    existing.is_some_and(|dir| rustix::fs::open(dir, unnamed, Mode::RUSR | Mode::WUSR).is_ok())
}

pub(crate) fn open_state_read_only(dir: &Path, memory: &Memory) -> Result<DB, rocksdb::Error> {
    open_state_read_only_with(dir, memory, &Cache::new_lru_cache(READ_ONLY_CACHE_BYTES))
}

pub(crate) fn open_state_read_only_with(dir: &Path, memory: &Memory, cache: &Cache) -> Result<DB, rocksdb::Error> {
    DB::open_cf_descriptors_read_only(&base_options(), dir, state_families(memory, cache), false)
}

pub(crate) fn open_log_read_only(dir: &Path) -> Result<DB, rocksdb::Error> {
    DB::open_cf_descriptors_read_only(&base_options(), dir, log_families(&Memory::default()), false)
}

/// The size of the Bloom filters, which gives about one false positive in a hundred lookups.
const FILTER_BITS_PER_KEY: f64 = 10.0;

/// The block cache of a read-only database: enough for reading one row, or for a scan that reads each block once.
const READ_ONLY_CACHE_BYTES: usize = 1 << 20;

fn state_families(memory: &Memory, cache: &Cache) -> Vec<ColumnFamilyDescriptor> {
    let mut state_families = vec![ColumnFamilyDescriptor::new(rocksdb::DEFAULT_COLUMN_FAMILY_NAME, base_options())];
    for family in Family::ALL {
        let mut options = base_options();
        let mut blocks = blocks(access(family).block_bytes(), Some(cache));

        if family == Family::Versions {
            // The versions of a key are in a few tables only. Filters by key let a read skip the other tables.
            options.set_prefix_extractor(SliceTransform::create("quilt.stem", stem, None));
            blocks.set_bloom_filter(FILTER_BITS_PER_KEY, false);
            blocks.set_whole_key_filtering(false);
        }

        options.set_block_based_table_factory(&blocks);
        // The families share the budget of the database, and are always flushed together.
        options.set_write_buffer_size(memory.state_memtable_bytes);
        options.set_max_write_buffer_number(3);
        options.set_target_file_size_base(FILE_BYTES);
        options.set_max_bytes_for_level_base(4 * FILE_BYTES);
        options.set_level_compaction_dynamic_level_bytes(true);
        state_families.push(ColumnFamilyDescriptor::new(family.name(), options));
    }
    state_families
}

/// Returns the options that both databases and all their column families share.
fn base_options() -> Options {
    let mut options = Options::default();
    options.set_paranoid_checks(true);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_max_open_files(OPEN_FILES_MAX);
    options.set_max_background_jobs(2);

    // With small arenas, an idle family takes kilobytes instead of a megabyte.
    options.set_arena_block_size(256 << 10);

    // Without direct IO, write dirty pages to disk in small steps, so that a sync of the log does not wait for a whole
    // table.
    options.set_bytes_per_sync(1 << 20);
    // With direct IO, this is the size of one write to a table. Keep it small, because each step of a sync of the log
    // may wait behind one such write.
    options.set_writable_file_max_buffer_size(128 << 10);
    // Keep the reads of a compaction small too, because a sync of the log also waits behind them. They are 2 MiB each
    // by default.
    options.set_compaction_readahead_size(256 << 10);

    options.set_log_level(LogLevel::Warn);
    options.set_max_log_file_size(DIAGNOSTIC_BYTES_MAX);
    options.set_keep_log_file_num(2);
    options.set_max_manifest_file_size(MANIFEST_BYTES_MAX);

    // The periodic statistics are unused, and writing them would wake an idle process.
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    options
}

fn blocks(block_bytes: usize, cache: Option<&Cache>) -> BlockBasedOptions {
    let mut blocks = BlockBasedOptions::default();
    blocks.set_block_size(block_bytes);
    blocks.set_format_version(5);
    match cache {
        Some(cache) => {
            blocks.set_block_cache(cache);
            blocks.set_cache_index_and_filter_blocks(true);
            blocks.set_pin_l0_filter_and_index_blocks_in_cache(true);
            // The index of a table takes megabytes. If it is partitioned, a cache miss reads one small block of it and
            // not all.
            blocks.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
            blocks.set_partition_filters(true);
        }
        // Entries of the log are mostly read once, and the latest ones are kept decoded anyway.
        None => blocks.disable_cache(),
    }
    blocks
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Sender, channel};
    use std::time::Duration;

    use super::*;
    use crate::statistics::{DatabaseStatistics, WriteStall};

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// The newest options file of a database.
    fn options(dir: &Path) -> String {
        let files = std::fs::read_dir(dir).expect("readable").flatten();
        let newest = files.map(|file| file.path()).filter(|path| path.to_string_lossy().contains("OPTIONS-")).max();
        std::fs::read_to_string(newest.expect("RocksDB writes an options file")).expect("readable")
    }

    /// A lookup reads a few blocks of a table, even if its index does not fit into the cache.
    #[test]
    fn lookups_read_little_of_a_large_table() {
        let dir = tempfile::tempdir().expect("a directory");
        let memory = Memory { block_cache_bytes: 64 << 10, ..Memory::default() };
        let db = open_state(dir.path(), &memory, &block_cache(&memory), Presence::Create).expect("opens");
        let family = db.cf_handle(Family::Sessions.name()).expect("a family");

        // Long keys that do not compress. Each row fills a block, so all are in the index.
        let key = |number: u64| {
            let mix = |at: u64| ((number / 4 + 1) * (at + 1)).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
            (0..64).flat_map(mix).chain(number.to_be_bytes()).collect::<Vec<u8>>()
        };

        for number in 0..1_000 {
            db.put_cf(family, key(number), [0; 8 << 10]).expect("written");
        }
        db.flush_cf(family).expect("flushed");
        // Compact the table out of level 0, because tables of level 0 keep their whole index in memory.
        db.compact_range_cf(family, None::<&[u8]>, None::<&[u8]>);

        rocksdb::perf::set_perf_stats(rocksdb::PerfStatsLevel::EnableCount);
        let mut counters = rocksdb::PerfContext::default();
        counters.reset();
        assert!(db.get_pinned_cf(family, key(500)).expect("readable").is_some());
        let read = counters.metric(rocksdb::PerfMetric::BlockReadByte);
        assert!((1..16 << 10).contains(&read), "{read} bytes");
    }

    /// Keeps the compaction thread busy with another database until the result is dropped.
    fn occupy_compaction_thread(dir: &Path) -> (Sender<()>, DB) {
        let (release, released) = channel();
        let (begin, begun) = channel();
        let mut options = base_options();
        options.create_if_missing(true);
        options.set_compaction_filter("wait", move |_: u32, _: &[u8], _: &[u8]| {
            let _ = begin.send(());
            let _ = released.recv();
            rocksdb::CompactionDecision::Keep
        });
        let db = DB::open(&options, dir).expect("opens");
        // Flush many tables, because the first compactions may only move a table, without calling the filter.
        for _ in 0..12 {
            db.put("key", "value").expect("written");
            db.flush().expect("flushed");
        }
        begun.recv_timeout(TIMEOUT).expect("a compaction begins");
        (release, db)
    }

    /// The log takes writes while a long compaction of the state keeps its own tables waiting.
    #[test]
    fn the_log_does_not_wait_for_compactions() {
        const TABLES: u64 = 40;
        let dir = tempfile::tempdir().expect("a directory");
        let log = open_log(&dir.path().join("log"), &Memory::default()).expect("opens");
        let _occupied = occupy_compaction_thread(&dir.path().join("other"));

        let (finish, finished) = channel();
        std::thread::spawn(move || {
            for name in [rocksdb::DEFAULT_COLUMN_FAMILY_NAME, MARKS] {
                let family = log.cf_handle(name).expect("a family");
                for number in 0..TABLES {
                    log.put_cf(family, number.to_be_bytes(), "row").expect("written");
                    // A flush waits if its table would slow writes down.
                    log.flush_cf(family).expect("flushed");
                }
            }
            let _ = finish.send(log);
        });

        let log = finished.recv_timeout(TIMEOUT).expect("the log does not wait");
        assert_eq!(log.property_int_value("rocksdb.num-files-at-level0"), Ok(Some(TABLES)));
    }

    #[test]
    fn statistics_show_when_waiting_tables_hold_back_writes() {
        let dir = tempfile::tempdir().expect("a directory");
        // Occupy the compaction thread before opening the state. Opening it lowers the priority of that thread, and a
        // busy host may then not run it.
        let _occupied = occupy_compaction_thread(&dir.path().join("other"));
        let memory = Memory::default();
        let db =
            open_state(&dir.path().join("state"), &memory, &block_cache(&memory), Presence::Create).expect("opens");
        let family = db.cf_handle(Family::Sessions.name()).expect("a family");
        let read_statistics = || DatabaseStatistics::read(&db, &Family::ALL.map(Family::name));

        for _ in 0..5 {
            db.put_cf(family, "key", "value").expect("written");
            db.flush_cf(family).expect("flushed");
        }
        let waiting = read_statistics();
        assert_eq!(waiting.stall, WriteStall::None);
        assert_eq!(waiting.waiting_tables, 5);
        assert!(waiting.pending_compaction_bytes > 0);
        assert!(waiting.table_bytes > 0);

        // A manual flush never adds the table that reaches a limit, so the limits are lowered instead.
        db.set_options_cf(family, &[("level0_slowdown_writes_trigger", "5")]).expect("set");
        assert_eq!(read_statistics().stall, WriteStall::Slowed);
        db.set_options_cf(family, &[("level0_stop_writes_trigger", "5")]).expect("set");
        assert_eq!(read_statistics().stall, WriteStall::Stopped);
    }

    #[test]
    fn statistics_count_the_memory_of_a_row_once() {
        const MIB: u64 = 1 << 20;
        let dir = tempfile::tempdir().expect("a directory");
        let memory = Memory::default();
        let db = open_state(dir.path(), &memory, &block_cache(&memory), Presence::Create).expect("opens");
        let family = db.cf_handle(Family::Sessions.name()).expect("a family");
        let read_statistics = || DatabaseStatistics::read(&db, &Family::ALL.map(Family::name));

        db.put_cf(family, "key", vec![0; 1 << 20]).expect("written");
        assert_eq!(read_statistics().memtable_bytes / MIB, 1);

        db.flush_cf(family).expect("flushed");
        db.get_cf(family, "key").expect("readable");
        assert_eq!(read_statistics().block_cache_bytes / MIB, 1);
    }

    #[test]
    fn the_manifest_does_not_grow_with_the_number_of_flushes() {
        let dir = tempfile::tempdir().expect("a directory");
        let log = open_log(dir.path(), &Memory::default()).expect("opens");

        // The manifest has the first and the last key of each table that was ever written: here more than 3 MiB.
        for _ in 0..24 {
            log.put(vec![b'k'; 32 << 10], "value").expect("written");
            log.compact_range(None::<&[u8]>, None::<&[u8]>);
        }

        let name = std::fs::read_to_string(dir.path().join("CURRENT")).expect("readable");
        let bytes = dir.path().join(name.trim()).metadata().expect("it exists").len();
        assert!(bytes < 3 << 19, "{bytes} bytes");
    }

    /// Both databases use direct IO if the file system supports it, and open in any case.
    #[test]
    fn direct_io_is_used_where_supported() {
        let dir = tempfile::tempdir().expect("a directory");
        let log = dir.path().join("log");
        let state = dir.path().join("state");
        let supported = supports_direct_io(&log);
        let memory = Memory::default();

        drop(open_log(&log, &memory).expect("opens"));
        drop(open_state(&state, &memory, &block_cache(&memory), Presence::Create).expect("opens"));

        let option = format!("use_direct_io_for_flush_and_compaction={supported}");
        for dir in [&log, &state] {
            assert!(options(dir).contains(&option), "{} is not set to {option}", dir.display());
        }
        assert!(!supports_direct_io(Path::new("/proc")));
    }
}
