//! Mutation tests of the simulation. A *mutant* is a bug that is planted on purpose, with a seed whose simulated run
//! (its *world*) catches it. If a mutant survives, the simulation is too weak to find a bug of that kind.

use std::fmt;

use quilt_raft_simulated::switch_on;

use crate::bug::Bug;
use crate::campaign::{Verdict, run_one};
use crate::fault::Fault;
use crate::lasting::Lasting;
use crate::pace::Pace;
use crate::world::Options;

/// Where a bug is planted.
#[derive(Clone, Copy, Debug)]
enum Place {
    /// In `quilt-raft`, under the mutant's name.
    Raft,
    /// In the simulation's disk or clients.
    Simulation(Bug),
}

#[derive(Clone, Copy, Debug)]
pub struct Mutant {
    pub name: &'static str,
    /// Which part of the product could have such a bug.
    pub area: &'static str,
    place: Place,
    /// The seed that catches the bug, or the first of a few seeds to try.
    pub seed: u64,
    /// Virtual seconds under faults. A world with fewer requests and faults per second runs for a multiple of this.
    pub seconds: u64,
    pub pace: Pace,
    /// The only kind of fault in the world, for a bug that needs several such faults at the right time.
    pub only: Option<Fault>,
}

const fn raft(name: &'static str, area: &'static str, seed: u64) -> Mutant {
    Mutant { name, area, place: Place::Raft, seed, seconds: 60, pace: Pace::Busy, only: None }
}

const fn simulated(name: &'static str, area: &'static str, bug: Bug, seed: u64) -> Mutant {
    Mutant { name, area, place: Place::Simulation(bug), seed, seconds: 60, pace: Pace::Busy, only: None }
}

impl Mutant {
    const fn under(self, only: Fault) -> Self {
        Self { only: Some(only), ..self }
    }
}

pub const MUTANTS: &[Mutant] = &[
    simulated("ack before sync", "votes and log", Bug::AckBeforeSync, 1),
    simulated("vote not synced", "votes and log", Bug::VoteNotSynced, 1),
    simulated("vote written after a later append", "votes and log", Bug::VoteReordered, 2),
    simulated("retry of a failed sync", "votes and log", Bug::FailedSyncIgnored, 4),
    simulated("whole record taken for a torn tail", "votes and log", Bug::TailCutTooFar, 3),
    simulated("out-of-order completion in the log writer", "votes and log", Bug::CompletedOutOfOrder, 1),
    simulated("hole after a purge", "votes and log", Bug::PurgedTooFar, 1),
    simulated("purge past the durable applied index", "votes and log", Bug::PurgePastDurable, 1),
    simulated("applied index outside the batch", "apply", Bug::AppliedIndexApart, 1),
    simulated("half-installed snapshot kept after a crash", "apply", Bug::HalfInstalled, 39),
    simulated("dedupe table missing in the snapshot", "apply", Bug::SessionsNotInSnapshot, 2),
    simulated("entry skipped on a store error", "apply", Bug::WriteSkipped, 1),
    raft("lease read during a transfer", "reads", 1),
    raft("view within a transaction", "reads", 1),
    raft("refusal from a lagging replica", "reads", 13),
    raft("lease expired by a wall clock", "apply", 1),
    raft("history removed within its window", "watch", 1),
    raft("bookmark ahead of an undelivered event", "watch", 1),
    simulated("pod bound without comparing", "product", Bug::BindUnchecked, 3),
    simulated("token counted outside the transaction", "product", Bug::TokenUnchecked, 3),
    simulated("subnet taken without its key", "product", Bug::SubnetUnchecked, 4),
    raft("state ahead of its log without a snapshot", "consensus seam", 1).under(Fault::StateAheadOfLog),
    raft("leader that nobody can dial stays", "availability", 1).under(Fault::ChangeAddress),
    raft("failed dial of the data connection ignored", "availability", 1).under(Fault::Firewall),
    raft("joiner with a full disk promoted", "availability", 1).under(Fault::UnfitJoiner),
    raft("leader that cannot commit stays", "lasting faults", 1)
        .under(Fault::Lasting(Lasting::LeaderDropsLargePackets)),
    raft("ready whenever reads are confirmed", "lasting faults", 1).under(Fault::Lasting(Lasting::AllDropLargePackets)),
    raft("ready while the Raft thread hangs", "lasting faults", 1).under(Fault::Lasting(Lasting::ReadsHang)),
    raft("unready voter counted as a spare", "lasting faults", 1)
        .under(Fault::Lasting(Lasting::FollowerDropsLargePackets)),
    raft("late read index dropped", "lasting faults", 1).under(Fault::Lasting(Lasting::Delay)),
    raft("write resent while it is under way", "lasting faults", 1).under(Fault::Lasting(Lasting::LittleBandwidth)),
    raft("reverted replica votes", "lasting faults", 1).under(Fault::Lasting(Lasting::RevertedDirectory)),
    raft("commit on less than a quorum", "consensus seam", 1),
    simulated("membership missing in the snapshot", "consensus seam", Bug::MembershipNotInSnapshot, 9),
    raft("clock in apply", "apply", 1),
    raft("hash order in apply", "apply", 1),
    raft("id made in apply", "apply", 1),
    raft("request sent again with another id", "apply", 1),
    raft("outcome forgotten before it was answered", "apply", 1),
    raft("transaction applied after its expiry", "apply", 9),
    raft("late answer credited to a later append", "reads", 1).under(Fault::IsolateLeader),
    raft("lease read after a pause", "reads", 1),
    raft("follower read without waiting for the read index", "reads", 1),
    raft("events dropped for a slow reader", "watch", 1),
    raft("duplicate on resume", "watch", 1),
    raft("one transaction split in two deliveries", "watch", 1),
    raft("gap on the replica that installed a snapshot", "watch", 12),
];

/// The number of consecutive seeds that are tried for a mutant, since a change of the product changes what a seed does.
const SEEDS_MAX: u64 = 16;

/// One run of a mutant.
#[derive(Clone, Debug)]
pub struct Trial {
    pub mutant: Mutant,
    pub verdict: Verdict,
}

impl Trial {
    #[must_use]
    pub const fn is_caught(&self) -> bool {
        self.verdict.violation.is_some()
    }
}

impl fmt::Display for Trial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Mutant { name, area, .. } = self.mutant;
        let seed = self.verdict.seed;
        match &self.verdict.violation {
            Some(violation) => write!(f, "caught    {area:<14} {name:<50} by seed {seed}: {}", violation.invariant),
            None => write!(f, "SURVIVED  {area:<14} {name:<50} seed {seed}"),
        }
    }
}

/// Runs one mutant with its own seed, or another.
#[must_use]
pub fn try_one(mutant: Mutant, seed: Option<u64>) -> Trial {
    match mutant.place {
        Place::Raft => switch_on(Some(mutant.name)),
        Place::Simulation(bug) => Bug::plant(Some(bug)),
    }

    let options = Options { seconds: mutant.seconds, pace: Some(mutant.pace), only: mutant.only, trace: None };
    let verdict = run_one(seed.unwrap_or(mutant.seed), &options);

    switch_on(None);
    Bug::plant(None);
    Trial { mutant, verdict }
}

/// Runs mutants and calls `each` after every one. Returns whether all were caught.
pub fn run<'a>(mutants: impl IntoIterator<Item = &'a Mutant>, mut each: impl FnMut(&Trial)) -> bool {
    let mut all = true;
    for mutant in mutants {
        let mut trial = try_one(*mutant, None);
        for seed in mutant.seed + 1..mutant.seed + SEEDS_MAX {
            if !trial.is_caught() {
                trial = try_one(*mutant, Some(seed));
            }
        }
        each(&trial);
        all &= trial.is_caught();
    }
    all
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Every bug that can be planted into `quilt-raft` is listed here, and every entry here for `quilt-raft` has such a
    /// bug.
    #[test]
    fn every_mutant_of_raft_has_a_seed() {
        let planted: BTreeSet<_> = quilt_raft_simulated::MUTANTS.iter().map(|mutant| mutant.name).collect();
        let tried = MUTANTS.iter().filter(|mutant| matches!(mutant.place, Place::Raft)).map(|mutant| mutant.name);
        assert_eq!(tried.collect::<BTreeSet<_>>(), planted);
    }
}
