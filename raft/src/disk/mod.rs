//! The replica's storage: the Raft log, snapshots, and measurements of the disk that they are on.
//!
//! - [`parts`]: the three stores that a replica is opened with.
//! - [`log_store`]: openraft's log storage.
//! - [`snapshot`] and [`in_memory_snapshot`]: how snapshots are built, read and installed.
//! - [`pace`] and [`space`]: how long a sync of the log takes, and how much room the disk has.
//!
//! [`Disk`] collects the measurements. [`crate::health::disk_watch`] judges them: a leader with a slow disk transfers
//! leadership to a replica with a fast one (a *handover*), and a stalled disk stops the process ([decision
//! 28](../../../docs/decisions)). A slow disk never endangers data, because nothing counts as stored before it is
//! durable.

pub(crate) mod in_memory_snapshot;
pub(crate) mod log_store;
pub(crate) mod pace;
pub(crate) mod parts;
pub(crate) mod snapshot;
pub(crate) mod space;

use std::time::Duration;

use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;

pub(crate) use pace::{Pace, Speed};

use crate::base::latency::Latency;
use crate::base::settings::LEASE_MAX;
use crate::base::types::{TypeConfig, Vote};
use crate::disk::space::Space;

pub(crate) type Instant = openraft::alias::InstantOf<TypeConfig>;

/// After a leader has handed over because of its disk, no other leader does for this long, so there is at most one such
/// election a minute.
const ONE_HANDOVER_IN: Duration = Duration::from_secs(60);
/// A request to transfer leadership that is sent within this time after `begin_handover` counts as part of that
/// handover.
const HANDING_OVER: Duration = Duration::from_secs(2);
/// Once the candidate's vote is durable, an election needs up to three more syncs to disk, one after the other: the
/// voter stores its vote, and then the candidate and the voter each store who has won.
const ELECTION_SYNCS: u32 = 3;

/// What this replica knows about its disk and reports to its peers.
#[derive(Default)]
pub(crate) struct Disk {
    pub(crate) pace: Pace,
    pub(crate) space: Space,
    /// The time that a write to the log takes to become durable.
    pub(crate) latency: Latency,
    seen: Mutex<Observations>,
    /// The durable vote, which no crash can take back.
    vote: Mutex<Option<Vote>>,
}

#[derive(Default)]
struct Observations {
    speed: Speed,
    /// When a leader last handed over because of its disk, as far as this replica knows.
    handed_over: Option<Instant>,
    /// When this replica last began such a handover.
    handing_over: Option<Instant>,
    /// When the last heartbeat arrived from a leader that this replica follows.
    followed: Option<Instant>,
    /// When the write of a vote began that is not durable yet.
    voting_since: Option<Instant>,
    /// When the election in which this replica last voted should be over, if the other disks are as fast as this one.
    voting_until: Option<Instant>,
}

impl Disk {
    pub(crate) fn speed(&self) -> Speed {
        self.seen.lock().speed
    }

    /// Duration of a typical recent log sync, if there was one.
    pub(crate) fn sync(&self) -> Option<Duration> {
        self.speed().typical_sync
    }

    /// Whether this disk is slow while other voters' disks are not.
    pub(crate) fn is_slow(&self) -> bool {
        self.speed().is_slow
    }

    /// Records that a new vote is handed to the log. Until the new vote is durable, nothing may rely on it or on the
    /// previous vote.
    pub(crate) fn begin_vote(&self) {
        *self.vote.lock() = None;
        self.seen.lock().voting_since = Some(TypeConfig::now());
    }

    /// Records the durable vote.
    pub(crate) fn note_vote(&self, vote: Option<Vote>) {
        *self.vote.lock() = vote;

        let now = TypeConfig::now();
        let mut seen = self.seen.lock();
        if let Some(since) = seen.voting_since.take() {
            seen.voting_until = Some(now + ((now - since) * ELECTION_SYNCS).min(LEASE_MAX));
        }
    }

    /// Whether the election in which this replica has voted may still wait for disks. This replica then neither starts
    /// another election nor grants a pre-vote: where a sync outlasts the election timeout, each election would abort
    /// the previous one.
    pub(crate) fn is_voting(&self) -> bool {
        let seen = self.seen.lock();
        seen.voting_since.is_some() || seen.voting_until.is_some_and(|until| TypeConfig::now() < until)
    }

    pub(crate) fn holds_vote(&self, vote: &Vote) -> bool {
        self.vote.lock().as_ref() == Some(vote)
    }

    /// Whether a vote later than `vote` is durable, so that the leader elected by `vote` no longer leads.
    pub(crate) fn has_voted_beyond(&self, vote: &Vote) -> bool {
        self.vote.lock().as_ref().is_some_and(|durable| durable > vote)
    }

    /// Records a heartbeat from a leader that this replica follows.
    pub(crate) fn note_followed(&self) {
        self.seen.lock().followed = Some(TypeConfig::now());
    }

    /// Whether a heartbeat from a leader that this replica follows has arrived within the last `span`.
    pub(crate) fn followed_within(&self, span: Duration) -> bool {
        self.within(span, |seen| seen.followed)
    }

    /// Records that some leader hands over because its disk is slow.
    pub(crate) fn note_handover(&self) {
        self.seen.lock().handed_over = Some(TypeConfig::now());
    }

    /// Whether this replica is handing over leadership because of its disk.
    pub(crate) fn is_handing_over(&self) -> bool {
        self.within(HANDING_OVER, |seen| seen.handing_over)
    }

    /// Whether any leader has handed over because of its disk a short time ago.
    pub(crate) fn handed_over_lately(&self) -> bool {
        self.within(ONE_HANDOVER_IN, |seen| seen.handed_over)
    }

    fn within(&self, span: Duration, when: impl Fn(&Observations) -> Option<Instant>) -> bool {
        let now = TypeConfig::now();
        when(&self.seen.lock()).is_some_and(|at| now < at + span)
    }

    pub(crate) fn record(&self, speed: Speed) {
        self.seen.lock().speed = speed;
    }

    pub(crate) fn begin_handover(&self) {
        let now = Some(TypeConfig::now());
        let mut seen = self.seen.lock();
        seen.handed_over = now;
        seen.handing_over = now;
    }
}
