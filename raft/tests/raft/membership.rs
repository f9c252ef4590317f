//! Tests that only a replica that answers the leader and has a complete log becomes a voter or the leader.

use std::time::{Duration, Instant};

use quilt_proto::ReplicaId;
use quilt_raft::{AdminError, Role};

use crate::harness::{Cluster, DEADLINE, create, last_revision, silent_address};

/// Time limit of a promotion that must fail.
const TIMEOUT: Duration = Duration::from_millis(1_500);
/// A delay that is longer than any test, so that no sync finishes.
const FOR_EVER: Duration = Duration::from_secs(3_600);

/// The voters, as the leader sees them.
async fn voters(cluster: &Cluster) -> Vec<u64> {
    let status = cluster.get(cluster.leader().await).status();
    assert!(!status.membership_changing, "{status:#?}");
    status.members.iter().filter(|member| member.voter).map(|member| member.id.0).collect()
}

/// A learner that never ran, one whose log is incomplete, and one that was complete but has stopped are refused with
/// the reason, and the voters stay the same. Once it runs again with a complete log, the learner is promoted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_an_answering_learner_with_a_complete_log_is_promoted() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let admin = cluster.get(leader).admin();
    let write = async |cluster: &Cluster, name: &str| {
        last_revision(cluster.get(leader).propose(create(name), DEADLINE).await.expect("applied"))
    };

    let (_silent, nowhere) = silent_address();
    admin.add_learner(ReplicaId(9), nowhere).await.expect("it need not be running yet");
    let never_ran = admin.promote(ReplicaId(9), TIMEOUT).await;
    let Err(AdminError::Timeout(why)) = &never_ran else { panic!("{never_ran:?}") };
    assert!(why.contains("replica 9 does not answer the leader"), "{why}");
    assert_eq!(voters(&cluster).await, [1, 2, 3]);
    admin.remove(ReplicaId(9)).await.expect("removed");

    let (learner, address) = cluster.add().await;
    admin.add_learner(ReplicaId(learner), address).await.expect("added");
    let written = write(&cluster, "a").await;
    cluster.until(learner, |status| status.revision >= written.get()).await;
    cluster.throttle(learner).set(FOR_EVER);
    write(&cluster, "b").await;

    // A stall of the machine can delay the learner's answer beyond the time limit, which gives another reason.
    let begun = Instant::now();
    loop {
        let behind = admin.promote(ReplicaId(learner), TIMEOUT).await;
        let Err(AdminError::Timeout(why)) = &behind else { panic!("{behind:?}") };
        if why.contains("has not caught up") {
            break;
        }
        assert!(begun.elapsed() < DEADLINE, "{why}");
    }
    assert_eq!(voters(&cluster).await, [1, 2, 3]);
    cluster.throttle(learner).release();

    // The learner's last answer, a moment before it stops, says that its log is complete.
    cluster.same_state().await;
    cluster.kill(learner);
    let stopped = admin.promote(ReplicaId(learner), TIMEOUT).await;
    let Err(AdminError::Timeout(why)) = &stopped else { panic!("{stopped:?}") };
    assert!(why.contains("does not answer the leader"), "{why}");
    assert_eq!(voters(&cluster).await, [1, 2, 3]);

    cluster.restart(learner).await;
    admin.promote(ReplicaId(learner), DEADLINE).await.expect("it answers and has a complete log");
    assert_eq!(voters(&cluster).await, [1, 2, 3, 4]);
    drop(admin);
    cluster.stop().await;
}

/// Leadership is not transferred to a voter that has stopped, neither right after it stopped nor later: the leader
/// stays, in the same term. When no voter is named, one that answers is chosen.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_transferred_only_to_a_voter_that_answers() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let [stopped, other] = cluster.ids().into_iter().filter(|id| *id != leader).collect::<Vec<_>>()[..] else {
        panic!("two followers")
    };
    last_revision(cluster.get(leader).propose(create("a"), DEADLINE).await.expect("applied"));
    cluster.same_state().await;
    let term = cluster.get(leader).status().term;
    let admin = cluster.get(leader).admin();

    cluster.kill(stopped);
    for when in ["at once", "later"] {
        let refused = admin.transfer_leadership(Some(ReplicaId(stopped))).await;
        let Err(AdminError::Refused(why)) = &refused else { panic!("{when}: {refused:?}") };
        assert!(why.contains("does not answer the leader"), "{when}: {why}");
        let status = cluster.get(leader).status();
        assert_eq!(status.role, Role::Leader, "{when}");
        assert_eq!(status.term, term, "{when}");
        assert!(cluster.get(leader).leadership().borrow().held().is_some(), "{when}");
    }

    let next = admin.transfer_leadership(None).await.expect("one answers");
    assert_eq!(next, ReplicaId(other));
    drop(admin);
    cluster.stop().await;
}
