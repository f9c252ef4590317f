//! A replica starts from an older copy of its data directory, as after a VM snapshot.

use std::process::Command;

use quilt_raft::{Consistency, Repaired, Status};

use crate::harness::{Cluster, DEADLINE, create, key, last};

/// Only `leader` runs, and only it has the key `acknowledged`.
struct Reverted {
    cluster: Cluster,
    leader: u64,
    absent: u64,
    victim: u64,
}

async fn revert_a_follower() -> Reverted {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let victim = leader % 3 + 1;
    let absent = victim % 3 + 1;
    cluster.same_state().await;

    cluster.shut_down(victim).await;
    let data = cluster.data(victim);
    let copy = data.with_extension("copy");
    assert!(Command::new("cp").arg("-a").args([&data, &copy]).status().expect("cp runs").success());
    cluster.restart(victim).await;
    cluster.until(victim, |status| status.ready).await;

    cluster.shut_down(absent).await;
    last(cluster.get(leader).propose(create("acknowledged"), DEADLINE).await.expect("applied"));
    cluster.shut_down(victim).await;
    cluster.wipe(victim);
    std::fs::rename(copy, data).expect("the copy exists");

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

    // The only replica that knew is gone.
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

/// After its restart, the leader no longer knows what was acknowledged. It still reports what it has applied.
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

/// The new leader's log is shorter than the old one's in the first case, and longer in the second.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_writes_are_a_lasting_alarm_and_are_kept() {
    for later_writes in [0, 20] {
        let Reverted { mut cluster, leader, absent, victim } = revert_a_follower().await;
        cluster.shut_down(leader).await;
        cluster.restart(victim).await;
        cluster.restart(absent).await;
        cluster.leader().await;
        for n in 0..later_writes {
            last(cluster.get(absent).propose(create(&format!("later-{n}")), DEADLINE).await.expect("applied"));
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
        cluster.stop().await;
    }
}
