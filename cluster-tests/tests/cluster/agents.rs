//! Tests that the heartbeats of many simulated nodes survive the loss of the leader.
//!
//! A *placement* is one instance of a workload of the Quilt API, assigned to a node.

use std::time::Duration;

use anyhow::{Result, ensure};
use cluster_tests::bench::quilt::availability::Availability;
use cluster_tests::bench::quilt::fleet::Fleet;
use cluster_tests::cluster::{Cluster, Shape};
use cluster_tests::tenant::Tenant;
use cluster_tests::wait::until;
use serde_json::json;

const NODES: usize = 300;
const WORKLOADS: usize = 6;
const REPLICAS: usize = 100;
/// A node is not ready after this time without a heartbeat. Its placements then move to other nodes at once.
const SILENCE: Duration = Duration::from_secs(10);
const HEARTBEAT: Duration = Duration::from_secs(1);

/// Nodes send heartbeats through all replicas, each over a connection of its own, when the leader is killed. None of
/// them counts as not ready at any time, and no placement moves.
#[tokio::test(flavor = "multi_thread")]
async fn a_killed_leader_makes_no_node_unready() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let settings = json!({"node_timeout_secs": SILENCE.as_secs(), "placement_grace_secs": 0});
    let mut fleet = Fleet::new(&cluster, &settings).await?;
    fleet.register(NODES).await?;
    fleet.beat(HEARTBEAT).await?;
    fleet.poll().await?;

    let (leader, follower) = cluster.leader_and_follower().await?;
    let tenant = Tenant::new(cluster.tenants(&[follower])?, &fleet.tenant.id);
    for number in 0..WORKLOADS {
        tenant.run(&format!("w{number}"), REPLICAS).await?;
    }

    let before = until("every placement has a ready node", || async {
        let availability = Availability::read(&cluster, follower, &tenant.id).await?;
        let placed = availability.places.values().filter(|node| !node.is_empty()).count();
        ensure!(placed == WORKLOADS * REPLICAS, "{placed} placements have a node");
        ensure!(availability.ready() == NODES, "{} nodes are ready", availability.ready());
        Ok(availability)
    })
    .await?;

    cluster.kill(leader).await?;
    cluster.leader().await?;
    // Wait until the node timeout would have expired for any node whose heartbeats the new leader does not count.
    tokio::time::sleep(SILENCE + SILENCE / 2).await;

    let (nodes, placements) = before.lost(&Availability::read(&cluster, follower, &tenant.id).await?);
    ensure!(nodes == 0, "{nodes} nodes were not ready, {placements} placements moved");
    ensure!(placements == 0, "{nodes} nodes were not ready, {placements} placements moved");

    cluster.passed();
    Ok(())
}
