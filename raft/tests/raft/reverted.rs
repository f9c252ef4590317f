//! Tests of a replica that starts from an older copy of its data directory, as after the restore of a VM snapshot.

use std::process::Command;

use quilt_proto::ReplicaId;
use quilt_raft::{Consistency, OpenError, Repaired, Status};
use quilt_storage::Remedy;

use crate::harness::{Cluster, DEADLINE, create, key, last_revision};

/// Three replicas of which only `leader` runs, and only it has the key `acknowledged`: `absent` was down during that
/// write, and the data of `victim` was reverted after it.
struct Reverted {
    cluster: Cluster,
    leader: u64,
    absent: u64,
    victim: u64,
}

async fn copy_data(cluster: &mut Cluster, id: u64) {
    cluster.shut_down(id).await;
    let data = cluster.data(id);
    let copy = data.with_extension("copy");
    assert!(Command::new("cp").arg("-a").args([&data, &copy]).status().expect("cp runs").success());

    cluster.restart(id).await;
    cluster.until(id, |status| status.ready).await;
}

/// Stops a replica, and puts the copy in the place of its data.
async fn revert_data(cluster: &mut Cluster, id: u64) {
    cluster.shut_down(id).await;
    cluster.wipe(id);
    std::fs::rename(cluster.data(id).with_extension("copy"), cluster.data(id)).expect("the copy exists");
}

async fn add_voter(cluster: &mut Cluster) -> u64 {
    let (id, address) = cluster.add().await;
    let admin = cluster.get(cluster.leader().await).admin();
    admin.add_learner(ReplicaId(id), address).await.expect("added");
    admin.promote(ReplicaId(id), DEADLINE).await.expect("promoted");
    id
}

async fn revert_a_follower() -> Reverted {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let victim = leader % 3 + 1;
    let absent = victim % 3 + 1;
    cluster.same_state().await;

    copy_data(&mut cluster, victim).await;

    cluster.shut_down(absent).await;
    last_revision(cluster.get(leader).propose(create("acknowledged"), DEADLINE).await.expect("applied"));
    revert_data(&mut cluster, victim).await;

    Reverted { cluster, leader, absent, victim }
}

fn has_alarm(status: &Status, kind: &str) -> bool {
    status.alarm_counts.contains(&(kind, 1))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reverted_replica_remembers_it_until_it_is_repaired() {
    let Reverted { mut cluster, leader, absent, victim } = revert_a_follower().await;
    cluster.restart(victim).await;
    let reason = cluster.stopped(victim).await;
    assert!(reason.contains("its data directory was reverted"), "{reason}");

    // This stops the only peer that knows what the reverted replica had acknowledged.
    cluster.shut_down(leader).await;
    cluster.restart(absent).await;
    let starting = cluster.begin_restart(victim);
    cluster.until(absent, |status| has_alarm(status, "lost_log")).await;
    assert!(!starting.is_finished());

    cluster.restart(leader).await;
    cluster.finish_restart(victim, starting).await;
    assert_eq!(cluster.get(victim).status().repaired, [Repaired::Log]);
    for id in cluster.ids() {
        let view = cluster.get(id).read(Consistency::Linearizable, DEADLINE).await.expect("it serves");
        assert!(view.get(&key("acknowledged")).expect("readable").is_some(), "replica {id}");
        cluster.until(id, |status| !has_alarm(status, "lost_log")).await;
    }
    cluster.stop().await;
}

/// After its restart, the leader no longer knows what the reverted replica had acknowledged. But it still reports what
/// it has applied itself, so the other two elect no replica that lacks those entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_is_elected_without_what_a_running_replica_has_applied() {
    let Reverted { mut cluster, leader, absent, victim } = revert_a_follower().await;
    cluster.shut_down(leader).await;
    for id in [leader, victim, absent] {
        cluster.restart(id).await;
    }

    assert_eq!(cluster.leader().await, leader);
    cluster.same_state().await;
    cluster.stop().await;
}

/// If the other two replicas elect a leader without the acknowledged write, the old leader keeps that write, and all
/// raise an alarm. Runs twice: the new leader's log is first shorter than the old leader's, and then longer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_writes_are_a_lasting_alarm_and_are_kept() {
    for later_writes in [0, 20] {
        let Reverted { mut cluster, leader, absent, victim } = revert_a_follower().await;
        cluster.shut_down(leader).await;
        cluster.restart(victim).await;
        cluster.restart(absent).await;
        cluster.leader().await;
        for n in 0..later_writes {
            last_revision(cluster.get(absent).propose(create(&format!("later-{n}")), DEADLINE).await.expect("applied"));
        }

        cluster.restart(leader).await;
        for id in cluster.ids() {
            cluster.until(id, |status| has_alarm(status, "conflict")).await;
            assert_eq!(cluster.get(id).status().failures_tolerated, 0, "replica {id}");
        }

        for id in cluster.ids() {
            cluster.shut_down(id).await;
        }
        cluster.restart(leader).await;
        assert!(has_alarm(&cluster.get(leader).status(), "conflict"));
        assert!(cluster.get(leader).own_view().get(&key("acknowledged")).expect("readable").is_some());

        cluster.shut_down(leader).await;
        assert_eq!(quilt_storage::check(&cluster.data(leader)).expect("readable").remedy, Remedy::ChooseHistory);

        // This marker normally makes the next start repair the log. That must not happen here, since the repair would
        // replace the state.
        std::fs::write(cluster.data(leader).join("log/REVERTED"), "by a test").expect("written");
        let refused = cluster.try_restart(leader).await;
        assert!(matches!(refused, Err(OpenError::Conflict { .. })), "{refused:?}");
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_is_alone_again_does_not_stop_the_others() {
    let mut cluster = Cluster::start(1).await;
    copy_data(&mut cluster, 1).await;
    let others = [add_voter(&mut cluster).await, add_voter(&mut cluster).await];
    for n in 0..30 {
        last_revision(cluster.get(1).propose(create(&format!("kept-{n}")), DEADLINE).await.expect("applied"));
    }
    cluster.same_state().await;
    for id in others {
        cluster.shut_down(id).await;
    }

    // Each start takes replica 1 to a later term, and so beyond the term of the others.
    revert_data(&mut cluster, 1).await;
    for _ in 0..2 {
        cluster.restart(1).await;
        cluster.until(1, |status| status.ready).await;
        cluster.shut_down(1).await;
    }
    for id in cluster.ids() {
        cluster.restart(id).await;
    }

    cluster.until(1, |status| has_alarm(status, "conflict")).await;
    for id in others {
        let view = cluster.get(id).read(Consistency::Linearizable, DEADLINE).await.expect("it serves");
        assert!(view.get(&key("kept-29")).expect("readable").is_some(), "replica {id}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repair_finds_a_leader_that_has_joined_since_the_copy() {
    let mut cluster = Cluster::start(3).await;
    let victim = cluster.leader().await % 3 + 1;
    copy_data(&mut cluster, victim).await;

    let joined = add_voter(&mut cluster).await;
    cluster.get(joined).admin().transfer_leadership(Some(ReplicaId(joined))).await.expect("transferred");
    cluster.same_state().await;

    revert_data(&mut cluster, victim).await;
    std::fs::write(cluster.data(victim).join("log/REVERTED"), "by a test").expect("written");
    let starting = cluster.begin_restart(victim);
    cluster.finish_restart(victim, starting).await;
    assert_eq!(cluster.get(victim).status().repaired, [Repaired::Log]);
    cluster.stop().await;
}
