//! Tests of replicas whose data is damaged on disk, while they are down and while they run. Damaged data is never
//! served, the other replicas continue, and the replica returns under its own id with a peer's state.
//!
//! A replica keeps its applied *state* and its Raft *log* in RocksDB, whose files are *tables*. Its *scan* reads all of
//! them in the background, and compares the state with a hash that is maintained as entries are applied.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quilt_proto::{Op, Txn};
use quilt_raft::{Consistency, OpenError, Repaired};
use quilt_state::{Batch, Family, Store, persisted_position};
use quilt_storage::{Home, LogEngine, LogRecord};

use crate::harness::{Cluster, DEADLINE, create, key, last_revision, noise};

/// The tables in a replica's state, the largest first.
fn tables(data: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for state in std::fs::read_dir(data.join("state")).expect("there are states").flatten() {
        for file in std::fs::read_dir(state.path()).into_iter().flatten().flatten() {
            if file.path().extension().is_some_and(|ending| ending == "sst") {
                found.push((file.metadata().expect("there").len(), file.path()));
            }
        }
    }

    found.sort();
    found.into_iter().rev().map(|(_, path)| path).collect()
}

/// The content of a file with one bit flipped in its middle.
fn flipped(path: &Path) -> Vec<u8> {
    let mut content = std::fs::read(path).expect("readable");
    let middle = usize::try_from(quilt_test_support::measure_written_bytes(path).expect("readable") / 2).expect("fits");
    content[middle] ^= 0x40;
    content
}

fn flip_in_the_middle(path: &Path) {
    let content = flipped(path);
    // The file is written in place, because an open table keeps using the same file.
    let file = std::fs::OpenOptions::new().write(true).open(path).expect("writable");
    std::os::unix::fs::FileExt::write_all_at(&file, &content, 0).expect("written");
}

/// Writes values that cannot be compressed.
async fn fill(cluster: &Cluster, through: u64, names: std::ops::Range<u32>) {
    for n in names {
        let txn = Txn::new(vec![], vec![Op::put(&key(&format!("f{n}")), noise(n, 2_000))]);
        last_revision(cluster.get(through).propose(txn, DEADLINE).await.expect("applied"));
    }
}

/// Starts three replicas with the given number of values in their state. Also returns the leader's id and the
/// followers' ids.
async fn filled(values: u32) -> (Cluster, u64, Vec<u64>) {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let followers = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    fill(&cluster, leader, 0..values).await;
    cluster.wait_for_revision(u64::from(values)).await;
    (cluster, leader, followers)
}

/// A byte is damaged while a replica is down. The scan finds it, and the replica stops; it restarts with a peer's
/// state and is a voter as before. Everything it served in between was right.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_while_a_replica_was_down_is_repaired() {
    let (mut cluster, leader, followers) = filled(150).await;
    let hit = followers[0];

    cluster.shut_down(hit).await;
    flip_in_the_middle(&tables(&cluster.data(hit))[0]);
    fill(&cluster, leader, 150..180).await;
    cluster.restart(hit).await;

    let why = cluster.stopped(hit).await;
    assert!(why.contains("damaged"), "{why}");
    assert!(why.contains("checksum"), "{why}");
    assert!(why.contains(".sst"), "{why}");
    assert!(Home::is_marked_damaged(&cluster.data(hit)));

    // The other replicas are not affected.
    fill(&cluster, leader, 180..190).await;

    cluster.restart(hit).await;
    assert!(!Home::is_marked_damaged(&cluster.data(hit)));
    assert!(cluster.data(hit).join("damaged").is_dir(), "the damaged state is kept for inspection");
    cluster.until(hit, |status| status.ready && status.scanned.as_ref().is_some_and(|scanned| scanned.fits)).await;
    cluster.same_state().await;
    let view = cluster.get(hit).read(Consistency::Linearizable, DEADLINE).await.expect("readable");
    for n in 0..190 {
        assert!(view.get(&key(&format!("f{n}"))).expect("readable").is_some());
    }

    // The repaired replica counts: without another replica there is still a quorum.
    cluster.shut_down(followers[1]).await;
    let member = cluster.get(hit).status().members.into_iter().find(|member| member.id.0 == hit).expect("a member");
    assert!(member.voter);
    last_revision(cluster.get(hit).propose(create("after"), DEADLINE).await.expect("two of three are a quorum"));
    cluster.stop().await;
}

/// A byte of the leader's state is damaged while the leader runs. The scan finds the damage and the leader stops. The
/// others elect a new leader, and the former leader returns with an intact state.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_under_the_leader_is_repaired() {
    let (mut cluster, leader, _) = filled(150).await;

    cluster.home(leader).state.flush().expect("flushed");
    flip_in_the_middle(&tables(&cluster.data(leader))[0]);
    cluster.until(leader, |status| status.has_stopped_damaged).await;
    let why = cluster.stopped(leader).await;
    assert!(why.contains("family versions"), "{why}");

    let next = cluster.leader().await;
    assert_ne!(next, leader);
    fill(&cluster, next, 150..160).await;

    cluster.restart(leader).await;
    cluster.until(leader, |status| status.ready).await;
    cluster.same_state().await;
    cluster.stop().await;
}

/// A row that the state machine never wrote, in an intact table: checksums cannot find it, but the hash does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_row_that_was_never_written_is_found_by_the_hash() {
    let (mut cluster, _, followers) = filled(20).await;
    let hit = followers[0];

    let mut batch = Batch::default();
    let row = quilt_state::row::version(key("rogue").bytes(), quilt_proto::Revision::new(7));
    let record = quilt_proto::Record { create_revision: 7, mod_revision: 7, value: "{}".into(), ..Default::default() };
    batch.put(Family::Versions, row, prost::Message::encode_to_vec(&record));
    cluster.home(hit).state.write(&batch).expect("written");

    let why = cluster.stopped(hit).await;
    assert!(why.contains("hash"), "{why}");

    cluster.restart(hit).await;
    cluster.until(hit, |status| status.ready).await;
    cluster.same_state().await;
    let view = cluster.get(hit).read(Consistency::Linearizable, DEADLINE).await.expect("readable");
    assert_eq!(view.get(&key("rogue")).expect("readable"), None);
    cluster.stop().await;
}

/// Of three replicas, one is down and one has lost its state, so there is no quorum and no leader. The state is still
/// fetched from the remaining replica, after which there is a quorum.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_state_is_fetched_from_a_peer_without_a_leader() {
    let (mut cluster, leader, followers) = filled(30).await;

    cluster.shut_down(leader).await;
    cluster.shut_down(followers[0]).await;
    std::fs::remove_dir_all(cluster.data(followers[0]).join("state")).expect("removed");

    cluster.restart(followers[0]).await;
    for id in &followers {
        cluster.until(*id, |status| status.ready).await;
    }

    last_revision(
        cluster.get(followers[1]).propose(create("after"), DEADLINE).await.expect("two of three are a quorum"),
    );
    assert_eq!(cluster.same_state().await, 31);

    cluster.restart(leader).await;
    cluster.wait_for_revision(31).await;
    cluster.same_state().await;
    cluster.stop().await;
}

/// A lost state can be replaced after the log was purged: the peer's state must reach the start of the remaining log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_state_is_replaced_after_the_log_was_purged() {
    let (mut cluster, _, followers) = filled(60).await;
    let hit = followers[0];
    cluster.get(hit).admin().purge_log(0).await.expect("purged");
    cluster.until(hit, |status| status.purged_index.is_some_and(|index| index >= 50)).await;

    cluster.shut_down(hit).await;
    // Delete the replica's own snapshot, which also covers the purged entries, so that a peer's state is needed.
    std::fs::remove_dir_all(cluster.data(hit).join("snapshots")).expect("removed");
    std::fs::remove_file(cluster.data(hit).join("state/CURRENT")).expect("removed");

    cluster.restart(hit).await;
    cluster.until(hit, |status| status.ready).await;
    cluster.same_state().await;
    cluster.stop().await;
}

/// A single replica without a snapshot cannot restore its state: it does not start, and says what to do.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_replica_without_state_does_not_start() {
    let mut cluster = Cluster::start(1).await;
    fill(&cluster, 1, 0..5).await;
    // Wait until the list of members is stored, which happens in the background. It names no peer that could be asked
    // for a state.
    cluster.until(1, |_| cluster.home(1).snapshots.members().is_ok_and(|members| members.is_some())).await;

    cluster.shut_down(1).await;
    std::fs::remove_file(cluster.data(1).join("state/CURRENT")).expect("removed");

    match cluster.try_restart(1).await {
        Err(error @ OpenError::NoState { .. }) => {
            assert!(error.to_string().contains("CURRENT"), "{error}");
            assert!(error.to_string().contains("recovery.md"), "{error}");
        }
        other => panic!("{other:?}"),
    }
}

/// The files of a replica's log with an extension, the largest first.
fn log_files(data: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found: Vec<(u64, PathBuf)> = std::fs::read_dir(data.join("log"))
        .expect("there is a log")
        .flatten()
        .filter(|file| file.path().extension().is_some_and(|found| found == extension))
        .map(|file| (file.metadata().expect("there").len(), file.path()))
        .collect();
    found.sort();
    found.into_iter().rev().map(|(_, path)| path).collect()
}

/// Restarts a replica, which flushes the log's memory table to disk.
async fn reopen(cluster: &mut Cluster, id: u64) {
    cluster.shut_down(id).await;
    cluster.restart(id).await;
    cluster.until(id, |status| status.ready).await;
}

async fn assert_all_values(cluster: &Cluster, id: u64, names: u32) {
    let view = cluster.get(id).read(Consistency::Linearizable, DEADLINE).await.expect("readable");
    for n in 0..names {
        assert!(view.get(&key(&format!("f{n}"))).expect("readable").is_some(), "f{n}");
    }
}

/// A table of the log is damaged under a running replica. The scan finds it and the replica stops. On restart its own
/// state covers the lost entries, so it needs no peer. Both followers are hit at once, in different places.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_table_of_the_log_is_replaced_by_the_replicas_own_state() {
    let (mut cluster, _, followers) = filled(80).await;
    for id in &followers {
        reopen(&mut cluster, *id).await;
        cluster.home(*id).state.flush().expect("flushed");
    }
    let leader = cluster.leader().await;
    fill(&cluster, leader, 80..90).await;

    for id in &followers {
        flip_in_the_middle(&log_files(&cluster.data(*id), "sst")[0]);
    }

    for id in &followers {
        let why = cluster.stopped(*id).await;
        assert!(why.contains("the log is damaged"), "{why}");
        assert!(why.contains(".sst"), "{why}");
        assert!(Home::is_marked_damaged(&cluster.data(*id)));
    }

    for id in &followers {
        cluster.restart(*id).await;
        assert!(!Home::is_marked_damaged(&cluster.data(*id)));
        assert!(cluster.data(*id).join("damaged-log").is_dir(), "the damaged log is kept for inspection");
        assert_eq!(cluster.get(*id).status().repaired, [Repaired::Log]);
    }
    for id in &followers {
        cluster.until(*id, |status| status.ready).await;
    }

    let leader = cluster.leader().await;
    fill(&cluster, leader, 90..95).await;
    cluster.wait_for_revision(95).await;
    cluster.same_state().await;
    assert_all_values(&cluster, followers[0], 95).await;
    cluster.stop().await;
}

/// A replica has lost log entries as well as the state that would cover them. A peer's state covers them, even if that
/// peer is not the leader, and the two are a quorum again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_log_entries_are_replaced_by_a_peers_state_without_a_leader() {
    let (mut cluster, _, followers) = filled(60).await;
    let hit = followers[0];
    reopen(&mut cluster, hit).await;
    let leader = cluster.leader().await;
    fill(&cluster, leader, 60..64).await;
    cluster.wait_for_revision(64).await;

    let other = cluster.ids().into_iter().find(|id| *id != hit && *id != leader).expect("the third");
    cluster.shut_down(leader).await;
    cluster.shut_down(hit).await;
    flip_in_the_middle(&log_files(&cluster.data(hit), "sst")[0]);
    std::fs::remove_dir_all(cluster.data(hit).join("state")).expect("removed");
    std::fs::remove_dir_all(cluster.data(hit).join("snapshots")).expect("removed");
    // A scan would have left this marker.
    std::fs::write(cluster.data(hit).join("log/DAMAGED"), "a table").expect("written");

    cluster.restart(hit).await;
    assert_eq!(cluster.get(hit).status().repaired, [Repaired::State, Repaired::Log]);
    for id in [hit, other] {
        cluster.until(id, |status| status.ready).await;
    }

    last_revision(cluster.get(hit).propose(create("after"), DEADLINE).await.expect("two of three are a quorum"));
    cluster.restart(leader).await;
    cluster.wait_for_revision(65).await;
    cluster.same_state().await;
    cluster.stop().await;
}

/// RocksDB's write-ahead log for a replica's Raft log is damaged, so it is unknown which entries the replica had
/// acknowledged.
///
/// The replica takes no part in Raft as long as a quorum may rely on those entries. Once a leader has named the index
/// that the replica must reach, the replica fetches a state that reaches that index, and is a voter again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_whose_end_is_lost_waits_for_a_leader() {
    let (mut cluster, leader, followers) = filled(20).await;
    let [lagging, hit] = followers[..] else { unreachable!("three replicas") };
    cluster.shut_down(lagging).await;

    // These writes are acknowledged by the leader and the replica that will lose its log; the third has none of them.
    fill(&cluster, leader, 20..40).await;
    cluster.shut_down(hit).await;
    cluster.shut_down(leader).await;
    flip_in_the_middle(&log_files(&cluster.data(hit), "log")[0]);

    cluster.restart(lagging).await;
    let starting = cluster.begin_restart(hit);
    let elected = tokio::time::timeout(Duration::from_secs(4), cluster.leader()).await;
    assert_eq!(elected.ok(), None, "elected without an acknowledged entry");
    assert!(!starting.is_finished(), "it returned although it is unknown what it had acknowledged");

    // The former leader has the complete log, and forms a quorum with the lagging replica, without the one that lost
    // its log.
    cluster.restart(leader).await;
    cluster.finish_restart(hit, starting).await;
    assert_eq!(cluster.get(hit).status().repaired, [Repaired::Log]);
    cluster.until(hit, |status| status.ready).await;
    cluster.same_state().await;
    assert_all_values(&cluster, hit, 40).await;

    // The repaired replica counts: together with the replica that lagged it is a quorum.
    cluster.shut_down(leader).await;
    cluster.leader().await;
    last_revision(cluster.get(hit).propose(create("after"), DEADLINE).await.expect("two of three are a quorum"));
    assert_all_values(&cluster, lagging, 40).await;
    cluster.restart(leader).await;
    cluster.same_state().await;
    cluster.stop().await;
}

/// All three replicas are damaged at once, each in another place: the state of one, the write-ahead log of another, a
/// table of the third one's log. None has a complete copy, but together they have everything.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_in_a_different_place_on_each_replica_is_repaired() {
    let (mut cluster, leader, followers) = filled(80).await;
    for id in followers.iter().chain([&leader]) {
        reopen(&mut cluster, *id).await;
        cluster.home(*id).state.flush().expect("flushed");
    }
    let leader = cluster.leader().await;
    fill(&cluster, leader, 80..90).await;
    cluster.wait_for_revision(90).await;

    let ids = cluster.ids();
    for id in &ids {
        cluster.shut_down(*id).await;
    }
    flip_in_the_middle(&tables(&cluster.data(ids[0]))[0]);
    flip_in_the_middle(&log_files(&cluster.data(ids[1]), "sst")[0]);
    flip_in_the_middle(&log_files(&cluster.data(ids[2]), "log")[0]);

    cluster.restart(ids[0]).await;
    cluster.restart(ids[1]).await;
    // Both replicas find the damage when they read it, and stop. They are restarted below.
    for id in &ids[..2] {
        let why = cluster.stopped(*id).await;
        assert!(why.contains("damaged"), "{why}");
    }

    cluster.restart(ids[1]).await;
    cluster.restart(ids[0]).await;
    for id in &ids[..2] {
        cluster.until(*id, |status| status.ready).await;
    }

    cluster.restart(ids[2]).await;
    cluster.until(ids[2], |status| status.ready).await;
    cluster.same_state().await;
    for id in ids {
        assert_all_values(&cluster, id, 90).await;
    }
    cluster.stop().await;
}

/// A file of the leader's snapshot is damaged before it is sent. The leader notices, takes a new snapshot, and sends
/// that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_snapshot_is_not_sent() {
    let (mut cluster, leader, followers) = filled(10).await;
    let away = followers[0];
    cluster.shut_down(away).await;
    fill(&cluster, leader, 10..60).await;
    cluster.get(leader).admin().purge_log(0).await.expect("purged");
    cluster.until(leader, |status| status.purged_index.is_some_and(|index| index >= 40)).await;

    let kept =
        std::fs::read_dir(cluster.data(leader).join("snapshots")).expect("readable").flatten().next().expect("one");
    let mut files: Vec<PathBuf> =
        std::fs::read_dir(kept.path().join("data")).expect("readable").flatten().map(|file| file.path()).collect();
    files.sort_by_key(|file| std::fs::metadata(file).expect("there").len());
    let file = files.pop().expect("it has files");

    // The state may share the file by a hard link: replace it, so that only the snapshot is damaged.
    let content = flipped(&file);
    std::fs::remove_file(&file).expect("removed");
    std::fs::write(&file, content).expect("written");

    cluster.restart(away).await;
    cluster.until(away, |status| status.ready).await;
    cluster.same_state().await;
    assert_all_values(&cluster, away, 60).await;
    assert!(cluster.get(leader).status().error.is_none());
    cluster.stop().await;
}

/// The state has applied the entries of a new leader, while the log still ends with those that they replace. A crash of
/// release 0.5.0 could leave that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tail_that_the_state_has_replaced_is_truncated() {
    let (mut cluster, _, followers) = filled(10).await;
    let hit = followers[0];
    cluster.shut_down(hit).await;

    let identity = Home::identity_of(&cluster.data(hit)).expect("readable").expect("it has data");
    let home = Home::open(&cluster.data(hit), identity).expect("opens");
    let applied = persisted_position(&home.state).expect("readable").expect("it was flushed");
    let entry = home.log.read(applied.index..applied.index + 1).expect("it is there").remove(0);
    let stale = (0..3).map(|more| LogRecord { index: entry.index + more, term: entry.term - 1, ..entry.clone() });
    home.log.truncate_after(Some(entry.index - 1), Box::new(|done| done.expect("truncated")));
    home.log.append(stale.collect(), Box::new(|done| done.expect("appended")));
    drop(home);

    cluster.restart(hit).await;
    cluster.same_state().await;
    assert_all_values(&cluster, hit, 10).await;
    cluster.stop().await;
}
