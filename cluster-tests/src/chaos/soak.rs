//! [`Soak`]: a long chaos run, in which one control plane gets phases of the chosen scenarios in random order.
//!
//! A *phase* is a set of faults that are in force together. A run is *void* if it proves nothing.

use std::time::Duration;

use quilt_test_support::Rng;

use super::scenario::{Phase, Scenario, Work};
use crate::cluster::Cluster;
use crate::fault::{Cause, Void};
use crate::oracle::Promise::{G6, G7, G11, G13, G15, G16, G17};

/// At most one fault in this many may have no effect.
const FAULTS_PER_VOID_MIN: usize = 5;

/// The scenario that stands for a soak.
pub const SOAK: Scenario = Scenario {
    name: "soak",
    shows: "One control plane survives random faults, one after the other.",
    work: Work::All,
    phases: &[],
    promises: &[G6, G7, G11, G13, G15, G16, G17],
    arguments: &[],
    replicas: None,
};

#[derive(Debug)]
pub struct Soak {
    /// The duration of the soak. No phase begins after it.
    pub lasts: Duration,
    phases: Vec<&'static Phase>,
}

impl Soak {
    /// Collects the phases that a soak can draw from the `chosen` scenarios. Returns `None` if there are none.
    ///
    /// It leaves out the scenarios that need further server arguments or the previous build of quiltd. It also leaves
    /// out the phases that have no fault, that outlast every timeout, or after which an operator has to recover a lost
    /// quorum.
    #[must_use]
    pub fn of(chosen: &[&'static Scenario], lasts: Duration) -> Option<Self> {
        let plain = chosen.iter().filter(|scenario| scenario.arguments.is_empty() && !scenario.needs_previous());
        let phases: Vec<&Phase> = plain
            .flat_map(|scenario| scenario.phases)
            .filter(|phase| !phase.faults.is_empty() && !phase.starts_epoch() && !phase.is_lasting())
            .collect();
        (!phases.is_empty()).then_some(Self { lasts, phases })
    }

    /// Draws the next phase. Phases that add a replica are left out once the harness runs short of loopback addresses.
    /// A replica's address follows from its id, and ids are never reused.
    pub(super) fn next(&self, cluster: &Cluster, rng: &mut Rng) -> &'static Phase {
        let fits =
            |phase: &&&Phase| cluster.has_numbers_left() || !phase.faults.iter().any(|fault| fault.may_replace());
        let fitting: Vec<&'static Phase> = self.phases.iter().filter(fits).copied().collect();
        let all: &[&'static Phase] = if fitting.is_empty() { &self.phases } else { &fitting };
        let &phase: &&'static Phase = rng.one(all);
        phase
    }
}

/// Returns a reason for a void soak if it had no faults, or if too many of its `faults` proved nothing.
pub(super) fn doubts(faults: usize, voids: &[Void]) -> Vec<Void> {
    match (faults, voids.first()) {
        (0, _) => vec![Cause::NoEffect.explain("no fault was begun")],
        (_, Some(first)) if voids.len() * FAULTS_PER_VOID_MIN > faults => {
            vec![first.cause.explain(format!("{} of {faults} faults proved nothing, as: {first}", voids.len()))]
        }
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::scenario::SCENARIOS;
    use crate::fault::Fault;

    /// A soak uses all scenarios without a special set-up, and is void if over a fifth of its faults had no effect.
    #[test]
    fn a_soak_uses_all_faults() {
        let all: Vec<&Scenario> = SCENARIOS.iter().collect();
        let soak = Soak::of(&all, Duration::ZERO).expect("there are phases");
        assert!(soak.phases.len() >= 50, "{}", soak.phases.len());
        assert!(!soak.phases.iter().any(|phase| phase.faults.contains(&Fault::Absence)));

        assert!(Soak::of(&[&SCENARIOS[0]], Duration::ZERO).is_none(), "calm has none");

        assert!(doubts(10, &[Cause::NoEffect.explain("x")]).is_empty());
        assert_eq!(doubts(10, &vec![Cause::NoEffect.explain("x"); 3]).len(), 1);
        assert_eq!(doubts(0, &[]).len(), 1);
    }
}
