//! The cases of the comparison with upstream Kubernetes that measure the loss of the leader with a large state, and the
//! cost of many clusters.
//!
//! A *slice* is one short measurement of one *side* (quiltd or upstream). A *host* is one of three groups of processes
//! that are lost together. One quiltd control plane serves many Kubernetes *clusters*.

use std::pin::pin;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::answers::Selector;
use super::cases::DEPLOYMENTS;
use super::plane::{Loss, wait_ready};
use super::side::{Side, for_each};
use super::watcher::Watcher;
use super::{Figure, manifests};
use crate::wait::within;

/// How many slice lengths new clusters get to become idle. The servers' idle CPU usage is measured for as long before
/// the clusters are created.
const IDLE_SLICES: u32 = 10;
/// A restarted server of upstream loads the state after its API is ready. So the wait until the servers are idle, which
/// has a time limit, is repeated this many times.
const RESTART_SETTLES: usize = 4;
/// The longest failover.
const LIMIT: Duration = Duration::from_secs(300);
/// How often the benchmark looks for controllers of upstream that have exited.
const REVIVE_EVERY: Duration = Duration::from_secs(1);

/// Creates Pods until there are this many, and for upstream starts a standby controller manager and scheduler on a
/// second host.
pub(super) async fn prepare(side: &mut Side, pods: usize) -> Result<()> {
    side.sizes.pods = pods;
    if !side.plane.is_upstream() || side.plane.has_standby() {
        return side.fill().await;
    }

    // The controllers have to start again for the election, so they need not follow the creation of each Pod.
    side.plane.stop_controllers().await?;
    side.fill().await?;
    side.plane.start_with_election()?;
    deploy(side, 1, |_| Ok(())).await?;
    side.plane.start_standby()
}

pub(super) async fn prepare_repeated(side: &mut Side) -> Result<()> {
    prepare(side, side.sizes.failover_pods).await?;
    add_clusters(side, side.sizes.clusters).await.map(drop)
}

pub(super) async fn prepare_clusters(side: &mut Side) -> Result<()> {
    prepare(side, side.sizes.pods_beside_clusters()).await?;
    side.settle().await?;
    side.before_clusters = (side.measure_mib()?, side.measure_cpus(IDLE_SLICES * side.sizes.slice).await?);
    Ok(())
}

/// Creates the clusters of one slice. Upstream reports no figure.
pub(super) async fn create_clusters(side: &Side, slice: usize) -> Result<Vec<Figure>> {
    let count = ((side.sizes.clusters + slice) / side.sizes.pairs).max(1);
    let cost = side.measure_cost(add_clusters(side, count)).await?;

    if side.plane.is_upstream() {
        return Ok(Vec::new());
    }
    Ok(vec![("", "ms of server CPU, outside the mean", cost.servers)])
}

/// Creates empty clusters, and returns their number. Upstream is a single cluster, so it gets namespaces instead.
async fn add_clusters(side: &Side, count: usize) -> Result<usize> {
    let create = |_| async {
        let number = side.take_number();
        let name = format!("idle-{number}");
        let Some(tenant) = side.plane.find_tenant(number) else { return side.create_namespace(&name).await };
        tenant.post("/api/clusters", &json!({"name": name, "pod_cidr": "10.42.0.0/16"})).await?.expect(201).map(drop)
    };
    Ok(for_each(count, create).await?.len())
}

/// Measures the memory and the CPU time that each of the idle clusters adds.
pub(super) async fn measure_idle_clusters(side: &Side, slice: usize) -> Result<Vec<Figure>> {
    if side.plane.is_upstream() {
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

/// Measures one failover, and how long the API of a killed host then takes to be ready again.
pub(super) async fn measure(side: &mut Side, loss: Loss) -> Result<Vec<Figure>> {
    let (host, bound) = fail_over(side, loss).await?;
    let begun = side.plane.bring_back().await?;
    wait_ready(side.client(host)).await?;
    let ready = begun.elapsed();

    // quiltd gets no such time, because `quiltd status --wait` has to tell when it can fail over again.
    if side.plane.is_upstream() {
        for _ in 0..RESTART_SETTLES {
            side.plane.revive_controllers()?;
            side.settle().await?;
        }
    }

    let mut figures = vec![("", "ms", bound.as_secs_f64() * 1e3)];
    if loss == Loss::Killed {
        figures.push(("/restart", "s", ready.as_secs_f64()));
    }
    Ok(figures)
}

/// Measures one failover of quiltd, and starts the killed replica without waiting for anything.
pub(super) async fn measure_repeated(side: &mut Side) -> Result<Vec<Figure>> {
    let (_, bound) = fail_over(side, Loss::Killed).await?;
    side.plane.bring_back().await?;
    Ok(vec![("", "ms", bound.as_secs_f64() * 1e3)])
}

/// Loses the host that leads as soon as the control plane is healthy, and creates a Deployment through another host.
/// Returns the lost host, and the time until the Deployment's Pod was bound.
async fn fail_over(side: &mut Side, loss: Loss) -> Result<(usize, Duration)> {
    let leader = side.plane.wait_for_leader().await?;

    // A client would not turn to the server that has just been away, which may not even listen yet.
    let next = (leader + 1) % side.clients().len();
    let server = if side.last_lost == Some(next) { next + 1 } else { next };
    side.last_lost = Some(leader);

    let bound = deploy(side, server, |side| side.plane.lose(leader, loss)).await?;
    Ok((leader, bound))
}

/// Runs `first`, creates a Deployment through `server`, and returns the time from the start of `first` until its Pod is
/// bound.
async fn deploy(side: &mut Side, server: usize, first: impl FnOnce(&mut Side) -> Result<()>) -> Result<Duration> {
    let name = format!("failover-{}", side.take_number());
    let watcher = Watcher::open_on(side, server..server + 1, |_| Selector::Bound(name.clone())).await?.pop();
    let watcher = watcher.context("a watcher")?;
    let deployment = manifests::deployment(&name, 1);
    let client = side.client(server).clone();
    watcher.expect(1);

    let begun = Instant::now();
    first(side)?;
    let mut bind = pin!(async {
        within(LIMIT, "a Deployment is created", || async {
            let reply = client.post(DEPLOYMENTS, &deployment).await?;
            // An earlier attempt that got no answer may have created the Deployment.
            ensure!([201, 409].contains(&reply.status.as_u16()), "{}", reply.body);
            Ok(())
        })
        .await?;
        watcher.wait().await
    });

    loop {
        if let Ok(bound) = tokio::time::timeout(REVIVE_EVERY, &mut bind).await {
            bound?;
            return Ok(watcher.first_seen().context("an event")? - begun);
        }
        side.plane.revive_controllers()?;
    }
}
