//! The cases of the comparison with upstream Kubernetes in which a cluster is calm, and one thing happens at a time.
//!
//! The cluster has a Deployment with a Service, and two simulated nodes. Each node watches its Pods through a follower,
//! reports a new one as running, and confirms a deletion. A *slice* is one short measurement of one *side* (quiltd or
//! upstream). Upstream's *leader* is the API server of the host that runs the controllers.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use anyhow::{Context, Result, bail, ensure};
use futures::future::LocalBoxFuture;
use futures::stream::{self, FuturesUnordered, LocalBoxStream, SelectAll};
use futures::{FutureExt, StreamExt};
use reqwest::Method;
use serde_json::{Value, json};

use super::answers::{self, MERGE, STRATEGIC, Selector, patch};
use super::cases::DEPLOYMENTS;
use super::manifests;
use super::side::{CREATED, Side};
use crate::bench::counts::{Counts, LONE_PERIOD, Meter, Pace, Through};
use crate::bench::pairs::Figure;
use crate::client::Client;
use crate::cluster::{elements, items, text};
use crate::wait::LIMIT;

/// The name of the Deployment and of the Service.
const NAME: &str = "calm";
/// The numbers of the nodes. Only nodes with odd numbers get the Pods of Deployments.
const NODES: [usize; 2] = [1, 3];
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/created/leases";
const SERVICES: &str = "/api/v1/namespaces/created/services";
const EVENTS: &str = "/api/v1/namespaces/created/events";
const ENDPOINT_SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/created/endpointslices";

/// For how many slice lengths the idle servers are measured, whose cost is subtracted from that of operations.
const IDLE_SLICES: u32 = 5;
/// The number of Pods that a slice replaces. Each has half a slice length.
const REPLACED: u64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    /// A second in which nothing happens.
    Idle,
    /// A merge patch of a Lease.
    Write(Through),
    /// A get of a Lease.
    Read(Through),
    /// The deletion of a Pod, until its successor is a ready endpoint.
    ReplacePod,
}

/// A calm cluster, and what its servers do in a second of idling.
pub(super) struct Calm {
    meter: Meter,
    idle: Counts,
    leader: usize,
    workload: Workload,
}

/// Creates the objects of the calm cluster unless they exist, and measures its idle servers.
pub(super) async fn prepare(side: &mut Side) -> Result<()> {
    if side.calm.is_some() {
        return Ok(());
    }

    let leader = side.plane.wait_for_leader().await?;
    let client = side.client(leader);
    for node in NODES {
        answers::create(client, "/api/v1/nodes", &manifests::node(node)).await?;
    }
    answers::create(client, LEASES, &manifests::lease(0)).await?;
    answers::create(client, SERVICES, &manifests::service(NAME)).await?;

    let mut workload = Workload::watch(side, leader).await?;
    answers::create(client, DEPLOYMENTS, &manifests::deployment(NAME, side.sizes.calm_pods)).await?;
    workload.serve_until(Workload::is_complete).await?;
    // The first replacement may build a cache or open a connection.
    workload.replace_pod(client).await?;
    wait_for_events(side).await?;
    side.settle().await?;

    let meter = Meter::detect();
    let idle = meter.measure_idle(&side.plane.pids(), IDLE_SLICES * side.sizes.slice).await?;
    side.calm = Some(Calm { meter, idle, leader, workload });
    Ok(())
}

/// Waits until no Event has been created for a slice length. Controllers write their Events late, at a limited rate.
async fn wait_for_events(side: &Side) -> Result<()> {
    let mut known = None;
    loop {
        let count = items(&side.client(0).get(EVENTS).await?.expect(200)?).count();
        if known.replace(count) == Some(count) {
            return Ok(());
        }
        tokio::time::sleep(side.sizes.slice).await;
    }
}

pub(super) async fn measure(side: &mut Side, operation: Operation) -> Result<Vec<Figure>> {
    let mut calm = side.calm.take().context("the calm cluster is not prepared")?;
    let figures = calm.measure(side, operation).await;
    let leader = calm.leader;
    // Keep the cluster after a failure too. Its objects exist, so the next row could not prepare it again.
    side.calm = Some(calm);

    let figures = figures?;
    ensure!(side.plane.wait_for_leader().await? == leader, "the leader has changed");
    Ok(figures)
}

impl Calm {
    async fn measure(&mut self, side: &Side, operation: Operation) -> Result<Vec<Figure>> {
        let pids = side.plane.pids();
        let slice = side.sizes.slice;
        let lone = Pace::filling(slice, LONE_PERIOD);
        let client = |through: Through| side.client(through.select(self.leader));
        let name = manifests::node_name(0);
        let lease = format!("{LEASES}/{name}");

        match operation {
            Operation::Idle => Ok(self.meter.measure_idle(&pids, slice).await?.figures()),
            Operation::Write(through) => {
                let write = async || {
                    let change = json!({"spec": {"renewTime": manifests::micro_time(side.take_number() + 1)}});
                    patch(client(through), &lease, MERGE, &change, "/spec/renewTime").await.map(drop)
                };
                self.meter.measure_lone(&pids, self.idle, lone, write).await
            }
            Operation::Read(through) => {
                let read = async || {
                    let found = client(through).get(&lease).await?.expect(200)?;
                    ensure!(found["spec"]["holderIdentity"] == name, "not the Lease: {found}");
                    Ok(())
                };
                self.meter.measure_lone(&pids, self.idle, lone, read).await
            }
            Operation::ReplacePod => {
                let leader = client(Through::Leader);
                let pace = Pace { count: REPLACED, period: slice / 2 };
                let replace = async || self.workload.replace_pod(leader).await;
                let figures = self.meter.measure_lone(&pids, self.idle, pace, replace).await?;

                let is_ready = |deployment: &Value| deployment["status"]["readyReplicas"] == side.sizes.calm_pods;
                leader.wait_until("a ready Deployment", &format!("{DEPLOYMENTS}/{NAME}"), is_ready).await?;
                Ok(figures)
            }
        }
    }
}

/// The simulated nodes and a watcher of the Service's endpoints. They only act during [`Workload::serve_until`].
struct Workload {
    replicas: usize,
    /// The events of all watches, each with the client that has received it.
    events: SelectAll<LocalBoxStream<'static, Result<(Client, Value)>>>,
    /// The nodes' requests that are under way.
    requests: FuturesUnordered<LocalBoxFuture<'static, Result<()>>>,
    /// The uids of the Pods that have been reported as running.
    started: HashSet<String>,
    /// The names of the Pods that run, until their node has confirmed their deletion.
    running: HashSet<String>,
    /// The names of the ready Pods in each EndpointSlice.
    endpoints: BTreeMap<String, Vec<String>>,
}

impl Workload {
    async fn watch(side: &Side, leader: usize) -> Result<Self> {
        let mut events = SelectAll::new();
        let endpoints = format!("{ENDPOINT_SLICES}?labelSelector=kubernetes.io/service-name%3D{NAME}");
        events.push(open_watch(side.client(leader), &endpoints).await?);
        for (index, node) in NODES.into_iter().enumerate() {
            let pods = format!("/api/v1/pods?{}", Selector::node(node).query());
            events.push(open_watch(side.client(leader + 1 + index), &pods).await?);
        }

        Ok(Self {
            replicas: side.sizes.calm_pods,
            events,
            requests: FuturesUnordered::new(),
            started: HashSet::new(),
            running: HashSet::new(),
            endpoints: BTreeMap::new(),
        })
    }

    fn list_ready(&self) -> BTreeSet<&String> {
        self.endpoints.values().flatten().collect()
    }

    /// Whether as many Pods run as the Deployment asks for, and just these are the ready endpoints.
    fn is_complete(&self) -> bool {
        let ready = self.list_ready();
        self.running.len() == self.replicas
            && ready.len() == self.replicas
            && ready.iter().all(|pod| self.running.contains(*pod))
    }

    /// Deletes a Pod, and returns when it is gone and its successor is a ready endpoint.
    async fn replace_pod(&mut self, client: &Client) -> Result<()> {
        let pod = self.list_ready().pop_first().context("no Pod is ready")?.clone();
        let path = format!("{CREATED}/{pod}");
        let client = client.clone();
        self.requests.push(async move { client.delete(&path).await?.expect(200).map(drop) }.boxed_local());

        self.serve_until(|workload| !workload.running.contains(&pod) && workload.is_complete()).await
    }

    /// Handles events until `is_done`, and until all requests are answered.
    async fn serve_until(&mut self, is_done: impl Fn(&Self) -> bool) -> Result<()> {
        while !is_done(self) || !self.requests.is_empty() {
            tokio::select! {
                Some(answer) = self.requests.next() => answer?,
                event = self.events.next() => {
                    let (client, event) = event.context("no watch is open")??;
                    self.handle(client, &event)?;
                }
                () = tokio::time::sleep(LIMIT) => bail!(
                    "nothing has happened for {LIMIT:?}: of {} Pods, {} run and {} are ready endpoints",
                    self.replicas,
                    self.running.len(),
                    self.list_ready().len()
                ),
            }
        }
        Ok(())
    }

    fn handle(&mut self, client: Client, event: &Value) -> Result<()> {
        let object = &event["object"];
        let name = text(&object["metadata"]["name"]);
        let is_deleted = event["type"] == "DELETED";

        match object["kind"].as_str() {
            Some("EndpointSlice") if is_deleted => drop(self.endpoints.remove(&name)),
            Some("EndpointSlice") => {
                let ready = elements(&object["endpoints"]).filter(|endpoint| endpoint["conditions"]["ready"] == true);
                self.endpoints.insert(name, ready.map(|endpoint| text(&endpoint["targetRef"]["name"])).collect());
            }
            Some("Pod") => self.handle_pod(client, name, &object["metadata"]),
            _ => bail!("a watch has failed: {event}"),
        }
        Ok(())
    }

    /// Acts as the Pod's node, on which containers start and stop at once.
    fn handle_pod(&mut self, client: Client, name: String, metadata: &Value) {
        let path = format!("{CREATED}/{name}");
        let uid = text(&metadata["uid"]);

        if metadata["deletionTimestamp"].is_string() {
            if self.running.remove(&name) {
                let options = json!({"gracePeriodSeconds": 0, "preconditions": {"uid": uid}});
                let request = client.request(Method::DELETE, &path).json(&options);
                self.requests.push(async move { client.send(request).await?.expect(200).map(drop) }.boxed_local());
            }
        } else if self.started.insert(uid) {
            self.running.insert(name);
            let status = manifests::addressed_pod_status(self.started.len());
            let report = async move {
                patch(&client, &format!("{path}/status"), STRATEGIC, &status, "/status/podIP").await.map(drop)
            };
            self.requests.push(report.boxed_local());
        }
    }
}

/// Opens a watch on a connection of its own. `path` has a query. The end of the watch is an error.
async fn open_watch(client: &Client, path: &str) -> Result<LocalBoxStream<'static, Result<(Client, Value)>>> {
    let client = client.separate()?;
    let response = client.request(Method::GET, &format!("{path}&watch=true&timeoutSeconds=3600")).send().await?;
    ensure!(response.status().is_success(), "a watch is refused: {}", response.status());

    let events = stream::try_unfold((response, Vec::new()), |(mut response, mut pending)| async move {
        loop {
            if let Some(end) = pending.iter().position(|byte| *byte == b'\n') {
                let event: Value = serde_json::from_slice(&pending[..end])?;
                pending.drain(..=end);
                return anyhow::Ok(Some((event, (response, pending))));
            }
            pending.extend_from_slice(&response.chunk().await?.context("a server has ended a watch")?);
        }
    });
    Ok(events.map(move |event| Ok((client.clone(), event?))).boxed_local())
}
