//! `cargo xtask fuzz`: runs the targets of `cluster-tests/fuzz` under libFuzzer, then the property tests with a new
//! random seed.

use std::collections::BTreeSet;
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use quilt_build::cache;

use crate::rocksdb;
use crate::workspace::Workspace;

/// The name that selects the property tests, as if they were a fuzz target.
const PROPERTIES: &str = "properties";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The time for fuzzing, which is divided among the targets.
    #[arg(long, default_value_t = 10)]
    minutes: usize,
    /// Run one target on this input only.
    #[arg(long, value_name = "FILE", requires = "targets")]
    replay: Option<PathBuf>,
    /// Names of targets, or `properties` for the property tests. Without any, all run.
    targets: Vec<String>,
}

pub(crate) fn run(workspace: &Workspace, args: &Args) -> Result<()> {
    let program = build(workspace)?;
    let dir = cache::dir()?.join("fuzz");
    let known = write_seeds(&program, &dir)?;

    for name in args.targets.iter().filter(|name| *name != PROPERTIES) {
        ensure!(known.contains(name), "there is no target {name}: choose from {}, {PROPERTIES}", known.join(", "));
    }

    let is_chosen = |name: &str| args.targets.is_empty() || args.targets.iter().any(|target| target == name);
    let chosen: Vec<&String> = known.iter().filter(|name| is_chosen(name)).collect();

    let mut failed = Vec::new();
    for name in &chosen {
        let mut fuzzer = Command::new(&program);
        fuzzer.env("QUILTD_FUZZ_TARGET", name).arg("-timeout=30");
        let has_passed = match &args.replay {
            Some(input) => fuzzer.arg(input).status().context("cannot run the fuzzer")?.success(),
            None => fuzz(fuzzer, name, &dir.join(name), args.minutes * 60 / chosen.len())?,
        };
        if !has_passed {
            failed.push(name.as_str());
        }
    }

    if is_chosen(PROPERTIES) && !test_properties(workspace)? {
        failed.push(PROPERTIES);
    }

    ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
    Ok(())
}

fn build(workspace: &Workspace) -> Result<PathBuf> {
    rocksdb::prepare(workspace)?;
    let mut cargo = workspace.cargo();
    cargo.args(["build", "--locked", "--workspace", "--example", "libfuzzer"]);
    cargo.args(["--features", "quilt-fuzz/libfuzzer"]);
    cargo.env("RUSTC_WORKSPACE_WRAPPER", workspace.workspace_root.join("cluster-tests/fuzz/instrument"));

    let status = cargo.status().context("cannot run cargo build")?;
    ensure!(status.success(), "the build failed; the compiler's message is above");
    Ok(workspace.locate_built("examples/libfuzzer"))
}

/// Adds the initial inputs (libFuzzer's seeds) to the corpus of each target, and returns the names of the targets.
fn write_seeds(program: &Path, dir: &Path) -> Result<Vec<String>> {
    let output = Command::new(program).env("QUILTD_FUZZ_DIR", dir).output().context("cannot run the fuzzer")?;
    ensure!(output.status.success(), "cannot write the seeds: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?.lines().map(str::to_owned).collect())
}

/// Runs a fuzz target until its time is over or it finds a failing input. Returns whether it has found none.
fn fuzz(mut fuzzer: Command, name: &str, dir: &Path, seconds: usize) -> Result<bool> {
    let log = dir.join("log");
    fuzzer.args(["-max_len=4096", "-print_final_stats=1", &format!("-max_total_time={}", seconds.max(1))]);
    fuzzer.arg(format!("-artifact_prefix={}/", dir.display())).arg(dir.join("corpus"));
    let status = fuzzer.stderr(File::create(&log)?).status().context("cannot run the fuzzer")?;

    let text = String::from_utf8_lossy(&std::fs::read(&log)?).into_owned();
    let after = |label: &str| text.lines().rev().find_map(|line| Some(line.split_once(label)?.1.trim())).unwrap_or("?");
    println!("{name:16}{:>10} executions", after("number_of_executed_units:"));

    if !status.success() {
        println!("  FAILED, see {}", log.display());
        println!("  to repeat it: ./scripts/fuzz {name} --replay {}", after("Test unit written to"));
    }
    Ok(status.success())
}

/// Runs all property tests of the workspace with a random seed. Returns whether they have passed.
fn test_properties(workspace: &Workspace) -> Result<bool> {
    let mut names = BTreeSet::new();
    for file in workspace.files()?.iter().filter(|file| file.ends_with(".rs")) {
        let source = std::fs::read_to_string(workspace.workspace_root.join(file))?;
        names.extend(find_properties(&source).map(str::to_owned));
    }

    let seed = RandomState::new().hash_one(());
    println!("{} property tests; to repeat one: PROPTEST_RNG_SEED={seed} ./scripts/test NAME", names.len());

    let mut tests = workspace.cargo();
    tests.args(["xtask", "ci"]).args(names).env("PROPTEST_RNG_SEED", seed.to_string());
    Ok(tests.status().context("cannot run the tests")?.success())
}

/// Returns the names of the property tests in a source file, which are the only tests with parameters.
fn find_properties(source: &str) -> impl Iterator<Item = &str> {
    source.split("#[test]\n").skip(1).filter_map(|test| {
        let (name, parameters) = test.split_once("fn ")?.1.split_once('(')?;
        (!parameters.starts_with(')')).then_some(name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tests_with_parameters_are_properties() {
        let source = "fn a(b: u8) {}\n#[test]\nfn plain() {}\nproptest! {\n#[test]\nfn sorted(\nlist in any()) {} }";
        assert_eq!(find_properties(source).collect::<Vec<_>>(), ["sorted"]);
    }
}
