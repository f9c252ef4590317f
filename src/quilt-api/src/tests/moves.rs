//! Tests placements that leave their node, and changes that Kubernetes clients make to workloads and nodes. A placement
//! is the Quilt API's view of one replica of a workload.

use std::time::Duration;

use axum::body::Body;
use http::Request;
use quilt_kube_api::store::{PODS, WORKLOADS};
use serde_json::{Value, json};

use super::{Joined, LONG, Plane};

/// Sends a request to the Kubernetes API of a cluster, as the tenant. Returns the status.
async fn kubernetes(plane: &Plane, cluster: &str, method: &str, rest: &str, body: &Value) -> u16 {
    let kind = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
    let request = Request::builder().method(method).uri(format!("/clusters/{cluster}{rest}"));
    let request = request.header("authorization", format!("Bearer {}", plane.key)).header("content-type", kind);
    let request = request.body(Body::from(super::text(body))).expect("request");
    plane.kubernetes().handle(request).await.expect("an answer").status().as_u16()
}

/// A cluster with one placement, which runs on a node.
struct Running {
    plane: Plane,
    cluster: String,
    node: Joined,
    placement: Value,
}

impl Running {
    async fn start(pod_agent: bool) -> Self {
        let plane = Plane::start().await;
        let cluster = plane.cluster("c", "10.42.0.0/16", 24).await;
        let node = plane.register(&cluster, "old", json!({"pod_agent": pod_agent})).await;
        plane.ready(&node).await;
        plane.workload(&cluster, json!({"name": "web", "replicas": 1, "command": ["x"]}), Some(&node)).await;

        let mut running = Self { plane, cluster, node, placement: Value::Null };
        running.placement = running.shown().await;
        assert_eq!(running.report("running").await, 200);
        running.placement = running.shown().await;
        running
    }

    /// Returns the placement as the tenant sees it.
    async fn shown(&self) -> Value {
        let path = format!("/api/clusters/{}/placements", self.cluster);
        let list = self.plane.tenant("GET", &path, Value::Null).await.expect(200);
        assert_eq!(list["placements"].as_array().map(Vec::len), Some(1), "{list}");
        list["placements"][0].clone()
    }

    /// Returns the workload's status, which counts its placements by state.
    async fn counted(&self) -> Value {
        let path = format!("/api/clusters/{}/workloads", self.cluster);
        let list = self.plane.tenant("GET", &path, Value::Null).await.expect(200);
        let id = self.placement["workload_id"].as_str().expect("id");
        let one = self.plane.tenant("GET", &format!("{path}/{id}"), Value::Null).await.expect(200);
        assert_eq!(list["workloads"], json!([one]));
        one["status"].clone()
    }

    /// Reports a state of the placement as the agent of its first node, `old`. Returns the HTTP status.
    async fn report(&self, state: &str) -> u16 {
        let path = format!("placements/{}/report", self.placement["id"].as_str().expect("id"));
        let body = json!({"state": state, "container_id": "ctr-old"});
        self.plane.agent(&self.node, "POST", &path, body).await.status
    }

    /// Creates the Pod that replaces the present one, as the workload controller does.
    async fn replace(&self) {
        let old = self.plane.pods(&self.cluster).await.remove(0);
        let mut annotations = old.value["metadata"]["annotations"].clone();
        annotations["quilt.sh/replaces"] = json!(old.uid());
        annotations["quilt.sh/message"] = json!("node old is draining");
        let owners = &old.value["metadata"]["ownerReferences"];
        let pod = json!({"metadata": {"name": "new", "namespace": "default", "annotations": annotations,
            "ownerReferences": owners}, "spec": {"containers": [{"name": "main", "image": "i"}]},
            "status": {"phase": "Pending"}});
        self.plane.make(PODS, &self.cluster, pod).await;
    }

    /// Binds the Pod that `replace` has created to `node`, as the scheduler does, and marks the former Pod as deleted.
    async fn bind(&self, node: &str) {
        for mut pod in self.plane.pods(&self.cluster).await {
            if pod.name() == "new" {
                pod.value["spec"]["nodeName"] = json!(node);
            } else {
                pod.value["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
                pod.value["metadata"]["deletionGracePeriodSeconds"] = json!(30);
            }
            self.plane.store(&pod).await;
        }

        let view = self.plane.view().await;
        let mut workload = WORKLOADS.list(&view, &self.cluster, |_| true).expect("read").remove(0);
        workload.value["status"]["slots"][0]["podName"] = json!("new");
        self.plane.store(&workload).await;
    }
}

/// A placement stays on its node until another node takes it. Then it starts again with the same id, and reports from
/// the old node do not change it, even if that node's agent still has to stop the old Pod.
#[tokio::test]
async fn a_moved_placement_keeps_its_id() {
    for pod_agent in [false, true] {
        let running = Running::start(pod_agent).await;
        let Running { plane, cluster, node, placement } = &running;
        assert_eq!(placement["state"], "running");
        assert_eq!(placement["container_id"], "ctr-old");

        let other = plane.register(cluster, "other", json!({})).await;
        plane.ready(&other).await;
        plane.tenant("POST", &format!("/api/clusters/{cluster}/nodes/{}/drain", node.id), json!({})).await.expect(200);

        running.replace().await;
        assert_eq!(running.shown().await, *placement, "the replacement waits for a node");

        running.bind("other").await;
        let moved = running.shown().await;
        for (field, value) in [
            ("id", placement["id"].clone()),
            ("replica_index", json!(0)),
            ("node_id", json!(other.id)),
            ("state", json!("assigned")),
            ("container_id", Value::Null),
            ("message", json!("node old is draining")),
        ] {
            assert_eq!(moved[field], value, "{field}: {moved}");
        }
        let list = plane.agent(&other, "GET", "placements", Value::Null).await.expect(200);
        assert_eq!(list["assignments"][0]["placement"]["id"], placement["id"], "{list}");

        let late = if pod_agent { 200 } else { 404 };
        assert_eq!(running.report("running").await, late);
        let list = plane.agent(node, "GET", "placements", Value::Null).await.expect(200);
        let entries = list["assignments"].as_array().expect("a list");
        assert_eq!(entries.len(), usize::from(pod_agent), "{list}");
        assert!(entries.iter().all(|entry| entry["terminating"] == true), "{list}");

        assert_eq!(running.report("stopped").await, late);
        assert_eq!(running.report("stopped").await, 404);
        assert_eq!(running.shown().await, moved, "the old node has changed it");
        assert_eq!(plane.pods(cluster).await.len(), 1);
    }
}

/// The placements of a removed node are pending at once, before a controller has replaced their Pods.
#[tokio::test]
async fn placements_of_a_removed_node_are_pending() {
    let running = Running::start(false).await;
    let Running { plane, cluster, node, placement } = &running;
    assert_eq!(running.counted().await["running"], 1);

    plane.tenant("DELETE", &format!("/api/clusters/{cluster}/nodes/{}", node.id), Value::Null).await.expect(200);

    let shown = running.shown().await;
    assert_eq!(shown["id"], placement["id"]);
    assert_eq!(shown["state"], "pending");
    assert_eq!(shown["node_id"], Value::Null);
    assert_eq!(shown["container_id"], Value::Null);
    assert_eq!(shown["message"], "the node was removed");

    let counted = running.counted().await;
    assert_eq!(counted["running"], 0);
    assert_eq!(counted["pending"], 1);
    assert_eq!(running.report("running").await, 401);
}

/// A PUT without a change writes nothing, so nothing restarts.
#[tokio::test]
async fn an_equal_spec_restarts_nothing() {
    let running = Running::start(false).await;
    let Running { plane, cluster, placement, .. } = &running;
    let path = format!("/api/clusters/{cluster}/workloads/{}", placement["workload_id"].as_str().expect("id"));
    let revision = plane.view().await.revision();
    let before = plane.tenant("GET", &path, Value::Null).await.expect(200);

    let put = plane.tenant("PUT", &path, before["spec"].clone()).await.expect(200);

    assert_eq!(plane.view().await.revision(), revision);
    assert_eq!(put, before);
}

/// Scaling a Workload has the effect of a PUT. A cordoned node keeps its state, but gets no new placements.
#[tokio::test]
async fn kubernetes_clients_scale_and_cordon() {
    let running = Running::start(false).await;
    let Running { plane, cluster, node, placement } = &running;

    let scale = "/apis/quilt.sh/v1/namespaces/default/workloads/web/scale";
    let three = json!({"spec": {"replicas": 3}});
    assert_eq!(kubernetes(plane, cluster, "PATCH", scale, &three).await, 200);
    let path = format!("/api/clusters/{cluster}/workloads/{}", placement["workload_id"].as_str().expect("id"));
    let shown = plane.tenant("GET", &path, Value::Null).await.expect(200);
    assert_eq!(shown["spec"]["replicas"], 3);
    assert_eq!(shown["generation"], 2);

    let path = format!("/api/clusters/{cluster}/nodes/{}", node.id);
    for cordoned in [true, false] {
        let spec = json!({"spec": {"unschedulable": cordoned}});
        assert_eq!(kubernetes(plane, cluster, "PATCH", "/api/v1/nodes/old", &spec).await, 200);
        let shown = plane.tenant("GET", &path, Value::Null).await.expect(200);
        assert_eq!(shown["node"]["state"], "ready");
        assert_eq!(shown["node"]["schedulable"], json!(!cordoned));
    }
}

/// An agent that registers with `pod_agent` stops deleted Pods and reports when they have ended. The name of a deleted
/// Pod stays in use until that report. Otherwise two members of a StatefulSet with the same identity could run.
#[tokio::test]
async fn the_name_of_a_pod_is_free_after_its_end() {
    let running = Running::start(true).await;
    let Running { plane, cluster, node, .. } = &running;
    let pods = "/api/v1/namespaces/default/pods";
    let member = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "db-0"},
        "spec": {"nodeName": "old", "containers": [{"name": "main", "image": "db:1"}]}});
    assert_eq!(kubernetes(plane, cluster, "POST", pods, &member).await, 201);

    let uid = async || {
        PODS.get(&plane.view().await, cluster, "default", "db-0").expect("read").map(|pod| pod.uid().to_owned())
    };
    let first = uid().await.expect("stored");
    let report = format!("placements/{first}/report");
    plane.agent(node, "POST", &report, json!({"state": "running"})).await.expect(200);

    assert_eq!(kubernetes(plane, cluster, "DELETE", &format!("{pods}/db-0"), &Value::Null).await, 200);
    for state in ["running", "failed"] {
        assert_eq!(kubernetes(plane, cluster, "POST", pods, &member).await, 409, "before {state}");
        let list = plane.agent(node, "GET", "placements", Value::Null).await.expect(200);
        let entries = list["assignments"].as_array().expect("a list");
        let entry = entries.iter().find(|entry| entry["placement"]["id"] == first.as_str()).expect("still there");
        assert_eq!(entry["terminating"], true);
        plane.agent(node, "POST", &report, json!({"state": state})).await.expect(200);
    }

    assert_eq!(kubernetes(plane, cluster, "POST", pods, &member).await, 201);
    assert_ne!(uid().await, Some(first));
}

/// Deleting a cluster ends the long polls of its agents. After that the agents are unauthorized, and the cluster's
/// Kubernetes API does not exist.
#[tokio::test]
async fn deleting_a_cluster_ends_long_polls() {
    let running = Running::start(false).await;
    let Running { plane, cluster, node, .. } = &running;
    let list = plane.agent(node, "GET", "placements", Value::Null).await;
    let tag = list.headers["etag"].to_str().expect("a tag");
    let known = [("X-Quilt-Node-Token", node.token.as_str()), ("If-None-Match", tag)];
    let path = node.path("placements?timeout_secs=600");

    let delete = async {
        while plane.replica.status().load.watched_prefixes == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        plane.tenant("DELETE", &format!("/api/clusters/{cluster}"), Value::Null).await.expect(200);
    };
    let both = async { tokio::join!(plane.send("GET", &path, &known, ""), delete) };
    let (held, ()) = tokio::time::timeout(6 * LONG, both).await.expect("the poll ends before its own timeout");
    assert!([304, 401].contains(&held.status), "{}: {}", held.status, held.body);

    plane.agent(node, "GET", "placements", Value::Null).await.refused(401, "UNAUTHORIZED");
    assert_eq!(running.report("running").await, 401);
    assert_eq!(kubernetes(plane, cluster, "GET", "/api/v1/pods", &Value::Null).await, 404);
}
