//! Tests of a replica whose disk is slow or stalled: which replica leads then, and how often that changes.

use std::time::Duration;

use quilt_proto::ReplicaId;
use quilt_raft::{Consistency, Timing};
use tokio::time::Instant;

use crate::harness::{Cluster, DEADLINE, create};

/// The duration of a sync that is slow with any timing used here, but far below an election timeout.
const SLOW: Duration = Duration::from_millis(400);

/// Writes through all replicas but `avoid`, one write after the other, for a given time or until another replica leads.
/// Returns the longest duration of a write.
async fn write_beside(cluster: &Cluster, avoid: u64, lasts: Duration, until_led_by_another: bool) -> Duration {
    let begun = Instant::now();
    let mut longest = Duration::ZERO;
    let mut n = 0;
    while begun.elapsed() < lasts {
        for id in cluster.ids().into_iter().filter(|id| *id != avoid) {
            let asked = Instant::now();
            let name = format!("{}-{n}", cluster.get(id).status().revision);
            cluster.get(id).propose(create(&name), DEADLINE).await.expect("written");
            longest = longest.max(asked.elapsed());
            n += 1;
            if until_led_by_another && cluster.get(id).status().leader.is_some_and(|leader| leader.0 != avoid) {
                return longest;
            }
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    longest
}

/// A leader whose disk becomes slow transfers leadership to a replica with a fast disk, within seconds and with one
/// election. Leadership stays there, even after the slow disk has recovered, and writes through the other replicas
/// continue all the time. The others report the slow disk.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_with_a_slow_disk_hands_over() {
    let cluster = Cluster::start_with(3, Timing::relaxed()).await;
    let slow = cluster.leader().await;
    write_beside(&cluster, slow, Duration::from_secs(1), false).await;
    let term = cluster.get(slow).status().term;
    let applied = cluster.get(slow).status().log_bytes;
    assert!(applied > 0);

    cluster.throttle(slow).set(SLOW);
    let begun = Instant::now();
    let longest = write_beside(&cluster, slow, DEADLINE, true).await;
    let next = cluster.leader().await;
    assert_ne!(next, slow, "after {:?}", begun.elapsed());
    assert!(begun.elapsed() < Duration::from_secs(10), "{:?}", begun.elapsed());
    assert!(longest < Duration::from_secs(2), "{longest:?}");

    let longest = write_beside(&cluster, slow, Duration::from_secs(5), false).await;
    assert!(longest < Duration::from_secs(1), "{longest:?}");
    let status = cluster.get(next).status();
    assert_eq!(status.term, term + 1, "{status:#?}");
    assert_eq!(status.leader, Some(ReplicaId(next)), "{status:#?}");
    let member = status.members.iter().find(|member| member.id.0 == slow).expect("a member");
    assert_eq!(member.disk_is_slow, Some(true), "{member:?}");
    assert!(member.log_sync_us.is_some_and(|us| us >= 300_000), "{member:?}");
    assert!(status.alarms.iter().any(|alarm| alarm.contains("is slow")), "{:?}", status.alarms);

    cluster.throttle(slow).release();
    write_beside(&cluster, slow, Duration::from_secs(6), false).await;
    let status = cluster.get(next).status();
    assert_eq!(status.term, term + 1, "{status:#?}");
    assert_eq!(status.leader, Some(ReplicaId(next)), "{status:#?}");
    assert_eq!(status.alarms, Vec::<String>::new());
    cluster.same_state().await;
    cluster.stop().await;
}

/// When all disks are slow, leadership stays where it is. When a leader dies, a replica with a fast disk replaces it.
#[tokio::test(flavor = "multi_thread")]
async fn leadership_stays_when_all_disks_are_slow() {
    let mut cluster = Cluster::start_with(3, Timing::relaxed()).await;
    let leader = cluster.leader().await;
    let term = cluster.get(leader).status().term;

    for id in cluster.ids() {
        cluster.throttle(id).set(SLOW);
    }
    write_beside(&cluster, 0, Duration::from_secs(6), false).await;
    let status = cluster.get(leader).status();
    assert_eq!(status.term, term);
    assert_eq!(status.leader, Some(ReplicaId(leader)));
    assert_eq!(status.alarms, Vec::<String>::new());

    // One follower stays slow: it must not replace the leader that is killed.
    let slow = cluster.ids().into_iter().find(|id| *id != leader).expect("three");
    cluster.ids().into_iter().filter(|id| *id != slow).for_each(|id| cluster.throttle(id).release());
    let begun = Instant::now();
    while cluster.get(slow).status().alarms.is_empty() {
        write_beside(&cluster, slow, Duration::from_millis(200), false).await;
        assert!(begun.elapsed() < DEADLINE, "{:?}", cluster.get(slow).status());
    }

    cluster.kill(leader);
    let next = cluster.leader().await;
    assert!(next != slow, "{next}");
    assert!(next != leader, "{next}");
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

/// While the disks of both followers are stalled, no write finishes, but everything else works: the leader is still
/// followed, reads are confirmed, and no replica starts an election. Heartbeats do not wait for disks.
#[tokio::test(flavor = "multi_thread")]
async fn followers_with_stalled_disks_still_follow() {
    let cluster = Cluster::start_with(3, Timing::relaxed()).await;
    let leader = cluster.leader().await;
    let term = cluster.get(leader).status().term;

    let others = || cluster.ids().into_iter().filter(|id| *id != leader);
    others().for_each(|id| cluster.throttle(id).set(Duration::from_secs(3_600)));
    let writer = cluster.get(leader).clone();
    let writing = tokio::spawn(async move { writer.propose(create("late"), DEADLINE).await });

    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(4) {
        for id in cluster.ids() {
            let read = cluster.get(id).read(Consistency::Linearizable, Duration::from_secs(2)).await;
            assert!(read.is_ok(), "{:?} after {:?}", read.err(), begun.elapsed());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(!writing.is_finished(), "no follower has stored it");

    others().for_each(|id| cluster.throttle(id).release());
    writing.await.expect("no panic").expect("written");
    assert_eq!(cluster.get(leader).status().term, term);
    cluster.stop().await;
}

/// A stalled disk stops its replica, with the reason, and the others continue.
#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_disk_stops_its_replica() {
    let mut cluster = Cluster::start_with_stalls(3, Timing::relaxed(), Duration::from_secs(4)).await;
    let stalled = cluster.leader().await;

    cluster.throttle(stalled).set(Duration::from_secs(3_600));
    let longest = write_beside(&cluster, stalled, Duration::from_secs(4), false).await;
    assert!(longest < Duration::from_secs(3), "{longest:?}");

    let next = cluster.leader().await;
    assert_ne!(next, stalled);
    let why = tokio::time::timeout(DEADLINE, cluster.get(stalled).stopped()).await.expect("stops in time");
    assert!(why.contains("has stalled"), "{why}");

    cluster.throttle(stalled).release();
    cluster.shut_down(stalled).await;
    write_beside(&cluster, stalled, Duration::from_millis(500), false).await;
    cluster.stop().await;
}
