//! Measures the scheduler. `./scripts/bench schedule` builds everything and runs this. To run it directly:
//!
//! `QUILTD_BIN=target/release/quiltd cargo run --release -p cluster-tests --example schedule -- --quick`
#![allow(clippy::print_stdout, reason = "figures are for the person who asked for them")]

mod decisions;
mod judge;
mod trace;

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use cluster_tests::bench::schedule::{self, Plan};
use cluster_tests::binary;
use serde_json::json;

/// Measure how fast Pods get their nodes, and what that costs.
///
/// First the decisions alone, on a made-up cluster in memory: how many a second, and how close they are to the best ones
/// by the formulas of Kubernetes' default plugins. Then three replicas with simulated nodes: Pods of Deployments until they
/// are ready, and a backlog of Pods until they are bound.
#[derive(Debug, Parser)]
#[command(name = "schedule", bin_name = "./scripts/bench schedule", max_term_width = 110)]
struct Arguments {
    /// Only rows whose name contains this, and the steps that they need. Can be repeated.
    #[arg(long = "row", value_name = "PART")]
    rows: Vec<String>,
    /// A tenth of the nodes and Pods.
    #[arg(long)]
    quick: bool,
    /// The number of nodes for the decisions.
    #[arg(long, value_name = "N")]
    nodes: Option<usize>,
    /// The number of Pods for the decisions.
    #[arg(long, value_name = "N")]
    pods: Option<usize>,
    /// The number of Pods in the backlog.
    #[arg(long, value_name = "N")]
    created: Option<usize>,
    /// The directory for the servers' data.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Also write the rows to this file, as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// How the binaries were built, for the result.
    #[arg(long, value_name = "TEXT", default_value = "as given by QUILTD_BIN")]
    built: String,
}

const NODES: usize = 5_000;
const PODS: usize = 50_000;
const CREATED: usize = 20_000;
const DECISIONS: [&str; 4] = ["decisions", "decision-score", "decisions-against-rules", "pods-without-node"];

#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let share = if arguments.quick { 10 } else { 1 };
    let nodes = arguments.nodes.unwrap_or(NODES / share);
    let pods = arguments.pods.unwrap_or(PODS / share);
    let created = arguments.created.unwrap_or(CREATED / share);
    ensure!(nodes > 0 && pods > 0 && created > 0, "--nodes, --pods and --created must be at least 1");
    let under = arguments.dir.clone().unwrap_or_else(std::env::temp_dir);
    std::fs::create_dir_all(&under).with_context(|| format!("{} cannot be made", under.display()))?;
    let directory = tempfile::Builder::new().prefix("quiltd-bench-").tempdir_in(&under)?;
    let quiltd = binary::quiltd()?;
    let version = Command::new(&quiltd).arg("--version").output().context("quiltd does not run")?;
    let version = String::from_utf8_lossy(&version.stdout).trim().to_owned();
    let processors = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    println!("{nodes} nodes and {pods} Pods in memory, {created} Pods through the API, {processors} processors");
    println!("{version} ({})\n", arguments.built);
    let plan = Plan { created, patterns: arguments.rows, under: directory.path().to_owned() };
    let mut say = |line: &str| println!("{line}");
    let mut rows = if plan.wants(&DECISIONS) { decisions::run(nodes, pods, &mut say)? } else { Vec::new() };
    rows.extend(schedule::run(&plan, &mut say).await?);
    println!("\n{}", schedule::table(&rows));
    if let Some(path) = &arguments.json {
        let about = json!({"nodes": nodes, "pods": pods, "created": created, "quiltd": version,
            "built": arguments.built, "processors": processors});
        let text = serde_json::to_string_pretty(&json!({"rows": rows, "about": about}))?;
        std::fs::write(path, text).with_context(|| format!("{} cannot be written", path.display()))?;
    }
    Ok(())
}
