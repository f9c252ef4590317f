//! A planted bug: the brake notices no outage, because it counts no node and always hears one.

use super::{Counts, SEEDS, Simulation, outage};
use crate::brake::EXCLUDED;
use crate::world::World;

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
    // In some worlds another rule is broken first.
    let (seed, detail) = (0..4 * SEEDS).find_map(run).unwrap_or_else(|| panic!("{NAME} survived"));
    println!("caught    {:<14} {NAME:<50} by seed {seed}: {detail}", "product");
}
