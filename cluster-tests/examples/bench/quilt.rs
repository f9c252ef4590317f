//! Measures the Quilt API with many nodes.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use cluster_tests::bench::options::{Common, Selection};
use cluster_tests::bench::quilt::{self, Plan};
use serde_json::json;

/// Measure the CPU time and memory that three replicas of quiltd need for many nodes.
///
/// Simulated nodes register, send heartbeats and poll for their placements (the instances of workloads that they must
/// run), each over a connection of its own. A client applies manifests, which are files of many objects. In the end the
/// leader is killed, and every node must stay ready.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    selection: Selection,
    /// The number of nodes.
    #[arg(long, value_name = "N")]
    nodes: Option<usize>,
    /// The number of placements on all nodes together.
    #[arg(long, value_name = "N")]
    placements: Option<usize>,
    /// Another build of quiltd to compare with. It is measured after this one.
    #[arg(long, value_name = "PATH")]
    against: Option<PathBuf>,
    #[command(flatten)]
    common: Common,
}

const NODES: usize = 10_000;
/// The most placements that one node accepts.
const PLACEMENTS_EACH_MAX: usize = 110;

pub(crate) async fn run(arguments: Arguments) -> Result<()> {
    let nodes = arguments.nodes.unwrap_or(if arguments.selection.quick { NODES / 10 } else { NODES });
    let placements = arguments.placements.unwrap_or(10 * nodes);
    ensure!(nodes > 0, "--nodes must be at least 1");
    let room = PLACEMENTS_EACH_MAX * nodes;
    ensure!((1..=room).contains(&placements), "--placements must be from 1 to {room} for {nodes} nodes");

    let directory = arguments.common.directory()?;
    let build = arguments.common.build()?;
    println!("{nodes} nodes, {placements} placements, three replicas, {} CPUs", build.cpus);
    println!("{build}\n");

    let plan = Plan {
        nodes,
        placements,
        selection: arguments.selection,
        under: directory.path().to_owned(),
        against: arguments.against,
    };
    let figures = quilt::run(&plan, &mut |line| println!("{line}")).await?;

    println!("\n{}", quilt::table(&figures));
    arguments.common.write_rows(&figures, &build, json!({"nodes": nodes, "placements": placements}))
}
