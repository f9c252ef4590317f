//! Runs the mutants (planted bugs) except those that the simulation in `cluster-tests/simulation` runs itself. A mutant
//! that no test catches shows that the tests are too weak to find a bug of that kind.
//!
//! There are two groups. Mutants of the oracle, which is the checker of histories (records of clients' requests and
//! watches), are tried here on histories that are correct by construction. Mutants of the crates in `CRATES` are in the
//! unit tests of those crates, which this module runs with cargo.

use std::fmt;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};

use crate::oracle::{self, OracleBug, model};

/// The number of histories that each mutant of the oracle is tried on.
const SEEDS: u64 = 40;
/// The number of requests in each history.
const REQUESTS: u64 = 150;

/// The crates whose unit tests have modules named `mutants`.
pub const CRATES: &[&str] = &["quilt-api", "quilt-controllers", "quilt-scheduler"];

/// The result of trying one mutant of the oracle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trial {
    pub name: &'static str,
    /// The seed that caught the mutant, and how.
    pub caught: Option<(u64, String)>,
}

impl fmt::Display for Trial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, caught } = self;
        match caught {
            Some((seed, by)) => write!(f, "caught    {:<14} {name:<50} by seed {seed}: {by}", "oracle"),
            None => write!(f, "SURVIVED  {:<14} {name:<50} seeds 0..{SEEDS}", "oracle"),
        }
    }
}

/// Tries all mutants of the oracle.
#[must_use]
pub fn oracle() -> Vec<Trial> {
    vec![
        rejects_a_correct_history("an unknown write assumed absent", OracleBug::UnknownIsAbsent),
        rejects_a_correct_history("a watch used to end a request that has no answer", OracleBug::WatchEndsRequests),
    ]
}

/// Looks for a correct history that an oracle with this bug rejects and the real oracle accepts.
fn rejects_a_correct_history(name: &'static str, bug: OracleBug) -> Trial {
    let caught = (0..SEEDS).find_map(|seed| {
        let history = model::run(seed, REQUESTS).history;
        let verdict = oracle::check_with(bug, &history);
        let check = verdict.found.keys().next()?;
        if !oracle::check(&history).passed() {
            return None;
        }

        Some((seed, format!("{check} rejects a correct history")))
    });

    Trial { name, caught }
}

/// Runs the crates' mutants and passes each line that reports one to `report`. Returns whether all were caught.
pub fn crates(mut report: impl FnMut(&str)) -> Result<bool> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    command.args(["test", "--quiet", "--locked", "--lib"]);
    for name in CRATES {
        command.args(["--package", name]);
    }
    command.args(["mutants::", "--", "--nocapture", "--test-threads=1"]);
    command.current_dir(std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("..")).stderr(Stdio::inherit());
    let output = command.output().context("cargo cannot be run, which runs the crates' tests")?;

    let mut count = 0;
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        // The dots of the test runner may be on the same line.
        if let Some(begin) = line.find("caught    ") {
            report(&line[begin..]);
            count += 1;
        }
    }

    Ok(output.status.success() && count >= CRATES.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_mutant_of_the_oracle_is_caught() {
        for trial in oracle() {
            assert!(trial.caught.is_some(), "{trial}");
        }
    }
}
