//! The directory of the Raft log: how it is created, and what its files say before the database is opened. A start and
//! the offline check both ask here.

use std::io;
use std::path::{Path, PathBuf};

use quilt_durable::StagedDirectory;

use super::torn::{Cut, Tail, damage_in_manifest, damaged_at, inspect};
use super::{LogError, RocksLog, vote};
use crate::db::Memory;
use crate::files;

/// Directory in which a log is built: the first one, or the replacement of a damaged one.
const NEW: &str = "log.new";

/// Directory that keeps the last damaged log for investigation.
pub(super) const SET_ASIDE: &str = "damaged-log";

/// File that marks a log as reverted to an older copy: its entries are intact, but end before entries that the replica
/// has acknowledged.
pub(super) const REVERTED: &str = "REVERTED";

/// File that says why the log is damaged. The next start repairs the log.
pub(super) const MARKER: &str = "DAMAGED";

pub(crate) fn log_of(home: &Path) -> PathBuf {
    home.join("log")
}

/// Returns the directory that the next start will use as the log. A damaged log is moved away only after its
/// replacement is complete.
pub(crate) fn locate(home: &Path) -> PathBuf {
    let log = log_of(home);
    let new = home.join(NEW);
    let is_complete = || vote::has_file(&new) && (home.join(SET_ASIDE).exists() || vote::has_vote(&new));
    if !log.exists() && is_complete() { new } else { log }
}

/// Moves a complete new log into place, or deletes an incomplete one. A crash may have left either.
pub(crate) fn finish(home: &Path) -> io::Result<()> {
    let new = home.join(NEW);
    if locate(home) == new { quilt_durable::rename(&new, &log_of(home)) } else { files::remove_dir(&new) }
}

pub(super) fn stage(home: &Path) -> io::Result<StagedDirectory> {
    StagedDirectory::create(home.join(NEW))
}

/// Whether the log has yet to be created. Releases up to 0.5.0 built it under its final name, and the file of the vote
/// came last.
pub(crate) fn is_unborn(log: &Path) -> io::Result<bool> {
    Ok(!log.exists() || !(vote::has_file(log) || has_rows(log)? || read_marker(log)?.is_some()))
}

/// Creates the first log of a replica, if [`is_unborn`] says so.
pub(crate) fn create_first(home: &Path, memory: &Memory) -> Result<(), LogError> {
    let log = log_of(home);
    let failed = |error: io::Error| LogError::Open(format!("{}: {error}", log.display()));
    if !is_unborn(&log).map_err(failed)? {
        return Ok(());
    }

    let staged = stage(home).map_err(failed)?;
    drop(RocksLog::open(staged.path(), memory)?);
    files::remove_dir(&log).map_err(failed)?;
    staged.publish(&log).map(drop).map_err(failed)
}

/// Why a log is damaged, if the replica marked it.
pub(crate) fn read_marker(log: &Path) -> io::Result<Option<String>> {
    let reverted = files::read_optional(&log.join(REVERTED))?;
    let marker = files::read_optional(&log.join(MARKER))?.or(reverted);
    Ok(marker.map(|text| String::from_utf8_lossy(&text).into_owned()))
}

/// What the files of a log say.
pub(crate) enum Files {
    Sound,
    /// The last write is incomplete, as a power cut can leave it. It was never acknowledged.
    Torn(Cut),
    /// Why it is unknown which entries exist.
    Damaged(String),
}

/// Finds the damage that RocksDB would overlook when it opens a log. Changes nothing.
pub(crate) fn inspect_files(log: &Path) -> io::Result<Files> {
    if !log.join("CURRENT").exists() && has_rows(log)? {
        // RocksDB would create a new database next to the existing tables.
        return Ok(Files::Damaged("CURRENT is missing".into()));
    }
    // RocksDB always creates a new write-ahead log before it deletes the old one, but takes a missing one for empty.
    if files::has_extension(log, "sst")? && !files::has_extension(log, "log")? {
        return Ok(Files::Damaged("its write-ahead log is missing".into()));
    }
    if let Some(reason) = damage_in_manifest(log)? {
        return Ok(Files::Damaged(reason));
    }

    Ok(match inspect(log)? {
        Tail::Whole => Files::Sound,
        Tail::Torn(cut) => Files::Torn(cut),
        Tail::Damaged { file, at } => Files::Damaged(damaged_at(&file, at)),
    })
}

fn has_rows(log: &Path) -> io::Result<bool> {
    for entry in std::fs::read_dir(log)? {
        let entry = entry?;
        let name = entry.file_name().into_encoded_bytes();
        if name.ends_with(b".sst") || (name.ends_with(b".log") && entry.metadata()?.len() > 0) {
            return Ok(true);
        }
    }
    Ok(false)
}
