//! `bench upstream`: compares quiltd with the control plane of upstream Kubernetes.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::bench::options::{Common, Selection};
use cluster_tests::bench::pairs::{PAIRS, Row};
use cluster_tests::bench::upstream::{self, Group, Plan, Programs, Sizes, guard};
use cluster_tests::bench::usage;
use serde_json::json;

/// Compare three replicas with three etcd, three kube-apiserver, a controller manager and a scheduler.
///
/// Both sides get the same work in turn, for short periods (slices), from clients that decode and check the answers.
/// Most rows of the results are the CPU time of all servers for one operation. Each row is printed when it is done. The
/// rows `kubelets` and `failover-pods` take half of the time. The rows `calm` also count wake-ups, messages, syncs and bytes.
#[derive(Debug, clap::Args)]
#[command(after_help = format!("Rows: {}", upstream::names().collect::<Vec<_>>().join(", ")))]
pub(crate) struct Arguments {
    #[command(flatten)]
    selection: Selection,
    /// Leave out rows whose name contains this. Can be repeated.
    #[arg(long = "skip", value_name = "PATTERN")]
    skipped: Vec<String>,
    /// The number of pairs of slices of each row [default: 6]. Starts, kubelets, idle clusters and failovers have fewer.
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
    /// The number of Pods in the calm cluster [default: 100].
    #[arg(long, value_name = "N")]
    calm_pods: Option<usize>,
    /// How often the row `failover-repeated` kills the leader [default: 10].
    #[arg(long, value_name = "N")]
    kills: Option<usize>,
    /// Measure only counts, and fail if one has grown beyond what this file records: the CPU instructions of a single
    /// replica (with valgrind, at the sizes of --quick), and the counts of the calm cluster (with perf and ss).
    #[arg(long, value_name = "FILE", group = "peer")]
    counts: Option<PathBuf>,
    /// Write the counts into the file of --counts instead of comparing them.
    #[arg(long, requires = "counts")]
    record: bool,
    /// A directory with kube-apiserver, kube-controller-manager, kube-scheduler and etcd. By default the first three
    /// are installed from conda-forge.
    #[arg(long, value_name = "DIR", group = "peer")]
    upstream: Option<PathBuf>,
    /// The etcd of upstream, instead of the one in the directory of --upstream. By default it is the newest that can be
    /// found or downloaded.
    #[arg(long, value_name = "PATH", requires = "upstream")]
    etcd: Option<PathBuf>,
    /// Another build of quiltd to compare with instead, to measure a change.
    #[arg(long, value_name = "PATH", group = "peer")]
    against: Option<PathBuf>,
    /// Measure only quiltd.
    #[arg(long, group = "peer")]
    alone: bool,
    #[command(flatten)]
    common: Common,
}

impl Arguments {
    fn sizes(&self) -> Result<Sizes> {
        let is_quick = self.selection.quick;
        let is_counted = self.counts.is_some();
        let share = if is_counted || is_quick { 10 } else { 1 };
        let (pairs, slice_ms) = if is_quick && !is_counted { (3, 500) } else { (PAIRS, 2_000) };

        let sizes = Sizes {
            pairs: self.pairs.unwrap_or(pairs),
            slice: Duration::from_millis(self.slice_ms.unwrap_or(slice_ms)),
            pods: self.pods.unwrap_or(10_000 / share),
            watchers: self.watchers.unwrap_or(1_000 / share),
            kubelets: self.kubelets.unwrap_or(5_000 / share),
            failover_pods: self.failover_pods.unwrap_or(100_000 / share),
            clusters: self.clusters.unwrap_or(1_000 / share),
            calm_pods: self.calm_pods.unwrap_or(100),
            kills: self.kills.unwrap_or(10),
        };

        let Sizes { pairs, slice, pods, watchers, kubelets, failover_pods, clusters, calm_pods, kills } = sizes;
        let numbers = [pairs, watchers, kubelets, failover_pods, clusters, calm_pods, kills];
        ensure!(
            pods > 1 && !slice.is_zero() && !numbers.contains(&0),
            "--pods must be at least 2, and all other numbers at least 1"
        );
        Ok(sizes)
    }

    fn peer(&self) -> Option<Programs> {
        if let Some(program) = &self.against {
            return Some(Programs::Quiltd(Some(program.clone())));
        }

        let programs = self.upstream.clone()?;
        let etcd = self.etcd.clone().unwrap_or_else(|| programs.join("etcd"));
        Some(Programs::Upstream { programs, etcd })
    }
}

pub(crate) async fn run(arguments: Arguments) -> Result<()> {
    let sizes = arguments.sizes()?;
    let ours = if arguments.counts.is_some() { Programs::Counted } else { Programs::Quiltd(None) };
    let peer = arguments.peer();
    let is_alone = arguments.alone || ours == Programs::Counted;
    ensure!(peer.is_some() || is_alone, "give one of --upstream, --against, --counts and --alone");

    let directory = arguments.common.directory()?;
    let build = arguments.common.build()?;
    let compared = peer.as_ref().map_or_else(|| Ok("nothing".to_owned()), Programs::describe)?;
    let machine = usage::describe_machine()?;
    let under = std::path::absolute(directory.path())?;
    let plan = Plan { sizes, selection: arguments.selection, skipped: arguments.skipped, ours, peer, under };
    ensure!(upstream::names().any(|row| plan.wants(row)), "no row is selected; --help lists them");

    let Sizes { pairs, slice, pods, watchers, kubelets, .. } = sizes;
    println!("{pairs} pairs of slices of {slice:?}; {pods} Pods, {watchers} watchers, {kubelets} kubelets");
    println!("{build} on {} CPUs, compared with {compared}", build.cpus);
    let gaps = plan.describe_gaps();
    for gap in &gaps {
        println!("WARNING: {gap}");
    }
    println!();

    let begun = Instant::now();
    let results = Box::pin(upstream::run(&plan, &mut |line: &str| println!("{line}"))).await?;
    for (group, name) in [(Group::Busy, "under load"), (Group::Calm, "in a calm cluster")] {
        if let Some((mean, rows)) = results.mean(group) {
            println!("\ngeometric mean of {rows} rows of server CPU {name}: {mean:.1} times better");
        }
    }

    let mean = |group| results.mean(group).map(|(mean, _)| mean);
    let about = json!({"sizes": sizes, "peer": compared, "machine": machine,
        "failures": results.failures, "seconds": begun.elapsed().as_secs(),
        "geometric_mean": mean(Group::Busy), "geometric_mean_calm": mean(Group::Calm)});
    arguments.common.write_rows(&results.rows, &build, about)?;
    ensure!(results.failures.is_empty(), "not all rows were measured:\n{}", results.failures.join("\n"));

    let Some(file) = arguments.counts else { return Ok(()) };
    check_counts(&file, &results.rows, arguments.record)?;
    ensure!(gaps.is_empty(), "NOT CHECKED: {}", gaps.join("; "));
    Ok(())
}

/// Compares the counts with those recorded in the file. If `records` is set, it updates the file instead.
fn check_counts(file: &Path, rows: &[Row], records: bool) -> Result<()> {
    let text = std::fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    let mut recorded = serde_json::from_slice(&text).with_context(|| format!("{} has no counts", file.display()))?;

    if records {
        guard::record(rows, &mut recorded);
        return Ok(std::fs::write(file, serde_json::to_string_pretty(&recorded)? + "\n")?);
    }

    let grown = guard::find_growth(rows, &recorded);
    ensure!(grown.is_empty(), "{}\nMake that cheaper, or accept it with --record.", grown.join("\n"));
    Ok(())
}
