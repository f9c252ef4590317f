//! Tests what the list of a cluster's volume backups shows about each backup, and how a node's reports change that list
//! and the status of the volume.
//!
//! Nodes make the backups with restic, into an S3 bucket. The *epoch* of a control plane is a number that changes each
//! time the control plane is restored from a backup of its state. A restored control plane, a *copy*, can share the
//! bucket with its original.

use axum::body::Body;
use quilt_api_types::volume_backups::VolumeStatus;
use quilt_kube_api::store::PERSISTENT_VOLUMES;
use serde_json::{Value, json};

use super::customer::{Customer, name_file};
use super::restored::serve_nodes_in;

/// Uploads a restic snapshot file. Returns the id of the backup.
async fn upload_snapshot(customer: &Customer, content: &'static [u8], query: &str) -> String {
    let file = name_file("snapshots", content);
    let answer = customer.request("POST", &format!("{file}{query}"), content.into()).await;
    assert_eq!(answer.status(), 200);
    file.replace("snapshots/", "")
}

/// Sends a node's report about a backup task, such as taking or verifying a backup. Returns the volume's status after
/// the report.
async fn report(customer: &Customer, report: Value) -> VolumeStatus {
    customer.plane.agent(&customer.node, "POST", "volumes/pvc-data/report", report).await.expect(200);
    let volume = PERSISTENT_VOLUMES.get(&customer.plane.view().await, &customer.node.cluster, "", "pvc-data");
    VolumeStatus::read(&volume.expect("read").expect("the volume").value)
}

#[tokio::test]
async fn a_backup_keeps_its_facts_when_its_files_are_copied() {
    let mut customer = Customer::start().await;
    upload_snapshot(&customer, b"first", "?bytes=7&moment=files-changed").await;
    upload_snapshot(&customer, b"second", "").await;
    let before = customer.list("").await;
    let first = before.as_array().expect("a list").iter().find(|backup| backup["bytes"] == 7).expect("listed");
    assert_eq!(
        [&first["volume"], &first["epoch"], &first["consistency"]],
        [&json!("pvc-data"), &json!(0), &json!("files-changed")]
    );

    let files = customer.store.0.lock().files.clone();
    for (path, (_, content)) in files.into_iter().rev() {
        customer.store.put(path, content);
    }
    customer.change_replica();
    assert_eq!(customer.list("").await, before);
}

/// A backup comes from a copy of the control plane if its epoch is neither the current one nor a predecessor of it.
/// Here a backup is made in each of the epochs 0, 1 and 2. Every control plane descends from the epoch 0, and
/// `try_sweep` records the epoch 1 as one of this control plane's. Nothing records the epoch 2.
#[tokio::test]
async fn only_the_backups_of_other_epochs_are_those_of_copies() {
    let mut customer = Customer::start().await;
    for (epoch, content) in [(0, b"0"), (1, b"1"), (2, b"2")] {
        serve_nodes_in(&mut customer, epoch);
        upload_snapshot(&customer, content, "").await;
    }
    customer.try_sweep(0, 1).await.expect("swept");

    for own_epoch in [1, 3] {
        serve_nodes_in(&mut customer, own_epoch);
        let listed = customer.list("").await;
        let of_copies = listed.as_array().expect("a list").iter().filter(|backup| backup["is_of_copy"] == true);
        assert_eq!(Vec::from_iter(of_copies.map(|backup| &backup["epoch"])), [2], "in the epoch {own_epoch}");
    }
}

#[tokio::test]
async fn the_check_of_a_node_marks_its_backups() {
    let customer = Customer::start().await;
    let id = upload_snapshot(&customer, b"first", "").await;

    let later_ms = customer.plane.replica.wall_ms() + 1;
    for (check, integrity) in [
        (json!({}), "unverified"),
        (json!({"verified_at_ms": later_ms}), "intact"),
        (json!({"verified_at_ms": later_ms, "needs_repair": true}), "doubtful"),
        (json!({"damaged": [id]}), "damaged"),
    ] {
        assert_eq!(customer.request("POST", "check", check.to_string().into()).await.status(), 200);
        assert_eq!(customer.list("").await[0]["integrity"], integrity);
    }

    assert_eq!(customer.request("POST", "check", "no JSON".into()).await.status(), 400);
    assert_eq!(customer.request("POST", "check", vec![b' '; 1 << 20].into()).await.status(), 413);
}

#[tokio::test]
async fn a_read_only_bucket_is_listed_but_not_changed() {
    let customer = Customer::start().await;
    upload_snapshot(&customer, b"first", "").await;
    customer.put_in_trash("data/00/old", 30);
    customer.store.0.lock().is_read_only = true;
    let before = Vec::from_iter(customer.store.0.lock().files.keys().cloned());

    assert_eq!(customer.list("").await.as_array().map(Vec::len), Some(1));
    assert_eq!(customer.request("GET", "password", Body::empty()).await.status(), 409);
    assert_eq!(customer.send("POST", "data", b"pack").await, 409);
    assert_eq!(customer.send("DELETE", "snapshots", b"first").await, 409);
    let erase = format!("/api/clusters/{}/volume-backups/erase", customer.node.cluster);
    customer.plane.tenant("POST", &erase, json!({"which": "all"})).await.expect(409);
    customer.sweep(0).await;

    assert_eq!(Vec::from_iter(customer.store.0.lock().files.keys().cloned()), before);
}

#[tokio::test]
async fn a_backup_without_its_command_is_no_good_backup() {
    let customer = Customer::start().await;
    for (consistency, counts) in [("command-skipped", false), ("files-changed", true)] {
        let taken = json!({"verb": "take", "state": "succeeded", "message": "", "consistency": consistency});
        assert_eq!(report(&customer, taken).await.backed_up_at.is_some(), counts, "{consistency}");
    }
}

#[tokio::test]
async fn damage_is_remembered_until_a_task_has_repaired_it() {
    let customer = Customer::start().await;
    let end = |verb, state, is_damaged: Option<bool>| json!({"verb": verb, "state": state, "message": "", "is_damaged": is_damaged});

    assert!(report(&customer, end("maintain", "failed", Some(true))).await.is_damaged);
    assert!(report(&customer, end("take", "failed", None)).await.is_damaged);

    let repaired = report(&customer, end("take", "succeeded", Some(false))).await;
    assert!(!repaired.is_damaged);
    assert_eq!(repaired.maintenance, None);
}

#[tokio::test]
async fn an_erased_backup_is_no_good_backup() {
    let customer = Customer::start().await;
    upload_snapshot(&customer, b"first", "").await;
    report(&customer, json!({"verb": "take", "state": "succeeded", "message": ""})).await;

    let progress = json!({"verb": "verify", "state": "running", "message": ""});
    for (which, counts) in [("deleted", true), ("all", false)] {
        customer.ask("POST", "/erase", json!({"which": which})).await;
        assert_eq!(report(&customer, progress.clone()).await.backed_up_at.is_some(), counts, "{which}");
    }
}
