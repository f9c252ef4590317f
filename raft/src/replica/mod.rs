//! [`Replica`]: the handle through which the other crates write, read and watch the replicated state.
//!
//! - [`options`], [`assemble`] and [`tasks`]: open a replica, connect its parts and start its tasks.
//! - [`decision`]: the result of a write. [`shares`]: the limits on how much of a replica's capacity each tenant may
//!   use.
//! - [`status`], [`alarms`] and `metrics`: what a replica reports about itself.
//! - [`admin`]: changes to the control plane itself.
//! - [`leader_request`] and [`while_leading`]: services and work that run on the leader.
//! - `together`: several writes in one log entry.
//! - `relay`: streams of bytes to other members, for the layers above.
//!
//! The other files are tests that need the internals of a whole replica.
//!
//! A *leadership* is the period in which one replica leads in one term. A *fenced* write is appended only under the
//! leadership that it names. A replica has *contact* while it gets answers from a leader that a majority follows.

pub(crate) mod admin;
mod alarms;
mod assemble;
mod decision;
mod leader_request;
#[cfg(all(test, not(simulated)))]
mod leaks;
#[cfg(not(simulated))]
mod metrics;
#[cfg(all(test, not(simulated)))]
mod openraft_regressions;
mod options;
#[cfg(all(test, not(simulated)))]
mod peer_authentication;
#[cfg(all(test, not(simulated)))]
mod recent_tests;
#[cfg(not(simulated))]
mod relay;
pub(crate) mod shares;
pub(crate) mod status;
mod tasks;
#[cfg(test)]
mod tests;
#[cfg(not(simulated))]
pub(crate) mod together;
mod while_leading;

use std::any::Any;
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use openraft::type_config::TypeConfigExt;
use parking_lot::RwLock;
use prost::Message;
use quilt_proto::{KeyPrefix, ReplicaId, Revision, Txn};
use quilt_shares::allowance::{self, Event};
use quilt_shares::{Holder, Pools};
use quilt_state::{Feature, Store};
use quilt_storage::LogEngine;

use crate::apply::gathering;
use crate::apply::outcome_waiters::OutcomeWaiters;
use crate::apply::queue_pools::QueuePools;
use crate::apply::requests::{AdmittedTxn, RequestResult, Requests, TXN_ENCODED_BYTES_MAX};
use crate::apply::retention::Retention;
use crate::apply::state_machine::Raft;
use crate::base::duration::millis;
use crate::base::error::{AskError, OpenError, ProposeError, ReadError, StopReason};
use crate::base::host::{Handle, JoinHandle, Threads, call_when_idle, wait_for_raft, watch};
use crate::base::leader_id::LeaderId;
use crate::base::stopwatch::Stage;
use crate::base::types::TypeConfig;
use crate::disk::Disk;
use crate::disk::parts::Parts;
use crate::disk::snapshot::SnapshotHome;
use crate::election::Lease;
use crate::election::leadership::Leadership;
use crate::leader::membership::Membership;
use crate::repair::rebuild::Repaired;
use crate::repair::removal::Removal;
use crate::repair::scan::Scanned;
use crate::repair::stopper::Stopper;
use crate::replica::admin::Admin;
use crate::replica::status::{FeatureLevels, History, Load, Status};
use crate::request::contact::{Contact, Health};
use crate::request::destination::Destination;
use crate::request::proposer::Proposer;
use crate::request::read::ReadIndex;
use crate::request::service::{Handler, Services};
use crate::state::applied::{Applied, Mark};
use crate::state::clock::Clock;
use crate::state::hub::{EventStream, Hub};
use crate::state::meter::{self, Meter};
use crate::state::view::{Consistency, View};
use crate::transport::liveness;
use crate::transport::{PeerHealth, PeerIdentity, PeerReport, Peers, Tls, TransportOptions};

pub use decision::{Decision, DeletedRange};
pub use options::Options;

/// Added to a transaction's expiry: the clocks of proposer and leader may differ by a message's delay.
const EXPIRY_MARGIN_MS: u64 = 500;
/// Deadline of a fenced write of a controller or the scheduler. After the deadline, the write's outcome is still looked
/// for in the log.
const LOCAL_DEADLINE: Duration = Duration::from_secs(10);
/// A leader that has sent a message within this time counts as working.
const LED_WITHIN: Duration = Duration::from_millis(500);
/// How long a background write may wait to be proposed.
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a request waits for contact that was lost. Without any wait, a loop that retries would spin.
const CONTACT_WAIT: Duration = Duration::from_millis(100);

/// The parts of a replica, shared by all clones of its handle.
struct Inner {
    options: Options,
    raft: Raft,
    store: Arc<dyn Store>,
    log: Arc<dyn LogEngine>,
    snapshots: Arc<dyn SnapshotHome>,
    applied: Arc<Applied>,
    hub: Arc<Hub>,
    clock: Arc<Clock>,
    requests: Arc<Requests>,
    proposer: Arc<Proposer>,
    waiters: Arc<OutcomeWaiters>,
    reads: Arc<ReadIndex>,
    services: Arc<Services>,
    peers: Arc<Peers>,
    membership: Arc<Membership>,
    disk: Arc<Disk>,
    lease: Arc<Lease>,
    /// The description of this replica that its peers show in their status.
    about: Arc<RwLock<Bytes>>,
    scanned: Arc<parking_lot::Mutex<Option<Scanned>>>,
    scanned_bytes: Arc<std::sync::atomic::AtomicU64>,
    repaired: Vec<Repaired>,
    /// The alarms about state hashes that differ between replicas.
    alarms: Arc<parking_lot::Mutex<Vec<String>>>,
    removal: Arc<Removal>,
    tls: Option<Arc<Tls>>,
    retention: Retention,
    leadership: watch::Receiver<Leadership>,
    destination: watch::Receiver<Destination>,
    contact: watch::Receiver<Contact>,
    health: Arc<Health>,
    stopper: Stopper,
    threads: parking_lot::Mutex<Option<Threads>>,
    /// The runtime of the Raft thread.
    control: Handle,
    pools: Pools,
    queue_pools: QueuePools,
    #[cfg(not(simulated))]
    runner_pools: shares::runner_pools::RunnerPools,
}

/// One replica of the control plane. Cheap to clone; the replica stops when the last clone is dropped.
#[derive(Clone)]
pub struct Replica {
    inner: Arc<Inner>,
}

impl std::fmt::Debug for Replica {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Replica {}", self.inner.options.id)
    }
}

impl Replica {
    /// Starts a control plane of one replica that keeps everything in memory, for the tests of other crates. It runs
    /// the same code as any other replica, and is ready for reads and writes when this returns.
    ///
    /// # Panics
    /// When the operating system cannot start threads.
    pub async fn memory(id: ReplicaId) -> Self {
        let options = Options::new(id, "memory");
        let replica = Self::open(options, Parts::memory(), None).await.expect("memory storage opens");
        let members = BTreeMap::from([(id, String::new())]);
        replica.admin().initialize(members).await.expect("a replica without data can be initialized");

        let mut session = replica.inner.requests.session();
        session.wait_for(Option::is_some).await.expect("the replica was just started");
        let mut ready = replica.inner.reads.ready();
        ready.wait_for(|ready| *ready).await.expect("the replica was just started");
        let mut applied = replica.inner.applied.watch();
        let level = |mark: &Mark| mark.feature_level == replica.inner.options.feature_level;
        applied.wait_for(level).await.expect("the replica was just started");

        replica
    }

    /// Opens a replica over its data. The future is boxed so that openraft is compiled only here: the body of an `async
    /// fn` is compiled again in every crate that awaits it.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open(
        options: Options,
        parts: Parts,
        transport: Option<TransportOptions>,
    ) -> BoxFuture<'static, Result<Self, OpenError>> {
        Box::pin(async move {
            let threads = Threads::start().map_err(OpenError::Runtime)?;
            let assembled = threads.control().spawn(assemble::assemble(options, parts, transport, threads));
            let inner = assembled.await.map_err(|error| OpenError::Runtime(std::io::Error::other(error)))??;
            Ok(Self { inner: Arc::new(inner) })
        })
    }

    #[must_use]
    pub fn id(&self) -> ReplicaId {
        self.inner.options.id
    }

    /// Applies a transaction exactly once, from any replica. Returns after this replica has applied the transaction
    /// too, unless this replica lags.
    ///
    /// # Errors
    /// See [`ProposeError`]. Without a leader, this waits until the deadline, unless [contact](Contact) is lost already.
    pub async fn propose(&self, txn: Txn, deadline: Duration) -> Result<Decision, ProposeError> {
        if self.is_cut_off().await {
            return Err(ProposeError::NotApplied);
        }

        allowance::charge()?;
        allowance::note(Event::WriteBegan);
        let decision = self.request(txn, deadline, None).await?;
        if matches!(decision, Decision::Applied { .. }) {
            allowance::note(Event::WriteApplied);
        }
        Ok(decision)
    }

    /// Applies a transaction only under this leadership, which is checked when the entry is appended.
    ///
    /// # Errors
    /// See [`ProposeError`]; [`ProposeError::NotLeader`] when the leadership ended first.
    pub async fn propose_local(&self, leader: LeaderId, txn: Txn) -> Result<Decision, ProposeError> {
        if self.inner.leadership.borrow().held() != Some(leader) {
            return Err(ProposeError::NotLeader);
        }

        self.request(txn, LOCAL_DEADLINE, Some(leader)).await
    }

    /// Writes data that no request waits for and whose loss is acceptable, such as Events. Such a write yields to other
    /// writes, has a rate limit, and is not retried when the leadership ends. Returns once the write is applied.
    ///
    /// # Errors
    /// See [`ProposeError`]; [`ProposeError::Exceeded`] when the tenant has too many background writes.
    pub async fn propose_background(&self, leader: LeaderId, mut txn: Txn) -> Result<(), ProposeError> {
        // A write that is still queued after the timeout is of no use any more.
        txn.expires_at_ms = self.inner.clock.now_ms().saturating_add(millis(BACKGROUND_TIMEOUT));
        let holder = self.find_holder_of_write(&txn);
        let admitted = self.inner.queue_pools.admit_background(&holder, txn.encoded_len(), BACKGROUND_TIMEOUT);
        let claim = admitted.await?;

        let done = self.inner.proposer.background(txn, leader, claim)?;
        match self.unless_stopped(done).await {
            Some(Ok(_)) => Ok(()),
            Some(Err(_)) if self.inner.leadership.borrow().held() != Some(leader) => Err(ProposeError::NotLeader),
            Some(Err(_)) => Err(ProposeError::Unknown),
            None => Err(ProposeError::Stopped),
        }
    }

    /// Sends a transaction to the leader and awaits its outcome. With a `fence`, only that leadership may append it.
    async fn request(&self, txn: Txn, deadline: Duration, fence: Option<LeaderId>) -> Result<Decision, ProposeError> {
        use openraft::Instant as _;

        let bytes = txn.encoded_len();
        if bytes > TXN_ENCODED_BYTES_MAX {
            let text = format!("transaction of {bytes} bytes exceeds the limit of {TXN_ENCODED_BYTES_MAX} bytes");
            return Err(ProposeError::Invalid(text));
        }

        let began = TypeConfig::now();
        let stage = Stage::Forward.enter();
        let mut session = self.inner.requests.session();
        let registered = async {
            let session = session.wait_for(Option::is_some).await.map_err(|_| ProposeError::Stopped)?;
            (*session).ok_or(ProposeError::NotApplied)
        };
        // Nothing is sent before an entry in the log has registered this process's *session*, the id under which the
        // process numbers its requests.
        let registered = TypeConfig::timeout(deadline, self.unless_stopped(registered)).await;
        let session = registered.map_err(|_| ProposeError::NotApplied)?.ok_or(ProposeError::Stopped)??;

        let holder = self.find_holder_of_write(&txn);
        let left = deadline.saturating_sub(began.elapsed());
        let claims = self.inner.queue_pools.admit_write(&holder, bytes, left).await?;
        let stopwatch = stage.as_ref().map(|stage| stage.0.clone());
        let is_patient = stopwatch.as_ref().is_some_and(|stopwatch| gathering::is_patient(stopwatch, bytes));
        let txn = AdmittedTxn { txn, claims, is_patient };

        let left = deadline.saturating_sub(began.elapsed());
        let timeout_ms = millis(left).saturating_add(EXPIRY_MARGIN_MS);
        let expires_at_ms = self.inner.clock.now_ms().saturating_add(timeout_ms);
        let answer = self.inner.requests.begin(session, txn, expires_at_ms, left, fence, stopwatch)?;
        if is_patient {
            let requests = Arc::clone(&self.inner.requests);
            call_when_idle(move || requests.end_gathering());
        }

        let answer = wait_for_raft(answer).await;
        self.inner.applied.statistics.commit.observe_since(began);

        match answer {
            Ok(RequestResult::Outcome(outcome)) => Decision::from_outcome(outcome),
            Ok(RequestResult::NotApplied) => Err(ProposeError::NotApplied),
            Ok(RequestResult::NotLeader) => Err(ProposeError::NotLeader),
            Ok(RequestResult::Overloaded(limit)) => Err(ProposeError::Overloaded { limit }),
            Ok(RequestResult::OverBudget(refusal)) => Err(ProposeError::OverBudget(refusal)),
            Ok(RequestResult::Unknown) | Err(_) => Err(ProposeError::Unknown),
        }
    }

    /// Awaits `wanted`; returns `None` if the replica stops first.
    async fn unless_stopped<T>(&self, wanted: impl Future<Output = T> + Send) -> Option<T>
    where
        T: Send,
    {
        use openraft::async_runtime::Select2;

        let mut stopped = self.inner.stopper.subscribe();
        let stopped = async { stopped.wait_for(Option::is_some).await.map(drop) };
        match TypeConfig::select2(std::pin::pin!(wanted), std::pin::pin!(stopped)).await {
            Select2::First(value) => Some(value),
            Select2::Second(_) => None,
        }
    }

    /// Returns the state, at least as fresh as `consistency` asks for.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn read(&self, consistency: Consistency, deadline: Duration) -> Result<View, ReadError> {
        let inner = &self.inner;
        // Fail if the replica has stopped. Its watches fail at once, so if reads succeeded, a caller that reads and
        // watches in a loop would never yield.
        if inner.stopper.reason().is_some() {
            return Err(ReadError::Stopped);
        }

        let _stage = if consistency == Consistency::Stale { None } else { Stage::Read.enter() };
        let reading = async {
            match consistency {
                _ if inner.peers.conflict.get().is_some() => {
                    TypeConfig::sleep(CONTACT_WAIT).await;
                    return Err(ReadError::NoLeader);
                }
                Consistency::Linearizable if self.is_cut_off().await => return Err(ReadError::NoLeader),
                Consistency::Linearizable => {
                    let _claim =
                        inner.queue_pools.admit_read(&allowance::holder().unwrap_or_else(Holder::operators))?;
                    inner.reads.linearize(deadline).await?;
                }
                Consistency::Stale => self.wait_until_ready(deadline).await?,
                Consistency::AtLeast(revision) => {
                    self.wait_until_ready(deadline).await?;
                    let mut applied = inner.applied.watch();
                    let reached = async { applied.wait_for(|mark| mark.revision >= revision).await.map(drop) };
                    match TypeConfig::timeout(deadline, reached).await {
                        Ok(Ok(())) => {}
                        Ok(Err(_)) => return Err(ReadError::Stopped),
                        Err(_) => return Err(ReadError::Ahead { current: inner.applied.mark().revision }),
                    }
                }
            }
            Ok(View::newest(&inner.applied))
        };

        self.unless_stopped(reading).await.unwrap_or(Err(ReadError::Stopped))
    }

    /// The state as this replica holds it, however old, even before it has caught up after a start. Use it only for
    /// what a replica says about itself: it may lack writes that a client has already seen.
    #[must_use]
    pub fn own_view(&self) -> View {
        View::newest(&self.inner.applied)
    }

    /// Waits for the first linearizable read, before which a restarted replica serves no reads, not even stale ones.
    async fn wait_until_ready(&self, deadline: Duration) -> Result<(), ReadError> {
        let mut ready = self.inner.reads.ready();
        if *ready.borrow() {
            return Ok(());
        }
        if self.is_cut_off().await {
            return Err(ReadError::NoLeader);
        }

        let ready = async { ready.wait_for(|ready| *ready).await.map(drop) };
        match TypeConfig::timeout(deadline, ready).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(ReadError::Stopped),
            Err(_) => Err(ReadError::NoLeader),
        }
    }

    /// Whether this replica has caught up once since it started, and serves reads.
    #[must_use]
    pub fn ready(&self) -> watch::Receiver<bool> {
        self.inner.reads.ready()
    }

    /// Whether this replica can serve, as far as it knows.
    #[must_use]
    pub fn contact(&self) -> Contact {
        *self.inner.contact.borrow()
    }

    /// Waits until the replica's next check of its [`Contact`] has found a leader with a majority, and all that was
    /// committed by then is applied here. It shows the same as a linearizable read, but sends no messages of its own. It
    /// never returns on a replica that makes no such checks.
    pub async fn wait_for_confirmation(&self) {
        let mut confirmed = self.inner.health.confirmed_index.subscribe();
        let mut applied = self.inner.applied.watch();

        // This replica has both senders, so neither wait can fail.
        let _ = confirmed.changed().await;
        let index = *confirmed.borrow();
        let _ = applied.wait_for(|mark| mark.index >= index).await;
    }

    /// Fails while this replica has [stepped aside](Contact::Aside). Even a client that accepts stale data is better
    /// served by another replica then: this state may be days old, and the others are known to work.
    ///
    /// # Errors
    /// [`ReadError::Aside`].
    pub fn refuse_if_aside(&self) -> Result<(), ReadError> {
        if self.contact() == Contact::Aside { Err(ReadError::Aside) } else { Ok(()) }
    }

    /// False once this replica has [lost contact](Contact::Lost) or [stepped aside](Contact::Aside). Every call that
    /// needs a leader then fails at once.
    #[must_use]
    pub fn has_contact(&self) -> bool {
        !self.contact().is_cut_off()
    }

    /// Completes when [`Replica::has_contact`] is false.
    pub fn contact_lost(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut contact = self.inner.contact.clone();
        async move {
            if contact.wait_for(|contact| contact.is_cut_off()).await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Whether contact is lost, and does not return within a moment.
    async fn is_cut_off(&self) -> bool {
        if self.has_contact() {
            return false;
        }

        let mut contact = self.inner.contact.clone();
        let returned = async move { contact.wait_for(|contact| !contact.is_cut_off()).await.map(drop) };
        // The timeout is boxed, because it would otherwise enlarge the future of every request.
        Box::pin(TypeConfig::timeout(CONTACT_WAIT, returned)).await.is_err()
    }

    /// Watches every change under `prefix` after revision `from`, in order, each once.
    #[must_use]
    pub fn watch(&self, prefix: KeyPrefix, from: Revision) -> EventStream {
        self.inner.hub.watch(prefix, from)
    }

    /// Watches every change after revision `from` to records of one resource that carry `tag` or have just lost it. A
    /// tag is a value that the writer attaches to a record, to select it by.
    #[must_use]
    pub fn watch_tag(&self, resource: KeyPrefix, tag: Bytes, from: Revision) -> EventStream {
        self.inner.hub.watch_tag(resource, tag, from)
    }

    /// Pings the peers, which answer with reports on their own state, and waits up to `timeout`. Without this call, the
    /// reports in the status are up to a second old.
    pub async fn refresh_reports(&self, timeout: Duration) {
        let peers = Arc::clone(&self.inner.peers);
        let pings = self.on_runtime(async move {
            futures::future::join_all(peers.all().iter().map(|peer| peers.feature_level(peer.id))).await;
        });
        let _ = TypeConfig::timeout(timeout, pings).await;
    }

    /// A consistent picture of this replica.
    #[must_use]
    pub fn status(&self) -> Status {
        use openraft::async_runtime::watch::WatchReceiver as _;

        let inner = &self.inner;
        let metrics = inner.raft.metrics().borrow_watched().clone();
        let mark = inner.applied.mark();

        let own = || PeerReport {
            term: mark.term,
            applied_index: mark.index,
            about: inner.about.read().clone(),
            sync: inner.disk.sync(),
            disk_is_slow: inner.disk.is_slow(),
            wall_ahead_ms: Some(0),
            room: Some(inner.disk.space.room()),
            spare_bytes: None,
            feature_level: inner.options.feature_level,
            undialable: Vec::new(),
            linked_voters: None,
            health: PeerHealth {
                is_out_of_service: inner.health.is_out_of_service(),
                is_loading: Some(inner.options.loading.is_loading()),
                ..PeerHealth::default()
            },
            at: TypeConfig::now(),
        };
        let report = |id| if id == inner.options.id.0 { Some(own()) } else { inner.peers.report(id) };
        let (members, failures_tolerated) = status::members(&metrics, &inner.peers, report);
        let feature_level = FeatureLevels::new(mark.feature_level, &members);

        let error = inner.stopper.reason().map(|reason| reason.to_string());
        let has_stopped_damaged =
            error.is_some() && (inner.snapshots.damage().is_some() || inner.log.damage().is_some());
        let removed = inner.removal.is_confirmed();

        // Copy these values out of their watch channels first. A borrow inside the `Status` expression would hold its
        // read lock until the end of that expression, and a second borrow would then block behind a waiting writer.
        let leadership = *inner.leadership.borrow();
        let ready = *inner.reads.ready().borrow();
        let contact = self.contact();

        let can_reach_leader = !removed && contact.has_leader() && inner.peers.conflict.get().is_none();
        let leader = if can_reach_leader { status::leader(&metrics).map(ReplicaId) } else { None };
        let alarms = self.alarms(&members, leadership);

        Status {
            id: inner.options.id,
            cluster: inner.options.cluster.clone(),
            epoch: inner.options.epoch,
            role: status::role(&metrics),
            leadership,
            term: metrics.current_term,
            leader,
            contact,
            ready,
            last_log_index: metrics.last_log_index.unwrap_or(0),
            committed_index: metrics.cluster_committed.as_ref().map_or(0, |id| id.index),
            applied_index: mark.index,
            snapshot_index: metrics.snapshot.as_ref().map(|id| id.index),
            purged_index: metrics.purged.as_ref().map(|id| id.index),
            log_bytes: inner.log.bytes(),
            revision: mark.revision.get(),
            history: History::from_horizon(&inner.applied.horizon()),
            state_hash: format!("{:016x}{:016x}", mark.hash.0, mark.hash.1),
            cluster_time_ms: self.cluster_time_ms(),
            quorum_acknowledged_ms: status::quorum_acknowledged_ms(&metrics),
            removed,
            alarm_counts: alarms.iter().map(|(kind, texts)| (*kind, texts.len())).collect(),
            alarms: alarms.into_iter().flat_map(|(_, texts)| texts).collect(),
            feature_level,
            members,
            membership_changing: metrics.membership_config.get_joint_config().len() > 1,
            failures_tolerated: if leader.is_some() { failures_tolerated } else { 0 },
            silent_voters: liveness::silent_voters(&metrics, &inner.peers).into_iter().map(ReplicaId).collect(),
            unready_voters: liveness::unready_voters(&metrics, &inner.peers, report)
                .into_iter()
                .map(ReplicaId)
                .collect(),
            loading_voters: status::loading_voters(&metrics, &inner.peers, report),
            has_conflict: !self.describe_conflicts().is_empty(),
            has_broken_link: !inner.peers.broken_links.alarms().is_empty(),
            refuses_writes: inner.disk.space.is_short(),
            load: Load {
                proposals_waiting: inner.proposer.waiting(),
                event_ring_bytes: inner.hub.bytes(),
                watched_prefixes: inner.hub.filters(),
                log_syncs: inner.log.syncs(),
            },
            scanned: inner.scanned.lock().clone(),
            scanned_bytes: inner.scanned_bytes.load(std::sync::atomic::Ordering::Relaxed),
            repaired: inner.repaired.clone(),
            error,
            has_stopped_damaged,
        }
    }

    /// Whether a feature is active: every replica supports it, and all use it from the same log entry on. An active
    /// feature stays active.
    #[must_use]
    pub fn is_active(&self, feature: Feature) -> bool {
        feature.is_active_at(self.feature_level())
    }

    /// The feature level (version of the replicated commands and formats) of the state that this replica has applied.
    /// The level determines which features are active.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        self.inner.applied.mark().feature_level
    }

    /// Completes once [`Replica::is_active`] is true for the feature. Never completes if the replica stops first.
    pub async fn activation(&self, feature: Feature) {
        let mut applied = self.inner.applied.watch();
        if applied.wait_for(|mark| feature.is_active_at(mark.feature_level)).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Sets a description of this replica that its peers show in their status, see [`crate::Member::about`].
    pub fn describe(&self, about: String) {
        *self.inner.about.write() = about.into();
    }

    /// Subscribes to this replica's leadership, which changes when it is gained or lost.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.clone()
    }

    /// Whether a leader was working within the last half second, as far as this replica knows. If so, a request that
    /// needs a leader is worth waiting for.
    #[must_use]
    pub fn is_led(&self) -> bool {
        use openraft::async_runtime::watch::WatchReceiver as _;

        if self.inner.leadership.borrow().held().is_some() {
            return true;
        }
        if self.contact() == Contact::Aside {
            return false;
        }

        let leader = self.inner.raft.server_metrics().borrow_watched().current_leader;
        let Some(leader) = leader else { return false };
        let limit = self.inner.peers.link(leader).extend_timeout(LED_WITHIN);
        self.inner.peers.silent_for(leader).is_some_and(|silent_for| silent_for < limit)
    }

    /// This replica's estimate of cluster time: the clock that leaders stamp on log entries, and that every expiry
    /// counts by.
    #[must_use]
    pub fn cluster_time_ms(&self) -> u64 {
        self.inner.clock.now_ms()
    }

    /// Wall time, for timestamps and printed expiries: this host's clock, unless a majority of the replicas contradicts
    /// it.
    #[must_use]
    pub fn wall_ms(&self) -> u64 {
        self.inner.applied.wall_time.now_ms()
    }

    /// Registers a *service*: a named request handler that keeps its state in the leader's memory. Register it on every
    /// replica; only the leader's handler gets requests.
    pub fn serve(&self, service: &'static str, handler: Handler) {
        self.inner.services.register(service, handler);
    }

    /// The meter of this replica, which counts what each tenant stores. The first call creates it, and starts to count
    /// the state.
    ///
    /// # Panics
    /// When an earlier call has created a meter of another type.
    pub fn meter<M: Meter + Default>(&self) -> Arc<M> {
        let meter: Arc<dyn Any + Send + Sync> = self.inner.applied.metering().get_or_create(|| {
            let meter: Arc<dyn Meter> = Arc::new(M::default());
            drop(self.on_runtime(meter::scan(Arc::clone(&self.inner.applied), Arc::clone(&meter))));
            meter
        });
        meter.downcast().expect("a replica has one meter")
    }

    /// Sends a request to a service of the leader.
    ///
    /// # Errors
    /// See [`AskError`].
    pub async fn ask_leader(
        &self,
        service: &'static str,
        request: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, AskError> {
        if self.is_cut_off().await {
            return Err(AskError::NoLeader);
        }

        let _stage = Stage::Forward.enter();
        let asking = self.inner.services.ask(service, request, deadline);
        self.unless_stopped(asking).await.unwrap_or(Err(AskError::Stopped))
    }

    /// Uses a renewed peer certificate, or a changed set of certificate authorities, for all new connections.
    ///
    /// # Errors
    /// The new identity is invalid; the previous one stays in use.
    pub fn renew_identity(&self, identity: PeerIdentity) -> Result<(), OpenError> {
        match &self.inner.tls {
            Some(tls) => tls.renew(self.inner.options.id, identity),
            None => Ok(()),
        }
    }

    /// Returns the handle for changes to the control plane itself.
    #[must_use]
    pub fn admin(&self) -> Admin {
        Admin { replica: self.clone() }
    }

    /// Waits until the replica has stopped and returns the reason. A failed replica must be taken out of service.
    pub async fn wait_for_stop(&self) -> StopReason {
        let mut stopped = self.inner.stopper.subscribe();
        let reason = stopped.wait_for(Option::is_some).await;
        reason.ok().and_then(|reason| reason.clone()).unwrap_or(StopReason::ShutDown)
    }

    /// Like [`Replica::wait_for_stop`], but returns the reason as text.
    pub async fn stopped(&self) -> String {
        self.wait_for_stop().await.to_string()
    }

    /// Stops the replica: fails waiting calls, flushes the state and ends the threads.
    pub async fn shutdown(&self) {
        let inner = &self.inner;
        let raft = inner.raft.clone();
        let ended = self.on_runtime(async move { raft.shutdown().await });
        inner.stopper.stop(StopReason::ShutDown);
        inner.services.clear();
        if ended.await.is_err() {
            // The runtime has ended: another call has shut the replica down.
            return;
        }

        let store = Arc::clone(&inner.store);
        let threads = inner.threads.lock().take();
        let last = TypeConfig::spawn_blocking(move || {
            if let Err(error) = store.flush() {
                tracing::error!(%error, "cannot flush the state at shutdown");
            }
            if let Some(threads) = threads {
                threads.end();
            }
        });
        if let Err(error) = last.await {
            tracing::error!(%error, "cannot end the threads of the replica");
        }
    }

    pub(crate) fn raft(&self) -> &Raft {
        &self.inner.raft
    }

    pub(crate) fn applied(&self) -> &Arc<Applied> {
        &self.inner.applied
    }

    pub(crate) fn retention(&self) -> &Retention {
        &self.inner.retention
    }

    pub(crate) fn proposer(&self) -> &Arc<Proposer> {
        &self.inner.proposer
    }

    pub(crate) fn destination(&self) -> watch::Receiver<Destination> {
        self.inner.destination.clone()
    }

    /// Runs a future on the replica's own runtime; an error means that the runtime has ended.
    pub(crate) fn on_runtime<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.inner.control.spawn(work)
    }
}
