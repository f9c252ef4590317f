//! Offline check: reads everything in a data directory that no process uses, and reports damage. Changes nothing.
//!
//! Reading is enough to detect changed bytes, since every block has a checksum. The directory holds the Raft log, the
//! *state* (the RocksDB database that results from applying the log), and snapshots of the state.

use std::path::{Path, PathBuf};

use quilt_state::Family;
use quilt_state::audit::audit;
use rocksdb::{DB, IteratorMode, ReadOptions};

use crate::damage::{self, DamageMarker};
use crate::db::{self, Memory};
use crate::home::{self, Home, HomeError};
use crate::log::{
    LogOutline, Loss, Tail, check_entries, damage_in_manifest, damage_marker, damaged_at, inspect, is_salvageable,
    read_outline,
};
use crate::snapshot::{self, io_error, machine_state};
use crate::state::{RocksStore, cf};

/// The result of [`check`].
#[derive(Debug, Default)]
pub struct Report {
    pub log_entries: u64,
    pub state_rows: u64,
    /// Last log index applied to the state.
    pub applied_index: u64,
    /// One sentence for each problem.
    pub problems: Vec<String>,
    /// How the problems can be fixed.
    pub remedy: Remedy,
}

/// How damage can be repaired.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Remedy {
    /// Start the replica: it repairs itself from its own intact data or from a peer.
    #[default]
    Start,
    /// Replace the replica: its Raft vote or the file that identifies it is lost, so it must not start again.
    Replace,
    /// Choose between two histories: the replica has acknowledged writes that the other replicas have lost.
    ChooseHistory,
}

/// Reads a whole data directory.
///
/// # Errors
/// The directory has a newer format or cannot be read. Damage of its content is reported as problems.
pub fn check(dir: &Path) -> Result<Report, HomeError> {
    let mut report = Report::default();
    if Home::identity_of(dir)?.is_none() {
        report.problems.push(format!("{} holds no data of a replica", dir.display()));
        report.remedy = Remedy::Replace;
        return Ok(report);
    }

    let log_dir = dir.join("log");
    let log = check_log(&log_dir, &mut report)?;
    let mut log_is_damaged = !report.problems.is_empty();
    check_state(&current_state(dir), &mut report)?;

    match log.and_then(|log| log.loss.filter(|_| !log.is_completed_by(report.applied_index))) {
        Some(Loss::Upto(index)) => {
            report.problems.push(format!("log: entries up to {index} are lost and not yet recovered"));
        }
        Some(Loss::Unknown) => {
            report.problems.push("log: an unknown number of entries is lost and not yet recovered".to_owned());
        }
        None => {}
    }

    if let Some(why) = damage_marker(&log_dir) {
        report.problems.push(format!("log: marked as damaged by the replica: {why}"));
        log_is_damaged = true;
    }
    if log_is_damaged && !is_salvageable(&log_dir).map_err(io_error(dir))? {
        report.problems.push("log: its vote is lost as well".to_owned());
        report.remedy = Remedy::Replace;
    }

    if let Some(why) = damage::read_marker(dir).map_err(io_error(dir))? {
        report.problems.push(format!("state: marked as damaged by the replica: {why}"));
    }
    if let Some(how) = damage::read_conflict(dir).map_err(io_error(dir))? {
        report.problems.push(format!("state: in conflict with the other replicas: {how}"));
        report.remedy = Remedy::ChooseHistory;
    }

    report.problems.extend(snapshot::damaged_files(dir).map_err(io_error(dir))?);
    Ok(report)
}

/// Reads the write-ahead log, the entries and RocksDB's manifest of the Raft log, and adds their problems to
/// `report`. Returns the log's outline, if it can be read.
fn check_log(log_dir: &Path, report: &mut Report) -> Result<Option<LogOutline>, HomeError> {
    match inspect(log_dir) {
        Ok(Tail::Whole) => {}
        Ok(Tail::Torn(cut)) => {
            tracing::info!(file = %cut.file.display(), at = cut.end, "the last log write is incomplete");
        }
        Ok(Tail::Damaged { file, at }) => {
            report.problems.push(format!("log: {}", damaged_at(&file, at)));
        }
        Err(error) => report.problems.push(format!("log: {error}")),
    }

    let mut outline = None;
    match db::open_log_read_only(log_dir) {
        Ok(db) => {
            match check_entries(&db) {
                Ok(entries) => report.log_entries = entries,
                Err(error) => report.problems.push(format!("log: {error}")),
            }
            outline = read_outline(&db).ok();
        }
        Err(error) => report.problems.push(format!("log: {error}")),
    }

    if let Some(damage) = damage_in_manifest(log_dir).map_err(io_error(log_dir))? {
        report.problems.push(format!("log: {damage}"));
    }
    Ok(outline)
}

/// Reads RocksDB's manifest and all rows of a state, verifies its hash, and adds the problems to `report`.
fn check_state(state: &Path, report: &mut Report) -> Result<(), HomeError> {
    if let Some(damage) = damage_in_manifest(state).map_err(io_error(state))? {
        report.problems.push(format!("state: {damage}"));
    }

    match machine_state(state, &Memory::default()) {
        Ok(machine) => report.applied_index = machine.map_or(0, |machine| machine.applied_index),
        Err(error) => report.problems.push(format!("state: {error}")),
    }

    match db::open_state_read_only(state, &Memory::default()) {
        Ok(db) => {
            for family in Family::ALL {
                match count_rows(&db, family) {
                    Ok(rows) => report.state_rows += rows,
                    Err(error) => report.problems.push(format!("state, family {}: {error}", family.name())),
                }
            }

            // Compare the rows with the state's hash. Ignore a failure to read them, which the loop above has reported.
            if let Ok(audit) = audit(&RocksStore::new(db, DamageMarker::detached()))
                && !audit.matches()
            {
                let found = audit.found;
                let expected = audit.expected;
                report.problems.push(format!("state: its rows have the hash {found}, but {expected} is expected"));
            }
        }
        Err(error) => report.problems.push(format!("state: {error}")),
    }
    Ok(())
}

fn current_state(dir: &Path) -> PathBuf {
    let name = std::fs::read_to_string(home::pointer(dir)).unwrap_or_default();
    home::states(dir).join(name.trim())
}

fn count_rows(db: &DB, family: Family) -> Result<u64, String> {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options.set_total_order_seek(true);
    let family = cf(db, family).map_err(|error| error.to_string())?;

    let mut rows = 0;
    for row in db.iterator_cf_opt(family, options, IteratorMode::Start) {
        row.map_err(|error| error.to_string())?;
        rows += 1;
    }
    Ok(rows)
}
