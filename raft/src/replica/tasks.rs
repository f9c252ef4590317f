//! Starts the tasks of a replica. Each runs until the replica stops.

use std::sync::Arc;
use std::time::Duration;

use openraft::type_config::TypeConfigExt;
use quilt_state::Audit;
use quilt_storage::LogEngine;
use tokio::sync::mpsc;

use super::Inner;
use crate::base::error::{ReadError, StopReason};
use crate::base::host::{Handle, until_next_check, watch};
use crate::base::types::TypeConfig;
use crate::disk::snapshot::SnapshotHome;
use crate::election::leadership::{self, Leadership};
use crate::election::role::{Role, watch_role};
use crate::election::{Delays, Elections, Heartbeats, campaign_on_reset};
use crate::health::aside::step_aside_while_full;
use crate::health::disk_watch::DiskWatch;
use crate::health::monitor::Monitor;
use crate::health::progress::ProgressWatch;
use crate::health::watchdog::watch_threads;
use crate::leader::feature_level::Levels;
use crate::leader::housekeeping::Housekeeping;
use crate::leader::succession::Succession;
use crate::repair::log_guard::LogGuard;
use crate::repair::scan::Scan;
use crate::repair::stopper::Stopper;
use crate::replica::admin;
use crate::request::destination::{self, Destination};
use crate::request::request_forwarder::RequestForwarder;
use crate::request::service::{ADMIN_SERVICE, Handler};
use crate::rpc::{self, Admission, Pinger, Service};
use crate::state::history::Written;
use crate::transport::{Listener, Tls};

/// How often the storage is asked whether it has found damage.
const DAMAGE_CHECK: Duration = Duration::from_millis(500);

/// The channels and parts that only connect the tasks with each other, and that the replica itself does not keep.
pub(super) struct Wiring {
    pub(super) leadership: watch::Sender<Leadership>,
    pub(super) destination: watch::Sender<Destination>,
    pub(super) transferred_term: watch::Sender<u64>,
    pub(super) delays: Arc<Delays>,
    pub(super) levels: Arc<Levels>,
    pub(super) written: Arc<Written>,
    pub(super) audit: Arc<Audit>,
    pub(super) listening: Option<Listening>,
}

/// The parts that serve peers.
pub(super) struct Listening {
    pub(super) listener: Listener,
    pub(super) tls: Arc<Tls>,
    /// The runtime for snapshots.
    pub(super) apart: Handle,
    /// Receives the id of each peer that has closed or reset its control connection, which carries votes and
    /// heartbeats.
    pub(super) reset: mpsc::UnboundedReceiver<u64>,
}

/// Starts all tasks. Changing their order changes what each random seed of the simulation tests.
pub(super) fn start(inner: &Inner, wiring: Wiring) {
    let Wiring { leadership, destination, transferred_term, delays, levels, written, audit, listening } = wiring;
    let Inner { options, raft, peers, applied, .. } = inner;

    let space = inner.disk.space.clone();
    TypeConfig::spawn(space.watch(Arc::clone(&inner.snapshots), options.disk_reserve_bytes));
    change_membership(inner, levels);

    let role = watch_role(raft);
    let heartbeats = Heartbeats {
        raft: raft.clone(),
        role: role.clone(),
        peers: Arc::clone(peers),
        delays: Arc::clone(&delays),
        lease: Arc::clone(&inner.lease),
        transferred_term: transferred_term.subscribe(),
    };
    TypeConfig::spawn(heartbeats.run());

    let lease = Arc::clone(&inner.lease);
    let disk = Arc::clone(&inner.disk);
    TypeConfig::spawn(
        Elections { raft: raft.clone(), role: role.clone(), delays, lease, disk, peers: Arc::clone(peers) }.run(),
    );

    let applied = Arc::clone(applied);
    let peers = Arc::clone(peers);
    let lease = options.timing.lease();
    TypeConfig::spawn(leadership::publish(
        raft.clone(),
        role.clone(),
        applied,
        peers,
        lease,
        transferred_term.subscribe(),
        leadership,
    ));

    let clock = Arc::clone(&inner.clock);
    let requests = Arc::clone(&inner.requests);
    TypeConfig::spawn(Arc::clone(&inner.proposer).run(raft.clone(), clock, requests));
    TypeConfig::spawn(Arc::clone(&inner.reads).run(raft.clone(), Arc::clone(&inner.peers), inner.destination.clone()));
    keep_house(inner, written);
    TypeConfig::spawn(inner.retention.clone().run());
    forward_requests(inner);
    track_leader(inner, role.clone(), destination);

    stop_on_damage(inner);
    watch_disk(inner);
    scan(inner, audit);

    if let Some(listening) = listening {
        serve_peers(inner, listening);
    }
    become_ready(inner);
    if options.checks_contact {
        monitor_health(inner, transferred_term.subscribe());
    }
    settle_succession(inner, role, transferred_term);
}

fn settle_succession(inner: &Inner, role: Role, transferred_term: watch::Sender<u64>) {
    let succession = Succession {
        raft: inner.raft.clone(),
        role,
        peers: Arc::clone(&inner.peers),
        disk: Arc::clone(&inner.disk),
        lease: Arc::clone(&inner.lease),
        health: Arc::clone(&inner.health),
        transferred_term,
    };
    TypeConfig::spawn(succession.run());
}

fn monitor_health(inner: &Inner, transferred_term: watch::Receiver<u64>) {
    let monitor = Monitor {
        raft: inner.raft.clone(),
        peers: Arc::clone(&inner.peers),
        reads: Arc::clone(&inner.reads),
        applied: Arc::clone(&inner.applied),
        health: Arc::clone(&inner.health),
    };
    TypeConfig::spawn(monitor.run());

    let progress = ProgressWatch {
        raft: inner.raft.clone(),
        peers: Arc::clone(&inner.peers),
        applied: Arc::clone(&inner.applied),
        requests: Arc::clone(&inner.requests),
        transferred_term,
        health: Arc::clone(&inner.health),
    };
    TypeConfig::spawn(progress.run());

    if let Some(threads) = &*inner.threads.lock() {
        let watching =
            watch_threads(threads.control(), threads.api(), Arc::clone(&inner.health), inner.options.disk_stalled);
        let stopper = inner.stopper.clone();
        drop(threads.watchdog().spawn(async move { stopper.stop(watching.await) }));
    }
}

/// Starts the tasks that raise the feature level (the version of commands and formats in use), finish abandoned
/// membership changes, and carry out new membership changes.
fn change_membership(inner: &Inner, levels: Arc<Levels>) {
    let membership = Arc::clone(&inner.membership);
    let proposer = Arc::clone(&inner.proposer);
    let leadership = inner.leadership.clone();
    TypeConfig::spawn(async move { levels.keep_raised(membership, proposer, leadership).await });

    let membership = Arc::clone(&inner.membership);
    let leadership = inner.leadership.clone();
    TypeConfig::spawn(async move { membership.finish_abandoned(leadership).await });

    let membership = Arc::clone(&inner.membership);
    let proposer = Arc::clone(&inner.proposer);
    let handler: Handler = Arc::new(move |body| {
        let membership = Arc::clone(&membership);
        let proposer = Arc::clone(&proposer);
        Box::pin(async move { admin::serve(&membership, &proposer, body).await })
    });
    inner.services.register(ADMIN_SERVICE, handler);
}

fn keep_house(inner: &Inner, written: Arc<Written>) {
    let housekeeping = Housekeeping {
        applied: Arc::clone(&inner.applied),
        clock: Arc::clone(&inner.clock),
        proposer: Arc::clone(&inner.proposer),
        leadership: inner.leadership.clone(),
        space: inner.disk.space.clone(),
        window: inner.options.history_window,
        budget_bytes: inner.options.history_budget_bytes,
        written,
    };
    TypeConfig::spawn(housekeeping.run());
}

fn forward_requests(inner: &Inner) {
    let forwarder = RequestForwarder {
        id: inner.options.id.0,
        requests: Arc::clone(&inner.requests),
        proposer: Arc::clone(&inner.proposer),
        peers: Arc::clone(&inner.peers),
        clock: Arc::clone(&inner.clock),
        health: Arc::clone(&inner.health),
        destination: inner.destination.clone(),
        leadership: inner.leadership.clone(),
    };
    TypeConfig::spawn(forwarder.run());
}

/// Tracks the current leader, and stops the replica when openraft stops.
fn track_leader(inner: &Inner, role: Role, destination: watch::Sender<Destination>) {
    let tracking = destination::track(
        inner.options.id.0,
        inner.raft.clone(),
        role,
        Arc::clone(&inner.peers),
        inner.leadership.clone(),
        destination,
        Arc::clone(&inner.snapshots),
    );
    stop_after(inner, tracking);
}

fn watch_disk(inner: &Inner) {
    let timing = inner.options.timing;
    let watch = DiskWatch {
        disk: Arc::clone(&inner.disk),
        log: Arc::clone(&inner.log),
        raft: inner.raft.clone(),
        peers: Arc::clone(&inner.peers),
        lease: Arc::clone(&inner.lease),
        health: Arc::clone(&inner.health),
        slow: Duration::from_millis(timing.heartbeat_ms),
        election: Duration::from_millis(timing.election_max_ms),
        stalled: inner.options.disk_stalled,
    };
    stop_after(inner, watch.run());
}

/// Stops the replica when `task` ends, for the reason that the task returns.
fn stop_after(inner: &Inner, task: impl Future<Output = StopReason> + Send + 'static) {
    let stopper = inner.stopper.clone();
    TypeConfig::spawn(async move { stopper.stop(task.await) });
}

/// Stops the replica, and openraft, when the storage finds damage.
fn stop_on_damage(inner: &Inner) {
    let raft = inner.raft.clone();
    let stopper = inner.stopper.clone();
    let snapshots = Arc::clone(&inner.snapshots);
    let log = Arc::clone(&inner.log);
    TypeConfig::spawn(async move {
        if let Some(reason) = wait_for_damage(&*snapshots, &*log, &stopper).await {
            stopper.stop(reason);
            // Unless openraft stops too, peers would still get answers from the damaged state, and rely on the damaged
            // log.
            if let Err(error) = raft.shutdown().await {
                tracing::error!(%error, "cannot stop Raft after finding damaged data");
            }
        }
    });
}

/// Waits until the storage finds damage in the state or the log, and describes it; `None` when the replica stops for
/// another reason.
async fn wait_for_damage(snapshots: &dyn SnapshotHome, log: &dyn LogEngine, stopper: &Stopper) -> Option<StopReason> {
    loop {
        if let Some(what) = snapshots.damage() {
            return Some(StopReason::StateDamaged(what));
        }
        if let Some(what) = log.damage() {
            return Some(StopReason::LogDamaged(what));
        }
        if stopper.reason().is_some() {
            return None;
        }
        TypeConfig::sleep(until_next_check(DAMAGE_CHECK)).await;
    }
}

fn scan(inner: &Inner, audit: Arc<Audit>) {
    let scan = Scan {
        applied: Arc::clone(&inner.applied),
        audit,
        snapshots: Arc::clone(&inner.snapshots),
        log: Arc::clone(&inner.log),
        pace: inner.options.scan,
        last: Arc::clone(&inner.scanned),
        read: Arc::clone(&inner.scanned_bytes),
    };
    TypeConfig::spawn(scan.run());
}

/// Starts the tasks that accept connections from peers, ping the peers, and start an election if the connection to the
/// leader ends and the leader is gone.
fn serve_peers(inner: &Inner, listening: Listening) {
    let Listening { listener, tls, apart, reset } = listening;
    let guard = Arc::new(LogGuard {
        raft: inner.raft.clone(),
        peers: Arc::clone(&inner.peers),
        lease: Arc::clone(&inner.lease),
        applied: Arc::clone(&inner.applied),
        log: Arc::clone(&inner.log),
        stopper: inner.stopper.clone(),
        snapshots: Arc::clone(&inner.snapshots),
        is_reverted: false.into(),
    });
    inner.lease.abstain();
    TypeConfig::spawn(Arc::clone(&guard).check_at_start());

    TypeConfig::spawn(campaign_on_reset(
        inner.raft.clone(),
        Arc::clone(&inner.peers),
        Arc::clone(&inner.lease),
        Arc::clone(&inner.disk),
        reset,
    ));

    let pinger = Pinger {
        id: inner.options.id.0,
        peers: Arc::clone(&inner.peers),
        applied: Arc::clone(&inner.applied),
        snapshots: Arc::clone(&inner.snapshots),
        alarms: Arc::clone(&inner.alarms),
        raft: inner.raft.clone(),
        removal: Arc::clone(&inner.removal),
        guard: Arc::clone(&guard),
        health: Arc::clone(&inner.health),
    };
    TypeConfig::spawn(pinger.run());

    let space = inner.disk.space.clone();
    let health = Arc::clone(&inner.health);
    TypeConfig::spawn(step_aside_while_full(inner.raft.clone(), Arc::clone(&inner.peers), space, health));

    let id = inner.options.id;
    let cluster = inner.options.cluster.clone();
    let epoch = inner.options.epoch;
    let service = Service {
        admission: Admission { id, cluster, epoch },
        raft: inner.raft.clone(),
        peers: Arc::clone(&inner.peers),
        proposer: Arc::clone(&inner.proposer),
        waiters: Arc::clone(&inner.waiters),
        services: Arc::clone(&inner.services),
        health: Arc::clone(&inner.health),
        guard,
        applied: Arc::clone(&inner.applied),
        hub: Arc::clone(&inner.hub),
        is_routine: inner.options.is_routine,
        clock: Arc::clone(&inner.clock),
        lease: Arc::clone(&inner.lease),
        disk: Arc::clone(&inner.disk),
        about: Arc::clone(&inner.about),
        feature_level: inner.options.feature_level,
        snapshots: Arc::clone(&inner.snapshots),
        leadership: inner.leadership.clone(),
    };

    TypeConfig::spawn(async move {
        if let Err(error) = rpc::listen(listener, tls, Arc::new(service), apart).await {
            tracing::error!(%error, "the peer service has stopped");
        }
    });
}

/// Makes the first linearizable read, after which the replica is ready.
fn become_ready(inner: &Inner) {
    let reads = Arc::clone(&inner.reads);
    TypeConfig::spawn(
        async move { while reads.linearize(Duration::from_secs(60)).await == Err(ReadError::NoLeader) {} },
    );
}
