//! Tests that server-side apply behaves as clients know it from Kubernetes: owners of new objects, the switch from
//! client-side to server-side apply, duplicate keys, zero values, versions and subresources. A *record* is one field
//! manager's entry in `metadata.managedFields`.

use quilt_values::well_known::LAST_APPLIED;
use serde_json::{Value, json};

use super::{by, deployments, owned_by, pods};
use crate::apply::{Force, Writer, apply, decode, own_status, track, warnings};
use crate::codec::decode::FieldValidation;
use crate::kinds::Kind;
use crate::kinds::registry::registry;
use crate::rules::hooks;

/// Decodes `document` as the configuration of an apply.
fn config(kind: &Kind, document: Value) -> Value {
    decode(kind, document, FieldValidation::Strict).expect("valid").object
}

fn created(kind: &Kind, document: Value, manager: &str) -> Value {
    let mut object = config(kind, document);
    hooks::complete(kind, &mut object);
    track(kind, None, &mut object, by(manager));
    object
}

fn deployment(image: &str) -> Value {
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web", "namespace": "default"},
        "spec": {
            "selector": {"matchLabels": {"app": "web"}},
            "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "main", "image": image}]}},
        },
    })
}

/// The creator owns the fields that it sent and the defaults. Structs that are always present in Kubernetes' Go types
/// are not owned themselves.
#[test]
fn creators_own_the_same_fields_as_upstream() {
    let object = created(deployments(), deployment("a"), "kubectl-create");
    assert_eq!(
        owned_by(&object, "kubectl-create"),
        json!({"f:spec": {
            "f:progressDeadlineSeconds": {}, "f:replicas": {}, "f:revisionHistoryLimit": {}, "f:selector": {},
            "f:strategy": {"f:rollingUpdate": {".": {}, "f:maxSurge": {}, "f:maxUnavailable": {}}, "f:type": {}},
            "f:template": {
                "f:metadata": {"f:labels": {".": {}, "f:app": {}}},
                "f:spec": {
                    "f:containers": {"k:{\"name\":\"main\"}": {
                        ".": {}, "f:image": {}, "f:imagePullPolicy": {}, "f:name": {}, "f:resources": {},
                        "f:terminationMessagePath": {}, "f:terminationMessagePolicy": {},
                    }},
                    "f:dnsPolicy": {}, "f:restartPolicy": {}, "f:schedulerName": {}, "f:securityContext": {},
                    "f:terminationGracePeriodSeconds": {},
                },
            },
        }})
    );
}

/// `kubectl apply`, a change, then `kubectl apply --server-side`: kubectl takes over the fields in its last-applied
/// annotation without a conflict. Other managers get a conflict.
#[test]
fn kubectl_switches_from_client_side_to_server_side_apply() {
    let mut first = deployment("a");
    first["metadata"]["annotations"] = json!({LAST_APPLIED: format!("{}\n", deployment("a"))});
    let live = created(deployments(), first, "kubectl-client-side-apply");
    let mut scaled = live.clone();
    scaled["spec"]["replicas"] = json!(3);
    track(deployments(), Some(&live), &mut scaled, Writer { subresource: "scale", ..by("kubectl") });

    let next = config(deployments(), deployment("b"));
    let refused = apply(deployments(), Some(&scaled), &next, by("other"), Force::Refuse).expect_err("a conflict");
    assert_eq!(
        refused.to_string(),
        "Apply failed with 1 conflict: conflict with \"kubectl-client-side-apply\" using apps/v1: \
         .spec.template.spec.containers[name=\"main\"].image"
    );

    let applied = apply(deployments(), Some(&scaled), &next, by("kubectl"), Force::Refuse).expect("no conflict");
    assert_eq!(applied["spec"]["template"]["spec"]["containers"][0]["image"], "b");
    let annotation = applied["metadata"]["annotations"][LAST_APPLIED].as_str().expect("refreshed");
    assert_eq!(serde_json::from_str::<Value>(annotation).expect("JSON"), next);

    let mut more = next;
    more["spec"]["replicas"] = json!(5);
    let refused = apply(deployments(), Some(&applied), &more, by("kubectl"), Force::Refuse).expect_err("scaled since");
    assert_eq!(
        refused.to_string(),
        "Apply failed with 1 conflict: conflict with \"kubectl\" with subresource \"scale\" using apps/v1: .spec.replicas"
    );
}

fn pod(containers: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "namespace": "default"}, "spec": {"containers": containers}})
}

/// A container may have two environment variables with the same name. An apply keeps or replaces both, and must not
/// contain duplicates itself.
#[test]
fn apply_works_on_objects_with_duplicate_keys() {
    let twice = json!([{"name": "X", "value": "1"}, {"name": "Y"}, {"name": "X", "value": "2"}]);
    let stored = pod(
        &json!([{"name": "c", "image": "a", "env": twice, "ports": [{"containerPort": 80}, {"containerPort": 80}]}]),
    );
    let live = created(pods(), stored.clone(), "creator");
    assert_eq!(
        warnings(pods(), &live),
        [
            "spec.containers[0].env[2]: hides previous definition of \"X\", which may be dropped when using apply",
            "spec.containers[0].ports[1]: duplicate port definition with spec.containers[0].ports[0]",
        ]
    );

    let image = config(pods(), pod(&json!([{"name": "c", "image": "a", "env": [{"name": "Z"}]}])));
    let applied = apply(pods(), Some(&live), &image, by("me"), Force::Refuse).expect("no duplicates in it");
    let names = |object: &Value| -> Vec<String> {
        let variables = object["spec"]["containers"][0]["env"].as_array().cloned().unwrap_or_default();
        variables.iter().map(|variable| format!("{}={}", variable["name"], variable["value"])).collect()
    };
    assert_eq!(names(&applied), ["\"X\"=\"1\"", "\"Y\"=null", "\"X\"=\"2\"", "\"Z\"=null"]);

    let one = config(pods(), pod(&json!([{"name": "c", "env": [{"name": "X", "value": "3"}]}])));
    let applied = apply(pods(), Some(&live), &one, by("me"), Force::Take).expect("forced");
    assert_eq!(names(&applied), ["\"X\"=\"3\"", "\"Y\"=null"]);

    let refused = apply(pods(), Some(&live), &config(pods(), stored), by("me"), Force::Take).expect_err("duplicates");
    assert_eq!(
        refused.to_string(),
        "failed to create typed patch object (default/p; /v1, Kind=Pod): errors:\n  \
         .spec.containers[name=\"c\"].env: duplicate entries for key [name=\"X\"]\n  \
         .spec.containers[name=\"c\"].ports: duplicate entries for key [containerPort=80,protocol=\"TCP\"]"
    );
}

/// Applying false, zero or null sets the field, and conflicts with a manager that has set another value.
#[test]
fn zero_values_and_nulls_are_applied() {
    let mut paused = deployment("a");
    paused["spec"]["paused"] = json!(true);
    paused["spec"]["minReadySeconds"] = json!(5);
    let live = created(deployments(), paused, "creator");

    let mut zero =
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web", "creationTimestamp": null}});
    zero["spec"] = json!({"paused": false, "minReadySeconds": null, "strategy": {}});
    let zero = config(deployments(), zero);

    let refused = apply(deployments(), Some(&live), &zero, by("me"), Force::Refuse).expect_err("conflicts");
    assert_eq!(
        refused.to_string(),
        "Apply failed with 2 conflicts: conflicts with \"creator\" using apps/v1:\n- .spec.minReadySeconds\n- .spec.paused"
    );

    let applied = apply(deployments(), Some(&live), &zero, by("me"), Force::Take).expect("forced");
    assert_eq!(applied["spec"].get("paused"), None);
    assert_eq!(applied["spec"].get("minReadySeconds"), None);
    assert_eq!(applied["spec"]["strategy"], live["spec"]["strategy"], "an empty object changes nothing");
    assert_eq!(
        owned_by(&applied, "me"),
        json!({"f:spec": {"f:paused": {}, "f:minReadySeconds": {}, "f:strategy": {}}})
    );
}

/// The owner of a field in one version owns it in the other version too, under its name there.
#[test]
fn ownership_is_converted_between_versions() {
    let autoscalers =
        |version| registry().resource("autoscaling", version, "horizontalpodautoscalers").expect("served");
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    let old = json!({
        "apiVersion": "autoscaling/v1", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "h"},
        "spec": {"scaleTargetRef": target, "maxReplicas": 3, "targetCPUUtilizationPercentage": 50},
    });
    let mut live =
        apply(autoscalers("v1"), None, &config(autoscalers("v1"), old), by("old"), Force::Refuse).expect("created");
    crate::codec::convert::to_stored(autoscalers("v1"), &mut live).expect("converts");
    crate::codec::convert::to_served(autoscalers("v2"), &mut live).expect("converts");

    let metric = |percent: i32| {
        json!([{
            "type": "Resource",
            "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": percent}},
        }])
    };
    let new = |percent: i32, max: i32| {
        config(
            autoscalers("v2"),
            json!({
                "apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "h"},
                "spec": {"scaleTargetRef": target, "maxReplicas": max, "metrics": metric(percent)},
            }),
        )
    };

    let refused = apply(autoscalers("v2"), Some(&live), &new(60, 4), by("new"), Force::Refuse).expect_err("conflicts");
    let text = refused.to_string();
    assert!(text.contains("- .spec.maxReplicas"), "{text}");
    assert!(text.contains("- .spec.targetCPUUtilizationPercentage"), "{text}");

    let both = apply(autoscalers("v2"), Some(&live), &new(50, 3), by("new"), Force::Refuse).expect("the same values");
    // The old manager now applies in the new version, without the metrics. They stay, because the other manager owns
    // them.
    let less = config(
        autoscalers("v2"),
        json!({
            "apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "h"},
            "spec": {"scaleTargetRef": target, "maxReplicas": 3},
        }),
    );
    let next = apply(autoscalers("v2"), Some(&both), &less, by("old"), Force::Refuse).expect("no conflict");
    assert_eq!(next["spec"]["metrics"], metric(50));
    let records = next["metadata"]["managedFields"].as_array().expect("records");
    assert_eq!(records.len(), 2, "the old record is replaced: {records:?}");

    let alone = apply(autoscalers("v2"), Some(&live), &less, by("old"), Force::Refuse).expect("no conflict");
    assert_eq!(alone["spec"].get("metrics"), None, "nobody applies them any more");
}

/// A client can remove the records, but not by omitting them or sending invalid ones.
#[test]
fn records_sent_by_clients() {
    let live = created(deployments(), deployment("a"), "creator");
    let sent = |records: Value| {
        let mut new = live.clone();
        new["metadata"]["managedFields"] = records;
        track(deployments(), Some(&live), &mut new, by("client"));
        new["metadata"].get("managedFields").cloned()
    };

    assert_eq!(sent(json!([{}])), None);
    assert_eq!(sent(Value::Null), Some(live["metadata"]["managedFields"].clone()));

    let entry = json!({"manager": "m", "operation": "Update", "apiVersion": "apps/v1", "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": {"f:replicas": {}}}});
    assert_eq!(sent(json!([entry])), Some(json!([entry])));

    for (field, value) in [("operation", "Delete"), ("apiVersion", ""), ("fieldsType", "FieldsV2")] {
        let mut broken = entry.clone();
        broken[field] = json!(value);
        assert_eq!(sent(json!([broken])), Some(live["metadata"]["managedFields"].clone()), "{field}");
    }
}

/// Controllers own an object's status, and all fields of the objects that they created. Their record does not change
/// with each write.
#[test]
fn controllers_own_status_and_dependents() {
    let mut live = created(deployments(), deployment("a"), "creator");
    live["status"] = json!({"replicas": 1, "conditions": [{"type": "Available", "status": "True"}]});
    own_status(deployments(), &mut live);
    assert_eq!(
        owned_by(&live, "kube-controller-manager"),
        json!({"f:status": {
            "f:replicas": {}, "f:conditions": {"k:{\"type\":\"Available\"}": {".": {}, "f:type": {}, "f:status": {}}},
        }})
    );

    let mut next = live.clone();
    next["status"]["replicas"] = json!(2);
    own_status(deployments(), &mut next);
    assert_eq!(next["metadata"], live["metadata"], "the same fields need no new record");

    let owner =
        json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web-1", "uid": "u", "controller": true}]);
    let mut dependent = pod(&json!([{"name": "c", "image": "a"}]));
    dependent["metadata"]["ownerReferences"] = owner;
    let before = dependent.clone();
    own_status(pods(), &mut dependent);
    assert_eq!(dependent, before);

    let other = config(pods(), pod(&json!([{"name": "c", "image": "b"}])));
    let refused = apply(pods(), Some(&dependent), &other, by("me"), Force::Refuse).expect_err("a conflict");
    assert_eq!(
        refused.to_string(),
        "Apply failed with 1 conflict: conflict with \"kube-controller-manager\" using v1: .spec.containers[name=\"c\"].image"
    );
}

/// A Workload, Quilt's own kind that runs replicas of one command, has one *slot* in its status for each replica.
///
/// `managedFields` names the list of slots but not each slot, since the largest Workload would otherwise not fit into
/// one object. Stored records that name each slot are replaced.
#[test]
fn records_do_not_grow_with_the_slots_of_a_workload() {
    let workloads = registry().stored("quilt.sh", "workloads").expect("a kind");
    let document = json!({
        "apiVersion": "quilt.sh/v1", "kind": "Workload", "metadata": {"name": "w", "namespace": "default"},
        "spec": {"name": "w", "replicas": 2, "command": ["x"]},
    });
    let mut live = created(workloads, document, "creator");

    let by_slot = json!({
        "manager": "kube-controller-manager", "operation": "Update", "apiVersion": "quilt.sh/v1", "subresource": "status",
        "fieldsType": "FieldsV1", "fieldsV1": {"f:status": {"f:slots": {"k:{\"index\":0}": {".": {}, "f:index": {}}}}},
    });
    live["metadata"]["managedFields"].as_array_mut().expect("records").push(by_slot);

    let slot = |index: u32| json!({"index": index, "placementId": "id", "podName": "pod"});
    live["status"] = json!({"slots": [slot(0), slot(1)]});

    own_status(workloads, &mut live);
    assert_eq!(owned_by(&live, "kube-controller-manager"), json!({"f:status": {"f:slots": {}}}));
}
