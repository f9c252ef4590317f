//! `quilt-raft`: replicates the state with Raft.
//!
//! The only crate that uses openraft. Its interface is [`Replica`]: exactly-once writes and linearizable reads on every
//! replica, watches that neither lose nor repeat a change, and *fenced* writes for the leader, which take effect only
//! if that replica still leads. The crate does not know HTTP, kinds or the meaning of values, and leaves storage to
//! `quilt-storage`.
//!
//! # Reading order
//!
//! Each folder is a layer, and imports only the layers below it:
//!
//! | layer | job |
//! | --- | --- |
//! | `cluster_runners` | runs the controllers and the scheduler of each cluster |
//! | `replica` | the handle [`Replica`]; opens a replica and starts its tasks |
//! | `rpc` | sends and answers the calls between replicas |
//! | `repair` | finds lost or damaged data, repairs it, and restores backups |
//! | `health` | watches whether the replica can serve |
//! | `leader` | changes the membership, and does the leader's other duties |
//! | `request` | takes writes, reads and calls of services to the leader |
//! | `election` | decides when an election starts |
//! | `transport` | the connections to peers, and what is known about each peer |
//! | `apply` | applies committed entries, and answers the requests that wait for them |
//! | `state` | reads and watches of the applied state |
//! | `disk` | the log, snapshots, and measurements of the disk |
//! | `base` | errors, openraft's types, and the real or simulated host |
//!
//! Begin with `replica/mod.rs`. Then follow a write through `request` and `apply`, and a read or a watch through
//! `request/read.rs` and `state`. `election` and `leader` come next; the other layers can be read when they are needed.
//!
//! The deterministic simulation compiles a copy of these sources with `cfg(simulated)`. To test its own checks, it
//! plants bugs in the copy by replacing text. The simulation's build names any planted bug whose text no longer
//! matches.
#![forbid(unsafe_code)]

mod apply;
mod base;
#[cfg(not(simulated))]
mod cluster_runners;
mod disk;
mod election;
mod health;
mod leader;
mod repair;
mod replica;
mod request;
mod rpc;
mod state;
mod transport;

pub use base::error::{
    AdminError, AskError, OpenError, OverBudget, ProposeError, ReadError, SilentVoter, StopReason, UnsafeChange,
    WatchError,
};
#[cfg(not(simulated))]
pub use base::host::build_api_runtime;
pub use base::host::until_next_check;
pub use base::leader_id::LeaderId;
pub use base::settings::Timing;
pub use base::stopwatch::{Stage, StageGuard, Stopwatch};
pub use base::trace_id::TraceId;
#[cfg(not(simulated))]
pub use cluster_runners::cluster_memory::{CacheSize, ClusterMemory};
#[cfg(not(simulated))]
pub use cluster_runners::{
    Audit, AuditStep, Changes, ClusterRunner, ClusterRunners, NotRunning, RunRequests, RunnerError, RunnerInbox, Turn,
};
pub use disk::in_memory_snapshot::{InMemorySnapshot, Rows};
pub use disk::parts::Parts;
pub use disk::snapshot::{SnapshotFailed, SnapshotHome, SnapshotSink, SnapshotSource, WantedFile};
pub use disk::space::{DISK_RESERVE, DISK_RESERVE_BYTES, DiskShortage, Room, disk_reserve};
pub use election::leadership::Leadership;
pub use election::loading::{Loading, LoadingGuard};
pub use leader::feature_level::{LevelHold, refusal as feature_level_refusal};
pub use quilt_state::feature::{Feature, SUPPORTED as FEATURE_LEVEL_SUPPORTED};
pub use quilt_state::limits::{TXN_BYTES_MAX, TXN_COMPARES_MAX, TXN_OPS_MAX, VALUE_BYTES_MAX};
pub use repair::rebuild::Repaired;
pub use repair::recovery::{EpochName, Findings, NewEpoch, NoEpochName, RecoveryError, examine, replay, restore};
pub use repair::scan::{ScanPace, Scanned};
pub use replica::admin::Admin;
#[cfg(not(simulated))]
pub use replica::shares::runner_pools::CONTROLLER_THREADS;
pub use replica::status::{FeatureLevels, Floor, History, Load, Member, Role, Status};
#[cfg(not(simulated))]
pub use replica::together::Proposals;
pub use replica::{Decision, DeletedRange, Options, Replica};
pub use request::contact::Contact;
pub use request::service::Handler;
pub use state::history::WINDOW_MIN as HISTORY_WINDOW_MIN;
pub use state::hub::{Batch, EventStream};
pub use state::meter::{Meter, Reservation};
pub use state::view::{Consistency, HistoryRows, Limit, Page, View};
#[cfg(not(simulated))]
pub use transport::sockets::relay::RelayStream;
pub use transport::{Listener, PeerIdentity, TransportOptions};
#[cfg(not(simulated))]
pub use transport::{Probe, peer_name, reachable, replica_of};

/// The pools that this crate opens. A pool is a limited resource of a replica that the tenants share.
pub const POOLS: &[quilt_shares::PoolSpec] = &[
    apply::queue_pools::OPEN_WRITES,
    apply::queue_pools::SENT_WRITES,
    apply::queue_pools::BACKGROUND_WRITES,
    apply::queue_pools::OPEN_READS,
    #[cfg(not(simulated))]
    CONTROLLER_THREADS,
    #[cfg(not(simulated))]
    replica::shares::runner_pools::CLUSTER_CHECKS,
    #[cfg(not(simulated))]
    replica::shares::runner_pools::PRELOAD_STEPS,
    #[cfg(not(simulated))]
    replica::shares::runner_pools::RESYNC_STEPS,
];

/// For the simulation only: the modelled host and network, and access to what this crate stores.
#[cfg(simulated)]
pub mod model {
    pub use crate::apply::storage_suite::run_storage_suite;
    pub use crate::base::host::modelled::{Host, HostInstant, World, now_ns, sleep, watch, yield_now};
    pub use crate::base::inspect::{membership, proposed_membership, stamp_ms, vote};
    pub use crate::transport::{LinkLimits, Net, Weather};
}
