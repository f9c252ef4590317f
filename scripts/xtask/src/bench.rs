//! `cargo xtask bench`: builds quiltd and the benchmark, finds the programs that quiltd is compared with, such as etcd,
//! and runs the benchmark.

use std::env::var_os;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use quilt_build::target::Target;

use crate::runner::check;
use crate::workspace::Workspace;
use crate::{compare, debian, nodes, rocksdb};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Bench {
    /// Three replicas, compared with etcd, kube-apiserver, controller manager and scheduler.
    Upstream(Args),
    /// The tables and the chart of the manual, from the results of `upstream`.
    Report(Args),
    /// The store of three replicas, compared with three members of etcd.
    Store(Args),
    /// The Kubernetes API of three replicas, compared with three members of etcd.
    Api(Args),
    /// The Quilt API of three replicas with many nodes.
    Quilt(Args),
    /// The scheduler, alone and on three replicas.
    Schedule(Args),
    /// An agent with real containers, compared with kubelet, kube-proxy and CoreDNS.
    Node(Args),
    /// The tunnel of an agent, compared with a node that is dialled.
    Tunnel(Args),
    /// A quiet tenant alone, and beside four tenants that send slow, huge and frequent requests to every route.
    Neighbours(Args),
    /// Two hours of creating and deleting objects on three replicas, whose memory, file descriptors, disk and idle CPU
    /// time must level off.
    Churn(Args),
}

impl Bench {
    /// Returns the subcommand of the benchmark program, and its arguments.
    const fn subcommand(&self) -> (&'static str, &Args) {
        match self {
            Self::Upstream(args) => ("upstream", args),
            Self::Report(args) => ("report", args),
            Self::Store(args) => ("store", args),
            Self::Api(args) => ("api", args),
            Self::Quilt(args) => ("quilt", args),
            Self::Schedule(args) => ("schedule", args),
            Self::Node(args) => ("node", args),
            Self::Tunnel(args) => ("tunnel", args),
            Self::Neighbours(args) => ("neighbours", args),
            Self::Churn(args) => ("churn", args),
        }
    }
}

#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Args {
    /// Arguments of the benchmark; --help lists them.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

const PROFILE: &str = "release";

pub(crate) fn run(workspace: &Workspace, bench: &Bench) -> Result<()> {
    let (subcommand, Args { arguments }) = bench.subcommand();

    let quiltd = workspace.target_directory.join(PROFILE).join("quiltd");
    if !quiltd.exists() {
        eprintln!("Building quiltd and the benchmark with profile {PROFILE}: about 25 minutes the first time");
    }
    let program = build_benchmark(workspace)?;
    // Build quiltd by itself, as users do. Together with the benchmark, its dependencies would get the features of the
    // tests, such as tokio's clock that can be paused.
    build(workspace, &["--package=quiltd"])?;

    let mut benchmark = Command::new(&program);
    benchmark.env("QUILTD_BIN", quiltd).arg(subcommand);
    if !matches!(bench, Bench::Report(_)) {
        benchmark.args(["--built", &profile()]);
    }
    if matches!(bench, Bench::Node(_) | Bench::Tunnel(_)) {
        benchmark.env(nodes::VARIABLE, nodes::ensure()?);
    }

    let has_flag = |flag: &str| arguments.iter().any(|argument| argument.to_string_lossy().starts_with(flag));
    if matches!(bench, Bench::Upstream(_))
        && !["--upstream", "--against", "--alone", "--counts", "--help"].into_iter().any(has_flag)
    {
        benchmark.arg("--upstream").arg(compare::install_upstream()?);
        if !has_flag("--etcd") {
            add_etcd(&mut benchmark, "with the old etcd of conda-forge");
        }
    }

    // Unless `--etcd` or `--against` says what to compare with, use the newest etcd that can be had.
    if matches!(bench, Bench::Store(_) | Bench::Api(_)) && !has_flag("--etcd") && !has_flag("--against") {
        add_etcd(&mut benchmark, "without etcd");
    }

    Err(benchmark.args(arguments).exec()).with_context(|| format!("cannot start {}", program.display()))
}

/// Builds the benchmark, and returns its path.
pub(crate) fn build_benchmark(workspace: &Workspace) -> Result<PathBuf> {
    build(workspace, &["--package=quiltd", "--package=cluster-tests", "--example=bench"])?;
    Ok(workspace.target_directory.join(PROFILE).join("examples/bench"))
}

fn build(workspace: &Workspace, targets: &[&str]) -> Result<()> {
    let library = rocksdb::ensure_compiled(workspace, Target::NATIVE)?;
    check(workspace.cargo().args(["build", "--locked", "--profile", PROFILE]).args(targets).envs(library))
}

/// Describes the build profile, with the settings that the environment overrides.
fn profile() -> String {
    let changed = std::env::vars_os().filter_map(|(name, value)| {
        let setting = name.to_str()?.strip_prefix("CARGO_PROFILE_RELEASE_")?.to_lowercase();
        Some(format!(", {setting}={}", value.to_string_lossy()))
    });
    format!("profile {PROFILE}{}", changed.collect::<String>())
}

/// Passes the newest etcd to the benchmark. If there is none, it warns that the benchmark measures `otherwise`.
fn add_etcd(benchmark: &mut Command, otherwise: &str) {
    let path = var_os("PATH").unwrap_or_default();
    let on_path = std::env::split_paths(&path).map(|dir| dir.join("etcd"));
    let debian = [debian::NEXT_RELEASE, debian::RELEASE].into_iter().find_map(|release| {
        fetch_etcd(release).inspect_err(|error| eprintln!("WARNING: no etcd from Debian {release}: {error:#}")).ok()
    });

    let newest = on_path.chain(debian).filter_map(|etcd| Some((read_version(&etcd)?, etcd))).max();
    if let Some((_, etcd)) = newest {
        benchmark.arg("--etcd").arg(etcd);
    } else {
        eprintln!("WARNING: measuring {otherwise}");
    }
}

/// Returns the etcd of a release of Debian, which is downloaded unless it is in the cache.
fn fetch_etcd(release: &str) -> Result<PathBuf> {
    let etcd = debian::directory(release, "etcd-server")?.join("usr/bin/etcd");
    if !etcd.is_file() {
        debian::fetch(release, "etcd-server")?;
    }

    read_version(&etcd).context("it does not run here")?;
    Ok(etcd)
}

/// Returns the numbers of the version, or `None` if the program does not run.
fn read_version(etcd: &Path) -> Option<Vec<u32>> {
    let output = Command::new(etcd).arg("--version").output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text.lines().next()?.strip_prefix("etcd Version: ")?;
    Some(version.split(['.', '-']).map_while(|number| number.parse().ok()).collect())
}
