//! Benchmarks quiltd's Kubernetes API against etcd. The two sides get load in turn, and their results are compared.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use cluster_tests::bench::api::{self, Plan};
use cluster_tests::bench::options::Options;
use serde_json::json;

/// Benchmark the Kubernetes API of three replicas of quiltd, paired with three members of etcd.
///
/// The two sides use the same disk, and get load in turn. The first rows of the results are the CPU time of the servers
/// for each request, which other work on the host hardly changes. Latencies need an idle host.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    options: Options,
    /// The number of objects in the list request that is measured.
    #[arg(long, value_name = "N")]
    objects: Option<u64>,
    /// The number of objects that are read one at a time.
    #[arg(long, value_name = "N")]
    keys: Option<u64>,
    /// The number of custom resource definitions whose schemas are as costly to check as quiltd accepts.
    #[arg(long, value_name = "N")]
    hostile: Option<usize>,
    /// The number of kinds with schemas of a megabyte.
    #[arg(long, value_name = "N")]
    large_kinds: Option<usize>,
    /// The size of the floods of requests that one tenant sends, in percent of their full size.
    #[arg(long, value_name = "N")]
    flood_percent: Option<usize>,
    /// The MiB that are added to the state before it is backed up.
    #[arg(long, value_name = "N")]
    backup_mib: Option<u64>,
}

/// The length of a slice (one short period of load on one side) in a quick run.
const SLICE_QUICK: Duration = Duration::from_secs(3);
/// The default number of objects that are read one at a time.
const KEYS: u64 = 5_000;
const OBJECTS: u64 = 50_000;
const OBJECTS_QUICK: u64 = 10_000;
const HOSTILE: usize = 100;
const HOSTILE_QUICK: usize = 20;
const LARGE_KINDS: usize = 200;
const LARGE_KINDS_QUICK: usize = 20;

pub(crate) async fn run(arguments: Arguments) -> Result<()> {
    let options = &arguments.options;
    let directory = options.common.directory()?;
    let plan = plan(&arguments, directory.path().to_owned());

    let Plan { objects, hostile, large_kinds, flood_percent, .. } = plan;
    let text = format!(
        "a list of {objects} objects, {hostile} hostile schemas, {large_kinds} large kinds, floods at {flood_percent} %"
    );
    let facts =
        json!({"objects": objects, "hostile": hostile, "large_kinds": large_kinds, "flood_percent": flood_percent});
    let about = options.about(&plan.slices, plan.estimate(), (&text, facts))?;
    println!("{}\n", about["text"].as_str().unwrap_or_default());

    let results = api::run(&plan, &mut |line| println!("{line}")).await?;
    println!("\n{}", options.finish(&results, &about)?);
    Ok(())
}

fn plan(arguments: &Arguments, under: PathBuf) -> Plan {
    let options = &arguments.options;
    let quick = options.selection.quick;
    let mut plan = Plan {
        patterns: options.selection.rows.clone(),
        slices: options.slices(SLICE_QUICK, arguments.keys.unwrap_or(KEYS).max(1), under),
        objects: arguments.objects.unwrap_or(if quick { OBJECTS_QUICK } else { OBJECTS }).max(1),
        hostile: arguments.hostile.unwrap_or(if quick { HOSTILE_QUICK } else { HOSTILE }),
        large_kinds: arguments.large_kinds.unwrap_or(if quick { LARGE_KINDS_QUICK } else { LARGE_KINDS }).max(1),
        flood_percent: arguments.flood_percent.unwrap_or(if quick { 10 } else { 100 }).clamp(1, 100),
        backup_mib: arguments.backup_mib.unwrap_or(if quick { 64 } else { 1_024 }),
        peer: options.peer(),
    };

    if let Some(minutes) = options.minutes {
        while plan.estimate() > Duration::from_secs(60 * minutes) && plan.slices.shorten() {}
    }
    plan
}
