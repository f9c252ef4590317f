//! Benchmarks the store side by side with etcd.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use cluster_tests::bench::options::Options;
use cluster_tests::bench::run::{self, Plan};
use cluster_tests::bench::slices::Slices;
use serde_json::json;

/// Benchmark the store of three replicas of quiltd side by side with three members of etcd.
///
/// The two sides use the same disk, and get load in turn, for short periods (slices). Each slice is compared with the
/// other side's next one, and the result has the median of these ratios with their range. Without
/// --rate, a client sends its next request when the last one is answered (closed loop).
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    options: Options,
    /// Requests due per second over all clients (open loop). Latency counts from when a request was due. The
    /// rows `calm-put` have 50 a second without this flag.
    #[arg(long, value_name = "N")]
    rate: Option<u64>,
    /// How often the leader is lost in each way (kill, pause, hand-over), on each side.
    #[arg(long, value_name = "N")]
    losses: Option<usize>,
    /// The number of keys.
    #[arg(long, value_name = "N")]
    keys: Option<u64>,
}

/// The length of a slice (one short period of load on one side) in a quick run.
const SLICE_QUICK: Duration = Duration::from_secs(4);
/// The default number of times that the leader is lost in each of three ways: kill, pause and hand-over.
const LOSSES: usize = 50;
const LOSSES_QUICK: usize = 5;
const LOSSES_MIN: usize = 3;
const KEYS: u64 = 100_000;
const KEYS_QUICK: u64 = 20_000;

pub(crate) async fn run(arguments: Arguments) -> Result<()> {
    let options = &arguments.options;
    let directory = options.common.directory()?;
    let plan = plan(&arguments, directory.path().to_owned());

    let keys = plan.slices.keys;
    let rate = plan.slices.rate;
    let mode = rate.map_or_else(|| "closed".to_owned(), |rate| format!("open ({rate}/s)"));
    let text = format!("{keys} keys, {mode} loop");
    let about = options.about(&plan.slices, plan.estimate(), (&text, json!({"keys": keys, "rate": rate})))?;
    println!("{}\n", about["text"].as_str().unwrap_or_default());

    let results = run::run(&plan, &mut |line| println!("{line}")).await?;
    println!("\n{}", options.finish(&results, &about)?);
    if let Some(method) = results.syncs {
        println!("Syncs were counted by {method}.");
    }
    Ok(())
}

fn plan(arguments: &Arguments, under: PathBuf) -> Plan {
    let options = &arguments.options;
    let quick = options.selection.quick;
    let keys = arguments.keys.unwrap_or(if quick { KEYS_QUICK } else { KEYS }).max(1);
    let mut plan = Plan {
        patterns: options.selection.rows.clone(),
        slices: Slices { rate: arguments.rate, ..options.slices(SLICE_QUICK, keys, under) },
        losses: arguments.losses.unwrap_or(if quick { LOSSES_QUICK } else { LOSSES }),
        long: !quick && options.minutes.is_none(),
        peer: options.peer(),
    };

    if let Some(minutes) = options.minutes {
        let limit = Duration::from_secs(60 * minutes);
        while plan.estimate() > limit && plan.slices.shorten() {}
        while plan.estimate() > limit && arguments.losses.is_none() && plan.losses > LOSSES_MIN {
            plan.losses -= 1;
        }
    }
    plan
}
