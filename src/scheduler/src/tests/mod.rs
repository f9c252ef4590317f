//! Tests of the scheduler's decisions and bindings, and the builders of Nodes, Pods and snapshots that the submodules
//! share.
//!
//! A *Workload* is quiltd's own kind for replicated Pods. A *replica index* is the number from 0 that a Pod has among
//! the Pods of its owner. The *agent* is `quiltd agent`, which runs a node's Pods in place of a kubelet.

mod admission;
mod affinity;
mod choice;
mod counts;
mod mutants;
mod new_pods;
mod preemption;
mod preferences;
mod refusals;
mod rows;
mod runtime;
mod spread;
mod topology_spread;
mod volumes;

use std::collections::BTreeMap;

use quilt_proto::{Key, Record, Revision, compare, op};
use quilt_values::timestamp::Timestamp;
use serde_json::{Value, json};

use crate::bind::{Batch, Binding, unschedulable};
use crate::decide::{Decision, decide};
use crate::node::Node;
use crate::pod::Pod;
use crate::snapshot::Snapshot;

/// 2026-01-08T10:00:00Z.
const NOW: Timestamp = Timestamp(1_767_866_400_000);

fn record(value: &Value, revision: u64) -> Record {
    Record {
        create_revision: revision,
        mod_revision: revision,
        value: serde_json::to_vec(value).expect("json").into(),
        ..Record::default()
    }
}

/// Builds a ready node of quiltd's agent, with the fields of `extra` merged in.
fn node(name: &str, revision: u64, extra: &Value) -> Node {
    let key = Key::new("c", "", "nodes", "", name).expect("valid");
    let mut value = json!({
        "metadata": {"labels": {"quilt.sh/agent": "true"}}, "spec": {},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]},
    });
    merge(&mut value, extra);
    Node::read(&key, &record(&value, revision)).expect("a node")
}

/// Merges the JSON object `from` into `into`, recursively.
fn merge(into: &mut Value, from: &Value) {
    match (into, from) {
        (Value::Object(into), Value::Object(from)) => {
            for (name, value) in from {
                merge(into.entry(name).or_insert(Value::Null), value);
            }
        }
        (into, from) => *into = from.clone(),
    }
}

fn pod_key(name: &str) -> Key {
    Key::new("c", "", "pods", "default", name).expect("valid")
}

fn pod_value(name: &str, extra: &Value) -> Value {
    let mut value = json!({
        "metadata": {"name": name, "namespace": "default", "uid": format!("uid-{name}")},
        "spec": {"containers": [{"name": "main"}]}, "status": {"phase": "Pending"},
    });
    merge(&mut value, extra);
    value
}

fn pod(name: &str, extra: &Value) -> Pod {
    Pod::read(&pod_key(name), &record(&pod_value(name, extra), 100)).expect("a pod")
}

/// Builds a Pod of the Quilt Workload `owner`.
fn owned(name: &str, owner: &str) -> Pod {
    let owner = json!({"kind": "Workload", "name": owner, "uid": owner, "controller": true});
    pod(name, &json!({"metadata": {"ownerReferences": [owner]}}))
}

fn cluster(nodes: impl IntoIterator<Item = Node>) -> Snapshot {
    let mut snapshot = Snapshot::default();
    for node in nodes {
        snapshot.put_node(node);
    }
    snapshot
}

/// Adds a Pod to the snapshot, bound to `node`. An empty name leaves it pending.
fn put(snapshot: &mut Snapshot, name: &str, pod: Pod, node: &str) {
    snapshot.put_pod(&pod_key(name), Pod { node: node.into(), ..pod });
}

/// Returns the chosen node, or the message that says why no node fits.
fn chosen(decision: Decision) -> String {
    match decision {
        Decision::Bind { node, .. } => node,
        Decision::Unschedulable(refusal) => refusal.message(),
    }
}

/// On an empty cluster of equal nodes, replica `i` goes to node `i mod n`, in the order of their creation. A second
/// Workload starts on the node with the fewest Pods.
#[test]
fn slots_are_spread_over_the_nodes() {
    let mut snapshot = cluster([node("b", 2, &json!({})), node("a", 1, &json!({})), node("c", 3, &json!({}))]);

    let mut places = Vec::new();
    for slot in 0..7 {
        let name = format!("w-{slot}");
        let pod = owned(&name, "w");
        let node = chosen(decide(&snapshot, &pod));
        put(&mut snapshot, &name, pod, &node);
        places.push(node);
    }

    assert_eq!(places, ["a", "b", "c", "a", "b", "c", "a"], "oldest node first, whatever its name");
    assert_eq!(chosen(decide(&snapshot, &owned("v-0", "v"))), "b", "it has the fewest Pods");
}

/// Each filter gives its own reason, and the message combines the reasons of several nodes.
#[test]
fn every_filter_gives_its_reason() {
    let cases = [
        (json!({"spec": {"unschedulable": true}}), json!({}), "1 node(s) were unschedulable"),
        (
            json!({"spec": {"taints": [{"key": "k", "value": "v", "effect": "NoSchedule"}]}}),
            json!({}),
            "1 node(s) had untolerated taint {k: v}",
        ),
        (json!({"status": {"conditions": []}}), json!({}), "1 node(s) were not ready"),
        (
            json!({}),
            json!({"spec": {"nodeSelector": {"disk": "ssd"}}}),
            "1 node(s) didn't match Pod's node affinity/selector",
        ),
        (
            json!({"status": {"allocatable": {"cpu": "500m"}}}),
            json!({"spec": {"containers": [{"resources": {"requests": {"cpu": "501m"}}}]}}),
            "1 Insufficient cpu",
        ),
        (json!({"status": {"allocatable": {"pods": "0"}}}), json!({}), "1 Too many pods"),
        (
            json!({}),
            json!({"spec": {"containers": [{"resources": {"limits": {"quilt.sh/gpu": "1"}}}]}}),
            "1 Insufficient quilt.sh/gpu",
        ),
        (
            json!({}),
            json!({"spec": {"containers": [{"resources": {"limits": {"example.com/fpga": 1}}}]}}),
            "1 Insufficient example.com/fpga",
        ),
        (
            json!({"metadata": {"annotations": {"quilt.sh/pod-network": "true"}}}),
            json!({"metadata": {"labels": {"quilt.sh/workload": "w"}}, "spec": {"containers": [{"image": "quilt.sh/none"}]}}),
            "1 node(s) run only workloads with an image",
        ),
    ];

    for (extra_node, extra_pod, reason) in cases {
        let snapshot = cluster([node("n", 1, &extra_node)]);
        let message = chosen(decide(&snapshot, &pod("p", &extra_pod)));
        assert_eq!(message, format!("0/1 nodes are available: {reason}."));
    }

    let tainted = json!({"spec": {"taints": [{"key": "k", "effect": "NoExecute"}]}});
    let cordoned = json!({"spec": {"unschedulable": true}});
    let snapshot = cluster([node("a", 1, &tainted), node("b", 2, &tainted), node("c", 3, &cordoned)]);
    assert_eq!(
        chosen(decide(&snapshot, &pod("p", &json!({})))),
        "0/3 nodes are available: 1 node(s) were unschedulable, 2 node(s) had untolerated taint {k: }."
    );

    assert_eq!(chosen(decide(&cluster([]), &pod("p", &json!({})))), "no nodes available to schedule pods");
}

#[test]
fn a_node_that_is_not_ready_takes_pods_that_tolerate_it() {
    let snapshot = cluster([node("n", 1, &json!({"status": {"conditions": [{"type": "Ready", "status": "False"}]}}))]);
    let plugin = pod("p", &json!({"spec": {"tolerations": [{"operator": "Exists"}]}}));
    assert_eq!(chosen(decide(&snapshot, &plugin)), "n");
}

#[test]
fn a_request_of_zero_fits_on_an_overcommitted_node() {
    let wanting = |cpu: &str| pod(cpu, &json!({"spec": {"containers": [{"resources": {"requests": {"cpu": cpu}}}]}}));
    let mut snapshot = cluster([node("n", 1, &json!({"status": {"allocatable": {"cpu": "1"}}}))]);
    put(&mut snapshot, "2", wanting("2"), "n");
    assert_eq!(chosen(decide(&snapshot, &wanting("0"))), "n");
}

/// Only one Pod on a node can use a host port, for each protocol and address.
#[test]
fn host_ports_are_kept_apart() {
    let with = |name: &str, port: Value| pod(name, &json!({"spec": {"containers": [{"ports": [port]}]}}));
    let mut snapshot = cluster([node("n", 1, &json!({}))]);
    put(&mut snapshot, "first", with("first", json!({"hostPort": 80, "hostIP": "10.0.0.1"})), "n");

    for (port, fits) in [
        (json!({"hostPort": 80}), false),
        (json!({"hostPort": 80, "hostIP": "10.0.0.1", "protocol": "TCP"}), false),
        (json!({"hostPort": 80, "hostIP": "10.0.0.2"}), true),
        (json!({"hostPort": 80, "protocol": "UDP"}), true),
        (json!({"hostPort": 81}), true),
        (json!({"containerPort": 80}), true),
    ] {
        assert_eq!(matches!(decide(&snapshot, &with("second", port.clone())), Decision::Bind { .. }), fits, "{port}");
    }
}

/// Tolerations and matching affinity let a Pod pass, and so does a node whose agent reports no capacity.
#[test]
fn tolerations_affinity_and_unreported_capacity_let_pass() {
    let tainted = node(
        "n",
        1,
        &json!({"metadata": {"labels": {"zone": "z1", "cores": "8"}},
        "spec": {"taints": [{"key": "k", "value": "v", "effect": "NoSchedule"}]}}),
    );
    let term = |operator: &str, values: &[&str]| {
        json!([{"matchExpressions": [
        {"key": "cores", "operator": operator, "values": values}]}])
    };

    for (tolerations, terms, passes) in [
        (json!([{"key": "k", "operator": "Exists"}]), term("Gt", &["4"]), true),
        (json!([{"key": "k", "value": "v"}]), term("In", &["8", "16"]), true),
        (json!([{"operator": "Exists"}]), term("NotIn", &["8"]), false),
        (json!([{"key": "k", "value": "other"}]), term("Exists", &[]), false),
    ] {
        let demands = json!({"spec": {"tolerations": tolerations, "affinity": {"nodeAffinity": {
            "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}}});
        let decision = decide(&cluster([tainted.clone()]), &pod("p", &demands));
        assert_eq!(matches!(decision, Decision::Bind { .. }), passes, "{demands}");
    }

    let huge = json!({"spec": {"containers": [{"resources": {"requests": {"cpu": "1000", "memory": "9Ti"}}}]}});
    assert_eq!(chosen(decide(&cluster([node("n", 1, &json!({}))]), &pod("p", &huge))), "n");

    let mut full = cluster([node("n", 1, &json!({}))]);
    for index in 0..110 {
        let name = format!("p{index}");
        put(&mut full, &name, pod(&name, &json!({})), "n");
    }
    assert_eq!(chosen(decide(&full, &pod("p", &json!({})))), "0/1 nodes are available: 1 Too many pods.");
}

/// A node's ledger of used resources releases what ended and removed Pods have used.
#[test]
fn the_ledger_releases_what_pods_used() {
    let mut snapshot = cluster([node("n", 1, &json!({"status": {"allocatable": {"cpu": "1", "pods": "10"}}}))]);
    let half = json!({"spec": {"containers": [{"resources": {"requests": {"cpu": "500m"}}}]}});
    put(&mut snapshot, "a", pod("a", &half), "n");
    put(&mut snapshot, "b", pod("b", &half), "n");
    assert_eq!(chosen(decide(&snapshot, &pod("p", &half))), "0/1 nodes are available: 1 Insufficient cpu.");

    // An ended Pod uses nothing, and neither does a removed one.
    put(&mut snapshot, "a", Pod { ended: true, ..pod("a", &half) }, "n");
    assert_eq!(chosen(decide(&snapshot, &pod("p", &half))), "n");

    snapshot.remove_pod(&pod_key("a"));
    snapshot.remove_pod(&pod_key("b"));
    let whole = json!({"spec": {"containers": [{"resources": {"requests": {"cpu": "1"}}}]}});
    assert_eq!(chosen(decide(&snapshot, &pod("p", &whole))), "n");
}

/// A Pod is left alone while it has a scheduling gate, or if it names another scheduler.
#[test]
fn gated_pods_and_those_of_other_schedulers_do_not_wait() {
    let is_waiting = |spec: Value| pod("p", &json!({"spec": spec})).is_waiting();
    assert!(is_waiting(json!({"schedulingGates": [], "schedulerName": "default-scheduler"})));
    assert!(!is_waiting(json!({"schedulingGates": [{"name": "example.com/quota"}]})));
    assert!(!is_waiting(json!({"schedulerName": "other"})));
}

/// Pod-level requests count instead of the requests of the containers, and the Pod's overhead is added.
#[test]
fn resources_of_the_pod_replace_those_of_containers() {
    let snapshot = cluster([node("n", 1, &json!({"status": {"allocatable": {"cpu": "1", "pods": "10"}}}))]);
    let cpu = |field: &str, amount: &str| json!({field: {"cpu": amount}});
    let cases = [
        (cpu("requests", "1"), cpu("requests", "500m"), "0", true),
        (cpu("requests", "1001m"), cpu("requests", "500m"), "0", false),
        (cpu("requests", "1"), json!({}), "1m", false),
        // A limit counts as the request only if no container has one.
        (cpu("limits", "2"), json!({}), "0", false),
        (cpu("limits", "2"), cpu("requests", "500m"), "0", true),
    ];
    for (whole, container, overhead, fits) in cases {
        let spec = json!({"resources": whole, "containers": [{"resources": container}], "overhead": {"cpu": overhead}});
        let expected = if fits { "n" } else { "0/1 nodes are available: 1 Insufficient cpu." };
        assert_eq!(chosen(decide(&snapshot, &pod("p", &json!({"spec": spec})))), expected, "{spec}");
    }
}

/// A GPU belongs to one Pod, and GPUs requested by id must be free. A replacement may use the GPUs of the replaced Pod,
/// and stays on its node.
#[test]
fn devices_are_not_shared() {
    let inventory = json!([{"id": "g0"}, {"id": "g1"}]).to_string();
    let with_gpus = |name: &str, revision| {
        node(name, revision, &json!({"metadata": {"annotations": {"quilt.sh/gpu-inventory": inventory}}}))
    };
    let mut snapshot = cluster([with_gpus("n", 1), with_gpus("m", 2)]);
    let wants = |count: u32, ids: Option<&str>| {
        let mut extra =
            json!({"spec": {"containers": [{"resources": {"limits": {"quilt.sh/gpu": count.to_string()}}}]}});
        if let Some(ids) = ids {
            merge(&mut extra, &json!({"metadata": {"annotations": {"quilt.sh/gpu-ids": ids}}}));
        }
        extra
    };

    let Decision::Bind { node: first, gpus } = decide(&snapshot, &pod("a", &wants(1, None))) else { panic!("fits") };
    assert_eq!(first, "n");
    assert_eq!(gpus, ["g0"]);

    let holding = Pod { gpu_ids: gpus, ..pod("a", &wants(1, None)) };
    put(&mut snapshot, "a", holding, "n");
    assert_eq!(chosen(decide(&snapshot, &pod("b", &wants(2, None)))), "m", "only one is left on n");
    assert_eq!(chosen(decide(&snapshot, &pod("b", &wants(1, Some("g0"))))), "m", "g0 of n is taken");

    put(&mut snapshot, "b", Pod { gpu_ids: vec!["g0".into(), "g1".into()], ..pod("b", &wants(2, None)) }, "m");
    let message = chosen(decide(&snapshot, &pod("c", &wants(2, None))));
    assert_eq!(message, "0/2 nodes are available: 2 Insufficient quilt.sh/gpu.");

    let replacement = Pod { replaces: Some("uid-b".into()), ..pod("c", &wants(2, None)) };
    assert_eq!(chosen(decide(&snapshot, &replacement)), "m", "counted once, on the same node");
}

/// A Pod gets the lowest replica index that no other Pod of the same Deployment has, in any of its ReplicaSets.
#[test]
fn indexes_are_the_lowest_free_ones() {
    let mut snapshot = cluster([node("n", 1, &json!({}))]);
    let of_set = |name: &str, set: &str, index: Option<&str>| {
        let owner = json!({"kind": "ReplicaSet", "name": set, "uid": set, "controller": true});
        let mut extra = json!({"metadata": {"ownerReferences": [owner]}});
        if let Some(index) = index {
            extra["metadata"]["annotations"] = json!({"quilt.sh/replica-index": index});
        }
        pod(name, &extra)
    };

    snapshot.put_parent("old", Some("web"));
    snapshot.put_parent("new", Some("web"));

    put(&mut snapshot, "a", of_set("a", "old", Some("0")), "n");
    put(&mut snapshot, "b", of_set("b", "old", Some("2")), "n");
    assert_eq!(snapshot.free_index(&of_set("c", "new", None)), 1);

    put(&mut snapshot, "c", of_set("c", "new", Some("1")), "n");
    assert_eq!(snapshot.free_index(&of_set("d", "new", None)), 3);

    put(&mut snapshot, "a", Pod { terminating: true, ..of_set("a", "old", Some("0")) }, "n");
    assert_eq!(snapshot.free_index(&of_set("d", "new", None)), 0, "a Pod that is being deleted has none");
    assert_eq!(snapshot.free_index(&pod("alone", &json!({}))), 0);
}

/// Only the Pods of a Job keep their indexes when they have ended.
#[test]
fn an_ended_pod_of_a_job_keeps_its_index() {
    for (kind, next) in [("Job", 1), ("ReplicaSet", 0)] {
        let mut snapshot = cluster([node("n", 1, &json!({}))]);
        let owner = json!({"kind": kind, "name": "o", "uid": "o", "controller": true});
        let pod_with = |name: &str, index: &Value| {
            let metadata = json!({"ownerReferences": [owner], "annotations": index});
            pod(name, &json!({"metadata": metadata}))
        };

        let ended = Pod { ended: true, ..pod_with("a", &json!({"quilt.sh/replica-index": "0"})) };
        put(&mut snapshot, "a", ended, "n");
        assert_eq!(snapshot.free_index(&pod_with("b", &json!({}))), next, "{kind}");
    }
}

/// One transaction binds a replacement, deletes the replaced Pod and updates the Workload's status. Its preconditions
/// are the versions of both Pods, the node and the Workload. The bound Pod is indexed under its node, which wakes the
/// watchers of that node's Pods.
#[test]
fn a_pod_is_replaced_in_one_transaction() {
    let owner = json!({"kind": "Workload", "name": "w", "uid": "w", "controller": true});
    let workload_key = Key::new("c", "quilt.sh", "workloads", "default", "w").expect("valid");
    let old_key = pod_key("old");
    let new_key = pod_key("new");

    let mut values: BTreeMap<Key, Value> = BTreeMap::new();
    values.insert(
        workload_key.clone(),
        json!({"metadata": {}, "spec": {}, "status": {"slots": [{"index": 0, "placementId": "p", "podName": "old"}]}}),
    );
    let old = pod_value("old", &json!({"metadata": {"ownerReferences": [owner]}, "spec": {"nodeName": "a"}}));
    values.insert(old_key.clone(), old);
    let annotations =
        json!({"quilt.sh/placement-id": "p", "quilt.sh/replica-index": "0", "quilt.sh/replaces": "uid-old"});
    let new = pod_value("new", &json!({"metadata": {"ownerReferences": [owner], "annotations": annotations}}));
    values.insert(new_key.clone(), new);

    let mut snapshot = cluster([node("a", 1, &json!({"spec": {"unschedulable": true}})), node("b", 2, &json!({}))]);
    for key in [&old_key, &new_key] {
        snapshot.put_pod(key, Pod::read(key, &record(&values[key], 100)).expect("a pod"));
    }

    let pod = snapshot.pod(&new_key).expect("known").clone();
    let Decision::Bind { node, gpus } = decide(&snapshot, &pod) else { panic!("b takes it") };
    assert_eq!(node, "b");

    let read = |key: &Key| values.get(key).map(|value| record(value, 100));
    let mut batch = Batch::default();
    let binding = Binding { pod, node, gpus, index: None, metadata: Value::Null };
    assert!(batch.add(&binding, &snapshot, &read, NOW));

    let (txn, subjects) = batch.finish();
    assert_eq!(txn.compares.len(), 4, "new Pod, node, old Pod, Workload");
    assert_eq!(subjects.len(), 4, "new Pod, node, old Pod, Workload");
    assert!(txn.compares.iter().all(|wanted| matches!(wanted.condition, Some(compare::Condition::ModRevision(_)))));

    let puts: BTreeMap<Key, Value> = txn
        .ops
        .iter()
        .filter_map(|op| match op.kind.as_ref()? {
            op::Kind::Put(put) => {
                let value = quilt_values::canonical::Canonical { bytes: put.value.clone(), splice_at: put.splice_at };
                let value = serde_json::from_slice(&value.splice(7)).expect("json");
                if put.key == *new_key.bytes() {
                    assert_eq!(put.tags, [bytes::Bytes::from_static(b"n=b")]);
                }
                Some((Key::from_bytes(put.key.clone()).expect("a key"), value))
            }
            op::Kind::Delete(_) | op::Kind::DeleteRange(_) => None,
        })
        .collect();

    let bound = &puts[&new_key];
    assert_eq!(bound["spec"]["nodeName"], "b");
    assert_eq!(bound["metadata"]["annotations"]["quilt.sh/replaces"], Value::Null);
    assert_eq!(bound["status"]["conditions"][0]["type"], "PodScheduled");
    assert_eq!(bound["status"]["conditions"][0]["status"], "True");
    assert_eq!(puts[&old_key]["metadata"]["deletionTimestamp"], "2026-01-08T10:00:30Z");
    assert_eq!(puts[&workload_key]["status"]["slots"][0]["podName"], "new");

    // A Pod that has changed since the decision is not bound.
    let mut stale = Batch::default();
    let moved = Binding { pod: Pod { revision: Revision::new(99), ..binding.pod }, ..binding };
    assert!(!stale.add(&moved, &snapshot, &read, NOW));
    assert!(stale.is_empty());
}

/// The condition of a Pod that no node takes is written only when it changes.
#[test]
fn an_unchanged_refusal_is_not_written_again() {
    let mut value = pod_value("p", &json!({}));
    assert!(unschedulable(&mut value, "0/1 nodes are available: 1 Too many pods.", NOW));
    assert!(!unschedulable(&mut value, "0/1 nodes are available: 1 Too many pods.", NOW.plus_secs(5)));
    assert!(unschedulable(&mut value, "no nodes available to schedule pods", NOW.plus_secs(9)));

    let condition = &value["status"]["conditions"][0];
    assert_eq!(condition["reason"], "Unschedulable");
    assert_eq!(condition["lastTransitionTime"], "2026-01-08T10:00:00Z", "the status has not changed since");
}

/// During a resize a Pod reserves the larger of the old and the new amount. If the new amount can never fit, it
/// reserves only what the node has granted.
#[test]
fn a_resize_reserves_what_the_node_may_hold() {
    for (wanted, allocated, reason, expected) in
        [("1", "2", "", 2000), ("3", "2", "Deferred", 3000), ("900", "2", "Infeasible", 2000)]
    {
        let extra = json!({
            "metadata": {"generation": 2},
            "spec": {"containers": [{"name": "main", "resources": {"requests": {"cpu": wanted}}}]},
            "status": {
                "containerStatuses": [{"name": "main", "allocatedResources": {"cpu": allocated}}],
                "conditions": [{"type": "PodResizePending", "status": "True", "reason": reason}],
            },
        });

        assert_eq!(pod(&format!("wants-{wanted}"), &extra).requests.get("cpu"), Some(expected), "{reason}");
    }
}
