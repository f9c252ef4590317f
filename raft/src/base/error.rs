//! The public errors of this crate, one enum for each kind of call. The API crates map them to HTTP statuses.

use std::time::Duration;

use quilt_proto::{ReplicaId, Revision};
use quilt_shares::allowance::Exceeded;
use quilt_state::Unsupported;

/// Why [`crate::Replica::propose`] cannot return the outcome of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The transaction was not applied and never will be. This is proven, not assumed.
    #[error("the transaction was not applied and never will be")]
    NotApplied,
    /// The transaction may have been applied, or may still be: the caller must not claim either.
    #[error("it is unknown whether the transaction was applied")]
    Unknown,
    /// A queue is full; the transaction was not sent.
    #[error("overloaded: limit {limit} is reached")]
    Overloaded { limit: &'static str },
    /// The leader's [`crate::Meter`], which checks writes against their tenant's budget, has refused the transaction:
    /// it was not applied and never will be.
    #[error("{0}")]
    OverBudget(Box<OverBudget>),
    /// The request has exceeded its own resource limit, or its tenant has exceeded its share of the replica's
    /// resources; the transaction was not sent.
    #[error(transparent)]
    Exceeded(#[from] Exceeded),
    /// The transaction itself is invalid.
    #[error("invalid transaction: {0}")]
    Invalid(String),
    /// Only from [`crate::Replica::propose_local`]: this replica no longer leads in the term that the caller named, and
    /// the transaction was not applied.
    #[error("no longer the leader")]
    NotLeader,
    /// The replica is shutting down or has failed.
    #[error("the replica has stopped")]
    Stopped,
}

/// A write that the budget of its tenant has no room for.
#[derive(Clone, Debug, Default, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct OverBudget {
    /// Names the limit, the usage, and who can raise the limit.
    pub message: String,
    /// Set if a later attempt can succeed.
    pub retry_after_secs: Option<u32>,
}

/// Why a read failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// No leader confirmed the read within its deadline.
    #[error("no leader could be reached")]
    NoLeader,
    /// This replica has [stepped aside](crate::Contact::Aside).
    #[error("this replica has stepped aside, because its disk is full: use another replica")]
    Aside,
    /// The read would exceed the limit with this name.
    #[error("overloaded: limit {limit} is reached")]
    Overloaded { limit: &'static str },
    /// The request that reads has exceeded its own resource limit, or its tenant has exceeded its share of the
    /// replica's resources.
    #[error(transparent)]
    Exceeded(#[from] Exceeded),
    /// History at the requested revision has been compacted.
    #[error("history before revision {floor} has been compacted")]
    Compacted {
        /// The oldest revision that can be read.
        floor: Revision,
    },
    /// The requested revision has not been reached on this replica.
    #[error("the newest revision on this replica is {current}")]
    Ahead { current: Revision },
    /// The cluster was deleted.
    #[error("the cluster was deleted")]
    Dropped,
    /// The state could not be read.
    #[error("cannot read the state: {0}")]
    Storage(String),
    /// The replica is shutting down or has failed.
    #[error("the replica has stopped")]
    Stopped,
}

/// Why a watch ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// The history that the watch still needed has been compacted.
    #[error("history before revision {floor} has been compacted")]
    Compacted {
        /// The oldest revision that a watch can start from.
        floor: Revision,
    },
    /// The cluster was deleted.
    #[error("the cluster was deleted")]
    Dropped,
    /// The replica is shutting down or has failed.
    #[error("the replica has stopped")]
    Stopped,
    #[error("cannot read history: {0}")]
    Storage(String),
}

impl From<ReadError> for WatchError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Compacted { floor } => Self::Compacted { floor },
            ReadError::Dropped => Self::Dropped,
            ReadError::Stopped => Self::Stopped,
            other => Self::Storage(other.to_string()),
        }
    }
}

/// Why a request to one of the services that run only on the leader has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AskError {
    /// No leader answered within the deadline.
    #[error("no leader could be reached")]
    NoLeader,
    /// The leader does not offer this service.
    #[error("the leader offers no service '{0}'")]
    Unknown(String),
    /// The service refused or failed.
    #[error("{0}")]
    Failed(String),
    /// The request or the answer is larger than a peer message may be.
    #[error("message of {bytes} bytes exceeds the limit of {limit} bytes")]
    TooLarge { bytes: usize, limit: usize },
    /// The replica is shutting down or has failed.
    #[error("the replica has stopped")]
    Stopped,
}

/// Why a change to the control plane itself was not made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdminError {
    /// Another replica leads, or there is no leader. The caller can ask the leader, or retry later.
    #[error("not the leader; the leader is {}", leader.map_or_else(|| "unknown".into(), |id| id.to_string()))]
    NotLeader {
        /// The current leader, if known.
        leader: Option<ReplicaId>,
    },
    /// There is no such replica.
    #[error("no replica {id}: the members are {}", join_ids(members))]
    UnknownMember { id: ReplicaId, members: Vec<ReplicaId> },
    /// The remaining voters would have no quorum.
    #[error("{0}")]
    Unsafe(UnsafeChange),
    /// The replica that is to take over the leadership has less room on its disk than the current leader. The caller
    /// can accept that and ask again.
    #[error("refused: {alarm}")]
    FullDisk {
        /// Describes the full disk and its consequences.
        alarm: String,
    },
    /// The change is not possible now.
    #[error("refused: {0}")]
    Refused(String),
    /// The change was started but did not finish in time; repeating it is safe.
    #[error("not finished in time: {0}")]
    Timeout(String),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The replica is shutting down or has failed.
    #[error("the replica has stopped")]
    Stopped,
}

/// A change of voters that would leave the control plane without a quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnsafeChange {
    /// The voter to remove or demote.
    pub id: ReplicaId,
    /// The number of voters that would remain.
    pub left: u64,
    /// The number of remaining voters that answer the leader.
    pub reachable: u64,
    /// The size of a majority of the remaining voters.
    pub needed: u64,
    /// The remaining voters that do not answer.
    pub silent: Vec<SilentVoter>,
}

/// A voter that does not answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SilentVoter {
    pub id: ReplicaId,
    /// Milliseconds since the last answer to this leader; `None` when there was none.
    pub silent_ms: Option<u64>,
}

impl std::fmt::Display for UnsafeChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { id, left, reachable, needed, silent } = self;
        write!(f, "without replica {id}, {reachable} of {left} voters would be reachable, and {needed} are needed")?;

        for SilentVoter { id, silent_ms } in silent {
            match silent_ms {
                Some(ms) => write!(f, "; replica {id} has not answered for {} s", ms / 1000)?,
                None => write!(f, "; replica {id} has not answered")?,
            }
        }

        Ok(())
    }
}

fn join_ids(members: &[ReplicaId]) -> String {
    members.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Why a replica cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The threads could not be started.
    #[error("cannot start the runtime: {0}")]
    Runtime(#[source] std::io::Error),
    /// The settings contradict each other.
    #[error("invalid settings: {0}")]
    Settings(String),
    #[error("storage: {0}")]
    Storage(String),
    /// The state has a feature level (a version of the replicated behaviour and data format) that this release does not
    /// support.
    #[error(transparent)]
    Unsupported(#[from] Unsupported),
    /// The state or the log is damaged, and no peer is known that could replace it.
    #[error(
        "the data is damaged: {reason}. No peer is known that could replace it: name the members, or restore a backup \
         (docs/operate/recovery.md)"
    )]
    NoState { reason: String },
    /// The data is damaged, and the state of a peer would replace writes that only this replica has.
    #[error(
        "the data is damaged: {reason}. It is not repaired, because it has acknowledged writes that the other replicas \
         lack: see 'A data directory was reverted' in docs/operate/recovery.md"
    )]
    Conflict { reason: String },
    /// Keys or certificates cannot be used.
    #[error("peer certificates: {0}")]
    Tls(String),
    #[error("cannot listen for peers: {0}")]
    Listen(#[source] std::io::Error),
}

/// Why a replica has stopped.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopReason {
    /// [`crate::Replica::shutdown`] was called.
    #[error("shut down")]
    ShutDown,
    /// No write of the log has become durable for this long.
    #[error(
        "the disk with the log has stalled: nothing has become durable for {} s; check the disk and its host",
        .0.as_secs()
    )]
    DiskStalled(Duration),
    /// The thread that runs Raft has been blocked for this long.
    #[error("the Raft thread has stalled: it has not run for {0:?}; check the disk and its host")]
    ThreadStalled(Duration),
    #[error("the state is damaged: {0}")]
    StateDamaged(String),
    #[error("the log is damaged: {0}")]
    LogDamaged(String),
    #[error("cannot flush the state: {0}")]
    FlushFailed(String),
    /// openraft has failed, for example after a failed sync. It keeps only the text of the cause.
    #[error("{0}")]
    RaftFailed(String),
    /// openraft has stopped without reporting an error.
    #[error("Raft has stopped")]
    RaftStopped,
}
