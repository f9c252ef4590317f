//! Tests of whole data directories: opening them, refusing to open them, crashes, and snapshots.
//!
//! A data directory (`Home`) has two RocksDB databases: the Raft *log*, and the *state* that results from applying it.
//! The rows of the state are in column *families*. A *table* is an `.sst` file of RocksDB.
#![allow(clippy::unwrap_used, reason = "a failed step fails the test")]

mod directory;

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use directory::{copy_tree, wait};
use prost::Message;
use quilt_proto::Revision;
use quilt_proto::state::MachineState;
use quilt_state::{Batch, Family, Step, Store};
use quilt_storage::{
    FORMAT, Home, HomeError, Identity, LogEngine, LogPosition, LogRecord, Loss, Manifest, Remedy, Snapshot,
    SnapshotError, SnapshotReceiver, check,
};

fn identity(replica: u64) -> Identity {
    Identity { cluster: "plane".into(), replica }
}

fn open(dir: &Path) -> Home {
    Home::open(dir, identity(1)).unwrap()
}

/// Simulates applying the entry `index`: writes some rows, and then the state machine's own row with that index and the
/// hash of the state. Also saves a vote, as a replica does before it applies anything.
fn apply(home: &Home, index: u64, rows: std::ops::Range<u64>) {
    wait(|done| home.log.save_vote("vote".into(), done));

    let mut batch = Batch::default();
    for row in rows {
        batch.put(Family::Versions, row.to_be_bytes().to_vec(), format!("row {row} of {index}").repeat(20));
        batch.put(Family::Changes, row.to_be_bytes().to_vec(), "change");
    }
    home.state.write(&batch).unwrap();

    let mut batch = Batch::default();
    let (hash_high, hash_low) = quilt_state::audit::audit(&home.state).unwrap().found.halves();
    let machine = MachineState {
        hash_high,
        hash_low,
        revision: index * 10,
        applied_index: index,
        applied_term: 1,
        membership: b"members"[..].into(),
        ..MachineState::default()
    };
    batch.put(Family::Meta, quilt_state::row::MACHINE, machine.encode_to_vec());
    home.state.write(&batch).unwrap();
}

/// Appends entries up to `last`. As in Raft, a log begins with entry 0.
fn log(home: &Home, last: u64) {
    let next = home.log.bounds().last.map_or(0, |last| last.index + 1);
    let records = (next..=last).map(|index| LogRecord { index, term: 1, leader: 1, payload: "entry".into() });
    wait(|done| home.log.append(records.collect(), done));
}

fn applied(home: &Home) -> u64 {
    let row = home.state.get(Family::Meta, quilt_state::row::MACHINE).unwrap().unwrap_or_default();
    MachineState::decode(row).unwrap().applied_index
}

fn rows(home: &Home) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut rows = Vec::new();
    home.state
        .scan(Family::Versions, &[], &[0xff; 9], &mut |key, value| {
            rows.push((key.to_vec(), value.to_vec()));
            Step::Next
        })
        .unwrap();
    rows
}

/// Sends all files that the receiver still needs, in small chunks. Returns the number of bytes.
fn send(from: &Snapshot, to: &mut SnapshotReceiver) -> u64 {
    let mut sent = 0;
    for wanted in to.wanted().unwrap() {
        let mut offset = wanted.offset;
        loop {
            let chunk = from.read(wanted.file, offset, 1000).unwrap();
            if chunk.is_empty() && offset > 0 {
                break;
            }
            to.write(wanted.file, offset, &chunk).unwrap();
            offset += chunk.len() as u64;
            sent += chunk.len() as u64;
            if chunk.is_empty() {
                break;
            }
        }
    }
    sent
}

/// A scan continues, stops or seeks as its callback (the visitor) requests, and ends before the key `to`.
#[test]
fn scans_follow_the_visitor() {
    let dir = tempfile::tempdir().unwrap();
    let home = open(dir.path());
    let mut batch = Batch::default();
    for key in ["a", "b", "c", "d", "e"] {
        batch.put(Family::Meta, key, key);
    }
    batch.put(Family::Sessions, "b", "elsewhere");
    batch.delete(Family::Meta, "c");
    home.state.write(&batch).unwrap();

    let scan = |from: &str, to: &str, visit: &dyn Fn(&[u8]) -> Step| {
        let mut seen = String::new();
        let scanned = home.state.scan(Family::Meta, from.as_bytes(), to.as_bytes(), &mut |key, _| {
            seen.push_str(std::str::from_utf8(key).unwrap());
            visit(key)
        });
        scanned.unwrap();
        seen
    };

    assert_eq!(scan("a", "z", &|_| Step::Next), "abde");
    assert_eq!(scan("b", "e", &|_| Step::Next), "bd");
    assert_eq!(scan("a", "z", &|key| if key == b"b" { Step::Stop } else { Step::Next }), "ab");
    assert_eq!(scan("a", "z", &|key| if key == b"a" { Step::Seek(b"d".to_vec()) } else { Step::Next }), "ade");
    assert_eq!(scan("a", "e", &|_| Step::Seek(b"x".to_vec())), "a");
    assert_eq!(scan("z", "a", &|_| Step::Next), "");
    assert_eq!(home.state.get(Family::Meta, b"c").unwrap(), None);
}

/// The newest version of a key at or below a revision is found in memory and in any table, and never confused with that
/// of another key. A scan visits every row, whichever key it begins at.
#[test]
fn versions_are_found_in_every_table() {
    let dir = tempfile::tempdir().unwrap();
    let home = open(dir.path());
    let key = |n: u64| format!("c\0\0things\0ns\0k{n:03}\0").into_bytes();
    let place = |n: u64, revision: u64| quilt_state::row::version(&key(n), Revision::new(revision));
    let newest = |places: &[bytes::Bytes]| {
        let mut found = Vec::new();
        let read = home.state.first_version(places, &mut |index, value| {
            found.push((index, String::from_utf8(value.to_vec()).unwrap()));
            Step::Next
        });
        read.unwrap();
        found
    };

    // Key n changes at every n-th revision, so each table has only some of the keys.
    for revision in 1..=60 {
        let mut batch = Batch::default();
        for n in (1..=20).filter(|n| revision % n == 0) {
            batch.put(Family::Versions, place(n, revision), format!("{n} at {revision}"));
        }
        home.state.write(&batch).unwrap();
        if revision % 7 == 0 {
            home.state.flush().unwrap();
        }
    }

    for revision in 0..=60 {
        let places: Vec<_> = (0..=21).map(|n| place(n, revision)).collect();
        let expected: Vec<_> = (1..=20)
            .filter(|n| revision / n > 0)
            .map(|n| (usize::try_from(n).unwrap(), format!("{n} at {}", revision / n * n)))
            .collect();
        assert_eq!(newest(&places), expected, "at {revision}");
        for (which, value) in expected {
            assert_eq!(newest(&places[which..=which]), [(0, value)]);
        }
    }

    let all: u64 = (1..=20).map(|n| 60 / n).sum();
    assert_eq!(rows_from(&home, &[]), all);
    assert_eq!(rows_from(&home, &key(11)), (11..=20).map(|n| 60 / n).sum::<u64>());
    assert_eq!(rows_from(&home, b"c\0\0things\0ns\0k0105"), (11..=20).map(|n| 60 / n).sum::<u64>(), "between keys");
}

fn rows_from(home: &Home, from: &[u8]) -> u64 {
    let mut rows = 0;
    let mut count = |_: &[u8], _: &[u8]| {
        rows += 1;
        Step::Next
    };
    home.state.scan(Family::Versions, from, &[0xff; 9], &mut count).unwrap();
    rows
}

/// A crash loses what the state has not flushed: all families fall back to the same log entry. The log still has the
/// later entries.
#[test]
fn a_crash_loses_only_the_unflushed_state() {
    let dir = tempfile::tempdir().unwrap();
    let home = open(dir.path());
    for index in 1..=3 {
        log(&home, index);
    }
    apply(&home, 1, 0..5);
    home.state.flush().unwrap();

    let persisted = |home: &Home| {
        let row = home.state.persisted(Family::Meta, quilt_state::row::MACHINE).unwrap();
        row.map(|row| MachineState::decode(row).unwrap().applied_index)
    };

    apply(&home, 3, 0..9);
    assert_eq!(applied(&home), 3);
    assert_eq!(persisted(&home), Some(1), "entry 3 is not flushed");

    let crashed = tempfile::tempdir().unwrap();
    copy_tree(dir.path(), &crashed.path().join("data"));
    let after = open(&crashed.path().join("data"));
    assert_eq!(applied(&after), 1);
    assert_eq!(rows(&after).len(), 5);
    assert_eq!(after.log.read(1..4).unwrap().len(), 3);

    home.state.flush().unwrap();
    assert_eq!(persisted(&home), Some(3));
    drop(home);
    let home = open(dir.path());
    assert_eq!(applied(&home), 3);
    assert_eq!(rows(&home).len(), 9);
}

/// A directory that is in use, belongs to another replica, is accessible to other users, or has no identity is refused
/// with an error that says so. A missing state is not an error, because it can be restored.
#[test]
fn unusable_directories_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("deep").join("data");
    let home = open(&data);
    assert_eq!(std::fs::metadata(&data).unwrap().permissions().mode() & 0o777, 0o700);
    assert!(matches!(Home::open(&data, identity(1)), Err(HomeError::InUse(_))));

    apply(&home, 1, 0..3);
    log(&home, 1);
    drop(home);

    let refused = Home::open(&data, identity(2)).unwrap_err().to_string();
    assert!(refused.contains("belongs to replica 1"), "{refused}");
    assert_eq!(Home::identity_of(&data).unwrap(), Some(identity(1)));

    std::fs::set_permissions(&data, std::fs::Permissions::from_mode(0o755)).unwrap();
    let refused = Home::open(&data, identity(1)).unwrap_err().to_string();
    assert!(refused.contains("chmod 700"), "{refused}");
    std::fs::set_permissions(&data, std::fs::Permissions::from_mode(0o700)).unwrap();

    let pointer = data.join("state/CURRENT");
    std::fs::remove_file(&pointer).unwrap();
    let home = open(&data);
    assert!(home.snapshots.missing().is_some_and(|why| why.contains("CURRENT")));
    assert_eq!(home.log.bounds().last.map(|last| last.index), Some(1), "the log is unchanged");
    drop(home);

    std::fs::remove_file(data.join("identity")).unwrap();
    assert!(matches!(Home::open(&data, identity(1)), Err(HomeError::Damaged { .. })));
}

/// If the log starts after the last entry applied to the state, entries are missing, and the replica refuses to start.
#[test]
fn a_gap_between_state_and_log_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let home = open(dir.path());
    log(&home, 1);
    wait(|done| home.log.purge(LogPosition { index: 9, term: 1, leader: 1 }, done));
    drop(home);

    let refused = Home::open(dir.path(), identity(1)).unwrap_err().to_string();
    assert!(refused.contains("its log starts at entry 10"), "{refused}");
}

/// Deletes the entries before `first` from a closed log, and leaves its purged position as it is. A power cut after a
/// purge left the logs of release 0.5.0 like this.
fn delete_entries(dir: &Path, first: u64) {
    let log = rocksdb::DB::open_cf(&rocksdb::Options::default(), dir.join("log"), ["marks"]).unwrap();
    for index in 0..first {
        log.delete(index.to_be_bytes()).unwrap();
    }
}

/// A start finishes a purge whose position was lost, be it the first or a later one, and reports no damage.
#[test]
fn an_interrupted_purge_is_finished() {
    for (earlier_purge, first_left) in [(None, 1), (None, 83), (None, 91), (Some(64), 83)] {
        let dir = tempfile::tempdir().unwrap();
        let home = open(dir.path());
        log(&home, 100);
        apply(&home, 90, 0..3);
        if let Some(index) = earlier_purge {
            wait(|done| home.log.purge(LogPosition { index, term: 1, leader: 1 }, done));
        }
        drop(home);
        delete_entries(dir.path(), first_left);

        for _ in 0..2 {
            assert_eq!(check(dir.path()).unwrap().problems, [""; 0]);
            let home = open(dir.path());
            assert_eq!(home.log.loss(), None);
            assert_eq!(home.log.bounds().purged.map(|purged| (purged.index, purged.term)), Some((90, 1)));
            assert_eq!(home.log.read(91..101).unwrap().len(), 10);
            assert!(!dir.path().join("damaged-log").exists());
        }
    }
}

/// Entries that neither the log nor the state has are lost, and have to come from a peer.
#[test]
fn missing_entries_after_the_state_are_a_loss() {
    let dir = tempfile::tempdir().unwrap();
    let home = open(dir.path());
    log(&home, 100);
    apply(&home, 90, 0..3);
    drop(home);
    delete_entries(dir.path(), 92);

    assert_eq!(check(dir.path()).unwrap().problems, ["log: entries up to 91 are lost and not yet recovered"]);
    assert_eq!(open(dir.path()).log.loss(), Some(Loss::Upto(91)));
}

/// A first start of release 0.5.0 was interrupted after RocksDB had created the log, and before it had added the family
/// `marks`.
#[test]
fn a_half_created_log_is_created_again() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path()));
    std::fs::remove_dir_all(dir.path().join("log")).unwrap();
    drop(rocksdb::DB::open_default(dir.path().join("log")).unwrap());

    assert_eq!(check(dir.path()).unwrap().problems, [""; 0]);
    let home = open(dir.path());
    assert_eq!(home.log.loss(), None);
    log(&home, 1);
}

/// The offline check predicts a start, whatever part of a directory is missing or from an earlier time: a start refuses
/// if the check names another remedy than a start, and needs no repair if the check finds no problem.
#[test]
fn the_offline_check_refuses_what_a_start_refuses() {
    let work = tempfile::tempdir().unwrap();
    let [early, late, dir] = ["early", "late", "tried"].map(|name| work.path().join(name));
    let home = open(&late);
    log(&home, 9);
    apply(&home, 2, 0..3);
    drop(home);
    copy_tree(&late, &early);

    let home = open(&late);
    apply(&home, 8, 0..5);
    home.snapshots.save_members(b"1 here").unwrap();
    home.snapshots.build().unwrap();
    wait(|done| home.log.purge(LogPosition { index: 5, term: 1, leader: 1 }, done));
    drop(home);

    let predict = |change: &str| {
        let report = check(&dir).unwrap();
        let started = Home::open(&dir, identity(1));
        assert_eq!(started.is_err(), report.remedy != Remedy::Start, "{change}: {report:?}, {started:?}");
        let is_repaired = dir.join("damaged").exists() || dir.join("damaged-log").exists();
        assert!(!is_repaired || !report.problems.is_empty(), "{change}");

        drop(started);
        std::fs::remove_dir_all(&dir).unwrap();
    };

    let in_log =
        std::fs::read_dir(late.join("log")).unwrap().map(|file| Path::new("log").join(file.unwrap().file_name()));
    let others = ["identity", "log", "state", "state/CURRENT", "state/0000000001", "snapshots"].map(PathBuf::from);
    for part in in_log.chain(others) {
        copy_tree(&late, &dir);
        std::fs::rename(dir.join(&part), dir.join("removed")).unwrap();
        predict(&format!("without {}", part.display()));
    }

    copy_tree(&late, &dir);
    for part in ["log", "state"] {
        std::fs::remove_dir_all(dir.join(part)).unwrap();
    }
    assert_eq!(check(&dir).unwrap().remedy, Remedy::Replace);
    predict("without log and state");

    // Raft refuses this one, after the directory has been opened.
    copy_tree(&late, &dir);
    for part in ["log", "state", "members"] {
        std::fs::rename(dir.join(part), dir.join(part).with_extension("removed")).unwrap();
    }
    assert_eq!(check(&dir).unwrap().remedy, Remedy::Replace, "only a snapshot is left");
    std::fs::remove_dir_all(&dir).unwrap();

    for part in ["log", "state"] {
        copy_tree(&late, &dir);
        std::fs::remove_dir_all(dir.join(part)).unwrap();
        copy_tree(&early.join(part), &dir.join(part));
        predict(&format!("with an earlier {part}"));
    }

    copy_tree(&late, &dir);
    std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o755)).unwrap();
    predict("open to others");
}

#[test]
fn a_copy_of_the_state_changes_alone() {
    let dir = tempfile::tempdir().unwrap();
    let home = open(dir.path());
    apply(&home, 1, 0..3);

    let copy = home.copy_state().unwrap();
    apply(&copy, 2, 3..5);
    copy.snapshots.build().unwrap();
    assert_eq!(rows(&copy).len(), 5);

    drop((copy, home));
    assert_eq!(rows(&open(dir.path())).len(), 3);
}

/// Without its log a replica has lost its vote and could vote twice in a term, so it refuses to start.
#[test]
fn a_missing_log_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let home = open(dir.path());
    apply(&home, 4, 0..3);
    drop(home);
    std::fs::remove_dir_all(dir.path().join("log")).unwrap();

    let refused = Home::open(dir.path(), identity(1)).unwrap_err().to_string();
    assert!(refused.contains("its log is empty"), "{refused}");
}

/// A snapshot of one replica replaces the state of another one, is still there after a restart, and can be sent on to a
/// third replica. The old state is deleted.
#[test]
fn a_snapshot_replaces_the_state() {
    let one = tempfile::tempdir().unwrap();
    let two = tempfile::tempdir().unwrap();
    let leader = open(one.path());
    assert!(matches!(leader.snapshots.build(), Err(SnapshotError::Empty)));

    apply(&leader, 7, 0..200);
    let snapshot = leader.snapshots.build().unwrap();
    assert_eq!(snapshot.manifest().index, 7);
    assert_eq!(snapshot.manifest().revision, 70);
    assert_eq!(snapshot.manifest().membership, "members");

    let again = leader.snapshots.build().unwrap();
    assert_eq!(again.manifest().id(), snapshot.manifest().id());

    let follower = Home::open(two.path(), identity(2)).unwrap();
    apply(&follower, 3, 1000..1500);
    let old_state = std::fs::read_to_string(two.path().join("state/CURRENT")).unwrap();
    let manifest = Manifest::decode(&snapshot.manifest().encode()).unwrap();
    let mut receiver = follower.snapshots.receive(manifest).unwrap();
    assert_eq!(send(&snapshot, &mut receiver), snapshot.manifest().size());

    let kept = receiver.install().unwrap();
    assert_eq!(kept.manifest(), snapshot.manifest());
    assert_eq!(applied(&follower), 7);
    assert_eq!(rows(&follower), rows(&leader));
    assert!(!two.path().join("state").join(old_state.trim()).exists());
    assert_eq!(std::fs::read_dir(two.path().join("incoming")).unwrap().count(), 0);

    // The follower applies further entries, and can send the snapshot to a third replica.
    apply(&follower, 8, 0..1);
    follower.state.flush().unwrap();
    drop((kept, follower));
    let follower = Home::open(two.path(), identity(2)).unwrap();
    assert_eq!(applied(&follower), 8);
    assert_eq!(rows(&follower).len(), 200);

    let kept = follower.snapshots.newest().unwrap();
    let three = tempfile::tempdir().unwrap();
    let learner = Home::open(three.path(), identity(3)).unwrap();
    let mut receiver = learner.snapshots.receive(kept.manifest().clone()).unwrap();
    send(&kept, &mut receiver);
    receiver.install().unwrap();
    assert_eq!(applied(&learner), 7);
    assert_eq!(rows(&learner), rows(&leader));
}

/// A new transfer continues an interrupted one: complete files are not sent again, and an incomplete one only from
/// where it ended. The old transfer can no longer write.
#[test]
fn an_interrupted_transfer_continues() {
    let one = tempfile::tempdir().unwrap();
    let two = tempfile::tempdir().unwrap();
    let leader = open(one.path());
    apply(&leader, 7, 0..2000);
    let snapshot = leader.snapshots.build().unwrap();
    let follower = Home::open(two.path(), identity(2)).unwrap();
    let mut first = follower.snapshots.receive(snapshot.manifest().clone()).unwrap();
    let wanted = first.wanted().unwrap();

    // Send one file completely, and half of the largest.
    let size = |file: usize| snapshot.manifest().files[file].size;
    let largest = wanted.iter().map(|wanted| wanted.file).max_by_key(|file| size(*file)).unwrap();
    let other = wanted.iter().map(|wanted| wanted.file).find(|file| *file != largest).unwrap();
    first.write(other, 0, &snapshot.read(other, 0, usize::MAX).unwrap()).unwrap();
    let half = size(largest) / 2;
    first.write(largest, 0, &snapshot.read(largest, 0, half as usize).unwrap()).unwrap();
    assert!(
        matches!(first.write(largest, 0, b"x"), Err(SnapshotError::Chunk { .. })),
        "a chunk must follow the previous one"
    );

    let mut second = follower.snapshots.receive(snapshot.manifest().clone()).unwrap();
    assert!(matches!(first.write(largest, half, b"late"), Err(SnapshotError::Superseded)));
    assert!(matches!(first.install(), Err(SnapshotError::Superseded)));

    let wanted = second.wanted().unwrap();
    assert!(wanted.iter().all(|wanted| wanted.file != other));
    assert_eq!(wanted.iter().find(|wanted| wanted.file == largest).unwrap().offset, half);

    let sent = send(&snapshot, &mut second);
    assert_eq!(sent, snapshot.manifest().size() - size(other) - half);
    second.install().unwrap();
    assert_eq!(rows(&follower), rows(&leader));
}

/// Snapshots that are damaged, incomplete, of another control plane or from a newer release are refused. The state is
/// unchanged.
#[test]
fn invalid_snapshots_are_refused() {
    let one = tempfile::tempdir().unwrap();
    let two = tempfile::tempdir().unwrap();
    let leader = open(one.path());
    apply(&leader, 7, 0..200);
    let snapshot = leader.snapshots.build().unwrap();
    let follower = Home::open(two.path(), identity(2)).unwrap();
    apply(&follower, 3, 0..10);
    let before = rows(&follower);

    let mut receiver = follower.snapshots.receive(snapshot.manifest().clone()).unwrap();
    let file = receiver.wanted().unwrap()[0].file;
    let mut content = snapshot.read(file, 0, usize::MAX).unwrap().to_vec();
    content[0] ^= 1;
    assert!(matches!(receiver.write(file, 0, &content), Err(SnapshotError::Checksum { .. })));
    assert_eq!(receiver.wanted().unwrap()[0].offset, 0, "a damaged file has to be sent again completely");
    assert!(matches!(receiver.write(99, 0, b""), Err(SnapshotError::Manifest(_))));
    let beyond = vec![0; snapshot.manifest().files[file].size as usize + 1];
    assert!(matches!(receiver.write(file, 0, &beyond), Err(SnapshotError::Chunk { .. })));
    assert!(matches!(receiver.install(), Err(SnapshotError::Incomplete(_))));

    let mut wrong = snapshot.manifest().clone();
    wrong.revision += 1;
    let mut receiver = follower.snapshots.receive(wrong).unwrap();
    send(&snapshot, &mut receiver);
    assert!(matches!(receiver.install(), Err(SnapshotError::Content { .. })));

    let mut foreign = snapshot.manifest().clone();
    foreign.cluster = "another".into();
    assert!(follower.snapshots.receive(foreign).is_err());

    let mut newer = snapshot.manifest().clone();
    newer.format = FORMAT + 1;
    assert!(follower.snapshots.receive(newer).unwrap_err().to_string().contains("upgrade this replica"));

    let mut escaping = snapshot.manifest().clone();
    escaping.files[0].name = "../../identity".into();
    assert!(follower.snapshots.receive(escaping).is_err());

    let mut bytes = snapshot.manifest().encode().to_vec();
    *bytes.last_mut().unwrap() ^= 1;
    assert!(Manifest::decode(&bytes).is_err());

    assert_eq!(rows(&follower), before);
    assert_eq!(applied(&follower), 3);
}

/// The next start deletes what a crash leaves of receiving, building or installing a snapshot. The state is unchanged.
#[test]
fn interrupted_work_is_cleaned_up() {
    let dir = tempfile::tempdir().unwrap();
    let home = open(dir.path());
    apply(&home, 5, 0..50);
    home.snapshots.build().unwrap();
    drop(home);

    let name = std::fs::read_to_string(dir.path().join("state/CURRENT")).unwrap();
    copy_tree(&dir.path().join("state").join(name.trim()), &dir.path().join("state/0000000002"));
    std::fs::write(dir.path().join("incoming/abcdef.part"), "half").unwrap();
    copy_tree(&dir.path().join("state").join(name.trim()), &dir.path().join("snapshots/build.unfinished/data"));
    std::fs::create_dir(dir.path().join("snapshots/00000000000000000009-0000000001-0")).unwrap();

    let home = open(dir.path());
    assert_eq!(applied(&home), 5);
    assert_eq!(rows(&home).len(), 50);

    let names = |dir: &Path| {
        let mut names: Vec<_> =
            std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    };
    assert_eq!(names(&dir.path().join("state")), ["0000000001", "CURRENT"]);
    assert_eq!(names(&dir.path().join("incoming")), [""; 0]);
    assert_eq!(names(&dir.path().join("snapshots")), ["00000000000000000005-0000000001-0"]);
    assert_eq!(home.snapshots.newest().unwrap().manifest().index, 5);
}

/// After a crash at any step of a transfer or an install, a replica has either the complete old state or the complete
/// new one, and a new transfer succeeds.
#[test]
fn a_crash_during_a_transfer_is_harmless() {
    let one = tempfile::tempdir().unwrap();
    let two = tempfile::tempdir().unwrap();
    let three = tempfile::tempdir().unwrap();
    let leader = open(one.path());
    apply(&leader, 7, 0..400);
    let snapshot = leader.snapshots.build().unwrap();
    let follower = Home::open(two.path(), identity(2)).unwrap();
    apply(&follower, 3, 0..10);
    follower.state.flush().unwrap();
    let old = rows(&follower);
    let new = rows(&leader);

    let restart = |dir: &Path| {
        let home = Home::open(dir, identity(2)).unwrap();
        assert_eq!(home.snapshots.missing(), None);
        let found = rows(&home);
        let index = applied(&home);
        let is_old = found == old && index == 3;
        let is_new = found == new && index == 7;
        assert!(is_old || is_new, "neither state: {index}");

        let mut again = home.snapshots.receive(snapshot.manifest().clone()).unwrap();
        let sent = send(&snapshot, &mut again);
        again.install().unwrap();
        assert_eq!(rows(&home), new);
        (index, sent)
    };

    let crash = |step: &str| {
        let copy = three.path().join(step);
        copy_tree(two.path(), &copy);
        copy
    };

    let mut receiver = follower.snapshots.receive(snapshot.manifest().clone()).unwrap();
    // Crash after each chunk of each file.
    let mut crashes = 0;
    for wanted in receiver.wanted().unwrap() {
        let size = snapshot.manifest().files[wanted.file].size;
        for offset in (0..size).step_by(16_000) {
            receiver.write(wanted.file, offset, &snapshot.read(wanted.file, offset, 16_000).unwrap()).unwrap();
            assert_eq!(restart(&crash(&format!("chunk {crashes}"))).0, 3);
            crashes += 1;
        }
    }
    assert!(crashes > 3, "{crashes} chunks");

    // Crash during the install: after the new state was verified, and after it was installed.
    receiver.verify().unwrap();
    assert_eq!(restart(&crash("verified")).0, 3);
    let verified = crash("switched");
    receiver.install().unwrap();
    let installed = crash("installed");
    assert_eq!(restart(&crash("finished")).0, 7);

    // Crash after `state/CURRENT` was switched to the new state, but before the remaining steps of the install.
    std::fs::copy(installed.join("state/CURRENT"), verified.join("state/CURRENT")).unwrap();
    let unfinished = verified.join("snapshots/received.unfinished/data");
    std::fs::create_dir_all(&unfinished).unwrap();
    assert_eq!(restart(&verified).0, 7);
    let left: Vec<_> = std::fs::read_dir(verified.join("state")).unwrap().flatten().collect();
    assert_eq!(left.len(), 2, "CURRENT and one state: {left:?}");
    assert!(!unfinished.exists(), "an incomplete snapshot is deleted");
}

/// The files of a replaced snapshot stay until its last reader has finished.
#[test]
fn an_old_snapshot_stays_while_it_is_used() {
    let dir = tempfile::tempdir().unwrap();
    let home = open(dir.path());
    apply(&home, 1, 0..50);
    let first = home.snapshots.build().unwrap();
    apply(&home, 2, 50..60);
    let second = home.snapshots.build().unwrap();

    assert_eq!(home.snapshots.newest().unwrap().manifest().index, 2);
    let shared = first.manifest().files.iter().filter(|file| second.manifest().files.contains(file)).count();
    assert!(shared > 0, "both share unchanged files");

    let first_dir = dir.path().join("snapshots").join(first.manifest().id());
    first.read(0, 0, usize::MAX).unwrap();
    assert!(first_dir.exists());
    drop(first);
    assert!(!first_dir.exists());
}

/// The offline check counts entries and rows, and detects a flipped bit in a table of the state.
#[test]
fn the_offline_check_detects_damage() {
    let dir = tempfile::tempdir().unwrap();
    let home = open(dir.path());
    log(&home, 1);
    apply(&home, 1, 0..50);
    home.state.flush().unwrap();
    drop(home);

    let report = check(dir.path()).unwrap();
    assert_eq!(report.problems, [""; 0]);
    assert_eq!(report.log_entries, 2);
    assert_eq!(report.applied_index, 1);
    assert_eq!(report.state_rows, 101);

    let state = dir.path().join("state/0000000001");
    let tables = std::fs::read_dir(&state).unwrap().map(|entry| entry.unwrap().path());
    let table = tables
        .filter(|path| path.extension().is_some_and(|ending| ending == "sst"))
        .max_by_key(|path| std::fs::metadata(path).unwrap().len())
        .unwrap();
    let mut content = std::fs::read(&table).unwrap();
    content[100] ^= 0x10;
    std::fs::write(&table, content).unwrap();

    let report = check(dir.path()).unwrap();
    assert_eq!(report.problems.len(), 1, "{:?}", report.problems);
}

/// The directory stays locked until the log is closed: another process could otherwise miss entries that are being
/// written.
#[test]
fn the_log_keeps_the_directory_locked() {
    let dir = tempfile::tempdir().unwrap();
    let Home { log, state, .. } = open(dir.path());
    drop(state);

    let again = || Home::open(dir.path(), identity(1));
    assert!(matches!(again(), Err(HomeError::InUse(_))));
    assert!(matches!(Home::reserve(dir.path()), Err(HomeError::InUse(_))));

    drop(log);
    let reading = Home::reserve(dir.path()).unwrap();
    assert!(reading.is_some(), "two processes may read");
    assert!(Home::reserve(dir.path()).is_ok(), "two processes may read");
    assert!(matches!(again(), Err(HomeError::InUse(_))), "no replica can start meanwhile");

    drop(reading);
    assert!(again().is_ok());
}
