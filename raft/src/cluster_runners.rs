//! One task per cluster while this replica leads: what the controllers and the scheduler have in common. What a task does is
//! the caller's business. A cluster has none while its tenant is disabled, or while it does not fit into memory.

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{AbortHandle, abortable, pending};
use openraft::async_runtime::Select4;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use quilt_proto::leader_service::decode;
use quilt_proto::{ClusterId, Key, KeyError, KeyPrefix, Record, Revision};
use quilt_state::feature::Feature;
use serde::Deserialize;
use tokio::sync::{mpsc, oneshot};

use crate::cluster_memory::{CacheSize, ClusterMemory};
use crate::error::{ReadError, WatchError};
use crate::host::watch;
use crate::hub::EventStream;
use crate::replica::Replica;
use crate::types::TypeConfig;
use crate::view::Consistency;

type Instant = openraft::alias::InstantOf<TypeConfig>;

/// Pause before a runner that failed, or the watch of the clusters, is restarted.
const RESTART_AFTER: Duration = Duration::from_millis(500);
const READ_DEADLINE: Duration = Duration::from_secs(5);
/// Requests to run now that may wait at one runner.
const RUN_REQUESTS_MAX: usize = 16;

/// The work of the leader for one cluster.
pub trait ClusterRunner: Send + 'static {
    /// Works until an error ends it, and is called again after any that leaves both leadership and cluster in place. It
    /// must begin by listing the state: what it remembers may be outdated.
    fn run(&mut self) -> impl Future<Output = Result<Infallible, RunnerError>> + Send;
}

/// Why a runner has stopped.
#[derive(Debug, thiserror::Error)]
pub enum RunnerError {
    #[error("this replica no longer leads in that term")]
    NotLeader,
    #[error("it is unknown whether a write was applied")]
    OutcomeUnknown,
    #[error(transparent)]
    Watch(#[from] WatchError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Key(#[from] KeyError),
}

/// No runner of that name serves the cluster on this replica.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cluster '{cluster}' has no running {runner} on this replica")]
pub struct NotRunning {
    pub runner: &'static str,
    pub cluster: String,
}

/// What a runner receives from outside.
pub struct RunnerInbox<M> {
    /// The value of the cluster's record; empty while the built-in cluster has none.
    pub record: watch::Receiver<Bytes>,
    pub messages: mpsc::Receiver<M>,
    pub run_requests: RunRequests,
    /// To be told of every change of the runner's cache.
    pub cache_size: CacheSize,
}

/// Requests to do all work now, and the *barrier* that their answers wait for: the revision a runner's view must have
/// reached before "nothing left to do" means anything. The view is fed by a watch, so changes that the requester has
/// already seen, and the runner's own last write, may still bring work.
pub struct RunRequests {
    incoming: mpsc::Receiver<oneshot::Sender<()>>,
    open: Vec<oneshot::Sender<()>>,
    barrier: Revision,
}

impl RunRequests {
    fn new(incoming: mpsc::Receiver<oneshot::Sender<()>>) -> Self {
        Self { incoming, open: Vec::new(), barrier: Revision::ZERO }
    }

    /// The next request; pass it to [`RunRequests::accept`].
    pub async fn recv(&mut self) -> Option<oneshot::Sender<()>> {
        self.incoming.recv().await
    }

    /// Takes a request that came when `head` was the newest revision here.
    pub fn accept(&mut self, request: oneshot::Sender<()>, head: Revision) {
        self.open.push(request);
        self.raise_barrier(head);
    }

    /// To be called with the revision of each write of the runner.
    pub fn raise_barrier(&mut self, revision: Revision) {
        self.barrier = self.barrier.max(revision);
    }

    /// Whether a view at `reached` shows everything up to the barrier.
    #[must_use]
    pub fn is_reached(&self, reached: Revision) -> bool {
        self.barrier <= reached
    }

    /// Whether a requester is waiting.
    #[must_use]
    pub const fn is_waiting(&self) -> bool {
        !self.open.is_empty()
    }

    /// Nothing is left to do on a view at `reached`: answers the requests, unless the barrier is ahead of it.
    pub fn answer(&mut self, reached: Revision) {
        if self.is_reached(reached) {
            for request in self.open.drain(..) {
                // The requester may have stopped waiting.
                let _ = request.send(());
            }
        }
    }
}

/// The way to a runner. Its task is aborted when this is dropped.
struct RunnerHandle<M> {
    record: watch::Sender<Bytes>,
    messages: mpsc::Sender<M>,
    run_requests: mpsc::Sender<oneshot::Sender<()>>,
    task: AbortHandle,
}

impl<M> Drop for RunnerHandle<M> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The runners of all clusters, one for each, while this replica leads. `M` is what else they can be sent.
pub struct ClusterRunners<M> {
    /// What one of them is called in errors and logs.
    name: &'static str,
    messages_max: usize,
    memory: Arc<ClusterMemory>,
    running: Mutex<HashMap<String, RunnerHandle<M>>>,
}

/// The records that say which clusters are served.
#[derive(Default)]
struct Directory {
    clusters: HashMap<String, Bytes>,
    disabled_tenants: HashSet<String>,
    /// Whether [`Feature::PausedClusters`] is active.
    pauses: bool,
}

/// What is read of the record of a cluster or a tenant.
#[derive(Default, Deserialize)]
#[serde(default)]
struct DirectoryFields {
    tenant_id: String,
    disabled: bool,
}

impl Directory {
    /// Returns whether the tenant was disabled or enabled by this.
    fn put_tenant(&mut self, key: &Key, record: Option<&Record>) -> bool {
        let tenant = key.parts().name;
        if record.is_some_and(|record| decode::<DirectoryFields>(&record.value).is_ok_and(|fields| fields.disabled)) {
            self.disabled_tenants.insert(tenant.to_owned())
        } else {
            self.disabled_tenants.remove(tenant)
        }
    }

    /// The record of a cluster that exists and is not paused.
    fn active(&self, cluster: &str) -> Option<&Bytes> {
        self.clusters.get(cluster).filter(|record| {
            let tenant = decode::<DirectoryFields>(record).unwrap_or_default().tenant_id;
            !(self.pauses && self.disabled_tenants.contains(&tenant))
        })
    }
}

/// Aborts all runners when the leadership is lost, or the watch of the clusters has failed.
struct LeadershipGuard<'a, M>(&'a ClusterRunners<M>);

impl<M> Drop for LeadershipGuard<'_, M> {
    fn drop(&mut self) {
        self.0.running.lock().clear();
        self.0.memory.forget(|_| true);
    }
}

impl<M: Send + 'static> ClusterRunners<M> {
    /// No runners yet. Up to `messages_max` messages may wait at each.
    #[must_use]
    pub fn new(name: &'static str, messages_max: usize, memory: Arc<ClusterMemory>) -> Self {
        Self { name, messages_max, memory, running: Mutex::default() }
    }

    /// Has the runner of `cluster` do all work now. Returns when nothing is left to do, or at `deadline` while the runner
    /// continues.
    ///
    /// # Errors
    /// The cluster has no runner here.
    pub async fn run_now(&self, cluster: &str, deadline: Duration) -> Result<(), NotRunning> {
        let run_requests = self.find(cluster, |runner| runner.run_requests.clone())?;
        let (request, done) = oneshot::channel();
        run_requests.send(request).await.map_err(|_| self.not_running(cluster))?;
        match TypeConfig::timeout(deadline, done).await {
            Ok(Err(_)) => Err(self.not_running(cluster)),
            Ok(Ok(())) | Err(_) => Ok(()),
        }
    }

    /// Where messages to the runner of `cluster` go.
    ///
    /// # Errors
    /// The cluster has no runner here.
    pub fn messages(&self, cluster: &str) -> Result<mpsc::Sender<M>, NotRunning> {
        self.find(cluster, |runner| runner.messages.clone())
    }

    fn find<T>(&self, cluster: &str, part: impl FnOnce(&RunnerHandle<M>) -> T) -> Result<T, NotRunning> {
        self.running.lock().get(cluster).map(part).ok_or_else(|| self.not_running(cluster))
    }

    fn not_running(&self, cluster: &str) -> NotRunning {
        NotRunning { runner: self.name, cluster: cluster.to_owned() }
    }

    /// Keeps one runner for each cluster that is served, until the future is dropped. The built-in cluster needs no record.
    /// To be called while this replica leads. `new` makes a runner; `stopped` is called after a runner was stopped because
    /// its cluster was deleted, paused or set aside.
    pub async fn keep_running<R: ClusterRunner>(
        &self,
        replica: &Replica,
        new: impl Fn(&str, RunnerInbox<M>) -> R + Sync,
        stopped: impl Fn(&str) + Sync,
    ) {
        loop {
            let Err(error) = self.follow(replica, &new, &stopped).await;
            tracing::warn!(%error, runner = self.name, "the watch of the clusters has failed; restarting all runners");
            TypeConfig::sleep(RESTART_AFTER).await;
        }
    }

    async fn follow<R: ClusterRunner>(
        &self,
        replica: &Replica,
        new: &(impl Fn(&str, RunnerInbox<M>) -> R + Sync),
        stopped: &(impl Fn(&str) + Sync),
    ) -> Result<Infallible, RunnerError> {
        let _guard = LeadershipGuard(self);
        let mut directory = Directory { pauses: replica.is_active(Feature::PausedClusters), ..Directory::default() };
        directory.clusters.insert(ClusterId::built_in().as_str().to_owned(), Bytes::new());
        let mut tenants = list(replica, "tenants", |key, record| {
            directory.put_tenant(key, Some(record));
        })
        .await?;
        let mut clusters = list(replica, "clusters", |key, record| {
            directory.clusters.insert(key.parts().name.to_owned(), record.value.clone());
        })
        .await?;
        let mut set_aside = self.memory.subscribe();
        // When all clusters were last looked at. `None` if that is due.
        let mut updated: Option<Instant> = None;
        loop {
            let at = *updated.get_or_insert_with(|| {
                let now = TypeConfig::now();
                directory.clusters.keys().for_each(|cluster| self.update(cluster, &directory, now, new, stopped));
                now
            });
            let (pauses, retry) = (directory.pauses, self.memory.next_retry(at));
            let activation = pin!(async {
                if pauses { pending().await } else { replica.activation(Feature::PausedClusters).await }
            });
            let memory = pin!(async {
                match retry {
                    Some(retry) => drop(TypeConfig::timeout_at(retry, set_aside.changed()).await),
                    None => drop(set_aside.changed().await),
                }
            });
            let (of_clusters, of_tenants) = (pin!(clusters.next()), pin!(tenants.next()));
            match TypeConfig::select4(memory, of_tenants, of_clusters, activation).await {
                Select4::First(()) => updated = None,
                Select4::Second(batch) => {
                    for event in &batch?.events {
                        if directory.put_tenant(&event.key, event.record.as_deref()) {
                            updated = None;
                        }
                    }
                }
                Select4::Third(batch) => {
                    for event in &batch?.events {
                        let cluster = event.key.parts().name;
                        match &event.record {
                            Some(record) => directory.clusters.insert(cluster.to_owned(), record.value.clone()),
                            None => directory.clusters.remove(cluster),
                        };
                        self.update(cluster, &directory, TypeConfig::now(), new, stopped);
                    }
                }
                Select4::Fourth(()) => (directory.pauses, updated) = (true, None),
            }
        }
    }

    /// Starts or stops the runner of one cluster.
    fn update<R: ClusterRunner>(
        &self,
        cluster: &str,
        directory: &Directory,
        now: Instant,
        new: &impl Fn(&str, RunnerInbox<M>) -> R,
        stopped: &impl Fn(&str),
    ) {
        match directory.active(cluster) {
            Some(record) if !self.memory.is_aside(cluster, now) => return self.keep(cluster, record, new),
            Some(_) => {}
            None => self.memory.forget(|other| other == cluster),
        }
        let runner = self.running.lock().remove(cluster);
        if runner.is_some() {
            stopped(cluster);
        }
    }

    /// Hands the cluster's record to its runner, which is started if there is none.
    fn keep<R: ClusterRunner>(&self, cluster: &str, record: &Bytes, new: &impl Fn(&str, RunnerInbox<M>) -> R) {
        let mut running = self.running.lock();
        if let Some(runner) = running.get(cluster) {
            runner.record.send_replace(record.clone());
            return;
        }
        let (record, record_changes) = watch::channel(record.clone());
        let (messages, incoming_messages) = mpsc::channel(self.messages_max);
        let (run_requests, incoming_requests) = mpsc::channel(RUN_REQUESTS_MAX);
        let runner = new(
            cluster,
            RunnerInbox {
                record: record_changes,
                messages: incoming_messages,
                run_requests: RunRequests::new(incoming_requests),
                cache_size: CacheSize::new(&self.memory, cluster),
            },
        );
        let (work, task) = abortable(run(runner, self.name, cluster.to_owned()));
        TypeConfig::spawn(work);
        running.insert(cluster.to_owned(), RunnerHandle { record, messages, run_requests, task });
    }
}

/// Calls `each` for the records of one resource of the tenant range, and watches them from there.
async fn list(replica: &Replica, resource: &str, each: impl FnMut(&Key, &Record)) -> Result<EventStream, RunnerError> {
    let prefix = KeyPrefix::resource("", "quilt.sh", resource)?;
    let listed = std::slice::from_ref(&prefix);
    Ok(replica.list_then_watch(Consistency::Stale, READ_DEADLINE, listed, prefix.clone(), each).await?)
}

/// Runs `runner`, and again after each error that leaves the leadership and the cluster in place.
async fn run(mut runner: impl ClusterRunner, name: &'static str, cluster: String) {
    loop {
        let Ok(result) = AssertUnwindSafe(runner.run()).catch_unwind().await else {
            // A broken invariant: what the runner remembers cannot be trusted, and it must not end silently.
            tracing::error!(runner = name, cluster, "runner panicked");
            return;
        };
        let Err(error) = result;
        match error {
            RunnerError::NotLeader
            | RunnerError::Watch(WatchError::Dropped)
            | RunnerError::Read(ReadError::Dropped) => return,
            error => tracing::warn!(%error, runner = name, cluster, "restarting the runner"),
        }
        TypeConfig::sleep(RESTART_AFTER).await;
    }
}

#[cfg(all(test, not(simulated)))]
mod tests {
    use futures::future::select;
    use quilt_proto::{Op, ReplicaId, Txn};

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(30);

    /// A request is answered only on a view that shows the runner's own last write and everything that had happened when
    /// the request came; a lower revision takes nothing back.
    #[test]
    fn answers_wait_for_the_barrier() {
        let (_sender, incoming) = mpsc::channel(1);
        let mut requests = RunRequests::new(incoming);
        assert!(requests.is_reached(Revision::ZERO));
        let (request, mut done) = oneshot::channel();
        requests.accept(request, Revision::new(7));
        requests.raise_barrier(Revision::new(9));
        requests.answer(Revision::new(8));
        assert!(requests.is_waiting() && done.try_recv().is_err(), "its own write may make work");
        requests.raise_barrier(Revision::new(3));
        requests.answer(Revision::new(8));
        assert!(requests.is_waiting(), "a lower revision takes nothing back");
        requests.answer(Revision::new(9));
        assert!(!requests.is_waiting() && done.try_recv().is_ok());

        let (request, mut done) = oneshot::channel();
        requests.accept(request, Revision::new(11));
        requests.answer(Revision::new(10));
        assert!(done.try_recv().is_err(), "the requester has seen more than the view");
        requests.answer(Revision::new(11));
        assert!(done.try_recv().is_ok());
    }

    /// Reports its starts, fails and answers as its messages say.
    struct Echo {
        inbox: RunnerInbox<&'static str>,
        received: mpsc::UnboundedSender<String>,
    }

    impl ClusterRunner for Echo {
        async fn run(&mut self) -> Result<Infallible, RunnerError> {
            let record = String::from_utf8_lossy(&self.inbox.record.borrow()).into_owned();
            let _ = self.received.send(format!("started with '{record}'"));
            loop {
                match self.inbox.messages.recv().await {
                    Some("fail") => {
                        self.inbox.record.changed().await.expect("the cluster exists");
                        return Err(RunnerError::OutcomeUnknown);
                    }
                    Some("run") => {
                        let request = self.inbox.run_requests.recv().await.expect("a request");
                        self.inbox.run_requests.accept(request, Revision::ZERO);
                        self.inbox.run_requests.answer(Revision::ZERO);
                    }
                    _ => std::future::pending().await,
                }
            }
        }
    }

    /// Each cluster has its own runner from the time its record exists until it is deleted; a runner that fails is
    /// restarted, and the end of the leadership ends them all.
    #[tokio::test]
    async fn runners_follow_the_records_of_clusters() {
        let replica = Replica::memory(ReplicaId(1)).await;
        let key = Key::new("", "quilt.sh", "clusters", "", "c").expect("valid");
        let write = async |op| replica.propose(Txn::new(vec![], vec![op]), DEADLINE).await.expect("applied");
        let runners = ClusterRunners::new("echo", 8, ClusterMemory::unlimited());
        let (received, mut log) = mpsc::unbounded_channel();
        let (removed, mut removals) = mpsc::unbounded_channel();
        let new = |_: &str, inbox| Echo { inbox, received: received.clone() };
        let running = runners.keep_running(&replica, new, |cluster| {
            let _ = removed.send(cluster.to_owned());
        });
        let test = async {
            assert_eq!(log.recv().await.as_deref(), Some("started with ''"), "the built-in cluster needs no record");
            write(Op::put(&key, "one")).await;
            assert_eq!(log.recv().await.as_deref(), Some("started with 'one'"));
            write(Op::put(&key, "two")).await;
            let messages = runners.messages("c").expect("running");
            messages.send("fail").await.expect("received");
            assert_eq!(log.recv().await.as_deref(), Some("started with 'two'"), "restarted");
            messages.send("run").await.expect("received");
            runners.run_now("c", DEADLINE).await.expect("answered");
            write(Op::delete(&key)).await;
            assert_eq!(removals.recv().await.as_deref(), Some("c"));
            let refused = runners.run_now("c", DEADLINE).await.expect_err("deleted");
            assert_eq!(refused.to_string(), "cluster 'c' has no running echo on this replica");
            assert!(runners.messages("default").is_ok());
        };
        drop(select(Box::pin(test), Box::pin(running)).await);
        assert!(runners.messages("default").is_err());
        replica.shutdown().await;
    }
}
