//! Tests of Pod validation that a comparison with Kubernetes' answers cannot cover: the rules of feature level 1, and
//! objects that are older than a rule. The *feature level* is a replicated number that rises once all control-plane
//! replicas support the next level. Higher levels add validation rules.

use quilt_values::field;
use serde_json::{Value, json};

use crate::kinds::registry::registry;
use crate::rules::hooks;
use crate::rules::validate::{Rules, check};

/// Returns an object of each kind that has a Pod spec, with `fields` in that spec.
fn objects(fields: &Value) -> Vec<(&'static crate::kinds::Kind, Value)> {
    let complete = |&(group, name, path): &(&str, &str, &[&str])| {
        let kind = registry().kind(group, "v1", name).expect("a built-in kind");
        let policy = if group == "batch" { "Never" } else { "Always" };
        let mut spec = json!({"containers": [{"name": "c", "image": "i"}], "restartPolicy": policy});
        fields.as_object().expect("a map").iter().for_each(|(field, value)| spec[field] = value.clone());

        let mut object = json!({"metadata": {"name": "a", "namespace": "d"}});
        field::set(&mut object, path, spec);
        field::set(&mut object, &[&path[..path.len() - 1], &["metadata", "labels", "a"]].concat(), "b");
        match (group, name) {
            (_, "CronJob") => object["spec"]["schedule"] = json!("@daily"),
            ("", _) => {}
            _ => object["spec"]["selector"] = json!({"matchLabels": {"a": "b"}}),
        }

        hooks::complete(kind, &mut object);
        (kind, object)
    };

    crate::kinds::pod_spec::PATHS.iter().map(complete).collect()
}

/// Feature level 1 accepts these objects, so they may be stored, and their labels must remain changeable.
#[test]
fn new_rules_judge_only_what_is_new() {
    let mount = json!([{"name": "c", "image": "i", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}]);
    for fields in [
        json!({"dnsPolicy": "None"}),
        json!({"securityContext": {"runAsUser": -1}}),
        json!({"hostAliases": [{"ip": "x"}]}),
        json!({"containers": mount, "volumes": [{"name": "v", "downwardAPI": {"items": [{"path": "../up"}]}}]}),
        json!({"containers": [{"name": "c", "image": "i", "resources": {"requests": {"example.com/gpu": "1"}}}]}),
    ] {
        for (kind, old) in objects(&fields) {
            assert_eq!(check(kind, &old, None, Rules::LEVEL_1).errors, [], "{old}");
            assert_ne!(check(kind, &old, None, Rules::LATEST).errors, [], "{old}");

            let mut new = old.clone();
            new["metadata"]["labels"]["new"] = json!("label");
            assert_eq!(check(kind, &new, Some(&old), Rules::LATEST).errors, [], "{old}");
        }
    }
}

#[test]
fn level_one_keeps_its_rules() {
    let container = |field: &str, value: Value| json!({"containers": [{"name": "c", "image": "i", field: value}]});
    for fields in [
        json!({"containers": []}),
        json!({"terminationGracePeriodSeconds": -1}),
        json!({"nodeSelector": {"a b": "c"}}),
        json!({"tolerations": [{"operator": "Equal"}]}),
        json!({"volumes": [{"name": "v", "emptyDir": {}, "hostPath": {"path": "/"}}]}),
        container("volumeMounts", json!([{"name": "v", "mountPath": "/v"}])),
        container("env", json!([{"name": "A", "valueFrom": {"fieldRef": {}}}])),
        container("livenessProbe", json!({"tcpSocket": {}})),
        container("resources", json!({"limits": {"cpu": "-1"}})),
    ] {
        for (kind, object) in objects(&fields) {
            let is_accepted = check(kind, &object, None, Rules::LEVEL_1).errors.is_empty();
            assert_eq!(is_accepted, kind.kind == "PodTemplate", "{object}");
        }
    }
}
