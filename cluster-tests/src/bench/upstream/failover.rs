//! The cases of the comparison with upstream Kubernetes that measure the loss of the leader with a large state, and the
//! cost of many clusters.
//!
//! A *slice* is one short measurement of one *side* (quiltd or upstream). A *host* is one of three groups of processes
//! that are killed together. One quiltd control plane serves many Kubernetes *clusters*.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::answers::Selector;
use super::cases::DEPLOYMENTS;
use super::side::{Side, for_each};
use super::watcher::Watcher;
use super::{Figure, manifests};
use crate::wait::{LIMIT, within};

/// The number of Pods in the one active cluster, when there are many clusters.
const PODS_BESIDE_CLUSTERS: usize = 1_000;
/// How many slice lengths new clusters get to become idle. The servers' idle CPU usage is measured for as long before
/// the clusters are created.
const IDLE_SLICES: u32 = 10;
/// A restarted server loads the state after its API is ready. So the wait until the servers are idle, which has a time
/// limit, is repeated this many times.
const RESTART_SETTLES: usize = 4;

/// Creates Pods, and for upstream starts a standby controller manager and scheduler on a second host.
pub(super) async fn prepare(side: &mut Side, pods: usize) -> Result<()> {
    side.sizes.pods = pods;
    side.fill().await?;
    if side.plane.restart_with_election().await? {
        deploy(side, 1, "elected", |_| Ok(())).await?;
        side.plane.start_standby()?;
    }
    Ok(())
}

pub(super) async fn prepare_clusters(side: &mut Side) -> Result<()> {
    prepare(side, side.sizes.pods.min(PODS_BESIDE_CLUSTERS)).await?;
    side.settle().await?;
    side.before_clusters = (side.measure_mib()?, side.measure_cpus(IDLE_SLICES * side.sizes.slice).await?);
    Ok(())
}

/// Creates the clusters of one slice. Upstream is a single cluster, so it gets namespaces instead, and reports no
/// figure.
pub(super) async fn create_clusters(side: &Side, slice: usize) -> Result<Vec<Figure>> {
    let count = ((side.sizes.clusters + slice) / side.sizes.pairs).max(1);
    let create = |_| async {
        let number = side.take_number();
        let name = format!("idle-{number}");
        let Some(tenant) = side.plane.find_tenant(number) else { return side.create_namespace(&name).await };
        tenant.post("/api/clusters", &json!({"name": name, "pod_cidr": "10.42.0.0/16"})).await?.expect(201).map(drop)
    };
    let cost = side.measure_cost(async { Ok(for_each(count, create).await?.len()) }).await?;

    if side.plane.find_tenant(0).is_none() {
        return Ok(Vec::new());
    }
    Ok(vec![("", "ms of server CPU, outside the mean", cost.servers)])
}

/// Measures the memory and the CPU time that each of the idle clusters adds.
pub(super) async fn measure_idle_clusters(side: &Side, slice: usize) -> Result<Vec<Figure>> {
    if side.plane.find_tenant(0).is_none() {
        return Ok(Vec::new());
    }
    if slice == 0 {
        tokio::time::sleep(IDLE_SLICES * side.sizes.slice).await;
    }

    let (mib, cpus) = side.before_clusters;
    let clusters = side.sizes.clusters as f64;
    let cpus = (side.measure_cpus(IDLE_SLICES / 2 * side.sizes.slice).await? - cpus).max(0.0);
    let bytes = (side.measure_mib()? - mib).max(0.0) * f64::from(1 << 20) / side.clients().len() as f64;
    Ok(vec![
        ("/memory", "kB of one replica", bytes / 1e3 / clusters),
        ("/cpu", "us of server CPU a second", cpus * 1e6 / clusters),
    ])
}

/// Kills the host that leads, creates a Deployment through another host, and then restarts the killed host.
pub(super) async fn measure(side: &mut Side, slice: usize) -> Result<Vec<Figure>> {
    let host = side.plane.find_leader().await?;
    let kill = |side: &mut Side| side.plane.kill(host);
    let bound = deploy(side, host + 1, &format!("after-failover-{slice}"), kill).await?;

    let ready = side.plane.restart(host).await?;
    for _ in 0..RESTART_SETTLES {
        side.settle().await?;
    }
    Ok(vec![("", "ms", bound.as_secs_f64() * 1e3), ("/restart", "s", ready.as_secs_f64())])
}

/// Runs `first`, creates a Deployment through `server`, and returns the time from the start of `first` until its Pod is
/// bound.
async fn deploy(
    side: &mut Side,
    server: usize,
    name: &str,
    first: impl FnOnce(&mut Side) -> Result<()>,
) -> Result<Duration> {
    let watcher = Watcher::open_on(side, server..server + 1, |_| Selector::Bound(name.to_owned())).await?.pop();
    let watcher = watcher.context("a watcher")?;
    let deployment = manifests::deployment(name, 1);
    watcher.expect(1);

    let begun = Instant::now();
    first(side)?;
    within(LIMIT, "a Deployment is created", || async {
        let reply = side.client(server).post(DEPLOYMENTS, &deployment).await?;
        // An earlier attempt that got no answer may have created the Deployment.
        ensure!([201, 409].contains(&reply.status.as_u16()), "{}", reply.body);
        Ok(())
    })
    .await?;

    watcher.wait().await?;
    Ok(watcher.first_seen().context("an event")? - begun)
}
