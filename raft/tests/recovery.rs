//! Tests of restoring a backup. Every restore starts a new *epoch*, which all replicas of that restore share.
//!
//! The number of an epoch is the time of the restore in microseconds, and the epoch's revisions start at that number.
//! Operators pass an epoch on as `NUMBER-BACKUP`, where `BACKUP` is a fingerprint of the backup. A restore that would
//! assign a revision twice, or give the replicas different states, is refused.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quilt_proto::{Entry, Key, Op, ReplicaId, Revision, Txn};
use quilt_raft::{EpochName, NewEpoch, NoEpochName, RecoveryError, restore};
use quilt_state::{EpochSummary, Input, Limit, Machine, Payload, Position, View};
use quilt_storage::{Home, HomeError, Identity, Manifest, backup, inspect_backup};
use tempfile::TempDir;

const NOW: u64 = 1_795_339_800_123_456;

fn identity(replica: u64) -> Identity {
    Identity { cluster: "cp".into(), replica }
}

fn key(n: u64) -> Key {
    Key::new("c", "", "things", "ns", &format!("thing-{n}")).expect("valid")
}

/// Writes some objects to a replica's state, after the existing ones.
fn write(home: &Home, objects: u64) {
    let mut machine = Machine::open(Arc::new(home.state.clone())).expect("opens");
    for n in 1..=objects {
        let Position { index, term, .. } = machine.position().unwrap_or_default();
        let at_ms = machine.horizon().cluster_time_ms + 1;
        let txn = Txn::new(vec![], vec![Op::put(&key(n), vec![b'x'; 16])]);
        let payload = Payload::Entry(Entry { at_ms, wall_ms: n, commands: vec![txn.into()] });
        machine.apply(&[Input { position: Position { index: index + 1, term, leader: 0 }, payload }]).expect("applies");
    }
}

fn save(home: &Home, file: &Path) -> Manifest {
    let (_, pieces) = backup(home.snapshots.build().expect("builds"), None);
    let bytes: Vec<u8> = pieces.flat_map(|piece| piece.expect("reads").to_vec()).collect();
    std::fs::write(file, bytes).expect("writes");
    inspect_backup(file).expect("a backup")
}

/// A directory with two backups of one control plane: the second contains one more write.
struct Backups {
    dir: TempDir,
    first: (PathBuf, Manifest),
    second: (PathBuf, Manifest),
}

impl Backups {
    fn new() -> Self {
        let dir = TempDir::new().expect("a directory");
        let (first, second) = Self::take(dir.path(), 1);
        Self { dir, first, second }
    }

    /// The two backups as the given replica of that control plane takes them.
    fn take(dir: &Path, replica: u64) -> ((PathBuf, Manifest), (PathBuf, Manifest)) {
        let home = Home::open(&dir.join(format!("old-{replica}")), identity(replica)).expect("opens");
        let saved = |name: &str| {
            let file = dir.join(format!("{name}-{replica}.quilt"));
            let manifest = save(&home, &file);
            (file, manifest)
        };
        write(&home, 9);
        let first = saved("first");
        write(&home, 1);
        (first, saved("second"))
    }

    fn at(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn restore(&self, file: &Path, dir: &str, replica: u64, epoch: EpochName) -> Result<EpochSummary, RecoveryError> {
        let voters = (1..=3).map(|id| (ReplicaId(id), format!("10.0.0.{id}:7443")));
        let voters: BTreeMap<_, _> = voters.collect();
        let new = NewEpoch { identity: identity(replica), epoch, voters, forget: &|_| false };
        Ok(restore(file, &self.at(dir), &new)?.commit()?)
    }

    fn home(&self, dir: &str, replica: u64) -> Home {
        Home::open(&self.at(dir), identity(replica)).expect("opens")
    }
}

fn machine(home: &Home) -> Machine<quilt_storage::RocksStore> {
    Machine::open(Arc::new(home.state.clone())).expect("opens")
}

/// Two restores of one backup, a millisecond apart: the second starts above every revision that the first has assigned
/// in that time, and above those in the backup. A microsecond is enough to get different epochs.
#[test]
fn two_restores_of_one_backup_reuse_no_revision() {
    let backups = Backups::new();
    let (file, manifest) = &backups.first;
    let earlier = EpochName::for_backup(NOW, manifest);
    let later = EpochName::for_backup(NOW + 1_000, manifest);
    assert_ne!(earlier, EpochName::for_backup(NOW + 1, manifest));

    let first = backups.restore(file, "a", 1, earlier).expect("restores");
    assert!(first.revision > Revision::new(manifest.revision), "above the revisions in the backup");

    let home = backups.home("a", 1);
    write(&home, 20);
    let assigned = machine(&home).horizon().revision;
    assert_eq!(assigned.get(), first.revision.get() + 20);

    let second = backups.restore(file, "b", 1, later).expect("restores");
    assert!(second.revision > assigned, "{} was assigned before", second.revision);
    assert!(later.number < 1 << 53, "an exact JSON number");
}

/// Replicas restored separately with the same epoch, passed on as it was printed, have the same state to the last row
/// and revision. With another backup, the epoch is refused and no directory is created.
#[test]
fn an_epoch_belongs_to_one_backup() {
    let backups = Backups::new();
    let epoch = EpochName::for_backup(NOW, &backups.first.1);
    backups.restore(&backups.first.0, "a", 1, epoch).expect("restores");

    let parsed: EpochName = epoch.to_string().parse().expect("as it was printed");
    assert_eq!(parsed, epoch);
    backups.restore(&backups.first.0, "b", 2, parsed).expect("restores");

    let a = backups.home("a", 1);
    let b = backups.home("b", 2);
    assert_eq!(a.epoch(), NOW);
    assert_eq!(machine(&a).hash(), machine(&b).hash());
    assert_eq!(machine(&a).horizon(), machine(&b).horizon());

    let horizon = machine(&b).horizon();
    let state = b.state;
    let view = View::newest(&state, &horizon);
    let all = Limit { records: 100, bytes: 1 << 20 };
    let things = quilt_proto::KeyPrefix::resource("c", "", "things").expect("valid");
    assert_eq!(view.scan(&things, None, all).expect("readable").records.len(), 9);

    let other = backups.restore(&backups.second.0, "c", 3, parsed).expect_err("another file");
    assert!(matches!(other, RecoveryError::OtherBackup { epoch } if epoch == parsed), "{other}");
    assert!(!backups.at("c").exists());
}

/// A backup of the same state from another replica is equivalent.
#[test]
fn backups_of_the_same_state_are_equivalent() {
    let backups = Backups::new();
    let (first, second) = Backups::take(backups.dir.path(), 2);
    assert_eq!(EpochName::for_backup(NOW, &first.1), EpochName::for_backup(NOW, &backups.first.1));
    assert_eq!(EpochName::for_backup(NOW, &second.1), EpochName::for_backup(NOW, &backups.second.1));
    assert_ne!(EpochName::for_backup(NOW, &first.1), EpochName::for_backup(NOW, &second.1));
}

/// A host whose clock is behind the backup's epoch or revision cannot restore it; neither can one whose clock was set
/// back between two restores into the same directory.
#[test]
fn an_epoch_must_be_later_than_the_backup() {
    let backups = Backups::new();
    let refused = |file: &Path, dir: &str, epoch: EpochName| backups.restore(file, dir, 1, epoch).expect_err("refused");
    let (file, manifest) = &backups.first;
    for earlier in [0, manifest.revision - 1, manifest.revision] {
        let error = refused(file, "a", EpochName::for_backup(earlier, manifest));
        assert!(matches!(error, RecoveryError::Clock { epoch, revision: 9, .. } if epoch == earlier), "{error}");
    }
    assert!(!backups.at("a").exists());

    backups.restore(file, "a", 1, EpochName::for_backup(NOW, manifest)).expect("restores");
    let newer = save(&backups.home("a", 1), &backups.at("newer.quilt"));
    assert_eq!(newer.epoch, NOW);
    let error = refused(&backups.at("newer.quilt"), "b", EpochName::for_backup(NOW, &newer));
    assert!(matches!(error, RecoveryError::Clock { of_backup: NOW, .. }), "{error}");

    let error = refused(file, "a", EpochName::for_backup(NOW - 1, manifest));
    assert!(matches!(error, RecoveryError::Home(HomeError::OlderEpoch { found: NOW, .. })), "{error}");
    let error = refused(file, "a", EpochName::for_backup(NOW, manifest));
    assert!(matches!(error, RecoveryError::Home(HomeError::AlreadyRestored { epoch: NOW, .. })), "{error}");
    backups.restore(file, "a", 1, EpochName::for_backup(NOW + 1, manifest)).expect("a later epoch");
}

/// Only the exact text that a restore has printed is accepted as an epoch.
#[test]
fn only_the_printed_form_of_an_epoch_is_accepted() {
    for text in
        ["", "7", "7-", "-7", "7-1c9fe3a", "7-1c9fe3a00", "7-1C9FE3A0", "+7-1c9fe3a0", "07-1c9fe3a0", "7-1c9fe3a0 "]
    {
        assert_eq!(text.parse::<EpochName>(), Err(NoEpochName), "{text}");
    }
    assert_eq!("17953400001234567-1c9fe3a0".parse::<EpochName>(), Err(NoEpochName), "one digit too many");
    assert_eq!("7-1c9fe3a0".parse::<EpochName>().expect("a name").number, 7);
}
