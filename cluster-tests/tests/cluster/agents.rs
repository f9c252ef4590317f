//! Many nodes whose heartbeats go on while the leader is killed.

use std::time::Duration;

use anyhow::{Result, ensure};
use cluster_tests::bench::quilt::availability::Availability;
use cluster_tests::bench::quilt::fleet::Fleet;
use cluster_tests::cluster::{Cluster, Shape};
use cluster_tests::wait::until;
use serde_json::json;

const NODES: usize = 300;
const WORKLOADS: usize = 6;
const REPLICAS: usize = 100;
/// Silence after which a node is not ready. Its placements move at once then.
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
    fleet.poll();
    let leader = cluster.leader().await?;
    let follower = cluster.ids().into_iter().find(|id| *id != leader).unwrap_or(leader);
    let tenant = cluster.tenant(follower)?;
    for number in 0..WORKLOADS {
        let spec = json!({"name": format!("w{number}"), "replicas": REPLICAS, "command": ["x"]});
        tenant.post(&format!("{}/workloads", fleet.base), &spec).await?.expect(201)?;
    }
    let before = until("every placement has a ready node", || async {
        let availability = Availability::read(&cluster, follower, &fleet.base).await?;
        let placed = availability.places.values().filter(|node| !node.is_empty()).count();
        ensure!(placed == WORKLOADS * REPLICAS, "{placed} placements have a node");
        ensure!(availability.ready() == NODES, "{} nodes are ready", availability.ready());
        Ok(availability)
    })
    .await?;

    cluster.kill(leader).await?;
    cluster.leader().await?;
    // A node whose heartbeats the new leader did not count would be silent by then.
    tokio::time::sleep(SILENCE + SILENCE / 2).await;
    let (nodes, placements) = before.lost(&Availability::read(&cluster, follower, &fleet.base).await?);
    ensure!((nodes, placements) == (0, 0), "{nodes} nodes were not ready, {placements} placements moved");
    cluster.passed();
    Ok(())
}
