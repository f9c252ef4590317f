//! [`LogView`] is the Raft log as readers see it: its bounds, its vote, and the latest entries, which are kept in
//! memory.
//!
//! The view includes a write as soon as it is queued. Entries are evicted from memory only after they have been written
//! to the database. An *offset* is the total size of all entries that were ever appended before a point in the log.
//! Methods that may need an evicted entry take a function `stored`, which reads it from the database.
//!
//! A *loss* is a range of entries that damage has destroyed. It is *resolved* once the replica has restored a state in
//! which those entries are applied.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

use super::record::PlacedRecord;
use super::{Bounds, LogError, LogOutline, LogPosition, LogRecord, Loss};

/// An entry in memory, and the sequence number of the queued write that takes it to the database.
#[derive(Debug)]
struct TailEntry {
    placed: PlacedRecord,
    write: u64,
}

#[derive(Debug, Default)]
pub(super) struct LogView {
    pub(super) bounds: Bounds,
    pub(super) vote: Option<Bytes>,
    pub(super) committed: Option<Bytes>,
    pub(super) loss: Option<Loss>,
    /// See [`LogOutline::has_unrecorded_purge`].
    has_unrecorded_purge: bool,
    /// Index of the first entry, or of the next one if the log is empty.
    first: u64,
    /// Offset at which the first entry begins.
    start_offset: u64,
    /// Offset at which the last entry ends.
    end_offset: u64,
    /// Number of truncations, so that readers can detect one.
    pub(super) truncations: u64,
    /// The latest entries.
    tail: VecDeque<TailEntry>,
    pub(super) tail_bytes: u64,
}

/// The entries that a truncation removes.
pub(super) enum Truncation {
    Nothing,
    All,
    /// Everything after this entry, which ends at this offset.
    After(LogPosition, u64),
}

/// Whether an entry is in memory, or has to be read from the database.
enum Location<'a> {
    Memory(&'a PlacedRecord),
    Database,
}

impl LogView {
    /// The view of a log that was just opened, with all entries in the database.
    pub(super) fn opened(purged: Option<(LogPosition, u64)>, last: Option<&PlacedRecord>, loss: Option<Loss>) -> Self {
        let start = purged.map_or(0, |(_, offset)| offset);
        Self {
            bounds: Bounds {
                purged: purged.map(|(position, _)| position),
                last: last.map(|placed| placed.record.position()).or_else(|| purged.map(|(position, _)| position)),
            },
            loss,
            first: purged.map_or(0, |(position, _)| position.index + 1),
            start_offset: start,
            end_offset: last.map_or(start, |placed| placed.end_offset),
            ..Self::default()
        }
    }

    /// The view of a log whose entries before `first` are gone, although no stored purge says so. They count as lost
    /// until a state is found that covers them.
    pub(super) fn after_unrecorded_purge(first: &PlacedRecord, last: Option<&PlacedRecord>) -> Self {
        let index = first.record.index - 1;
        let offset = first.end_offset.saturating_sub(first.record.size());

        // Only that state can tell the term of the entry that the log follows.
        let purged = (LogPosition { index, term: 0, leader: 0 }, offset);
        Self { has_unrecorded_purge: true, ..Self::opened(Some(purged), last, Some(Loss::Upto(index))) }
    }

    pub(super) const fn outline(&self) -> LogOutline {
        LogOutline {
            bounds: self.bounds,
            has_vote: self.vote.is_some(),
            loss: self.loss,
            has_unrecorded_purge: self.has_unrecorded_purge,
        }
    }

    /// Index after the last entry.
    pub(super) fn end(&self) -> u64 {
        self.bounds.last.map_or(self.first, |last| last.index + 1)
    }

    pub(super) fn first(&self) -> u64 {
        self.first
    }

    pub(super) fn bytes(&self) -> u64 {
        self.end_offset - self.start_offset
    }

    /// Checks that all entries of a range are available.
    pub(super) fn check_range(&self, range: &Range<u64>) -> Result<(), LogError> {
        let first = self.first;
        let end = self.end();
        if range.is_empty() || (range.start >= first && range.end <= end) {
            return Ok(());
        }
        Err(LogError::Missing { from: range.start, to: range.end, first, end })
    }

    /// Index of the first entry in memory.
    pub(super) fn decoded_from(&self) -> u64 {
        self.tail.front().map_or_else(|| self.end(), |entry| entry.placed.record.index)
    }

    /// Entries of a range that are in memory, up to `max_bytes`, but at least one.
    pub(super) fn decoded(&self, range: Range<u64>, max_bytes: u64) -> Vec<LogRecord> {
        let mut bytes = 0;
        let mut records = Vec::new();
        for index in range {
            let Location::Memory(placed) = self.locate(index) else { break };
            bytes += placed.record.size();
            if bytes > max_bytes && !records.is_empty() {
                break;
            }
            records.push(placed.record.clone());
        }
        records
    }

    /// Prepares a truncation after `index`. `stored` reads an entry from the database.
    pub(super) fn cut_after(
        &self,
        index: Option<u64>,
        stored: impl FnOnce(u64) -> Result<PlacedRecord, LogError>,
    ) -> Result<Truncation, LogError> {
        match (index, self.bounds.purged) {
            (None, None) => Ok(Truncation::All),
            (None, Some(purged)) => Err(LogError::Purged { index: 0, purged: purged.index }),
            (Some(index), Some(purged)) if index < purged.index => {
                Err(LogError::Purged { index, purged: purged.index })
            }
            (Some(index), Some(purged)) if index == purged.index => Ok(Truncation::After(purged, self.start_offset)),
            (Some(index), _) if index.saturating_add(1) >= self.end() => Ok(Truncation::Nothing),
            (Some(index), _) => {
                let placed = self.entry(index, stored)?;
                Ok(Truncation::After(placed.record.position(), placed.end_offset))
            }
        }
    }

    /// Offset at which the log will begin after a purge up to `upto`; `None` if that was purged before.
    pub(super) fn purged_offset(
        &self,
        upto: LogPosition,
        stored: impl FnOnce(u64) -> Result<PlacedRecord, LogError>,
    ) -> Result<Option<u64>, LogError> {
        if self.bounds.purged.is_some_and(|purged| upto.index <= purged.index) {
            return Ok(None);
        }
        if upto.index < self.first {
            return Ok(Some(self.start_offset));
        }
        if upto.index.saturating_add(1) >= self.end() {
            return Ok(Some(self.end_offset));
        }
        Ok(Some(self.entry(upto.index, stored)?.end_offset))
    }

    /// The last entry up to which the log can be purged so that at least `keep_bytes` remain.
    pub(super) fn purgeable(
        &self,
        keep_bytes: u64,
        stored: impl Fn(u64) -> Result<PlacedRecord, LogError>,
    ) -> Result<Option<u64>, LogError> {
        let Some(limit) = self.end_offset.checked_sub(keep_bytes) else { return Ok(None) };

        // Binary search: offsets increase with the index.
        let mut low = self.first;
        let mut high = self.end();
        while low < high {
            let middle = low + (high - low) / 2;
            if self.entry(middle, &stored)?.end_offset <= limit {
                low = middle + 1;
            } else {
                high = middle;
            }
        }

        Ok(low.checked_sub(1).filter(|index| *index >= self.first))
    }

    fn entry(
        &self,
        index: u64,
        stored: impl FnOnce(u64) -> Result<PlacedRecord, LogError>,
    ) -> Result<PlacedRecord, LogError> {
        self.check_range(&(index..index + 1))?;
        match self.locate(index) {
            Location::Memory(placed) => Ok(placed.clone()),
            Location::Database => stored(index),
        }
    }

    fn locate(&self, index: u64) -> Location<'_> {
        let placed = self.tail.front().and_then(|front| {
            let at = usize::try_from(index.checked_sub(front.placed.record.index)?).ok()?;
            self.tail.get(at)
        });
        placed.map_or(Location::Database, |entry| Location::Memory(&entry.placed))
    }

    /// Appends entries. If their indexes are not consecutive, appends none of them.
    pub(super) fn append(&mut self, records: Vec<LogRecord>, write: u64) -> Result<Vec<PlacedRecord>, LogError> {
        let Some(start) = records.first().map(|record| record.index) else { return Ok(Vec::new()) };

        // Only a log that has never had an entry can begin at any index.
        let next = if self.bounds == Bounds::default() { start } else { self.end() };
        if let Some((expected, record)) = (next..).zip(&records).find(|(expected, record)| record.index != *expected) {
            return Err(LogError::Hole { expected, found: record.index });
        }

        if self.bounds == Bounds::default() {
            self.first = start;
        }

        let mut written = Vec::with_capacity(records.len());
        for record in records {
            self.end_offset += record.size();
            self.tail_bytes += record.size();
            self.bounds.last = Some(record.position());
            let placed = PlacedRecord { record, end_offset: self.end_offset };
            written.push(placed.clone());
            self.tail.push_back(TailEntry { placed, write });
        }
        Ok(written)
    }

    pub(super) fn truncate(&mut self, cut: &Truncation) {
        let (last, end_offset) = match cut {
            Truncation::Nothing => return,
            Truncation::All => (None, self.start_offset),
            Truncation::After(last, end_offset) => (Some(*last), *end_offset),
        };

        let end = last.map_or(self.first, |last| last.index + 1);
        while let Some(entry) = self.tail.pop_back_if(|entry| entry.placed.record.index >= end) {
            self.tail_bytes -= entry.placed.record.size();
        }

        self.bounds.last = last;
        self.end_offset = end_offset;
        self.truncations += 1;
    }

    /// Removes entries up to `upto`. The next entry begins at `offset`.
    pub(super) fn purge(&mut self, upto: LogPosition, offset: u64) {
        while self.tail.front().is_some_and(|entry| entry.placed.record.index <= upto.index) {
            self.pop_front();
        }

        if self.end() <= upto.index + 1 {
            self.bounds.last = Some(upto);
        }
        self.bounds.purged = Some(upto);
        self.first = upto.index + 1;
        self.start_offset = offset;
    }

    /// Offset at which the log will begin after [`LogView::resolve_loss`] at a position.
    pub(super) fn resolved_offset(
        &self,
        at: LogPosition,
        stored: impl FnOnce(u64) -> Result<PlacedRecord, LogError>,
    ) -> Result<u64, LogError> {
        match self.bounds.purged {
            Some(purged) if at.index < purged.index => Err(LogError::Purged { index: at.index, purged: purged.index }),
            Some(purged) if at.index == purged.index => Ok(self.start_offset),
            _ => Ok(self.purged_offset(at, stored)?.unwrap_or(self.start_offset)),
        }
    }

    /// Resolves the loss: the log continues after `at`, and its next entry begins at `offset`.
    pub(super) fn resolve_loss(&mut self, at: LogPosition, offset: u64) {
        self.purge(at, offset);
        // An empty log ends at its purged position.
        if self.bounds.last.is_none() {
            self.bounds.last = Some(at);
        }
        self.end_offset = self.end_offset.max(offset);
        self.loss = None;
        self.has_unrecorded_purge = false;
    }

    /// Evicts the oldest entries in memory beyond `max_bytes`, if their writes (up to `written`) have reached the
    /// database.
    pub(super) fn evict(&mut self, written: u64, max_bytes: u64) {
        while self.tail_bytes > max_bytes && self.tail.front().is_some_and(|entry| entry.write <= written) {
            self.pop_front();
        }
    }

    fn pop_front(&mut self) {
        if let Some(entry) = self.tail.pop_front() {
            self.tail_bytes -= entry.placed.record.size();
        }
    }
}
