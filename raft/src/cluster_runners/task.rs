//! [`Task`]: the life of one cluster's runner (its controllers or its scheduler) on one replica. The task loads the
//! runner's *index*, an in-memory view of the cluster's objects. On a follower it only keeps the index current; on the
//! leader the runner also acts on the index. The task drops the index when the cluster is idle, and waits for a reason
//! to load it again.
//!
//! One such reason is a *check*: after an election, each cluster is loaded once to see whether work is left. Another is
//! the [*preload*](super::preload) after a start.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{Either, select};
use openraft::type_config::TypeConfigExt;
use prometheus_client::metrics::gauge::Gauge;
use quilt_proto::{KeyPrefix, Revision};
use quilt_shares::Holder;
use tokio::sync::{Notify, oneshot, watch};

use super::preload::{self, PendingPreload};
use super::{Changes, ClusterRunner, ClusterRunners, OnDrop, READ_DEADLINE, RESTART_AFTER, RunnerError, RunnerInbox};
use crate::base::error::{ReadError, WatchError};
use crate::base::host;
use crate::base::leader_id::LeaderId;
use crate::base::types::TypeConfig;
use crate::replica::Replica;
use crate::state::hub::EventStream;
use crate::state::view::Consistency;

/// A follower collects changes for about this long before it updates an index, so that not every write wakes the runners.
const FOLLOW_PAUSE: Duration = Duration::from_millis(100);
/// A check needs a permit, of which there are only a few. A cluster keeps its permit for at most this long, so that a
/// slow check does not hold up the checks of other clusters.
const CHECK_TURN: Duration = Duration::from_millis(20);

type NewRunner<R> = Box<dyn Fn(&str, RunnerInbox<<R as ClusterRunner>::Message>) -> R + Send + Sync>;

/// What the tasks of all clusters share.
pub(super) struct Common<R: ClusterRunner> {
    pub(super) replica: Replica,
    name: &'static str,
    pub(super) idle_after: Duration,
    new: NewRunner<R>,
    /// The number of runners that exist.
    count: Gauge,
    /// The runtime that all tenants share, which no step of a runner blocks.
    shared: host::Handle,
}

/// A cluster's permit to run its check. It ends when this is dropped, or after [`CHECK_TURN`].
struct CheckPermit {
    _held: oneshot::Sender<()>,
}

impl<R: ClusterRunner> Common<R> {
    pub(super) fn new(replica: Replica, runners: &ClusterRunners<R::Message>, new: NewRunner<R>) -> Self {
        let count = runners.memory.runners.get_or_create_owned(&[("index", runners.name)]);
        Self {
            replica,
            name: runners.name,
            idle_after: runners.idle_after,
            new,
            count,
            shared: host::Handle::current(),
        }
    }

    /// Waits for a permit. Returns `None` if the runtime has ended.
    async fn take_check_permit(&self, holder: Holder) -> Option<CheckPermit> {
        let checks = Arc::clone(&self.replica.runner_pools().checks);
        let (mut grant, granted) = oneshot::channel();

        // A separate task takes and releases the claim. A step of this tenant can take minutes, during which the cluster's
        // task would notice neither the claim nor the timeout.
        self.shared.spawn(async move {
            let _claim = match select(pin!(checks.take(&holder, 1)), pin!(grant.closed())).await {
                Either::Left((claim, _)) => claim,
                Either::Right(_) => return,
            };
            let (held, ended) = oneshot::channel();
            if grant.send(CheckPermit { _held: held }).is_ok() {
                let _either_way = TypeConfig::timeout(CHECK_TURN, ended).await;
            }
        });

        granted.await.ok()
    }

    /// Logs why a runner, or the watch of the clusters, is restarted. The lack of a leader is logged only at debug
    /// level: it is reported elsewhere, and would be repeated for every cluster.
    pub(super) fn report(&self, error: &RunnerError, cluster: &str) {
        if matches!(error, RunnerError::NotLeader | RunnerError::Read(ReadError::NoLeader | ReadError::Stopped)) {
            tracing::debug!(%error, runner = self.name, cluster, "restarting");
        } else {
            tracing::warn!(%error, runner = self.name, cluster, "restarting");
        }
    }
}

/// Why an index is loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// The cluster has changed, or a request needs its runner. The index is loaded at once.
    Change,
    /// It is not known whether work is left. The index is loaded only with a permit, so that few clusters are checked
    /// at a time.
    Check,
    /// The task has just started. The index is loaded in the background, and only if the cluster may not be idle.
    Preload,
}

/// Why and from where a sleeping task loads the index again.
pub(super) struct Wake {
    pub(super) cause: Cause,
    /// The index is loaded as of this revision, so that the runner then receives the changes that have woken the task.
    /// `None` for the newest revision.
    pub(super) from: Option<Revision>,
    /// The permit for a check; `None` for any other cause.
    permit: Option<CheckPermit>,
}

pub(super) struct Task<R: ClusterRunner> {
    pub(super) common: Arc<Common<R>>,
    pub(super) cluster: String,
    pub(super) wanted: Arc<Notify>,
    pub(super) leader: watch::Receiver<Option<LeaderId>>,
    pub(super) check_due: watch::Receiver<()>,
    /// Set until the index is loaded or not needed, if the replica has found the cluster at its start.
    pub(super) preload: Option<PendingPreload>,
}

impl<R: ClusterRunner> Task<R> {
    /// Runs until the cluster is gone or the replica stops.
    pub(super) async fn run(mut self, mut inbox: RunnerInbox<R::Message>, cause: Cause) {
        let Ok(prefix) = KeyPrefix::cluster(&self.cluster) else { return };

        let mut wake = Wake { cause, from: None, permit: None };
        if cause == Cause::Preload {
            wake = Box::pin(self.wait_for_first_load(&mut inbox, prefix)).await;
        }

        let replica = self.common.replica.clone();
        let holder = inbox.holder.clone();
        loop {
            // Runner and future are boxed, so that the task of an idle cluster is small.
            let mut runner = Box::new((self.common.new)(&self.cluster, inbox));
            let permit = wake.permit.take();
            let serving = Box::pin(self.serve(&mut runner, &wake));
            let served = Box::pin(replica.runner_pools().share_threads(&holder, serving)).await;
            drop(permit);

            inbox = runner.into_inbox();
            inbox.cache_size.clear();
            match served {
                Ok(events) => wake = self.sleep(&mut inbox, events, false).await,
                Err(RunnerError::Watch(WatchError::Dropped | WatchError::Stopped)) => return,
                Err(RunnerError::Read(ReadError::Dropped | ReadError::Stopped)) => return,
                Err(error) => {
                    self.common.report(&error, &self.cluster);
                    wake.from = None;
                    TypeConfig::sleep(RESTART_AFTER).await;
                }
            }
        }
    }

    /// Finds out whether the cluster needs a preload, which takes the permit of a check. If it does not, waits for
    /// another reason to load the index.
    async fn wait_for_first_load(&mut self, inbox: &mut RunnerInbox<R::Message>, prefix: KeyPrefix) -> Wake {
        let replica = self.common.replica.clone();
        let events = replica.watch(prefix.clone(), replica.own_view().revision());
        let wake = self.sleep(inbox, events, true).await;
        let (Cause::Check, Some(from)) = (wake.cause, wake.from) else { return wake };

        let examining = Box::pin(async { preload::is_needed::<R>(&replica.own_view(), &self.cluster) });
        let is_needed = replica.runner_pools().share_threads(&inbox.holder, examining).await;
        drop(wake.permit);
        // If the cluster cannot be read, the load fails too, and reports the error.
        if is_needed.unwrap_or(true) {
            return Wake { cause: Cause::Preload, from: Some(from), permit: None };
        }

        self.preload = None;
        self.check_due.mark_unchanged();
        let is_check_due = self.leader.borrow().is_some();
        self.sleep(inbox, replica.watch(prefix, from), is_check_due).await
    }

    /// Waits for a reason to load the index. A check is due soon after this replica begins to lead, and when the record
    /// with the cluster's settings changes while this replica leads.
    async fn sleep(
        &mut self,
        inbox: &mut RunnerInbox<R::Message>,
        mut events: EventStream,
        mut is_check_due: bool,
    ) -> Wake {
        let Self { common, wanted, leader, check_due, .. } = self;
        let changed = wait_for_change::<R>(&mut events);

        let check = pin!(async {
            while !is_check_due {
                let changed = select(pin!(check_due.changed()), pin!(inbox.record.changed())).await.factor_first().0;
                is_check_due = changed.is_err() || leader.borrow().is_some();
            }
            common.take_check_permit(inbox.holder.clone()).await
        });

        let (cause, permit) = match select(pin!(changed), select(pin!(wanted.notified()), check)).await {
            Either::Left((from, _)) => return Wake { cause: Cause::Change, from, permit: None },
            Either::Right((Either::Left(_), _)) => (Cause::Change, None),
            Either::Right((Either::Right((permit, _)), _)) => (Cause::Check, permit),
        };
        Wake { cause, from: Some(events.position()), permit }
    }

    /// Loads the index, and keeps it until the cluster is idle. Returns the watch of the cluster's later changes.
    async fn serve(&mut self, runner: &mut R, wake: &Wake) -> Result<EventStream, RunnerError> {
        let count = self.common.count.clone();
        count.inc();
        let _counted = OnDrop(|| {
            count.dec();
        });

        let mut changes = self.load(runner, wake).await?;
        runner.inbox().cache_size.note_loaded();
        self.preload = None;

        loop {
            self.check_due.mark_unchanged();
            let leader = *self.leader.borrow_and_update();
            let Some(leader) = leader else {
                if self.follow(runner, &mut changes).await? == Followed::UntilIdle {
                    return Ok(changes.events);
                }
                changes.end_urgency();
                continue;
            };

            let acting = lead(&self.common, &self.cluster, runner, leader, &mut changes);
            let ended = match select(pin!(self.leader.changed()), pin!(acting)).await {
                Either::Left((changed, _)) => changed.is_err().then_some(Err(WatchError::Stopped.into())),
                Either::Right((ended, _)) => Some(ended),
            };

            if let Some(ended) = ended {
                self.skip_check();
                return ended.map(|()| changes.events);
            }
            runner.stand_down()?;
        }
    }

    /// Loads the index. A preload becomes urgent when the cluster changes, or a request needs its runner.
    async fn load(&self, runner: &mut R, wake: &Wake) -> Result<Changes, RunnerError> {
        let holder = runner.inbox().holder.clone();
        let loading = Changes::load(&self.common, &self.cluster, runner, wake);
        if wake.cause != Cause::Preload {
            return loading.await;
        }

        let replica = &self.common.replica;
        let from = wake.from.unwrap_or_else(|| replica.own_view().revision());
        let mut events = replica.watch(KeyPrefix::cluster(&self.cluster)?, from);
        let asked_for = async {
            select(pin!(wait_for_change::<R>(&mut events)), pin!(self.wanted.notified())).await;
        };
        Box::pin(preload::run_in_steps(&replica.runner_pools().preload_steps, &holder, asked_for, loading)).await
    }

    /// Skips the check for the current Raft term, since the runner has already acted as leader in it. The check for a
    /// later term stays due.
    fn skip_check(&mut self) {
        self.check_due.mark_unchanged();
        if self.leader.has_changed().unwrap_or(true) {
            self.check_due.mark_changed();
        }
    }

    /// Keeps the index current. A cluster without recent changes notices an election only with its next change, a
    /// request or the check of all clusters.
    async fn follow(&mut self, runner: &mut R, changes: &mut Changes) -> Result<Followed, RunnerError> {
        let Self { wanted, leader, check_due, .. } = self;
        runner.inbox().discard_requests();

        while !changes.is_idle() || runner.has_timed_objects() {
            let is_active = changes.is_active();
            let turn = changes.take_turn();
            let elected = async {
                if is_active {
                    return leader.changed().await;
                }
                let checked = async {
                    check_due.changed().await?;
                    // Wait for a permit first. The runners of all clusters get this signal at the same moment. If
                    // thousands of them became runnable at once, every other tokio task on their thread would have to
                    // wait behind them.
                    let _turn = turn.await;
                    host::yield_now().await;
                    Ok(())
                };
                select(pin!(wanted.notified().map(Ok)), pin!(checked)).await.factor_first().0
            };

            match select(pin!(elected), pin!(changes.next())).await {
                Either::Left((changed, _)) => return Followed::until_election(changed),
                Either::Right((batch, _)) => runner.follow(&batch?),
            }

            match select(pin!(leader.changed()), pin!(follow_after_pause(runner, changes))).await {
                Either::Left((changed, _)) => return Followed::until_election(changed),
                Either::Right((followed, _)) => followed?,
            }
        }
        Ok(Followed::UntilIdle)
    }
}

/// Why a runner has stopped following.
#[derive(PartialEq, Eq)]
enum Followed {
    UntilIdle,
    UntilElection,
}

impl Followed {
    fn until_election(changed: Result<(), watch::error::RecvError>) -> Result<Self, RunnerError> {
        changed.map(|()| Self::UntilElection).map_err(|_| WatchError::Stopped.into())
    }
}

/// Waits for a change that the runner has to see, and returns the revision before it. `None` if the watch has ended.
async fn wait_for_change<R: ClusterRunner>(events: &mut EventStream) -> Option<Revision> {
    loop {
        let batch = events.next().await.ok()?;
        if batch.events.iter().any(|event| R::is_woken_by(&event.key)) {
            return batch.events.first().map(|first| Revision::new(first.revision.get().saturating_sub(1)));
        }
    }
}

/// Applies the changes that come during one pause. The pauses of all runners end together.
async fn follow_after_pause(runner: &mut impl ClusterRunner, changes: &mut Changes) -> Result<(), WatchError> {
    TypeConfig::sleep(host::until_next_check(FOLLOW_PAUSE)).await;
    changes.catch_up(runner, changes.head()).await
}

/// Has the runner act until the cluster is idle, and again after each error that leaves its index intact.
async fn lead<R: ClusterRunner>(
    common: &Common<R>,
    cluster: &str,
    runner: &mut R,
    leader: LeaderId,
    changes: &mut Changes,
) -> Result<(), RunnerError> {
    loop {
        // Begin with a linearizable read. After it, every earlier write whose outcome is unknown, the runner's own
        // included, has been applied or never will be, so the runner does not act on an outdated index.
        let error = match common.replica.read(Consistency::Linearizable, READ_DEADLINE).await {
            Ok(view) => {
                changes.catch_up(runner, view.revision()).await?;
                match runner.lead(leader, changes).await {
                    Err(error @ (RunnerError::NotLeader | RunnerError::OutcomeUnknown)) => error,
                    ended => return ended,
                }
            }
            Err(error) => error.into(),
        };

        common.report(&error, cluster);
        TypeConfig::sleep(RESTART_AFTER).await;
    }
}
