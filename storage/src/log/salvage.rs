//! Recovers a damaged Raft log: builds a new log from the intact part, and moves the damaged one to another directory.
//!
//! Other replicas rely on the vote of this replica, and on the entries that it acknowledged. The vote is stored twice,
//! so it survives damage in one place. If the entries after the damage are intact up to the end of the log, they are
//! kept, and the new log records which entries are lost. If the end of the log is unknown, no entry is kept, because
//! only the other replicas know what this one has acknowledged. See docs/decisions/0027 for how the lost entries are
//! recovered, and why that is safe.

use std::io;
use std::path::Path;

use bytes::Bytes;
use quilt_durable::Durable;
use rocksdb::{DB, Direction, IteratorMode, ReadOptions, WriteBatch};

use super::directory::{Files, REVERTED, SET_ASIDE, inspect_files, log_of, stage};
use super::record::{
    ENTRIES_END, LOST, PURGED, VOTE, decode_entry, decode_loss, decode_purge, encode_loss, encode_purge, entry_index,
    entry_key,
};
use super::vote::{VoteCopy, VoteFile, read};
use super::writer::Synced;
use super::{LogError, LogPosition, Loss};
use crate::db::{self, Memory, marks};
use crate::files;

/// File that marks a log as the replacement of a reverted log: one that ended before entries that the replica had
/// acknowledged.
const AFTER_REVERT: &str = "AFTER_REVERT";

/// Bytes copied as one batch.
const BATCH_BYTES: usize = 1 << 20;

/// Whether the current log has replaced a reverted one. See [`AFTER_REVERT`].
pub(crate) fn was_reverted(home: &Path) -> bool {
    log_of(home).join(AFTER_REVERT).exists()
}

/// The intact part of a damaged log.
struct Salvaged {
    vote: Option<Bytes>,
    /// The last purged entry, and the offset at which it ends: the total size of all entries up to that one.
    purged: Option<(LogPosition, u64)>,
    /// The first entry that is kept.
    first: Option<u64>,
    loss: Option<Loss>,
}

/// Replaces a damaged log with its intact part.
///
/// # Errors
/// The vote is lost as well, so nothing can be recovered; or a file cannot be read or written.
pub(crate) fn salvage(home: &Path, memory: &Memory, reason: &str) -> Result<(), LogError> {
    let log = log_of(home);
    let aside = home.join(SET_ASIDE);
    let failed = |error: io::Error| LogError::Open(format!("{}: {error}", log.display()));

    let db = open_if_listed(&log).map_err(failed)?;
    let salvaged = match db.as_ref().and_then(|db| examine(db, &log)) {
        Some(salvaged) => salvaged,
        None => match read(&log).map_err(failed)? {
            VoteCopy::Vote(vote) => Salvaged { vote, purged: None, first: None, loss: Some(Loss::Unknown) },
            VoteCopy::Nothing => {
                let reason = format!("{reason}, and its vote is lost as well");
                return Err(LogError::Lost { dir: log, reason });
            }
        },
    };

    let new = stage(home).map_err(failed)?;
    build(new.path(), memory, &salvaged, db.as_ref())?;
    drop(db);
    if log.join(REVERTED).exists() {
        files::replace(&new.path().join(AFTER_REVERT), reason.as_bytes()).map_err(failed)?;
    }

    set_aside(&log, &aside, new.sync().map_err(failed)?).map_err(failed)?;
    new.publish(&log).map_err(failed)?;

    let kept_from = salvaged.first;
    let lost = salvaged.loss;
    let dir = aside.display();
    tracing::warn!(reason, ?lost, ?kept_from, %dir, "the damaged log was set aside; the directory can be deleted");
    Ok(())
}

/// Moves the damaged log to `aside`. From then on, a start takes its replacement for complete.
fn set_aside(log: &Path, aside: &Path, _replacement: Durable) -> io::Result<()> {
    files::remove_dir(aside)?;
    quilt_durable::rename(log, aside)
}

/// Whether a log can be recovered, which needs one intact copy of its vote. Changes nothing.
pub(crate) fn is_salvageable(log: &Path) -> io::Result<bool> {
    let salvageable = open_if_listed(log)?.is_some_and(|db| examine(&db, log).is_some());
    Ok(salvageable || matches!(read(log)?, VoteCopy::Vote(_)))
}

/// Opens the database if its write-ahead log and its list of tables are intact. Otherwise returns `None`, because it is
/// unknown which entries exist.
fn open_if_listed(log: &Path) -> io::Result<Option<DB>> {
    if let Files::Damaged(_) = inspect_files(log)? {
        return Ok(None);
    }
    Ok(db::open_log_read_only(log).ok())
}

/// Finds the intact part of a log; `None` if the vote is lost.
fn examine(db: &DB, log: &Path) -> Option<Salvaged> {
    let marks = marks(db).ok()?;
    let vote = match db.get_cf(marks, VOTE) {
        Ok(Some(vote)) => Some(Bytes::from(vote)),
        // A missing vote may be part of the damage, so the second copy, in a file beside the database, decides.
        Ok(None) | Err(_) => match read(log) {
            Ok(VoteCopy::Vote(vote)) => vote,
            _ => return None,
        },
    };

    let unknown = Salvaged { vote: vote.clone(), purged: None, first: None, loss: Some(Loss::Unknown) };
    if log.join(REVERTED).exists() {
        return Some(unknown);
    }

    let purged = db.get_cf(marks, PURGED).ok().and_then(|row| row.map(|row| decode_purge(&row)).transpose().ok());
    let earlier_loss = db.get_cf(marks, LOST).ok().and_then(|row| row.map(|row| decode_loss(&row)).transpose().ok());
    // The log may have lost entries before. If that row cannot be read, it is unknown which.
    let Some(earlier_loss) = earlier_loss.filter(|earlier_loss| *earlier_loss != Some(Loss::Unknown)) else {
        return Some(unknown);
    };
    let Some((first, mut lost)) = readable_end(db, purged) else { return Some(unknown) };

    if let Some(Loss::Upto(index)) = earlier_loss {
        lost = Some(lost.map_or(index, |lost| lost.max(index)));
    }
    Some(Salvaged { vote, purged: purged.flatten(), first, loss: lost.map(Loss::Upto) })
}

/// Finds the entries that are intact up to the end of the log. Returns the first of them, and the last lost entry
/// before it; `None` if the end of the log is unknown. `purged` is the purged position, if it can be read.
fn readable_end(db: &DB, purged: Option<Option<(LogPosition, u64)>>) -> Option<(Option<u64>, Option<u64>)> {
    let start = purged.flatten().map_or(0, |(position, _)| position.index + 1);

    let mut first: Option<u64> = None;
    let mut has_gap = false;
    for row in db.iterator_opt(IteratorMode::From(&ENTRIES_END, Direction::Reverse), uncached()) {
        let entry = row.ok().and_then(|(key, value)| {
            let index = entry_index(&key)?;
            decode_entry(index, &value).ok().map(|_| index)
        });
        match (entry, first) {
            // The last entry is damaged, so the end of the log is unknown.
            (None, None) => return None,
            // Purged entries may still be stored.
            (Some(index), _) if index < start => break,
            (Some(index), next) if next.is_none_or(|next| index + 1 == next) => first = Some(index),
            _ => {
                has_gap = true;
                break;
            }
        }
    }

    match (first, purged) {
        (Some(first), None) => Some((Some(first), first.checked_sub(1))),
        (Some(first), Some(Some(_))) if first > start => Some((Some(first), Some(first - 1))),
        (Some(first), Some(None)) if has_gap => Some((Some(first), first.checked_sub(1))),
        (None, None) => None,
        (first, Some(_)) => Some((first, None)),
    }
}

/// Returns options for a read that bypasses the block cache.
fn uncached() -> ReadOptions {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options
}

/// Writes the new log, and syncs its files.
fn build(dir: &Path, memory: &Memory, salvaged: &Salvaged, old: Option<&DB>) -> Result<(), LogError> {
    let failed = |error: rocksdb::Error| LogError::Open(format!("{}: {error}", dir.display()));
    let io_failed = |error: io::Error| LogError::Open(format!("{}: {error}", dir.display()));
    let db = db::open_log(dir, memory).map_err(failed)?;
    let marks = marks(&db).map_err(LogError::Open)?;

    let mut batch = WriteBatch::default();
    if let Some(vote) = &salvaged.vote {
        batch.put_cf(marks, VOTE, vote);
    }
    if let Some(loss) = salvaged.loss {
        batch.put_cf(marks, LOST, encode_loss(loss));
    }

    let mut purged = if salvaged.loss == Some(Loss::Unknown) { None } else { salvaged.purged };
    if let (Some(old), Some(first)) = (old, salvaged.first) {
        let rows = old.iterator_opt(IteratorMode::From(&entry_key(first), Direction::Forward), uncached());
        for (next, row) in (first..).zip(rows) {
            let (key, value) = row.map_err(failed)?;
            let Some(index) = entry_index(&key).filter(|index| *index == next) else { break };
            if index == first
                && let Some(Loss::Upto(lost)) = salvaged.loss
            {
                // The log begins after the lost entries. Their term and leader are unknown until a state that covers
                // them is restored.
                let placed = decode_entry(index, &value)?;
                let offset = placed.end_offset.saturating_sub(placed.record.size());
                purged = Some((LogPosition { index: lost, term: 0, leader: 0 }, offset));
            }

            batch.put(&key, &value);
            if batch.size_in_bytes() > BATCH_BYTES {
                db.write(std::mem::take(&mut batch)).map_err(failed)?;
            }
        }
    }

    if let Some((position, offset)) = purged {
        batch.put_cf(marks, PURGED, encode_purge(position, offset));
    }

    Synced::write(&db, batch).map_err(failed)?;
    VoteFile::open(dir, salvaged.vote.as_deref()).map(drop).map_err(io_failed)
}
