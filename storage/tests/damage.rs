//! Flipped bytes and missing files in a data directory are detected, repaired, or harmless. No read returns wrong data,
//! and no acknowledged entry disappears silently.
//!
//! The directory has two RocksDB databases: the Raft *log*, and the *state* that results from applying it. A damaged
//! state is *set aside*: moved to another directory. A log's *loss* of entries is *resolved* once a restored state
//! covers them.
#![allow(clippy::unwrap_used, reason = "a failed step fails the test")]

mod directory;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use directory::{copy_tree, wait};
use quilt_proto::{Command, Compare, Entry, Key, Op, Txn};
use quilt_state::audit::audit;
use quilt_state::{Family, Input, Machine, Payload, Position, Store};
use quilt_storage::{
    Home, HomeError, Identity, LogEngine, LogError, LogPosition, LogRecord, Loss, Memory, Remedy, RocksLog, check,
};

const KEYS: u64 = 60;

fn open(dir: &Path) -> Result<Home, HomeError> {
    Home::open(dir, Identity { cluster: "plane".into(), replica: 1 })
}

fn txn(n: u64) -> Txn {
    let key = Key::new("c", "", "things", "ns", &format!("k{:03}", n % KEYS)).unwrap();
    let op = if n % 7 == 6 { Op::delete(&key) } else { Op::put(&key, format!("value {n} ").repeat(20)) };
    Txn::new(Vec::<Compare>::new(), vec![op])
}

/// Creates a data directory with a vote, log entries and a flushed state.
fn create(dir: &Path) {
    let home = open(dir).unwrap();
    let mut machine = Machine::open(Arc::new(home.state.clone())).unwrap();
    wait(|done| home.log.save_vote("vote".into(), done));
    let record = |n| LogRecord { index: n, term: 1, leader: 1, payload: format!("entry {n} ").repeat(5).into() };
    wait(|done| home.log.append(vec![record(0)], done));

    for n in 1..=200_u64 {
        wait(|done| home.log.append(vec![record(n)], done));
        let entry = Entry { at_ms: n, wall_ms: n, commands: vec![Command::from(txn(n))] };
        let position = Position { index: n, term: 1, leader: 1 };
        machine.apply(&[Input { position, payload: Payload::Entry(entry) }]).unwrap();
    }

    home.state.flush().unwrap();
}

type Rows = BTreeMap<(Family, Vec<u8>), Vec<u8>>;

fn rows(home: &Home) -> Result<Rows, quilt_state::StoreError> {
    let mut rows = BTreeMap::new();
    for family in Family::ALL {
        home.state.scan(family, &[], &[0xff; 64], &mut |key, value| {
            rows.insert((family, key.to_vec()), value.to_vec());
            quilt_state::Step::Next
        })?;
    }
    Ok(rows)
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { found.extend(files(&path)) } else { found.push(path) }
    }
    found.sort();
    found
}

/// Offsets in a file, evenly spread and including both ends.
fn offsets(length: u64, count: u64) -> Vec<u64> {
    let step = (length / count).max(1);
    let mut offsets: Vec<u64> = (0..length).step_by(usize::try_from(step).unwrap()).chain([length - 1]).collect();
    offsets.dedup();
    offsets
}

fn flip(path: &Path, at: u64) {
    let mut content = std::fs::read(path).unwrap();
    content[usize::try_from(at).unwrap()] ^= 0x10;
    std::fs::write(path, content).unwrap();
}

/// How many flipped bytes were detected by a read, were detected at the start, or were harmless.
#[derive(Debug, Default)]
struct Tally {
    by_a_read: u32,
    at_start: u32,
    harmless: u32,
}

/// A flipped byte in any file of the state is harmless, detected when the directory is opened, or detected by the read
/// that meets it. In the last case the error names the damaged column family, and the next start sets the state aside.
#[test]
fn a_flipped_byte_of_the_state_is_never_served() {
    let original = tempfile::tempdir().unwrap();
    let work = tempfile::tempdir().unwrap();
    create(original.path());
    let written = rows(&open(original.path()).unwrap()).unwrap();

    let mut tally = Tally::default();
    for file in files(&original.path().join("state")) {
        let relative = file.strip_prefix(original.path()).unwrap();
        let length = std::fs::metadata(&file).unwrap().len();
        // Skip RocksDB's diagnostic log, which nothing reads.
        if length == 0 || file.file_name().is_some_and(|name| name == "LOG") {
            continue;
        }

        for at in offsets(length, if file.extension().is_some_and(|ending| ending == "sst") { 10 } else { 4 }) {
            let dir = work.path().join("data");
            copy_tree(original.path(), &dir);
            flip(&dir.join(relative), at);
            let place = format!("{} at {at}", relative.display());

            let home = open(&dir).unwrap_or_else(|error| panic!("{place}: {error}"));
            match home.snapshots.missing() {
                Some(_) => tally.at_start += 1,
                None => match audit(&home.state) {
                    Ok(report) => {
                        assert!(report.matches(), "{place}: the hash differs");
                        assert_eq!(rows(&home).unwrap(), written, "{place}: the rows differ");
                        tally.harmless += 1;
                    }
                    Err(error) => {
                        let damage = home.snapshots.damage();
                        let damage = damage.unwrap_or_else(|| panic!("{place}: {error} did not mark the state"));
                        assert!(damage.contains("family") || damage.contains("families"), "{place}: {damage}");
                        drop(home);
                        assert!(Home::is_marked_damaged(&dir), "{place}");

                        // The next start sets the state aside, and keeps it for investigation.
                        let home = open(&dir).unwrap();
                        assert!(home.snapshots.missing().is_some(), "{place}");
                        assert!(home.require_state().is_err(), "{place}");
                        assert!(dir.join("damaged").is_dir(), "{place}");
                        assert_eq!(home.log.bounds().last.unwrap().index, 200, "{place}: the log is complete");
                        tally.by_a_read += 1;
                    }
                },
            }

            std::fs::remove_dir_all(&dir).unwrap();
        }
    }

    assert!(tally.by_a_read > 5, "{tally:?}");
    assert!(tally.at_start > 2, "{tally:?}");
    assert!(tally.harmless > 2, "{tally:?}");
}

/// Reads and checks all entries of a log. If that detects damage, restarts, which recovers the intact part, and reads
/// again.
fn read_log(dir: &Path, home: Home, place: &str) -> Home {
    let bounds = home.log.bounds();
    let first = bounds.purged.map_or(0, |p| p.index + 1);
    let end = bounds.last.map_or(0, |last| last.index + 1);
    match home.log.read(first..end.max(first)) {
        Ok(records) => {
            for record in records {
                assert_eq!(record.payload, format!("entry {} ", record.index).repeat(5), "{place}");
            }
            home
        }
        Err(error) => {
            assert!(home.log.damage().is_some(), "{place}: {error} did not mark the log");
            drop(home);
            assert!(Home::is_marked_damaged(dir), "{place}");
            let home = open(dir).unwrap_or_else(|error| panic!("{place}, after a restart: {error}"));
            assert!(home.log.loss().is_some(), "{place}");
            assert!(!Home::is_marked_damaged(dir), "{place}");
            read_log(dir, home, place)
        }
    }
}

/// Resolves the loss of a log as if a state up to entry 200 had been restored. Checks that the log continues with entry
/// 201, also after a restart.
fn resolve_loss(dir: &Path, home: Home, place: &str) {
    let at = LogPosition { index: 200, term: 1, leader: 1 };
    wait(|done| home.log.resolve_loss(at, done));
    assert_eq!(home.log.loss(), None, "{place}");

    let next = LogRecord { index: 201, term: 1, leader: 1, payload: "entry 201 ".repeat(5).into() };
    wait(|done| home.log.append(vec![next], done));

    drop(home);
    let home = open(dir).unwrap();
    assert_eq!(home.log.loss(), None, "{place}");
    let bounds = home.log.bounds();
    assert_eq!(bounds.purged, Some(at), "{place}");
    assert_eq!(bounds.last.map(|last| last.index), Some(201), "{place}");
    assert_eq!(home.log.vote().as_deref(), Some(&b"vote"[..]), "{place}");
}

/// A flipped byte in any file of the log never prevents a start, and never changes an entry. Either all entries are
/// intact, or the log reports which ones it has lost; the vote is always there. Only damage of the last entry can look
/// like a torn write, and is then removed silently.
#[test]
fn a_flipped_byte_of_the_log_is_repaired() {
    let original = tempfile::tempdir().unwrap();
    let work = tempfile::tempdir().unwrap();
    create(original.path());

    let mut upto = 0;
    let mut unknown = 0;
    let mut harmless = 0;
    let mut torn = 0;
    // Round 0 has all entries in RocksDB's write-ahead log. Round 1 has most of them in a table (an `.sst` file).
    for round in 0..2 {
        if round == 1 {
            let home = open(original.path()).unwrap();
            wait(|done| home.log.save_vote("vote".into(), done));
        }
        for file in files(&original.path().join("log")) {
            let relative = file.strip_prefix(original.path()).unwrap();
            let length = std::fs::metadata(&file).unwrap().len();
            if length == 0 || file.file_name().is_some_and(|name| name.to_string_lossy().starts_with("LOG")) {
                continue;
            }

            for at in offsets(length, 8) {
                let dir = work.path().join("data");
                copy_tree(original.path(), &dir);
                flip(&dir.join(relative), at);
                let place = format!("{} at {at}", relative.display());

                let home = open(&dir).unwrap_or_else(|error| panic!("{place}: {error}"));
                let home = read_log(&dir, home, &place);
                assert_eq!(home.log.vote().as_deref(), Some(&b"vote"[..]), "{place}");
                match home.log.loss() {
                    None => {
                        let last = home.log.bounds().last.unwrap().index;
                        assert!(last >= 199, "{place}: the log ends at {last}");
                        if last == 200 { harmless += 1 } else { torn += 1 }
                    }
                    Some(loss) => {
                        assert!(dir.join("damaged-log").is_dir(), "{place}");
                        assert!(!check(&dir).unwrap().problems.is_empty(), "{place}");
                        match loss {
                            Loss::Upto(index) => {
                                assert!(index < 200, "{place}");
                                assert_eq!(home.log.bounds().last.unwrap().index, 200, "{place}");
                                upto += 1;
                            }
                            Loss::Unknown => unknown += 1,
                        }
                        if (upto + unknown) % 3 == 0 {
                            resolve_loss(&dir, home, &place);
                        }
                    }
                }

                std::fs::remove_dir_all(&dir).unwrap();
            }
        }
    }

    let tally = format!("{upto} up to an entry, {unknown} unknown, {harmless} harmless, {torn} torn");
    assert!(unknown > 5, "{tally}");
    assert!(harmless > 5, "{tally}");
}

/// If a log has several RocksDB tables, the entries after the damage are kept, whichever table is damaged.
#[test]
fn entries_after_the_damage_are_kept() {
    let original = tempfile::tempdir().unwrap();
    {
        let home = open(original.path()).unwrap();
        wait(|done| home.log.save_vote("vote".into(), done));
    }

    for part in 0..4_u64 {
        let home = open(original.path()).unwrap();
        let next = home.log.bounds().last.map_or(0, |last| last.index + 1);
        let records = (next..=part * 500 + 500).map(|index| LogRecord {
            index,
            term: 1 + part,
            leader: 1,
            payload: format!("entry {index} ").repeat(5).into(),
        });
        wait(|done| home.log.append(records.collect(), done));
    }

    drop(open(original.path()).unwrap());
    let tables: Vec<PathBuf> = files(&original.path().join("log"))
        .into_iter()
        .filter(|file| {
            file.extension().is_some_and(|ending| ending == "sst") && std::fs::metadata(file).unwrap().len() > 5_000
        })
        .collect();
    assert_eq!(tables.len(), 4);

    for (part, table) in (0_u64..).zip(&tables) {
        let work = tempfile::tempdir().unwrap();
        let dir = work.path().join("data");
        copy_tree(original.path(), &dir);
        flip(&dir.join(table.strip_prefix(original.path()).unwrap()), 1_000);
        let place = format!("table {part}");

        let home = read_log(&dir, open(&dir).unwrap(), &place);
        let Some(Loss::Upto(lost)) = home.log.loss() else { panic!("{place}: {:?}", home.log.loss()) };
        assert!((part * 500 + 1..part * 500 + 500).contains(&lost), "{place}: {lost}");
        let bounds = home.log.bounds();
        assert_eq!((bounds.purged.unwrap().index, bounds.last.unwrap().index), (lost, 2_000), "{place}");
        assert_eq!(home.log.read(lost + 1..2_001).unwrap().len() as u64, 2_000 - lost, "{place}");
        drop(home);

        // The restored state may end at the last lost entry, at a later one, or after the end of the log.
        for at in [lost, lost + 1, 2_000, 2_500] {
            let again = work.path().join("again");
            copy_tree(&dir.join("log"), &again);
            let log = RocksLog::open(&again, &Memory::default()).unwrap();
            wait(|done| log.resolve_loss(LogPosition { index: at, term: 9, leader: 0 }, done));
            drop(log);

            let log = RocksLog::open(&again, &Memory::default()).unwrap();
            assert_eq!(log.loss(), None, "{place}");
            assert_eq!(log.vote().as_deref(), Some(&b"vote"[..]), "{place}");
            let bounds = log.bounds();
            assert_eq!((bounds.purged.unwrap().index, bounds.last.unwrap().index), (at, at.max(2_000)), "{place}");
            assert_eq!(log.read(at + 1..at.max(2_000) + 1).unwrap().len() as u64, 2_000 - at.min(2_000));
            drop(log);
            std::fs::remove_dir_all(&again).unwrap();
        }
    }
}

/// The Raft vote is stored twice: in the log's database and in the file `VOTE`. If both copies are damaged, opening the
/// directory fails and changes nothing. If one copy is intact, the log is recovered, also after a crash in the middle
/// of the recovery.
#[test]
fn a_damaged_log_without_its_vote_is_refused() {
    let original = tempfile::tempdir().unwrap();
    create(original.path());

    let log = original.path().join("log");
    let wal = files(&log).into_iter().find(|file| file.extension().is_some_and(|ending| ending == "log")).unwrap();
    flip(&wal, 100);
    flip(&log.join("VOTE"), 100);

    let report = check(original.path()).unwrap();
    assert_eq!(report.remedy, Remedy::Replace, "{:?}", report.problems);
    assert!(report.problems.iter().any(|problem| problem.contains("its vote is lost as well")));

    for _ in 0..2 {
        match open(original.path()) {
            Err(HomeError::Log(error @ LogError::Lost { .. })) => {
                assert!(error.to_string().contains("vote"), "{error}");
                assert!(error.to_string().contains(".log"), "{error}");
            }
            other => panic!("{other:?}"),
        }
    }

    flip(&log.join("VOTE"), 100);
    let report = check(original.path()).unwrap();
    assert!(!report.problems.is_empty(), "{:?}", report.problems);
    assert!(report.remedy == Remedy::Start, "{:?}", report.problems);

    std::fs::create_dir(original.path().join("log.new")).unwrap();
    let home = open(original.path()).unwrap();
    assert_eq!(home.log.loss(), Some(Loss::Unknown));
    drop(home);

    // A recovery builds a new log in `log.new`, renames `log` to `damaged-log`, and then renames `log.new` to `log`.
    // Leave the directory as a crash between these two renames would.
    std::fs::rename(&log, original.path().join("log.new")).unwrap();
    let home = open(original.path()).unwrap();
    assert_eq!(home.log.loss(), Some(Loss::Unknown));
    assert_eq!(home.log.vote().as_deref(), Some(&b"vote"[..]));

    // The vote is kept even if the state is lost as well.
    drop(home);
    std::fs::remove_file(original.path().join("state/CURRENT")).unwrap();
    let home = open(original.path()).unwrap();
    assert!(home.snapshots.missing().is_some());
    assert!(home.log.loss().is_some());
    assert_eq!(home.log.vote().as_deref(), Some(&b"vote"[..]));
}

/// For each essential file of a database, calls `test` with a copy of the data directory that lacks this file.
fn without_each_file(original: &Path, database: &str, mut test: impl FnMut(&Path, &str)) {
    let work = tempfile::tempdir().unwrap();
    for file in files(&original.join(database)) {
        let relative = file.strip_prefix(original).unwrap();
        let name = file.file_name().unwrap().to_str().unwrap().to_owned();
        // Skip files that are not essential. An empty write-ahead log is one of them, and that of the state is always
        // empty.
        let has_writes = name.ends_with(".log") && std::fs::metadata(&file).unwrap().len() > 0;
        if !(name == "CURRENT" || name.ends_with(".sst") || name.starts_with("MANIFEST") || has_writes) {
            continue;
        }

        let dir = work.path().join("data");
        copy_tree(original, &dir);
        std::fs::remove_file(dir.join(relative)).unwrap();
        test(&dir, &name);
        std::fs::remove_dir_all(&dir).unwrap();
    }
}

/// A missing file of the state is detected. Log and vote are unaffected.
#[test]
fn missing_files_of_the_state_are_detected() {
    let original = tempfile::tempdir().unwrap();
    create(original.path());
    without_each_file(original.path(), "state", |dir, name| {
        let home = open(dir).unwrap();
        let lost = home.snapshots.missing().is_some() || audit(&home.state).is_err();
        assert!(lost, "{name}");
        assert_eq!(home.log.vote().as_deref(), Some(&b"vote"[..]));
        drop(home);
        // The offline check reports it as well.
        assert!(!check(dir).unwrap().problems.is_empty(), "{name}");
    });
}

/// A log with a missing file is not mistaken for a shorter or a new one.
#[test]
fn missing_files_of_the_log_are_detected() {
    let original = tempfile::tempdir().unwrap();
    create(original.path());

    // Opening the log again moves its entries to a RocksDB table. The entry that is appended afterwards is only in the
    // write-ahead log.
    let home = open(original.path()).unwrap();
    wait(|done| home.log.truncate_after(Some(199), done));
    let again = LogRecord { index: 200, term: 1, leader: 1, payload: "entry 200 ".repeat(5).into() };
    wait(|done| home.log.append(vec![again], done));
    drop(home);

    let mut removed = Vec::new();
    without_each_file(original.path(), "log", |dir, name| {
        let home = open(dir).unwrap();
        assert!(home.log.loss().is_some(), "{name}");
        assert!(home.log.bounds().last.is_none_or(|last| last.index == 200), "{name}");
        assert_eq!(home.log.vote().as_deref(), Some(&b"vote"[..]), "{name}");
        removed.push(name.to_owned());
    });

    assert!(removed.len() >= 4, "{removed:?}");
    assert!(removed.iter().any(|name| name.ends_with(".log")), "{removed:?}");
}

/// A replica restores a damaged state from its own snapshot. If that is damaged too, it needs the state of another
/// replica.
#[test]
fn the_state_is_restored_from_an_intact_snapshot() {
    let original = tempfile::tempdir().unwrap();
    create(original.path());
    let home = open(original.path()).unwrap();
    home.snapshots.build().unwrap();
    let written = rows(&home).unwrap();

    home.snapshots.mark_state_damaged("marked by a test");
    assert!(home.snapshots.damage().is_some());
    drop(home);

    let home = open(original.path()).unwrap();
    assert_eq!(home.snapshots.missing(), None);
    assert_eq!(home.snapshots.damage(), None);
    assert_eq!(rows(&home).unwrap(), written);
    drop(home);
    assert!(!Home::is_marked_damaged(original.path()));

    let table =
        files(&original.path().join("snapshots")).into_iter().find(|file| file.extension().is_some_and(|e| e == "sst"));
    flip(&table.unwrap(), 100);

    let home = open(original.path()).unwrap();
    home.snapshots.mark_state_damaged("again");
    drop(home);

    let home = open(original.path()).unwrap();
    assert!(home.snapshots.missing().is_some_and(|why| why == "again"));
    assert!(home.snapshots.newest().is_none(), "the damaged snapshot is not kept");
    drop(home);

    // Further starts change nothing, and the damaged state is kept.
    let home = open(original.path()).unwrap();
    assert!(home.snapshots.missing().is_some());
    assert!(original.path().join("damaged").is_dir());
}
