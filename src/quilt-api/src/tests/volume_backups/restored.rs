//! Tests the volume backups of a control plane and of a *copy* that was restored from a backup of its state. Both use
//! the same S3 bucket. The *epoch* is a number that distinguishes the two: the original has the epoch 0, and each
//! restore starts a new epoch.

use std::sync::Arc;

use quilt_kube_api::store::commit::WritePlan;
use quilt_kube_api::store::{put_record, typed_record};
use serde_json::{Value, json};

use super::customer::Customer;
use super::lifetime::{replace_namespace, start_with_backup, start_with_earlier_backup};
use crate::server::Quilt;
use crate::tenancy::backup_records::{self, PurgeOrder};

/// Returns the epoch of a restore that happens `minutes` from now. The epoch of a restored control plane is the Unix
/// time of the restore in microseconds.
fn choose_epoch(customer: &Customer, minutes: i64) -> u64 {
    customer.plane.replica.wall_ms().saturating_add_signed(minutes * 60_000) * 1_000
}

/// Serves the requests of nodes in `epoch` from now on.
pub(super) fn serve_nodes_in(customer: &mut Customer, epoch: u64) {
    let backup_store = customer.plane.quilt.backups.store.clone();
    let api = Arc::clone(&customer.plane.quilt.api);
    let mut quilt = Quilt::with_backup_store(api, backup_store);
    quilt.backups.epoch = epoch;
    customer.plane.quilt = Arc::new(quilt);
}

/// Deletes the tenant permanently, as if the control plane were in `epoch`.
async fn delete_tenant_in(customer: &Customer, epoch: u64) {
    customer.administer("DELETE", "?now=true", Value::Null).await;

    let key = PurgeOrder::key(&customer.id).expect("a key");
    let (mut order, _): (Value, _) = typed_record(&customer.plane.view().await, &key).expect("read").expect("an order");
    order["epoch"] = json!(epoch);
    let api = &customer.plane.quilt.api;
    backup_records::commit(api, |_| Ok(WritePlan::commit(Vec::new(), vec![put_record(&key, &order)], ())))
        .await
        .expect("stored");
}

#[tokio::test]
async fn a_copy_purges_only_the_tenants_that_it_has_created() {
    for (minutes, left) in [(60, 1), (-60, 0)] {
        let customer = start_with_earlier_backup(1).await;
        let epoch = choose_epoch(&customer, minutes);
        delete_tenant_in(&customer, epoch).await;

        customer.try_sweep(30, epoch).await.expect("swept");
        assert_eq!(customer.store.count_snapshots(), left);
    }
}

#[tokio::test]
async fn an_operator_erases_the_backups_of_an_inherited_tenant() {
    let customer = start_with_backup().await;
    let epoch = choose_epoch(&customer, 60);
    delete_tenant_in(&customer, epoch).await;

    let path = format!("/api/admin/clusters/{}/volume-backups/erase", customer.node.cluster);
    assert_eq!(customer.plane.operator("POST", &path, json!({"which": "all"})).await.expect(200)["backups"], 1);
    customer.try_sweep(1, epoch).await.expect("swept");
    assert!(PurgeOrder::read(&customer.plane.view().await, &customer.id).expect("read").is_none());
}

#[tokio::test]
async fn a_copy_protects_a_tenant_that_was_just_measured() {
    let customer = start_with_backup().await;
    customer.sweep(0).await;
    customer.try_sweep(0, choose_epoch(&customer, 1)).await.expect("swept");

    delete_tenant_in(&customer, 0).await;
    customer.sweep(0).await;
    assert_eq!(customer.store.count_snapshots(), 1);
}

#[tokio::test]
async fn a_copy_takes_no_backups_from_a_namespace_that_it_does_not_know() {
    let customer = start_with_earlier_backup(1).await;
    customer.try_sweep(0, choose_epoch(&customer, 1)).await.expect("swept");

    replace_namespace(&customer, json!("later")).await;
    assert_eq!(customer.send("GET", "snapshots", b"x").await, 200);
}

#[tokio::test]
async fn the_node_of_a_copy_takes_no_backups_from_the_original() {
    let mut customer = start_with_earlier_backup(1).await;
    serve_nodes_in(&mut customer, 1);
    assert_eq!(customer.send("POST", "snapshots", b"y").await, 200);

    serve_nodes_in(&mut customer, 0);
    replace_namespace(&customer, json!("later")).await;
    assert_eq!(customer.send("POST", "snapshots", b"z").await, 200);
    assert_eq!(customer.ask("POST", "/erase", json!({"which": "earlier"})).await["backups"], 0);
    assert_eq!(customer.send("GET", "snapshots", b"x").await, 200);

    // The original is now restored as well, so its epoch is later than that of the copy.
    serve_nodes_in(&mut customer, 2);
    assert_eq!(customer.send("GET", "snapshots", b"x").await, 200);

    replace_namespace(&customer, json!("last")).await;
    assert_eq!(customer.send("GET", "snapshots", b"x").await, 404);
}

#[tokio::test]
async fn a_copy_keeps_the_owners_that_its_original_has_confirmed() {
    let mut customer = start_with_backup().await;
    replace_namespace(&customer, json!("later")).await;

    serve_nodes_in(&mut customer, 1);
    assert_eq!(customer.send("GET", "snapshots", b"x").await, 404);
}

#[tokio::test]
async fn a_copy_protects_its_tenants_although_it_cannot_list_the_clusters() {
    let customer = start_with_backup().await;
    customer.store.0.lock().fails_to_list_directories = true;

    assert!(customer.try_sweep(0, 1).await.is_err());
    assert_eq!(customer.store.count_paths_with(&format!(".tenants/{}/1", customer.id)), 1);
}

#[tokio::test]
async fn a_copy_leaves_the_trash_alone_for_a_week() {
    let customer = start_with_backup().await;
    customer.put_in_trash("data/old", 30);
    for (days, left) in [(0, 1), (9, 0)] {
        customer.try_sweep(days, choose_epoch(&customer, 1)).await.expect("swept");
        assert_eq!(customer.store.count_paths_with("data/old"), left);
    }
}

#[tokio::test]
async fn every_epoch_keeps_the_trash_for_a_week_after_its_tenant_was_disabled() {
    let customer = start_with_backup().await;
    customer.put_in_trash("data/old", 0);
    customer.administer("PATCH", "", json!({"disabled": true})).await;
    customer.sweep(30).await;

    customer.administer("PATCH", "", json!({"disabled": false})).await;
    for (days, epoch, left) in [(31, choose_epoch(&customer, 1), 1), (36, 0, 1), (38, 0, 0)] {
        customer.try_sweep(days, epoch).await.expect("swept");
        assert_eq!(customer.store.count_paths_with("data/old"), left, "after {days} days");
    }
}

#[tokio::test]
async fn a_restore_lifts_no_budget() {
    let customer = start_with_earlier_backup(60 << 30).await;
    customer.store.put(format!(".tenants/{}/0", customer.id), "1".into());

    customer.try_sweep(0, choose_epoch(&customer, 1)).await.expect("swept");
    assert_eq!(customer.administer("PATCH", "/budget", json!({})).await["budget"]["backup_bytes"], 100_i64 << 30);
}
