//! Offline check: reads everything in a data directory that no process uses, and says what a start would do with it.
//! Changes nothing.
//!
//! Reading is enough to detect changed bytes, since every block has a checksum. The directory holds the Raft log, the
//! *state* (the RocksDB database that results from applying the log), and snapshots of the state. What a crash has left
//! unfinished is no problem, because a start finishes or deletes it.

use std::path::{Path, PathBuf};

use quilt_state::Family;
use quilt_state::audit::audit;
use rocksdb::{DB, ErrorKind, IteratorMode, ReadOptions};

use crate::damage::{self, DamageMarker};
use crate::db::{self, Memory};
use crate::format::{self, IdentityFile};
use crate::home::{self, HomeError};
use crate::log::directory::{self, Files};
use crate::log::{LogOutline, Loss, check_entries, damage_in_manifest, is_salvageable, read_outline};
use crate::snapshot::{self, io_error, machine_state};
use crate::state::{RocksStore, cf};
use crate::{files, restore};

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

impl Report {
    /// Adds a problem. The remedy of the report is the gravest that any problem needs.
    pub fn add(&mut self, problem: String, remedy: Remedy) {
        self.problems.push(problem);
        self.remedy = self.remedy.max(remedy);
    }
}

/// How a problem can be fixed. With any remedy but the first, the replica does not serve after a start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Remedy {
    /// Start the replica: it repairs itself from its own intact data or from a peer.
    #[default]
    Start,
    /// Correct what the problem names, such as the mode of the directory. The data is not affected.
    Correct,
    /// Replace the replica: its Raft vote, entries of its log or the file that identifies it are lost, so it must not
    /// start again.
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
    let holder_of = |name| restore::find_holder(dir, name);
    let Some(stored) = format::read(&holder_of("identity"))? else {
        report.add(format!("{} holds no data of a replica", dir.display()), Remedy::Replace);
        return Ok(report);
    };
    if let Err(error) = home::check_mode(dir) {
        report.add(error.to_string(), Remedy::Correct);
    }

    if let Some(reason) = home::find_lost_log(&holder_of("log")).map_err(io_error(dir))? {
        report.add(format!("the directory is incomplete: {reason}"), Remedy::Replace);
    }

    let log_dir = directory::locate(&holder_of("log"));
    let log = check_log(&log_dir, &mut report).map_err(io_error(&log_dir))?;

    // Only a replica that has never voted creates a state, and it cannot fetch one instead.
    let state_home = holder_of("state");
    let is_new = log.is_some_and(|log| log.is_empty());
    let applied = if is_new && is_state_unborn(&state_home, &log_dir) {
        Some(0)
    } else {
        let remedy = if is_new { Remedy::Replace } else { Remedy::Start };
        check_state(&state_home, remedy, &mut report).map_err(io_error(&state_home))?
    };

    let snapshot = check_snapshot(&holder_of("snapshots"), &stored, &mut report)?;
    if let Some(log) = log {
        compare(&log, applied, snapshot, &mut report);
    }
    Ok(report)
}

/// Reads the files and the entries of the Raft log. Returns its outline unless it is damaged.
fn check_log(dir: &Path, report: &mut Report) -> std::io::Result<Option<LogOutline>> {
    if directory::is_unborn(dir)? {
        return Ok(Some(LogOutline::default()));
    }

    let mut damage = Vec::new();
    match directory::inspect_files(dir) {
        Ok(Files::Sound) => {}
        Ok(Files::Torn(cut)) => {
            tracing::info!(file = %cut.file.display(), at = cut.end, "the last log write is incomplete");
        }
        Ok(Files::Damaged(reason)) => damage.push(reason),
        Err(error) => damage.push(error.to_string()),
    }

    let mut outline = None;
    match db::open_log_read_only(dir) {
        Ok(db) => match check_entries(&db) {
            Ok(entries) => {
                report.log_entries = entries;
                outline = read_outline(&db).ok();
            }
            Err(error) => damage.push(error.to_string()),
        },
        Err(error) => damage.push(error.to_string()),
    }

    if let Some(why) = directory::read_marker(dir)? {
        damage.push(format!("marked as damaged by the replica: {why}"));
    }
    if damage.is_empty() {
        return Ok(outline);
    }

    for reason in damage {
        report.add(format!("log: {reason}"), Remedy::Start);
    }
    if !is_salvageable(dir)? {
        report.add("log: its vote is lost as well".to_owned(), Remedy::Replace);
    }
    Ok(None)
}

/// Whether the first start was interrupted before it had created the database of the state.
fn is_state_unborn(home: &Path, log_dir: &Path) -> bool {
    if !home::pointer(home).exists() {
        return !log_dir.exists();
    }

    let state = current_state(home);
    let lacks_a_family = || {
        let opened = db::open_state_read_only(&state, &Memory::default());
        opened.is_err_and(|error| error.kind() == ErrorKind::InvalidArgument)
    };
    let lacks_tables = files::has_extension(&state, "sst").is_ok_and(|has_tables| !has_tables);
    lacks_tables && (!state.join("CURRENT").exists() || lacks_a_family())
}

/// Reads the markers, RocksDB's manifest and all rows of the state, and verifies its hash. Returns the last applied
/// entry, unless a start would set the state aside at once.
fn check_state(home: &Path, remedy: Remedy, report: &mut Report) -> std::io::Result<Option<u64>> {
    let state = current_state(home);
    let mut damage = Vec::from_iter(damage_in_manifest(&state)?);
    match machine_state(&state, &Memory::default()) {
        Ok(machine) => report.applied_index = machine.map_or(0, |machine| machine.applied_index),
        Err(error) => damage.push(error.to_string()),
    }
    if let Some(why) = damage::read_marker(home)? {
        damage.push(format!("marked as damaged by the replica: {why}"));
    }

    let applied = damage.is_empty().then_some(report.applied_index);
    for reason in damage {
        report.add(format!("state: {reason}"), remedy);
    }
    if let Ok(db) = db::open_state_read_only(&state, &Memory::default()) {
        check_rows(db, report);
    }

    if let Some(how) = damage::read_conflict(home)? {
        report.add(format!("state: in conflict with the other replicas: {how}"), Remedy::ChooseHistory);
    }
    Ok(applied)
}

fn check_rows(db: DB, report: &mut Report) {
    for family in Family::ALL {
        match count_rows(&db, family) {
            Ok(rows) => report.state_rows += rows,
            Err(error) => report.add(format!("state, family {}: {error}", family.name()), Remedy::Start),
        }
    }

    // Compare the rows with the state's hash. Ignore a failure to read them, which the loop above has reported.
    if let Ok(audit) = audit(&RocksStore::new(db, DamageMarker::detached()))
        && !audit.matches()
    {
        let found = audit.found;
        let expected = audit.expected;
        report.add(format!("state: its rows have the hash {found}, but {expected} is expected"), Remedy::Start);
    }
}

/// Verifies the files of the snapshot that a start uses, and returns the last entry that it covers.
fn check_snapshot(home: &Path, stored: &IdentityFile, report: &mut Report) -> Result<Option<u64>, HomeError> {
    for problem in snapshot::list_damaged_manifests(home).map_err(io_error(home))? {
        report.add(problem, Remedy::Start);
    }

    let Some(newest) = snapshot::find_newest(home, stored)? else { return Ok(None) };
    for file in 0..newest.manifest().files.len() {
        if let Some(problem) = newest.damage(file)? {
            report.add(problem, Remedy::Start);
        }
    }
    Ok(Some(newest.manifest().index))
}

/// Checks that an undamaged log, the state at entry `applied` and the snapshot at entry `snapshot` belong together.
fn compare(log: &LogOutline, applied: Option<u64>, snapshot: Option<u64>, report: &mut Report) {
    let is_completed = applied.is_some_and(|applied| log.is_completed_by(applied));
    let lost = match log.loss {
        Some(Loss::Upto(index)) if !is_completed => Some(format!("entries up to {index} are lost")),
        Some(Loss::Unknown) => Some("an unknown number of entries is lost".to_owned()),
        Some(Loss::Upto(_)) | None => None,
    };
    if let Some(lost) = lost {
        return report.add(format!("log: {lost} and not yet recovered"), Remedy::Start);
    }

    let Some(applied) = applied else { return };
    if let Some(reason) = log.find_mismatch(applied) {
        report.add(format!("the directory is incomplete: {reason}"), Remedy::Replace);
    }
    if let Some(covered) = snapshot.filter(|covered| *covered > applied) {
        report.add(format!("state: it ends at log entry {applied}, before its snapshot at {covered}"), Remedy::Replace);
    }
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
