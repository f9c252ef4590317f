//! Measures the scheduler.

mod decisions;
mod judge;
mod trace;

use anyhow::{Result, ensure};
use cluster_tests::bench::options::{Common, Selection};
use cluster_tests::bench::schedule::{self, Plan};
use serde_json::json;

/// Measure how fast Pods get their nodes, and what that costs.
///
/// The first part measures only the scheduler's decisions, on a made-up cluster in memory: how many it makes a second,
/// and how close they are to the best ones by the formulas of Kubernetes' default plugins. The second part uses three
/// replicas with simulated nodes. It measures Pods of Deployments until they are ready, and a backlog of Pods until
/// they are bound.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    selection: Selection,
    /// The number of nodes for the decisions.
    #[arg(long, value_name = "N")]
    nodes: Option<usize>,
    /// The number of Pods for the decisions.
    #[arg(long, value_name = "N")]
    pods: Option<usize>,
    /// The number of Pods in the backlog.
    #[arg(long, value_name = "N")]
    created: Option<usize>,
    #[command(flatten)]
    common: Common,
}

const NODES: usize = 5_000;
const PODS: usize = 50_000;
const CREATED: usize = 20_000;
/// The rows that `decisions::run` measures.
const DECISIONS: [&str; 4] = ["decisions", "decision-score", "decisions-against-rules", "pods-without-node"];

pub(crate) async fn run(arguments: Arguments) -> Result<()> {
    let share = if arguments.selection.quick { 10 } else { 1 };
    let nodes = arguments.nodes.unwrap_or(NODES / share);
    let pods = arguments.pods.unwrap_or(PODS / share);
    let created = arguments.created.unwrap_or(CREATED / share);
    ensure!(nodes > 0 && pods > 0 && created > 0, "--nodes, --pods and --created must be at least 1");

    let directory = arguments.common.directory()?;
    let build = arguments.common.build()?;
    println!("{nodes} nodes and {pods} Pods in memory, {created} Pods through the API, {} CPUs", build.cpus);
    println!("{build}\n");

    let plan = Plan { created, selection: arguments.selection, under: directory.path().to_owned() };
    let mut say = |line: &str| println!("{line}");
    let mut rows = if plan.selection.wants(&DECISIONS) { decisions::run(nodes, pods, &mut say)? } else { Vec::new() };
    rows.extend(schedule::run(&plan, &mut say).await?);

    println!("\n{}", schedule::table(&rows));
    arguments.common.write_rows(&rows, &build, json!({"nodes": nodes, "pods": pods, "created": created}))
}
