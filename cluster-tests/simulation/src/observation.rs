//! [`Observation`] is one thing that happened in a simulated control plane. Disks, clients and watchers report
//! observations, and the invariants check them.
//!
//! A watch's *position* is the revision up to which it has delivered all events. The *floor* is the oldest revision
//! that a compaction of history leaves.

use bytes::Bytes;
use quilt_proto::Event;
use quilt_proto::state::ChangeKind;
use quilt_storage::{Bounds, LogRecord};

/// The change of one key at one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Changed {
    pub(crate) key: Bytes,
    /// `None` when it was deleted.
    pub(crate) value: Option<Bytes>,
    /// When the key expires, in cluster time (the clock that leaders stamp on log entries); 0 = never.
    pub(crate) expires_ms: u64,
    pub(crate) kind: ChangeKind,
    /// Revision of the replaced version; 0 = none.
    pub(crate) previous: u64,
    /// The last revision of its transaction.
    pub(crate) txn_end: u64,
}

/// The state after an apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mark {
    /// Index of the last applied entry.
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) revision: u64,
    pub(crate) cluster_ms: u64,
    /// Hash of all live rows.
    pub(crate) hash: (u64, u64),
}

/// How a client's transaction ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The first and the last revision.
    Applied(u64, u64),
    Rejected,
    NotApplied,
    /// The outcome is unknown, or the replica is gone.
    Unknown,
}

impl Outcome {
    /// Encodes the outcome as numbers, for the hash of everything that happened in the run.
    pub(crate) const fn numbers(&self) -> (u64, u64, u64) {
        match self {
            Self::Applied(first, last) => (1, *first, *last),
            Self::Rejected => (2, 0, 0),
            Self::NotApplied => (3, 0, 0),
            Self::Unknown => (4, 0, 0),
        }
    }
}

/// One write of a client's transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Write {
    pub(crate) key: Bytes,
    /// A unique value; `None` for a delete.
    pub(crate) value: Option<Bytes>,
    /// The revision that the key must be at; 0 = absent; `None` = any.
    pub(crate) expected: Option<u64>,
}

#[derive(Clone, Debug)]
pub(crate) enum Observation<'a> {
    /// A replica starts from what its disk holds.
    Booted {
        replica: u64,
        /// The stored vote: its term, its candidate, and whether that candidate leads.
        vote: Option<(u64, u64, bool)>,
        bounds: Bounds,
        /// Index and term of its entries.
        log: &'a [(u64, u64)],
        mark: Option<Mark>,
    },
    /// A replica saves a vote.
    Voted {
        replica: u64,
        term: u64,
        candidate: u64,
        /// Whether the candidate leads.
        leads: bool,
    },
    /// A vote has become durable, so the replica may now send it.
    Promised { replica: u64, term: u64, candidate: u64 },
    /// A replica appends to its log.
    Appended {
        replica: u64,
        /// Index and term of the previous entry.
        before: Option<(u64, u64)>,
        records: &'a [LogRecord],
    },
    /// A replica removes the end of its log.
    Truncated {
        replica: u64,
        /// The last index that stays.
        after: Option<u64>,
    },
    /// A replica removes the beginning of its log.
    Purged {
        replica: u64,
        /// The last index that is removed.
        upto: u64,
        /// The last index of the newest snapshot.
        covered: Option<u64>,
    },
    /// Entries became durable on a replica.
    Synced {
        replica: u64,
        /// Index and term of the last durable entry.
        last: Option<(u64, u64)>,
    },
    /// A replica has applied entries, which led to this state.
    Applied {
        replica: u64,
        mark: Mark,
        /// The changes with their revisions.
        changes: &'a [(u64, Changed)],
        /// The voters: one set, or two during a change of membership.
        voters: &'a [Vec<u64>],
    },
    /// A replica has replaced its state by a snapshot.
    Installed { replica: u64, mark: Mark },
    /// A client sends a transaction.
    Requested { request: u64, writes: &'a [Write] },
    /// A client has its answer.
    Answered { request: u64, outcome: Outcome },
    /// A linearizable read begins.
    ReadBegan { read: u64 },
    /// A read is answered.
    ReadEnded {
        /// `None` for a stale read.
        read: Option<u64>,
        replica: u64,
        /// The revision of the state that was read.
        revision: u64,
        /// The keys with their values in the latest state, which hides expired keys.
        found: &'a [(Bytes, Option<Bytes>)],
        /// The keys with their values at `revision`, which includes expired keys that are not deleted yet.
        written: &'a [(Bytes, Option<Bytes>)],
    },
    /// A watch delivers events.
    Delivered {
        prefix: &'a [u8],
        replica: u64,
        /// The position before the delivery.
        from: u64,
        events: &'a [std::sync::Arc<Event>],
        /// Everything up to here is delivered.
        upto: u64,
    },
    /// A watch reports its position without events.
    Idle {
        prefix: &'a [u8],
        replica: u64,
        /// The position after the last delivery.
        from: u64,
        upto: u64,
    },
    /// An operator compacts history.
    Compacting { floor: u64 },
    /// A watch was refused because its history is compacted.
    Refused {
        replica: u64,
        /// The requested position.
        from: u64,
        floor: u64,
    },
}
