//! Tests the metrics of a replica's memory, which the benchmark `bench churn` reads to find leaks.

use std::time::Duration;

use anyhow::{Result, ensure};
use cluster_tests::bench::churn::sample::Sample;
use cluster_tests::bench::churn::workload::Workload;
use cluster_tests::cluster::{Cluster, Shape};
use cluster_tests::wait::until;

#[tokio::test(flavor = "multi_thread")]
async fn rounds_of_churn_show_in_the_metrics_of_memory() -> Result<()> {
    const USED_PARTS: &str =
        "cluster_indexes definition_cache document_cache event_ring head_cache log_cache log_memtables state_memtables";
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    cluster.wait_for_features().await?;

    let mut workload = Workload::start(cluster.tenants(&[1])?, 1).await?;
    for _ in 0..2 {
        Box::pin(workload.run_round()).await?;
    }

    until("each part that was used has memory", || async {
        let sample = Sample::take(&cluster, 1, Duration::ZERO).await?;
        for part in USED_PARTS.split(' ') {
            ensure!(sample.parts_mib[part] > 0.0, "{part} is empty: {sample}");
            ensure!(sample.parts_mib[part] < sample.allocated_mib, "{part} has more than is allocated: {sample}");
        }
        Ok(())
    })
    .await?;

    cluster.passed();
    Ok(())
}
