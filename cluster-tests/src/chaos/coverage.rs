//! Computes from the table of chaos scenarios which *promise* (a guarantee that quiltd documents) is tested under which
//! kind of fault, compares that with what is required, and generates the reference page of the scenarios.

use std::collections::BTreeMap;
use std::fmt::Write;

use super::scenario::{SCENARIOS, Scenario};
use crate::oracle::Promise::{self, G1, G2, G3, G4, G5, G6, G7, G10, G11, G13, G15, G16, G17, G19, G20, G21, G22, G23};

/// Maps each promise to the kinds of faults under which at least one scenario must test it. `docs/operate/chaos.md`
/// lists the promises by their numbers, such as G1.
pub const REQUIRED: &[(Promise, &[&str])] = &[
    (G1, ALL),
    (G2, &["pause", "clock", "cut", "membership", "kill"]),
    (G3, &["kill", "power cut", "disk", "rot"]),
    (G4, &["kill", "client links", "absence", "membership"]),
    (G5, &["kill", "restart", "client links"]),
    (G6, &["kill", "power cut", "client links", "clock"]),
    (G7, &["kill", "pause", "cut"]),
    (G10, &["upgrade"]),
    (G11, &["membership"]),
    (G13, &["rot", "peer links", "client links"]),
    (G15, &["clock"]),
    (G16, &["disk"]),
    (G17, &["cut", "pause"]),
    (G19, &["tenant"]),
    (G20, ALL),
    (G21, &["kill", "client links", "power cut", "peer links"]),
    (G22, ALL),
    (G23, ALL),
];

/// All kinds of faults.
///
/// Under `absence`, a follower is down until the others have purged the log that it needs. Under `cut`, messages
/// between replicas do not arrive. Under `rot`, bytes of files change. Under `tenant`, a tenant asks for a million
/// large Pods.
pub const ALL: &[&str] = &[
    "absence",
    "backups",
    "client links",
    "clock",
    "cut",
    "disk",
    "kill",
    "membership",
    "none",
    "pause",
    "peer links",
    "power cut",
    "restart",
    "rot",
    "tenant",
    "upgrade",
];

/// Returns how many scenarios test each promise under each kind of fault.
#[must_use]
pub fn cells() -> BTreeMap<(Promise, &'static str), u64> {
    let mut cells = BTreeMap::new();
    for scenario in SCENARIOS {
        for promise in scenario.judged() {
            for kind in scenario.kinds() {
                *cells.entry((promise, kind)).or_default() += 1;
            }
        }
    }
    cells
}

/// Returns a message for each required pair of promise and kind of fault that no scenario tests.
#[must_use]
pub fn missing() -> Vec<String> {
    let cells = cells();
    let required = REQUIRED.iter().flat_map(|(promise, kinds)| kinds.iter().map(move |kind| (*promise, *kind)));
    let absent = required.filter(|cell| !cells.contains_key(cell));
    absent.map(|(promise, kind)| format!("no scenario tests {promise} under {kind}")).collect()
}

/// Returns the reference page: all scenarios, and a table of what they cover.
#[must_use]
pub fn page() -> String {
    let mut page = String::from(
        "# Chaos scenarios\n\n\
         Generated from `cluster-tests/src/chaos/scenario.rs` by a test. How to run them: [chaos](../operate/chaos.md).\n\n\
         | scenario | what it shows | faults | promises besides G1 to G5, G20 to G23 |\n| --- | --- | --- | --- |\n",
    );

    for Scenario { name, shows, phases, promises, .. } in SCENARIOS {
        let phases = phases.iter().map(|phase| {
            let faults: Vec<String> = phase.faults.iter().map(ToString::to_string).collect();
            faults.join(" and ")
        });
        let phases: Vec<String> = phases.filter(|phase| !phase.is_empty()).collect();
        let promises: Vec<String> = promises.iter().map(ToString::to_string).collect();
        let _infallible = writeln!(page, "| {name} | {shows} | {} | {} |", phases.join("; then "), promises.join(", "));
    }

    page.push_str("\n## What they cover\n\nThe number of scenarios that test a promise under a fault.\n\n| |");
    for kind in ALL {
        let _infallible = write!(page, " {kind} |");
    }
    page.push_str("\n|---|");
    page.push_str(&"---|".repeat(ALL.len()));
    page.push('\n');

    let cells = cells();
    for (promise, _) in REQUIRED {
        let _infallible = write!(page, "| {promise} |");
        for kind in ALL {
            let count = cells.get(&(*promise, *kind)).map(ToString::to_string).unwrap_or_default();
            let _infallible = write!(page, " {count} |");
        }
        page.push('\n');
    }

    page
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// Every required promise is tested under every required fault, all kinds of faults are listed, and names are
    /// unique.
    #[test]
    fn no_cell_is_missing() {
        assert_eq!(missing(), Vec::<String>::new());

        let names: BTreeSet<&str> = SCENARIOS.iter().map(|scenario| scenario.name).collect();
        assert_eq!(names.len(), SCENARIOS.len());
        assert!(SCENARIOS.len() >= 30);

        for scenario in SCENARIOS {
            assert!(scenario.kinds().iter().all(|kind| ALL.contains(kind)), "{}", scenario.name);
        }
    }

    /// The reference page in the repository matches the table of scenarios.
    #[test]
    fn the_page_is_up_to_date() {
        quilt_test_support::page::check("docs/reference/chaos.md", &page());
    }
}
