//! Tests of a replica on a real disk whose log syncs are slow or stalled.
//!
//! They wait only for the final outcome. How soon the outcome is reached, and that nothing else happens, is tested in
//! virtual time: `cluster-tests/simulation/src/slow_disk_tests.rs`.

use std::time::Duration;

use quilt_raft::{Status, Timing};
use tokio::time::Instant;

use crate::harness::{Cluster, DEADLINE, create};

/// The duration of a sync that is slow with any timing used here, but far below an election timeout.
const SLOW: Duration = Duration::from_millis(400);

/// Writes through a replica, one write after the other, until its status is as wanted.
async fn write_until(cluster: &Cluster, id: u64, wanted: impl Fn(&Status) -> bool) {
    let replica = cluster.get(id);
    let begun = Instant::now();
    loop {
        let name = format!("after-{}", replica.status().revision);
        replica.propose(create(&name), DEADLINE).await.expect("written");

        let status = replica.status();
        if wanted(&status) {
            return;
        }
        assert!(begun.elapsed() < DEADLINE, "{status:#?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// A leader whose disk becomes slow transfers leadership to another replica. The others report the slow disk until it
/// has recovered.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_with_a_slow_disk_hands_over() {
    let cluster = Cluster::start_with(3, Timing::relaxed()).await;
    let slow = cluster.leader().await;
    let other = cluster.ids().into_iter().find(|id| *id != slow).expect("three");
    write_until(&cluster, slow, |status| status.log_bytes > 0).await;

    cluster.throttle(slow).set(SLOW);
    write_until(&cluster, other, |status| status.leader.is_some_and(|leader| leader.0 != slow)).await;

    let next = cluster.leader().await;
    let reports_slow_disk = |status: &Status| {
        let member = status.members.iter().find(|member| member.id.0 == slow).expect("a member");
        member.disk_is_slow == Some(true)
            && member.log_sync_us.is_some_and(|us| us >= 300_000)
            && status.alarms.iter().any(|alarm| alarm.contains("is slow"))
    };
    write_until(&cluster, next, reports_slow_disk).await;

    cluster.throttle(slow).release();
    write_until(&cluster, next, |status| status.alarms.is_empty()).await;
    cluster.same_state().await;
    cluster.stop().await;
}

/// Kills the leader after `slow` of its followers got a disk on which one sync outlasts several election timeouts.
async fn replace_leader_beside_slow_disks(slow: usize) {
    let mut cluster = Cluster::start_with(3, Timing::default()).await;
    let leader = cluster.leader().await;
    cluster.get(leader).propose(create("before"), DEADLINE).await.expect("written");
    cluster.same_state().await;

    // The follower with the lower id starts the election. The higher ids get the slow disks first, so with one slow
    // disk the candidate is fast and needs the vote of a slow replica.
    let others: Vec<u64> = cluster.ids().into_iter().rev().filter(|id| *id != leader).collect();
    others[..slow].iter().for_each(|id| cluster.throttle(*id).set(Duration::from_millis(1_100)));

    cluster.kill(leader);
    let next = cluster.leader().await;
    cluster.get(next).propose(create("after"), DEADLINE).await.expect("written");

    others.iter().for_each(|id| cluster.throttle(*id).release());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_election_waits_for_a_slow_voter() {
    replace_leader_beside_slow_disks(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_election_ends_when_all_disks_are_slow() {
    replace_leader_beside_slow_disks(2).await;
}

/// A stalled disk stops its replica, with the reason, and the others continue.
#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_disk_stops_its_replica() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let stalled = cluster.ids().into_iter().find(|id| *id != leader).expect("three");

    // Only this replica gets the short limit, so that a stall of the real disk stops no other.
    cluster.shut_down(stalled).await;
    cluster.limit_stalls(Duration::from_secs(4));
    cluster.restart(stalled).await;

    cluster.throttle(stalled).set(Duration::from_secs(3_600));
    cluster.get(leader).propose(create("during"), DEADLINE).await.expect("written");
    let why = tokio::time::timeout(DEADLINE, cluster.get(stalled).stopped()).await.expect("stops in time");
    assert!(why.contains("has stalled"), "{why}");

    cluster.throttle(stalled).release();
    cluster.shut_down(stalled).await;
    cluster.get(leader).propose(create("after"), DEADLINE).await.expect("written");
    cluster.stop().await;
}
