//! Tests the API group `metrics.k8s.io`, and how the usage of CPU and memory is scraped from kubelets. The Raft leader
//! collects the usage and answers queries for it; here the tests act as the leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::body::Body;
use http::Method;
use quilt_kube_api::{Api, ApiOptions, RootKey};
use quilt_objects::rules::system_objects::cluster_objects;
use quilt_proto::leader_service::{HeartbeatsReply, HeartbeatsRequest};
use quilt_proto::usage::{ContainerUsage, Measured, NodeUsage, PodUsage, ReportedUsage, UsageReply, UsageRequest};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::logs::{Pair, announce, announce_in, plane, respond, serve};
use crate::support::{PODS, Plane, TestResponse, pod};

const NODES: &str = "/apis/metrics.k8s.io/v1beta1/nodes";
const ALL_PODS: &str = "/apis/metrics.k8s.io/v1beta1/pods";
const POD_METRICS: &str = "/apis/metrics.k8s.io/v1beta1/namespaces/default/pods";

/// Returns the names of the items of a list.
fn names(list: &Value) -> Vec<&str> {
    let items = list["items"].as_array().expect("a list");
    items.iter().filter_map(|item| item["metadata"]["name"].as_str()).collect()
}

/// Starts a control plane with the nodes `n1` and `n2`, and the Pods `a` and `b` on `n1`. Only `n1` and `a` have usage.
async fn start() -> Plane {
    let plane = Plane::start().await;
    for name in ["n1", "n2"] {
        let node = json!({"metadata": {"name": name, "labels": {"zone": name}}});
        plane.post("/api/v1/nodes", &node).await.expect(201);
    }

    let mut uids = Vec::new();
    for name in ["a", "b"] {
        let mut pod = pod(name);
        pod["spec"]["nodeName"] = json!("n1");
        let created = plane.post(PODS, &pod).await.expect(201);
        uids.push(created["metadata"]["uid"].as_str().expect("a uid").to_owned());
    }

    let known = uids.remove(0);
    plane.replica.serve_requests(move |request: UsageRequest| {
        let node = |name: &String| {
            let usage = NodeUsage { cpu_nano: 250_000_000, memory_kib: 2048, ..NodeUsage::default() };
            (name == "n1").then_some(Measured { at_ms: 1_767_866_400_000, window_ms: 30_062, usage })
        };
        let pod = |uid: &String| {
            let container = ContainerUsage { name: "main".into(), cpu_nano: 5_000_000, memory_kib: 1024 };
            let usage = PodUsage { uid: uid.clone(), containers: vec![container] };
            (*uid == known).then_some(Measured { at_ms: 1_767_866_400_000, window_ms: 30_000, usage })
        };
        let on_node =
            request.pods.iter().map(|asked| if asked.node == "n1" { pod(&asked.uid) } else { None }).collect();
        std::future::ready(Ok(UsageReply { nodes: request.nodes.iter().map(node).collect(), pods: on_node }))
    });

    plane
}

/// Objects have the fields of metrics-server. Nodes and Pods without measured usage are left out of lists, and a GET
/// for one of them is a 404.
#[tokio::test]
async fn metrics_of_nodes_and_pods() {
    let plane = start().await;

    let node = plane.get(&format!("{NODES}/n1")).await.expect(200);
    assert_eq!(node["kind"], "NodeMetrics");
    assert_eq!(node["apiVersion"], "metrics.k8s.io/v1beta1");
    assert_eq!(node["usage"], json!({"cpu": "250000000n", "memory": "2048Ki"}));
    assert_eq!(node["timestamp"], "2026-01-08T10:00:00Z");
    assert_eq!(node["window"], "30.062s");
    assert_eq!(node["metadata"]["labels"], json!({"zone": "n1"}));

    let pod = plane.get(&format!("{POD_METRICS}/a")).await.expect(200);
    let usage = json!({"cpu": "5000000n", "memory": "1024Ki"});
    assert_eq!(pod["containers"], json!([{"name": "main", "usage": usage}]));
    assert_eq!(pod["kind"], "PodMetrics");
    assert_eq!(pod["metadata"]["namespace"], "default");

    let nodes = plane.get(NODES).await.expect(200);
    assert_eq!(nodes["kind"], "NodeMetricsList");
    assert_eq!(names(&nodes), vec!["n1"]);
    assert_eq!(nodes["items"][0]["kind"], Value::Null, "the list has the kind");

    for (path, expected) in [
        (ALL_PODS.to_owned(), vec!["a"]),
        (POD_METRICS.to_owned(), vec!["a"]),
        ("/apis/metrics.k8s.io/v1beta1/namespaces/kube-system/pods".to_owned(), vec![]),
        (format!("{ALL_PODS}?labelSelector=app%3Da"), vec!["a"]),
        (format!("{ALL_PODS}?labelSelector=app%3Db"), vec![]),
        (format!("{ALL_PODS}?fieldSelector=metadata.name%3Da"), vec!["a"]),
        (format!("{NODES}?labelSelector=zone%3Dn2"), vec![]),
    ] {
        assert_eq!(names(&plane.get(&path).await.expect(200)), expected, "{path}");
    }

    for (path, message) in [
        (format!("{NODES}/n2"), "nodemetrics.metrics.k8s.io \"n2\" not found"),
        (format!("{NODES}/none"), "nodemetrics.metrics.k8s.io \"none\" not found"),
        (format!("{POD_METRICS}/b"), "podmetrics.metrics.k8s.io \"default/b\" not found"),
    ] {
        assert_eq!(plane.get(&path).await.refusal(404, "NotFound")["message"], message);
    }

    plane.get(&format!("{NODES}?watch=true")).await.refusal(405, "MethodNotAllowed");
    plane.delete(&format!("{NODES}/n1"), &Value::Null).await.refusal(405, "MethodNotAllowed");
}

/// `kubectl get nodes.metrics.k8s.io` shows a Table.
#[tokio::test]
async fn metrics_as_tables() {
    let plane = start().await;
    let table = "application/json;as=Table;v=v1;g=meta.k8s.io";

    let list = plane.get_as(NODES, table).await.expect(200);
    assert_eq!(list["kind"], "Table");
    assert_eq!(list["rows"].as_array().map(Vec::len), Some(1));
    assert_eq!(list["rows"][0]["cells"], json!(["n1", "250000000n", "2048Ki", "30.062s"]));

    let one = plane.get_as(&format!("{POD_METRICS}/a"), table).await.expect(200);
    assert_eq!(one["rows"][0]["cells"][0], "a");
}

/// If the leader does not answer requests for usage, like a leader of an earlier release, lists are empty and a GET is
/// a 404.
#[tokio::test]
async fn without_values() {
    let plane = Plane::start().await;
    plane.post("/api/v1/nodes", &json!({"metadata": {"name": "n1"}})).await.expect(201);

    assert_eq!(plane.get(NODES).await.expect(200)["items"], json!([]));
    assert_eq!(plane.get(ALL_PODS).await.expect(200)["items"], json!([]));
    plane.get(&format!("{NODES}/n1")).await.refusal(404, "NotFound");
}

/// A user with the role `view` sees metrics, and a user without a role does not.
#[tokio::test]
async fn roles_permit_metrics() {
    let plane = start().await;
    let view = cluster_objects().iter().find(|own| own.resource == "clusterroles" && own.name == "view");
    let mut view = view.expect("in the table").content.clone();
    view["metadata"] = json!({"name": "view"});
    view["aggregationRule"] = Value::Null;
    let group = "rbac.authorization.k8s.io";
    plane.post(&format!("/apis/{group}/v1/clusterroles"), &view).await.expect(201);

    let binding = json!({"metadata": {"name": "jane"}, "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": "view"},
        "subjects": [{"apiGroup": group, "kind": "User", "name": "jane"}]});
    plane.post(&format!("/apis/{group}/v1/clusterrolebindings"), &binding).await.expect(201);

    let get = async |user: &str, path: &str| -> TestResponse {
        let request = Plane::request(Method::GET, path).header("impersonate-user", user);
        plane.call(request.body(Body::empty()).expect("a request")).await
    };
    for path in [NODES, ALL_PODS] {
        get("jane", path).await.expect(200);
        get("joe", path).await.refusal(403, "Forbidden");
    }
}

const LONG: Duration = Duration::from_secs(60);

/// Starts a fake kubelet for `n1`, and returns a counter of the requests that it receives. On the kubelet's clock 15 s
/// pass between two requests. During that time the node uses 2 CPUs, and each container a tenth of a CPU.
async fn kubelet(plane: &Plane, control_plane: &Pair) -> Arc<AtomicU64> {
    let requests = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&requests);
    let own = Pair::issued(plane, "n1").await;
    let address = serve(&own, control_plane, move |request| {
        assert_eq!(request.uri(), "/metrics/resource");
        let round = counted.fetch_add(1, Ordering::Relaxed);
        let at = 1_767_866_400_000 + round * 15_000;
        let mut lines = vec![
            format!("node_cpu_usage_seconds_total {} {at}", round * 30),
            format!("node_memory_working_set_bytes 1.073741824e+09 {at}"),
        ];
        for (pod, container) in [("p", "main"), ("p", "unknown"), ("elsewhere", "main"), ("unknown", "main")] {
            let labels = format!("{{container=\"{container}\",namespace=\"default\",pod=\"{pod}\"}}");
            lines.push(format!("container_cpu_usage_seconds_total{labels} {}e-1 {at}", round * 15));
            lines.push(format!("container_memory_working_set_bytes{labels} 2097152 {at}"));
        }

        respond(200, lines.join("\n"))
    });

    announce(plane, address.await, "").await;
    requests
}

/// Scrapes the kubelets in the network `allowed`. Returns a receiver of the usage that is reported to the leader.
/// Scraping stops when the receiver is dropped.
fn scrape(plane: &Plane, control_plane: &Pair, allowed: &str) -> mpsc::UnboundedReceiver<ReportedUsage> {
    let (sender, reports) = mpsc::unbounded_channel();
    let stop = sender.clone();
    plane.replica.serve_requests(move |request: HeartbeatsRequest| {
        assert_eq!(request.beat, [], "a scrape is no heartbeat");
        for usage in request.usage {
            drop(sender.send(usage));
        }
        std::future::ready(Ok(HeartbeatsReply::default()))
    });

    let mut options = ApiOptions::new("test", RootKey::new([7; 32]));
    options.agent_credential = Some(control_plane.credential());
    options.node_allow = vec![allowed.parse().expect("a network")];
    let api = Api::new(options, plane.replica.clone());
    tokio::spawn(api.scrape_kubelets(Duration::from_millis(20), async move { stop.closed().await }));
    reports
}

/// The leader gets CPU usage as rates, keyed by the uids of the Pods that are on the node. A kubelet that never
/// finishes its response does not delay the reports of other kubelets, and nodes with a quiltd agent are not scraped.
#[tokio::test]
async fn kubelets_are_scraped() {
    let control_plane = Pair::new();
    let plane = plane(None).await;
    let mut elsewhere = pod("elsewhere");
    elsewhere["spec"]["nodeName"] = json!("n0");
    plane.post(PODS, &elsewhere).await.expect(201);

    let (asked, mut was_asked) = mpsc::unbounded_channel();
    for (name, own) in [("agent", Pair::new()), ("n0", Pair::issued(&plane, "n0").await)] {
        let asked = asked.clone();
        let hung = serve(&own, &control_plane, move |_| {
            let _test_ended = asked.send(name);
            respond(200, Body::from_stream(futures::stream::pending::<std::io::Result<String>>()))
        });
        let sha256 = if name == "agent" { own.sha256() } else { String::new() };
        announce_in(&plane, "default", name, hung.await, &sha256).await;
    }

    let mut reports = scrape(&plane, &control_plane, "127.0.0.0/8");
    assert_eq!(timeout(LONG, was_asked.recv()).await, Ok(Some("n0")));

    kubelet(&plane, &control_plane).await;
    let uid = plane.get(&format!("{PODS}/p")).await.expect(200)["metadata"]["uid"].as_str().expect("a uid").to_owned();
    let containers = vec![ContainerUsage { name: "main".into(), cpu_nano: 100_000_000, memory_kib: 2048 }];
    let pods = vec![PodUsage { uid, containers }];
    let usage = NodeUsage { window_ms: 15_000, cpu_nano: 2_000_000_000, memory_kib: 1 << 20, pods };
    let expected = ReportedUsage { cluster: "default".into(), node: "n1".into(), usage };

    for _ in 0..5 {
        assert_eq!(timeout(LONG, reports.recv()).await.expect("in time").as_ref(), Some(&expected));
    }

    let meanwhile: Vec<&str> = std::iter::from_fn(|| was_asked.try_recv().ok()).collect();
    assert!(meanwhile.len() < 4, "n1 has not waited for {meanwhile:?}");
    assert!(!meanwhile.contains(&"agent"), "n1 has not waited for {meanwhile:?}");
}

/// Two control planes run side by side. Only the one whose `--node-allow` includes the kubelet scrapes it.
#[tokio::test]
async fn kubelets_are_scraped_only_in_allowed_networks() {
    let control_plane = Pair::new();
    let allowed = plane(None).await;
    let other = plane(None).await;
    let requests_of_other = kubelet(&other, &control_plane).await;
    kubelet(&allowed, &control_plane).await;

    let reports_of_other = scrape(&other, &control_plane, "192.0.2.0/24");
    let mut reports = scrape(&allowed, &control_plane, "127.0.0.0/8");
    for _ in 0..5 {
        timeout(LONG, reports.recv()).await.expect("in time").expect("a report");
    }

    assert_eq!(requests_of_other.load(Ordering::Relaxed), 0);
    assert_eq!(reports_of_other.len(), 0);
}
