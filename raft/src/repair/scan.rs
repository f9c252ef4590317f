//! [`Scan`]: scrubs the disk. It reads the whole state and log slowly, over and over, and compares the state with a
//! hash that the state machine updates with every applied entry, so that damage is found before the data is needed.
//!
//! A *row* is one key with its value in the database that stores the state.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use quilt_state::{ApplyError, Audit, AuditStep, Family, Step};
use quilt_storage::{LogEngine, LogError};

use crate::base::duration::millis;
use crate::base::host;
use crate::base::types::TypeConfig;
use crate::disk::snapshot::SnapshotHome;
use crate::state::applied::Applied;

/// Limits how much disk and CPU time the scan uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScanPace {
    /// Bytes read at a time. No log entries are applied meanwhile.
    pub page_bytes: usize,
    /// Pause between two pages.
    pub page_pause: Duration,
    /// Pause between two scans.
    pub pause: Duration,
}

impl Default for ScanPace {
    fn default() -> Self {
        // 4 MiB a second: two hours for 30 GiB, and about 2 % of a core meanwhile.
        Self { page_bytes: 1 << 20, page_pause: Duration::from_millis(250), pause: Duration::from_secs(600) }
    }
}

/// Result of the last complete scan.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Scanned {
    /// When the scan finished, in milliseconds since the Unix epoch.
    pub finished_ms: u64,
    /// How long the scan took.
    pub took_ms: u64,
    /// The log index of the state when the scan finished.
    pub applied_index: u64,
    /// Number of rows that were hashed.
    pub rows: u64,
    /// Number of log entries that were read.
    pub log_entries: u64,
    /// Whether the rows have the hash that the state machine maintains.
    pub fits: bool,
}

#[derive(Clone)]
pub(crate) struct Scan {
    pub(crate) applied: Arc<Applied>,
    pub(crate) audit: Arc<Audit>,
    pub(crate) snapshots: Arc<dyn SnapshotHome>,
    pub(crate) log: Arc<dyn LogEngine>,
    pub(crate) pace: ScanPace,
    pub(crate) last: Arc<Mutex<Option<Scanned>>>,
    /// Bytes of rows and entries read since the replica was opened.
    pub(crate) read: Arc<AtomicU64>,
}

impl Scan {
    /// Scans until the replica stops or damage is found, which stops the replica.
    pub(crate) async fn run(self) {
        loop {
            TypeConfig::sleep(self.pace.pause).await;
            if let Err(error) = self.scan().await {
                // Only log the error: the storage records any damage that it met, and the replica stops because of that
                // record.
                tracing::error!(%error, "the scan failed");
            }
            if self.snapshots.damage().is_some() || self.log.damage().is_some() {
                return;
            }
        }
    }

    async fn scan(&self) -> Result<(), ApplyError> {
        use openraft::Instant as _;

        let began = TypeConfig::now();
        let log_entries = self.read_log().await?;

        for family in [Family::Changes, Family::Expiry, Family::Meta] {
            let mut from = Vec::new();
            while let Some(next) = self.blocking(move |scan| scan.read_page(family, &from)).await? {
                from = next;
                TypeConfig::sleep(self.pace.page_pause).await;
            }
        }

        loop {
            let step = self.blocking(|scan| scan.audit.step(&*scan.applied.state().0, scan.pace.page_bytes)).await?;
            self.read.fetch_add(self.pace.page_bytes as u64, Ordering::Relaxed);
            match step {
                AuditStep::More => TypeConfig::sleep(self.pace.page_pause).await,
                // End this scan early: a snapshot has replaced the state, and was verified while it was received.
                AuditStep::Replaced => return Ok(()),
                AuditStep::Done(report) => {
                    let scanned = Scanned {
                        finished_ms: host::wall_ms(),
                        took_ms: millis(began.elapsed()),
                        applied_index: report.applied_index,
                        rows: report.rows,
                        log_entries,
                        fits: report.matches(),
                    };
                    tracing::debug!(?scanned, "scan finished");
                    *self.last.lock() = Some(scanned);
                    if !report.matches() {
                        self.snapshots.mark_state_damaged(&format!(
                            "its rows at log entry {} have the hash {}, but {} is expected",
                            report.applied_index, report.found, report.expected
                        ));
                    }
                    return Ok(());
                }
            }
        }
    }

    /// Reads all current log entries, which verifies their checksums. Returns their number.
    async fn read_log(&self) -> Result<u64, ApplyError> {
        let bounds = self.log.bounds();
        let end = bounds.last.map_or(0, |last| last.index + 1);
        let mut next = bounds.purged.map_or(0, |purged| purged.index + 1);
        let mut entries = 0;

        while next < end {
            let read =
                self.blocking(move |scan| Ok(scan.log.read_limited(next..end, scan.pace.page_bytes as u64))).await?;
            match read {
                Ok(records) => {
                    let bytes: u64 = records.iter().map(quilt_storage::LogRecord::size).sum();
                    self.read.fetch_add(bytes, Ordering::Relaxed);
                    let Some(last) = records.last() else { break };
                    next = last.index + 1;
                    entries += records.len() as u64;
                }
                // Entries were purged or truncated meanwhile.
                Err(LogError::Missing { first, .. }) if first > next => next = first,
                Err(LogError::Missing { .. }) => break,
                Err(error) => {
                    tracing::error!(%error, "the scan could not read the log");
                    return Err(ApplyError::Broken("the log could not be read"));
                }
            }
            TypeConfig::sleep(self.pace.page_pause).await;
        }

        Ok(entries)
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, ApplyError> + Send + 'static,
    ) -> Result<T, ApplyError> {
        let scan = self.clone();
        let done = TypeConfig::spawn_blocking(move || work(&scan)).await;
        done.unwrap_or(Err(ApplyError::Broken("reading the state panicked")))
    }

    /// Reads a page of rows that the hash does not cover, which verifies their checksums. Returns the key to continue
    /// at.
    fn read_page(&self, family: Family, from: &[u8]) -> Result<Option<Vec<u8>>, ApplyError> {
        let store = self.applied.state().0;
        let mut bytes = 0;
        let mut next = None;
        store.scan_uncached(family, from, &[0xff; 64], &mut |key, value| {
            bytes += key.len() + value.len();
            if bytes < self.pace.page_bytes {
                return Step::Next;
            }
            next = Some([key, &[0]].concat());
            Step::Stop
        })?;

        self.read.fetch_add(bytes as u64, Ordering::Relaxed);
        Ok(next)
    }
}
