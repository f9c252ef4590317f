//! Runs the scheduler on a replica.
//!
//! Every replica keeps a *snapshot*, an in-memory copy of the objects that matter for scheduling, of each cluster that
//! is not idle. Only the Raft leader acts on the snapshots. Every write is proposed under one leadership, and fails
//! once that leadership has ended.
//!
//! `runner` has the loop of one cluster, and `turn` runs one *turn*: a round of decisions and writes. `new_pods` binds
//! Pods in the log entry that creates them. The other modules keep the state of pending Pods between turns.

mod attempts;
mod explanations;
mod hold;
mod metrics;
mod new_pods;
mod pending;
mod queue;
mod runner;
#[cfg(test)]
mod tests;
mod turn;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use quilt_objects::admission::review::Reviewer;
use quilt_proto::Revision;
use quilt_proto::leader_service::{RejectionsReply, RejectionsRequest, SpreadReply, SpreadRequest};
use quilt_raft::{ClusterMemory, ClusterRunners, Feature, LeaderId, NotRunning, Proposals, Replica};
use tokio::sync::oneshot;

pub use metrics::Metrics;
use new_pods::Offers;
use runner::{Runner, Shared};

use crate::search::Search;
use crate::snapshot::Snapshot;
use crate::spread;

/// How long a caller waits for `schedule_now`, or for the answer to a `Question`. Scheduling that was requested
/// continues after this deadline.
const RUN_DEADLINE: Duration = Duration::from_secs(2);
/// The number of requests of type `Question` that may wait at the scheduler of one cluster.
const QUESTIONS_MAX: usize = 16;

type FoundReviewer = Result<Option<Arc<dyn Reviewer>>, quilt_raft::ReadError>;
type Reviewers = Arc<dyn Fn(&str) -> FoundReviewer + Send + Sync>;

/// The scheduler of one replica. Cheap to clone; [`Scheduler::run`] does the work.
#[derive(Clone)]
pub struct Scheduler {
    replica: Replica,
    metrics: Arc<Metrics>,
    runners: Arc<ClusterRunners<Question>>,
    reviewers: Reviewers,
    offers: Arc<Offers>,
}

/// A request that is answered from the snapshot, between two rounds of decisions.
struct Question {
    /// The revision that the requester has seen, which the snapshot must reach first.
    revision: Revision,
    answer: Box<dyn FnOnce(&Snapshot) + Send + Sync>,
}

impl Scheduler {
    /// Creates the scheduler of `replica`, and registers the services for [`SpreadRequest`] and [`RejectionsRequest`].
    ///
    /// The first asks how many Pods of a workload would move if they were spread over the nodes again. The second asks
    /// why each node refuses a pending Pod.
    #[must_use]
    pub fn new(replica: Replica, memory: Arc<ClusterMemory>) -> Self {
        let runners = Arc::new(ClusterRunners::new("scheduler", QUESTIONS_MAX, memory));

        let asked = Arc::clone(&runners);
        replica.serve_requests(move |SpreadRequest { cluster, workload, revision }: SpreadRequest| {
            let count = move |snapshot: &Snapshot| SpreadReply { moves: spread::moves(snapshot, &workload) };
            read_snapshot(Arc::clone(&asked), cluster, revision, count)
        });

        let asked = Arc::clone(&runners);
        replica.serve_requests(move |RejectionsRequest { cluster, pod, revision }: RejectionsRequest| {
            read_snapshot(Arc::clone(&asked), cluster, revision, move |snapshot| list_rejections(snapshot, &pod))
        });

        Self { replica, metrics: Arc::default(), runners, reviewers: Arc::new(|_| Ok(None)), offers: Arc::default() }
    }

    /// Makes admission review all writes. `reviewers` returns the reviewer of a cluster's webhooks and policies.
    #[must_use]
    pub fn reviewed_by(self, reviewers: impl Fn(&str) -> FoundReviewer + Send + Sync + 'static) -> Self {
        Self { reviewers: Arc::new(reviewers), ..self }
    }

    #[must_use]
    pub fn metrics(&self) -> Arc<Metrics> {
        Arc::clone(&self.metrics)
    }

    /// Tries all pending Pods of the cluster now, until none is left that fits or the deadline has passed.
    ///
    /// # Errors
    /// The cluster's scheduler does not run here.
    pub async fn schedule_now(&self, cluster: &str) -> Result<(), NotRunning> {
        self.runners.run_now(cluster, RUN_DEADLINE).await
    }

    /// Proposes writes of the controllers of `cluster`. If they create a few Pods, and the cluster's scheduler has nothing
    /// else to do, it adds the bindings of those Pods to the same log entry.
    pub fn propose_with_bindings(&self, cluster: &str, proposals: Proposals) {
        if self.replica.is_active(Feature::ValueCompares) {
            self.offers.offer(cluster, proposals);
        } else {
            proposals.propose();
        }
    }

    /// Whether the scheduler of `cluster` would take new Pods now.
    #[cfg(test)]
    pub(crate) fn is_waiting(&self, cluster: &str) -> bool {
        self.offers.is_awaited(cluster)
    }

    /// Keeps the snapshots, and acts on them whenever this replica leads, until `shutdown` completes.
    pub async fn run(self, shutdown: impl Future<Output = ()> + Send) {
        let shared = Shared {
            replica: self.replica.clone(),
            metrics: Arc::clone(&self.metrics),
            reviewers: Arc::clone(&self.reviewers),
            offers: Arc::clone(&self.offers),
        };

        let new = move |cluster: &str, inbox| Runner::new(shared.clone(), cluster, inbox);
        tokio::select! {
            () = self.runners.keep_running(&self.replica, new, |_| {}) => {}
            () = self.replica.while_leading(shutdown, |leader| self.lead(leader)) => {}
        }
    }

    async fn lead(&self, leader: LeaderId) {
        tracing::info!(term = leader.term, "scheduler starts");
        self.runners.lead(leader).await;
    }
}

/// Runs `read` on the snapshot of a cluster, once the snapshot has reached `revision`.
async fn read_snapshot<T: Send + 'static>(
    runners: Arc<ClusterRunners<Question>>,
    cluster: String,
    revision: u64,
    read: impl FnOnce(&Snapshot) -> T + Send + Sync + 'static,
) -> Result<T, String> {
    let runner = runners.messages(&cluster).map_err(|error| error.to_string())?;
    let stopped = || "the scheduler has stopped".to_owned();

    let (sender, answered) = oneshot::channel();
    // The requester may have stopped waiting, so a failed send is ignored.
    let answer = Box::new(move |snapshot: &Snapshot| drop(sender.send(read(snapshot))));
    runner.send(Question { revision: Revision::new(revision), answer }).await.map_err(|_| stopped())?;

    match tokio::time::timeout(RUN_DEADLINE, answered).await {
        Ok(found) => found.map_err(|_| stopped()),
        Err(_) => Err("the scheduler is busy".into()),
    }
}

/// Returns why each node refuses the Pod with this uid, if that Pod is pending.
fn list_rejections(snapshot: &Snapshot, uid: &str) -> RejectionsReply {
    let pod = snapshot.pod_by_uid(uid).filter(|pod| pod.is_waiting());
    let refusal = pod.map(|pod| Search::new(snapshot, pod).refusal()).unwrap_or_default();
    RejectionsReply { nodes: refusal.nodes.into_iter().map(|rejection| (rejection.node, rejection.reason)).collect() }
}
