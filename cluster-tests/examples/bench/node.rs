//! Measures a node with real containers.

use std::time::Duration;

use anyhow::Result;
use cluster_tests::bench::node::{self, Plan};
use cluster_tests::bench::options::{Common, Selection};
use cluster_tests::bench::report;
use serde_json::json;

/// Measure quiltd agent with real containers, and then kubelet, kube-proxy and CoreDNS on the same containerd.
///
/// Both run on simulated hosts, which are Linux namespaces on this machine and need root. The hosts' files are in
/// memory.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    selection: Selection,
    /// Measure only the agent.
    #[arg(long)]
    alone: bool,
    #[command(flatten)]
    common: Common,
}

pub(crate) async fn run(Arguments { selection, alone, common }: Arguments) -> Result<()> {
    let quick = Plan { pods: 3, services: 500, repetitions: 2, idle: Duration::from_secs(4), has_peer: !alone };
    let full = Plan { pods: 30, services: 5_000, repetitions: 7, idle: Duration::from_secs(40), has_peer: !alone };
    let plan = if selection.quick { quick } else { full };

    let build = common.build()?;
    println!("{build}, {} CPUs\n", build.cpus);

    let mut rows = node::run(plan).await?;
    rows.retain(|row| selection.wants(&[&row.row]));

    print!("{}", report::rows("kubelet", &rows));
    common.write_rows(&rows, &build, json!({}))
}
