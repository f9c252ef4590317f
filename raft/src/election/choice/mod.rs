//! Decides who should lead. The functions here are pure: they see only what the voters report about their disks, their
//! links and their progress. [`crate::leader::succession`] carries out what [`decide`] returns.
//!
//! **Why leadership comes to rest.** Each [`Reason`] compares one property that a voter has whoever leads, and a graver
//! reason overrules the lesser ones. So each handover goes to a strictly better voter, and none leads back. An
//! [`Obstacle`] shows only while a replica leads, so a replica that has stepped down says so, and then counts as unfit.

#[cfg(test)]
mod tests;

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeSet;
use std::time::Duration;

use crate::disk::space::Room;

/// How many entries the next leader may lack. A replica stores this many in far less time than an election takes.
const LAG_ENTRIES_MAX: u64 = 1_024;
/// Disks whose syncs take at most this long are equally good.
const FAST_SYNC: Duration = Duration::from_millis(15);

/// What is known about a voter.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Voter {
    pub(crate) id: u64,
    /// Whether the voter has answered a ping recently.
    pub(crate) has_reported: bool,
    /// The number of voters that it reaches, itself included; 0 if they are no majority, `None` if that is not known.
    pub(crate) linked_voters: Option<u32>,
    pub(crate) room: Room,
    pub(crate) disk_is_slow: bool,
    /// The duration of the slowest recent sync of its log.
    pub(crate) sync: Option<Duration>,
    /// Whether it still loads its indexes.
    pub(crate) is_loading: bool,
    /// Whether it has not served its clients for several seconds.
    pub(crate) is_out_of_service: bool,
    /// Whether it has stepped down lately, because of an [`Obstacle`].
    pub(crate) has_stepped_down: bool,
    /// Whether it answers the leader, and is not left behind. Known on the leader only.
    pub(crate) follows: bool,
    /// The number of entries of the leader's log that it lacks. Known on the leader only.
    pub(crate) lag_entries: u64,
}

impl Voter {
    fn is_cut_off(&self) -> bool {
        self.linked_voters == Some(0)
    }

    fn reaches_majority(&self) -> bool {
        self.linked_voters > Some(0)
    }

    fn has_good_disk(&self) -> bool {
        self.room == Room::Enough && !self.disk_is_slow
    }

    /// Whether the voter has its indexes, and nothing that would make it a bad leader.
    pub(crate) fn could_lead_at_once(&self) -> bool {
        let serves = !self.is_out_of_service && !self.is_cut_off() && !self.has_stepped_down;
        serves && self.has_good_disk() && !self.is_loading
    }

    /// Orders successors, the best one first.
    pub(crate) fn rank(&self) -> impl Ord + use<> {
        let service = (self.is_cut_off(), self.has_stepped_down, self.is_out_of_service);
        let fitness = (self.room, service, self.disk_is_slow, self.is_loading, Reverse(self.linked_voters));
        (fitness, self.sync.max(Some(FAST_SYNC)), self.lag_entries, self.id)
    }
}

/// All that a leader knows.
#[derive(Clone, Debug)]
pub(crate) struct Reports {
    pub(crate) own: Voter,
    pub(crate) others: Vec<Voter>,
    pub(crate) obstacle: Option<Obstacle>,
    /// Set while the leader's disk is slow: a voter whose syncs take at most this long is clearly faster.
    pub(crate) faster_sync: Option<Duration>,
    /// Whether any leader has handed over because of a slow disk lately.
    pub(crate) has_left_slow_disk: bool,
    /// The voters that had their indexes when this leader was elected. Empty if leadership was transferred to it.
    pub(crate) loaded_before: BTreeSet<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    Stay,
    HandOver {
        to: u64,
        reason: Reason,
    },
    /// End the leadership without naming a successor, who would need the very entries that may not get through.
    StepDown(Obstacle),
}

/// Why a leader hands over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Reason {
    #[error("this replica and a majority of the voters cannot connect to each other")]
    CutOff,
    #[error("the disk is nearly full")]
    LittleRoom,
    #[error("the disk is slow")]
    SlowDisk,
    #[error("this replica is still loading its indexes")]
    Loading,
    #[error("this replica and other voters cannot connect to each other")]
    FewerLinks,
}

/// Why a leader steps down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error("its entries do not reach a majority; check the MTU and the bandwidth of its links")]
    Replication,
    #[error("it does not apply committed entries; check its disk")]
    Apply,
    #[error("a majority waits long for its answers; check its links")]
    Reads,
}

/// Decides whether a leader goes on leading.
pub(crate) fn decide(reports: &Reports) -> Decision {
    let Reports { own, others, .. } = reports;

    // Once all voters that could serve have failed as leaders, another round would gain nothing.
    let is_worth_trying = |voter: &Voter| voter.reaches_majority() && !(own.has_stepped_down && voter.has_stepped_down);
    if let Some(obstacle) = reports.obstacle
        && others.iter().any(is_worth_trying)
    {
        return Decision::StepDown(obstacle);
    }

    let able = others.iter().filter(|voter| voter.follows && voter.reaches_majority());
    let better = able.filter_map(|voter| Some((voter, find_reason(reports, voter)?)));
    match better.min_by_key(|(voter, _)| voter.rank()) {
        Some((voter, reason)) => Decision::HandOver { to: voter.id, reason },
        None => Decision::Stay,
    }
}

/// Returns the gravest reason to prefer `voter` to the leader, unless a graver one speaks against that voter.
fn find_reason(reports: &Reports, voter: &Voter) -> Option<Reason> {
    let own = &reports.own;
    let comparisons = [
        (Reason::CutOff, voter.is_cut_off().cmp(&own.is_cut_off())),
        (Reason::LittleRoom, voter.room.cmp(&own.room)),
        (Reason::SlowDisk, voter.disk_is_slow.cmp(&own.disk_is_slow)),
        (Reason::Loading, voter.is_loading.cmp(&own.is_loading)),
        (Reason::FewerLinks, own.linked_voters.cmp(&voter.linked_voters)),
    ];

    for (reason, comparison) in comparisons {
        match comparison {
            Ordering::Less if is_worth_an_election(reports, voter, reason) => return Some(reason),
            Ordering::Less | Ordering::Equal => {}
            Ordering::Greater => return None,
        }
    }

    None
}

/// Whether the gain for which `reason` stands is worth a handover to `voter`.
fn is_worth_an_election(reports: &Reports, voter: &Voter, reason: Reason) -> bool {
    let is_ready = !voter.has_stepped_down && voter.lag_entries <= LAG_ENTRIES_MAX;
    // If the leader does not serve either, the voter may be out of service only because of that.
    let serves = !voter.is_out_of_service || reports.own.is_out_of_service;

    match reason {
        Reason::CutOff => true,
        Reason::LittleRoom => is_ready && serves && voter.room == Room::Enough,
        Reason::SlowDisk => {
            let is_faster = voter.sync.is_some_and(|sync| Some(sync) <= reports.faster_sync);
            is_ready && serves && is_faster && !reports.has_left_slow_disk
        }
        Reason::Loading => is_ready && voter.could_lead_at_once() && reports.loaded_before.contains(&voter.id),
        Reason::FewerLinks => is_ready && voter.has_good_disk(),
    }
}

/// Whether a replica lets the other voters start an election first, because one of them would be a better leader.
pub(crate) fn campaigns_last(own: &Voter, others: &[Voter]) -> bool {
    let list_flaws = |voter: &Voter| (voter.is_cut_off(), voter.has_stepped_down, voter.room, voter.disk_is_slow);
    others.iter().any(|voter| voter.has_reported && list_flaws(voter) < list_flaws(own))
}
