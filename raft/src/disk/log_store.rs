//! openraft's log storage on top of a [`LogEngine`]. Translates positions and payloads; the engine guarantees
//! durability and order.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::{Stream, StreamExt, stream};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::{LogState, OptionalSend, RaftLogReader};
use quilt_storage::{LogEngine, LogError, LogPosition};
use tokio::sync::oneshot;

use crate::base::codec;
use crate::base::types::{Entry, LogId, TypeConfig, Vote, log_id};
use crate::disk::Disk;

/// Size limit of entries read at a time for replication and apply; openraft limits only their number.
const READ_BYTES_MAX: u64 = 1 << 20;
/// Size limit of a read that does not continue the previous one. A new leader finds the end of a follower's log by
/// binary search, and each probe carries entries that the follower most likely has. No write is committed until the
/// search ends.
const PROBE_BYTES_MAX: u64 = 16 << 10;

/// The log as openraft sees it, which also serves as its reader. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LogStore {
    engine: Arc<dyn LogEngine>,
    disk: Arc<Disk>,
    /// Whether an append has failed. Until openraft has learned of the failure, the log may be shorter than openraft
    /// believes.
    refused: Arc<AtomicBool>,
    /// Where the last read for replication ended. Each follower has a reader of its own.
    read_until: Option<u64>,
}

fn to_io_error(error: &LogError) -> io::Error {
    io::Error::other(error.to_string())
}

fn to_log_id(position: LogPosition) -> LogId {
    log_id(position.term, position.index)
}

/// Returns a completion callback that only logs a failure, for a write that is not awaited. After a failure the engine
/// accepts no further write, so the next awaited call returns the error.
fn log_failure(what: &'static str) -> quilt_storage::Completion {
    Box::new(move |result| {
        if let Err(error) = result {
            tracing::error!(%error, what, "log write failed");
        }
    })
}

impl LogStore {
    pub(crate) fn new(engine: Arc<dyn LogEngine>, disk: Arc<Disk>) -> Self {
        Self { engine, disk, refused: Arc::default(), read_until: None }
    }

    /// Wraps a completion so that the write counts as under way to the disk from now on.
    fn measure_write(&self, done: impl FnOnce(Result<(), LogError>) + Send + 'static) -> quilt_storage::Completion {
        let disk = Arc::clone(&self.disk);
        let began = TypeConfig::now();
        disk.pace.begin();

        Box::new(move |result| {
            disk.pace.end();
            disk.latency.observe_since(began);
            done(result);
        })
    }

    /// Starts a write to the log, and waits until it is durable.
    async fn write_durably(&self, write: impl FnOnce(quilt_storage::Completion)) -> Result<(), io::Error> {
        let (done, durable) = oneshot::channel();
        // The receiver is dropped only when the replica has stopped.
        write(self.measure_write(move |result| drop(done.send(result))));

        let result = durable.await.map_err(|_| io::Error::other("the log dropped a write"))?;
        result.map_err(|error| to_io_error(&error))
    }

    /// First and one-past-last index of `range`; open ends are limited to the entries held.
    fn range<R: RangeBounds<u64>>(&self, range: &R) -> Range<u64> {
        let bounds = self.engine.bounds();
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index.saturating_add(1),
            Bound::Unbounded => bounds.purged.map_or(0, |position| position.index + 1),
        };
        let end = match range.end_bound() {
            Bound::Included(index) => index.saturating_add(1),
            Bound::Excluded(index) => *index,
            Bound::Unbounded => bounds.last.map_or(0, |position| position.index + 1),
        };
        start..end
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn entries_stream<R>(&mut self, range: R) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        // Apply may lag far: read its entries in chunks instead of as one vector.
        let engine = Arc::clone(&self.engine);
        let held = self.range(&..);
        let mut range = self.range(&range);

        // At the end of the log the stream just ends. Purged entries are not skipped: apply must never miss an entry,
        // and the engine refuses a read with a gap.
        let ends_early = range.end > held.end && self.refused.load(Ordering::Relaxed);
        // If entries are missing because an append has failed, end the stream with an error. openraft stops after a
        // failed append, but until then it must not take the missing entries for applied.
        let refused = ends_early.then(|| Err(io::Error::other("cannot read entries after a failed append")));
        range.end = range.end.min(held.end);

        stream::unfold(range, move |range| {
            let engine = Arc::clone(&engine);
            async move {
                if range.is_empty() {
                    return None;
                }

                let start = range.start;
                let end = range.end;
                match engine.read_limited(range, READ_BYTES_MAX) {
                    Ok(records) => {
                        let next = start + records.len() as u64;
                        let entries = records.into_iter().map(|record| codec::from_record(record).map_err(Into::into));
                        Some((entries.collect::<Vec<Result<Entry, io::Error>>>(), next..end))
                    }
                    Err(error) => Some((vec![Err(to_io_error(&error))], end..end)),
                }
            }
        })
        .flat_map(stream::iter)
        .chain(stream::iter(refused))
        .boxed()
    }

    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> Result<Vec<Entry>, io::Error> {
        // openraft may ask for purged entries, or for some not appended yet: return all entries of the range that
        // exist, or an error.
        let range = self.range(&range);
        if range.is_empty() {
            return Ok(Vec::new());
        }

        let records = match self.engine.read(range.clone()) {
            Err(LogError::Missing { first, end, .. }) => {
                let held = range.start.max(first)..range.end.min(end);
                if held.is_empty() {
                    return Ok(Vec::new());
                }
                self.engine.read(held)
            }
            read => read,
        };

        let records = records.map_err(|error| to_io_error(&error))?;
        records.into_iter().map(|record| codec::from_record(record).map_err(Into::into)).collect()
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        let vote = self.engine.vote().map(|bytes| codec::decode_vote(&bytes)).transpose()?;
        self.disk.note_vote(vote);
        Ok(vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        if start >= end {
            return Ok(Vec::new());
        }

        let bytes_max = if self.read_until == Some(start) { READ_BYTES_MAX } else { PROBE_BYTES_MAX };
        let records = self.engine.read_limited(start..end, bytes_max).map_err(|error| to_io_error(&error))?;
        self.read_until = Some(start + records.len() as u64);

        records.into_iter().map(|record| codec::from_record(record).map_err(Into::into)).collect()
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let bounds = self.engine.bounds();
        Ok(LogState { last_purged_log_id: bounds.purged.map(to_log_id), last_log_id: bounds.last.map(to_log_id) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.disk.begin_vote();
        self.write_durably(|done| self.engine.save_vote(codec::encode_vote(vote), done)).await?;
        self.disk.note_vote(Some(*vote));
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        if let Some(committed) = committed {
            self.engine.save_committed(codec::encode_log_id(&committed));
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        let committed = self.engine.committed().map(|bytes| codec::decode_log_id(&bytes)).transpose()?;
        // The stored commit index is only a hint. Ignore it if it is beyond the end of the log, because entries that
        // the log lacks cannot be applied.
        let last = self.engine.bounds().last.map(to_log_id);
        Ok(committed.filter(|committed| Some(*committed) <= last))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let records = entries.into_iter().map(|entry| codec::to_record(&entry)).collect();
        let refused = Arc::clone(&self.refused);
        let done = self.measure_write(move |result| {
            refused.fetch_or(result.is_err(), Ordering::Relaxed);
            callback.io_completed(result.map_err(|error| to_io_error(&error)));
        });

        self.engine.append(records, done);
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        // openraft goes on to apply other entries at these indexes, and the state may become durable at any time.
        self.write_durably(|done| self.engine.truncate_after(last.map(|id| id.index), done)).await
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        let position = LogPosition { index: upto.index, term: *upto.leader_id, leader: 0 };
        self.engine.purge(position, log_failure("purge"));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use openraft::entry::RaftEntry as _;
    use quilt_storage::{LogRecord, Memory, RocksLog};

    use super::*;
    use crate::disk::parts::Parts;

    /// The state must not get the entries that replace a truncated tail while a crash could bring that tail back.
    #[tokio::test]
    async fn a_truncation_returns_only_once_it_is_durable() {
        let dir = tempfile::tempdir().expect("a directory");
        let log = Arc::new(RocksLog::open(dir.path(), &Memory::default()).expect("opens"));
        let (release, released) = std::sync::mpsc::channel::<()>();
        let hold_the_writer = Box::new(move |_| while released.recv().is_ok() {});
        log.append(vec![codec::to_record(&Entry::new_blank(log_id(1, 0)))], hold_the_writer);

        let mut store = LogStore::new(log, Arc::default());
        let mut truncated = std::pin::pin!(store.truncate_after(None));
        assert!(futures::poll!(&mut truncated).is_pending());

        drop(release);
        truncated.await.expect("durable");
    }

    /// A read that does not continue the previous one, as when a leader probes a follower's log, returns few entries. A
    /// read that continues returns many.
    #[tokio::test]
    async fn only_a_read_that_continues_is_large() {
        let log = Parts::memory().log;
        let blank = codec::to_record(&Entry::new_blank(log_id(1, 0)));
        log.append((0..50_000).map(|index| LogRecord { index, ..blank.clone() }).collect(), log_failure("append"));
        let mut reader = LogStore::new(log, Arc::default());

        let probed = reader.limited_get_log_entries(0, 20_000).await.expect("they are there").len() as u64;
        assert!((1..=PROBE_BYTES_MAX).contains(&probed), "{probed}");

        let continued = reader.limited_get_log_entries(probed, 20_000).await.expect("they are there").len() as u64;
        assert!(continued > probed * 10, "{continued} after {probed}");

        let again = reader.limited_get_log_entries(30_000, 50_000).await.expect("they are there").len() as u64;
        assert_eq!(again, probed);
    }
}
