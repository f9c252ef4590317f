//! Tests the guarantees of `LogEngine`, the storage of the Raft log, in memory and on RocksDB, and durability on
//! RocksDB.
#![allow(clippy::unwrap_used, reason = "a failed step fails the test")]

use std::path::{Path, PathBuf};
use std::sync::mpsc;

use bytes::Bytes;
use quilt_storage::{Completion, LogEngine, LogError, LogPosition, LogRecord, Memory, MemoryLog, RocksLog};
use quilt_test_support::measure_written_bytes;

fn record(index: u64, term: u64) -> LogRecord {
    LogRecord { index, term, leader: term % 3, payload: format!("entry {index} of term {term}").into() }
}

fn records(range: std::ops::Range<u64>, term: u64) -> Vec<LogRecord> {
    range.map(|index| record(index, term)).collect()
}

fn position(index: u64, term: u64) -> LogPosition {
    record(index, term).position()
}

/// Makes one call and waits for its completion.
fn wait(call: impl FnOnce(Completion)) -> Result<(), LogError> {
    let (sender, result) = mpsc::channel();
    call(Box::new(move |result| sender.send(result).unwrap()));
    result.recv().unwrap()
}

fn append(log: &dyn LogEngine, records: Vec<LogRecord>) -> Result<(), LogError> {
    wait(|done| log.append(records, done))
}

fn truncate(log: &dyn LogEngine, index: Option<u64>) -> Result<(), LogError> {
    wait(|done| log.truncate_after(index, done))
}

fn purge(log: &dyn LogEngine, upto: LogPosition) -> Result<(), LogError> {
    wait(|done| log.purge(upto, done))
}

fn open(dir: &Path) -> RocksLog {
    RocksLog::open(dir, &Memory::default()).unwrap()
}

/// A log that keeps almost nothing in memory, so that it reads from the database.
fn open_without_tail(dir: &Path) -> RocksLog {
    RocksLog::open(dir, &Memory { log_tail_bytes: 1, ..Memory::default() }).unwrap()
}

/// Runs a test with the log in memory, with the database, and with the database and nearly no entries in memory.
fn on_each(check: impl Fn(&dyn LogEngine)) {
    check(&MemoryLog::new());
    let dir = tempfile::tempdir().unwrap();
    check(&open(dir.path()));
    let dir = tempfile::tempdir().unwrap();
    check(&open_without_tail(dir.path()));
}

/// `read` returns the whole range or an error. `read_limited` returns at least one entry, however low its byte limit.
#[test]
fn reads_are_whole_or_an_error() {
    on_each(|log| {
        append(log, records(0..10, 1)).unwrap();
        assert_eq!(log.read(0..10).unwrap(), records(0..10, 1));
        assert_eq!(log.read(3..5).unwrap(), records(3..5, 1));
        assert_eq!(log.read(5..5).unwrap(), vec![]);
        assert!(matches!(log.read(5..11), Err(LogError::Missing { from: 5, to: 11, first: 0, end: 10 })));

        assert_eq!(log.read_limited(2..10, 0).unwrap(), records(2..3, 1));
        let two = record(2, 1).size() + record(3, 1).size();
        assert_eq!(log.read_limited(2..10, two).unwrap(), records(2..4, 1));
        assert_eq!(log.read_limited(2..10, u64::MAX).unwrap(), records(2..10, 1));
        assert!(log.read_limited(10..11, 0).is_err());
    });
}

/// Entries stay consecutive: appends must follow the last entry, truncation removes from the end, and purging from the
/// start.
#[test]
fn entries_stay_consecutive() {
    on_each(|log| {
        append(log, records(0..10, 1)).unwrap();
        assert!(matches!(append(log, records(11..12, 1)), Err(LogError::Hole { expected: 10, found: 11 })));
        assert!(matches!(append(log, records(9..10, 1)), Err(LogError::Hole { expected: 10, found: 9 })));
        assert!(append(log, vec![record(10, 1), record(12, 1)]).is_err());
        assert_eq!(log.bounds().last, Some(position(9, 1)), "a refused append changes nothing");

        truncate(log, Some(6)).unwrap();
        assert_eq!(log.bounds().last, Some(position(6, 1)));
        assert!(log.read(6..8).is_err());
        append(log, records(7..9, 2)).unwrap();
        assert_eq!(log.read(6..9).unwrap(), vec![record(6, 1), record(7, 2), record(8, 2)]);
        truncate(log, Some(100)).unwrap();
        assert_eq!(log.bounds().last, Some(position(8, 2)), "there is nothing after 100");

        purge(log, position(3, 1)).unwrap();
        assert_eq!(log.bounds().purged, Some(position(3, 1)));
        assert!(log.read(3..5).is_err());
        assert_eq!(log.read(4..6).unwrap(), records(4..6, 1));
        purge(log, position(2, 1)).unwrap();
        assert_eq!(log.bounds().purged, Some(position(3, 1)), "an earlier purge changes nothing");
        assert!(matches!(truncate(log, Some(2)), Err(LogError::Purged { index: 2, purged: 3 })));
        assert!(matches!(truncate(log, None), Err(LogError::Purged { .. })));

        truncate(log, Some(3)).unwrap();
        assert_eq!(log.bounds().last, Some(position(3, 1)), "an empty log ends at its purged position");
        assert!(append(log, records(5..6, 3)).is_err());
        append(log, records(4..6, 3)).unwrap();
        assert_eq!(log.read(4..6).unwrap(), records(4..6, 3));
    });
}

/// A purge beyond the last entry empties the log, which then continues after the purged position. Raft needs this after
/// it has installed a snapshot.
#[test]
fn purge_beyond_the_end() {
    on_each(|log| {
        append(log, records(0..5, 1)).unwrap();
        purge(log, position(20, 4)).unwrap();
        assert_eq!(log.bounds().last, Some(position(20, 4)));
        assert_eq!(log.bytes(), 0);
        assert!(append(log, records(5..6, 4)).is_err());
        append(log, records(21..23, 4)).unwrap();
        assert_eq!(log.read(21..23).unwrap(), records(21..23, 4));
    });

    on_each(|log| {
        purge(log, position(7, 2)).unwrap();
        append(log, records(8..9, 2)).unwrap();
        assert_eq!(log.read(8..9).unwrap(), records(8..9, 2));
    });

    on_each(|log| {
        append(log, records(0..5, 1)).unwrap();
        truncate(log, None).unwrap();
        assert_eq!(log.bounds().last, None);
        append(log, records(0..2, 2)).unwrap();
        assert_eq!(log.read(0..2).unwrap(), records(0..2, 2));
    });
}

/// The size of the log follows appends, truncations and purges. `purgeable` returns the last index that can be purged
/// while the log keeps at least the given number of bytes.
#[test]
fn bytes_are_counted() {
    on_each(|log| {
        append(log, (0..100).map(|index| LogRecord { payload: vec![7; 952].into(), ..record(index, 1) }).collect())
            .unwrap();
        assert_eq!(log.bytes(), 100_000);
        assert_eq!(log.purgeable(100_000).unwrap(), None);
        assert_eq!(log.purgeable(100_001).unwrap(), None);
        assert_eq!(log.purgeable(99_000).unwrap(), Some(0));
        assert_eq!(log.purgeable(98_500).unwrap(), Some(0));
        assert_eq!(log.purgeable(0).unwrap(), Some(99));

        purge(log, position(49, 1)).unwrap();
        assert_eq!(log.bytes(), 50_000);
        assert_eq!(log.purgeable(20_000).unwrap(), Some(79));

        truncate(log, Some(59)).unwrap();
        assert_eq!(log.bytes(), 10_000);
        assert_eq!(log.purgeable(10_000).unwrap(), None);
    });
}

/// A log has the same entries, purged and last positions, vote, committed position and size after it was closed and
/// opened again.
#[test]
fn a_log_can_be_reopened() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path());
    append(&log, records(0..50, 1)).unwrap();
    wait(|done| log.save_vote("vote".into(), done)).unwrap();
    log.save_committed("forty".into());
    purge(&log, position(9, 1)).unwrap();
    truncate(&log, Some(39)).unwrap();
    append(&log, records(40..45, 2)).unwrap();
    let bytes = log.bytes();
    drop(log);

    for open in [open, open_without_tail] {
        let log = open(dir.path());
        assert_eq!(log.bounds().purged, Some(position(9, 1)));
        assert_eq!(log.bounds().last, Some(position(44, 2)));
        assert_eq!(log.vote(), Some(Bytes::from("vote")));
        assert_eq!(log.committed(), Some(Bytes::from("forty")));
        assert_eq!(log.bytes(), bytes);
        assert_eq!(log.read(10..40).unwrap(), records(10..40, 1));
        assert_eq!(log.read(40..45).unwrap(), records(40..45, 2));

        append(&log, records(45..46, 2)).unwrap();
        assert_eq!(log.read(44..46).unwrap(), records(44..46, 2));
        truncate(&log, Some(44)).unwrap();
    }
}

/// Acknowledged writes survive a crash: a copy of the directory of an open log has all of them.
#[test]
fn acknowledged_writes_survive_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path());
    append(&log, records(0..20, 1)).unwrap();
    wait(|done| log.save_vote("two".into(), done)).unwrap();
    truncate(&log, Some(14)).unwrap();

    let copy = copy_of(dir.path());
    let killed = open(copy.path());
    assert_eq!(killed.read(0..15).unwrap(), records(0..15, 1));
    assert_eq!(killed.bounds().last, Some(position(14, 1)));
    assert_eq!(killed.vote(), Some(Bytes::from("two")));
}

/// The newest file of the write-ahead log.
fn newest_file(dir: &Path) -> PathBuf {
    let paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|ending| ending == "log")).max().unwrap()
}

/// The offset at which the records of the newest file end.
fn measure_records(dir: &Path) -> usize {
    measure_written_bytes(&newest_file(dir)).unwrap().try_into().unwrap()
}

/// A sync seldom has to store a new length of the file, however long the log grows, and no record is lost by that.
#[test]
fn the_write_ahead_log_is_longer_than_its_records() {
    let dir = tempfile::tempdir().unwrap();
    let log = RocksLog::open(dir.path(), &Memory { log_memtable_bytes: 2 << 20, ..Memory::default() }).unwrap();
    let entry = |index| LogRecord { payload: vec![9; 10_000].into(), ..record(index, 1) };

    let mut lengths = std::collections::BTreeSet::new();
    for index in 0..300 {
        append(&log, vec![entry(index)]).unwrap();
        let file = newest_file(dir.path());
        lengths.insert((file.metadata().unwrap().len(), file));
    }
    assert!(lengths.len() < 100, "{lengths:?}");
    assert!(lengths.iter().all(|(length, _)| *length < 2 << 20), "{lengths:?}");

    drop(log);
    assert_eq!(open(dir.path()).read(0..300).unwrap(), (0..300).map(entry).collect::<Vec<_>>());
}

/// If a power failure kept only part of the last write, that write is removed. Everything before it stays, and the log
/// continues from there.
#[test]
fn a_torn_last_write_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path());
    append(&log, records(0..20, 1)).unwrap();
    let before = measure_records(dir.path());
    let large = LogRecord { payload: vec![9; 100_000].into(), ..record(20, 1) };
    append(&log, vec![large]).unwrap();
    let end = measure_records(dir.path());

    // Each case has the length of the file after the power failure, and a range of its bytes that reads as zeros.
    let tears = [
        (end - 3, 0..0),
        (before + 512, 0..0),
        (end, before + 2_048..before + 2_560),
        (end, before + 60_000..before + 61_024),
        (end + 9_000, before + 2_048..before + 2_560),
        (end + 9_000, end - 700..end),
    ];

    for (kept, lost) in tears {
        let copy = copy_of(dir.path());
        let path = newest_file(copy.path());
        let mut content = std::fs::read(&path).unwrap();
        content.truncate(kept);
        content[lost].fill(0);
        std::fs::write(&path, content).unwrap();

        let torn = open(copy.path());
        assert_eq!(torn.bounds().last, Some(position(19, 1)));
        assert_eq!(torn.read(0..20).unwrap(), records(0..20, 1));

        append(&torn, records(20..22, 2)).unwrap();
        drop(torn);
        assert_eq!(open(copy.path()).read(20..22).unwrap(), records(20..22, 2));
    }
}

/// A damaged record that is followed by intact ones is corruption. The log does not open, and nothing is removed.
#[test]
fn damage_in_the_middle_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path());
    for index in 0..20 {
        append(&log, records(index..index + 1, 1)).unwrap();
    }

    let copy = copy_of(dir.path());
    let path = newest_file(copy.path());
    let mut content = std::fs::read(&path).unwrap();
    let middle = measure_records(copy.path()) / 2;
    content[middle] ^= 1;
    std::fs::write(&path, &content).unwrap();

    assert!(matches!(RocksLog::open(copy.path(), &Memory::default()), Err(LogError::Lost { .. })));
    assert_eq!(std::fs::read(&path).unwrap(), content, "nothing was removed");
}

/// The tables of purged entries are deleted for good, so the purged position has to be synced before.
#[test]
fn a_purge_is_synced() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path());
    append(&log, records(0..5, 1)).unwrap();
    let before = log.syncs();

    purge(&log, position(3, 1)).unwrap();

    assert_eq!(log.syncs(), before + 1);
}

/// Completions of entries and votes run in the order of the calls, and queued calls share a sync.
#[test]
fn writes_are_ordered_and_grouped() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path());

    let (sender, results) = mpsc::channel();
    for index in 0..1_000 {
        let sender = sender.clone();
        let done: Completion = Box::new(move |result| sender.send((index, result)).unwrap());
        if index % 10 == 9 {
            log.save_vote(index.to_string().into(), done);
        } else {
            let next_index = log.bounds().last.map_or(0, |last| last.index + 1);
            log.append(vec![LogRecord { index: next_index, ..record(0, 1) }], done);
        }
    }
    assert_eq!(log.vote(), Some(Bytes::from("999")), "a vote can be read before it is durable");

    for expected in 0..1_000 {
        let (index, result) = results.recv().unwrap();
        assert_eq!(index, expected);
        result.unwrap();
    }

    assert_eq!(log.pending_bytes(), 0);
    assert!(log.syncs() < 1_000, "{} syncs for 1,000 calls", log.syncs());
    assert_eq!(log.bounds().last.map(|last| last.index), Some(899));
}

fn copy_of(dir: &Path) -> tempfile::TempDir {
    let copy = tempfile::tempdir().unwrap();
    for entry in std::fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), copy.path().join(entry.file_name())).unwrap();
    }
    copy
}
