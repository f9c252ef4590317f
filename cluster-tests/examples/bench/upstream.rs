//! `bench upstream`: compares quiltd with the control plane of upstream Kubernetes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::bench::options::{Common, Selection};
use cluster_tests::bench::pairs::Row;
use cluster_tests::bench::upstream::{self, Plan, Programs, Sizes, instructions};
use serde_json::json;

/// Compare three replicas with three etcd, three kube-apiserver, a controller manager and a scheduler.
///
/// Both sides get the same work in turn, for short periods (slices), from clients that decode and check the answers.
/// Most rows of the results are the CPU time of all servers for one operation. Each row is printed when it is done. The
/// rows `kubelets` and `failover-pods` take more than half of the time.
#[derive(Debug, clap::Args)]
#[command(after_help = format!("Rows: {}", upstream::names().collect::<Vec<_>>().join(", ")))]
pub(crate) struct Arguments {
    #[command(flatten)]
    selection: Selection,
    /// Leave out rows whose name contains this. Can be repeated.
    #[arg(long = "skip", value_name = "PATTERN")]
    skipped: Vec<String>,
    /// The number of pairs of slices of each row [default: 5].
    #[arg(long, value_name = "N")]
    pairs: Option<usize>,
    /// How long clients repeat a request in a slice [default: 2000].
    #[arg(long, value_name = "N")]
    slice_ms: Option<u64>,
    /// The number of Pods that are listed [default: 10000]. A label selects 30 of them, and a node has 100.
    #[arg(long, value_name = "N")]
    pods: Option<usize>,
    /// The number of watches that select Pods by node [default: 1000]. 30 % as many select them by label.
    #[arg(long, value_name = "N")]
    watchers: Option<usize>,
    /// The number of simulated kubelets, with 10 Pods each [default: 5000].
    #[arg(long, value_name = "N")]
    kubelets: Option<usize>,
    /// The number of Pods when the leader is killed [default: 100000].
    #[arg(long, value_name = "N")]
    failover_pods: Option<usize>,
    /// The number of idle clusters [default: 1000]. Upstream gets as many namespaces.
    #[arg(long, value_name = "N")]
    clusters: Option<usize>,
    /// Count the CPU instructions of a single replica with valgrind, at the sizes of --quick. Fail if a row has a tenth
    /// more than this file records.
    #[arg(long, value_name = "FILE", group = "peer")]
    instructions: Option<PathBuf>,
    /// Write the counts into the file of --instructions instead of comparing them.
    #[arg(long, requires = "instructions")]
    record: bool,
    /// A directory with etcd, kube-apiserver, kube-controller-manager and kube-scheduler. By default they are installed
    /// from conda-forge.
    #[arg(long, value_name = "DIR", group = "peer")]
    upstream: Option<PathBuf>,
    /// Another build of quiltd to compare with instead, to measure a change.
    #[arg(long, value_name = "PATH", group = "peer")]
    against: Option<PathBuf>,
    /// Measure only quiltd.
    #[arg(long, group = "peer")]
    alone: bool,
    #[command(flatten)]
    common: Common,
}

pub(crate) async fn run(arguments: Arguments) -> Result<()> {
    let counts_instructions = arguments.instructions.is_some();
    let is_quick = arguments.selection.quick;
    let ours = if counts_instructions { Programs::Counted } else { Programs::Quiltd(None) };
    let share = if counts_instructions || is_quick { 10 } else { 1 };
    let (pairs, slice_ms) = if is_quick && !counts_instructions { (3, 500) } else { (5, 2_000) };

    let sizes = Sizes {
        pairs: arguments.pairs.unwrap_or(pairs),
        slice: Duration::from_millis(arguments.slice_ms.unwrap_or(slice_ms)),
        pods: arguments.pods.unwrap_or(10_000 / share),
        watchers: arguments.watchers.unwrap_or(1_000 / share),
        kubelets: arguments.kubelets.unwrap_or(5_000 / share),
        failover_pods: arguments.failover_pods.unwrap_or(100_000 / share),
        clusters: arguments.clusters.unwrap_or(1_000 / share),
    };
    let Sizes { pairs, slice, pods, watchers, kubelets, failover_pods, clusters } = sizes;
    ensure!(
        pairs > 0 && !slice.is_zero() && watchers > 0 && kubelets > 0 && failover_pods > 0 && clusters > 0 && pods > 1,
        "--pods must be at least 2, and all other numbers at least 1"
    );

    let against = arguments.against.map(|program| Programs::Quiltd(Some(program)));
    let peer = against.or_else(|| arguments.upstream.map(Programs::Upstream));
    let is_alone = arguments.alone || ours == Programs::Counted;
    ensure!(peer.is_some() || is_alone, "give one of --upstream, --against, --instructions and --alone");

    let directory = arguments.common.directory()?;
    let build = arguments.common.build()?;
    let compared = peer.as_ref().map_or_else(|| Ok("nothing".to_owned()), Programs::describe)?;
    let under = std::path::absolute(directory.path())?;
    let plan = Plan { sizes, selection: arguments.selection, skipped: arguments.skipped, ours, peer, under };
    ensure!(upstream::names().any(|row| plan.wants(row)), "no row is selected; --help lists them");

    println!("{pairs} pairs of slices of {slice:?}; {pods} Pods, {watchers} watchers, {kubelets} kubelets");
    println!("{build} on {} CPUs, compared with {compared}\n", build.cpus);

    let results = Box::pin(upstream::run(&plan, &mut |line: &str| println!("{line}"))).await?;
    let mean = results.mean();
    if let Some((mean, rows)) = mean {
        println!("\ngeometric mean of {rows} rows of server CPU: {mean:.1} times better");
    }

    let about = json!({"sizes": sizes, "peer": compared, "failures": results.failures,
        "geometric_mean": mean.map(|(mean, _)| mean)});
    arguments.common.write_rows(&results.rows, &build, about)?;
    ensure!(results.failures.is_empty(), "not all rows were measured:\n{}", results.failures.join("\n"));
    arguments.instructions.map_or(Ok(()), |file| check_counts(&file, &results.rows, arguments.record))
}

/// Compares the instruction counts with those recorded in the file. If `records` is set, it updates the file instead.
fn check_counts(file: &Path, rows: &[Row], records: bool) -> Result<()> {
    let text = std::fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    let counts = instructions::record(rows);
    let mut recorded = serde_json::from_slice::<BTreeMap<_, _>>(&text)?;

    if records {
        recorded.extend(counts);
        return Ok(std::fs::write(file, serde_json::to_string_pretty(&recorded)? + "\n")?);
    }

    let grown = instructions::find_growth(&counts, &recorded);
    ensure!(grown.is_empty(), "{}\nMake that faster, or accept it with --record.", grown.join("\n"));
    Ok(())
}
