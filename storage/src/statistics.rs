//! [`DatabaseStatistics`]: what RocksDB reports about one database.

use rocksdb::{ColumnFamily, DB, properties};

/// Whether RocksDB holds back writes, because flushes or compactions have fallen behind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WriteStall {
    #[default]
    None,
    Slowed,
    Stopped,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DatabaseStatistics {
    pub stall: WriteStall,
    /// The largest number of memtables that wait for a flush in one column family. RocksDB's limits apply to each
    /// family.
    pub waiting_memtables: u64,
    /// The largest number of level-0 tables, which wait for a compaction, in one column family.
    pub waiting_tables: u64,
    /// An estimate of what compactions have to rewrite.
    pub pending_compaction_bytes: u64,
    /// The size of all tables on the disk.
    pub table_bytes: u64,
    pub memtable_bytes: u64,
    pub block_cache_bytes: u64,
    /// The memory of open tables that is not in the block cache.
    pub table_reader_bytes: u64,
}

impl DatabaseStatistics {
    /// Reads the statistics of the named column families. Takes the mutex of the database, so it may block for as long
    /// as the disk hangs.
    pub(crate) fn read(db: &DB, family_names: &[&str]) -> Self {
        let families: Vec<&ColumnFamily> = family_names.iter().filter_map(|name| db.cf_handle(name)).collect();
        let read_all = |name: &properties::PropName| -> Vec<u64> {
            families.iter().filter_map(|family| db.property_int_value_cf(*family, name).ok().flatten()).collect()
        };
        let read_sum = |name: &properties::PropName| read_all(name).into_iter().sum();
        let read_max = |name: &properties::PropName| read_all(name).into_iter().max().unwrap_or(0);

        let stall = if read_max(properties::IS_WRITE_STOPPED) > 0 {
            WriteStall::Stopped
        } else if read_max(properties::ACTUAL_DELAYED_WRITE_RATE) > 0 {
            WriteStall::Slowed
        } else {
            WriteStall::None
        };

        Self {
            stall,
            waiting_memtables: read_max(properties::NUM_IMMUTABLE_MEM_TABLE),
            waiting_tables: read_max(&properties::num_files_at_level(0)),
            pending_compaction_bytes: read_sum(properties::ESTIMATE_PENDING_COMPACTION_BYTES),
            table_bytes: read_sum(properties::LIVE_SST_FILES_SIZE),
            memtable_bytes: read_sum(properties::SIZE_ALL_MEM_TABLES),
            // Take the maximum, not the sum: the families of the state share one cache, and each reports all of it.
            block_cache_bytes: read_max(properties::BLOCK_CACHE_USAGE),
            table_reader_bytes: read_sum(properties::ESTIMATE_TABLE_READERS_MEM),
        }
    }
}
