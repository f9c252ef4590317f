//! [`Store`]: the ordered key-value store that the state machine writes to, one atomic batch at a time.
//!
//! [`crate::MemoryStore`] implements it here; RocksDB and the simulated disk implement it in other crates.

use bytes::Bytes;

/// A column family: a separate key space of the store. Below, `‖` is concatenation and `!` is bitwise negation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// `key ‖ !revision` → record; empty for a tombstone. The newest version of a key comes first.
    Versions,
    /// `cluster ‖ 0 ‖ revision` → change. Watches read it to catch up.
    Changes,
    /// `expiry ‖ key` → empty. Keys in the order in which they expire.
    Expiry,
    /// `session` → session, and `session ‖ chunk` → outcomes of consecutive requests, so that retries take effect once.
    /// A session is one process lifetime of a replica.
    Sessions,
    /// The state machine's own row, the oldest readable revision of each cluster, and the marks of deleted clusters.
    Meta,
}

impl Family {
    pub const ALL: [Self; 5] = [Self::Versions, Self::Changes, Self::Expiry, Self::Sessions, Self::Meta];

    /// The name on disk, which never changes.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Versions => "versions",
            Self::Changes => "changes",
            Self::Expiry => "expiry",
            Self::Sessions => "sessions",
            Self::Meta => "meta",
        }
    }
}

/// Length of the revision at the end of a row key of `Versions`.
const VERSION_BYTES: usize = 8;

/// The part of a row key of `Versions` that all versions of one key share. Stores may index rows by it.
#[must_use]
pub fn stem(row: &[u8]) -> &[u8] {
    row.get(..row.len().saturating_sub(VERSION_BYTES)).unwrap_or_default()
}

/// The store failed. The replica has to stop, because an entry must never be skipped.
#[derive(Debug, Clone, thiserror::Error)]
#[error("state store: {0}")]
pub struct StoreError(pub String);

/// What a scan does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Next,
    /// Continues at the first row at or after this key. The key must be greater than the current one.
    Seek(Vec<u8>),
    Stop,
}

/// A change of one row within a [`Batch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    pub family: Family,
    pub key: Bytes,
    /// The new value; `None` deletes the row.
    pub value: Option<Bytes>,
}

/// Changes that are applied atomically. If a row is written twice, the later write wins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    pub writes: Vec<Write>,
}

impl Batch {
    pub fn put(&mut self, family: Family, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.writes.push(Write { family, key: key.into(), value: Some(value.into()) });
    }

    pub fn delete(&mut self, family: Family, key: impl Into<Bytes>) {
        self.writes.push(Write { family, key: key.into(), value: None });
    }
}

/// An ordered key-value store. All calls are synchronous; no cursor outlives a call.
pub trait Store: Send + Sync + 'static {
    /// Reads one row.
    ///
    /// # Errors
    /// The store could not be read, or a checksum did not match.
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// Visits rows with `from <= key < to` in ascending order until the visitor stops.
    ///
    /// # Errors
    /// The store could not be read, or a checksum did not match. Rows visited before the error are valid.
    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> Step,
    ) -> Result<(), StoreError>;

    /// Scans like [`Store::scan`], but keeps the rows out of the cache. Use it to read everything once.
    ///
    /// # Errors
    /// The errors of [`Store::scan`].
    fn scan_uncached(
        &self,
        family: Family,
        from: &[u8],
        to: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> Step,
    ) -> Result<(), StoreError> {
        self.scan(family, from, to, visit)
    }

    /// For each position in `Versions`, finds the first row at or after it with the same [`stem`]. Calls `visit` with
    /// the index of the position and the row's value; positions without such a row are skipped. Ascending positions are
    /// fastest.
    ///
    /// # Errors
    /// The errors of [`Store::scan`].
    fn first_version(&self, from: &[Bytes], visit: &mut dyn FnMut(usize, &[u8]) -> Step) -> Result<(), StoreError>;

    /// Applies a batch atomically. Revisions of rows put into `Versions` must not be lower than in earlier batches.
    ///
    /// # Errors
    /// Nothing was applied.
    fn write(&self, batch: &Batch) -> Result<(), StoreError>;

    /// Makes everything written so far durable.
    ///
    /// # Errors
    /// It is unknown what is durable, so the caller has to stop.
    fn flush(&self) -> Result<(), StoreError>;

    /// The durable value of a row: what a restart after a crash would read.
    ///
    /// # Errors
    /// The errors of [`Store::get`].
    fn persisted(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StoreError>;
}

/// Upper bound of the row keys of every family: they begin with UTF-8 text or with a number of 8 bytes.
pub(crate) const END: [u8; 64] = [0xff; 64];

/// The number of rows that [`for_each_row`] reads as one page before it visits any of them.
const PAGE_ROWS: usize = 4_096;
/// The size at which a page of large rows ends early.
const PAGE_BYTES: usize = 1 << 20;

/// Visits all rows of a family in ascending order. The visitor may read and write the store.
///
/// # Errors
/// The errors of [`Store::scan`], and those that the visitor returns.
pub fn for_each_row<S: Store + ?Sized, E: From<StoreError>>(
    store: &S,
    family: Family,
    mut visit: impl FnMut(&[u8], Bytes) -> Result<(), E>,
) -> Result<(), E> {
    let mut from = Vec::new();
    loop {
        let mut page = Vec::new();
        let mut bytes = 0;
        let mut is_full = false;
        store.scan(family, &from, &END, &mut |key, value| {
            page.push((key.to_vec(), Bytes::copy_from_slice(value)));
            bytes += value.len();
            is_full = page.len() == PAGE_ROWS || bytes >= PAGE_BYTES;
            if is_full { Step::Stop } else { Step::Next }
        })?;

        for (key, value) in page {
            visit(&key, value)?;
            from = key;
        }

        if !is_full {
            return Ok(());
        }
        // The smallest key after the last one visited.
        from.push(0);
    }
}
