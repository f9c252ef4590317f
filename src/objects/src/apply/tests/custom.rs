//! Tests of field ownership in a custom resource that is written in several versions, which a webhook converts.

use std::sync::Arc;

use serde_json::{Value, json};

use super::{by, owned_by};
use crate::apply::{Force, apply, track};
use crate::codec::convert;
use crate::kinds::Kind;
use crate::kinds::crd::{Converter, Purpose};
use crate::rules::custom::kind;

/// A conversion webhook that renames the field `size` of version `v1` to `volume` in `v2`.
#[derive(Debug)]
struct Rename;

impl Converter for Rename {
    fn convert(&self, object: &Value, to: &str, _: Purpose) -> Option<Value> {
        let mut object = object.clone();
        let (from, name) = if to.ends_with("v1") { ("volume", "size") } else { ("size", "volume") };
        if let Some(spec) = object["spec"].as_object_mut()
            && let Some(value) = spec.remove(from)
        {
            spec.insert(name.into(), value);
        }
        object["apiVersion"] = to.into();
        Some(object)
    }
}

/// A webhook that does not answer.
#[derive(Debug)]
struct Broken;

impl Converter for Broken {
    fn convert(&self, _: &Value, _: &str, _: Purpose) -> Option<Value> {
        None
    }
}

/// Returns the custom kind `Database` in `v1` and in `v2`, converted by `converter`.
fn kinds(converter: &Arc<dyn Converter>) -> [Kind; 2] {
    let version = |name: &str, field: &str| {
        let spec = json!({"type": "object", "properties": {field: {"type": "integer"}, "engine": {"type": "string"}}});
        json!({"name": name, "served": true, "storage": name == "v1",
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}})
    };
    let definition = json!({"metadata": {"name": "databases.example.com"}, "spec": {
        "group": "example.com", "scope": "Namespaced", "conversion": {"strategy": "Webhook"},
        "names": {"plural": "databases", "kind": "Database", "listKind": "DatabaseList"},
        "versions": [version("v1", "size"), version("v2", "volume")],
    }});

    let kinds = kind::kinds(&definition);
    [0, 1].map(|at| Kind { versions: kinds[at].versions.converted_by(Arc::clone(converter)), ..(*kinds[at]).clone() })
}

fn config(kind: &Kind, spec: &Value) -> Value {
    json!({"apiVersion": kind.api_version(), "kind": "Database", "metadata": {"name": "a"}, "spec": spec})
}

/// A field has one owner under both of its names. What a manager applied in one version and no longer applies in the other
/// is removed.
#[test]
fn ownership_is_converted_by_the_webhook() {
    let [v1, v2] = kinds(&(Arc::new(Rename) as Arc<dyn Converter>));
    let mut live = apply(&v1, None, &config(&v1, &json!({"size": 1})), by("old"), Force::Refuse).expect("created");
    convert::to_served(&v2, &mut live).expect("converts");
    assert_eq!(live["spec"], json!({"volume": 1}));

    let wanted = config(&v2, &json!({"volume": 2}));
    let refused = apply(&v2, Some(&live), &wanted, by("new"), Force::Refuse).expect_err("a conflict");
    assert_eq!(refused.to_string(), "Apply failed with 1 conflict: conflict with \"old\": .spec.size");
    let taken = apply(&v2, Some(&live), &wanted, by("new"), Force::Take).expect("forced");
    assert_eq!(owned_by(&taken, "old"), Value::Null);
    assert_eq!(owned_by(&taken, "new"), json!({"f:spec": {"f:volume": {}}}));

    let next = config(&v2, &json!({"engine": "x"}));
    let next = apply(&v2, Some(&live), &next, by("old"), Force::Refuse).expect("no conflict");
    assert_eq!(next["spec"], json!({"engine": "x"}));

    let mut updated = live.clone();
    updated["spec"]["volume"] = json!(3);
    track(&v2, Some(&live), &mut updated, by("user"));
    assert_eq!(owned_by(&updated, "old"), Value::Null);
    assert_eq!(owned_by(&updated, "user"), json!({"f:spec": {"f:volume": {}}}));
}

/// Where the webhook does not answer, an update in the stored version is possible, and other managers keep their fields.
#[test]
fn broken_webhooks_leave_other_owners_alone() {
    let [v1, v2] = kinds(&(Arc::new(Rename) as Arc<dyn Converter>));
    let mut live = apply(&v2, None, &config(&v2, &json!({"volume": 1})), by("new"), Force::Refuse).expect("created");
    convert::to_served(&v1, &mut live).expect("converts");

    let [v1, _] = kinds(&(Arc::new(Broken) as Arc<dyn Converter>));
    let mut updated = live.clone();
    updated["spec"]["engine"] = json!("x");
    track(&v1, Some(&live), &mut updated, by("user"));

    assert_eq!(owned_by(&updated, "new"), json!({"f:spec": {"f:volume": {}}}));
    assert_eq!(owned_by(&updated, "user"), json!({"f:spec": {"f:engine": {}}}));
    assert_eq!(convert::to_served(&v1, &mut config(&v2, &json!({}))), Err(convert::Unconverted));
}
