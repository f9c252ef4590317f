//! Checks that the crate `quilt-features` gives every dependency the features that it has in the whole workspace.
//!
//! Cargo builds a dependency again for each set of features. The tests of all crates depend on `quilt-features`, so
//! there is only one set.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use crate::workspace::Workspace;

pub(crate) const CRATE: &str = "quilt-features";

/// The argument of cargo that adds [`CRATE`] to a build without tests, which would otherwise not include it.
pub(crate) const PACKAGE: &str = "--package=quilt-features";

/// Optional features that `./scripts/test --all` checks and tests too.
pub(crate) const OPTIONAL: &str = "--features=xtask/kinds";

/// Crates that need not depend on [`CRATE`]: they have no tests of their own, or no dependencies. `quilt-build` is
/// exempt because through it the features would reach all build scripts.
const WITHOUT: [&str; 5] = [CRATE, "quilt-build", "base2histogram", "cluster-tests-shim", "quilt-raft-simulated"];

pub(crate) fn check(workspace: &Workspace) -> Result<Vec<String>> {
    let all = list_features(workspace, &["--workspace", OPTIONAL])?;
    let unified = list_features(workspace, &[PACKAGE])?;

    let differs =
        |line| format!("scripts/features/Cargo.toml must name what the other crates do, and differs in {line}");
    let mut errors: Vec<String> = all.symmetric_difference(&unified).map(differs).collect();

    for member in workspace.members().filter(|member| !WITHOUT.contains(&member.name.as_str())) {
        if !member.dependencies.iter().any(|dependency| dependency.name == CRATE) {
            errors.push(format!("{} lacks {CRATE} in its [dev-dependencies]", member.name));
        }
    }

    Ok(errors)
}

/// Returns a line for each external crate of a build, with its features.
fn list_features(workspace: &Workspace, selection: &[&str]) -> Result<BTreeSet<String>> {
    let mut cargo = workspace.cargo();
    let output = cargo.args(["tree", "--locked", "--prefix=none", "--format={p} [{f}]"]).args(selection).output()?;
    ensure!(output.status.success(), "cargo tree failed: {}", String::from_utf8_lossy(&output.stderr));

    let text = String::from_utf8(output.stdout)?;
    // Our own crates have their path in parentheses.
    let external = text.lines().filter(|line| !line.is_empty() && !line.contains(" (/"));
    Ok(external.map(|line| line.trim_end_matches(" (*)").to_owned()).collect())
}
