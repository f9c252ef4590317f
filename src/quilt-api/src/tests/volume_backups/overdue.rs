//! Tests which PersistentVolumeClaims raise the alarm for overdue or damaged backups, and when. The *survey* finds
//! these claims, and a *round* is one run of it. The *period* of a claim is the interval at which it asks for backups.

use std::time::Duration;

use quilt_api_types::status::ClaimBackups;
use quilt_api_types::volume_backups::STATUS;
use quilt_kube_api::store::{NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, ResourceKind, StoredObject};
use quilt_proto::{Op, Txn};
use quilt_values::field;
use quilt_values::volumes::{BACKUP_EVERY, CREATED, FILLED_FOR};
use quilt_values::well_known::AGENT_VERSION;
use serde_json::{Value, json};

use super::bind;
use super::customer::Customer;
use crate::tests::LONG;
use crate::volume_backups::overdue::ClaimSurvey;
use crate::volume_backups::tasks::CLASSES;

/// The Unix time at which each test starts. Other times are seconds after it.
const START: u64 = 1_000_000;
const HOUR: u64 = 3_600;
/// The age at which the last backup of a claim with a period of one hour becomes overdue.
const LIMIT: u64 = 2 * HOUR + 30;

/// A tenant whose claim `data` asks for a backup every hour. No Pod has used the claim yet.
struct Bench {
    customer: Customer,
    survey: ClaimSurvey,
}

impl Bench {
    async fn start() -> Self {
        Self { customer: Customer::start().await, survey: ClaimSurvey::new(Duration::MAX) }
    }

    /// Runs a round of the survey `after` seconds after the start.
    async fn judge(&mut self, after: u64) -> ClaimBackups {
        self.survey.run_round(&self.customer.plane.view().await, START + after)
    }

    /// Returns the number of overdue claims at each of these times.
    async fn count_overdue<const N: usize>(&mut self, times: [u64; N]) -> [u64; N] {
        let mut counts = [0; N];
        for (count, after) in counts.iter_mut().zip(times) {
            *count = self.judge(after).await.overdue;
        }
        counts
    }

    async fn change(&self, kind: ResourceKind, namespace: &str, name: &str, path: &[&str], value: Value) {
        let Customer { plane, node, .. } = &self.customer;
        let mut object = kind.get(&plane.view().await, &node.cluster, namespace, name).expect("read").expect("found");
        field::set(&mut object.value, path, value);
        plane.store(&object).await;
    }

    async fn change_volume(&self, path: &[&str], value: Value) {
        self.change(PERSISTENT_VOLUMES, "", "pvc-data", path, value).await;
    }

    async fn change_claim(&self, path: &[&str], value: Value) {
        self.change(PERSISTENT_VOLUME_CLAIMS, "default", "data", path, value).await;
    }

    async fn set_period(&self, every: &str) {
        self.change_claim(&["metadata", "annotations", BACKUP_EVERY], json!(every)).await;
    }

    /// Sets the volume's backup status, and marks its directory as created.
    async fn set_status(&self, status: Value) {
        self.change_volume(&["metadata", "annotations"], json!({CREATED: "mark", STATUS: status.to_string()})).await;
    }
}

#[tokio::test]
async fn two_periods_without_a_good_backup_are_an_alarm() {
    let mut bench = Bench::start().await;
    bench.set_status(json!({"backed_up_at": START})).await;
    assert_eq!(bench.count_overdue([0, LIMIT, LIMIT + 1]).await, [0, 0, 1]);

    let report = bench.judge(LIMIT + 1).await;
    let example = json!({"cluster": bench.customer.node.cluster, "cluster_name": "c", "namespace": "default",
        "claim": "data", "age_seconds": LIMIT + 1, "is_overdue": true, "cause": "its node n1 has reported no result"});
    let expected = json!({"scheduled": 1, "overdue": 1, "unverified": 0, "at_risk": 1, "oldest_age_seconds": LIMIT + 1,
        "examples": [example]});
    assert_eq!(json!(report), expected);

    let failure = json!({"at": START + LIMIT, "is_failed": true, "message": "x".repeat(1_000)});
    bench.set_status(json!({"backed_up_at": START, "backup": failure})).await;
    assert_eq!(bench.judge(LIMIT + 2).await.examples[0].cause, "x".repeat(200) + "…");

    bench.set_status(json!({"backed_up_at": START + LIMIT})).await;
    assert_eq!(bench.judge(LIMIT + 3).await.at_risk, 0);
}

#[tokio::test]
async fn only_a_claim_with_data_needs_a_backup() {
    let mut bench = Bench::start().await;
    assert_eq!(bench.count_overdue([0, 9 * HOUR]).await, [0, 0]);

    bench.change_volume(&["spec", "csi", "driver"], json!("disks.example.com")).await;
    assert_eq!(bench.count_overdue([10 * HOUR, 13 * HOUR]).await, [0, 1]);
    assert!(bench.judge(13 * HOUR).await.examples[0].cause.starts_with("only the directories"));

    bench.change_volume(&["spec", "claimRef", "uid"], json!("another")).await;
    assert_eq!(bench.judge(13 * HOUR).await, ClaimBackups::default());
}

#[tokio::test]
async fn a_directory_of_an_old_agent_may_have_data() {
    let mut bench = Bench::start().await;
    bench.change(NODES, "", "n1", &["metadata", "annotations", AGENT_VERSION], json!("quilt-agent/0.3.0")).await;
    assert_eq!(bench.count_overdue([0, LIMIT]).await, [0, 1]);
}

#[tokio::test]
async fn a_new_schedule_or_volume_has_two_periods() {
    let mut bench = Bench::start().await;
    bench.set_status(json!({"backed_up_at": 1})).await;
    bench.set_period("off").await;
    assert_eq!(bench.judge(0).await, ClaimBackups::default());

    bench.set_period("1h").await;
    assert_eq!(bench.count_overdue([HOUR, HOUR + LIMIT, HOUR + LIMIT + 1]).await, [0, 0, 1]);

    bench.set_status(json!({})).await;
    bench.change_volume(&["metadata", "uid"], json!("another")).await;
    assert_eq!(bench.count_overdue([9 * HOUR, 9 * HOUR + LIMIT, 9 * HOUR + LIMIT + 1]).await, [0, 0, 1]);
}

#[tokio::test]
async fn another_period_neither_raises_nor_ends_the_alarm_at_once() {
    let mut bench = Bench::start().await;
    bench.set_status(json!({"backed_up_at": START})).await;
    bench.judge(0).await;

    bench.set_period("10s").await;
    assert_eq!(bench.count_overdue([HOUR, HOUR + 50, HOUR + 51]).await, [0, 0, 1]);

    bench.set_period("daily").await;
    assert_eq!(bench.count_overdue([HOUR + 52]).await, [1]);
}

#[tokio::test]
async fn a_class_gives_its_claims_a_schedule() {
    let mut bench = Bench::start().await;
    bench.set_status(json!({})).await;
    bench.change_claim(&["metadata", "annotations"], json!({})).await;
    bench.change_claim(&["spec", "storageClassName"], json!("safe")).await;
    assert_eq!(bench.judge(0).await.scheduled, 0);

    let key = CLASSES.key(&bench.customer.node.cluster, "", "safe").expect("a key");
    let class = json!({"metadata": {"name": "safe", "annotations": {BACKUP_EVERY: "1h"}}});
    bench.customer.plane.store(&StoredObject::new(key, class)).await;
    assert_eq!(bench.count_overdue([0, LIMIT + 1]).await, [0, 1]);
}

#[tokio::test]
async fn nodes_have_time_to_catch_up_after_an_outage_unless_they_fail() {
    let mut bench = Bench::start().await;
    bench.set_status(json!({"backed_up_at": 1})).await;
    assert_eq!(bench.count_overdue([0, 900, 901]).await, [0, 0, 1]);

    bench.survey.note_outage(START + HOUR);
    assert_eq!(bench.count_overdue([HOUR + 1]).await, [0]);

    bench.set_status(json!({"backed_up_at": 1, "backup": {"is_failed": true}})).await;
    assert_eq!(bench.count_overdue([HOUR + 2]).await, [1]);
}

#[tokio::test]
async fn a_backup_from_the_future_does_not_count() {
    let mut bench = Bench::start().await;
    bench.set_status(json!({"backed_up_at": u64::MAX})).await;
    assert_eq!(bench.count_overdue([0, LIMIT]).await, [0, 1]);
}

#[tokio::test]
async fn a_failed_verification_is_an_alarm_at_once() {
    let mut bench = Bench::start().await;
    let failed = json!({"backed_up_at": START, "maintenance": {"is_failed": true}});
    let damaged = json!({"backed_up_at": START, "is_damaged": true});

    // For a claim without a backup schedule, a failed verification of its backups raises no alarm. The backups would
    // never be verified again, so nothing would end the alarm. Known damage raises the alarm in any case.
    for (every, status, expected) in
        [("1h", &failed, 1), ("1h", &damaged, 1), ("off", &failed, 0), ("off", &damaged, 1)]
    {
        bench.set_period(every).await;
        bench.set_status(status.clone()).await;
        let report = bench.judge(0).await;
        assert_eq!(report.unverified, expected, "{every} {status}");
        assert_eq!(report.at_risk, expected, "{every} {status}");
        assert_eq!(report.overdue, 0, "{every} {status}");
    }
}

#[tokio::test]
async fn only_the_temporary_claim_of_a_restore_is_no_alarm() {
    for (namespace, name, filled_for, expected) in [
        ("kube-system", "restore-1", Some("shop/data"), 0),
        ("kube-system", "restore-1", None, 1),
        // These claims have got the volume of an interrupted restore.
        ("shop", "data", Some("shop/data"), 1),
        ("shop", "restore-1", Some("shop/data"), 1),
    ] {
        let mut bench = Bench::start().await;
        bench.set_status(json!({"is_damaged": true})).await;
        if let Some(claim) = filled_for {
            bench.change_volume(&["metadata", "annotations", FILLED_FOR], json!(claim)).await;
        }

        let key = PERSISTENT_VOLUME_CLAIMS.key(&bench.customer.node.cluster, namespace, name).expect("a key");
        let claim =
            json!({"metadata": {"namespace": namespace, "name": name, "uid": "u"}, "spec": {"volumeName": "pvc-data"}});
        bench.customer.plane.store(&StoredObject::new(key, claim)).await;
        bench.change_volume(&["spec", "claimRef"], json!({"namespace": namespace, "name": name, "uid": "u"})).await;

        assert_eq!(bench.judge(0).await.at_risk, expected, "{namespace}/{name}, filled for {filled_for:?}");
    }
}

#[tokio::test]
async fn what_is_disabled_or_deleted_is_no_alarm() {
    let mut bench = Bench::start().await;
    bench.set_status(json!({"is_damaged": true})).await;
    for (is_disabled, expected) in [(false, 1), (true, 0), (false, 1)] {
        bench.customer.administer("PATCH", "", json!({"disabled": is_disabled})).await;
        assert_eq!(bench.judge(0).await.at_risk, expected);
    }

    let cluster = bench.customer.node.cluster.clone();
    let volume = PERSISTENT_VOLUMES.key(&cluster, "", "pvc-data").expect("a key");
    let deletion = Txn::new(Vec::new(), vec![Op::delete(&volume)]);
    bench.customer.plane.replica.propose(deletion, LONG).await.expect("deleted");
    assert_eq!(bench.judge(0).await.at_risk, 0);

    bind_damaged(&bench.customer, "data").await;
    assert_eq!(bench.judge(0).await.at_risk, 1);

    bench.customer.plane.tenant("DELETE", &format!("/api/clusters/{cluster}"), Value::Null).await;
    assert_eq!(bench.judge(0).await.at_risk, 0);
}

async fn bind_damaged(customer: &Customer, name: &str) {
    let status = json!({STATUS: json!({"is_damaged": true}).to_string()});
    bind(&customer.plane, &customer.node, name, [json!({}), status]).await;
}

#[tokio::test]
async fn a_tenant_with_many_claims_neither_delays_nor_hides_another() {
    let mut bench = Bench::start().await;
    bench.survey = ClaimSurvey::new(Duration::ZERO);
    let neighbour = Customer::join(&bench.customer.plane, &bench.customer.store, "other").await;
    bind_damaged(&neighbour, "data").await;
    for name in ["data", "a", "b", "c", "d", "e", "f"] {
        bind_damaged(&bench.customer, name).await;
    }

    // The survey was given zero time for each cluster, so a round reads only one claim of each.
    for expected in [2, 3, 4, 5, 6, 7, 8, 8] {
        assert_eq!(bench.judge(0).await.at_risk, expected);
    }

    let examples = bench.judge(0).await.examples;
    assert_eq!(examples.len(), 5);
    assert!(examples[..2].iter().any(|example| example.cluster == neighbour.node.cluster), "{examples:?}");
}
