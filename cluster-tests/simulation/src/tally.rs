//! [`Tally`] counts what happened in a simulated run, so that time in which nothing happened is not mistaken for tested
//! time.

use std::fmt;
use std::ops::AddAssign;

use crate::observation::{Observation, Outcome};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Transactions acknowledged.
    pub applied: u64,
    /// Transactions answered as without effect.
    pub unapplied: u64,
    /// Transactions with an unknown outcome.
    pub unknown: u64,
    /// Reads answered.
    pub reads: u64,
    /// Events delivered to watches.
    pub events: u64,
    /// Injected faults of all kinds.
    pub faults: u64,
    /// Killed processes and power cuts, including those that belong to a fault.
    pub crashes: u64,
    /// Leaders elected.
    pub elections: u64,
    /// An operator's commands: transfers, snapshots, log truncations, compactions, membership changes.
    pub commands: u64,
    /// Snapshots installed.
    pub installs: u64,
}

impl Tally {
    pub(crate) fn observe(&mut self, observation: &Observation<'_>) {
        match observation {
            Observation::Answered { outcome: Outcome::Applied(..), .. } => self.applied += 1,
            Observation::Answered { outcome: Outcome::Rejected | Outcome::NotApplied, .. } => self.unapplied += 1,
            Observation::Answered { outcome: Outcome::Unknown, .. } => self.unknown += 1,
            Observation::ReadEnded { .. } => self.reads += 1,
            Observation::Delivered { events, .. } => self.events += events.len() as u64,
            Observation::Voted { replica, candidate, leads: true, .. } if replica == candidate => self.elections += 1,
            Observation::Installed { .. } => self.installs += 1,
            _ => {}
        }
    }
}

impl AddAssign for Tally {
    fn add_assign(&mut self, other: Self) {
        self.applied += other.applied;
        self.unapplied += other.unapplied;
        self.unknown += other.unknown;
        self.reads += other.reads;
        self.events += other.events;
        self.faults += other.faults;
        self.crashes += other.crashes;
        self.elections += other.elections;
        self.commands += other.commands;
        self.installs += other.installs;
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { applied, unapplied, unknown, reads, events, faults, crashes, elections, commands, installs } = self;
        write!(
            f,
            "{applied} written, {unapplied} not, {unknown} unknown, {reads} read, {events} events; {faults} faults, \
             {crashes} crashes, {elections} elections, {commands} commands, {installs} installs"
        )
    }
}
