//! Generates load: realistic clients that use all replicas. Every request and watch is recorded for the
//! [oracle](crate::oracle), the consistency checker.
//!
//! A *step* is one action of a client, such as a read followed by an update. The load is open-loop: a step begins when
//! it is due, whether or not earlier steps have ended, so that a cluster that hangs shows as latency. A *stage* is a
//! part of a run with its own objects and its own *history*, the record of its requests and watches. This module knows
//! addresses and credentials, but nothing about processes and faults.

mod kubernetes;
mod meter;
mod quilt;
mod rollout;
mod session;
mod shape;
mod stage;
mod watcher;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use quilt_test_support::Rng;
use reqwest::Method;
use serde_json::json;
use tokio::task::JoinHandle;

pub use meter::{Ended, Latency};

use crate::cluster::Cluster;
use crate::history::History;
use meter::Meter;
use session::{As, Call, Session};
use stage::Stage;

/// The limit of unfinished steps, as seconds of load. Further steps are skipped and counted, since clients that never
/// back off would keep an overloaded cluster overloaded.
const UNDER_WAY_SECONDS: f64 = 4.0;
/// The limit of unfinished steps is never below this number.
const UNDER_WAY_MIN: f64 = 200.0;

/// The time limit for each request that sets up a stage, including its retries.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(90);

/// How a client reaches a replica: directly, or through its own proxy.
#[derive(Debug, Clone)]
pub struct Endpoint {
    pub replica: u16,
    /// `https://…` without a path.
    pub base: String,
}

/// The replicas and credentials for the clients.
#[derive(Debug, Clone)]
pub struct Targets {
    /// The CA certificate (PEM).
    pub ca_pem: String,
    pub admin_token: String,
    pub api_key: String,
    /// The endpoints through which each client reaches the replicas. Client n uses entry n modulo the number of
    /// entries.
    pub routes: Vec<Vec<Endpoint>>,
}

impl Targets {
    /// Returns targets at which all clients connect to the replicas without a proxy.
    #[must_use]
    pub fn direct(cluster: &Cluster) -> Self {
        let replicas = cluster.manifest().replicas.iter();
        let endpoints = replicas.map(|replica| Endpoint { replica: replica.id, base: replica.api.clone() });
        Self {
            ca_pem: cluster.ca_pem().to_owned(),
            admin_token: cluster.manifest().admin_token.clone(),
            api_key: cluster.manifest().api_key.clone(),
            routes: vec![endpoints.collect()],
        }
    }

    fn route(&self, client: u16) -> &[Endpoint] {
        let index = usize::from(client).checked_rem(self.routes.len()).unwrap_or(0);
        self.routes.get(index).map_or(&[], Vec::as_slice)
    }
}

/// A kind of client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// `ConfigMaps`: compare-and-set, patches, lists, pages, watches with selectors.
    Kubernetes,
    /// Clients of quiltd's own REST API. They create workloads with idempotency keys, and use join tokens too often.
    Quilt,
    /// A Deployment that is scaled and updated. Needs a cluster with agents.
    Rollout,
}

/// The kinds of load with their rates, and the settings of the clients.
#[derive(Debug, Clone)]
pub struct Mix {
    /// Steps per second of each kind.
    pub parts: Vec<(Kind, f64)>,
    pub clients: u16,
    /// How long a client waits for an answer.
    pub timeout: Duration,
    /// Whether steps are skipped while the host is too slow for the rate.
    pub backs_off: bool,
}

impl Mix {
    fn from_parts(parts: &[(Kind, f64)]) -> Self {
        Self { parts: parts.to_vec(), clients: 6, timeout: Duration::from_secs(35), backs_off: false }
    }

    #[must_use]
    pub fn kubernetes(rate: f64) -> Self {
        Self::from_parts(&[(Kind::Kubernetes, rate)])
    }

    #[must_use]
    pub fn quilt(rate: f64) -> Self {
        Self::from_parts(&[(Kind::Quilt, rate)])
    }

    /// Returns a load that only scales and updates a Deployment.
    #[must_use]
    pub fn rollout(rate: f64) -> Self {
        Self::from_parts(&[(Kind::Rollout, rate)])
    }

    /// Returns a load of all kinds. Seven of ten steps are of Kubernetes clients.
    #[must_use]
    pub fn full(rate: f64) -> Self {
        Self::from_parts(&[(Kind::Kubernetes, rate * 0.7), (Kind::Quilt, rate * 0.28), (Kind::Rollout, rate * 0.02)])
    }

    pub fn named(name: &str, rate: f64) -> Result<Self> {
        match name {
            "kubernetes" => Ok(Self::kubernetes(rate)),
            "quilt" => Ok(Self::quilt(rate)),
            "rollout" => Ok(Self::rollout(rate)),
            "full" => Ok(Self::full(rate)),
            _ => bail!("no mix is called \"{name}\"; there are kubernetes, quilt, rollout and full"),
        }
    }
}

/// The state that all tasks of a load share.
#[derive(Debug)]
struct Shared {
    seed: u64,
    mix: Mix,
    sessions: Vec<Session>,
    meter: Arc<Meter>,
    /// The stage in which new steps run.
    stage: Mutex<Arc<Stage>>,
}

impl Shared {
    fn stage(&self) -> Arc<Stage> {
        Arc::clone(&self.stage.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Sets up a new stage: creates its namespace and clusters, and starts its watches.
    async fn begin_stage(&self, number: u64) -> Result<Arc<Stage>> {
        let stage = Arc::new(Stage::new(format!("{:x}-{number}", self.seed & 0xffff_ffff), self.seed));
        let mut rng = Rng::new(self.seed).child(number);

        let name = kubernetes::namespace(&stage);
        let body = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
        self.prepare(&Call::new(As::Admin, Method::POST, "/api/v1/namespaces").body(&body), &[201, 409])
            .await
            .context("the namespace of a load")?;

        // Every stage watches ConfigMaps, whatever the mix. A stage ends by creating some ConfigMaps and waiting until
        // the watches show them.
        kubernetes::watch(&stage, &self.sessions, &mut rng);

        let kinds: Vec<Kind> = self.mix.parts.iter().map(|(kind, _)| *kind).collect();
        if kinds.contains(&Kind::Quilt) {
            let key = format!("cluster-{}", stage.tag);
            let body = quilt::cluster(&stage);
            let call = Call::new(As::Tenant, Method::POST, "/api/clusters").body(&body);
            let made = self.prepare(&call.header("idempotency-key", &key), &[201]).await.context("a Quilt cluster")?;
            quilt::watch(&stage, &self.sessions, &made, &mut rng);
            quilt::begin(&stage, &self.sessions[0], &mut rng).await;
        }

        if kinds.contains(&Kind::Rollout) {
            rollout::watch(&stage, &self.sessions, &mut rng);
            rollout::begin(&stage, &self.sessions[0], &mut rng).await;
        }

        Ok(stage)
    }

    /// Repeats a request through all replicas in turn until it gets one of these statuses.
    async fn prepare(&self, call: &Call<'_>, wanted: &[u16]) -> Result<serde_json::Value> {
        let started = Instant::now();
        let mut last = String::new();
        for replica_index in 0.. {
            if started.elapsed() > PREPARE_TIMEOUT {
                break;
            }
            let sending = self.sessions[0].request(replica_index, call).timeout(Duration::from_secs(15));
            match sending.send().await {
                Ok(response) => {
                    let status = response.status().as_u16();
                    let body = response.text().await.unwrap_or_default();
                    if wanted.contains(&status) {
                        return Ok(serde_json::from_str(&body).unwrap_or_default());
                    }
                    last = format!("{status}: {body}");
                }
                Err(error) => last = format!("{error:?}"),
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }

        bail!("not within {PREPARE_TIMEOUT:?}: {} {}: {last}", call.method, call.path)
    }

    /// Begins `rate` steps of one kind per second, each when it is due. `part` distinguishes the kinds of a mix.
    async fn drive(self: Arc<Self>, kind: Kind, rate: f64, part: u64) {
        let started = Instant::now();
        let interval = Duration::from_secs_f64(1.0 / rate.max(0.001));
        let mut rng = Rng::new(self.seed).child(part);

        let total_rate: f64 = self.mix.parts.iter().map(|(_, rate)| rate).sum();
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "small and positive")]
        let under_way_max = (total_rate * UNDER_WAY_SECONDS).max(UNDER_WAY_MIN) as usize;

        for number in 0..=u32::MAX {
            let due = started + interval * number;
            tokio::time::sleep_until(due.into()).await;
            if self.meter.under_way() >= under_way_max || (self.mix.backs_off && self.meter.latency().is_overloaded()) {
                self.meter.shed();
                continue;
            }

            let step_id = (u64::from(number) << 8) | part;
            self.meter.begin(step_id, due);
            let session = rng.one(&self.sessions).clone();
            let rng = Rng::new(rng.draw());
            let shared = Arc::clone(&self);
            let stage = self.stage();
            let step_guard = stage.step();
            tokio::spawn(async move {
                match kind {
                    Kind::Kubernetes => kubernetes::step(&stage, &session, rng).await,
                    Kind::Quilt => quilt::step(&stage, &session, rng).await,
                    Kind::Rollout => rollout::step(&stage, &session, rng).await,
                }
                shared.meter.end(step_id);
                drop(step_guard);
            });
        }
    }

    /// Waits for a stage's unfinished steps, makes its last writes, and returns its history.
    async fn close(&self, stage: Arc<Stage>) -> History {
        stage.quiet(self.mix.timeout).await;
        if let Some(session) = self.sessions.first() {
            kubernetes::finish(&stage, session, self.seed).await;
        }
        stage.close(&self.sessions).await
    }
}

/// A running load. Dropping it stops the start of new steps.
#[derive(Debug)]
pub struct Load {
    shared: Arc<Shared>,
    /// One task for each kind of load, which starts its steps.
    drivers: Vec<JoinHandle<()>>,
    /// The number of stages that have begun.
    stages: AtomicU64,
}

/// Starts clients that work until [`Load::stop`].
pub async fn start(targets: Targets, mix: Mix, seed: u64) -> Result<Load> {
    let meter = Arc::new(Meter::default());
    let sessions =
        (0..mix.clients.max(1)).map(|number| Session::new(&targets, number, mix.timeout, Arc::clone(&meter)));
    let sessions = sessions.collect::<Result<Vec<_>>>()?;

    // The shared state needs a stage before it can set one up, so it starts with a placeholder.
    let stage = Mutex::new(Arc::new(Stage::new(String::new(), seed)));
    let shared = Arc::new(Shared { seed, mix, sessions, meter, stage });
    let first = shared.begin_stage(0).await?;
    *shared.stage.lock().unwrap_or_else(PoisonError::into_inner) = first;

    let parts = shared.mix.parts.clone();
    let drivers =
        (1..).zip(parts).map(|(part, (kind, rate))| tokio::spawn(Arc::clone(&shared).drive(kind, rate, part)));
    Ok(Load { drivers: drivers.collect(), shared, stages: AtomicU64::new(1) })
}

impl Load {
    /// Returns the requests acknowledged per second, over the last two seconds.
    #[must_use]
    pub fn rate(&self) -> f64 {
        self.shared.meter.rate()
    }

    /// Returns the latency of steps over the last two seconds.
    #[must_use]
    pub fn latency(&self) -> Latency {
        self.shared.meter.latency()
    }

    #[must_use]
    pub fn ended(&self) -> Ended {
        self.shared.meter.ended()
    }

    /// Records that an operator has recovered the control plane with a possible loss of writes (a new epoch), no
    /// earlier than `begun`. `revision` is the first revision after the recovery.
    pub fn epoch(&self, begun: Instant, revision: u64) {
        self.shared.stage().recorder.epoch(begun, revision);
    }

    /// Returns the number of requests in the current stage.
    #[must_use]
    pub fn recorded(&self) -> u64 {
        self.shared.stage().recorder.begun()
    }

    /// Returns the history of the current stage so far. Its watches may not have caught up with its writes, so it is
    /// good for counting but not for the oracle.
    #[must_use]
    pub fn snapshot(&self) -> History {
        self.shared.stage().recorder.snapshot()
    }

    /// Ends the current stage and returns its history, and begins another without a break in the load. A long run is
    /// checked stage by stage, so that its memory does not grow. If the next stage cannot be set up, that is an error,
    /// and the current one continues.
    pub async fn cut(&self) -> Result<History> {
        let number = self.stages.fetch_add(1, Ordering::Relaxed);
        let next = self.shared.begin_stage(number).await?;
        let last = std::mem::replace(&mut *self.shared.stage.lock().unwrap_or_else(PoisonError::into_inner), next);
        let history = self.shared.close(Arc::clone(&last)).await;

        let mut leftovers = vec![(As::Admin, format!("/api/v1/namespaces/{}", kubernetes::namespace(&last)))];
        if let Some(path) = quilt::path(&last) {
            leftovers.push((As::Tenant, path));
        }
        last.clear(&self.shared.sessions[0], &leftovers).await;
        Ok(history)
    }

    /// Ends the load. Waits for unfinished requests, lists everything once more through every replica, and gives all
    /// watches time to catch up.
    pub async fn stop(mut self) -> History {
        for driver in std::mem::take(&mut self.drivers) {
            driver.abort();
            let _aborted = driver.await;
        }
        let stage = self.shared.stage();
        self.shared.close(stage).await
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        for driver in &self.drivers {
            driver.abort();
        }
    }
}
