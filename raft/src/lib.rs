//! `quilt-raft`: replicates the state with Raft.
//!
//! The only crate that uses openraft. Its interface is [`Replica`]: exactly-once writes and linearizable reads on every
//! replica, watches that neither lose nor repeat a change, and fenced writes for the leader. It does not know HTTP,
//! kinds or the meaning of values, and leaves storage to `quilt-storage`.
#![forbid(unsafe_code)]

// The interface for the layers above, and the types they see.
mod error;
mod replica;
mod settings;
mod status;
mod stopwatch;
mod trace_id;

// Write: a request on its way to the leader, into the log, and back with its outcome.
mod clock;
mod destination;
mod meter;
mod outcome_waiters;
mod proposer;
mod queue_pools;
mod request_forwarder;
mod requests;
mod state_machine;
mod stopper;

// Read and watch: the applied state, linearizable reads, and the events of every change.
mod applied;
mod hub;
mod read;
mod recent;
mod view;

// Health: whether reads and writes make progress.
mod contact;
mod progress;
mod watchdog;

// Lead: elections, and everything that only the leader does.
mod admin;
#[cfg(not(simulated))]
mod cluster_memory;
#[cfg(not(simulated))]
mod cluster_runners;
mod election;
mod feature_level;
mod history;
mod housekeeping;
mod leader_request;
mod leadership;
mod membership;
mod reach;
mod role;
mod service;
mod while_leading;

// Repair: lost or damaged data, removed replicas, wrong clocks, and restoring a backup.
mod hash_consensus;
mod log_guard;
mod rebuild;
mod recovery;
mod removal;
mod scan;
mod wall;

// Store: the log, snapshots, and the disk they are on.
mod codec;
mod disk;
mod in_memory_snapshot;
mod log_store;
mod retention;
mod snapshot;
mod space;
#[cfg(any(test, simulated))]
mod storage_suite;

// Used by all of them: other replicas, the host, and openraft's types.
mod host;
#[cfg(simulated)]
mod inspect;
mod latency;
mod transport;
mod types;

/// Messages between replicas, generated from `peer.proto`.
#[allow(
    unreachable_pub,
    clippy::all,
    clippy::pedantic,
    clippy::nursery,
    unused_qualifications,
    elided_lifetimes_in_paths
)]
pub(crate) mod peer {
    tonic::include_proto!("quilt.peer.v1");
}

pub use admin::Admin;
#[cfg(not(simulated))]
pub use cluster_memory::{CacheSize, ClusterMemory};
#[cfg(not(simulated))]
pub use cluster_runners::pools::CONTROLLER_THREADS;
#[cfg(not(simulated))]
pub use cluster_runners::{
    Audit, AuditStep, Changes, ClusterRunner, ClusterRunners, NotRunning, RunRequests, RunnerError, RunnerInbox, Turn,
};
pub use contact::Contact;
pub use error::{
    AdminError, AskError, OpenError, OverBudget, ProposeError, ReadError, SilentVoter, UnsafeChange, WatchError,
};
pub use feature_level::{LevelHold, refusal as feature_level_refusal};
pub use history::WINDOW_MIN as HISTORY_WINDOW_MIN;
pub use hub::{Batch, EventStream};
pub use in_memory_snapshot::{InMemorySnapshot, Rows};
pub use leadership::{LeaderId, Leadership};
pub use meter::{Meter, Reservation};
pub use quilt_state::feature::{Feature, SUPPORTED as FEATURE_LEVEL_SUPPORTED};
pub use quilt_state::limits::{TXN_BYTES_MAX, TXN_COMPARES_MAX, TXN_OPS_MAX, VALUE_BYTES_MAX};
pub use rebuild::Repaired;
pub use recovery::{EpochName, Findings, NewEpoch, NoEpochName, RecoveryError, examine, replay, restore};
pub use replica::{Decision, DeletedRange, Options, Parts, Replica};
pub use scan::{ScanPace, Scanned};
pub use service::Handler;
pub use settings::Timing;
pub use snapshot::{SnapshotFailed, SnapshotHome, SnapshotSink, SnapshotSource, WantedFile};
pub use space::{DISK_RESERVE, DISK_RESERVE_BYTES, Room, disk_reserve};
pub use status::{FeatureLevels, Floor, History, Load, Member, Role, Status};
pub use stopwatch::{Stage, StageGuard, Stopwatch};
pub use trace_id::TraceId;
pub use transport::{Listener, PeerIdentity, TransportOptions};
#[cfg(not(simulated))]
pub use transport::{Probe, peer_name, reachable, replica_of};
pub use view::{Consistency, HistoryRows, Limit, Page, View};

/// The pools that this crate opens.
pub const POOLS: &[quilt_shares::PoolSpec] = &[
    queue_pools::OPEN_WRITES,
    queue_pools::SENT_WRITES,
    queue_pools::BACKGROUND_WRITES,
    queue_pools::OPEN_READS,
    #[cfg(not(simulated))]
    CONTROLLER_THREADS,
    #[cfg(not(simulated))]
    cluster_runners::pools::CLUSTER_CHECKS,
    #[cfg(not(simulated))]
    cluster_runners::pools::RESYNC_STEPS,
];

/// For the simulation only: the modelled host and network, and access to what this crate stores.
#[cfg(simulated)]
pub mod model {
    pub use crate::host::modelled::{Host, HostInstant, World, now_ns, sleep, watch, yield_now};
    pub use crate::inspect::{membership, proposed_membership, stamp_ms, vote};
    pub use crate::storage_suite::run_storage_suite;
    pub use crate::transport::{LinkLimits, Net, Weather};
}
