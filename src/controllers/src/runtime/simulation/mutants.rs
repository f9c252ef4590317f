//! Planted bugs, which the simulation of the controllers has to catch.

use super::invariants::GRACE_RULE;
use super::{Commit, Counts, SEEDS, Simulation, outage};
use crate::view::brake::EXCLUDED;
use crate::world::World;

/// The planted bug: Pods with a finalizer are deleted without their grace period.
#[test]
fn a_lost_grace_period_is_caught() {
    let hastily: Commit = |state, plan| {
        let is_applied = state.commit(plan);
        for write in &plan.writes {
            let written = state.cluster.get(write.key());
            if written.is_some_and(|object| object.deletion.is_some() && !object.finalizers.is_empty()) {
                state.change(write.key(), |object| object["metadata"]["deletionGracePeriodSeconds"] = 0.into());
            }
        }
        is_applied
    };

    let violation = (0..SEEDS).find_map(|seed| Simulation::new(seed, hastily, &mut Counts::default()).run().err());
    assert_eq!(violation.map(|violation| violation.rule), Some(GRACE_RULE));
}

/// The planted bug: the *brake*, which stops evictions when many nodes send no heartbeats, notices no outage of the
/// control plane. To cause that, the test labels all real nodes as excluded from the brake's counts, and lets a fake
/// node send heartbeats all the time.
#[test]
fn a_missing_brake_is_caught() {
    const NAME: &str = "evictions without a brake";
    let run = |seed| {
        let mut counts = Counts::default();
        let mut simulation = Simulation::new(seed, World::commit, &mut counts);
        simulation.phantom = Some("phantom");
        for (node, _) in simulation.state.all("", "nodes") {
            simulation.state.change(&node, |node| node["metadata"]["labels"][EXCLUDED] = "true".into());
        }
        simulation.run().err().filter(|violation| violation.rule == outage::RULE).map(|found| (seed, found.detail))
    };

    // Try more seeds than usual, because with some seeds another invariant is violated first.
    let (seed, detail) = (0..4 * SEEDS).find_map(run).unwrap_or_else(|| panic!("{NAME} survived"));
    println!("caught    {:<14} {NAME:<50} by seed {seed}: {detail}", "product");
}
