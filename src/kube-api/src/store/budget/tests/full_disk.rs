//! Tests which writes pass as upkeep while the disks are full, and that no tenant fills a disk with them.

use super::*;
use crate::store::budget::upkeep::SHARE_BYTES_MIN;

const SHORTAGE: DiskShortage = DiskShortage { left_bytes: 512 << 20, episode: 1 };
const EXHAUSTED: DiskShortage = DiskShortage { left_bytes: 1, episode: 1 };
/// An object for each reserve that updates draw on.
const KINDS: [(&str, &str); 4] =
    [("", "pods"), ("coordination.k8s.io", "leases"), ("apps", "deployments"), ("example.com", "widgets")];

impl Model {
    /// Returns a model without a budget, which has an object `x` of each kind in [`KINDS`].
    fn with_objects() -> Self {
        let mut model = Self::new(&json!({"bytes": -1}));
        for (group, resource) in KINDS {
            model.apply(&put_record(&key(group, resource, "x"), &object(1_000)));
        }
        model
    }

    /// Applies `ops` if they pass as upkeep.
    fn keep_up(&mut self, ops: &[Op], shortage: DiskShortage) -> bool {
        let passes = self.budgets.admit_upkeep_at(&self.plan(ops), &|key| self.read(key), shortage, self.now);
        if passes {
            for op in ops {
                self.apply(op);
            }
        }
        passes
    }
}

#[test]
fn changes_of_what_exists_pass() {
    let pod = key("", "pods", "x");
    let widget = key("example.com", "widgets", "x");
    let receipt = put_record(&key("internal.quilt.sh", "idempotency", "new"), &object(100));
    let report = json!({"reason": "BudgetExceeded"});
    let cluster = tenant_range_key("clusters", "a");
    let owned = json!({"tenant_id": "acme"});

    for (what, ops, passes) in [
        ("a graceful deletion", vec![put_record(&pod, &terminating(1_000))], true),
        ("a last status", vec![put_record(&pod, &terminating(14_000))], true),
        ("a change of any kind", vec![put_record(&widget, &object(1_200))], true),
        ("a change with its receipt", vec![put_record(&widget, &object(900)), receipt.clone()], true),
        ("a deletion with a status", vec![Op::delete(&pod), put_record(&widget, &object(1_100))], true),
        ("a replacement", vec![Op::delete(&pod), put_record(&key("", "pods", "y"), &object(1_000))], true),
        ("a change of a tenant", vec![put_record(&tenant_range_key("tenants", "acme"), &json!({"name": "b"}))], true),
        ("a new object", vec![put_record(&key("", "pods", "y"), &object(10))], false),
        ("a receipt alone", vec![receipt], false),
        ("an Event", vec![put_record(&key("", "events", "y"), &report)], false),
        ("much more data", vec![put_record(&widget, &object(40_000))], false),
        ("a kept cluster", vec![Op::delete(&cluster), put_record(&tenant_range_key("kept", "a"), &owned)], false),
    ] {
        assert_eq!(Model::with_objects().keep_up(&ops, EXHAUSTED), passes, "{what}");
    }
}

#[test]
fn a_flood_stops_neither_other_kinds_of_upkeep_nor_other_tenants() {
    let mut model = Model::with_objects();
    let foreign = put_record(&Key::new("b", "example.com", "widgets", "default", "x").expect("a key"), &object(1_000));
    model.apply(&foreign);

    let flood = [put_record(&key("example.com", "widgets", "x"), &object(1_000))];
    assert!((0..10_000).any(|_| !model.keep_up(&flood, SHORTAGE)), "the flood is refused");

    assert!(model.keep_up(&[foreign], SHORTAGE));
    for (group, resource) in &KINDS[..3] {
        assert!(model.keep_up(&[put_record(&key(group, resource, "x"), &object(1_000))], SHORTAGE), "{resource}");
    }
    assert!(model.keep_up(&[put_record(&key("example.com", "widgets", "x"), &terminating(1_000))], SHORTAGE));
}

#[test]
fn the_very_last_of_a_disk_is_not_for_plain_data() {
    let mut model = Model::with_objects();
    let floor = DiskShortage { left_bytes: 0, episode: 1 };
    let passes =
        KINDS.map(|(group, resource)| model.keep_up(&[put_record(&key(group, resource, "x"), &object(1_000))], floor));

    assert_eq!(passes, [true, true, true, false]);
    assert!(model.keep_up(&[put_record(&key("example.com", "widgets", "x"), &terminating(1_000))], floor));
}

#[test]
fn floods_within_a_tenant_keep_no_pod_in_service() {
    let mut model = Model::with_objects();
    let failing = key("", "pods", "failing");
    let with_readiness = |status| json!({"metadata": {}, "status": {"conditions": [{"status": status}]}});
    model.apply(&put_record(&failing, &with_readiness("True")));
    let held = put_record(&key("", "secrets", "held"), &terminating(1_000));
    model.apply(&held);

    for flood in [put_record(&key("", "pods", "x"), &object(1_000)), held] {
        while model.keep_up(std::slice::from_ref(&flood), SHORTAGE) {}
    }

    assert!(!model.keep_up(&[put_record(&failing, &with_readiness("True"))], SHORTAGE));
    assert!(model.keep_up(&[put_record(&failing, &with_readiness("False"))], SHORTAGE));
    assert!(model.keep_up(&[put_record(&key("", "pods", "x"), &terminating(1_000))], SHORTAGE));
}

/// The disk gets three copies of each write, before a measurement shows any.
#[test]
fn many_tenants_at_once_leave_half_of_the_room() {
    let mut model = Model::with_objects();
    let mut written = 0;
    for tenant in (0..40).map(|number| format!("t{number}")) {
        model.apply(&put_record(&tenant_range_key("clusters", &tenant), &json!({"tenant_id": tenant})));
        for (group, resource) in KINDS {
            let write =
                [put_record(&Key::new(&tenant, group, resource, "default", "x").expect("a key"), &object(1_800))];
            model.apply(&write[0]);
            while model.keep_up(&write, DiskShortage { left_bytes: 64 << 20, episode: 1 }) {
                written += 1_800;
            }
        }
    }

    assert!(((4 << 20)..(32 << 20) / 3).contains(&written), "{written} bytes");
}

/// The history is kept for ten minutes while the disks are full.
#[test]
fn a_tenant_that_writes_all_it_can_leaves_most_of_the_room() {
    let mut model = Model::with_objects();
    let left_bytes = 64 << 20;
    let shortage = DiskShortage { left_bytes, episode: 1 };
    let mut writes = KINDS.map(|(group, resource)| put_record(&key(group, resource, "x"), &object(1_000))).to_vec();
    writes.push(put_record(&key("", "secrets", "x"), &terminating(1_000)));
    model.apply(&writes[4]);

    for _ in 0..=60 {
        for write in &writes {
            while model.keep_up(std::slice::from_ref(write), shortage) {}
        }
        model.now += Duration::from_secs(10);
    }

    let written = model.usage().bytes.unsigned_abs();
    assert!((left_bytes / 5..left_bytes / 3).contains(&written), "{written} bytes");
}

#[test]
fn marking_large_objects_for_deletion_is_paced() {
    let mut model = Model::with_objects();
    let keys: Vec<Key> = (0..100).map(|n| key("", "secrets", &format!("s{n}"))).collect();
    for key in &keys {
        model.apply(&put_record(key, &object(100_000)));
    }

    let marked = keys.iter().filter(|key| model.keep_up(&[put_record(key, &terminating(100_000))], SHORTAGE)).count();
    assert_eq!(marked, 42);

    model.wait();
    assert!(model.keep_up(&[put_record(&keys[99], &terminating(100_000))], SHORTAGE));
}

#[test]
fn deletions_of_one_tenant_stop_none_of_another() {
    for (count, bytes) in [(4, 900_000), (400, 2_000)] {
        let mut model = Model::with_objects();
        let own = Vec::from_iter((0..count).map(|number| key("", "secrets", &format!("s{number}"))));
        let foreign = Key::new("b", "", "pods", "default", "x").expect("a key");
        model.apply(&put_record(&foreign, &object(1_000)));
        for key in &own {
            model.apply(&put_record(key, &object(bytes)));
        }

        let marked = own.iter().filter(|key| model.keep_up(&[put_record(key, &terminating(bytes))], EXHAUSTED)).count();
        while model.keep_up(&[put_record(&own[0], &terminating(bytes))], EXHAUSTED) {}

        assert!((1..count).contains(&marked), "{marked} of {count}");
        assert!(model.keep_up(&[put_record(&foreign, &terminating(1_000))], EXHAUSTED), "{bytes} bytes");
    }
}

#[test]
fn objects_grow_only_up_to_a_ceiling_in_each_shortage() {
    let mut model = Model::with_objects();
    let grow = |model: &mut Model, bytes, shortage| {
        model.wait();
        model.keep_up(&[put_record(&key("example.com", "widgets", "x"), &object(bytes))], shortage)
    };

    let refused = (1..200).map(|step| step * 4_000).find(|bytes| !grow(&mut model, *bytes, EXHAUSTED));
    let refused = refused.expect("growth ends");
    assert!(i64::try_from(refused).is_ok_and(|bytes| (bytes - SHARE_BYTES_MIN).abs() < 8_000), "{refused}");

    assert!(model.keep_up(&[put_record(&key("", "pods", "x"), &object(4_000))], EXHAUSTED), "a Pod still reports");
    assert!(grow(&mut model, refused, DiskShortage { episode: 2, ..EXHAUSTED }));
}
