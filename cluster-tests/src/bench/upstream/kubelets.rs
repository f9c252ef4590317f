//! The case of the comparison with upstream Kubernetes that simulates kubelets. Each watches its own Pods, and writes
//! what a kubelet writes.
//!
//! A *slice* is one measurement. It does the kubelets' work of ten seconds, as fast as the servers can. It is not paced
//! in real time, since upstream could not keep up on two CPUs.

use std::cell::RefCell;

use anyhow::{Result, ensure};
use futures::future::try_join_all;

use super::answers::{STRATEGIC, Selector, patch};
use super::side::{CREATED, Side, for_each};
use super::watcher::Watcher;
use super::{CPU, Figure, manifests};

const PODS_EACH: usize = 10;
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

/// One in this many kubelets reports its Node's status in a slice, so that each does once in five simulated minutes.
/// All renew their Lease in every slice.
const NODE_STATUS_EVERY: usize = 30;
/// One in this many kubelets reports the status of a Pod in a slice.
const POD_STATUS_EVERY: usize = 10;
/// One in this many kubelets has a Pod replaced in a slice.
const CHURN_EVERY: usize = 50;

pub(super) async fn prepare(side: &mut Side) -> Result<()> {
    let kubelets = side.sizes.kubelets;
    side.add_nodes(kubelets).await?;
    side.prepare_pods(CREATED, kubelets * PODS_EACH, |number| pod(number, kubelets)).await?;

    let shared = &*side;
    let create = |number| async move {
        shared.client(number).post(LEASES, &manifests::lease(number)).await?.expect(201).map(RefCell::new)
    };
    side.leases = for_each(kubelets, create).await?;

    side.watchers = Watcher::open(side, kubelets, Selector::node).await?;
    Ok(())
}

pub(super) async fn measure(side: &Side, slice: usize) -> Result<Vec<Figure>> {
    let work = async {
        for_each(side.sizes.kubelets, |kubelet| act(side, kubelet, slice)).await?;
        try_join_all(side.watchers.iter().map(Watcher::wait)).await?;
        Ok(side.sizes.kubelets)
    };
    let cost = side.measure_cost(work).await?;
    Ok(vec![("", CPU, cost.servers), ("/memory", "MiB", side.measure_mib()?)])
}

fn pod(number: usize, kubelets: usize) -> serde_json::Value {
    manifests::pod(number, &(number / PODS_EACH).to_string(), number % kubelets)
}

/// Sends the requests of one kubelet in one slice.
async fn act(side: &Side, kubelet: usize, slice: usize) -> Result<()> {
    let watcher = &side.watchers[kubelet];
    let kubelets = side.sizes.kubelets;
    let node = manifests::node_name(kubelet);
    let client = &watcher.client;
    let is_due = |every: usize| (kubelet + slice).is_multiple_of(every);

    let mut lease = side.leases[kubelet].take();
    lease["spec"]["renewTime"] = manifests::micro_time(slice + 1).into();
    let renewed = client.put(&format!("{LEASES}/{node}"), &lease).await?.expect(200)?;
    ensure!(renewed["spec"]["renewTime"] == lease["spec"]["renewTime"], "a Lease is not renewed: {renewed}");
    side.leases[kubelet].replace(renewed);

    if is_due(NODE_STATUS_EVERY) {
        let path = format!("/api/v1/nodes/{node}/status");
        patch(client, &path, STRATEGIC, &manifests::node_status(slice + 1), "/status/conditions/0/lastHeartbeatTime")
            .await?;
    }
    if is_due(POD_STATUS_EVERY) {
        watcher.expect(1);
        let path = format!("{CREATED}/{}/status", manifests::pod_name(kubelet));
        patch(client, &path, STRATEGIC, &manifests::pod_status(slice), "/status/containerStatuses/0/restartCount")
            .await?;
    }
    if is_due(CHURN_EVERY) {
        watcher.expect(2);
        let number = kubelets + kubelet;
        client.delete(&format!("{CREATED}/{}?gracePeriodSeconds=0", manifests::pod_name(number))).await?.expect(200)?;
        client.post(CREATED, &pod(number, kubelets)).await?.expect(201)?;
    }
    Ok(())
}
