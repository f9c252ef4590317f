//! [`RocksStore`]: the store of the state machine, in a RocksDB database.
//!
//! There is no write-ahead log. Writes stay in memory until a flush, which writes all families as of the same log
//! entry. After a crash, the Raft log is replayed from there. Installing a snapshot swaps the database behind the
//! handle. The swap never has to wait, because no cursor outlives a call.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use quilt_state::store::stem;
use quilt_state::{Batch, Family, Step, Store, StoreError, Write};
use rocksdb::checkpoint::Checkpoint;
use rocksdb::{ColumnFamily, DB, DBRawIterator, FlushOptions, ReadOptions, ReadTier, WriteBatch, WriteOptions};

use crate::damage::DamageMarker;
use crate::revision_cache::RevisionCache;
use crate::statistics::DatabaseStatistics;

/// The durable store of one replica. Clones share it.
#[derive(Clone)]
pub struct RocksStore {
    current: Arc<RwLock<CurrentDatabase>>,
    damage: DamageMarker,
}

/// The database in use, and the cache that belongs to it.
#[derive(Clone)]
struct CurrentDatabase {
    db: Arc<DB>,
    revisions: Arc<RevisionCache>,
}

impl CurrentDatabase {
    fn new(db: DB) -> Self {
        Self { db: Arc::new(db), revisions: Arc::default() }
    }
}

impl std::fmt::Debug for RocksStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RocksStore").field("path", &self.db().path()).finish()
    }
}

impl RocksStore {
    pub(crate) fn new(db: DB, damage: DamageMarker) -> Self {
        Self { current: Arc::new(RwLock::new(CurrentDatabase::new(db))), damage }
    }

    pub(crate) const fn damage_marker(&self) -> &DamageMarker {
        &self.damage
    }

    /// Returns a function that converts an error of a read at `key`, and marks the state as damaged if the error means
    /// damage.
    fn failed(&self, family: Family, key: &[u8]) -> impl Fn(rocksdb::Error) -> StoreError {
        move |error| self.damage.store_error(Some(family), key, &error)
    }

    /// The current database. Callers must not keep it after the call that needs it.
    fn db(&self) -> Arc<DB> {
        Arc::clone(&self.current.read().db)
    }

    /// Directory of the current database.
    pub(crate) fn path(&self) -> std::path::PathBuf {
        self.db().path().to_owned()
    }

    /// Replaces the database and returns the old one.
    pub(crate) fn swap(&self, db: DB) -> Arc<DB> {
        std::mem::replace(&mut *self.current.write(), CurrentDatabase::new(db)).db
    }

    /// Flushes the state and copies it with hard links into `dir`, which must not exist.
    pub(crate) fn checkpoint(&self, dir: &Path) -> Result<(), StoreError> {
        let db = self.db();
        let failed = |error: rocksdb::Error| self.damage.store_error(None, &[], &error);
        let checkpoint = Checkpoint::new(&db).map_err(failed)?;
        checkpoint.create_checkpoint(dir).map_err(failed)
    }

    /// Visits the rows in `range` until the visitor stops.
    fn visit(
        &self,
        mut options: ReadOptions,
        family: Family,
        range: std::ops::Range<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> Step,
    ) -> Result<(), StoreError> {
        let from = range.start;
        let to = range.end;
        if from >= to {
            return Ok(());
        }

        let db = self.db();
        options.set_iterate_upper_bound(to);
        // Without this, RocksDB may use the Bloom filters of single keys to skip tables, although the range has many
        // keys.
        options.set_total_order_seek(true);
        let mut cursor = db.raw_iterator_cf_opt(cf(&db, family)?, options);
        cursor.seek(from);

        // Remember the last row that was read, so that an error message can say at or after which key the damage is.
        let mut last = from.to_vec();
        while let Some((key, value)) = cursor.item() {
            last.clear();
            last.extend_from_slice(key);
            match visit(key, value) {
                Step::Next => cursor.next(),
                Step::Seek(key) => advance(&mut cursor, &key),
                Step::Stop => return Ok(()),
            }
        }

        // A cursor also becomes invalid when a block cannot be read or its checksum does not match.
        cursor.status().map_err(self.failed(family, &last))
    }

    /// Reads RocksDB's statistics. May block for as long as the disk hangs.
    #[must_use]
    pub fn read_statistics(&self) -> DatabaseStatistics {
        DatabaseStatistics::read(&self.db(), &Family::ALL.map(Family::name))
    }

    /// The value of an integer property of RocksDB, summed over the families.
    #[must_use]
    pub fn property(&self, name: &str) -> u64 {
        let db = self.db();
        Family::ALL
            .iter()
            .filter_map(|family| db.property_int_value_cf(cf(&db, *family).ok()?, name).ok().flatten())
            .sum()
    }
}

/// How many rows `advance` steps over before it seeks. The state has one row for each version of a key, and a scan
/// mostly skips only a few versions of one key. A step costs far less than a seek.
const STEPS_MAX: usize = 8;

/// Moves a cursor forward to the first row at or after `key`.
fn advance(cursor: &mut DBRawIterator<'_>, key: &[u8]) {
    for _ in 0..STEPS_MAX {
        cursor.next();
        // The cursor also becomes invalid at damaged blocks. The caller checks its status.
        if cursor.key().is_none_or(|found| found >= key) {
            return;
        }
    }
    cursor.seek(key);
}

/// Reads one row of a database of the state.
pub(crate) fn row(db: &DB, family: Family, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
    let row = db.get_pinned_cf(cf(db, family)?, key).map_err(failed)?;
    Ok(row.map(|value| Bytes::copy_from_slice(&value)))
}

/// Returns RocksDB's handle of a column family.
pub(crate) fn cf(db: &DB, family: Family) -> Result<&ColumnFamily, StoreError> {
    db.cf_handle(family.name()).ok_or_else(|| StoreError(format!("family {:?} is missing", family.name())))
}

/// Size of one write in an encoded batch, approximately.
fn size(write: &Write) -> usize {
    const HEADER_BYTES: usize = 16;
    write.key.len() + write.value.as_ref().map_or(0, Bytes::len) + HEADER_BYTES
}

#[allow(clippy::needless_pass_by_value, reason = "for map_err")]
pub(crate) fn failed(error: rocksdb::Error) -> StoreError {
    StoreError(error.to_string())
}

impl Store for RocksStore {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let db = self.db();
        let row = db.get_pinned_cf(cf(&db, family)?, key).map_err(self.failed(family, key))?;
        Ok(row.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> Step,
    ) -> Result<(), StoreError> {
        self.visit(ReadOptions::default(), family, from..to, visit)
    }

    fn scan_uncached(
        &self,
        family: Family,
        from: &[u8],
        to: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> Step,
    ) -> Result<(), StoreError> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        self.visit(options, family, from..to, visit)
    }

    fn first_version(&self, from: &[Bytes], visit: &mut dyn FnMut(usize, &[u8]) -> Step) -> Result<(), StoreError> {
        let CurrentDatabase { db, revisions } = self.current.read().clone();
        let versions = cf(&db, Family::Versions)?;

        // All searches share one cursor, because creating one costs more than a seek.
        let mut cursor = None;
        for (index, from) in from.iter().enumerate() {
            // If the newest revision of the key is cached, a point lookup is enough.
            if let Some(row) = revisions.newest_row(from)
                && let Some(value) = db.get_pinned_cf(versions, &row).map_err(self.failed(Family::Versions, &row))?
            {
                if visit(index, &value) == Step::Stop {
                    return Ok(());
                }
                continue;
            }

            let cursor = cursor.get_or_insert_with(|| {
                let mut options = ReadOptions::default();
                // Lets RocksDB use the Bloom filters to skip tables.
                options.set_prefix_same_as_start(true);
                db.raw_iterator_cf_opt(versions, options)
            });
            cursor.seek(from);
            match cursor.item() {
                Some((key, value)) if stem(key) == stem(from) => {
                    if visit(index, value) == Step::Stop {
                        return Ok(());
                    }
                }
                Some(_) => {}
                // The cursor is after the last row, or at a block that cannot be read.
                None => cursor.status().map_err(self.failed(Family::Versions, from))?,
            }
        }
        Ok(())
    }

    fn write(&self, batch: &Batch) -> Result<(), StoreError> {
        let CurrentDatabase { db, revisions } = self.current.read().clone();
        // Allocated at once, since a growing batch would be copied several times.
        let mut rows = WriteBatch::with_capacity_bytes(batch.writes.iter().map(size).sum());

        // Consecutive writes are mostly of one family, so its handle is kept.
        let mut last = None;
        for write in &batch.writes {
            let family = match last {
                Some((family, handle)) if family == write.family => handle,
                _ => cf(&db, write.family)?,
            };
            last = Some((write.family, family));
            match &write.value {
                Some(value) => rows.put_cf(family, &write.key, value),
                None => rows.delete_cf(family, &write.key),
            }
        }

        let mut options = WriteOptions::default();
        options.disable_wal(true);
        db.write_opt(rows, &options).map_err(|error| self.damage.store_error(None, &[], &error))?;

        for write in &batch.writes {
            if write.family == Family::Versions && write.value.is_some() {
                revisions.record_write(&write.key);
            }
        }
        Ok(())
    }

    fn flush(&self) -> Result<(), StoreError> {
        let db = self.db();
        let mut families = Vec::with_capacity(Family::ALL.len());
        for family in Family::ALL {
            families.push(cf(&db, family)?);
        }

        let mut options = FlushOptions::default();
        options.set_wait(true);
        db.flush_cfs_opt(&families, &options).map_err(|error| self.damage.store_error(None, &[], &error))
    }

    fn persisted(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let db = self.db();
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::Persisted);
        let row = db.get_pinned_cf_opt(cf(&db, family)?, key, &options).map_err(self.failed(family, key))?;
        Ok(row.map(|value| Bytes::copy_from_slice(&value)))
    }
}
