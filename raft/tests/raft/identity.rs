//! Tests of replicas that run at an address other than the one that their peers expect.

use std::time::Duration;

use quilt_raft::Consistency;

use crate::harness::{Cluster, DEADLINE, create, key, last_revision};

/// Three replicas have stopped, and two of them start at each other's address. Neither is mistaken for the other: they
/// receive nothing meant for the other, and their answers do not count. The replica that no peer reaches counts as
/// down, and the other two go on. After returning to their own addresses, all three have the same state.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_at_swapped_addresses_are_not_confused() {
    let mut cluster = Cluster::start(3).await;
    let stays = cluster.leader().await;
    let [one, other] = cluster.ids().into_iter().filter(|id| *id != stays).collect::<Vec<_>>()[..] else {
        panic!("two followers")
    };
    last_revision(cluster.get(stays).propose(create("before"), DEADLINE).await.expect("applied"));
    cluster.same_state().await;
    let kept = cluster.get(stays).status().revision;

    for id in [one, other, stays] {
        cluster.shut_down(id).await;
    }
    cluster.swap_addresses(one, other);
    for id in [one, other, stays] {
        cluster.restart(id).await;
    }

    // `stays` cannot connect to either of the swapped replicas. Each of them can connect to `stays`, and can become
    // leader with the vote of `stays`.
    let leads = cluster.leader().await;
    let missed = if leads == one { other } else { one };
    assert_ne!(leads, stays, "it leads although it reaches neither peer");
    for n in 0..20 {
        last_revision(
            cluster.get(leads).propose(create(&format!("during-{n}")), DEADLINE).await.expect("two of three"),
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    let status = cluster.get(leads).status();
    let member = status.members.iter().find(|member| member.id.0 == missed).expect("a member");
    assert_eq!(member.last_contact_ms, None, "{status:#?}");
    assert_eq!(member.matched_index, None, "{status:#?}");
    assert_eq!(status.failures_tolerated, 0, "{status:#?}");
    assert_eq!(cluster.get(missed).status().revision, kept, "it received something");
    {
        // Drop the view at the end of this block: it keeps the store open, which would prevent the restart below.
        let view = cluster.get(leads).read(Consistency::Linearizable, DEADLINE).await.expect("readable");
        assert!(view.get(&key("during-19")).expect("readable").is_some());
    }

    cluster.shut_down(one).await;
    cluster.shut_down(other).await;
    cluster.swap_addresses(one, other);
    cluster.restart(one).await;
    cluster.restart(other).await;
    let written = last_revision(cluster.get(missed).propose(create("after"), DEADLINE).await.expect("applied"));
    cluster.wait_for_revision(written.get()).await;
    cluster.same_state().await;
    cluster.stop().await;
}
