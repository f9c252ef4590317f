//! `bench churn`: creates and deletes objects for hours, and prints whether the replicas' use of resources levels off.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::bench::churn::ChurnRun;
use cluster_tests::bench::churn::judge::{SAMPLES_MIN, Trend, find_trends};
use cluster_tests::bench::options::Common;
use serde_json::json;

/// Create and delete clusters, namespaces, custom resource definitions, Jobs and nodes on three replicas.
///
/// The number of objects stays the same. The run fails unless memory, file descriptors, disk and idle CPU time level
/// off.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// How long to run. Events are kept for an hour, so a run of less than two hours may fail without a leak.
    #[arg(long, value_name = "N", default_value_t = 120)]
    minutes: u32,
    #[command(flatten)]
    common: Common,
}

pub(crate) async fn run(Arguments { minutes, common }: Arguments) -> Result<()> {
    let build = common.build()?;
    println!("{build}, {} CPUs\n", build.cpus);
    // Turn off the automatic deletion of the directory: the cluster deletes it itself, and leaves it if the run fails.
    let mut run = ChurnRun::start(&common.directory()?.keep()).await?;

    let began = Instant::now();
    let mut samples = Vec::new();
    while began.elapsed() < Duration::from_mins(minutes.into()) {
        let replicas = Box::pin(run.churn_and_sample()).await?;
        for sample in &replicas {
            println!("minute {:3.0}, {sample}", began.elapsed().as_secs_f64() / 60.0);
        }
        samples.push(replicas);
    }

    let trends = find_trends(&samples);
    common.write_rows(&trends, &build, json!({"samples": samples}))?;
    let trends = trends.with_context(|| format!("a verdict needs {SAMPLES_MIN} samples: give more --minutes"))?;
    for trend in &trends {
        println!("{trend}");
    }
    ensure!(trends.iter().all(Trend::is_level), "what the replicas use does not level off");

    run.passed();
    Ok(())
}
