//! Waits for conditions by polling.

use std::future::Future;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// The default time limit of a wait, which is far above what a loaded host with two cores needs.
pub const LIMIT: Duration = Duration::from_secs(120);

/// The pause between two checks grows with the time waited, since a check may start a program or make a connection.
const PAUSE_MIN: Duration = Duration::from_millis(25);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Polls until `check` succeeds. The last error becomes the reason of a timeout.
pub async fn until<T, F>(what: &str, check: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    within(LIMIT, what, check).await
}

/// Polls like [`until`], but gives up after `limit`.
pub async fn within<T, F>(limit: Duration, what: &str, mut check: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let started = Instant::now();
    loop {
        match check().await {
            Ok(found) => return Ok(found),
            Err(reason) if started.elapsed() > limit => bail!("not within {limit:?}: {what}: {reason:#}"),
            Err(_not_yet) => tokio::time::sleep((started.elapsed() / 8).clamp(PAUSE_MIN, PAUSE_MAX)).await,
        }
    }
}
