//! [`ClusterRunners`]: runs one task per cluster on every replica, for the controllers and for the scheduler.
//!
//! A *runner* ([`ClusterRunner`]) keeps an in-memory *index* of its cluster's objects current wherever it runs, and
//! acts only on the leader (decision 68 in `docs/decisions`). A cluster has no task while it is *paused* (its tenant is
//! disabled) or *set aside* (its index does not fit into memory).
//!
//! - [`task`]: the life of one cluster's runner.
//! - [`preload`]: which indexes a replica loads after its start, and in which order.
//! - [`changes`] and [`inbox`]: what a runner receives.
//! - [`cluster_memory`]: keeps all indexes within the memory of the process.
//! - [`audit`]: checks an index in property tests.

mod audit;
mod changes;
pub(crate) mod cluster_memory;
mod inbox;
mod preload;
mod task;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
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
use quilt_proto::{ClusterId, Event, Key, KeyError, KeyPrefix, Record};
use quilt_shares::Holder;
use quilt_state::feature::Feature;
use serde::Deserialize;
use tokio::sync::{Notify, mpsc, oneshot, watch};

pub use audit::{Audit, AuditStep};
pub use changes::{Changes, Turn};
pub use inbox::{RunRequests, RunnerInbox};
use preload::PendingPreload;
use task::{Cause, Common, Task};

use crate::base::error::{ReadError, WatchError};
use crate::base::leader_id::LeaderId;
use crate::base::types::TypeConfig;
use crate::cluster_runners::cluster_memory::{CacheSize, ClusterMemory};
use crate::election::loading::LoadingGuard;
use crate::replica::Replica;
use crate::state::hub::{Batch, EventStream};
use crate::state::view::Consistency;

type Instant = openraft::alias::InstantOf<TypeConfig>;

/// Pause before a runner that failed, or the watch of the clusters, is restarted.
const RESTART_AFTER: Duration = Duration::from_millis(500);
const READ_DEADLINE: Duration = Duration::from_secs(5);
/// The most requests from `run_now` that may wait at one runner.
const RUN_REQUESTS_MAX: usize = 16;
/// A runner is kept in memory for this long after the last change of its cluster.
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// For this long a new leader works only for clusters that change, so that the work that has waited for a leader gets
/// all CPU time. Afterwards the leader checks every cluster for unfinished work.
const CHECK_AFTER: Duration = Duration::from_millis(500);

/// The index of one cluster, and the work that the leader does based on that index. A runner is dropped while its
/// cluster is idle.
pub trait ClusterRunner: Send + 'static {
    /// The type of the messages that the runner can be sent.
    type Message: Send + 'static;

    /// The API groups and resources whose objects can make [`ClusterRunner::has_timed_objects`] true. A replica that
    /// starts does not load the index of a small cluster without such objects.
    const TIMED_RESOURCES: &[(&str, &str)] =
        &[("", "nodes"), ("", "pods"), ("batch", "cronjobs"), ("autoscaling", "horizontalpodautoscalers")];

    /// The prefixes of the records that the index is made of.
    ///
    /// # Errors
    /// The name of the cluster is invalid.
    fn list_prefixes(cluster: &str) -> Result<Vec<KeyPrefix>, KeyError>;

    /// Whether an idle cluster needs its runner after a change of this key.
    fn is_woken_by(key: &Key) -> bool;

    /// Whether the runner needs a change at once. Other changes may reach it half a second late. This is called on the
    /// Raft thread, so it must be fast.
    #[must_use]
    fn is_urgent(event: &Event) -> bool {
        Self::is_woken_by(&event.key)
    }

    /// Adds a listed record to the index.
    fn add_record(&mut self, key: &Key, record: &Record);

    /// Applies changes to the index without acting on them. An empty batch follows the last call of `add_record`, and
    /// is also passed when no change has come for a while.
    fn follow(&mut self, batch: &Batch);

    /// Whether the index has objects that need the leader's attention as time passes. Such a cluster is never idle.
    fn has_timed_objects(&self) -> bool;

    /// Follows the changes and acts on them, beginning with the unfinished work that the index shows. Returns when no
    /// work is left and [`Changes::is_idle`]. The future is dropped when the leadership ends, and this method is called
    /// again after an error.
    fn lead(&mut self, leader: LeaderId, changes: &mut Changes)
    -> impl Future<Output = Result<(), RunnerError>> + Send;

    /// Forgets all state that belongs to a leadership, so that the index shows only what is stored.
    ///
    /// # Errors
    /// The index has to be built again.
    fn stand_down(&mut self) -> Result<(), RunnerError>;

    fn inbox(&mut self) -> &mut RunnerInbox<Self::Message>;

    fn into_inbox(self) -> RunnerInbox<Self::Message>;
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

/// The channels to one cluster's runner. The runner's task is aborted when this is dropped.
struct RunnerHandle<M> {
    record: watch::Sender<Bytes>,
    messages: mpsc::Sender<M>,
    run_requests: mpsc::Sender<oneshot::Sender<()>>,
    /// Wakes the task of a cluster without changes.
    wanted: Arc<Notify>,
    task: AbortHandle,
}

impl<M> Drop for RunnerHandle<M> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The runners of all clusters, one for each. `M` is the type of the messages that they can be sent.
pub struct ClusterRunners<M> {
    /// What a runner is called in errors and logs.
    name: &'static str,
    messages_max: usize,
    memory: Arc<ClusterMemory>,
    idle_after: Duration,
    check_after: Duration,
    /// The leadership under which the runners act.
    leader: watch::Sender<Option<LeaderId>>,
    /// Signals, `check_after` after a leadership has begun, that each cluster must be checked for unfinished work. The
    /// tasks of clusters without recent changes wait for this signal instead of `leader`.
    check_due: watch::Sender<()>,
    running: Mutex<HashMap<String, RunnerHandle<M>>>,
    /// Keeps the replica loading until the clusters have been listed for the first time.
    starting: Mutex<Option<LoadingGuard>>,
}

/// What the stored records of clusters and tenants say about which clusters are served, and the feature level (the
/// version of commands and formats) in force.
#[derive(Default)]
struct Directory {
    clusters: HashMap<String, Bytes>,
    disabled_tenants: HashSet<String>,
    feature_level: u32,
}

/// The fields that are read from the record of a cluster or a tenant.
#[derive(Default, Deserialize)]
#[serde(default)]
struct DirectoryFields {
    tenant_id: String,
    disabled: bool,
}

impl Directory {
    /// Records the change of a tenant. Returns whether it has disabled or enabled the tenant.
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
            !self.disabled_tenants.contains(&tenant)
        })
    }
}

/// Reads the tenant from the record of a cluster. The built-in cluster (`default`) may have no record; the id of its
/// tenant is the id of the cluster.
fn read_holder(cluster: &str, record: &[u8]) -> Holder {
    let tenant = decode::<DirectoryFields>(record).unwrap_or_default().tenant_id;
    Holder::tenant(if tenant.is_empty() { cluster } else { &tenant })
}

/// Calls its function when it is dropped.
struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}

impl<M: Send + 'static> ClusterRunners<M> {
    /// Creates an empty set of runners. Up to `messages_max` messages may wait at each runner.
    #[must_use]
    pub fn new(name: &'static str, messages_max: usize, memory: Arc<ClusterMemory>) -> Self {
        Self {
            name,
            messages_max,
            starting: Mutex::new(Some(memory.loading().begin())),
            memory,
            idle_after: IDLE_AFTER,
            check_after: CHECK_AFTER,
            leader: watch::Sender::default(),
            check_due: watch::Sender::default(),
            running: Mutex::default(),
        }
    }

    /// Replaces [`IDLE_AFTER`] and [`CHECK_AFTER`].
    fn with_delays(self, idle_after: Duration, check_after: Duration) -> Self {
        Self { idle_after, check_after, ..self }
    }

    /// Lets the runners act under this leadership until the future is dropped.
    pub async fn lead(&self, leader: LeaderId) {
        let set_leader = |leader: Option<LeaderId>| {
            self.memory.set_leading(leader.is_some());
            self.leader.send_replace(leader);
        };
        set_leader(Some(leader));
        let _guard = OnDrop(|| set_leader(None));

        TypeConfig::sleep(self.check_after).await;
        self.check_due.send_replace(());
        pending::<()>().await;
    }

    /// Asks the runner of `cluster` to do all work now. Returns when nothing is left to do, or at `deadline` while the
    /// runner continues.
    ///
    /// # Errors
    /// This replica does not lead, or does not serve the cluster.
    pub async fn run_now(&self, cluster: &str, deadline: Duration) -> Result<(), NotRunning> {
        let run_requests = self.find(cluster, |runner| runner.run_requests.clone())?;
        let (request, done) = oneshot::channel();
        run_requests.send(request).await.map_err(|_| self.not_running(cluster))?;

        match TypeConfig::timeout(deadline, done).await {
            Ok(Err(_)) => Err(self.not_running(cluster)),
            Ok(Ok(())) | Err(_) => Ok(()),
        }
    }

    /// Returns the channel for messages to the runner of `cluster`.
    ///
    /// # Errors
    /// This replica does not lead, or does not serve the cluster.
    pub fn messages(&self, cluster: &str) -> Result<mpsc::Sender<M>, NotRunning> {
        self.find(cluster, |runner| runner.messages.clone())
    }

    /// Wakes the runner of `cluster`, and returns a part of its handle. Fails unless this replica leads.
    fn find<T>(&self, cluster: &str, part: impl FnOnce(&RunnerHandle<M>) -> T) -> Result<T, NotRunning> {
        let running = self.running.lock();
        let runner = running.get(cluster).ok_or_else(|| self.not_running(cluster))?;
        if self.leader.borrow().is_none() {
            return Err(self.not_running(cluster));
        }

        runner.wanted.notify_one();
        Ok(part(runner))
    }

    fn not_running(&self, cluster: &str) -> NotRunning {
        NotRunning { runner: self.name, cluster: cluster.to_owned() }
    }

    /// Keeps a task for each cluster that is served, until the future is dropped. The built-in cluster (`default`) is
    /// served even if no stored record describes it. `new` makes a runner; `stopped` is called after a task was stopped
    /// because its cluster was deleted, paused or set aside.
    pub async fn keep_running<R: ClusterRunner<Message = M>>(
        &self,
        replica: &Replica,
        new: impl Fn(&str, RunnerInbox<M>) -> R + Send + Sync + 'static,
        stopped: impl Fn(&str) + Sync,
    ) {
        let common = Arc::new(Common::new(replica.clone(), self, Box::new(new)));
        loop {
            let Err(error) = self.follow_directory(&common, &stopped).await;
            common.report(&error, "");
            TypeConfig::sleep(RESTART_AFTER).await;
        }
    }

    async fn follow_directory<R: ClusterRunner<Message = M>>(
        &self,
        common: &Arc<Common<R>>,
        stopped: &(impl Fn(&str) + Sync),
    ) -> Result<Infallible, RunnerError> {
        let _guard = OnDrop(|| self.running.lock().clear());
        let replica = &common.replica;

        let mut directory = Directory { feature_level: replica.feature_level(), ..Directory::default() };
        directory.clusters.insert(ClusterId::built_in().as_str().to_owned(), Bytes::new());
        let mut tenants = list(replica, "tenants", |key, record| {
            directory.put_tenant(key, Some(record));
        })
        .await?;
        let mut clusters = list(replica, "clusters", |key, record| {
            directory.clusters.insert(key.parts().name.to_owned(), record.value.clone());
        })
        .await?;

        let update =
            |cluster: &str, directory: &Directory, now: Instant, cause: Cause, preload: Option<PendingPreload>| {
                match directory.active(cluster) {
                    Some(record) if !self.memory.is_aside(cluster, now) => {
                        return self.keep(cluster, record, common, cause, preload);
                    }
                    Some(_) => {}
                    None => self.memory.forget(cluster),
                }

                // The cluster is deleted, paused or set aside, so its task stops.
                let runner = self.running.lock().remove(cluster);
                if runner.is_some() {
                    stopped(cluster);
                }
            };

        let mut set_aside = self.memory.subscribe();
        // When all clusters were last updated. `None` if such an update is due.
        let mut updated: Option<Instant> = None;
        loop {
            let at = updated.unwrap_or_else(TypeConfig::now);
            if updated.is_none() {
                let starting = self.starting.lock().take();
                let preload = starting.map(|loading| preload::track(self.name, loading, preload::LOADING_MAX));
                for cluster in directory.clusters.keys() {
                    update(cluster, &directory, at, Cause::Preload, preload.clone());
                }
                updated = Some(at);
            }

            let inactive = Feature::ALL.into_iter().filter(|feature| !feature.is_active_at(directory.feature_level));
            let awaited = inactive.min_by_key(|feature| feature.level());
            let retry = self.memory.next_retry(at);
            let activation = pin!(async {
                match awaited {
                    Some(feature) => replica.activation(feature).await,
                    None => pending().await,
                }
            });
            let memory = pin!(async {
                match retry {
                    Some(retry) => drop(TypeConfig::timeout_at(retry, set_aside.changed()).await),
                    None => drop(set_aside.changed().await),
                }
            });
            let cluster_changes = pin!(clusters.next());
            let tenant_changes = pin!(tenants.next());

            match TypeConfig::select4(memory, tenant_changes, cluster_changes, activation).await {
                Select4::First(()) => updated = None,
                Select4::Second(batch) => {
                    for event in &batch?.events {
                        let has_switched = directory.put_tenant(&event.key, event.record.as_deref());
                        if has_switched {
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
                        update(cluster, &directory, TypeConfig::now(), Cause::Change, None);
                    }
                }
                Select4::Fourth(()) => {
                    directory.feature_level = replica.feature_level();
                    updated = None;
                    // The runners learn of the new feature level as a change of their cluster's record.
                    for runner in self.running.lock().values() {
                        runner.record.send_modify(|_| {});
                    }
                }
            }
        }
    }

    /// Hands the cluster's record to its task, which is started if there is none.
    fn keep<R: ClusterRunner<Message = M>>(
        &self,
        cluster: &str,
        record: &Bytes,
        common: &Arc<Common<R>>,
        cause: Cause,
        preload: Option<PendingPreload>,
    ) {
        let mut running = self.running.lock();
        if let Some(runner) = running.get(cluster) {
            runner.record.send_if_modified(|known| {
                let has_changed = known != record;
                *known = record.clone();
                has_changed
            });
            return;
        }

        let holder = read_holder(cluster, record);
        let (record, record_changes) = watch::channel(record.clone());
        let (messages, incoming_messages) = mpsc::channel(self.messages_max);
        let (run_requests, incoming_requests) = mpsc::channel(RUN_REQUESTS_MAX);
        let inbox = RunnerInbox {
            holder: holder.clone(),
            record: record_changes,
            messages: incoming_messages,
            run_requests: RunRequests::new(incoming_requests),
            cache_size: CacheSize::new(&self.memory, cluster),
        };

        let pools = common.replica.runner_pools();
        let common = Arc::clone(common);
        let wanted = Arc::new(Notify::new());
        let leader = self.leader.subscribe();
        let check_due = self.check_due.subscribe();
        let task =
            Task { common, cluster: cluster.to_owned(), wanted: Arc::clone(&wanted), leader, check_due, preload };
        let (work, task) = abortable(task.run(inbox, cause));
        pools.spawn(&holder, work.map(drop));
        running.insert(cluster.to_owned(), RunnerHandle { record, messages, run_requests, wanted, task });
    }
}

/// Calls `each` for the records of one resource that is stored outside any cluster, and returns a watch of their later
/// changes.
async fn list(replica: &Replica, resource: &str, each: impl FnMut(&Key, &Record)) -> Result<EventStream, RunnerError> {
    let prefix = KeyPrefix::resource("", "quilt.sh", resource)?;
    let listed = std::slice::from_ref(&prefix);
    Ok(replica.list_then_watch(Consistency::Stale, READ_DEADLINE, listed, prefix.clone(), each).await?)
}
