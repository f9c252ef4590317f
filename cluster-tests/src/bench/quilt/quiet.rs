//! The CPU time that work costs the servers, including what they do after they have answered, and without what
//! they need anyway.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::bench::usage::{self, measure_cpus};

/// What idle servers may need in a short sample beyond what they need on average, in CPUs.
const SLACK: f64 = 0.1;
const SAMPLE: Duration = Duration::from_millis(250);
/// CPU time is counted in hundredths of a second, so the average needs a longer sample.
const IDLE_SAMPLE: Duration = Duration::from_secs(2);
/// The same for work that costs little more than being idle.
const LONG_IDLE_SAMPLE: Duration = super::fleet::CYCLE;
/// The servers are given this long to become idle.
const LIMIT: Duration = Duration::from_secs(15);

/// Waits until the servers have nothing to do but what needs `usual` CPUs.
async fn settle(pids: &[u32], usual: f64) -> Result<()> {
    let begun = Instant::now();
    loop {
        let used = measure_cpus(pids, SAMPLE).await?;
        if used <= usual + SLACK || begun.elapsed() >= LIMIT {
            return Ok(());
        }
    }
}

/// Returns what `work` returns, and the CPU time of all servers in microseconds.
pub(in crate::bench) async fn cpu_us<T>(pids: &[u32], work: impl Future<Output = Result<T>>) -> Result<(T, f64)> {
    settle(pids, 0.0).await?;
    cpu_us_beyond(pids, measure_cpus(pids, IDLE_SAMPLE).await?, work).await
}

/// Like [`cpu_us`], for work with long pauses, in which an error of the idle CPU time adds up.
pub(in crate::bench) async fn cpu_us_with_pauses<T>(
    pids: &[u32],
    work: impl Future<Output = Result<T>>,
) -> Result<(T, f64)> {
    settle(pids, 0.0).await?;
    // Delayed work of earlier steps is over by then.
    tokio::time::sleep(LONG_IDLE_SAMPLE).await;
    cpu_us_beyond(pids, measure_cpus(pids, LONG_IDLE_SAMPLE).await?, work).await
}

/// Leaves out what needs `usual` CPUs.
async fn cpu_us_beyond<T>(pids: &[u32], usual: f64, work: impl Future<Output = Result<T>>) -> Result<(T, f64)> {
    let begun = Instant::now();
    let before = usage::of(pids)?;
    let done = work.await?;
    settle(pids, usual).await?;
    let used = Duration::from_micros((usage::of(pids)? - before).cpu_us).as_secs_f64();
    let own = used - usual * begun.elapsed().as_secs_f64();
    Ok((done, own.max(0.0) * 1e6))
}
