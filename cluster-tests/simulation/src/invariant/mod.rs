//! The invariants of the simulation, one in each file. Each invariant is shown every event that is observed in a
//! simulated run, and keeps the state that it needs. `facts`, `history` and `logs` hold state that several invariants
//! share.

mod acknowledged;
mod bindings;
mod cluster_time;
mod committed_immutable;
mod committed_on_quorum;
mod covered;
mod election_safety;
mod exactly_once;
mod facts;
mod history;
mod leader_completeness;
mod log_matching;
mod logs;
mod monotone;
mod reads;
mod refusals;
mod state_hash;
mod state_machine_safety;
mod subnets;
mod tokens;
mod watches;
mod window;

pub(crate) use facts::Facts;

use crate::observation::Observation;

pub(crate) trait Invariant: Send {
    fn name(&self) -> &'static str;

    /// Checks one observation. An error says how it violates the invariant.
    fn observe(&mut self, observation: &Observation<'_>, facts: &Facts) -> Result<(), String>;

    /// Called once, after the last observation.
    fn close(&mut self) -> Result<(), String> {
        Ok(())
    }
}

/// Creates all invariants. The invariants of the Raft log come first, since a violation there also causes violations
/// elsewhere later.
pub(crate) fn all() -> Vec<Box<dyn Invariant>> {
    vec![
        Box::new(election_safety::ElectionSafety::default()),
        Box::new(log_matching::LogMatching::default()),
        Box::new(leader_completeness::LeaderCompleteness::default()),
        Box::new(committed_on_quorum::CommittedOnQuorum::default()),
        Box::new(committed_immutable::CommittedImmutable::default()),
        Box::new(monotone::Monotone::default()),
        Box::new(covered::Covered),
        Box::new(state_machine_safety::StateMachineSafety),
        Box::new(state_hash::OneHash::default()),
        Box::new(exactly_once::ExactlyOnce::default()),
        Box::new(acknowledged::Acknowledged::default()),
        Box::new(reads::LinearizableReads::default()),
        Box::new(refusals::Refusals::default()),
        Box::new(watches::Watches),
        Box::new(window::Window::default()),
        Box::new(cluster_time::ClusterTime::default()),
        Box::new(bindings::Bindings::default()),
        Box::new(tokens::Tokens::default()),
        Box::new(subnets::Subnets::default()),
    ]
}

#[must_use]
pub fn names() -> Vec<&'static str> {
    all().iter().map(|invariant| invariant.name()).collect()
}
