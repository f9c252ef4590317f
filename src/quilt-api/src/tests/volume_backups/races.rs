//! Tests the undelete of volume backups, which restores their deleted files, in the middle of other work on the same
//! files.

use futures::FutureExt;
use serde_json::json;

use super::HASH;
use super::lifetime::start_with_backup;

#[tokio::test]
async fn an_undelete_during_a_deletion_loses_no_file() {
    let customer = start_with_backup().await;
    let listed = customer.list("").await;
    let undelete = || customer.ask("POST", "/undelete", json!({})).boxed_local();

    let path = format!("{}/default/data/snapshots/{HASH}", customer.node.cluster);
    customer.store.interleave(path, customer.send("DELETE", "snapshots", b"x"), undelete()).await;
    undelete().await;
    assert_eq!(customer.list("").await, listed);
}

#[tokio::test]
async fn a_measurement_during_an_undelete_misses_no_file() {
    let customer = start_with_backup().await;
    assert_eq!(customer.send("DELETE", "snapshots", b"x").await, 200);

    let cluster = &customer.node.cluster;
    let undelete = customer.ask("POST", "/undelete", json!({})).boxed_local();
    customer.store.interleave(cluster.clone(), customer.sweep(0).boxed_local(), undelete).await;
    assert_eq!(customer.read_usage().await, customer.store.count_paths_with(cluster) * 4_096);
}
