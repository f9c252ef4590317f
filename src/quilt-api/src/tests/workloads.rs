//! Tests workloads and placements: scaling, names, Kubernetes objects shown as workloads, the lists that agents poll,
//! and the termination of Pods.
//!
//! A *placement* is the Quilt API's view of one Pod of a workload.

use std::collections::BTreeSet;
use std::time::Duration;

use quilt_kube_api::store::{
    CONFIG_MAPS, DEPLOYMENTS, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS, REPLICA_SETS, WORKLOADS,
};
use serde_json::{Value, json};

use super::Plane;
use crate::resources::workloads::{WAITS_UNTIL_DEADLINE, is_scheduled};

fn spec(name: &str, replicas: u32) -> Value {
    json!({"name": name, "replicas": replicas, "command": ["/bin/true"]})
}

/// Scaling 5 → 2 → 5 removes the placements with the highest indexes and creates new ones. A PUT without a change has
/// no effect. Two workloads can have the same name.
#[tokio::test]
async fn scaling_replaces_the_highest_indexes() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    let node = plane.register(&id, "n", json!({})).await;
    plane.ready(&node).await;
    let made = plane.workload(&id, spec("web", 5), Some(&node)).await;
    let path = format!("/api/clusters/{id}/workloads/{}", made["id"].as_str().expect("id"));

    let placements = async || {
        let list = plane.tenant("GET", &format!("/api/clusters/{id}/placements"), Value::Null).await.expect(200);
        let list = list["placements"].as_array().cloned().expect("list");
        list.iter()
            .map(|placement| (placement["replica_index"].as_u64().expect("index"), placement["id"].clone()))
            .collect::<Vec<_>>()
    };
    let put = async |replicas: u32| {
        let request = plane.tenant("PUT", &path, spec("web", replicas));
        plane.place_during(&id, Some(&node), request).await.expect(200)
    };

    let five = placements().await;
    assert_eq!(five.iter().map(|(index, _)| *index).collect::<Vec<_>>(), [0, 1, 2, 3, 4]);

    let equal = plane.tenant("PUT", &path, spec("web", 5)).await.expect(200);
    assert_eq!(equal["generation"], made["generation"]);
    assert_eq!(equal["updated_at"], made["updated_at"]);

    assert_eq!(put(2).await["generation"], 2);
    assert_eq!(placements().await, five[..2]);

    assert_eq!(put(5).await["status"]["replicas"], 5);
    let again = placements().await;
    assert_eq!(again[..2], five[..2]);
    for (new, old) in again[2..].iter().zip(&five[2..]) {
        assert_eq!(new.0, old.0, "the index");
        assert_ne!(new.1, old.1, "the id");
    }

    let twin = plane.workload(&id, spec("web", 1), Some(&node)).await;
    assert_eq!(twin["name"], "web");
    let stored = WORKLOADS.by_uid(&plane.view().await, &id, twin["id"].as_str().expect("id")).expect("read");
    assert_eq!(stored.expect("workload").name(), format!("web-{}", &twin["id"].as_str().expect("id")[..8]));

    plane.tenant("PUT", &format!("{path}x"), spec("web", 1)).await.refused(404, "NOT_FOUND");
    plane.tenant("PUT", &path, json!({"name": "web", "replicas": 1})).await.refused(422, "UNPROCESSABLE_ENTITY");
}

/// An image has a command of its own, so `command` may be omitted. It is then shown as an empty list, and sending that
/// list back changes nothing.
#[tokio::test]
async fn a_command_is_optional_with_an_image() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;

    let made = plane.workload(&id, json!({"name": "img", "image": "nginx", "replicas": 1}), None).await;
    assert_eq!(made["spec"], json!({"name": "img", "image": "nginx", "replicas": 1, "command": []}));

    let path = format!("/api/clusters/{id}/workloads/{}", made["id"].as_str().expect("id"));
    let same = plane.tenant("PUT", &path, made["spec"].clone()).await.expect(200);
    assert_eq!(same["generation"], 1);
    assert_eq!(same["spec"], made["spec"]);

    // PUT replaces the whole spec: without the image, a command is required.
    plane.tenant("PUT", &path, json!({"name": "img", "replicas": 1})).await.refused(422, "UNPROCESSABLE_ENTITY");
}

/// Tenants and agents see which GPUs a placement has.
#[tokio::test]
async fn placements_have_the_ids_of_their_gpus() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    let node = plane.register(&id, "n", json!({"gpu_devices": [{"id": "g0"}, {"id": "g1"}, {"id": "g2"}]})).await;
    plane.ready(&node).await;
    plane.workload(&id, json!({"name": "w", "replicas": 1, "command": ["x"], "gpu_count": 2}), Some(&node)).await;

    let mut pod = plane.pods(&id).await.remove(0);
    pod.value["metadata"]["annotations"]["quilt.sh/gpu-ids"] = json!("g0,g2");
    plane.store(&pod).await;

    let list = plane.tenant("GET", &format!("/api/clusters/{id}/placements"), Value::Null).await.expect(200);
    let assigned = plane.agent(&node, "GET", "placements", Value::Null).await.expect(200);
    for placement in [&list["placements"][0], &assigned["assignments"][0]["placement"]] {
        assert_eq!(placement["gpu_ids"], json!(["g0", "g2"]));
    }
}

/// The response to the creation of a workload waits for the scheduler, but not until the timeout if all Pods are known
/// to be unschedulable.
#[tokio::test]
async fn an_unschedulable_workload_does_not_wait() {
    // Make the request wait up to an hour for the scheduler. A response within a minute then proves that the wait has
    // ended for another reason than its timeout.
    WAITS_UNTIL_DEADLINE.set(true);
    let plane = Plane::start().await.with_deadline(Duration::from_secs(3600));
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;

    let create = Box::pin(plane.workload(&id, spec("web", 2), None));
    let made = tokio::time::timeout(Duration::from_secs(60), create).await.expect("a response before the timeout");

    // `is_scheduled` is the condition for which the request has waited.
    let key = WORKLOADS.key(&id, "default", "web").expect("a key");
    assert!(is_scheduled(&plane.view().await, &id, &key, 1, &mut BTreeSet::new()).expect("read"));
    assert_eq!(
        made["status"],
        json!({"replicas": 2, "pending": 2, "assigned": 0, "running": 0, "failed": 0, "observed_generation": 1})
    );

    let list = plane.tenant("GET", &format!("/api/clusters/{id}/placements"), Value::Null).await.expect(200);
    let first = &list["placements"][0];
    assert_eq!(first["state"], "pending");
    assert_eq!(first["node_id"], Value::Null);
    assert_eq!(first["message"], "0/0 nodes are available");
}

/// A Deployment is shown as a workload, with its Pods as placements. It cannot be changed with PUT, and DELETE deletes
/// the Deployment.
#[tokio::test]
async fn deployments_are_shown_as_workloads() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    let node = plane.register(&id, "n", json!({})).await;
    plane.ready(&node).await;

    let template = json!({"metadata": {"labels": {"app": "shop"}}, "spec": {"containers": [{"name": "a", "image": "shop:1",
        "command": ["/shop"], "args": ["-v"], "env": [{"name": "A", "value": "1"}, {"name": "B", "valueFrom": {}}]}]}});
    let deployment = json!({"metadata": {"name": "shop", "namespace": "default", "generation": 3},
            "spec": {"replicas": 2, "template": template}});
    let deployment = plane.make(DEPLOYMENTS, &id, deployment).await;

    let owner = |api: &str, kind: &str, name: &str, uid: &str| json!([{"apiVersion": api, "kind": kind, "name": name, "uid": uid, "controller": true}]);

    let set = json!({"metadata": {"name": "shop-1", "namespace": "default",
            "ownerReferences": owner("apps/v1", "Deployment", "shop", &deployment)}, "spec": {"replicas": 2}});
    let set = plane.make(REPLICA_SETS, &id, set).await;

    let mut pods = Vec::new();
    for name in ["shop-1-a", "shop-1-b"] {
        let pod = json!({"metadata": {"name": name, "namespace": "default",
            "ownerReferences": owner("apps/v1", "ReplicaSet", "shop-1", &set)},
            "spec": {"nodeName": "n", "containers": [{"name": "a", "image": "shop:1"}]}, "status": {"phase": "Pending"}});
        pods.push(plane.make(PODS, &id, pod).await);
    }

    let bare = json!({"metadata": {"name": "bare", "namespace": "default"},
        "spec": {"containers": [{"name": "a", "image": "quilt.sh/none"}]}, "status": {"phase": "Pending"}});
    let bare = plane.make(PODS, &id, bare).await;

    let path = format!("/api/clusters/{id}/workloads");
    let list = plane.tenant("GET", &path, Value::Null).await.expect(200);
    assert_eq!(list["workloads"].as_array().map(Vec::len), Some(2), "{list}");

    let shown = plane.tenant("GET", &format!("{path}/{deployment}"), Value::Null).await.expect(200);
    assert_eq!(
        shown["source"],
        json!({"api_version": "apps/v1", "kind": "Deployment", "namespace": "default", "name": "shop"})
    );
    assert_eq!(
        shown["spec"],
        json!({"name": "shop", "replicas": 2, "command": ["/shop", "-v"], "image": "shop:1",
        "environment": {"A": "1"}, "labels": {"app": "shop"}})
    );
    assert_eq!(shown["generation"], 3);
    assert_eq!(shown["status"]["assigned"], 2);

    let shown = plane.tenant("GET", &format!("{path}/{bare}"), Value::Null).await.expect(200);
    assert_eq!(shown["spec"]["replicas"], 1);
    assert_eq!(shown["spec"].get("image"), None);

    let list = plane.tenant("GET", &format!("/api/clusters/{id}/placements"), Value::Null).await.expect(200);
    let of_deployment: Vec<&Value> = list["placements"]
        .as_array()
        .expect("list")
        .iter()
        .filter(|placement| placement["workload_id"] == deployment.as_str())
        .collect();
    assert_eq!(
        of_deployment.iter().map(|placement| placement["replica_index"].as_u64()).collect::<Vec<_>>(),
        [Some(0), Some(1)]
    );
    assert!(of_deployment.iter().all(|placement| pods.iter().any(|pod| placement["id"] == pod.as_str())));

    let assigned = plane.agent(&node, "GET", "placements", Value::Null).await.expect(200);
    assert_eq!(assigned["assignments"].as_array().map(Vec::len), Some(2));
    assert_eq!(assigned["assignments"][0]["workload"]["id"], deployment.as_str());

    let report = format!("placements/{}/report", pods[0]);
    let pod_status = json!({"phase": "Running", "podIP": "10.42.0.2", "nominatedNodeName": "x"});
    plane.agent(&node, "POST", &report, json!({"state": "running", "pod_status": pod_status})).await.expect(200);
    let pod = PODS.by_uid(&plane.view().await, &id, &pods[0]).expect("read").expect("pod");
    assert_eq!(pod.text(&["status", "podIP"]), "10.42.0.2");
    assert_eq!(pod.text(&["status", "nominatedNodeName"]), "");

    plane
        .agent(&node, "POST", &report, json!({"state": "running", "pod_status": {"phase": "Failed"}}))
        .await
        .refused(400, "VALIDATION_FAILED");
    plane
        .agent(&node, "POST", &format!("placements/{bare}/report"), json!({"state": "running"}))
        .await
        .refused(404, "NOT_FOUND");

    plane.tenant("PUT", &format!("{path}/{deployment}"), spec("shop", 1)).await.refused(409, "MANAGED_BY_KUBERNETES");
    let rebalance = plane.tenant("POST", &format!("{path}/{deployment}/rebalance"), Value::Null).await;
    rebalance.refused(409, "MANAGED_BY_KUBERNETES");

    plane.tenant("DELETE", &format!("{path}/{deployment}"), Value::Null).await.expect(200);
    plane.tenant("GET", &format!("{path}/{deployment}"), Value::Null).await.refused(404, "NOT_FOUND");
    plane.tenant("DELETE", &format!("{path}/{bare}"), Value::Null).await.expect(200);
    assert_eq!(plane.tenant("GET", &path, Value::Null).await.expect(200), json!({"workloads": []}));
}

/// If an agent has set the field `pod_agent` in its registration, its deleted Pods stay in its list as terminating
/// until it reports that they have stopped. For any other agent, deleted Pods disappear from the list at once, and the
/// agent's poll removes them from the store.
#[tokio::test]
async fn deleted_pods_are_removed_through_their_agent() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    for (name, pod_agent) in [("keeper", true), ("plain", false)] {
        let node = plane.register(&id, name, json!({"pod_agent": pod_agent})).await;
        plane.ready(&node).await;

        let pod = json!({"metadata": {"name": format!("pod-of-{name}"), "namespace": "default",
            "deletionTimestamp": "2026-01-01T00:00:00Z", "deletionGracePeriodSeconds": 30},
            "spec": {"nodeName": name, "containers": [{"name": "a"}]}, "status": {"phase": "Running"}});
        let uid = plane.make(PODS, &id, pod).await;

        let placements = plane.tenant("GET", &format!("/api/clusters/{id}/placements"), Value::Null).await.expect(200);
        assert_eq!(placements, json!({"placements": []}), "tenants no longer see it");
        let list = plane.agent(&node, "GET", "placements", Value::Null).await.expect(200);
        let stored = async || PODS.by_uid(&plane.view().await, &id, &uid).expect("read");

        if !pod_agent {
            assert_eq!(list, json!({"assignments": []}));
            assert!(stored().await.is_none());
            continue;
        }

        assert_eq!(list["assignments"][0]["terminating"], true);
        assert_eq!(list["assignments"][0]["placement"]["id"], json!(uid));

        let report = format!("placements/{uid}/report");
        plane.agent(&node, "POST", &report, json!({"state": "running"})).await.expect(200);
        assert!(stored().await.is_some());

        plane.agent(&node, "POST", &report, json!({"state": "stopped"})).await.expect(200);
        assert!(stored().await.is_none());
        plane.agent(&node, "POST", &report, json!({"state": "stopped"})).await.refused(404, "NOT_FOUND");
    }
}

/// After a Workload was deleted, agents stop its Pods without waiting for the garbage collector.
#[tokio::test]
async fn pods_of_a_deleted_workload_are_stopped() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    let node = plane.register(&id, "n", json!({"pod_agent": true})).await;
    plane.ready(&node).await;
    let made = plane.workload(&id, spec("web", 1), Some(&node)).await;
    let list = plane.agent(&node, "GET", "placements", Value::Null).await.expect(200);
    let placement = list["assignments"][0]["placement"]["id"].as_str().expect("id").to_owned();

    plane
        .tenant("DELETE", &format!("/api/clusters/{id}/workloads/{}", made["id"].as_str().expect("id")), Value::Null)
        .await
        .expect(200);

    let list = plane.agent(&node, "GET", "placements", Value::Null).await.expect(200);
    let entry = &list["assignments"][0];
    assert_eq!(entry["placement"]["id"], json!(placement));
    assert_eq!(entry["terminating"], true);

    plane
        .agent(&node, "POST", &format!("placements/{placement}/report"), json!({"state": "stopped"}))
        .await
        .expect(200);
    assert!(plane.pods(&id).await.is_empty());
}

/// Agents do not stop Pods while their Workload is being deleted, since the deletion may orphan them. Nor do they stop
/// Pods that have another owner.
#[tokio::test]
async fn orphaned_pods_keep_running() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    let node = plane.register(&id, "n", json!({"pod_agent": true})).await;
    plane.ready(&node).await;
    plane.workload(&id, spec("web", 1), Some(&node)).await;

    let terminating = async || {
        let list = plane.agent(&node, "GET", "placements", Value::Null).await.expect(200);
        list["assignments"][0]["terminating"].clone()
    };

    let mut workload = WORKLOADS.list(&plane.view().await, &id, |_| true).expect("read").remove(0);
    workload.value["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    workload.value["metadata"]["finalizers"] = json!(["orphan"]);
    plane.store(&workload).await;
    assert_eq!(terminating().await, false);

    let mut pod = plane.pods(&id).await.remove(0);
    let other = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "other", "uid": "o"});
    pod.value["metadata"]["ownerReferences"].as_array_mut().expect("a list").push(other);
    plane.store(&pod).await;
    workload.value["metadata"]["uid"] = json!("another");
    plane.store(&workload).await;
    assert_eq!(terminating().await, false);
}

/// An agent's request for its list of Pods can wait (a *long poll*). It returns when the list changes, or with 304
/// after the timeout.
#[tokio::test]
async fn a_long_poll_returns_on_changes() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    let node = plane.register(&id, "n", json!({})).await;
    plane.ready(&node).await;

    let empty = plane.agent(&node, "GET", "placements", Value::Null).await;
    let tag = empty.headers["etag"].to_str().expect("tag").to_owned();
    let known = [("X-Quilt-Node-Token", node.token.as_str()), ("If-None-Match", tag.as_str())];
    // A poll that is not woken ends with 304, so 200 shows that the change has woken it.
    let path = node.path("placements?wait_secs=20");
    let (woken, _) =
        tokio::join!(plane.send("GET", &path, &known, ""), plane.workload(&id, spec("web", 1), Some(&node)));
    assert_eq!(woken.expect(200)["assignments"].as_array().map(Vec::len), Some(1));

    let plain = plane.agent(&node, "GET", "placements", Value::Null).await;
    let tag = plain.headers["etag"].to_str().expect("tag").to_owned();
    let known = [("X-Quilt-Node-Token", node.token.as_str()), ("If-None-Match", tag.as_str())];
    let held = plane.send("GET", &node.path("placements?wait_secs=1"), &known, "").await;
    assert_eq!(held.status, 304);

    let long = node.path("placements?wait_secs=0&timeout_secs=600");
    let (woken, _) =
        tokio::join!(plane.send("GET", &long, &known, ""), plane.workload(&id, spec("db", 1), Some(&node)));
    assert_eq!(woken.expect(200)["assignments"].as_array().map(Vec::len), Some(2));

    plane.send("GET", &node.path("placements?timeout_secs=601"), &known, "").await.refused(400, "VALIDATION_FAILED");
    plane.send("GET", &node.path("placements?wait_secs=31"), &known, "").await.refused(400, "VALIDATION_FAILED");
    plane.send("GET", &node.path("placements?wait_secs=x"), &known, "").await.refused(422, "UNPROCESSABLE_ENTITY");
}

/// An agent gets the contents of all ConfigMaps that its Pods refer to, and of no others.
#[tokio::test]
async fn references_to_config_maps_are_resolved() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    let node = plane.register(&id, "n", json!({})).await;

    let used = json!({"metadata": {"name": "cfg", "namespace": "default"},
        "data": {"a": "1", "b": "2"}, "binaryData": {"c": "/w=="}});
    plane.make(CONFIG_MAPS, &id, used).await;
    let unused = json!({"metadata": {"name": "unused", "namespace": "default"}, "data": {"z": "9"}});
    plane.make(CONFIG_MAPS, &id, unused).await;

    let container = json!({"name": "main", "envFrom": [{"prefix": "X_", "configMapRef": {"name": "cfg"}}],
        "env": [{"name": "ONE", "valueFrom": {"configMapKeyRef": {"name": "cfg", "key": "a"}}},
                {"name": "GONE", "valueFrom": {"configMapKeyRef": {"name": "none", "key": "a"}}}]});
    let volumes = json!([{"name": "all", "configMap": {"name": "cfg"}},
        {"name": "some", "configMap": {"name": "cfg", "items": [{"key": "b", "path": "dir/b"}]}},
        {"name": "empty", "emptyDir": {}}]);
    let pod = json!({"metadata": {"name": "p", "namespace": "default"},
        "spec": {"nodeName": "n", "containers": [container], "volumes": volumes}});
    plane.make(PODS, &id, pod).await;

    let list = plane.agent(&node, "GET", "placements", Value::Null).await.expect(200);
    assert_eq!(
        list["assignments"][0]["materials"],
        json!({
            "env": {"main": {"X_a": "1", "X_b": "2", "ONE": "1"}},
            "files": {"all": {"a": "MQ==", "b": "Mg==", "c": "/w=="}, "some": {"dir/b": "Mg=="}},
            "missing_sources": ["configmap/none"],
        })
    );
}

/// An agent learns where the data of a claim is, but only from a volume that is bound to that very claim.
#[tokio::test]
async fn volumes_belong_to_their_claims() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    let node = plane.register(&id, "n", json!({})).await;

    let claim = |namespace: &str| {
        json!({"metadata": {"name": "data", "namespace": namespace}, "spec": {"volumeName": "pvc-1"},
            "status": {"phase": "Bound"}})
    };
    let owner = plane.make(PERSISTENT_VOLUME_CLAIMS, &id, claim("default")).await;
    plane.make(PERSISTENT_VOLUME_CLAIMS, &id, claim("other")).await;
    let volume = json!({"metadata": {"name": "pvc-1"}, "spec": {"claimRef": {"uid": owner},
        "csi": {"driver": "volumes.quilt.sh", "volumeAttributes": {"node": "n"}}}});
    plane.make(PERSISTENT_VOLUMES, &id, volume).await;

    for namespace in ["default", "other"] {
        let pod = json!({"metadata": {"name": "p", "namespace": namespace}, "spec": {"nodeName": "n",
            "containers": [{"name": "main"}],
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}});
        plane.make(PODS, &id, pod).await;
    }

    let list = plane.agent(&node, "GET", "placements", Value::Null).await.expect(200);
    let assignments = list["assignments"].as_array().expect("a list");
    assert_eq!(assignments.len(), 2);
    for assignment in assignments {
        let is_owner = assignment["pod"]["metadata"]["namespace"] == "default";
        let expected = if is_owner { json!({"v": {"volume": "pvc-1", "node": "n"}}) } else { Value::Null };
        assert_eq!(assignment["materials"]["claims"], expected);
    }
}
