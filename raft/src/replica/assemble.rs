//! Opens a replica: repairs its data if necessary, connects its parts, and starts its tasks.

use std::fmt::Display;
use std::sync::Arc;

use quilt_state::{Machine, Store, feature};
use tokio::sync::mpsc;

use super::tasks::{self, Listening, Wiring};
use super::{Inner, Options};
use crate::apply::outcome_waiters::OutcomeWaiters;
use crate::apply::queue_pools::QueuePools;
use crate::apply::requests::Requests;
use crate::apply::retention::{OutgoingSnapshots, Retention};
use crate::apply::state_machine::{Listeners, Raft, StateMachine};
use crate::base::error::OpenError;
use crate::base::host::{Threads, watch};
use crate::base::settings;
use crate::disk::Disk;
use crate::disk::log_store::LogStore;
use crate::disk::parts::Parts;
use crate::election::leadership::Leadership;
use crate::election::{Delays, Lease};
use crate::leader::feature_level::Levels;
use crate::leader::membership::Membership;
use crate::repair::rebuild;
use crate::repair::stopper::Stopper;
use crate::request::contact::{Contact, Health};
use crate::request::destination::Destination;
use crate::request::proposer::Proposer;
use crate::request::read::ReadIndex;
use crate::request::service::Services;
use crate::rpc::Network;
use crate::state::applied::Applied;
use crate::state::clock::Clock;
use crate::state::history::Written;
use crate::state::hub::Hub;
use crate::transport::{self, Dialer, Peers, Tls, TransportOptions};

fn storage_error(error: impl Display) -> OpenError {
    OpenError::Storage(error.to_string())
}

pub(super) async fn assemble(
    options: Options,
    parts: Parts,
    transport: Option<TransportOptions>,
    threads: Threads,
) -> Result<Inner, OpenError> {
    let Parts { store, log, snapshots } = parts;
    let id = options.id.0;
    let control = threads.control();
    let config = settings::config(&options.cluster, options.timing)?;
    let (peers, listening) = connect(&options, transport, &threads)?;
    if let Some(conflict) = snapshots.read_conflict().map_err(storage_error)? {
        tracing::error!("{}", crate::repair::log_guard::describe_conflict(id, &conflict));
        peers.conflict.get_or_init(|| conflict);
    }

    // Repair a lost or damaged log or state before openraft opens them.
    let configured = options.peers.iter().map(|(id, address)| (id.0, address.clone())).collect();
    let repaired = rebuild::repair(id, &configured, &peers, &log, &snapshots, &store).await?;
    let machine: Machine<dyn Store> = Machine::open(Arc::clone(&store)).map_err(storage_error)?;
    feature::check(machine.feature_level(), options.feature_level)?;
    rebuild::cover(&machine, &*log, &snapshots).await.map_err(storage_error)?;

    // The applied state, and the parts that the state machine notifies when it has applied entries.
    let horizon = machine.horizon();
    let term = machine.position().unwrap_or_default().term;
    let clock = Arc::new(Clock::new(horizon.cluster_time_ms));
    let applied = Arc::new(Applied::new(Arc::clone(&store), horizon, term, machine.hash().halves()));
    let hub = Arc::new(Hub::new(Arc::clone(&applied), options.event_ring_bytes));
    let requests = Arc::new(Requests::new(applied.mark()));
    let waiters = Arc::new(OutcomeWaiters::default());
    let written = Arc::new(Written::default());
    let audit = Arc::clone(machine.audit());
    let listeners = Listeners {
        applied: Arc::clone(&applied),
        hub: Arc::clone(&hub),
        requests: Arc::clone(&requests),
        waiters: Arc::clone(&waiters),
        clock: Arc::clone(&clock),
        written: Arc::clone(&written),
    };
    let state_machine = StateMachine::new(machine, Arc::clone(&snapshots), listeners);

    // openraft, on top of the network, the log and the state machine.
    let disk = Arc::new(Disk::default());
    let outgoing = Arc::new(OutgoingSnapshots::default());
    let delays = Arc::new(Delays::new(options.timing));
    let lease = Arc::new(Lease::new(Arc::clone(&delays)).with_loading(options.loading.clone()));
    let network = Network {
        id,
        peers: Arc::clone(&peers),
        applied: Arc::clone(&applied),
        clock: Arc::clone(&clock),
        lease: Arc::clone(&lease),
        disk: Arc::clone(&disk),
        snapshots: Arc::clone(&snapshots),
        outgoing: Arc::clone(&outgoing),
        is_routine: options.is_routine,
    };
    let log_store = LogStore::new(Arc::clone(&log), Arc::clone(&disk));
    let raft: Raft = Raft::new(id, Arc::new(config), network, log_store, state_machine).await.map_err(storage_error)?;

    // The parts that send requests to the leader, or that are active while this replica leads.
    let leadership = watch::Sender::new(Leadership::Follower);
    let destination = watch::Sender::new(Destination::default());
    let health = Arc::new(Health::new(if options.checks_contact { Contact::Starting } else { Contact::Held }));
    let proposer = Arc::new(Proposer::new(leadership.subscribe(), disk.space.clone(), Arc::clone(&applied)));
    let reads = Arc::new(ReadIndex::new(id, Arc::clone(&applied)));
    let services = Services::new(id, leadership.subscribe(), destination.subscribe(), Arc::clone(&peers));
    let levels = Arc::new(Levels {
        id,
        supported: options.feature_level,
        hold: options.level_hold.clone(),
        applied: Arc::clone(&applied),
        peers: Arc::clone(&peers),
        control: control.clone(),
    });
    let transferred_term = watch::Sender::new(0);
    let membership = Membership::new(
        id,
        raft.clone(),
        Arc::clone(&peers),
        Arc::clone(&disk),
        Arc::clone(&levels),
        transferred_term.clone(),
    );
    let retention = Retention {
        raft: raft.clone(),
        log: Arc::clone(&log),
        store: Arc::clone(&store),
        snapshots: Arc::clone(&snapshots),
        keep_bytes: options.log_keep_bytes,
        space: disk.space.clone(),
        outgoing,
        clock: Arc::clone(&clock),
    };

    let pools = quilt_shares::Pools::default();
    let inner = Inner {
        queue_pools: QueuePools::open(&pools),
        #[cfg(not(simulated))]
        runner_pools: crate::replica::shares::runner_pools::RunnerPools::open(&pools),
        pools,
        raft,
        store,
        log,
        snapshots,
        applied,
        clock,
        stopper: Stopper::new(&requests, &hub, &reads),
        hub,
        requests,
        waiters,
        proposer,
        reads,
        services: Arc::new(services),
        peers,
        membership: Arc::new(membership),
        disk,
        lease,
        about: Arc::default(),
        scanned: Arc::default(),
        scanned_bytes: Arc::default(),
        repaired,
        alarms: Arc::default(),
        removal: Arc::default(),
        tls: listening.as_ref().map(|listening| Arc::clone(&listening.tls)),
        retention,
        leadership: leadership.subscribe(),
        destination: destination.subscribe(),
        contact: health.contact.subscribe(),
        health,
        threads: parking_lot::Mutex::new(Some(threads)),
        control,
        options,
    };

    let wiring = Wiring { leadership, destination, transferred_term, delays, levels, written, audit, listening };
    tasks::start(&inner, wiring);
    Ok(inner)
}

/// Prepares the outgoing connections to peers, and the listener for incoming ones. A replica without a transport has
/// neither.
fn connect(
    options: &Options,
    transport: Option<TransportOptions>,
    threads: &Threads,
) -> Result<(Arc<Peers>, Option<Listening>), OpenError> {
    let Some(TransportOptions { listener, identity }) = transport else { return Ok((Arc::default(), None)) };
    transport::make_ready(&listener).map_err(OpenError::Listen)?;
    let tls = Arc::new(Tls::new(options.id, identity)?);

    let apart = threads.apart();
    let (resets, reset) = mpsc::unbounded_channel();
    let dialer = Dialer {
        id: options.id,
        cluster: options.cluster.clone(),
        epoch: options.epoch,
        tls: Arc::clone(&tls),
        resets,
        apart: apart.clone(),
    };
    Ok((Arc::new(Peers::new(Some(dialer))), Some(Listening { listener, tls, apart, reset })))
}
