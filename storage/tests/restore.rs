//! Backups are restored completely, and any damaged byte of one is detected.

use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;

use quilt_proto::{Entry, Key, Op, Revision, Txn};
use quilt_state::{EpochOptions, Input, Machine, Payload, Position};
use quilt_storage::{
    Home, HomeError, Identity, LogEngine, RestoreMark, RestoreOptions, backup, has_unfinished_restore, inspect_backup,
    previous_data_dir, restore, verify_backup,
};
use tempfile::TempDir;

fn identity() -> Identity {
    Identity { cluster: "cp".into(), replica: 1 }
}

/// Creates a data directory with some objects, and returns a backup of it.
fn saved(dir: &TempDir) -> Vec<u8> {
    let home = Home::open(&dir.path().join("old"), identity()).expect("opens");
    let mut machine = Machine::open(Arc::new(home.state.clone())).expect("opens");
    for index in 1..50_u64 {
        let key = Key::new("c", "", "things", "ns", &format!("thing-{index}")).expect("valid");
        let put = Op::put(&key, vec![b'x'; 64]);
        let entry = Entry { at_ms: index, wall_ms: index, commands: vec![Txn::new(vec![], vec![put]).into()] };
        let input = Input { position: Position { index, term: 2, leader: 0 }, payload: Payload::Entry(entry) };
        machine.apply(&[input]).expect("applies");
    }

    let snapshot = home.snapshots.build().expect("builds");
    let (length, chunks) = backup(snapshot, Some("fingerprint".into()));
    let bytes: Vec<u8> = chunks.flat_map(|chunk| chunk.expect("reads").to_vec()).collect();
    assert_eq!(bytes.len() as u64, length, "the length is known in advance");
    bytes
}

/// A restored directory can be opened, has every object, a log that begins after the position in the options of the
/// restore, and a snapshot for new replicas. Each restore begins a numbered *epoch*. A second restore into the same or
/// an earlier epoch is refused, because it would assign revisions again. A restore into a later epoch keeps the old
/// data in a subdirectory.
#[test]
fn a_backup_is_restored() {
    let dir = TempDir::new().expect("a directory");
    let file = dir.path().join("backup");
    std::fs::write(&file, saved(&dir)).expect("writes");

    let manifest = inspect_backup(&file).expect("a backup");
    assert_eq!(manifest.revision, 49);
    assert_eq!(manifest.live_keys, 49);
    assert_eq!(manifest.index, 49);
    assert_eq!(manifest.root_key.as_deref(), Some("fingerprint"));

    let verified = verify_backup(&file, &dir.path().join("scratch")).expect("whole");
    assert_eq!(verified.problems, Vec::<String>::new());
    assert!(!dir.path().join("scratch").exists(), "the scratch directory is removed");

    let position = Position { index: 60, term: 3, leader: 0 };
    let options = |epoch: u64| RestoreOptions {
        identity: identity(),
        epoch,
        state: EpochOptions { revision: Revision::new(epoch), position, membership: "m".into(), forget: &|_| false },
        vote: "vote".into(),
    };

    let new = dir.path().join("new");
    let summary = restore(&file, &new, &options(1_000)).expect("restores").commit().expect("commits");
    assert_eq!(summary.live_keys, 49);
    assert_eq!(summary.revision, Revision::new(1_000));

    let again = restore(&file, &new, &options(1_000)).expect_err("the same epoch");
    assert!(matches!(again, HomeError::AlreadyRestored { epoch: 1_000, .. }), "{again}");

    drop(restore(&file, &new, &options(3_000)).expect("a restore that is interrupted"));
    assert_eq!(Home::open(&new, identity()).expect("opens").epoch(), 1_000);
    assert!(!new.join("restoring").exists(), "a start deletes what the interrupted restore has built");

    restore(&file, &new, &options(2_000)).expect("a later epoch").commit().expect("commits");
    assert!(previous_data_dir(&new, 2_000).join("state").is_dir(), "the old data is kept");

    let older = restore(&file, &new, &options(1_500)).expect_err("an earlier epoch");
    assert!(matches!(older, HomeError::OlderEpoch { found: 2_000, epoch: 1_500, .. }), "{older}");

    let home = Home::open(&new, identity()).expect("opens");
    assert_eq!(home.epoch(), 2_000);
    assert_eq!(home.log.vote().as_deref(), Some(&b"vote"[..]));
    let bounds = home.log.bounds();
    assert_eq!(bounds.purged.map(|at| (at.index, at.term)), Some((60, 3)));
    assert_eq!(bounds.last, bounds.purged);
    assert_eq!(home.snapshots.newest().expect("a snapshot for new replicas").manifest().index, 60);
    let machine = Machine::open(Arc::new(home.state)).expect("opens");
    assert_eq!(machine.position(), Some(position));
    assert_eq!(machine.live_keys(), 49);
}

/// From its first step until it takes effect, a restore into a new directory is known to be unfinished, also after a
/// second attempt has failed.
#[test]
fn the_mark_of_a_killed_restore_stays_until_one_takes_effect() {
    let dir = TempDir::new().expect("a directory");
    let file = dir.path().join("backup");
    std::fs::write(&file, saved(&dir)).expect("writes");
    let new = dir.path().join("new");
    std::fs::create_dir(&new).expect("creates");
    std::fs::set_permissions(&new, Permissions::from_mode(0o700)).expect("sets the mode");

    std::fs::create_dir(new.join("restoring.begun")).expect("the mark of a killed restore");
    drop(RestoreMark::set(&new).expect("marks again"));
    assert!(has_unfinished_restore(&new));

    let position = Position { index: 60, term: 3, leader: 0 };
    let state = EpochOptions { revision: Revision::new(1_000), position, membership: "m".into(), forget: &|_| false };
    let options = RestoreOptions { identity: identity(), epoch: 1_000, state, vote: "vote".into() };
    restore(&file, &new, &options).expect("restores").commit().expect("commits");
    assert!(!has_unfinished_restore(&new));
}

#[test]
fn a_second_restore_does_not_remove_the_mark_of_a_running_one() {
    let dir = TempDir::new().expect("a directory");
    let new = dir.path().join("new");

    let _running = RestoreMark::set(&new).expect("marks");

    assert!(matches!(RestoreMark::set(&new), Err(HomeError::InUse(_))));
    assert!(has_unfinished_restore(&new));
}

#[test]
fn a_failed_restore_leaves_the_directories_as_they_were() {
    let dir = TempDir::new().expect("a directory");
    let kept = dir.path().join("kept");
    std::fs::create_dir(&kept).expect("creates");
    std::fs::set_permissions(&kept, Permissions::from_mode(0o755)).expect("sets the usual mode");
    let find_mode = |path: &Path| path.metadata().expect("it exists").mode() & 0o777;
    let count_entries = |path: &Path| path.read_dir().expect("it exists").count();

    for target in ["kept", "a/b/c", "kept/a", "a/../kept", "a/../kept/b"] {
        let target = dir.path().join(target);
        RestoreMark::check(&target).expect("it is empty");
        let mark = RestoreMark::set(&target).expect("marks");
        assert_eq!(find_mode(&target), 0o700);

        drop(mark);
        let found = (count_entries(dir.path()), count_entries(&kept), find_mode(&kept));
        assert_eq!(found, (1, 0, 0o755), "{}", target.display());
    }

    std::fs::write(kept.join("notes"), "mine").expect("writes");
    assert!(matches!(RestoreMark::check(&kept), Err(HomeError::Mode { .. })));
    assert!(matches!(RestoreMark::set(&kept), Err(HomeError::Mode { .. })));
}

/// Any changed byte and any truncation of a backup is detected.
#[test]
fn damage_is_detected() {
    let dir = TempDir::new().expect("a directory");
    let whole = saved(&dir);
    let file = dir.path().join("backup");
    let scratch = dir.path().join("scratch");

    for at in (0..whole.len()).step_by(97).chain([whole.len() - 1]) {
        let mut damaged = whole.clone();
        damaged[at] ^= 0x10;
        std::fs::write(&file, &damaged).expect("writes");
        assert!(verify_backup(&file, &scratch).is_err(), "a change of byte {at} was not detected");

        std::fs::write(&file, &whole[..at]).expect("writes");
        assert!(inspect_backup(&file).is_err(), "a truncation at {at} was not detected");
    }
}
