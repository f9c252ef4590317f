//! Runs the controllers. Every replica keeps an *index* (a cache of the objects) of each cluster that is not idle. The
//! leader has a *runner* for each index: a loop that reconciles the cluster's objects. Each reconcile returns a *plan*,
//! which the runner writes as one transaction. A cluster is *idle* if it is small, has not changed lately, and has no
//! objects that need a reconcile as time passes.
//!
//! A runner writes plans as `Proposals`, and Events with `Replica::propose_background`. Both fail once the
//! leadership has ended, so a runner that has not noticed the end yet can do no harm.
//!
//! - `index.rs` keeps the cache of one cluster current, on every replica.
//! - `runner.rs` is the leader's loop for one cluster: watch, reconcile, write.
//! - `queue.rs` decides which key is reconciled next, and `resync.rs` queues all keys for a new leader.
//! - `charges.rs`, `large_plans.rs`, `refusals.rs` and `retries.rs` each delay plans for one reason: a shared quota,
//!   large objects, a refusal of the whole plan, or refusals by webhooks.
//! - `metrics.rs` has the Prometheus metrics, and `simulation/` tests all controllers under faults.

mod charges;
mod index;
mod large_plans;
mod metrics;
mod queue;
mod refusals;
mod resync;
mod retries;
mod runner;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::ready;
use quilt_proto::leader_service::{Done, EventsRequest, HeartbeatsRequest, ReconcileRequest};
use quilt_proto::usage::UsageRequest;
use quilt_raft::{
    ClusterMemory, ClusterRunners, Consistency, LeaderId, NotRunning, Proposals, Replica, until_next_check,
};
use quilt_values::event::{PendingEvent, WAITING_MAX};

pub use metrics::{Counter, Metrics};
use quilt_objects::admission::review::Reviewer;

use crate::memory::adapters::MetricReader;
use crate::memory::heartbeats::Heartbeats;
use crate::memory::heartbeats::copy::{CopyRequest, TableCopy};
use crate::plan::pace::WritePaces;
use crate::view::reviews::Reviewers;
use crate::view::work::Controller;
use index::Index;
use runner::Shared;

/// How long `reconcile_now` waits for the controllers. They finish their work even after this deadline.
const RUN_DEADLINE: Duration = Duration::from_secs(3);
/// The replica confirms once a second that its leader has a majority. If it has not done so for this long, the
/// controllers check that themselves.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(1_200);
/// For how long a confirmation is valid.
const CONFIRMED_FOR_MS: u64 = 2_000;
/// How often a follower updates its copy of the leader's table of the last heartbeats of nodes.
const COPY_INTERVAL: Duration = Duration::from_secs(1);
/// While the table does not change, the number of intervals between two copies doubles, up to this number.
const COPY_INTERVALS_MAX: u32 = 4;
/// The timeout of a request for that copy. It is short at first, since the leader may have died. It doubles after each
/// failure, since the link may be slow.
const COPY_DEADLINE_MIN: Duration = Duration::from_secs(2);
const COPY_DEADLINE_MAX: Duration = Duration::from_secs(120);

type FoundReviewer = Result<Option<Arc<dyn Reviewer>>, quilt_raft::ReadError>;
type FinishedPodsShare = Arc<dyn Fn(&str) -> Option<usize> + Send + Sync>;
type Propose = Arc<dyn Fn(&str, Proposals) + Send + Sync>;
type RootCa = Arc<dyn Fn() -> Option<Arc<str>> + Send + Sync>;

/// The controllers of one replica. Cheap to clone; [`Controllers::run`] does the work.
#[derive(Clone)]
pub struct Controllers {
    replica: Replica,
    enabled: &'static [Controller],
    heartbeats: Arc<Heartbeats>,
    metrics: Arc<Metrics>,
    metric_reader: Option<MetricReader>,
    reviewers: Reviewers,
    propose: Propose,
    root_ca: RootCa,
    finished_pods_share: FinishedPodsShare,
    history_window: Option<Duration>,
    /// The runners of the clusters. They also receive the Events that nodes report.
    runners: Arc<ClusterRunners<Box<PendingEvent>>>,
}

impl Controllers {
    /// Creates the controllers of `replica`, and registers the leader's services for [`HeartbeatsRequest`],
    /// [`UsageRequest`], `CopyRequest` and [`EventsRequest`].
    #[must_use]
    pub fn new(replica: Replica, memory: Arc<ClusterMemory>) -> Self {
        let controllers = Self {
            replica,
            enabled: &Controller::ALL,
            heartbeats: Arc::default(),
            metrics: Arc::default(),
            metric_reader: None,
            reviewers: Arc::new(|_, _| Ok(None)),
            propose: Arc::new(|_, proposals| proposals.propose()),
            root_ca: Arc::new(|| None),
            finished_pods_share: Arc::new(|_| None),
            history_window: None,
            runners: Arc::new(ClusterRunners::new("controllers", WAITING_MAX, memory)),
        };

        let heartbeats = Arc::clone(&controllers.heartbeats);
        let clock = controllers.replica.clone();
        controllers.replica.serve_requests(move |request: HeartbeatsRequest| {
            let reply = heartbeats.answer(&request, clock.cluster_time_ms(), clock.wall_ms());
            ready(reply.map_err(|error| error.to_string()))
        });

        let heartbeats = Arc::clone(&controllers.heartbeats);
        let clock = controllers.replica.clone();
        controllers.replica.serve_requests(move |request: UsageRequest| {
            ready(heartbeats.usage(&request, clock.cluster_time_ms()).map_err(|error| error.to_string()))
        });

        let heartbeats = Arc::clone(&controllers.heartbeats);
        let clock = controllers.replica.clone();
        controllers.replica.serve_requests(move |request: CopyRequest| {
            ready(heartbeats.make_copy(request, clock.cluster_time_ms()).map_err(|error| error.to_string()))
        });

        let runners = Arc::clone(&controllers.runners);
        controllers.replica.serve_requests(move |request: EventsRequest| ready(take_events(&runners, &request)));

        controllers
    }

    /// Passes the controllers' writes through admission webhooks and policies. Given a cluster and a service account,
    /// `reviewers` returns the `Reviewer` that runs them.
    #[must_use]
    pub fn reviewed_by(self, reviewers: impl Fn(&str, &str) -> FoundReviewer + Send + Sync + 'static) -> Self {
        Self { reviewers: Arc::new(reviewers), ..self }
    }

    /// Has `propose` propose the writes in each cluster, so that the scheduler can add the bindings of new Pods.
    #[must_use]
    pub fn proposing_through(self, propose: impl Fn(&str, Proposals) + Send + Sync + 'static) -> Self {
        Self { propose: Arc::new(propose), ..self }
    }

    /// Keeps the CA certificates that `root_ca` returns in the ConfigMap `kube-root-ca.crt` of every namespace.
    #[must_use]
    pub fn publishing_ca(self, root_ca: impl Fn() -> Option<Arc<str>> + Send + Sync + 'static) -> Self {
        Self { root_ca: Arc::new(root_ca), ..self }
    }

    /// Keeps the data of a deleted PersistentVolumeClaim for `history_window`, the time for which the claim can be
    /// restored from the cluster's history of changes.
    #[must_use]
    pub fn keeping_data_for(self, history_window: Duration) -> Self {
        Self { history_window: Some(history_window), ..self }
    }

    /// Keeps no more finished Pods in a cluster than `share` returns for it.
    #[must_use]
    pub fn limiting_finished_pods(self, share: impl Fn(&str) -> Option<usize> + Send + Sync + 'static) -> Self {
        Self { finished_pods_share: Arc::new(share), ..self }
    }

    /// Runs no other controllers than these.
    #[must_use]
    pub fn only(self, enabled: &'static [Controller]) -> Self {
        Self { enabled, ..self }
    }

    /// Gives autoscalers custom and external metrics.
    #[must_use]
    pub fn reading_metrics(self, reader: MetricReader) -> Self {
        Self { metric_reader: Some(reader), ..self }
    }

    #[must_use]
    pub fn metrics(&self) -> Arc<Metrics> {
        Arc::clone(&self.metrics)
    }

    #[must_use]
    pub fn heartbeats(&self) -> Arc<Heartbeats> {
        Arc::clone(&self.heartbeats)
    }

    /// Runs all controllers of `cluster` now, without waiting for grace periods, until nothing is left to do or
    /// `RUN_DEADLINE` has passed.
    ///
    /// # Errors
    /// The cluster's controllers do not run here.
    pub async fn reconcile_now(&self, cluster: &str) -> Result<(), NotRunning> {
        self.runners.run_now(cluster, RUN_DEADLINE).await
    }

    /// Registers the service for [`ReconcileRequest`]. It runs the controllers, then the scheduler by calling
    /// `schedule`, and then the controllers again, so that they act on the newly bound Pods.
    pub fn serve_reconcile<F>(&self, schedule: impl Fn(String) -> F + Send + Sync + 'static)
    where
        F: Future<Output = Result<(), NotRunning>> + Send + 'static,
    {
        let controllers = self.clone();
        let schedule = Arc::new(schedule);
        self.replica.serve_requests(move |ReconcileRequest { cluster }| {
            let controllers = controllers.clone();
            let schedule = Arc::clone(&schedule);
            let run = async move {
                controllers.reconcile_now(&cluster).await?;
                schedule(cluster.clone()).await?;
                controllers.reconcile_now(&cluster).await
            };
            run.map(|result| result.map(|()| Done {}).map_err(|error| error.to_string()))
        });
    }

    /// Keeps the indexes, and acts on them whenever this replica leads, until `shutdown` completes.
    pub async fn run(self, shutdown: impl Future<Output = ()> + Send) {
        let shared = self.share();
        let new = move |cluster: &str, inbox| Index::new(Arc::clone(&shared), cluster, inbox);
        // Forget the heartbeats of a cluster whose index is dropped, so that each of its nodes gets a whole timeout
        // when the cluster is served again.
        let stopped = |cluster: &str| self.heartbeats.forget_cluster(cluster);

        tokio::select! {
            () = self.runners.keep_running(&self.replica, new, stopped) => {}
            () = self.replica.while_leading(shutdown, |leader| self.lead(leader)) => {}
            () = self.keep_copying() => {}
        }
    }

    fn share(&self) -> Arc<Shared> {
        Arc::new(Shared {
            replica: self.replica.clone(),
            enabled: self.enabled,
            paces: WritePaces::default(),
            history_window: self.history_window,
            heartbeats: Arc::clone(&self.heartbeats),
            metrics: Arc::clone(&self.metrics),
            metric_reader: self.metric_reader.clone(),
            reviewers: Arc::clone(&self.reviewers),
            propose: Arc::clone(&self.propose),
            root_ca: Arc::clone(&self.root_ca),
            finished_pods_share: Arc::clone(&self.finished_pods_share),
        })
    }

    async fn lead(&self, leader: LeaderId) {
        tracing::info!(term = leader.term, "controllers start");
        self.heartbeats.gained(self.replica.cluster_time_ms());
        let _guard = LeadershipGuard(&self.heartbeats);
        tokio::join!(self.runners.lead(leader), self.keep_confirmed());
    }

    /// Keeps a copy of the leader's table of heartbeats while this replica follows. It asks for the first copy at once,
    /// because in a rolling restart a replica may become leader right after it has started.
    async fn keep_copying(&self) {
        let mut request = CopyRequest::default();
        let mut deadline = COPY_DEADLINE_MIN;
        let mut intervals = 1;
        loop {
            let term = self.replica.status().term;
            let answer = self.replica.request_leader(&request, deadline).await;
            deadline = if answer.is_ok() { COPY_DEADLINE_MIN } else { COPY_DEADLINE_MAX.min(deadline * 2) };
            let is_unchanged = answer.as_ref().is_ok_and(TableCopy::is_unchanged);
            intervals = if is_unchanged { COPY_INTERVALS_MAX.min(intervals * 2) } else { 1 };
            match answer {
                Ok(copy) => request = self.heartbeats.take_copy(copy),
                // A failure is no cause for a warning: a leader that runs quiltd 0.4.0 does not serve this request.
                Err(error) => tracing::debug!(%error, "cannot copy the heartbeats of nodes"),
            }

            self.wait_for_next_copy(intervals, term).await;
        }
    }

    /// Waits until this replica needs a copy, and `intervals` have passed or the Raft term is no longer `term`. A new
    /// leader is thus asked soon, and its time counts even if it leads only for a few seconds.
    async fn wait_for_next_copy(&self, mut intervals: u32, term: u64) {
        loop {
            tokio::time::sleep(until_next_check(COPY_INTERVAL)).await;
            intervals = intervals.saturating_sub(1);
            if self.heartbeats.needs_copy() && (intervals == 0 || self.replica.status().term != term) {
                return;
            }
        }
    }

    /// Confirms regularly that this leader runs and that a majority answers it. Only the time that is confirmed in this
    /// way counts towards the heartbeat timeouts of nodes.
    async fn keep_confirmed(&self) {
        let mut is_confirmed = false;
        loop {
            if is_confirmed || self.replica.read(Consistency::Linearizable, CONFIRM_INTERVAL).await.is_ok() {
                self.heartbeats.confirm(self.replica.cluster_time_ms(), CONFIRMED_FOR_MS);
            }
            is_confirmed = tokio::time::timeout(CONFIRM_INTERVAL, self.replica.wait_for_confirmation()).await.is_ok();
        }
    }
}

/// Notifies the table of heartbeats when the leadership is lost.
struct LeadershipGuard<'a>(&'a Heartbeats);

impl Drop for LeadershipGuard<'_> {
    fn drop(&mut self) {
        self.0.lost();
    }
}

/// Passes the Events that nodes report to the runner that writes them. Drops the Events that the runner has no room
/// for.
fn take_events(runners: &ClusterRunners<Box<PendingEvent>>, request: &EventsRequest) -> Result<Done, String> {
    let runner = runners.messages(&request.cluster).map_err(|error| error.to_string())?;
    for event in &request.events {
        let event = PendingEvent::about_node(event).map_or_else(|| PendingEvent::of_node(event), Ok);
        let event = event.map_err(|field| format!("invalid {field} in an Event of a node"))?;
        let _dropped = runner.try_send(Box::new(event));
    }
    Ok(Done {})
}
