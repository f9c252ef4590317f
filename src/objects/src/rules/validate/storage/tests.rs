//! Tests of PersistentVolumeClaims that a comparison with Kubernetes' answers cannot cover: feature level 1, and
//! objects that were stored at that level. The *feature level* is a replicated number that rises once all control-plane
//! replicas support the next level. Higher levels add validation rules.

use quilt_values::field;
use quilt_values::volumes::complete_data_sources;
use serde_json::{Value, json};

use crate::kinds::Kind;
use crate::kinds::registry::registry;
use crate::rules::validate::{Rules, check};

fn claims() -> &'static Kind {
    registry().kind("", "v1", "PersistentVolumeClaim").expect("a kind")
}

fn claim(phase: &str, changes: &Value) -> Value {
    let mut claim = json!({
        "metadata": {"name": "a", "namespace": "default"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Gi"}}},
        "status": {"phase": phase, "capacity": {"storage": "1Gi"}},
    });
    for (field, value) in changes.as_object().expect("fields") {
        field::set(&mut claim, &["spec", field], value.clone());
    }
    claim
}

fn size(amount: &str) -> Value {
    json!({"resources": {"requests": {"storage": amount}}})
}

#[test]
fn changes_of_claims() {
    let none = json!({});
    let volume = json!({"volumeName": "a"});
    let class = json!({"storageClassName": "a"});
    // Each row has the claim's phase, its spec fields before and after the update, and the refused fields at level 1
    // and at the latest level.
    let table = [
        ("Pending", &none, volume.clone(), "", ""),
        ("Bound", &volume, json!({"volumeName": "b"}), "spec", "spec"),
        ("Pending", &none, class.clone(), "", ""),
        ("Pending", &class, json!({"storageClassName": "b"}), "", "spec"),
        ("Pending", &none, size("3Gi"), "", "spec"),
        ("Pending", &none, size("2147483648"), "", ""),
        ("Bound", &none, size("3Gi"), "", ""),
        ("Bound", &none, size("1500Mi"), "", ""),
        ("Bound", &none, size("1Gi"), "", "spec.resources.requests.storage"),
        ("Bound", &none, json!({"volumeAttributesClassName": "a"}), "", ""),
        ("Bound", &size("0"), size("0"), "", ""),
    ];

    for (phase, before, after, released, all) in table {
        for (rules, expected) in [(Rules::LEVEL_1, released), (Rules::LATEST, all)] {
            let errors = check(claims(), &claim(phase, &after), Some(&claim(phase, before)), rules).errors;
            let fields: Vec<&str> = errors.iter().map(|error| error.field.as_str()).collect();
            assert_eq!(fields.join(" "), expected, "{phase} {before} {after} {rules:?}");
        }
    }
}

#[test]
fn data_sources_are_copied_or_dropped() {
    let known = json!({"apiGroup": null, "kind": "PersistentVolumeClaim", "name": "b"});
    let custom = json!({"apiGroup": "example.com", "kind": "Backup", "name": "b"});
    let foreign = json!({"kind": "PersistentVolumeClaim", "name": "b", "namespace": "other"});
    for (field, source, is_kept) in [
        ("dataSource", &known, true),
        ("dataSource", &custom, false),
        ("dataSourceRef", &custom, true),
        ("dataSourceRef", &foreign, false),
    ] {
        let stored = claim("Pending", &json!({field: source}));
        let mut completed = stored.clone();
        complete_data_sources(field::get_mut(&mut completed, &["spec"]).expect("a spec"), false);

        for field in ["dataSource", "dataSourceRef"] {
            assert_eq!(completed["spec"].get(field), is_kept.then_some(source), "{field} {source}");
        }

        // Feature level 1 stores the claim as it was sent.
        let mut updated = stored.clone();
        complete_data_sources(field::get_mut(&mut updated, &["spec"]).expect("a spec"), field == "dataSource");
        assert_eq!(check(claims(), &updated, Some(&stored), Rules::LATEST).errors, []);
    }
}
