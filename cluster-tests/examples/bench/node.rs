//! Measures a node with real containers.

use std::time::Duration;

use anyhow::Result;
use cluster_tests::bench::node::{self, Plan};
use cluster_tests::bench::options::Common;
use cluster_tests::bench::report;
use serde_json::json;

/// Measure quiltd agent with real containers, and then kubelet, kube-proxy and CoreDNS on the same containerd.
///
/// Both run on hosts in namespaces of this machine, which needs root. Their files are in memory.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// A tenth of the Pods and Services, for a first look.
    #[arg(long)]
    quick: bool,
    /// Measure only the agent.
    #[arg(long)]
    alone: bool,
    #[command(flatten)]
    common: Common,
}

pub(crate) async fn run(Arguments { quick, alone, common }: Arguments) -> Result<()> {
    let (pods, services, repetitions, idle) = if quick { (3, 500, 2, 4) } else { (30, 5_000, 7, 40) };
    let build = common.build()?;
    println!("{build}, {} CPUs\n", build.cpus);
    let rows =
        node::run(Plan { pods, services, repetitions, idle: Duration::from_secs(idle), has_peer: !alone }).await?;
    print!("{}", report::rows("kubelet", &rows));
    common.write_rows(&rows, &build, json!({}))
}
