//! `cargo xtask bench`: builds quiltd and the benchmark, finds the programs that quiltd is compared with, such as etcd,
//! and runs the benchmark.

use std::env::var_os;
use std::ffi::{OsStr, OsString};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use quilt_build::target::Target;

use crate::runner::check;
use crate::workspace::Workspace;
use crate::{compare, debian, nodes, rocksdb};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Bench {
    /// Three replicas, compared with etcd, kube-apiserver, controller manager and scheduler.
    Upstream(Args),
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
    let library = rocksdb::ensure_compiled(workspace, Target::NATIVE)?;

    let dir = workspace.target_directory.join(PROFILE);
    if !dir.join("quiltd").exists() {
        eprintln!("Building quiltd and the benchmark with profile {PROFILE}: about 20 minutes the first time");
    }
    let targets = ["--package=quiltd", "--package=cluster-tests", "--bin=quiltd", "--example=bench"];
    check(workspace.cargo().args(["build", "--locked", "--profile", PROFILE]).args(targets).envs(library))?;

    let program = dir.join("examples/bench");
    let mut benchmark = Command::new(&program);
    benchmark.env("QUILTD_BIN", dir.join("quiltd")).args([subcommand, "--built", &profile()]);
    if matches!(bench, Bench::Node(_) | Bench::Tunnel(_)) {
        benchmark.env(nodes::VARIABLE, nodes::ensure()?);
    }

    let has_flag = |flag: &str| arguments.iter().any(|argument| argument.to_string_lossy().starts_with(flag));
    if matches!(bench, Bench::Upstream(_))
        && !["--upstream", "--against", "--alone", "--instructions", "--help"].into_iter().any(has_flag)
    {
        benchmark.arg("--upstream").arg(compare::install_upstream()?);
    }

    // Unless `--etcd` or `--against` says what to compare with, use any etcd that can be found.
    if matches!(bench, Bench::Store(_) | Bench::Api(_)) && !has_flag("--etcd") && !has_flag("--against") {
        match etcd() {
            Ok(etcd) => {
                benchmark.arg("--etcd").arg(etcd);
            }
            Err(error) => eprintln!("WARNING: measuring without etcd: {error:#}"),
        }
    }

    Err(benchmark.args(arguments).exec()).with_context(|| format!("cannot start {}", program.display()))
}

/// Describes the build profile, with the settings that the environment overrides.
fn profile() -> String {
    let changed = std::env::vars_os().filter_map(|(name, value)| {
        let setting = name.to_str()?.strip_prefix("CARGO_PROFILE_RELEASE_")?.to_lowercase();
        Some(format!(", {setting}={}", value.to_string_lossy()))
    });
    format!("profile {PROFILE}{}", changed.collect::<String>())
}

/// Returns an etcd from the `PATH` or the cache, or else downloads Debian's.
fn etcd() -> Result<PathBuf> {
    let on_path = var_os("PATH").map(|path| std::env::split_paths(&path).map(|dir| dir.join("etcd")).collect());
    let mut candidates: Vec<PathBuf> = on_path.unwrap_or_default();
    candidates.push(debian::directory("etcd-server")?.join("usr/bin/etcd"));
    if let Some(found) = candidates.into_iter().find(|path| runs(path)) {
        return Ok(found);
    }

    let fetched = debian::fetch("etcd-server")?.join("usr/bin/etcd");
    if runs(&fetched) { Ok(fetched) } else { bail!("the etcd of Debian {} does not run here", debian::RELEASE) }
}

fn runs(etcd: &Path) -> bool {
    etcd.is_file()
        && Command::new(etcd).arg(OsStr::new("--version")).output().is_ok_and(|output| output.status.success())
}
