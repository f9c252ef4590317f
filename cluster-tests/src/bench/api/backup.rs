//! Measures the latency of writes while the leader takes and verifies a backup, and compares it with the latency over
//! an equally long time afterwards.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::FutureExt;
use quilt_test_support::Rng;
use serde_json::{Value, json};

use super::super::pairs::{Pair, Row};
use super::super::servers::Servers;
use super::super::slices::Measured;
use super::Plan;
use super::case::{self, Case};
use crate::client::{CONFIG_MAPS, Client};
use crate::wait::until;

pub(super) const PAIRS_MAX: usize = 5;
const BACKUPS: &str = "/api/admin/backups";

/// Adds ConfigMaps with `mib` MiB of random text in total, which the store cannot compress.
pub async fn fill_state(client: &Client, mib: u64) -> Result<()> {
    let mut rng = Rng::new(mib);
    for _ in 0..mib * 16 {
        let text: String = rng.bytes(64 << 10).into_iter().map(|byte| char::from(b'#' + byte % 56)).collect();
        let object = json!({"metadata": {"generateName": "noise-"}, "data": {"text": text}});
        until("there is room", || async { client.post(CONFIG_MAPS, &object).await?.expect(201) }).await?;
    }
    Ok(())
}

/// Writes one object after the other until `end` completes. Returns the p99 latency in milliseconds, and the result of
/// `end`.
async fn measure_p99<T>(client: &Client, case: &Case, end: impl Future<Output = T>) -> Result<(f64, T)> {
    let object = json!({"metadata": {"generateName": "beside-"}, "data": {"text": "x".repeat(case.size.value_bytes)}});
    let mut end = std::pin::pin!(end);
    let mut times = Vec::new();
    loop {
        let began = Instant::now();
        client.post(CONFIG_MAPS, &object).await?.expect(201)?;
        times.push(began.elapsed());
        if let Some(result) = end.as_mut().now_or_never() {
            times.sort_unstable();
            return Ok((times[times.len() * 99 / 100].as_secs_f64() * 1_000.0, result));
        }
    }
}

pub(super) async fn beside(plan: &Plan, servers: &Servers, case: &Case, say: &mut dyn FnMut(&str)) -> Result<Measured> {
    let cluster = servers.cluster()?;
    cluster.wait_for_features().await?;
    let client = cluster.admin(cluster.leader().await?)?;

    say(&format!("  writing {} MiB", plan.backup_mib));
    fill_state(&client, plan.backup_mib).await?;

    let mut latencies = Vec::new();
    let mut times = Vec::new();
    let mut sizes = Vec::new();
    for _ in 0..plan.slices.pairs.min(PAIRS_MAX) {
        let request = client.separate()?.request(http::Method::POST, BACKUPS).timeout(Duration::from_secs(3_600));
        let began = Instant::now();
        let (during, response) = measure_p99(&client, case, tokio::spawn(request.send())).await?;
        let took = began.elapsed();
        let taken: Value = response??.json().await?;
        ensure!(taken["errors"] == json!([]), "the backup failed: {taken}");

        let (without, ()) = measure_p99(&client, case, tokio::time::sleep(took)).await?;
        say(&format!("  {during:.2} ms with a backup of {took:.1?}, {without:.2} ms without"));

        latencies.push(Pair { ours: during, peer: Some(without) });
        times.push(Pair { ours: took.as_secs_f64(), peer: None });
        sizes.push(Pair { ours: taken["backups"][0]["bytes"].as_f64().context("a size")? / 1_048_576.0, peer: None });
    }

    let rows =
        [(case::BACKUP_CREATE, "ms", &latencies), (case::BACKUP_TIME, "s", &times), (case::BACKUP_SIZE, "MiB", &sizes)];
    let rows = rows.into_iter().filter_map(|(name, unit, pairs)| Row::of(case.row(name), unit, pairs)).collect();
    Ok(Measured { baseline: Some("the same writes without a backup"), ..Measured::counted(rows, times.len()) })
}
