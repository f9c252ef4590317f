//! `bench neighbours`: prints the latencies of a quiet tenant, alone and beside *offenders*, which are tenants that
//! overload the same replicas.

use anyhow::{Context, Result};
use cluster_tests::bench::histogram::Histogram;
use cluster_tests::bench::options::Common;
use cluster_tests::bench::pairs::{Pair, Row};
use cluster_tests::neighbours::{self, Phase, Plan, Report};
use serde_json::json;

/// The quiet tenant's p99 beside the offenders should be at most this multiple of its p99 alone.
const RATIO_GOAL: f64 = 3.0;
const ROUNDS_QUICK: usize = 50;
/// The kind of request that the combined latencies leave out. A replica batches the heartbeats of nodes for 250 ms, so
/// their latency would be the p99 and hide every shorter delay.
const BATCHED_REQUEST: &str = "heartbeat";

/// Measure a quiet tenant alone, and beside four tenants that send slow, huge and frequent requests to every route.
///
/// It fails if the quiet tenant gets a refusal, or a replica needs more than 2 GiB. Latencies need an idle host.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// One replica and fewer requests: for a first look, and not for published results.
    #[arg(long)]
    quick: bool,
    #[command(flatten)]
    common: Common,
}

pub(crate) async fn run(Arguments { quick, common }: Arguments) -> Result<()> {
    let build = common.build()?;
    println!("{build}, {} CPUs\n", build.cpus);

    let short = Plan { quiet_rounds: ROUNDS_QUICK, quiet_interval: Plan::LONG.quiet_interval, ..Plan::SHORT };
    let plan = if quick { short } else { Plan::LONG };
    let plan = Plan { agents_yield: true, ..plan };
    // Turn off the automatic deletion of the directory: the cluster deletes it itself, and leaves it if the run fails.
    let report = neighbours::run(plan, Some(common.directory()?.keep()), |line| println!("{line}")).await?;

    let rows = list_rows(&report).context("a request of the quiet tenant was not measured")?;
    println!("\n{:40}{:>12}{:>12}{:>8}", "row", "alone, ms", "beside, ms", "ratio");
    for Row { row, ours, peer, ratio, .. } in &rows {
        println!("{row:40}{:12.1}{ours:12.1}{:8.2}", peer.unwrap_or(f64::NAN), ratio.unwrap_or(f64::NAN));
    }
    println!("\nThe goal for the first row is a ratio of at most {RATIO_GOAL}.");

    common.write_rows(&rows, &build, json!({"replicas": plan.replicas, "peak_mib": report.peak_mib}))
}

/// Returns the rows of the results: one for all requests together, one for each phase (a part of the run with one kind
/// of overload), and one for each kind of request.
fn list_rows(Report { alone, beside, .. }: &Report) -> Option<Vec<Row>> {
    let compare = |name: String, ours: f64, alone: f64| Row::of(name, "ms", &[Pair { ours, peer: Some(alone) }]);

    let all_alone = find_p99_ms(list_unbatched(alone))?;
    let all_beside = find_p99_ms(beside.iter().flat_map(list_unbatched))?;
    let mut rows = vec![compare("p99-beside-offenders".to_owned(), all_beside, all_alone)?];

    for phase in beside {
        rows.push(compare(format!("p99-beside-{}", phase.name), find_p99_ms(list_unbatched(phase))?, all_alone)?);
    }
    for (request, latencies) in &alone.latencies {
        let ours = find_p99_ms(beside.iter().filter_map(|phase| phase.latencies.get(request)))?;
        rows.push(compare(format!("{request}-p99-beside-offenders"), ours, find_p99_ms([latencies])?)?);
    }

    Some(rows)
}

fn list_unbatched(phase: &Phase) -> impl Iterator<Item = &Histogram> {
    let unbatched = phase.latencies.iter().filter(|(request, _)| *request != BATCHED_REQUEST);
    unbatched.map(|(_, latencies)| latencies)
}

fn find_p99_ms<'a>(parts: impl IntoIterator<Item = &'a Histogram>) -> Option<f64> {
    let mut all = Histogram::default();
    for part in parts {
        all.add(part);
    }
    Some(all.permille(990)?.as_secs_f64() * 1_000.0)
}
