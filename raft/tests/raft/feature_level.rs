//! Tests that the feature level, which says what commands the replicas may use, is raised only after the last replica
//! of an older release is gone, and that releases that do not support it are kept out.

use quilt_proto::ReplicaId;
use quilt_raft::{AdminError, FEATURE_LEVEL_SUPPORTED, Feature, OpenError};

use crate::harness::{Cluster, DEADLINE, create, last_revision, silent_address};

/// The level that the first release supports.
const FIRST: u32 = 0;
/// The duration of several rounds in which a leader checks whether it can raise the level.
const SEVERAL_CHECKS_MS: u64 = 2_500;

/// Reads the file `identity` of a replica, which records the format and the feature level of its data directory.
fn identity(cluster: &Cluster, id: u64) -> String {
    std::fs::read_to_string(cluster.data(id).join("identity")).expect("a data directory has one")
}

async fn until_raised(cluster: &Cluster, id: u64) {
    cluster.until(id, |status| status.feature_level.in_force == FEATURE_LEVEL_SUPPORTED).await;
}

/// A rolling upgrade, one replica after the other, with writes through each and leaders of both releases. While an
/// older replica is a member, the level stays, all replicas know which ones hold it back, and any replica can return to
/// the older release. After the last one is upgraded, the level is raised everywhere.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_level_is_raised_with_the_last_upgrade() {
    let mut cluster = Cluster::start_supporting(3, FIRST).await;
    let mut upgraded = Vec::new();
    for id in cluster.ids() {
        // Upgrade, downgrade, and upgrade again. The last upgrade raises the level, after which no downgrade is
        // possible.
        let releases = [FEATURE_LEVEL_SUPPORTED, FIRST, FEATURE_LEVEL_SUPPORTED];
        let steps = if upgraded.len() < 2 { &releases[..] } else { &releases[..1] };
        for (step, release) in steps.iter().enumerate() {
            cluster.shut_down(id).await;
            cluster.install(id, *release);
            cluster.restart(id).await;
            last_revision(cluster.get(id).propose(create(&format!("{id}-{step}")), DEADLINE).await.expect("applied"));
        }

        upgraded.push(id);
        let older: Vec<ReplicaId> =
            cluster.ids().into_iter().filter(|id| !upgraded.contains(id)).map(ReplicaId).collect();
        if older.is_empty() {
            break;
        }

        for leader in [ReplicaId(id), older[0]] {
            cluster.get(id).admin().transfer_leadership(Some(leader)).await.expect("transferred");
            let leader = leader.0;
            cluster.until(leader, |status| status.feature_level.held_back_by == older).await;
            let seen_at = cluster.get(leader).cluster_time_ms();
            cluster.until(leader, |status| status.cluster_time_ms > seen_at + SEVERAL_CHECKS_MS).await;
            last_revision(
                cluster
                    .get(leader)
                    .propose(create(&format!("led-by-{leader}-of-{id}")), DEADLINE)
                    .await
                    .expect("applied"),
            );
        }

        cluster.same_state().await;
        for id in cluster.ids() {
            assert_eq!(
                cluster.get(id).status().feature_level.in_force,
                FIRST,
                "replica {id} while {older:?} are older"
            );
            assert!(!cluster.get(id).is_active(Feature::LevelInData));
            assert!(identity(&cluster, id).starts_with("format = 3\n"), "{}", identity(&cluster, id));
        }
    }

    for id in cluster.ids() {
        until_raised(&cluster, id).await;
        assert!(cluster.get(id).is_active(Feature::LevelInData));
        assert_eq!(cluster.get(id).status().feature_level.held_back_by, []);
        assert!(
            identity(&cluster, id).contains(&format!("\nfeature_level = {FEATURE_LEVEL_SUPPORTED}\n")),
            "{}",
            identity(&cluster, id)
        );
    }
    cluster.same_state().await;
    cluster.stop().await;
}

/// A learner that never runs holds the level back too: its release is unknown.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_holds_the_level_back_too() {
    let mut cluster = Cluster::start_supporting(1, FIRST).await;
    let (_silent, address) = silent_address();
    cluster.get(1).admin().add_learner(ReplicaId(9), address).await.expect("it need not be running yet");

    cluster.shut_down(1).await;
    cluster.install(1, FEATURE_LEVEL_SUPPORTED);
    cluster.restart(1).await;

    cluster.until(1, |status| status.feature_level.held_back_by == [ReplicaId(9)]).await;
    let seen_at = cluster.get(1).cluster_time_ms();
    cluster.until(1, |status| status.cluster_time_ms > seen_at + SEVERAL_CHECKS_MS).await;
    assert_eq!(cluster.get(1).status().feature_level.in_force, FIRST);

    cluster.get(1).admin().remove(ReplicaId(9)).await.expect("removed");
    until_raised(&cluster, 1).await;
    cluster.stop().await;
}

/// Once the level is in force, a replica that supports less is refused: when it is added while running, when it is
/// promoted, and when it starts on data of that level. Each refusal says what to install. With the right release it is
/// accepted, and takes the level from the snapshot it receives.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_supports_less_is_kept_out() {
    let mut cluster = Cluster::start(1).await;
    until_raised(&cluster, 1).await;
    let admin = cluster.get(1).admin();
    last_revision(cluster.get(1).propose(create("a"), DEADLINE).await.expect("applied"));
    // A replica that joins later receives a snapshot.
    admin.snapshot().await.expect("taken");
    admin.purge_log(0).await.expect("purged");

    let (older, address) = cluster.add_supporting(FIRST).await;
    let refused = |done: Result<(), AdminError>| {
        let Err(AdminError::Refused(why)) = &done else { panic!("{done:?}") };
        assert!(why.contains("replica 2 supports feature level 0"), "{why}");
        assert!(why.contains(&format!("at level {FEATURE_LEVEL_SUPPORTED}")), "{why}");
    };
    refused(admin.add_learner(ReplicaId(older), address.clone()).await);
    assert_eq!(cluster.get(1).status().members.len(), 1);

    cluster.shut_down(older).await;
    admin.add_learner(ReplicaId(older), address).await.expect("it does not run, so its level is unknown");
    cluster.restart(older).await;
    cluster.until(1, |status| status.members.iter().any(|member| member.feature_level == Some(FIRST))).await;
    refused(admin.promote(ReplicaId(older), DEADLINE).await);

    cluster.shut_down(older).await;
    cluster.install(older, FEATURE_LEVEL_SUPPORTED);
    cluster.restart(older).await;
    cluster.until(1, |status| status.members.iter().all(|member| member.feature_level != Some(FIRST))).await;
    admin.promote(ReplicaId(older), DEADLINE).await.expect("it supports the level");
    until_raised(&cluster, older).await;
    assert!(
        identity(&cluster, older).contains(&format!("\nfeature_level = {FEATURE_LEVEL_SUPPORTED}\n")),
        "{}",
        identity(&cluster, older)
    );

    cluster.shut_down(older).await;
    cluster.install(older, FIRST);
    let refused = cluster.try_restart(older).await;
    let Err(OpenError::Unsupported(why)) = &refused else { panic!("{refused:?}") };
    assert!(why.to_string().contains(&format!("at feature level {FEATURE_LEVEL_SUPPORTED}")), "{why}");
    assert!(why.to_string().contains("start quiltd"), "{why}");
    drop(admin);
    cluster.stop().await;
}
