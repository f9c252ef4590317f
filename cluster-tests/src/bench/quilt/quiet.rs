//! Measures the CPU time that some work costs the servers. That includes what they do after they have answered, and
//! excludes the CPU time that they use when idle.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::bench::usage::{self, measure_cpus};

/// The number of CPUs by which the usage of idle servers may exceed their average in a short sample.
const SLACK: f64 = 0.1;
const SAMPLE: Duration = Duration::from_millis(250);
/// How long the idle usage is measured. CPU time is counted in hundredths of a second, so the average needs a longer
/// sample.
const IDLE_SAMPLE: Duration = Duration::from_secs(2);
/// How long the idle usage is measured for work that costs little more than being idle.
const LONG_IDLE_SAMPLE: Duration = super::fleet::CYCLE;
/// The servers are given this long to become idle.
const LIMIT: Duration = Duration::from_secs(15);

/// Waits until the servers use no more than about `usual` CPUs, or for a time limit.
async fn settle(pids: &[u32], usual: f64) -> Result<()> {
    let begun = Instant::now();
    loop {
        let used = measure_cpus(pids, SAMPLE).await?;
        if used <= usual + SLACK || begun.elapsed() >= LIMIT {
            return Ok(());
        }
    }
}

/// Runs `work`, and returns its result and the CPU time that it cost all servers, in microseconds.
pub(in crate::bench) async fn cpu_us<T>(pids: &[u32], work: impl Future<Output = Result<T>>) -> Result<(T, f64)> {
    settle(pids, 0.0).await?;
    cpu_us_beyond(pids, measure_cpus(pids, IDLE_SAMPLE).await?, work).await
}

/// Measures like [`cpu_us`], but samples the idle usage for longer. This suits work with long pauses, since the idle
/// usage is subtracted for the whole duration, which multiplies any error in it.
pub(in crate::bench) async fn cpu_us_with_pauses<T>(
    pids: &[u32],
    work: impl Future<Output = Result<T>>,
) -> Result<(T, f64)> {
    settle(pids, 0.0).await?;
    // This lets delayed work of earlier steps end.
    tokio::time::sleep(LONG_IDLE_SAMPLE).await;
    cpu_us_beyond(pids, measure_cpus(pids, LONG_IDLE_SAMPLE).await?, work).await
}

/// Measures `work`, and subtracts a constant usage of `usual` CPUs.
async fn cpu_us_beyond<T>(pids: &[u32], usual: f64, work: impl Future<Output = Result<T>>) -> Result<(T, f64)> {
    let begun = Instant::now();
    let before = usage::of(pids)?;

    let done = work.await?;
    settle(pids, usual).await?;

    let used = Duration::from_micros((usage::of(pids)? - before).cpu_us).as_secs_f64();
    let own = used - usual * begun.elapsed().as_secs_f64();
    Ok((done, own.max(0.0) * 1e6))
}
