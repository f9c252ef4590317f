//! `./scripts/test --nightly`: the checks that take too long for every change, or need new seeds or the internet.

use std::hash::{BuildHasher, RandomState};

use anyhow::{Result, ensure};
use clap::ValueEnum;

use crate::workspace::Workspace;
use crate::{advisories, runner, upgrade};

/// A part of the nightly checks. `.github/workflows/night.yml` has a job for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Part {
    /// Known vulnerabilities of dependencies.
    Advisories,
    /// All that --all runs.
    Gate,
    /// Plain cargo test, where the tests of a program share a process.
    Cargo,
    /// The README's commands as three kinds of new users.
    Newcomer,
    /// The rolling upgrade from the last release.
    Upgrade,
    /// The variants of tests that take too long for --all, with further fixed seeds.
    Long,
    /// The simulation with new seeds.
    Simulation,
    /// Every scenario of fault injection with a new seed, also those that run replicas of the last release.
    Chaos,
    /// Two hours of creating and deleting objects, in which the replicas' use of memory, disk and CPU must level off.
    Churn,
    /// The fuzzers, and the property tests with a new seed.
    Fuzz,
    /// The CPU instructions, wake-ups, messages, syncs and bytes of the benchmark, compared with the recorded counts.
    Counts,
    /// The packages, on hosts with systemd.
    Packages,
    /// The packages for arm64, in an emulated machine.
    Arm64,
}

const SIMULATED_WORLDS: u64 = 300;

/// Runs the given parts, or all parts if none is given. A failure does not stop the later parts.
pub(crate) fn run(workspace: &Workspace, parts: &[Part]) -> Result<()> {
    let parts = if parts.is_empty() { Part::value_variants() } else { parts };

    let mut lines = String::new();
    let mut failed = 0;
    for part in parts {
        eprintln!("══ {}", part.name());
        let result = part.run(workspace);
        failed += usize::from(result.is_err());
        let result = result.map_or_else(|error| format!("FAILED: {error:#}"), |()| "ok".to_owned());
        lines += &format!("{:12}{result}\n", part.name());
    }

    eprintln!("\n{lines}{} passed, {failed} failed", parts.len() - failed);
    ensure!(failed == 0, "to repeat a part, run ./scripts/test --nightly PART");
    Ok(())
}

impl Part {
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    fn run(self, workspace: &Workspace) -> Result<()> {
        // Run each task in a new `cargo xtask` process. Some tasks call `exec`, which would end this run, and a build
        // may replace the executable of the running xtask.
        let run_task = |arguments: &[&str]| runner::check(workspace.cargo().arg("xtask").args(arguments));
        let seed = RandomState::new().hash_one(()) % 1_000_000_000;

        match self {
            Self::Advisories => advisories::run(workspace),
            Self::Gate => run_task(&["ci", "--strict", "--all"]),
            Self::Cargo => runner::check(workspace.cargo().args(["test", "--locked", "--no-fail-fast"])),
            Self::Newcomer => run_task(&["newcomer"]),
            Self::Upgrade => run_task(&["upgrade"]),
            Self::Long => run_task(&["ci", "--strict", "--long"]),
            Self::Simulation => {
                run_task(&["chaos", "--simulate", &format!("--seeds={seed}..{}", seed + SIMULATED_WORLDS)])
            }
            Self::Chaos => {
                let previous = upgrade::ensure_release(workspace, upgrade::RELEASED)?;
                run_task(&[
                    "chaos",
                    "--rate=80",
                    &format!("--seed={seed}"),
                    &format!("--previous={}", previous.display()),
                ])
            }
            Self::Churn => run_task(&["bench", "churn"]),
            Self::Fuzz => run_task(&["fuzz"]),
            Self::Counts => run_task(&["bench", "upstream", "--counts=cluster-tests/counts.json"]),
            Self::Packages => run_task(&["dist", "--pgo", "--test"]),
            Self::Arm64 => run_task(&["dist", "--arch=arm64", "--test"]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_workflow_and_the_help_have_every_part() {
        let names: Vec<String> = Part::value_variants().iter().map(|part| part.name()).collect();
        for text in [include_str!("../../../.github/workflows/night.yml"), include_str!("../../test")] {
            assert!(text.contains(&names.join(", ")), "{names:?} are not in:\n{text}");
        }
    }
}
