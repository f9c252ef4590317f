//! [`HeartbeatBatcher`]: sends heartbeats of nodes to the leader in batches. The leader keeps them in memory.
//!
//! A batch has the nodes of all tenants, so it is sent by a task of its own, and its cost does not count against the
//! limits of any one request.
//!
//! A heartbeat is *unchanged* if it equals the previous one of its node. Any other is *handled in full* before it gets
//! here: the token that authenticates the node's agent is checked, and the Node object is updated. The two kinds are
//! sent in separate batches.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::leader::request_leader;
use quilt_proto::leader_service::{HeartbeatsRequest, NodeName};
use quilt_proto::usage::{NodeUsage, ReportedUsage};
use quilt_raft::{Consistency, Replica};
use tokio::time::Instant;

use super::unchanged::Unchanged;
use crate::response::refuse;

/// How long a batch of fully handled heartbeats stays open. It is short, because other clients may be waiting for what
/// these heartbeats change.
const OPEN_FOR: Duration = Duration::from_millis(25);
/// How long a batch of unchanged heartbeats stays open. It is longer, because no client waits for their effect, and
/// because each batch costs a request to the leader and a linearizable read, far more than one more heartbeat in it.
const UNCHANGED_OPEN_FOR: Duration = Duration::from_millis(250);
/// The maximum number of heartbeats in one batch.
const BATCH_MAX: usize = 10_000;
/// The maximum number of containers with metrics in one request to the leader, which has to fit into a message between
/// replicas.
const CONTAINERS_MAX: usize = 20_000;

/// The outcomes of a batch, in the order of its heartbeats. All requests of the batch await this future.
type Sent = Shared<BoxFuture<'static, Result<Arc<[Outcome]>, Problem>>>;
/// The heartbeats of a batch, each with its metrics.
type Beats = Arc<Mutex<Vec<(Beat, Option<NodeUsage>)>>>;

/// A heartbeat that was received.
pub(crate) enum Beat {
    /// The heartbeat was handled in full, which includes the check of its token.
    Confirmed(NodeName),
    /// The heartbeat equals the last one. A linearizable read has still to confirm that the stored records of its Node,
    /// its token and its cluster are unchanged.
    Unchanged(Arc<Unchanged>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The leader knows that the node is alive.
    Counted,
    /// The node, its token or its cluster has changed, so the heartbeat has to be handled in full.
    Changed,
}

/// The batch that currently collects heartbeats.
type OpenBatch = Arc<Mutex<Option<(Beats, Sent)>>>;

#[derive(Default)]
pub(crate) struct HeartbeatBatcher {
    confirmed: OpenBatch,
    unchanged: OpenBatch,
}

impl HeartbeatBatcher {
    /// Reports a heartbeat to the leader, with what the node has measured.
    pub(crate) async fn send(
        &self,
        replica: &Replica,
        beat: Beat,
        usage: Option<NodeUsage>,
        deadline: Duration,
    ) -> Result<Outcome, Problem> {
        let (batches, open_for) = match beat {
            Beat::Confirmed(_) => (&self.confirmed, OPEN_FOR),
            Beat::Unchanged(_) => (&self.unchanged, UNCHANGED_OPEN_FOR),
        };

        let (place, sent) = {
            let mut open = batches.lock();
            let full = open.as_ref().is_some_and(|(beats, _)| beats.lock().len() >= BATCH_MAX);
            let (beats, sent) = match open.take() {
                Some(batch) if !full => batch,
                _ => start_batch(batches, open_for, replica.clone(), deadline),
            };
            let place = {
                let mut beats = beats.lock();
                beats.push((beat, usage));
                beats.len() - 1
            };
            *open = Some((beats, sent.clone()));
            (place, sent)
        };

        Ok(sent.await?.get(place).copied().unwrap_or(Outcome::Changed))
    }
}

/// Starts an empty batch, and spawns the task that closes and sends it after `open_for`.
fn start_batch(open: &OpenBatch, open_for: Duration, replica: Replica, deadline: Duration) -> (Beats, Sent) {
    let beats = Beats::default();
    let open = Arc::clone(open);
    let own = Arc::clone(&beats);

    let sent = async move {
        tokio::time::sleep(open_for).await;
        {
            let mut open = open.lock();
            if open.as_ref().is_some_and(|(beats, _)| Arc::ptr_eq(beats, &own)) {
                *open = None;
            }
        }

        let beats = std::mem::take(&mut *own.lock());
        report(&replica, beats, deadline).await
    };

    let stopped = |_| Err(Problem::unavailable("this replica is stopping"));
    let sent = tokio::spawn(sent).map(move |joined| joined.unwrap_or_else(stopped));
    (beats, sent.boxed().shared())
}

/// Tells the leader which nodes of a batch are alive. The tokens of unchanged heartbeats have not been checked yet. So
/// one linearizable read first confirms all of these heartbeats, which makes every replica refuse a revoked token at
/// once.
async fn report(
    replica: &Replica,
    beats: Vec<(Beat, Option<NodeUsage>)>,
    deadline: Duration,
) -> Result<Arc<[Outcome]>, Problem> {
    let until = Instant::now() + deadline;
    let mut view = None;
    if beats.iter().any(|(beat, _)| matches!(beat, Beat::Unchanged(_))) {
        view = Some(replica.read(Consistency::Linearizable, deadline).await?);
    }

    let mut outcomes = Vec::with_capacity(beats.len());
    let mut requests = Requests::default();
    for (one, usage) in beats {
        let alive = match one {
            Beat::Confirmed(node) => Some(node),
            Beat::Unchanged(known) if view.as_ref().is_some_and(|view| known.holds(view).unwrap_or(false)) => {
                Some(NodeName { cluster: known.cluster.clone(), node: known.node.clone() })
            }
            Beat::Unchanged(_) => None,
        };
        outcomes.push(if alive.is_some() { Outcome::Counted } else { Outcome::Changed });
        if let Some(node) = alive {
            requests.add(node, usage);
        }
    }

    for request in requests.all {
        let left = until.saturating_duration_since(Instant::now());
        request_leader(replica, &request, left).await.map_err(refuse::leader_failed)?;
    }
    Ok(outcomes.into())
}

/// The requests to the leader for one batch. Nearly always there is only one.
#[derive(Default)]
struct Requests {
    all: Vec<HeartbeatsRequest>,
    /// The number of containers in the last request.
    containers: usize,
}

impl Requests {
    fn add(&mut self, node: NodeName, usage: Option<NodeUsage>) {
        let containers = usage.as_ref().map_or(0, NodeUsage::containers);
        if self.all.is_empty() || self.containers + containers > CONTAINERS_MAX {
            self.all.push(HeartbeatsRequest::default());
            self.containers = 0;
        }

        self.containers += containers;
        let Some(request) = self.all.last_mut() else { return };
        if let Some(usage) = usage {
            request.usage.push(ReportedUsage { cluster: node.cluster.clone(), node: node.node.clone(), usage });
        }
        request.beat.push(node);
    }
}

#[cfg(test)]
mod tests {
    use quilt_proto::usage::{ContainerUsage, PodUsage};

    use super::*;

    /// Every node is in one request, and no request has more containers than a message can carry.
    #[test]
    fn large_batches_are_split() {
        let mut requests = Requests::default();
        for (at, containers) in [(0, 12_000), (1, 0), (2, 12_000)] {
            let pod = PodUsage { uid: "u".into(), containers: vec![ContainerUsage::default(); containers] };
            let usage = (containers > 0).then(|| NodeUsage { pods: vec![pod], ..NodeUsage::default() });
            requests.add(NodeName { cluster: "c".into(), node: format!("n{at}") }, usage);
        }

        let counts = requests.all.iter().map(|request| (request.beat.len(), request.usage.len()));
        assert_eq!(counts.collect::<Vec<_>>(), [(2, 1), (1, 1)]);
    }
}
