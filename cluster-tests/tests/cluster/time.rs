//! Tests that keys expire and nodes without heartbeats are noticed on time, whatever happens to the replicas and their
//! clocks. *Cluster time* is the replicated clock of the control plane.

use anyhow::{Context, Result, ensure};
use cluster_tests::binary;
use cluster_tests::cli::Cli;
use cluster_tests::client::{CONFIG_MAPS, Credential};
use cluster_tests::cluster::{Cluster, Shape, text};
use cluster_tests::fault::shim::Clock;
use cluster_tests::tenant::Tenant;
use cluster_tests::wait::until;
use serde_json::json;

/// When the wall clocks jump ahead, cluster time stays behind, as it does after a shutdown or a restore. A key still
/// expires if the clocks of a majority say so.
#[tokio::test]
async fn a_key_expires_by_the_clocks_of_a_majority() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let created = cluster.tenant(1)?.post("/api/keys", &json!({"ttl_secs": 3_600})).await?.expect(201)?;

    cluster.kill_all(&[1, 2]).await?;
    for id in [1, 2] {
        cluster.attach_shim(id, &binary::shim()?)?;
    }
    cluster.recover(&[1, 2]).await?;

    let ahead = Some(Clock::Jump(7_200));
    for (clocks, status) in [([ahead, ahead], 401), ([ahead, None], 200)] {
        for (id, clock) in (1..).zip(clocks) {
            cluster.loaded_shim(id)?.set_clock(clock)?;
        }
        for id in cluster.ids() {
            let client = cluster.tenant(id)?.with(Credential::Bearer(text(&created["api_key"])));
            client.wait_for(CONFIG_MAPS, status).await.with_context(|| format!("replica {id} with {clocks:?}"))?;
        }
    }

    cluster.passed();
    Ok(())
}

/// A silent node becomes not ready although no leader stays for as long as the node's timeout.
#[tokio::test]
async fn a_silent_node_is_found_through_elections() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let tenant = Tenant::create(cluster.tenants(&cluster.ids())?, &json!({"node_timeout_secs": 6})).await?;
    let node = tenant.register("silent").await?;
    node.beat().await?;

    let cli = Cli::of(&cluster, 1)?;
    let mut elections = 0;
    while node.state().await? == "ready" {
        ensure!(elections < 20, "the node is still ready");
        until("another replica leads", || cli.run("operator raft transfer-leadership")).await?;
        elections += 1;

        let until_ms = cluster.status(1).await?["cluster_time_ms"].as_u64().context("it has a time")? + 3_000;
        cluster
            .wait_for_status(1, "it has led for 3 s", |now| now["cluster_time_ms"].as_u64() > Some(until_ms))
            .await?;
    }

    cluster.passed();
    Ok(())
}
