//! [`Stage`]: a control plane on which many scenarios play at once, to compare quiltd's controllers with those of
//! Kubernetes.
//!
//! The control plane is either quiltd or *upstream*, which is Kubernetes itself. A stage also has watches, and
//! *scripted servers* that answer as webhooks, metrics APIs and kubelets. A *run* is one play of a scenario. Each run
//! has a [`Scene`] on the stage: its own namespace, and a mirror of its objects.
//!
//! A second without a change does not prove that the controllers are done, if the machine is busy. So time is also
//! counted in *pulses*. A pulse is a round trip through a controller and a watch. On upstream it also passes through
//! the scheduler and every queue of the controller manager.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::sync::{Mutex, Notify};
use tokio::task::JoinSet;

use super::manifest::{build_node, complete};
use super::plane::ControlPlane;
use super::scenario::ScriptedNode;
use super::scene::{MERGE_PATCH, Scene, Scenes};
use super::server::ScriptedServer;
use super::{certificate, metrics, webhook};
use crate::client::Client;
use crate::cluster::text;
use crate::wait::LIMIT;

pub(super) const PULSE_PAUSE: Duration = Duration::from_millis(400);
/// The number of runs that begin in each pulse. A control plane that falls behind thus gets less work.
const STARTS_PER_PULSE: usize = 5;
/// An Event that arrives later than this shows that other Events are still queued. The time of an Event is rounded down
/// to seconds.
const EVENT_DELAY_MAX_MS: i64 = 2_000;

const NODE_TIMEOUT_SECS: u64 = 20;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(4);
/// The node timeout of a stage on which no scenario makes a node fail. The nodes of such a stage send no heartbeats.
/// The value is the longest timeout that quiltd allows.
const IDLE_NODE_TIMEOUT_SECS: u64 = 3_600;
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

/// The control plane that a stage runs.
#[derive(Clone, Copy, Debug)]
pub(super) enum Contestant<'a> {
    /// The path of quiltd's program.
    Quiltd(&'a Path),
    /// The directory with upstream's programs.
    Upstream(&'a Path),
}

/// What a run needs from its stage. Runs with equal needs can share a stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(clippy::struct_excessive_bools, reason = "the needs are independent of each other")]
pub(super) struct StageNeeds {
    pub is_alone: bool,
    pub loses_nodes: bool,
    pub has_webhook: bool,
    pub has_metrics: bool,
}

pub(super) struct Stage {
    /// The watches and the scripted servers. These tasks end only by failing.
    tasks: RefCell<JoinSet<Result<Infallible>>>,
    plane: ControlPlane,
    needs: StageNeeds,
    scenes: Rc<Scenes>,
    /// The scene with the ReplicaSet and the Pods that each pulse writes.
    sentinel: Rc<Scene>,
    /// The paths of the collections that are watched.
    watched: RefCell<BTreeSet<String>>,
    /// The nodes that send heartbeats. The nodes of finished runs keep sending them, since losing a node would be more
    /// work for the control plane.
    pub beating: RefCell<BTreeSet<String>>,
    /// The number of pulses so far.
    pub pulses: Cell<usize>,
    pulsed: Notify,
    /// Whether an Event has arrived late since the last pulse.
    has_late_events: Rc<Cell<bool>>,
    started_runs: Mutex<usize>,
}

impl Stage {
    pub(super) async fn start(contestant: Contestant<'_>, needs: StageNeeds) -> Result<Self> {
        let server = ScriptedServer::bind_self_signed().await?;
        let timeout = if needs.loses_nodes { NODE_TIMEOUT_SECS } else { IDLE_NODE_TIMEOUT_SECS };
        let plane = match contestant {
            Contestant::Quiltd(program) => {
                Box::pin(ControlPlane::start_quiltd(program, server.address, timeout)).await?
            }
            Contestant::Upstream(programs) => Box::pin(ControlPlane::start_upstream(programs, timeout)).await?,
        };
        if needs.has_webhook {
            webhook::register(&plane.client, &server).await?;
        }
        let port = server.address.port();

        let scenes = Rc::new(Scenes::default());
        let mut tasks = JoinSet::new();
        tasks.spawn_local(server.serve(scenes.clone()));
        if needs.has_metrics {
            metrics::register(&plane, port).await?;
        }

        Ok(Self {
            tasks: RefCell::new(tasks),
            sentinel: scenes.open(&plane.client),
            plane,
            needs,
            scenes,
            watched: RefCell::default(),
            beating: RefCell::default(),
            pulses: Cell::default(),
            pulsed: Notify::new(),
            has_late_events: Rc::default(),
            started_runs: Mutex::default(),
        })
    }

    pub(super) async fn wait_for_pulses(&self, count: usize) {
        for _ in 0..count {
            self.pulsed.notified().await;
        }
    }

    /// Waits until another run may begin, and returns its scene.
    pub(super) async fn open_scene(&self) -> Rc<Scene> {
        let mut started = self.started_runs.lock().await;
        if started.is_multiple_of(STARTS_PER_PULSE) {
            self.pulsed.notified().await;
        }
        *started += 1;

        self.scenes.open(&self.plane.client)
    }

    /// Starts the HTTPS server of a node's kubelet if the stage has metrics. Returns the fields of the Node's status
    /// that give its address.
    pub(super) async fn serve_kubelet(&self, node: &str) -> Result<Value> {
        if !self.needs.has_metrics {
            return Ok(json!({}));
        }

        let (certificate, key) = certificate::request_for_kubelet(&self.plane.client, node).await?;
        let server = ScriptedServer::bind(certificate, &key).await?;
        let status = json!({"addresses": [{"type": "InternalIP", "address": server.address.ip()}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": server.address.port()}}});

        self.tasks.borrow_mut().spawn_local(server.serve(self.scenes.clone()));
        Ok(status)
    }

    /// Mirrors a collection of all namespaces from now on.
    pub(super) fn watch(&self, kind: &str, path: &str) {
        let is_new = self.watched.borrow_mut().insert(path.to_owned());
        if is_new {
            let feed = Feed {
                client: self.plane.client.clone(),
                scenes: self.scenes.clone(),
                has_late_events: self.has_late_events.clone(),
                kind: kind.to_owned(),
                path: path.to_owned(),
                revision: "0".to_owned(),
            };
            self.tasks.borrow_mut().spawn_local(feed.follow());
        }
    }

    /// Keeps the pulse and the heartbeats going until something fails.
    pub(super) async fn serve(&self) -> Result<Infallible> {
        self.sentinel.post("/api/v1/namespaces", &json!({"metadata": {"name": "$NS"}})).await?.expect(201)?;
        self.sentinel.wait_for("ServiceAccount default").await?;

        // No Pod is evicted while all nodes are lost, so the stage has one more node, which stays healthy.
        if !self.needs.is_alone {
            self.sentinel.post("/api/v1/nodes", &build_node("$NS", &ScriptedNode::default())).await?.expect(201)?;
            self.beating.borrow_mut().insert(self.sentinel.namespace.clone());
        }

        tokio::select! {
            failure = self.keep_pulse() => failure.context("the pulse has stopped"),
            failure = self.send_heartbeats(), if self.needs.loses_nodes => failure,
        }
    }

    async fn keep_pulse(&self) -> Result<Infallible> {
        let mut set = json!({"kind": "ReplicaSet", "name": "pulse", "spec": {"replicas": 0}});
        complete(&mut set);
        self.sentinel.post("/apis/apps/v1/namespaces/$NS/replicasets", &set).await?.expect(201)?;

        let mut round = 0;
        loop {
            round += 1;
            if let Some(ended) = self.tasks.borrow_mut().try_join_next() {
                return ended?;
            }

            tokio::try_join!(self.probe_controllers(round), self.probe_scheduler(round), self.plane.wait_for_queues())?;

            // On upstream, a round in which Events were still queued does not count as a pulse.
            let is_behind = self.plane.is_upstream() && self.has_late_events.take();
            if !is_behind {
                self.pulses.set(self.pulses.get() + 1);
                self.pulsed.notify_waiters();
            }
            tokio::time::sleep(PULSE_PAUSE).await;
        }
    }

    /// Changes a ReplicaSet, and waits until its controller has observed the change.
    async fn probe_controllers(&self, round: usize) -> Result<()> {
        let path = "/apis/apps/v1/namespaces/$NS/replicasets/pulse";
        let set =
            self.sentinel.patch(path, MERGE_PATCH, &json!({"spec": {"minReadySeconds": round}})).await?.expect(200)?;

        let is_observed = |seen: &Value| seen["status"]["observedGeneration"] == set["metadata"]["generation"];
        let has_answered = self.sentinel.wait_until(LIMIT, |mirror| mirror.list("ReplicaSet").any(is_observed)).await;
        ensure!(has_answered, "the controllers do not work");
        Ok(())
    }

    /// Creates a Pod that fits no node, and waits until upstream's scheduler has said so.
    async fn probe_scheduler(&self, round: usize) -> Result<()> {
        // A run on quiltd waits for the state that upstream has recorded, so it does not need these writes.
        if !self.plane.is_upstream() {
            return Ok(());
        }

        let name = format!("pulse-{round}");
        let mut pod = json!({"kind": "Pod", "name": name, "spec": {"nodeSelector": {"no": "node"}}});
        complete(&mut pod);
        self.sentinel.post("/api/v1/namespaces/$NS/pods", &pod).await?.expect(201)?;
        self.sentinel.wait_for(&format!("Pod {name} status.conditions.PodScheduled.status=False")).await?;
        self.sentinel.delete(&format!("/api/v1/namespaces/$NS/pods/{name}"), &json!({})).await?.expect(200)?;
        Ok(())
    }

    async fn send_heartbeats(&self) -> Result<Infallible> {
        loop {
            let next = tokio::time::sleep(HEARTBEAT_INTERVAL);
            let nodes = self.beating.borrow().clone();
            try_join_all(nodes.iter().map(|node| self.renew_lease(node))).await?;
            next.await;
        }
    }

    pub(super) async fn renew_lease(&self, node: &str) -> Result<()> {
        let now = format!("{:.6}", jiff::Timestamp::now());
        let lease = json!({"metadata": {"name": node},
            "spec": {"holderIdentity": node, "leaseDurationSeconds": 40, "renewTime": now}});

        let mut reply = self.sentinel.patch(&format!("{LEASES}/{node}"), MERGE_PATCH, &lease).await?;
        if reply.status == 404 {
            reply = self.sentinel.post(LEASES, &lease).await?;
        }
        ensure!(reply.status.is_success() || reply.status == 409, "a heartbeat has failed: {}", reply.body);
        Ok(())
    }
}

/// A watch that hands each event to the mirror of its run.
struct Feed {
    client: Client,
    scenes: Rc<Scenes>,
    has_late_events: Rc<Cell<bool>>,
    kind: String,
    path: String,
    revision: String,
}

impl Feed {
    /// Watches the collection, and resumes the watch whenever it ends.
    async fn follow(mut self) -> Result<Infallible> {
        loop {
            let path = format!("{}?watch=true&timeoutSeconds=3600&resourceVersion={}", self.path, self.revision);
            let mut response = self.client.request(Method::GET, &path).send().await?;

            let mut pending = Vec::new();
            while response.status().is_success()
                && let Ok(Some(chunk)) = response.chunk().await
            {
                pending.extend_from_slice(&chunk);
                let complete = pending.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
                for line in std::str::from_utf8(&pending[..complete])?.lines() {
                    self.deliver(line)?;
                }
                pending.drain(..complete);
            }

            // A watch ends when its client is too slow, and is then resumed at once. It is refused while the
            // CustomResourceDefinition of its kind does not exist.
            if !response.status().is_success() {
                tokio::time::sleep(PULSE_PAUSE).await;
            }
        }
    }

    fn deliver(&mut self, line: &str) -> Result<()> {
        let (scene, mut event) = self.scenes.route(line)?;
        let change = text(&event["type"]);
        let object = event["object"].take();
        if change == "ERROR" {
            // A change of a CustomResourceDefinition discards the history of its kind, so the watch starts over.
            ensure!(self.path.contains("scene"), "the watch of {} has failed: {object}", self.path);
            "0".clone_into(&mut self.revision);
            return Ok(());
        }
        self.revision = text(&object["metadata"]["resourceVersion"]);

        if change != "DELETED"
            && let Ok(time) = text(&object["lastTimestamp"]).parse::<jiff::Timestamp>()
            && jiff::Timestamp::now().as_millisecond() - time.as_millisecond() > EVENT_DELAY_MAX_MS
        {
            self.has_late_events.set(true);
        }

        if let Some(scene) = scene {
            scene.mirror.borrow_mut().apply(&self.kind, &change, object);
            scene.changed.notify_waiters();
        }
        Ok(())
    }
}
