//! [`Registrations`]: registers nodes that join a cluster at the same time in one transaction.
//!
//! All registrations change the same records: the remaining uses of the token with which the nodes join, and the lowest
//! free subnet. If they were committed one by one, each would have to wait for the Raft log entry of the one before it.
//! So they are collected in a *batch*. Its transaction is a shared future, which any of the waiting requests can drive,
//! so it goes on if the client whose request has started it disconnects.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use quilt_api_types::agents::Registered;
use quilt_kube_api::gate;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::http::query::DryRun;
use quilt_kube_api::store::commit::{Compares, WritePlan, op_bytes, plan_and_commit};
use quilt_kube_api::store::index::Indexes;
use quilt_kube_api::store::subnets::Subnets;
use quilt_raft::{ReadError, TXN_BYTES_MAX, View};
use tokio::time::Instant;

use super::register::Registration;
use crate::response::refuse;

/// After a transaction, the next one waits this many times as long as the previous one took, and collects registrations
/// meanwhile. Each replica builds its own transactions, and those for one cluster conflict with each other. Without the
/// pause, the leader's transactions, which commit fastest, would always win against those of the other replicas.
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// The maximum number of registrations in one transaction.
const BATCH_MAX: usize = 64;
/// No further registration is added to a transaction once it has this many bytes.
const BYTES_MAX: usize = TXN_BYTES_MAX / 4;

/// The replies, in the order of the registrations. `None` for a registration that was refused, or that did not fit into
/// the transaction.
type Replies = Arc<[Option<Registered>]>;
/// The result of a batch, and how long the last attempt of its transaction took.
type Committed = Shared<BoxFuture<'static, (Result<Replies, Problem>, Duration)>>;
/// The registrations that a batch has collected. `None` once its transaction is being built, when it takes no more.
type Waiting = Arc<Mutex<Option<Vec<Arc<Registration>>>>>;

/// Registrations that share a transaction.
struct Batch {
    waiting: Waiting,
    committed: Committed,
}

#[derive(Default)]
pub(crate) struct Registrations {
    subnets: Arc<Indexes<Subnets>>,
    /// The newest batch of each cluster, until it is committed.
    newest: Arc<Mutex<HashMap<String, Batch>>>,
}

impl Registrations {
    /// Registers a node, together with others that are waiting. Returns the body of the reply, or `None` if the
    /// registration was refused on a view that may be stale, or did not fit into the transaction.
    pub(super) async fn register(
        &self,
        cluster: &str,
        registration: &Arc<Registration>,
    ) -> Result<Option<Registered>, Problem> {
        let (place, committed) = self.add(cluster, registration);
        gate::note_effect();
        Ok(gate::exempt(committed).await.0?.get(place).cloned().flatten())
    }

    pub(super) fn lowest_free(&self, view: &View, cluster: &str) -> Result<u64, ReadError> {
        self.subnets.newest(view, cluster, Subnets::lowest_free)
    }

    /// Adds a registration to a batch. Returns its position there, and the result of the batch.
    fn add(&self, cluster: &str, registration: &Arc<Registration>) -> (usize, Committed) {
        let mut newest = self.newest.lock();
        if let Some(batch) = newest.get(cluster)
            && let Some(waiting) = batch.waiting.lock().as_mut().filter(|waiting| waiting.len() < BATCH_MAX)
        {
            waiting.push(Arc::clone(registration));
            return (waiting.len() - 1, batch.committed.clone());
        }

        let previous = newest.get(cluster).map(|batch| batch.committed.clone());
        let batch = self.start_batch(cluster, registration, previous);
        let committed = batch.committed.clone();
        newest.insert(cluster.to_owned(), batch);
        (0, committed)
    }

    /// Starts a batch that is committed after `previous`, and collects registrations until then.
    fn start_batch(&self, cluster: &str, first: &Arc<Registration>, previous: Option<Committed>) -> Batch {
        let waiting: Waiting = Arc::new(Mutex::new(Some(vec![Arc::clone(first)])));
        let own = Arc::clone(&waiting);
        // The map `newest` will own this future. To avoid a cycle, the future has only a weak reference to the map.
        let newest = Arc::downgrade(&self.newest);
        let subnets = Arc::clone(&self.subnets);
        let cluster = cluster.to_owned();

        let committed = async move {
            if let Some(previous) = previous {
                // Ignore an error of the previous batch: the requests in that batch return it.
                let (_, took) = previous.await;
                tokio::time::sleep(took.saturating_mul(PAUSE_FACTOR).min(PAUSE_MAX)).await;
            }

            let registrations = own.lock().take().unwrap_or_default();
            let committed = commit(&subnets, &cluster, &registrations).await;

            if let Some(newest) = newest.upgrade() {
                let mut newest = newest.lock();
                if newest.get(&cluster).is_some_and(|batch| Arc::ptr_eq(&batch.waiting, &own)) {
                    newest.remove(&cluster);
                }
            }
            committed
        };

        Batch { waiting, committed: committed.boxed().shared() }
    }
}

#[cfg(test)]
impl Registrations {
    /// Keeps registrations waiting, as a transaction in progress does, until the returned sender is used or dropped.
    pub(crate) fn hold(&self, cluster: &str) -> tokio::sync::oneshot::Sender<()> {
        let (finish, finished) = tokio::sync::oneshot::channel();
        let committed = finished.map(|_| (Ok(Replies::default()), Duration::ZERO));
        let batch = Batch { waiting: Waiting::default(), committed: committed.boxed().shared() };
        self.newest.lock().insert(cluster.to_owned(), batch);
        finish
    }

    /// Returns how many registrations wait for the next transaction.
    pub(crate) fn waiting(&self, cluster: &str) -> usize {
        let newest = self.newest.lock();
        newest.get(cluster).map_or(0, |batch| batch.waiting.lock().as_ref().map_or(0, Vec::len))
    }
}

async fn commit(
    subnets: &Indexes<Subnets>,
    cluster: &str,
    registrations: &[Arc<Registration>],
) -> (Result<Replies, Problem>, Duration) {
    let deadline = registrations.iter().map(|registration| registration.deadline()).max();
    let Some((first, deadline)) = registrations.first().zip(deadline) else {
        return (Ok(Replies::default()), Duration::ZERO);
    };

    let mut begun = Instant::now();
    let planned = |view: &View| {
        begun = Instant::now();
        plan(subnets, cluster, view, registrations)
    };
    let written = plan_and_commit(first.replica(), deadline, DryRun::Off, planned, refuse::contended).await;
    (written.map(|written| written.answer.into()), begun.elapsed())
}

/// Builds the transaction of a batch. Each registration sees the state with the writes of the registrations before it.
fn plan(
    subnets: &Indexes<Subnets>,
    cluster: &str,
    view: &View,
    registrations: &[Arc<Registration>],
) -> Result<WritePlan<Vec<Option<Registered>>>, Problem> {
    let free: Vec<u64> = subnets.newest(view, cluster, |subnets| subnets.free().take(registrations.len()).collect())?;
    let mut free = free.into_iter().peekable();

    let mut view = view.clone();
    let mut compares = Compares::default();
    let mut ops = Vec::new();
    let mut bytes = 0;
    let mut replies = Vec::with_capacity(registrations.len());

    for registration in registrations {
        let subnet = if bytes < BYTES_MAX { free.peek().copied() } else { None };
        let planned = subnet.map(|subnet| registration.plan(&view, cluster, subnet));
        let Some(Ok(WritePlan::Commit(change))) = planned else {
            replies.push(None);
            continue;
        };

        free.next();
        compares.add(&view, change.compares);
        view.add(&change.ops)?;
        bytes += change.ops.iter().map(op_bytes).sum::<usize>();
        ops.extend(change.ops);
        replies.push(Some(change.answer));
    }

    Ok(if ops.is_empty() {
        WritePlan::Unchanged(replies)
    } else {
        WritePlan::commit(compares.into_list(), ops, replies)
    })
}
