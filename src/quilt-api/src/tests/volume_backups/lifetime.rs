//! Tests the limit on the size of a tenant's volume backups (its *budget*), and what happens to backups when files,
//! namespaces, clusters and tenants are deleted.
//!
//! The backups are files in an S3 bucket. Deleted files stay in a *trash* directory for a week. The *sweep* is the
//! leader's periodic maintenance of the bucket. It has several jobs, and a *round* is one run of a job. A *customer* is
//! the fixture: a tenant with a cluster, a node, and a PersistentVolumeClaim that asks for backups.

use std::sync::Arc;

use quilt_kube_api::store::NAMESPACES;
use quilt_kube_api::store::commit::WritePlan;
use quilt_proto::Op;
use quilt_values::volumes::SOURCE;
use serde_json::{Value, json};
use tokio::task::yield_now;
use tokio::time::timeout;

use super::customer::{Customer, name_file};
use super::{HASH, bind, send};
use crate::tenancy::backup_records::{self, PurgeOrder};
use crate::tests::LONG;
use crate::volume_backups::sweep::{FILES_PER_ROUND, Sweep, SweepJob, SweepSchedule, sweep_backups};

/// Starts a customer whose claim has one backup, with the content `x`.
pub(super) async fn start_with_backup() -> Customer {
    let customer = Customer::start().await;
    assert_eq!(customer.send("POST", "snapshots", b"x").await, 200);
    customer
}

/// Stores a backup as quiltd 0.4.0 did: only in the bucket, without any record in the replicated state.
pub(super) async fn start_with_earlier_backup(bytes: u64) -> Customer {
    let customer = Customer::start().await;
    customer.store.put(format!("{}/default/data/snapshots/{HASH}", customer.node.cluster), "x".into());
    for (file, _) in customer.store.0.lock().files.values_mut() {
        file.bytes = bytes;
    }
    customer
}

/// A leader that keeps the schedules of its sweep jobs from one round to the next.
struct Leader<'a> {
    customer: &'a Customer,
    start_ms: u64,
    jobs: Vec<(SweepJob, SweepSchedule)>,
}

impl<'a> Leader<'a> {
    fn new(customer: &'a Customer) -> Self {
        let jobs = Vec::from(SweepJob::ALL.map(|job| (job, SweepSchedule::default())));
        Self { customer, start_ms: customer.plane.replica.wall_ms(), jobs }
    }

    /// Runs a round of each job as it would run `seconds` after the start. Returns whether any job has failed.
    async fn fails_after(&mut self, seconds: u64) -> bool {
        let api = &*self.customer.plane.quilt.api;
        let sweep = Sweep { api, store: &self.customer.store, epoch: 0, now_ms: self.start_ms + seconds * 1_000 };

        let mut has_failed = false;
        for (job, schedule) in &mut self.jobs {
            has_failed |= sweep.run(*job, schedule).await.is_err();
        }
        has_failed
    }
}

/// Gives the namespace `default` another uid, and returns the former one.
pub(super) async fn replace_namespace(customer: &Customer, uid: Value) -> Value {
    let found = NAMESPACES.get(&customer.plane.view().await, &customer.node.cluster, "", "default");
    let mut namespace = found.expect("read").expect("the namespace");
    let former = std::mem::replace(&mut namespace.value["metadata"]["uid"], uid);
    customer.plane.store(&namespace).await;
    former
}

#[tokio::test]
async fn the_budget_holds_on_every_replica_until_the_owner_makes_room() {
    let mut customer = Customer::start().await;
    customer.administer("PATCH", "/budget", json!({"backup_bytes": 250_000})).await;

    let packs = [1, 2, 3].map(|byte: u8| vec![byte; 100_000]);
    for (pack, status) in packs.iter().zip([200, 200, 403]) {
        customer.change_replica();
        assert_eq!(customer.send("POST", "data", pack).await, status);
    }
    assert_eq!(customer.administer("PATCH", "/budget", json!({})).await["usage"]["backup_bytes"], 204_096);

    let path = format!("volumes/pvc-data/restic/own/{}", name_file("data", &packs[2]));
    let token = [("X-Quilt-Node-Token", customer.node.token.as_str())];
    customer
        .plane
        .send("POST", &customer.node.path(&path), &token, packs[2].clone())
        .await
        .refused(403, "BUDGET_EXCEEDED");

    assert_eq!(customer.send("DELETE", "data", &packs[0]).await, 200);
    customer.sweep(0).await;
    assert_eq!(customer.send("POST", "data", &packs[2]).await, 403, "the trash counts");

    customer.ask("POST", "/erase", json!({"which": "deleted"})).await;
    assert_eq!(customer.send("POST", "data", &packs[2]).await, 200);
    assert_eq!(customer.send("GET", "data", &packs[1]).await, 200);
}

#[tokio::test]
async fn a_tenant_beyond_its_budget_can_prune() {
    let customer = start_with_backup().await;
    customer.administer("PATCH", "/budget", json!({"backup_bytes": 0})).await;

    for (kind, status) in [("locks", 200), ("index", 200), ("data", 403), ("snapshots", 403)] {
        assert_eq!(customer.send("POST", kind, b"y").await, status, "{kind}");
    }
}

#[tokio::test]
async fn large_backups_of_an_earlier_release_get_no_limit() {
    for (bytes, limit) in [(1 << 30, 100_i64 << 30), (200 << 30, -1)] {
        let customer = start_with_earlier_backup(bytes).await;
        customer.sweep(0).await;

        let tenant = customer.administer("PATCH", "/budget", json!({})).await;
        assert_eq!(tenant["usage"]["backup_bytes"], bytes + 4_096);
        assert_eq!(tenant["budget"]["backup_bytes"], limit);
    }
}

#[tokio::test]
async fn the_node_of_a_disabled_tenant_only_reads() {
    let customer = start_with_backup().await;
    customer.administer("PATCH", "", json!({"disabled": true})).await;

    for (method, status) in [("POST", 403), ("DELETE", 403), ("GET", 200)] {
        assert_eq!(customer.send(method, "snapshots", b"x").await, status, "{method}");
    }
}

#[tokio::test]
async fn what_a_node_deletes_comes_back_with_its_time_for_a_week() {
    let customer = start_with_backup().await;
    let listed = customer.list("").await;

    for (days, expected) in [(1, &listed), (6, &listed), (8, &json!([]))] {
        assert_eq!(customer.send("DELETE", "snapshots", b"x").await, 200);
        assert_eq!(customer.list("").await, json!([]));
        assert_eq!(customer.list("?deleted=true").await, listed);

        customer.sweep(days).await;
        customer.ask("POST", "/undelete", json!({})).await;
        assert_eq!(customer.list("").await, *expected, "after {days} days");
    }
}

#[tokio::test]
async fn a_node_cannot_change_the_keys_of_a_repository() {
    let customer = Customer::start().await;
    assert_eq!(customer.send("POST", "keys", b"x").await, 200);
    assert_eq!(customer.request("POST", "config", "x".into()).await.status(), 200);

    assert_eq!(customer.send("DELETE", "keys", b"x").await, 409);
    assert_eq!(customer.send("POST", "keys", b"y").await, 409);
}

#[tokio::test]
async fn a_new_namespace_needs_a_grant_for_the_backups_of_an_earlier_one() {
    let upgraded = start_with_earlier_backup(1).await;
    upgraded.sweep(0).await;
    for customer in [start_with_backup().await, upgraded] {
        let Customer { plane, node, .. } = &customer;

        let first = replace_namespace(&customer, json!("second")).await;
        assert_eq!(customer.send("GET", "snapshots", b"x").await, 404);
        assert_eq!(customer.send("POST", "snapshots", b"y").await, 200);

        replace_namespace(&customer, json!("third")).await;
        let listed = customer.list(&format!("?into={}", node.cluster)).await;
        for backup in [&listed[0], &listed[1]] {
            assert_eq!(backup["is_of_earlier_namespace"], true);
            let file = format!("pvc-copy/restic/source/snapshots/{}", backup["id"].as_str().expect("an ID"));
            for (grant, status) in [(&Value::Null, 404), (&json!("00.default_second"), 403), (&backup["grant"], 200)] {
                let source = json!({"claim": "data", "backup": backup["id"], "grant": grant});
                bind(plane, node, "copy", [json!({}), json!({SOURCE: source.to_string()})]).await;
                assert_eq!(send(plane, node, "GET", &file).await.0, status, "{source}");
            }
        }

        // Undoing the deletion of a namespace brings it back with its former uid.
        replace_namespace(&customer, first).await;
        assert_eq!(customer.ask("POST", "/erase", json!({"which": "earlier"})).await["backups"], 1);
        assert_eq!(customer.send("GET", "snapshots", b"x").await, 200);
    }
}

#[tokio::test]
async fn only_its_tenant_erases_the_backups_of_a_deleted_cluster() {
    let customer = start_with_backup().await;
    let path = format!("/api/clusters/{}", customer.node.cluster);
    customer.plane.tenant("DELETE", &format!("{path}?now=true"), Value::Null).await.expect(200);

    let other = Customer::join(&customer.plane, &customer.store, "other").await;
    other.plane.tenant("POST", &format!("{path}/volume-backups/erase"), json!({"which": "all"})).await.expect(404);

    assert_eq!(customer.ask("POST", "/erase", json!({"which": "all"})).await["backups"], 1);
    assert_eq!(customer.administer("PATCH", "/budget", json!({})).await["usage"]["backup_bytes"], 0);
}

#[tokio::test]
async fn backups_go_with_the_final_deletion_of_their_tenant() {
    let customer = start_with_backup().await;
    let cluster = &customer.node.cluster;
    let other = Customer::join(&customer.plane, &customer.store, "other").await;
    assert_eq!(other.send("POST", "snapshots", b"x").await, 200);
    customer.store.put(format!("unknown/default/data/snapshots/{HASH}"), "x".into());
    customer.plane.tenant("DELETE", &format!("/api/clusters/{cluster}?now=true"), Value::Null).await.expect(200);

    for (method, rest) in [("DELETE", ""), ("POST", "/undelete")] {
        customer.administer(method, rest, Value::Null).await;
        customer.sweep(1).await;
        assert_eq!(customer.store.count_snapshots(), 3, "after {method}");
    }

    customer.administer("DELETE", "?now=true", Value::Null).await;
    customer.store.0.lock().undeletable = Some("/");
    assert!(customer.try_sweep(1, 0).await.is_err());

    customer.store.0.lock().undeletable = None;
    customer.sweep(1).await;
    assert_eq!(customer.store.count_paths_with(cluster), 0);
    assert_eq!(customer.store.count_snapshots(), 2);
    assert!(PurgeOrder::read(&customer.plane.view().await, &customer.id).expect("read").is_none());
}

#[tokio::test]
async fn only_the_epoch_that_deleted_a_tenant_purges_its_backups() {
    let customer = start_with_earlier_backup(1).await;
    customer.administer("DELETE", "?now=true", Value::Null).await;

    for (epoch, left) in [(1, 1), (0, 0)] {
        customer.try_sweep(30, epoch).await.expect("swept");
        assert_eq!(customer.store.count_snapshots(), left);
    }
}

#[tokio::test]
async fn a_purge_waits_while_another_control_plane_has_the_tenant() {
    let customer = start_with_backup().await;
    customer.try_sweep(0, 1).await.expect("swept");
    customer.administer("DELETE", "?now=true", Value::Null).await;

    for (days, left) in [(6, 1), (8, 0)] {
        customer.sweep(days).await;
        assert_eq!(customer.store.count_snapshots(), left);
    }
}

#[tokio::test]
async fn an_undelete_leaves_only_recent_copies_in_the_trash() {
    for (days, copies) in [(0, 2), (2, 1)] {
        let customer = Customer::start().await;
        customer.put_in_trash(&name_file("snapshots", b"x"), days);

        for backups in [1, 0] {
            assert_eq!(customer.ask("POST", "/undelete", json!({})).await["backups"], backups);
        }

        assert_eq!(customer.store.count_snapshots(), copies);
        assert_eq!(customer.list("?deleted=true").await, json!([]));
    }
}

#[tokio::test]
async fn an_erase_does_not_delay_the_expiry() {
    let customer = start_with_backup().await;
    customer.put_in_trash("data/old", 30);

    customer.ask("POST", "/erase", json!({"which": "earlier"})).await;
    customer.sweep(0).await;
    assert_eq!(customer.store.count_paths_with("data/old"), 0);
}

#[tokio::test]
async fn backups_stay_earlier_after_the_deletion_of_their_cluster() {
    let customer = start_with_backup().await;

    replace_namespace(&customer, json!("second")).await;
    customer.plane.tenant("DELETE", &format!("/api/clusters/{}", customer.node.cluster), Value::Null).await.expect(200);

    assert_eq!(customer.list("").await[0]["is_of_earlier_namespace"], true);
}

#[tokio::test]
async fn backups_stay_earlier_after_the_deletion_of_the_later_namespace() {
    let customer = start_with_backup().await;
    for uid in ["second", "last"] {
        replace_namespace(&customer, json!(uid)).await;
        assert_eq!(customer.send("POST", "snapshots", b"y").await, 200);
    }

    let key = NAMESPACES.key(&customer.node.cluster, "", "default").expect("a key");
    let api = &customer.plane.quilt.api;
    backup_records::commit(api, |_| Ok(WritePlan::commit(Vec::new(), vec![Op::delete(&key)], ())))
        .await
        .expect("deleted");

    assert_eq!(customer.ask("POST", "/erase", json!({"which": "earlier"})).await["backups"], 2);
    assert_eq!(customer.list("").await[0]["repository"], "default_last/data");
}

#[tokio::test]
async fn a_round_expires_or_purges_only_so_many_files_of_a_tenant() {
    let customer = start_with_backup().await;
    for number in 0..2 * FILES_PER_ROUND {
        customer.put_in_trash(&format!("data/{number}"), 30);
    }

    // One round deletes half of the files in the trash. Three other files stay too: the backup, its entry in the
    // catalog (the list of backups), and the file that says which namespace the backups belong to.
    customer.sweep(0).await;
    assert_eq!(customer.store.count_paths_with(&customer.node.cluster), FILES_PER_ROUND + 3);

    customer.administer("DELETE", "?now=true", Value::Null).await;
    for left in [3, 0] {
        customer.sweep(1).await;
        assert_eq!(customer.store.count_paths_with(&customer.node.cluster), left);
    }
}

#[tokio::test]
async fn an_unfinished_expiry_leaves_no_index_without_its_packs() {
    let customer = start_with_backup().await;
    for number in 0..FILES_PER_ROUND {
        customer.put_in_trash(&format!("data/pack-{number}"), 30);
    }
    customer.put_in_trash("index/expired", 30);
    customer.put_in_trash("snapshots/expired", 29);

    customer.sweep(0).await;
    assert_eq!(customer.store.count_paths_with("/expired"), 0);
    assert_eq!(customer.store.count_paths_with("/pack-"), 2);
}

#[tokio::test]
async fn an_undeletable_file_keeps_only_the_trash_of_its_repository() {
    let customer = start_with_backup().await;
    customer.put_in_trash("index/stuck", 30);
    customer.put_in_trash("data/needed", 30);
    customer.store.put(format!("{}/default/later/trash/1/data/other", customer.node.cluster), "x".into());
    customer.store.0.lock().undeletable = Some("/stuck");

    assert!(customer.try_sweep(0, 0).await.is_err());
    assert_eq!(customer.store.count_paths_with("/needed"), 1);
    assert_eq!(customer.store.count_paths_with("/other"), 0);
    assert_eq!(customer.read_usage().await, 5 * 4_096);
}

#[tokio::test]
async fn only_the_tenant_whose_expiry_has_failed_waits_for_a_minute() {
    let customer = start_with_backup().await;
    customer.put_in_trash("index/stuck", 30);
    customer.store.0.lock().undeletable = Some("/stuck");

    let other = Customer::join(&customer.plane, &customer.store, "other").await;
    assert_eq!(other.send("POST", "snapshots", b"x").await, 200);
    for number in 0..=FILES_PER_ROUND {
        other.put_in_trash(&format!("data/pack-{number}"), 30);
    }

    let api = &*customer.plane.quilt.api;
    let start_ms = api.replica.wall_ms();
    let mut schedule = SweepSchedule::default();
    for (seconds, fails, packs) in [(0, true, 1), (10, false, 0), (60, true, 0)] {
        let sweep = Sweep { api, store: &customer.store, epoch: 0, now_ms: start_ms + seconds * 1_000 };
        assert_eq!(sweep.run(SweepJob::ExpireAndMeasure, &mut schedule).await.is_err(), fails, "after {seconds} s");
        assert_eq!(customer.store.count_paths_with("/pack-"), packs, "after {seconds} s");
    }
}

#[tokio::test]
async fn a_round_with_failures_expires_only_so_many_files() {
    let customer = start_with_backup().await;
    for claim in ["one", "two"] {
        let trash = format!("{}/default/{claim}/trash/1/data", customer.node.cluster);
        for number in 1..FILES_PER_ROUND {
            customer.store.put(format!("{trash}/pack-{number}"), "x".into());
        }
        customer.store.put(format!("{trash}/stuck"), "x".into());
    }
    customer.store.0.lock().undeletable = Some("/stuck");

    assert!(customer.try_sweep(0, 0).await.is_err());
    assert_eq!(customer.store.count_paths_with("/pack-"), FILES_PER_ROUND - 1);
}

#[tokio::test]
async fn the_files_behind_an_undeletable_one_do_not_use_up_a_round() {
    let customer = start_with_backup().await;
    for claim in ["one", "two"] {
        let trash = format!("{}/default/{claim}/trash/1/data", customer.node.cluster);
        customer.store.put(format!("{trash}/first"), "x".into());
        for number in 0..FILES_PER_ROUND {
            customer.store.put(format!("{trash}/stuck-{number}"), "x".into());
        }
    }
    customer.store.0.lock().undeletable = Some("/stuck");

    assert!(customer.try_sweep(0, 0).await.is_err());
    assert_eq!(customer.store.count_paths_with("/first"), 0);
}

#[tokio::test]
async fn a_bucket_that_cannot_be_opened_is_tried_once_a_minute() {
    let customer = start_with_backup().await;
    customer.store.0.lock().fails_to_open = true;

    let mut leader = Leader::new(&customer);
    for (seconds, fails) in [(0, true), (10, false), (60, true), (70, false)] {
        assert_eq!(leader.fails_after(seconds).await, fails, "after {seconds} s");
    }

    customer.store.0.lock().fails_to_open = false;
    assert!(!leader.fails_after(120).await);
    assert_eq!(customer.store.count_paths_with(".tenants/"), 1);
}

#[tokio::test]
async fn clusters_that_cannot_be_listed_are_tried_once_a_minute() {
    let customer = start_with_earlier_backup(1).await;
    customer.store.0.lock().fails_to_list_directories = true;

    let mut leader = Leader::new(&customer);
    for (seconds, fails) in [(0, true), (10, false), (60, true), (70, false)] {
        assert_eq!(leader.fails_after(seconds).await, fails, "after {seconds} s");
    }

    customer.store.0.lock().fails_to_list_directories = false;
    assert!(!leader.fails_after(120).await);
    assert_eq!(customer.store.count_paths_with(".tenants/"), 1);
}

#[tokio::test]
async fn an_unreadable_owner_causes_no_further_measurement() {
    let customer = start_with_backup().await;
    customer.store.0.lock().unreadable = Some("/.owner");

    let mut leader = Leader::new(&customer);
    assert!(leader.fails_after(0).await);

    // This file is written directly to the bucket, so it counts towards the tenant's usage only when the sweep measures
    // the bucket.
    customer.put_in_trash("data/uncounted", 0);
    for (seconds, files) in [(60, 3), (3_600, 4)] {
        assert!(leader.fails_after(seconds).await);
        assert_eq!(customer.read_usage().await, files * 4_096, "after {seconds} s");
    }
}

#[tokio::test]
async fn an_unreadable_owner_leaves_no_other_directory_to_a_new_namespace() {
    let customer = start_with_earlier_backup(1).await;
    customer.store.put(format!("{}/broken/data/config", customer.node.cluster), "x".into());
    customer.store.0.lock().unreadable = Some("/broken/.owner");
    assert!(customer.try_sweep(0, 0).await.is_err());

    replace_namespace(&customer, json!("second")).await;
    assert_eq!(customer.send("GET", "snapshots", b"x").await, 404);
}

#[tokio::test]
async fn the_first_round_covers_all_earlier_clusters_in_any_order_of_the_jobs() {
    let customer = start_with_backup().await;
    let idle = customer.plane.cluster("idle", "10.43.0.0/16", 24).await;
    let path = format!("{idle}/default/data/snapshots/{HASH}");
    customer.store.put(path.clone(), "x".into());
    customer.store.0.lock().files.get_mut(&path).expect("the file").0.bytes = 200 << 30;

    let mut leader = Leader::new(&customer);
    leader.jobs.reverse();
    assert!(!leader.fails_after(0).await);

    assert_eq!(customer.administer("PATCH", "/budget", json!({})).await["budget"]["backup_bytes"], -1);
    assert_eq!(customer.store.count_paths_with(&format!("{idle}/default/.owner")), 1);
}

#[tokio::test]
async fn jobs_that_record_a_cluster_at_the_same_time_do_not_fail() {
    let customer = start_with_earlier_backup(1).await;
    let store = customer.store.clone();
    let written = async move {
        while store.count_paths_with("/.owner") == 0 || store.count_paths_with(".tenants/") == 0 {
            yield_now().await;
        }
    };

    let api = Arc::clone(&customer.plane.quilt.api);
    let sweeping = tokio::spawn(sweep_backups(api, Arc::new(customer.store.clone()), written));
    timeout(3 * LONG, sweeping).await.expect("no job waits for a minute").expect("no panic");
}

#[tokio::test]
async fn a_mistyped_name_is_not_found() {
    let customer = start_with_backup().await;
    let own = customer.node.cluster.as_str();

    for (cluster, namespace, claim) in [(own, None, Some("typo")), (own, Some("typo"), None), ("typo", None, None)] {
        for verb in ["undelete", "erase"] {
            let path = format!("/api/admin/clusters/{cluster}/volume-backups/{verb}");
            let body = json!({"which": "all", "namespace": namespace, "claim": claim});
            customer.plane.operator("POST", &path, body).await.refused(404, "NOT_FOUND");
        }
    }
}

#[tokio::test]
async fn a_backup_that_is_uploaded_again_keeps_its_time() {
    let customer = start_with_backup().await;
    let listed = customer.list("").await;
    assert_eq!(customer.send("POST", "snapshots", b"x").await, 200);
    assert_eq!(customer.list("").await, listed);
}

#[tokio::test]
async fn a_lock_is_small_and_is_refunded_once() {
    let customer = start_with_backup().await;
    customer.administer("PATCH", "/budget", json!({"backup_bytes": 0})).await;
    assert_eq!(customer.send("POST", "locks", &[0; 4_097]).await, 413);

    for (method, files) in [("POST", 4), ("DELETE", 3), ("DELETE", 3)] {
        assert_eq!(customer.send(method, "locks", b"y").await, 200);
        assert_eq!(customer.read_usage().await, files * 4_096, "after {method}");
    }
}
