//! Tests of server-side apply: merging of atomic lists, sets and maps, conflicts, and the ownership of fields after
//! other writes.

mod custom;
mod kubernetes;
#[expect(clippy::disallowed_methods, reason = "it builds and runs a program")]
mod oracle;
mod properties;
mod random;

use serde_json::{Value, json};

use super::{ApplyError, Force, Writer, apply, track};
use crate::kinds::Kind;
use crate::kinds::registry::registry;

fn deployments() -> &'static Kind {
    registry().resource("apps", "v1", "deployments").expect("served")
}

fn pods() -> &'static Kind {
    registry().resource("", "v1", "pods").expect("served")
}

fn by(manager: &str) -> Writer<'_> {
    Writer { manager, subresource: "", now: "2026-01-02T03:04:05Z" }
}

fn pod(spec: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": spec})
}

fn owned_by(object: &Value, manager: &str) -> Value {
    let entries = object["metadata"]["managedFields"].as_array().cloned().unwrap_or_default();
    entries.into_iter().find(|entry| entry["manager"] == manager).map_or(Value::Null, |entry| entry["fieldsV1"].clone())
}

/// An apply that creates an object owns exactly the fields that it set. Item keys include defaulted key fields.
#[test]
fn ownership_is_exact() {
    let spec = json!({
        "containers": [{"name": "a", "image": "1", "args": ["x"], "ports": [{"containerPort": 80}]}],
        "nodeSelector": {"a": "b"}, "tolerations": [{"operator": "Exists"}], "securityContext": {}
    });

    let created = apply(pods(), None, &pod(&spec), by("me"), Force::Refuse).expect("created");
    assert_eq!(
        owned_by(&created, "me"),
        json!({"f:spec": {
            "f:containers": {"k:{\"name\":\"a\"}": {
                ".": {}, "f:name": {}, "f:image": {}, "f:args": {},
                "f:ports": {"k:{\"containerPort\":80,\"protocol\":\"TCP\"}": {".": {}, "f:containerPort": {}}}
            }},
            "f:nodeSelector": {}, "f:tolerations": {}, "f:securityContext": {}
        }})
    );

    let entry = &created["metadata"]["managedFields"][0];
    assert_eq!(entry["operation"], "Apply");
    assert_eq!(entry["time"], "2026-01-02T03:04:05Z");

    let again =
        apply(pods(), Some(&created), &pod(&spec), Writer { now: "2027-01-01T00:00:00Z", ..by("me") }, Force::Refuse);
    assert_eq!(again, Ok(created), "applying again changes nothing, times included");
}

/// A field that a manager stops applying is removed, unless another manager owns it or it never had an owner.
#[test]
fn fields_no_longer_applied_are_removed() {
    let first = json!({
        "containers": [{"name": "a", "image": "1"}, {"name": "b", "image": "1"}],
        "hostname": "h", "securityContext": {"runAsUser": 1}
    });
    let mut live = apply(pods(), None, &pod(&first), by("me"), Force::Refuse).expect("created");
    live["spec"]["containers"][0]["imagePullPolicy"] = json!("Always");

    let other = json!({"containers": [{"name": "b", "workingDir": "/"}], "securityContext": {"runAsGroup": 2}});
    let live = apply(pods(), Some(&live), &pod(&other), by("other"), Force::Refuse).expect("no conflict");

    let second = json!({"containers": [{"name": "a", "image": "1"}]});
    let live = apply(pods(), Some(&live), &pod(&second), by("me"), Force::Refuse).expect("no conflict");

    assert_eq!(
        live["spec"],
        json!({
            "containers": [{"name": "a", "image": "1", "imagePullPolicy": "Always"}, {"name": "b", "workingDir": "/"}],
            "securityContext": {"runAsGroup": 2}
        })
    );
}

/// A change of another manager's field is a conflict that names the manager and the field. Applying the same value
/// shares the field, and a forced apply takes it over.
#[test]
fn conflicts_name_manager_and_field() {
    let mine = |image: &str| pod(&json!({"containers": [{"name": "a", "image": image}]}));
    let live = apply(pods(), None, &mine("1"), by("one"), Force::Refuse).expect("created");
    let shared =
        apply(pods(), Some(&live), &mine("1"), by("two"), Force::Refuse).expect("the same value is no conflict");

    let error = apply(pods(), Some(&shared), &mine("2"), by("two"), Force::Refuse).expect_err("a conflict");
    assert_eq!(
        error.to_string(),
        "Apply failed with 1 conflict: conflict with \"one\": .spec.containers[name=\"a\"].image"
    );

    let status = error.status().to_value();
    assert_eq!(status["code"], 409);
    assert_eq!(status["details"]["causes"][0]["reason"], "FieldManagerConflict");
    assert_eq!(status["details"]["causes"][0]["field"], ".spec.containers[name=\"a\"].image");

    let taken = apply(pods(), Some(&shared), &mine("2"), by("two"), Force::Take).expect("forced");
    assert_eq!(taken["spec"]["containers"][0]["image"], "2");
    let left = owned_by(&taken, "one");
    assert_eq!(left["f:spec"]["f:containers"]["k:{\"name\":\"a\"}"], json!({".": {}, "f:name": {}}));
}

/// An atomic list is replaced as a whole, a set merges value by value, and a map merges key by key.
#[test]
fn each_topology_merges_differently() {
    let object = |metadata: Value, spec: Value| json!({"metadata": metadata, "spec": spec});
    let one = object(
        json!({"name": "p", "finalizers": ["a.b/c"], "labels": {"x": "1"}}),
        json!({"tolerations": [{"key": "a"}], "containers": []}),
    );
    let two = object(
        json!({"name": "p", "finalizers": ["d.e/f"], "labels": {"y": "2"}}),
        json!({"containers": [{"name": "c"}]}),
    );

    let live = apply(pods(), None, &one, by("one"), Force::Refuse).expect("created");
    let live = apply(pods(), Some(&live), &two, by("two"), Force::Refuse).expect("no conflict");
    assert_eq!(live["metadata"]["finalizers"], json!(["a.b/c", "d.e/f"]));
    assert_eq!(live["metadata"]["labels"], json!({"x": "1", "y": "2"}));

    let error =
        apply(pods(), Some(&live), &object(json!({"name": "p"}), json!({"tolerations": []})), by("two"), Force::Refuse);
    let Err(ApplyError::Conflicts(conflicts)) = error else { panic!("no conflict: {error:?}") };
    assert_eq!(conflicts.len(), 1);
    assert_eq!(conflicts[0].field, ".spec.tolerations");

    let less = object(json!({"name": "p", "labels": {"y": "2"}}), json!({"containers": [{"name": "c"}]}));
    let live = apply(pods(), Some(&live), &less, by("two"), Force::Refuse).expect("no conflict");
    assert_eq!(live["metadata"]["finalizers"], json!(["a.b/c"]));
}

/// An update makes its manager the owner of the fields that it changes. Fields that it removes lose their owners.
#[test]
fn updates_move_ownership() {
    let applied = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "d"}, "spec": {"replicas": 1, "paused": true}});
    let live = apply(deployments(), None, &applied, by("me"), Force::Refuse).expect("created");

    let mut scaled = live.clone();
    scaled["spec"]["replicas"] = json!(3);
    scaled["spec"].as_object_mut().expect("an object").remove("paused");
    track(deployments(), Some(&live), &mut scaled, by("scaler"));

    assert_eq!(owned_by(&scaled, "me"), Value::Null);
    assert_eq!(owned_by(&scaled, "scaler"), json!({"f:spec": {"f:replicas": {}}}));

    let error = apply(deployments(), Some(&scaled), &applied, by("me"), Force::Refuse).expect_err("a conflict");
    assert!(error.to_string().contains("conflict with \"scaler\" using apps/v1: .spec.replicas"), "{error}");

    let mut same = scaled.clone();
    track(deployments(), Some(&scaled), &mut same, Writer { now: "2027-01-01T00:00:00Z", ..by("scaler") });
    assert_eq!(same, scaled, "a write that changes nothing changes no record");

    let mut reset = scaled.clone();
    reset["metadata"]["managedFields"] = json!([{}]);
    track(deployments(), Some(&scaled), &mut reset, by("me"));
    assert_eq!(reset["metadata"].get("managedFields"), None);
}

/// The fields of an object without `managedFields` get one owner at the first apply. A write to the main resource owns
/// no status, and a write to the status owns only that.
#[test]
fn old_fields_and_subresources_have_owners() {
    let live = json!({"metadata": {"name": "d", "uid": "u"}, "spec": {"replicas": 1}, "status": {"replicas": 1}});
    let applied = json!({"metadata": {"name": "d"}, "spec": {"replicas": 2}});
    let error = apply(deployments(), Some(&live), &applied, by("me"), Force::Refuse).expect_err("a conflict");
    assert!(error.to_string().contains("\"before-first-apply\""), "{error}");

    let mut next = live.clone();
    next["status"]["replicas"] = json!(2);
    track(deployments(), Some(&live), &mut next, by("controller"));
    assert_eq!(next["metadata"].get("managedFields"), None, "records begin with the object or with an apply");

    let mut live = live;
    track(deployments(), None, &mut live, by("creator"));
    assert_eq!(owned_by(&live, "creator"), json!({"f:spec": {"f:replicas": {}}}));

    let mut next = live.clone();
    next["status"]["replicas"] = json!(2);
    track(deployments(), Some(&live), &mut next, Writer { subresource: "status", ..by("controller") });
    assert_eq!(owned_by(&next, "controller"), json!({"f:status": {"f:replicas": {}}}));
    assert!(
        next["metadata"]["managedFields"]
            .as_array()
            .expect("records")
            .iter()
            .any(|entry| entry["subresource"] == "status")
    );
}

/// An apply needs a manager, must not contain `managedFields`, and its list items need unique keys.
#[test]
fn malformed_applies_are_refused() {
    let refuse = |object: Value, manager: &str| {
        apply(pods(), None, &object, by(manager), Force::Refuse).expect_err("refused").status().code()
    };
    assert_eq!(refuse(pod(&json!({})), ""), 400);
    assert_eq!(refuse(json!({"metadata": {"managedFields": []}}), "me"), 400);
    assert_eq!(refuse(pod(&json!({"containers": [{"image": "1"}]})), "me"), 400);
    assert_eq!(refuse(pod(&json!({"containers": [{"name": "1"}, {"name": "1"}]})), "me"), 400);
}

/// The number of entries in `managedFields` is limited however many managers write.
#[test]
fn records_are_bounded() {
    let mut live = json!({"metadata": {"name": "p", "labels": {"a": "b"}}, "spec": {}});
    track(pods(), None, &mut live, Writer { now: "2026-01-02T03:04:00Z", ..by("creator") });

    for n in 0..40 {
        let mut next = live.clone();
        next["metadata"]["labels"][format!("l{n}")] = json!("x");
        let manager = format!("m{n}");
        let now = format!("2026-01-02T03:04:{n:02}Z");
        track(pods(), Some(&live), &mut next, Writer { now: &now, ..by(&manager) });
        live = next;
    }

    let entries = live["metadata"]["managedFields"].as_array().expect("records");
    assert_eq!(entries.len(), 10);
    assert!(entries.iter().any(|entry| entry["manager"] == "ancient-changes"));
    assert!(!owned_by(&live, "m39").is_null());
}
