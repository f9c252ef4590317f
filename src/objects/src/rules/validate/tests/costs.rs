//! Tests that the errors and warnings of an object are bounded by the object's size.

use quilt_values::document::{DecodeError, MAX_VALUES};
use serde_json::{Value, json};

use super::{errors, kind, pod, update, with};
use crate::codec::decode;
use crate::kinds::registry::registry;
use crate::rules::validate::{ERRORS_MAX, Rules, check};

fn many(count: usize, make: impl Fn(String) -> Value) -> Value {
    (0..count).map(|at| make(format!("n{at}"))).collect()
}

#[test]
fn messages_do_not_repeat_a_long_name() {
    let long = "x".repeat(100_000);
    let pods = kind("", "v1", "Pod");
    let policies = kind("admissionregistration.k8s.io", "v1", "ValidatingAdmissionPolicy");
    let claims = with(&pod(), "/spec/volumes", many(200, |name| json!({"name": name, "ephemeral": {}})));
    let source = json!({"configMap": {"name": long, "items": vec![json!({"key": "k", "path": "p"}); 200]}});
    let files = json!([{"name": long, "projected": {"sources": [source]}}]);
    let keys = many(200, |key| json!({"key": key, "valueExpression": "null"}));

    for (kind, object) in [
        (pods, with(&claims, "/metadata/name", json!(long))),
        (pods, with(&pod(), "/spec/volumes", files)),
        (policies, json!({"metadata": {"name": long}, "spec": {"auditAnnotations": keys}})),
    ] {
        let found = check(kind, &object, None, Rules::LATEST);
        let bytes: usize = found.errors.iter().map(|error| &error.body).chain(&found.warnings).map(String::len).sum();
        assert!((1..10 * long.len()).contains(&bytes), "{bytes}");
    }
}

#[test]
fn the_checks_stop_at_many_errors() {
    let metadata = json!({"name": "a", "namespace": "default"});
    let service = json!({"metadata": metadata, "spec": {"loadBalancerSourceRanges": vec![""; 3 * ERRORS_MAX]}});
    for (kind, object) in [
        (kind("", "v1", "Service"), service),
        (kind("", "v1", "Pod"), with(&pod(), "/metadata/finalizers", json!(vec![""; ERRORS_MAX]))),
        (kind("", "v1", "Pod"), with(&pod(), "/spec/containers", json!(vec![json!({}); ERRORS_MAX]))),
    ] {
        let found = check(kind, &object, Some(&object), Rules::LATEST).errors.len();
        assert!((ERRORS_MAX..ERRORS_MAX + 100).contains(&found), "{found}");
    }
}

#[test]
fn a_pod_has_few_affinity_terms_unless_it_is_stored() {
    let pods = kind("", "v1", "Pod");
    let with_terms = |count| {
        let terms = many(count, |key| json!({"topologyKey": key}));
        with(&pod(), "/spec/affinity/podAffinity/requiredDuringSchedulingIgnoredDuringExecution", terms)
    };

    assert_eq!(errors(pods, &with_terms(100)), [""; 0]);

    let stored = with_terms(101);
    assert!(errors(pods, &stored).concat().ends_with("Too many: 101: must have at most 100 items"));
    assert_eq!(update(pods, &with(&stored, "/metadata/labels/a", json!("b")), &stored), []);
}

#[test]
fn json_in_protobuf_counts_towards_the_limits_of_the_body() {
    let field = |number: usize, content: &[u8]| {
        let mut bytes = Vec::new();
        for mut varint in [(number << 3) | 2, content.len()] {
            while varint > 0 {
                bytes.push(varint.to_le_bytes()[0] & 0x7f | if varint > 0x7f { 0x80 } else { 0 });
                varint >>= 7;
            }
        }
        [&bytes, content].concat()
    };

    let decode = |entries: usize, json: &str| {
        let managed = field(17, &field(7, &field(1, json.as_bytes()))).repeat(entries);
        let types = field(1, &[field(1, b"v1"), field(2, b"ConfigMap")].concat());
        let body = [b"k8s\0".to_vec(), types, field(2, &field(1, &managed))].concat();
        decode::protobuf(registry(), kind("", "v1", "ConfigMap").target(), &body).map(drop)
    };

    let half = json!({"a": vec![0; MAX_VALUES / 2]}).to_string();
    assert!(decode(1, &half).is_ok());
    assert!(matches!(decode(2, &half), Err(DecodeError::TooMany)));

    let deep = format!("{}0{}", r#"{"a":"#.repeat(63), "}".repeat(63));
    assert!(matches!(decode(1, &deep), Err(DecodeError::TooDeep)));
}
