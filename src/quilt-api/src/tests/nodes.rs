//! Tests nodes: concurrent registration, subnets, names, states, draining, and the list of a node's *peers* (the other
//! nodes). A node registers with a token that is valid for a limited number of uses.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::body::Body;
use http::Request;
use quilt_kube_api::control_plane::agents_without;
use quilt_kube_api::store::{NODES, PODS};
use quilt_values::timestamp::Timestamp;
use serde_json::{Value, json};

use super::{Plane, registration};

/// Exactly seven of fifty concurrent registrations with a token for seven uses succeed, each with its own subnet.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_for_seven_uses_registers_seven_nodes() {
    let plane = Arc::new(Plane::start().await);
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    let token = plane.join_token(&id, 7).await;

    let mut attempts = tokio::task::JoinSet::new();
    for attempt in 0..50 {
        let plane = Arc::clone(&plane);
        let id = id.clone();
        let token = token.clone();
        attempts.spawn(async move { plane.try_register(&id, &token, registration(&format!("n{attempt}"))).await });
    }

    let mut subnets = BTreeSet::new();
    let mut refused = 0;
    while let Some(answer) = attempts.join_next().await {
        let answer = answer.expect("no panic");
        match answer.status {
            201 => {
                let subnet = answer.body["allocation"]["pod_cidr"].to_string();
                let is_new = subnets.insert(subnet);
                assert!(is_new, "a subnet was assigned twice");
            }
            _ => {
                answer.refused(401, "UNAUTHORIZED");
                refused += 1;
            }
        }
    }

    assert_eq!(subnets.len(), 7);
    assert_eq!(refused, 43);
    let nodes = plane.tenant("GET", &format!("/api/clusters/{id}/nodes"), Value::Null).await.expect(200);
    assert_eq!(nodes["nodes"].as_array().map(Vec::len), Some(7));
}

/// Nodes that join at the same time share a transaction, and one that is refused does not affect the others.
#[tokio::test]
async fn nodes_that_join_together_share_a_transaction() {
    let plane = Arc::new(Plane::start().await);
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    let token = plane.join_token(&id, 100).await;

    let before = plane.view().await.revision();
    let finish = plane.quilt.agents.registrations.hold(&id);
    let mut joining = tokio::task::JoinSet::new();
    for number in 0..40 {
        let plane = Arc::clone(&plane);
        let id = id.clone();
        let token = token.clone();
        // Each name is requested by two nodes.
        joining.spawn(async move { plane.try_register(&id, &token, registration(&format!("n{}", number / 2))).await });
    }

    while plane.quilt.agents.registrations.waiting(&id) < 40 {
        tokio::task::yield_now().await;
    }
    finish.send(()).expect("they wait for it");

    let mut subnets = BTreeSet::new();
    while let Some(answer) = joining.join_next().await {
        let answer = answer.expect("no panic");
        if answer.status == 201 {
            subnets.insert(answer.body["allocation"]["pod_cidr"].to_string());
        } else {
            answer.refused(409, "NAME_TAKEN");
        }
    }

    let lowest: BTreeSet<String> = (0..20).map(|number| format!("\"10.42.{number}.0/24\"")).collect();
    assert_eq!(subnets, lowest);

    let (changes, _) = plane.view().await.changes(&id, before, 10_000).expect("read");
    let transactions: BTreeSet<_> = changes.iter().map(|change| change.txn_end).collect();
    assert!(transactions.len() <= 4, "{} transactions for 20 nodes", transactions.len());
}

/// A node gets the lowest free subnet. The name and subnet of a deleted node are free at once. An exhausted range is an
/// error.
#[tokio::test]
async fn subnets_and_names_are_reused() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    let subnet = |node: &super::Joined| node.answer["allocation"]["pod_cidr"].as_str().expect("cidr").to_owned();
    let a = plane.register(&id, "a", json!({})).await;
    let b = plane.register(&id, "b", json!({})).await;
    let c = plane.register(&id, "c", json!({})).await;
    assert_eq!([&a, &b, &c].map(subnet), ["10.42.0.0/24", "10.42.1.0/24", "10.42.2.0/24"]);

    plane.tenant("DELETE", &format!("/api/clusters/{id}/nodes/{}", b.id), Value::Null).await.expect(200);
    plane.tenant("DELETE", &format!("/api/clusters/{id}/nodes/{}", b.id), Value::Null).await.refused(404, "NOT_FOUND");
    plane.agent(&b, "POST", "heartbeat", json!({"state": "ready"})).await.refused(401, "UNAUTHORIZED");

    let again = plane.register(&id, "b", json!({})).await;
    assert_eq!(subnet(&again), "10.42.1.0/24");
    assert_ne!(again.id, b.id);
    assert_ne!(again.token, b.token);
    plane.agent(&b, "GET", "allocation", Value::Null).await.refused(401, "UNAUTHORIZED");

    let tiny = plane.cluster("tiny", "10.0.0.4/30", 30).await;
    let only = plane.register(&tiny, "only", json!({})).await;
    assert_eq!(subnet(&only), "10.0.0.4/30");

    let token = plane.join_token(&tiny, 1).await;
    plane.try_register(&tiny, &token, registration("second")).await.refused(409, "POD_CIDR_EXHAUSTED");
    plane.agent(&only, "POST", "deregister", json!({})).await.expect(200);
    let second = plane.try_register(&tiny, &token, registration("second")).await.expect(201);
    assert_eq!(second["allocation"]["pod_cidr"], "10.0.0.4/30");
}

/// Names and labels that are invalid in Kubernetes are returned as sent. `labels` takes precedence over `labels_json`.
#[tokio::test]
async fn names_and_labels_are_kept_as_sent() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    let labels = |node: &super::Joined| node.answer["node"]["labels"].clone();
    let none = plane.register(&id, "none", json!({"labels": null, "labels_json": null})).await;
    let text = plane.register(&id, "text", json!({"labels": null, "labels_json": "{\"a\":\"b\"}"})).await;
    let both = plane.register(&id, "both", json!({"labels": {"x": "y"}, "labels_json": "{\"a\":\"b\"}"})).await;
    assert_eq!([labels(&none), labels(&text), labels(&both)], [json!({}), json!({"a": "b"}), json!({"x": "y"})]);

    let odd = plane.register(&id, "Node Ä/1", json!({"labels": {"not valid!": "v w"}, "public_ip": ""})).await;
    assert_eq!(odd.answer["node"]["name"], "Node Ä/1");
    assert_eq!(odd.answer["node"]["public_ip"], Value::Null);
    assert_eq!(labels(&odd), json!({"not valid!": "v w"}));
    let stored = NODES.by_uid(&plane.view().await, &id, &odd.id).expect("read").expect("node");
    assert_eq!(stored.name(), format!("node-1-{}", &odd.id[..8]));

    plane.agent(&odd, "POST", "heartbeat", json!({"state": "ready", "labels": {}})).await.expect(200);
    let shown = plane.tenant("GET", &format!("/api/clusters/{id}/nodes/{}", odd.id), Value::Null).await.expect(200);
    assert_eq!(shown["node"]["labels"], json!({}));
}

/// Nodes whose names differ only in capital letters are different nodes, whichever comes first. The second one gets
/// another object name.
#[tokio::test]
async fn capital_letters_make_another_name() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    for (first, second, object) in [("web", "Web", "web"), ("Db", "db", "db")] {
        let first = plane.register(&id, first, json!({})).await;
        let other = plane.register(&id, second, json!({})).await;
        assert_eq!(other.answer["node"]["name"], second);

        let view = plane.view().await;
        let stored = |node: &super::Joined| NODES.by_uid(&view, &id, &node.id).expect("read").expect("node");
        assert_eq!(stored(&first).name(), object);
        assert_eq!(stored(&other).name(), format!("{object}-{}", &other.id[..8]));
    }
}

/// Each response to a heartbeat has the SHA-256 of the control plane's current CA file. In its heartbeats, an agent
/// reports the SHA-256 of its own copy.
#[tokio::test]
async fn agents_report_their_ca() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    let node = plane.register(&id, "n", json!({})).await;
    let ca = &plane.quilt.api.options.serving_ca;
    ca.replace("first");

    let beat = async |own: &str| {
        let headers = [("X-Quilt-Node-Token", node.token.as_str()), ("X-Quilt-CA-SHA256", own)];
        let answer = plane.send("POST", &node.path("heartbeat"), &headers, r#"{"state": "ready"}"#).await;
        let current = answer.headers["x-quilt-ca-sha256"].to_str().expect("text").to_owned();
        answer.expect(200);
        current
    };
    let without = async |ca: &str| agents_without(&plane.view().await, ca).expect("read").named;

    plane.ready(&node).await;
    let first = ca.sha256().to_string();
    let itself = [format!("{id}/n")];
    assert_eq!(without(&first).await, itself, "it has not reported any");
    for _ in 0..2 {
        assert_eq!(beat(&first).await, first);
        assert!(without(&first).await.is_empty());
    }

    ca.replace("second");
    let second = beat(&first).await;
    assert_ne!(second, first);
    assert_eq!(*second, *ca.sha256());
    assert_eq!(without(&second).await, itself);
    beat(&second).await;
    assert!(without(&second).await.is_empty());

    beat("no digest").await;
    assert!(without(&second).await.is_empty());
}

/// Heartbeats set the state, and write nothing if it is unchanged. A node stays draining until it is uncordoned.
#[tokio::test]
async fn heartbeats_and_drain() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    let node = plane.register(&id, "n", json!({})).await;
    let path = format!("/api/clusters/{id}/nodes/{}", node.id);
    let state = async || {
        plane.tenant("GET", &path, Value::Null).await.expect(200)["node"]["state"].as_str().expect("state").to_owned()
    };
    let beat = async |state: &str| plane.agent(&node, "POST", "heartbeat", json!({"state": state})).await;

    assert_eq!(state().await, "registered");
    beat("registered").await.expect(200);
    assert_eq!(state().await, "registered");
    beat("ready").await.expect(200);
    assert_eq!(state().await, "ready");

    let before = plane.view().await.revision();
    for _ in 0..3 {
        beat("ready").await.expect(200);
    }
    assert_eq!(plane.view().await.revision(), before, "an unchanged heartbeat is no write");

    // A heartbeat that changes something also updates `lastHeartbeatTime` in the Node. A new leader, which has received
    // no heartbeats yet, sees by that time that the agent is alive.
    let stored = async || NODES.by_uid(&plane.view().await, &id, &node.id).expect("read").expect("node").value;
    let mut silent = stored().await;
    silent["status"]["conditions"][0]["lastHeartbeatTime"] = json!("2026-01-01T00:00:00Z");
    let key = NODES.by_uid(&plane.view().await, &id, &node.id).expect("read").expect("node").key;
    plane.store(&quilt_kube_api::store::StoredObject::new(key, silent)).await;
    let relabelled = json!({"state": "ready", "labels": {"zone": "b"}});
    plane.agent(&node, "POST", "heartbeat", relabelled).await.expect(200);
    assert_ne!(stored().await["status"]["conditions"][0]["lastHeartbeatTime"], "2026-01-01T00:00:00Z");

    beat("not_ready").await.expect(200);
    assert_eq!(state().await, "not_ready");

    beat("deleted").await.refused(400, "VALIDATION_FAILED");
    beat("dancing").await.refused(400, "VALIDATION_FAILED");

    plane.tenant("POST", &format!("{path}/drain"), json!({})).await.expect(200);
    plane.tenant("POST", &format!("{path}/drain"), Value::Null).await.expect(200);
    assert_eq!(state().await, "draining");
    beat("ready").await.expect(200);
    assert_eq!(state().await, "draining");

    let stored = NODES.by_uid(&plane.view().await, &id, &node.id).expect("read").expect("node");
    let uncordon = Request::patch(format!("/clusters/{id}/api/v1/nodes/{}", stored.name()))
        .header("authorization", format!("Bearer {}", plane.key))
        .header("content-type", "application/strategic-merge-patch+json")
        .body(Body::from(r#"{"spec":{"unschedulable":null}}"#))
        .expect("request");
    assert_eq!(plane.kubernetes().handle(uncordon).await.expect("an answer").status(), 200);
    assert_eq!(state().await, "ready", "the last reported state");
    beat("ready").await.expect(200);
    assert_eq!(state().await, "ready");

    // Uncordoning through the Quilt API has the same effect, and removes the taints at once.
    plane.tenant("POST", &format!("{path}/drain"), json!({})).await.expect(200);
    beat("not_ready").await.expect(200);
    plane.tenant("POST", &format!("{path}/uncordon"), json!({})).await.expect(200);
    assert_eq!(state().await, "not_ready", "the last reported state");
    let uncordoned = NODES.by_uid(&plane.view().await, &id, &node.id).expect("read").expect("node");
    let spec = &uncordoned.value["spec"];
    // Expect no taints at all, because the node controller, which would taint the node as not ready, does not run here.
    assert!(spec["unschedulable"].is_null(), "{spec}");
    assert!(spec["taints"].is_null(), "{spec}");

    plane.tenant("POST", &format!("/api/clusters/{id}/nodes/none/drain"), Value::Null).await.refused(404, "NOT_FOUND");
}

/// Deleting the Node object through the Kubernetes API has the same effect as deleting the node in Quilt: its token is
/// invalid, and its name and subnet are free at once.
#[tokio::test]
async fn a_kubernetes_delete_removes_the_node() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    let subnet = |node: &super::Joined| node.answer["allocation"]["pod_cidr"].as_str().expect("cidr").to_owned();
    let deleted = plane.register(&id, "gone", json!({})).await;
    let stays = plane.register(&id, "stays", json!({})).await;
    plane.ready(&deleted).await;
    let stored = NODES.by_uid(&plane.view().await, &id, &deleted.id).expect("read").expect("node");
    let path = format!("/clusters/{id}/api/v1/nodes/{}", stored.name());

    let delete = async |path: &str| {
        let request = Request::delete(path).header("authorization", format!("Bearer {}", plane.key));
        let answer = plane.kubernetes().handle(request.body(Body::empty()).expect("request")).await;
        answer.expect("an answer").status().as_u16()
    };

    assert_eq!(delete(&format!("{path}?dryRun=All")).await, 200);
    plane.agent(&deleted, "POST", "heartbeat", json!({"state": "ready"})).await.expect(200);

    assert_eq!(delete(&path).await, 200);
    assert_eq!(delete(&path).await, 404);
    plane.agent(&deleted, "POST", "heartbeat", json!({"state": "ready"})).await.refused(401, "UNAUTHORIZED");
    plane.agent(&deleted, "GET", "placements", Value::Null).await.refused(401, "UNAUTHORIZED");

    let quilt = format!("/api/clusters/{id}/nodes");
    plane.tenant("GET", &format!("{quilt}/{}", deleted.id), Value::Null).await.refused(404, "NOT_FOUND");
    let nodes = plane.tenant("GET", &quilt, Value::Null).await.expect(200);
    assert_eq!(nodes["nodes"].as_array().map(Vec::len), Some(1));

    let again = plane.register(&id, "gone", json!({})).await;
    assert_eq!(subnet(&again), subnet(&deleted), "the subnet was free");
    assert_ne!(again.id, deleted.id);
    assert_ne!(again.token, deleted.token);
    plane.agent(&deleted, "GET", "allocation", Value::Null).await.refused(401, "UNAUTHORIZED");
    plane.agent(&stays, "POST", "heartbeat", json!({"state": "ready"})).await.expect(200);
}

/// Events about Pods of the agent's node, and about Pods that no longer exist, are sent to the leader. Events about
/// Pods of other nodes are ignored, and Events with a reason that agents do not use are refused.
#[tokio::test]
async fn agents_report_events_of_their_pods() {
    let plane = Plane::start().await;
    let received: Arc<parking_lot::Mutex<Vec<Value>>> = Arc::default();
    let receiving = Arc::clone(&received);
    plane.replica.serve(
        "events",
        Arc::new(move |request: bytes::Bytes| {
            receiving.lock().push(serde_json::from_slice(&request).expect("JSON"));
            Box::pin(std::future::ready(Ok(bytes::Bytes::from_static(b"{}"))))
        }),
    );

    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    let here = plane.register(&id, "a", json!({})).await;
    let there = plane.register(&id, "b", json!({})).await;
    plane.ready(&here).await;
    plane.workload(&id, json!({"name": "web", "command": ["x"], "replicas": 1}), Some(&here)).await;
    let pods = PODS.list(&plane.view().await, &id, |_| true).expect("read");

    let event = |pod: &quilt_kube_api::store::StoredObject, reason: &str| {
        json!({"namespace": pod.namespace(), "name": pod.name(), "uid": pod.uid(), "type": "Normal",
            "reason": reason, "message": "Started container main"})
    };
    let body = json!({"events": [event(&pods[0], "Started")]});

    plane.agent(&here, "POST", "events", body.clone()).await.expect(200);
    assert_eq!(received.lock().drain(..).collect::<Vec<_>>(), [json!({"cluster": id, "events": body["events"]})]);

    plane.agent(&there, "POST", "events", body.clone()).await.expect(200);
    assert!(received.lock().is_empty(), "another node's Pod");

    let mut unknown = body.clone();
    unknown["events"][0]["name"] = json!("gone");
    plane.agent(&there, "POST", "events", unknown.clone()).await.expect(200);
    assert_eq!(received.lock().drain(..).count(), 1, "a Pod that no longer exists");

    unknown["events"][0]["namespace"] = json!("nowhere");
    plane.agent(&there, "POST", "events", unknown).await.expect(200);
    assert!(received.lock().is_empty(), "a namespace that does not exist");

    let scheduled = json!({"events": [event(&pods[0], "Scheduled")]});
    let refused = plane.agent(&here, "POST", "events", scheduled).await;
    refused.refused(400, "VALIDATION_FAILED");
    assert_eq!(refused.body["details"]["field"], "events[0].reason");

    let mut mistyped = body.clone();
    mistyped["events"][0]["uid"] = json!(7);
    let refused = plane.agent(&here, "POST", "events", mistyped).await;
    refused.refused(422, "UNPROCESSABLE_ENTITY");
    assert_eq!(refused.body["details"]["field"], "events[0].uid");

    let many = json!({"events": vec![body["events"][0].clone(); 101]});
    plane.agent(&here, "POST", "events", many).await.refused(400, "VALIDATION_FAILED");
    assert!(received.lock().is_empty(), "nothing of a refused request");

    plane
        .send("POST", &here.path("events"), &[("X-Quilt-Node-Token", "qn_wrong")], "{}")
        .await
        .refused(401, "UNAUTHORIZED");
}

/// A cordon does not change the node's `state`. Taints and GPUs are shown as the agent has reported them.
#[tokio::test]
async fn cordon_taints_and_devices() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    let extra = json!({"taints_json": "[{\"key\":\"k\",\"value\":\"v\",\"effect\":\"NoSchedule\"}]",
        "gpu_devices": [{"id": "g0", "vendor": "acme", "card_index": 0}], "capacity": {"cpu": "4", "memory": "8Gi"},
        "kubelet_port": 10250, "kubelet_cert_sha256": "ab".repeat(32), "pod_agent": true});
    let node = plane.register(&id, "n", extra).await;
    plane.ready(&node).await;
    let mut stored = NODES.by_uid(&plane.view().await, &id, &node.id).expect("read").expect("node");

    assert_eq!(stored.value["status"]["capacity"], json!({"cpu": "4", "memory": "8Gi", "quilt.sh/gpu": "1"}));
    assert_eq!(stored.value["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"], 10250);

    stored.value["spec"]["unschedulable"] = json!(true);
    plane.store(&stored).await;

    let shown = plane.tenant("GET", &format!("/api/clusters/{id}/nodes/{}", node.id), Value::Null).await.expect(200);
    let shown = &shown["node"];
    assert_eq!(shown["state"], "ready");
    assert_eq!(shown["schedulable"], false);
    assert_eq!(shown["taints"], json!([{"key": "k", "value": "v", "effect": "NoSchedule"}]));
    assert_eq!(
        shown["gpu_inventory"],
        json!([{"id": "g0", "vendor": "acme", "card_index": 0, "device_path": null,
        "model": null, "driver_version": null, "major": null, "minor": null}])
    );
}

/// `{}`, `[]` and an empty string all mean no labels and no taints, in registrations and in heartbeats.
#[tokio::test]
async fn empty_labels_and_taints_have_several_forms() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    for (name, none) in ["{}", "[]", ""].into_iter().enumerate() {
        let nothing = json!({"labels": null, "labels_json": none, "taints_json": none});
        let node = plane.register(&id, &format!("n{name}"), nothing.clone()).await;
        assert_eq!(node.answer["node"]["labels"], json!({}), "{none}");
        assert_eq!(node.answer["node"]["taints"], json!([]), "{none}");

        let taint = r#"[{"key": "k", "effect": "NoSchedule"}]"#;
        let some = json!({"state": "ready", "labels_json": r#"{"a": "b"}"#, "taints_json": taint});
        plane.agent(&node, "POST", "heartbeat", some).await.expect(200);
        let path = format!("/api/clusters/{id}/nodes/{}", node.id);
        let shown = async || {
            let node = plane.tenant("GET", &path, Value::Null).await.expect(200);
            (node["node"]["labels"].clone(), node["node"]["taints"].clone())
        };
        assert_eq!(shown().await, (json!({"a": "b"}), json!([{"key": "k", "value": "", "effect": "NoSchedule"}])));

        let mut beat = nothing;
        beat["state"] = json!("ready");
        plane.agent(&node, "POST", "heartbeat", beat).await.expect(200);
        assert_eq!(shown().await, (json!({}), json!([])), "{none}");
    }
}

/// Peers are the other nodes with an IPv4 address. With a known entity tag, the response is 304.
#[tokio::test]
async fn peers_are_the_other_nodes() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    let a = plane.register(&id, "a", json!({"private_ip": "10.0.0.1"})).await;
    let b = plane.register(&id, "b", json!({"private_ip": null, "public_ip": "203.0.113.2"})).await;
    plane.register(&id, "c", json!({"private_ip": "fd00::1", "public_ip": null})).await;

    let peers = plane.agent(&a, "GET", "peers", Value::Null).await;
    let tag = peers.headers["etag"].to_str().expect("tag").to_owned();
    assert_eq!(
        peers.expect(200),
        json!({"peers": [{"node_id": b.id, "reachable_ip": "203.0.113.2", "allocation": b.answer["allocation"]}]})
    );

    let known = [("X-Quilt-Node-Token", a.token.as_str()), ("If-None-Match", tag.as_str())];
    assert_eq!(plane.send("GET", &a.path("peers"), &known, "").await.status, 304);
}

/// Reading one node parses only that object, even after another node was deleted and its name taken again.
#[tokio::test]
async fn one_object_is_found_without_looking_at_the_others() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    let mut nodes = Vec::new();
    for number in 0..12 {
        nodes.push(plane.register(&id, &format!("n{number}"), json!({})).await);
    }
    let path = |node: &super::Joined| format!("/api/clusters/{id}/nodes/{}", node.id);

    plane.tenant("GET", &path(&nodes[0]), Value::Null).await.expect(200);
    quilt_kube_api::store::parsed_objects::take();
    for node in &nodes {
        let found = plane.tenant("GET", &path(node), Value::Null).await.expect(200);
        assert_eq!(found["node"]["id"], node.id);
    }
    assert_eq!(quilt_kube_api::store::parsed_objects::take(), nodes.len());

    plane.tenant("DELETE", &path(&nodes[3]), Value::Null).await.expect(200);
    let again = plane.register(&id, "n3", json!({})).await;
    plane.tenant("GET", &path(&nodes[3]), Value::Null).await.refused(404, "NOT_FOUND");
    assert_eq!(plane.tenant("GET", &path(&again), Value::Null).await.expect(200)["node"]["name"], "n3");
}

/// The Lease of an agent's node shows its last heartbeat, although heartbeats write nothing. The node of a kubelet has
/// no Lease until the kubelet creates one.
#[tokio::test]
async fn leases_of_agents_show_the_last_heartbeat() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    let node = plane.register(&id, "n", json!({})).await;
    plane.ready(&node).await;
    plane.make(NODES, &id, json!({"metadata": {"name": "kubelet"}})).await;

    let mut stored = NODES.by_uid(&plane.view().await, &id, &node.id).expect("read").expect("node");
    stored.value["status"]["conditions"][0]["lastHeartbeatTime"] = json!("2020-01-01T00:00:00Z");
    plane.store(&stored).await;

    let get = async |namespace: &str, name: &str| {
        let path = format!("/clusters/{id}/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases/{name}");
        let request = Request::get(path).header("x-api-key", &plane.key).body(Body::empty()).expect("a request");
        let body = plane.kubernetes().handle(request).await.expect("an answer").into_body();
        serde_json::from_slice::<Value>(&axum::body::to_bytes(body, usize::MAX).await.expect("a body")).expect("JSON")
    };

    let shown = plane.tenant("GET", &format!("/api/clusters/{id}/nodes/{}", node.id), Value::Null).await.expect(200);
    let received = shown["node"]["last_heartbeat_at"].as_u64().expect("a heartbeat");
    let renewed = Timestamp(received * 1000).rfc3339().replace('Z', ".000000Z");
    assert!(!renewed.starts_with("2020"), "{renewed}");
    let lease = get("kube-node-lease", "n").await;
    assert_eq!(lease["spec"], json!({"holderIdentity": "n", "leaseDurationSeconds": 40, "renewTime": renewed}));
    assert_eq!(lease["metadata"]["ownerReferences"][0]["uid"], node.id);

    for (namespace, name) in [("kube-node-lease", "kubelet"), ("kube-node-lease", "absent"), ("default", "n")] {
        assert_eq!(get(namespace, name).await["reason"], "NotFound", "{namespace}/{name}");
    }
}

/// A label that Kubernetes does not let a kubelet set is refused. The rest of that heartbeat is still accepted, but
/// does not replace a label that a user has set.
#[tokio::test]
async fn a_node_cannot_label_itself_into_pods() {
    let plane = Plane::start().await;
    let labels = json!({"node-restriction.kubernetes.io/pci": "true", "tier": "trusted", "rack": "7"});
    let mut body = registration("n1");
    body["labels"] = labels.clone();
    plane.try_register("default", &plane.join_token("default", 1).await, body).await.refused(403, "FORBIDDEN");

    let node = plane.register("default", "n1", json!({})).await;
    let stored = async || NODES.get(&plane.view().await, "default", "", "n1").expect("read").expect("n1");
    let mut labelled = stored().await;
    labelled.value["metadata"]["labels"]["tier"] = json!("untrusted");
    plane.store(&labelled).await;

    for _ in 0..3 {
        let refused = plane.agent(&node, "POST", "heartbeat", json!({"state": "ready", "labels": labels})).await;
        refused.refused(403, "FORBIDDEN");
        assert_eq!(refused.body["details"]["received"], "node-restriction.kubernetes.io/pci");
    }

    let own = stored().await.value["metadata"]["labels"].take();
    assert_eq!(own["tier"], "untrusted");
    assert_eq!(own["rack"], "7");
    assert!(!own.to_string().contains("pci"), "{own}");

    let shown = plane.tenant("GET", &format!("/api/clusters/default/nodes/{}", node.id), Value::Null).await.expect(200);
    assert!(shown.to_string().contains(r#""state":"ready""#), "{shown}");
    assert!(!shown.to_string().contains(r#""last_heartbeat_at":null"#), "{shown}");
}

#[tokio::test]
async fn a_copied_host_changes_nothing_and_is_refused() {
    let plane = Plane::start().await;
    let cluster = plane.cluster("c", "10.42.0.0/16", 24).await;
    let node = plane.register(&cluster, "n1", json!({})).await;
    let beat = async |host: Value, address: &str| {
        let body = json!({"state": "ready", "host": host, "private_ip": address});
        plane.agent(&node, "POST", "heartbeat", body).await
    };

    let original = json!({"id": "a"});
    let copy = json!({"id": "b", "is_waiting": true});
    // Send the heartbeat twice, so that the server remembers it as a heartbeat that changes nothing.
    for _ in 0..2 {
        beat(original.clone(), "10.0.0.4").await.expect(200);
    }

    beat(copy.clone(), "10.0.0.6").await.expect(200);
    let shown =
        plane.tenant("GET", &format!("/api/clusters/{cluster}/nodes/{}", node.id), Value::Null).await.expect(200);
    assert!(shown.to_string().contains("10.0.0.4"), "{shown}");

    beat(original.clone(), "10.0.0.4").await.refused(409, "CONFLICT");
    beat(json!({"id": "a", "is_alive": true}), "10.0.0.4").await.expect(200);
    beat(copy, "10.0.0.6").await.refused(409, "NAME_TAKEN");
    beat(original, "10.0.0.4").await.expect(200);

    beat(json!({"id": "a b"}), "10.0.0.4").await.expect(400);
}
