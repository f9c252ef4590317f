//! `cargo xtask`: development tasks, with a module for each.
//!
//! `ci` runs the checks, both on a developer's machine and in CI, and changes no files. `fix` changes files to satisfy
//! the formatters and lints. Some checks are also tasks of their own.
//!
//! Read `workspace` first, which all tasks use. Then read `ci`, and follow a test through `catalogue` (which tests
//! exist), `suites` (which are selected), `needs` (which can run here), `runner` and `supervisor`. The other modules
//! are independent tasks, or install programs for them.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "this is a command-line program")]

mod advisories;
mod bench;
mod browser;
mod catalogue;
mod chaos;
mod ci;
mod citations;
mod clients;
mod compare;
mod conda;
mod conformance;
mod debian;
mod dev;
mod dist;
mod edges;
mod features;
mod fuzz;
mod javascript;
#[cfg(feature = "kinds")]
mod kindgen;
mod kinds;
mod kubectl;
mod licences;
mod manual;
mod needs;
mod newcomer;
mod nightly;
mod nodes;
mod plain_runner;
mod rocksdb;
mod runner;
mod suites;
mod supervisor;
mod tidy;
mod timing;
mod upgrade;
mod vm;
mod workspace;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};
use quilt_build::target::Target;
#[cfg(test)]
use quilt_features as _;

use crate::workspace::Workspace;

/// Development tasks.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run checks and tests, as ./scripts/test does. Changes no files.
    Ci(ci::Args),
    /// Fix formatting and simple lints.
    Fix,
    /// Check conventions: module docs, file sizes, banned words, lint settings, links and citations.
    Tidy,
    /// Check which crates depend on each other, and on which external crates.
    Edges,
    /// Check licences and duplicate versions of external crates against deny.toml.
    Licences,
    /// Check external crates for known vulnerabilities. Needs the internet.
    Advisories,
    /// Check the web console and its tests: third-party files, formatting, lints and types.
    Javascript,
    /// Build quiltd and run `quiltd dev` with the given arguments.
    Dev(dev::Args),
    /// Build a static quiltd, and make a tarball, a Debian package and a container image of it.
    Dist(dist::Args),
    /// Build quiltd with the release profile and run a benchmark.
    #[command(subcommand)]
    Bench(bench::Bench),
    /// Build quiltd and inject faults while clients use it.
    Chaos(chaos::Args),
    /// Send the same requests to kube-apiserver and to quiltd, and print where the answers differ.
    Compare(compare::Args),
    /// Run Kubernetes' conformance suite, or quiltd's own tests of the behaviours added after Kubernetes 1.20.
    Conformance(conformance::Args),
    /// Run the tests of nodes in virtual machines with cgroup v2, systemd and containerd 2.
    Vm(vm::Args),
    /// Run the fuzz targets, and the property tests with a new seed.
    Fuzz(fuzz::Args),
    /// Test a rolling upgrade from an earlier release.
    Upgrade(upgrade::Args),
    /// Run the README's commands as new users, from a source archive and with an empty cache. Needs root.
    Newcomer(newcomer::Args),
    /// Compile RocksDB into the cache, and print the variables that make cargo use it outside this clone.
    Rocksdb,
    /// Find or download a kubectl for the tests, and print its path.
    Kubectl,
    /// Install clients in Python and JavaScript in the cache, for the tests, and print their directory.
    Clients,
    /// Install containerd, kubelet and the other programs of test hosts in the cache, and print their directory.
    Nodes,
    /// Install Chromium and the npm packages for the tests of the web console, and print the directory of Chromium.
    Browser,
    /// Run a test program and record its time.
    #[command(hide = true)]
    RunTest(supervisor::Args),
    /// Generate files that are checked in.
    #[command(subcommand)]
    Gen(Gen),
}

#[derive(Debug, Subcommand)]
enum Gen {
    /// The table of Kubernetes kinds in quilt-objects.
    Kinds(kinds::Args),
}

fn main() -> ExitCode {
    match run(Cli::parse().command) {
        Ok(code) => code,
        Err(error) => {
            for cause in error.chain() {
                eprintln!("{cause}");
            }
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> Result<ExitCode> {
    let done = match command {
        Command::RunTest(args) => return supervisor::run_test(&args),
        Command::Ci(args) => ci::run(&Workspace::load()?, &args),
        Command::Fix => runner::fix(&Workspace::load()?),
        Command::Tidy => tidy::check(&Workspace::load()?),
        Command::Edges => edges::check(&Workspace::load()?),
        Command::Licences => licences::check(&Workspace::load()?),
        Command::Advisories => advisories::run(&Workspace::load()?),
        Command::Javascript => javascript::check(&Workspace::load()?),
        Command::Dev(args) => dev::run(&Workspace::load()?, &args),
        Command::Dist(args) => dist::run(&Workspace::load()?, &args),
        Command::Bench(bench) => bench::run(&Workspace::load()?, &bench),
        Command::Chaos(args) => chaos::run(&Workspace::load()?, &args),
        Command::Compare(args) => compare::run(&Workspace::load()?, &args),
        Command::Conformance(args) => conformance::run(&args),
        Command::Vm(args) => vm::run(&Workspace::load()?, &args),
        Command::Fuzz(args) => fuzz::run(&Workspace::load()?, &args),
        Command::Upgrade(args) => upgrade::run(&Workspace::load()?, &args),
        Command::Newcomer(args) => newcomer::run(&Workspace::load()?, &args),
        Command::Rocksdb => {
            for (name, value) in rocksdb::ensure_compiled(&Workspace::load()?, Target::NATIVE)? {
                println!("export {name}={}", value.display());
            }
            Ok(())
        }
        Command::Kubectl => {
            println!("{}", kubectl::ensure()?.display());
            Ok(())
        }
        Command::Clients => {
            println!("{}", clients::ensure(&Workspace::load()?)?.display());
            Ok(())
        }
        Command::Nodes => {
            println!("{}", nodes::ensure()?.display());
            Ok(())
        }
        Command::Browser => {
            println!("{}", browser::ensure(&Workspace::load()?)?.display());
            Ok(())
        }
        Command::Gen(Gen::Kinds(args)) => kinds::run(&Workspace::load()?, &args),
    };

    done.map(|()| ExitCode::SUCCESS)
}
