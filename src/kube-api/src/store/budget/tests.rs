//! Tests the counting of usage and the refusals at a tenant's budget, on a model of the store with a simulated clock.
//!
//! A *budget* limits what a tenant stores, and the *ledger* keeps the running count. The count includes *history*, the
//! replaced versions of objects, until they are compacted. A *reserve* is a token bucket of bytes that lets one class
//! of writes go on beyond the budget.

mod full_disk;

use std::collections::BTreeMap;

use proptest::prelude::*;
use quilt_proto::{Compare, EventKind, Op, op};
use serde_json::{Value, json};

use super::ledger::HISTORY_CHUNK_BYTES;
use super::rules::{REFILL_SECS, RESERVE_BYTES_MIN};
use super::*;
use crate::store::tenant_policy::{TenantPolicy, enforcement_key};
use crate::store::{put_record, tenant_range};

const MIB: i64 = 1 << 20;
const REFILL: Duration = Duration::from_secs(REFILL_SECS.unsigned_abs());

struct Model {
    budgets: Budgets,
    latest: BTreeMap<Key, Arc<Record>>,
    history: Vec<(Key, Arc<Record>, Revision)>,
    revision: Revision,
    now: Instant,
}

/// Returns a key in the cluster `a`.
fn key(group: &str, resource: &str, name: &str) -> Key {
    Key::new("a", group, resource, "default", name).expect("a key")
}

fn tenant_range_key(resource: &str, name: &str) -> Key {
    tenant_range(resource, "", name).expect("a key")
}

fn object(bytes: usize) -> Value {
    json!({"metadata": {}, "data": "x".repeat(bytes)})
}

fn terminating(bytes: usize) -> Value {
    json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}, "data": "x".repeat(bytes)})
}

impl Model {
    /// Returns a model in which the tenant `acme` has this budget and the cluster `a`, and the tenant `quiet` has the
    /// cluster `b`.
    fn new(budget: &Value) -> Self {
        let latest = BTreeMap::new();
        let history = Vec::new();
        let mut model =
            Self { budgets: Budgets::default(), latest, history, revision: Revision::ZERO, now: Instant::now() };
        model.budgets.finish_count();

        for (tenant, cluster) in [("acme", "a"), ("quiet", "b")] {
            model.apply(&put_record(&tenant_range_key("tenants", tenant), &json!({"name": tenant})));
            model.apply(&put_record(&tenant_range_key("clusters", cluster), &json!({"tenant_id": tenant})));
        }

        model.apply(&put_record(&enforcement_key().expect("a key"), &json!({})));
        model.set_budget(budget);
        model
    }

    fn set_budget(&mut self, budget: &Value) {
        self.apply(&put_record(&TenantPolicy::key("acme").expect("a key"), &json!({"budget": budget})));
    }

    fn apply(&mut self, op: &Op) {
        let key = Key::from_bytes(op.key().to_vec().into()).expect("a key");
        let record = match &op.kind {
            Some(op::Kind::Put(put)) => Some(Arc::new(Record { value: put.value.clone(), ..Record::default() })),
            _ => None,
        };

        let previous = self.latest.remove(&key);
        self.revision = self.revision.next();
        if let Some(record) = &record {
            self.latest.insert(key.clone(), Arc::clone(record));
        }
        if let Some(previous) = &previous {
            self.history.push((key.clone(), Arc::clone(previous), self.revision));
        }

        let revision = self.revision;
        let kind = EventKind::Update;
        self.budgets.apply(&Event { revision, txn_end: revision, key, kind, record, previous });
    }

    fn plan(&self, ops: &[Op]) -> Txn {
        let keys = ops.iter().map(|op| Key::from_bytes(op.key().to_vec().into()).expect("a key"));
        let compare =
            |key: Key| if self.latest.contains_key(&key) { Compare::exists(&key) } else { Compare::absent(&key) };
        Txn::new(keys.map(compare).collect(), ops.to_vec())
    }

    fn read(&self, key: &Key) -> Option<Record> {
        self.latest.get(key).map(|record| Record::clone(record))
    }

    fn admit(&self, ops: &[Op]) -> Result<Option<Reservation>, OverBudget> {
        self.budgets.admit_at(&self.plan(ops), &|key| self.read(key), self.now)
    }

    fn commit(&mut self, ops: &[Op]) -> Result<(), OverBudget> {
        let _reservation = self.admit(ops)?;
        for op in ops {
            self.apply(op);
        }
        Ok(())
    }

    fn put(&mut self, key: &Key, value: &Value) -> Result<(), OverBudget> {
        self.commit(&[put_record(key, value)])
    }

    /// Repeats a write until it is refused. Returns how often it passed, and the refusal.
    fn repeat(&mut self, write: impl Fn(usize) -> Op) -> (usize, OverBudget) {
        (0..20_000).find_map(|n| Some((n, self.commit(&[write(n)]).err()?))).expect("it is refused in the end")
    }

    fn compact(&mut self, cluster: &str, floor: Revision) {
        self.history.retain(|(key, _, replaced_at)| key.cluster() != cluster || *replaced_at > floor);
        self.budgets.compact(cluster, floor);
    }

    /// Advances the clock until the reserves are full, and compacts the history.
    fn wait(&mut self) {
        self.now += REFILL;
        self.compact("a", self.revision);
    }

    /// Counts all records again, as a replica does after a restart or a snapshot.
    fn count_again(&self) {
        self.budgets.reset();
        let latest = self.latest.iter().map(|(key, record)| (key, record, None));
        let mut versions: Vec<_> =
            latest.chain(self.history.iter().map(|(key, old, at)| (key, old, Some(*at)))).collect();
        versions.sort_by_key(|(key, _, replaced_at)| (*key, replaced_at.map(std::cmp::Reverse)));

        for (key, record, replaced_at) in versions {
            self.budgets.count(key, record, replaced_at);
        }
        self.budgets.finish_count();
    }

    fn usage(&self) -> Usage {
        self.budgets.usage("acme").expect("counted")
    }

    /// Computes the usage of a tenant without the ledger.
    fn recount(&self, tenant: &str) -> Amounts {
        let names_tenant =
            |record: &Record| serde_json::from_slice::<Value>(&record.value).expect("JSON")["tenant_id"] == tenant;
        let counts = |key: &Key, record: &Record| match key.cluster() {
            "" => names_tenant(record),
            cluster => self.latest.get(&tenant_range_key("clusters", cluster)).is_some_and(|entry| names_tenant(entry)),
        };

        let mut sum = Amounts::default();
        for (key, record) in self.latest.iter().filter(|(key, record)| counts(key, record)) {
            sum += Amounts::of_record(key, record);
        }
        for (key, record, _) in self.history.iter().filter(|(key, record, _)| counts(key, record)) {
            sum.history += Amounts::of_record(key, record).live;
        }
        sum
    }
}

proptest! {
    /// After any sequence of changes, the ledger's usage equals a count from scratch. The one exception is that small
    /// replaced versions may be counted for longer than they are stored. Once all history is compacted, the two are
    /// equal again.
    #[test]
    fn kept_usage_equals_a_recount(
        steps in prop::collection::vec((0..12_u8, 0..3_usize, 0..4_usize, 0..9_000_usize), 1..120),
        has_small_versions: bool,
    ) {
        let mut model = Model::new(&json!({}));
        let least_bytes = if has_small_versions { 0 } else { usize::try_from(HISTORY_CHUNK_BYTES).expect("small") };
        for (action, place, name, bytes) in steps {
            let cluster = ["a", "b", "c"][place];
            let tenant = ["acme", "quiet"][name % 2];
            let in_cluster = Key::new(cluster, "", ["pods", "secrets"][name % 2], "n", &name.to_string()).expect("a key");
            let credential = tenant_range_key("credentials", &name.to_string());
            let owned = json!({"tenant_id": tenant, "data": "x".repeat(least_bytes + bytes)});
            let floor = Revision::new(bytes as u64 % (model.revision.get() + 1));
            match action {
                0..3 => model.apply(&put_record(&in_cluster, &object(least_bytes + bytes))),
                3 => model.apply(&Op::delete(&in_cluster)),
                4 => model.apply(&put_record(&credential, &owned)),
                5 => model.apply(&Op::delete(&credential)),
                6 => model.apply(&put_record(&tenant_range_key("clusters", "c"), &owned)),
                7 => model.compact(cluster, floor),
                8 => model.compact("", floor),
                9 => model.apply(&Op::delete(&tenant_range_key("clusters", "c"))),
                10 => {
                    model.apply(&Op::delete(&tenant_range_key("clusters", "c")));
                    model.latest.retain(|key, _| key.cluster() != "c");
                    model.history.retain(|(key, ..)| key.cluster() != "c");
                    model.budgets.drop_cluster("c");
                }
                _ => model.count_again(),
            }

            for tenant in ["acme", "quiet"] {
                let kept = model.budgets.ledger.lock().tenants[tenant].used;
                let counted = model.recount(tenant);
                prop_assert!(kept.history >= counted.history);
                let history = if has_small_versions { counted.history } else { kept.history };
                prop_assert_eq!(Amounts { history, ..kept }, counted);
            }
        }

        for cluster in ["", "a", "b", "c"] {
            model.compact(cluster, model.revision);
        }
        prop_assert_eq!(model.budgets.ledger.lock().tenants["acme"].used, model.recount("acme"));
    }
}

#[test]
fn counts_stop_at_their_limit_with_writes_in_flight() {
    let mut model = Model::new(&json!({"pods": 3}));
    let pod = |n: usize| put_record(&key("", "pods", &n.to_string()), &object(10));
    let refusal = model.commit(&(0..5).map(pod).collect::<Vec<_>>()).expect_err("too many");
    assert_eq!(refusal.retry_after_secs, None);

    let in_flight = model.admit(&[pod(0), pod(1)]).expect("fits");
    assert_eq!(model.commit(&[pod(2), pod(3)]).expect_err("taken").retry_after_secs, Some(1));
    drop(in_flight);

    let (created, refusal) = model.repeat(pod);
    let message = "exceeded budget of tenant 'acme': pods, requested: 1, used: 3, limited: 3; delete objects, or ask an \
                   operator of the control plane to raise it with 'quiltd tenant budget set acme --pods'";
    assert_eq!(created, 3);
    assert_eq!(refusal, OverBudget { message: message.into(), retry_after_secs: None });

    model.commit(&[pod(0)]).expect("an update");
    model.commit(&[Op::delete(&key("", "pods", "0")), pod(7)]).expect("a replacement");
    model.commit(&[Op::delete(&key("", "pods", "none")), pod(8)]).expect_err("nothing is deleted");
    model.put(&Key::new("b", "", "pods", "n", "x").expect("a key"), &object(10)).expect("another tenant");

    model.apply(&Op::delete(&enforcement_key().expect("a key")));
    model.commit(&[pod(8)]).expect("not enforced");
}

/// Each kind of write is repeated until it is refused, in twelve rounds with a refill of the reserves in between.
///
/// With a budget of 1 MiB, the objects stay below 2.5 MiB, and their history below 2 MiB plus one reserve.
#[test]
fn no_kind_of_write_grows_without_bound() {
    type Write = fn(usize) -> Op;
    let writes: [(&str, Write); 7] = [
        ("large Leases", |n| put_record(&key("coordination.k8s.io", "leases", &n.to_string()), &object(240_000))),
        ("Events", |n| put_record(&key("", "events", &n.to_string()), &object(3_000))),
        ("keys", |n| {
            put_record(
                &tenant_range_key("credentials", &n.to_string()),
                &json!({"tenant_id": "acme", "a": object(900)}),
            )
        }),
        ("receipts", |n| put_record(&key("internal.quilt.sh", "applies", &n.to_string()), &object(3_000))),
        ("heartbeats", |_| put_record(&key("coordination.k8s.io", "leases", "x"), &object(1_500))),
        ("updates of a terminating object", |_| put_record(&key("", "secrets", "x"), &terminating(100_000))),
        ("small steps", |n| put_record(&key("", "pods", &(n % 200).to_string()), &object(n / 200 * 4_000))),
    ];
    for (what, write) in writes {
        let mut model = Model::new(&json!({"bytes": MIB}));
        let mut done = 0;
        for _ in 0..12 {
            done += model.repeat(|n| write(done + n)).0;
            let Usage { bytes, history_bytes, .. } = model.usage();
            assert!(bytes - history_bytes < 5 * MIB / 2, "{what}: {bytes} with {history_bytes} of history");
            assert!(history_bytes < 2 * MIB + RESERVE_BYTES_MIN, "{what}: {history_bytes} of history");
            model.wait();
        }
    }
}

#[test]
fn waiting_helps_only_against_history() {
    let mut model = Model::new(&json!({"bytes": MIB}));
    let (updates, refusal) = model.repeat(|_| put_record(&key("", "configmaps", "x"), &object(100_000)));
    assert!(updates > 10, "{refusal}");
    assert!(refusal.retry_after_secs.is_some(), "{refusal}");
    assert!(refusal.message.contains("of history"), "{refusal}");
    assert_eq!(model.budgets.clusters_short_of_room(), ["a"]);

    let other = key("", "configmaps", "y");
    assert!(model.put(&other, &object(100_000)).expect_err("history").retry_after_secs.is_some());
    assert!(model.put(&other, &object(1_000_000)).expect_err("too large").retry_after_secs.is_none());

    model.wait();
    model.put(&other, &object(100_000)).expect("history is gone");
    assert!(model.put(&other, &object(1_000_000)).expect_err("grows too much").retry_after_secs.is_none());
    assert!(model.budgets.clusters_short_of_room().is_empty());
}

/// A tenant is far above a budget that was lowered, and has spent the reserve for plain data such as ConfigMaps. Its
/// heartbeats, status updates and deletions still pass.
#[test]
fn what_runs_keeps_running_and_can_be_deleted() {
    let mut model = Model::new(&json!({}));
    let set = key("apps", "replicasets", "x");
    let map = key("", "configmaps", "x");
    let lease = key("coordination.k8s.io", "leases", "x");
    let pod = |n: usize| key("", "pods", &n.to_string());

    for key in (0..100).map(pod).chain([set.clone(), map.clone()]) {
        model.put(&key, &object(100_000)).expect("fits");
    }
    model.put(&lease, &object(500)).expect("fits");

    model.set_budget(&json!({"bytes": 0, "objects": 0, "pods": 0, "clusters": 0}));
    model.repeat(|_| put_record(&map, &object(100_000)));

    model.put(&lease, &object(500)).expect("a heartbeat");
    model.put(&pod(0), &object(102_000)).expect("the status of a Pod");
    let receipt = put_record(&key("internal.quilt.sh", "idempotency", "x"), &object(500));
    model.commit(&[put_record(&set, &object(100_300)), receipt]).expect("a condition, or scaling down");

    let event = |n: usize, reason: &str| put_record(&key("", "events", &n.to_string()), &json!({"reason": reason}));
    model.commit(&[event(0, "Scheduled")]).expect_err("another Event");
    let (reports, refusal) = model.repeat(|n| event(n, "BudgetExceeded"));
    assert!((100..5_000).contains(&reports), "{reports}: {refusal}");
    assert!(refusal.retry_after_secs.is_some(), "{reports}: {refusal}");

    model
        .put(&tenant_range_key("clusters", "a"), &json!({"tenant_id": "acme", "more": 1}))
        .expect("the operator's change");

    model.put(&map, &terminating(100_000)).expect("a deletion with a finalizer");
    model.put(&map, &terminating(99_990)).expect("the removal of one of its finalizers");
    model.repeat(|_| put_record(&map, &terminating(99_990)));

    for n in 0..100 {
        let quota = put_record(&lease, &object(501));
        model.commit(&[put_record(&pod(n), &terminating(100_000)), quota]).expect("a graceful deletion");
        model.commit(&[Op::delete(&pod(n))]).expect("a deletion");
    }
    assert_eq!(model.usage().pods, 0);
}

#[test]
fn the_clusters_of_a_tenant_share_half_of_its_budget_for_finished_pods() {
    for (budget, pods_in_a, expected) in [
        (json!({"pods": 40}), 0, [Some(20), Some(20)]),
        (json!({"pods": 40}), 3, [Some(20), Some(17)]),
        (json!({"pods": 40}), 30, [Some(20), Some(10)]),
        (json!({"objects": 20}), 0, [Some(10), Some(10)]),
        (json!({"pods": -1, "objects": -1}), 30, [None, None]),
    ] {
        let mut model = Model::new(&budget);
        model.apply(&put_record(&tenant_range_key("clusters", "second"), &json!({"tenant_id": "acme"})));
        for number in 0..pods_in_a {
            model.apply(&put_record(&key("", "pods", &format!("p{number}")), &object(1)));
        }

        assert_eq!(
            ["a", "second"].map(|id| model.budgets.finished_pods_share(id)),
            expected,
            "{budget}, {pods_in_a} Pods"
        );
    }
}

/// The binding of a Pod that the same log entry creates is judged like that of a stored Pod.
#[test]
fn an_update_of_a_compared_value_is_no_creation() {
    let mut model = Model::new(&json!({"bytes": MIB}));
    model.repeat(|n| put_record(&key("", "configmaps", &n.to_string()), &object(1_000)));
    let pod = key("", "pods", "new");
    let Some(op::Kind::Put(created)) = put_record(&pod, &object(2_000)).kind else { panic!("it is a put") };
    let admit = |compare| {
        let txn = Txn::new(vec![compare], vec![put_record(&pod, &object(2_100))]);
        model.budgets.admit_at(&txn, &|_| None, model.now).map(drop)
    };

    assert!(admit(Compare::absent(&pod)).is_err());
    assert!(admit(Compare::written_by(&created)).is_ok());
}
