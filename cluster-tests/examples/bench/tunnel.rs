//! Measures the tunnels of agents.

use anyhow::Result;
use cluster_tests::bench::options::{Common, Selection};
use cluster_tests::bench::report;
use cluster_tests::bench::tunnel::{self, Plan};
use serde_json::json;

/// Measure kubectl cp through a relayed tunnel and to a node that is dialled, and the memory of an idle tunnel.
///
/// The copies run on simulated hosts, which are Linux namespaces on this machine and need root.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    common: Common,
}

pub(crate) async fn run(Arguments { selection, common }: Arguments) -> Result<()> {
    let quick = Plan { megabytes: 50, pairs: 3, tunnels: 600 };
    let full = Plan { megabytes: 200, pairs: 7, tunnels: 3_000 };
    let plan = if selection.quick { quick } else { full };

    let build = common.build()?;
    println!("{build}, {} CPUs\n", build.cpus);

    let mut rows = Vec::new();
    if selection.wants(&["cp-to-pod", "cp-from-pod"]) {
        rows.extend(tunnel::measure_copies(plan).await?);
    }
    if selection.wants(&["idle-memory"]) {
        rows.push(tunnel::measure_memory(plan).await?);
    }

    print!("{}", report::rows("dialled", &rows));
    common.write_rows(&rows, &build, json!({}))
}
