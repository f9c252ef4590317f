//! Tests that the Service `kubernetes` leads to the running replicas, in the built-in cluster `default` and in the
//! clusters that tenants create.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::client::Client;
use cluster_tests::cluster::{Cluster, Shape, elements, items};
use cluster_tests::tenant::Tenant;
use cluster_tests::wait::until;
use serde_json::{Value, json};

/// The time in which a dead replica must leave the Service. It is twice what kube-apiserver takes, since the host may
/// be loaded.
const GONE_WITHIN: Duration = Duration::from_secs(30);

/// Returns each `IP:PORT` in the subsets of an Endpoints object, or in a list of EndpointSlices.
fn addresses(groups: &Value, ports: &str, ips: impl Fn(&Value) -> Vec<Value>) -> BTreeSet<String> {
    let groups = elements(groups);
    groups.flat_map(|group| ips(group).into_iter().map(|ip| format!("{ip}:{}", group[ports][0]["port"]))).collect()
}

/// Waits until the Service's Endpoints and EndpointSlices have exactly the addresses in `replicas`. `base` is the path
/// prefix of the cluster's API, which is empty for the built-in cluster.
async fn wait_for_endpoints(client: &Client, base: &str, replicas: &BTreeSet<String>) -> Result<()> {
    until(&format!("{base}: the Service kubernetes leads to {replicas:?}"), || async {
        let endpoints =
            client.get(&format!("{base}/api/v1/namespaces/default/endpoints/kubernetes")).await?.expect(200)?;
        let shown = addresses(&endpoints["subsets"], "ports", |subset| {
            elements(&subset["addresses"]).map(|address| address["ip"].clone()).collect()
        });
        ensure!(shown == *replicas, "Endpoints: {shown:?}");

        let path = format!("{base}/apis/discovery.k8s.io/v1/namespaces/default/endpointslices");
        let slices = client.get(&format!("{path}?labelSelector=kubernetes.io%2Fservice-name%3Dkubernetes")).await?;
        let slices: Vec<Value> = items(&slices.expect(200)?).cloned().collect();
        let shown = addresses(&Value::Array(slices), "ports", |slice| {
            let endpoints = elements(&slice["endpoints"]);
            endpoints.flat_map(|endpoint| endpoint["addresses"].as_array().cloned().unwrap_or_default()).collect()
        });
        ensure!(shown == *replicas, "slices: {shown:?}");
        Ok(())
    })
    .await
}

/// Returns the API addresses of these replicas, in the form that [`addresses`] has.
fn list_replica_addresses(cluster: &Cluster, ids: &[u16]) -> Result<BTreeSet<String>> {
    let mut addresses = BTreeSet::new();
    for id in ids {
        let port = cluster.replica(*id)?.api.rsplit(':').next().context("an address has a port")?;
        addresses.insert(format!("\"127.0.0.1\":{port}"));
    }
    Ok(addresses)
}

/// The Service has the addresses of all replicas, from the first request to a new cluster on. The address of a killed
/// replica, follower or leader, is removed when its lease expires, and is added again when the replica returns.
#[tokio::test(flavor = "multi_thread")]
async fn a_killed_replica_leaves_the_service() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let all = list_replica_addresses(&cluster, &cluster.ids())?;
    let (leader, follower) = cluster.leader_and_follower().await?;
    wait_for_endpoints(&cluster.admin(leader)?, "", &all).await?;

    let later = Tenant::create(cluster.tenants(&[leader])?, &json!({})).await?.kubernetes_path("");
    let born = format!("{later}/api/v1/namespaces/default/endpoints/kubernetes");
    cluster.admin(leader)?.get(&born).await?.expect(200).context("Endpoints are there with the cluster")?;
    wait_for_endpoints(&cluster.admin(leader)?, &later, &all).await?;

    for victim in [follower, leader] {
        cluster.kill(victim).await?;
        let killed = Instant::now();
        let living = cluster.running();
        let client = cluster.admin(living[0])?;
        for base in ["", &later] {
            wait_for_endpoints(&client, base, &list_replica_addresses(&cluster, &living)?).await?;
        }

        let took = killed.elapsed();
        println!("replica {victim} left the Service {took:?} after its death");
        ensure!(took < GONE_WITHIN, "replica {victim} was down for {took:?} and still in the Service");

        cluster.recover(&[victim]).await?;
        wait_for_endpoints(&client, "", &all).await?;
    }

    cluster.passed();
    Ok(())
}
