//! Where the scheduler runs: one runner per cluster, started when this replica gains leadership and aborted when it
//! loses it. All writes go through `propose_local`, which fails once the leadership has ended.

mod explanations;
mod hold;
mod metrics;
mod queue;
mod runner;
mod turn;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use quilt_proto::Revision;
use quilt_proto::leader_service::{SpreadReply, SpreadRequest};
use quilt_raft::{ClusterMemory, ClusterRunners, LeaderId, NotRunning, Replica};
use tokio::sync::oneshot;

pub use metrics::Metrics;
use runner::{Runner, Shared};

/// How long a caller waits for the run it requested. The run is finished in any case.
const RUN_DEADLINE: Duration = Duration::from_secs(2);
/// Questions that may wait at the scheduler of one cluster.
const QUESTIONS_MAX: usize = 16;

/// The scheduler of one replica. Cheap to clone; [`Scheduler::run`] does the work.
#[derive(Clone)]
pub struct Scheduler {
    replica: Replica,
    metrics: Arc<Metrics>,
    runners: Arc<ClusterRunners<SpreadQuestion>>,
}

/// Asks how many Pods of a Workload have to move until they are spread evenly.
struct SpreadQuestion {
    /// Uid of the Workload.
    workload: String,
    /// What the requester has seen.
    revision: Revision,
    answer: oneshot::Sender<u32>,
}

impl Scheduler {
    /// The scheduler of `replica`; registers the service for [`SpreadRequest`].
    #[must_use]
    pub fn new(replica: Replica, memory: Arc<ClusterMemory>) -> Self {
        let runners = Arc::new(ClusterRunners::new("scheduler", QUESTIONS_MAX, memory));
        let asked = Arc::clone(&runners);
        replica.serve_requests(move |request: SpreadRequest| {
            let runners = Arc::clone(&asked);
            async move { count_moves(&runners, request).await }
        });
        Self { replica, metrics: Arc::default(), runners }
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

    /// Runs whenever this replica leads, until `shutdown` completes.
    pub async fn run(self, shutdown: impl Future<Output = ()> + Send) {
        self.replica.while_leading(shutdown, |leader| self.lead(leader)).await;
    }

    async fn lead(&self, leader: LeaderId) {
        tracing::info!(term = leader.term, "scheduler starts");
        let shared = Shared { replica: self.replica.clone(), leader, metrics: Arc::clone(&self.metrics) };
        let new = |cluster: &str, inbox| Runner::new(shared.clone(), cluster, inbox);
        self.runners.keep_running(&self.replica, new, |_| {}).await;
    }
}

async fn count_moves(runners: &ClusterRunners<SpreadQuestion>, request: SpreadRequest) -> Result<SpreadReply, String> {
    let runner = runners.messages(&request.cluster).map_err(|error| error.to_string())?;
    let stopped = || "the scheduler has stopped".to_owned();
    let (answer, answered) = oneshot::channel();
    let question = SpreadQuestion { workload: request.workload, revision: Revision::new(request.revision), answer };
    runner.send(question).await.map_err(|_| stopped())?;
    match tokio::time::timeout(RUN_DEADLINE, answered).await {
        Ok(moves) => Ok(SpreadReply { moves: moves.map_err(|_| stopped())? }),
        Err(_) => Err("the scheduler is busy".into()),
    }
}
