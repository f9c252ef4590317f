//! Tests the rate limits of tenants' keys and of nodes in the Quilt API. A *budget* here is the number of requests of
//! one class, such as reads, that a sender may make in a period.

use quilt_kube_api::access::authn::Digest;
use quilt_kube_api::access::limits::Settings;
use quilt_kube_api::store::directory::restriction_key;
use quilt_kube_api::store::put_record;
use quilt_kube_api::write::bootstrap::{ControlPlane, control_plane};
use quilt_proto::{Op, ReplicaId, Txn};
use quilt_raft::{Consistency, Replica};
use serde_json::{Value, json};

use super::{Answer, LONG, Plane};

/// Starts a control plane with these limits.
async fn limited(limits: Settings) -> Plane {
    let plane = Plane::start().await;
    let key = Settings::key().expect("a key");
    plane.replica.propose(Txn::new(vec![], vec![put_record(&key, &json!(limits))]), LONG).await.expect("proposed");
    plane.quilt.api.limits.reload();
    plane
}

fn remaining(answer: &Answer) -> Option<&str> {
    answer.headers.get("x-ratelimit-remaining").map(|value| value.to_str().expect("text"))
}

async fn make_key(plane: &Plane, role: &str) -> String {
    let made = plane.operator("POST", "/api/admin/tenants/default/keys", json!({"role": role})).await;
    assert_eq!(remaining(&made), None, "operators have no limits");
    made.expect(201)["api_key"].as_str().expect("a key").to_owned()
}

/// Each key of a tenant has its own budgets. The answer to every counted request, even an error, shows how much of the
/// budget is left. A request beyond the limit is told when to retry.
#[tokio::test]
async fn each_key_has_budgets() {
    let plane = limited(Settings { get: 3, ..Settings::for_new_control_plane() }).await;
    let key = make_key(&plane, "edit").await;
    let other = make_key(&plane, "edit").await;
    let get = async |path: &str| plane.send("GET", path, &[("X-Api-Key", &key)], "").await;

    for (path, status, left) in
        [("/api/clusters/default", 200, "2"), ("/api/clusters/nothing", 404, "1"), ("/api/clusters/default", 200, "0")]
    {
        let answer = get(path).await;
        assert_eq!(answer.status, status, "{path}");
        assert_eq!(remaining(&answer), Some(left), "{path}");
        assert_eq!(answer.headers.contains_key("warning"), left == "0");
    }

    let refused = get("/api/clusters/default").await;
    assert_eq!(refused.status, 429);
    assert_eq!(remaining(&refused), Some("0"));
    assert_eq!(refused.headers["x-ratelimit-limit"], "3");
    let reset: u64 = refused.headers["x-ratelimit-reset"].to_str().expect("text").parse().expect("a number");
    let now = plane.replica.wall_ms() / 1_000;
    assert!((now..=now + 61).contains(&reset), "{reset} at {now}");
    let wait: u64 = refused.headers["retry-after"].to_str().expect("text").parse().expect("a number");
    assert!((1..=60).contains(&wait), "{wait}");
    assert_eq!(refused.body["error_code"], "RATE_LIMITED");
    assert_eq!(refused.body["retry_after"], wait);

    let lists = get("/api/clusters").await;
    assert_eq!(lists.status, 200, "lists have another budget");
    assert_eq!(remaining(&lists), Some("99"), "lists have another budget");

    let answer = plane.send("GET", "/api/clusters/default", &[("X-Api-Key", &other)], "").await;
    assert_eq!(answer.status, 200, "another key");
    assert_eq!(remaining(&answer), Some("2"), "another key");
    for owner in [plane.key.clone(), make_key(&plane, "owner").await] {
        let answer = plane.send("GET", "/api/clusters/default", &[("X-Api-Key", &owner)], "").await;
        assert_eq!(answer.status, 200, "each owner key is an administrator");
        assert_eq!(remaining(&answer), Some("4999"), "each owner key is an administrator");
    }
}

#[tokio::test]
async fn the_dry_run_of_an_apply_counts_as_a_read() {
    let plane = limited(Settings::for_new_control_plane()).await;
    let key = make_key(&plane, "admin").await;

    for (dry_run, left) in [(true, "999"), (false, "49")] {
        let manifest = "{apiVersion: v1, kind: ConfigMap, metadata: {name: m}}";
        let body = json!({"cluster_id": "default", "manifest": manifest, "dry_run": dry_run});
        let answer = plane.send("POST", "/api/k8s/apply", &[("X-Api-Key", &key)], body.to_string()).await;
        assert_eq!(answer.status, 202, "{}", answer.body);
        assert_eq!(remaining(&answer), Some(left), "{}", answer.body);
    }
}

/// Heartbeats that keep changing large values in the Node object count against their node's budget, and are refused
/// once it is used up. Other nodes are not affected.
#[tokio::test]
async fn heartbeats_that_write_much_are_counted() {
    let plane = limited(Settings { nodes: 2, ..Settings::for_new_control_plane() }).await;
    let node = plane.register("default", "n1", json!({})).await;
    let quiet = plane.register("default", "n2", json!({})).await;

    let mut statuses = Vec::new();
    for number in 0..20 {
        let beat = json!({"state": "ready", "gpu_runtime": {"text": "x".repeat(40_000), "number": number}});
        statuses.push(plane.agent(&node, "POST", "heartbeat", beat).await.status);
        plane.ready(&quiet).await;
    }

    assert!(statuses.starts_with(&[200; 12]), "{statuses:?}");
    assert!(statuses.ends_with(&[429; 4]), "{statuses:?}");
}

/// A node's agent has the same budget as a kubelet, and ordinary heartbeats do not count against it.
#[tokio::test]
async fn nodes_have_the_budget_of_kubelets() {
    let plane = limited(Settings::for_new_control_plane()).await;
    let node = plane.register("default", "n1", json!({})).await;

    let beat = plane.agent(&node, "POST", "heartbeat", json!({"state": "ready"})).await;
    assert_eq!(beat.status, 200);
    assert_eq!(remaining(&beat), None);

    let peers = plane.agent(&node, "GET", "peers", Value::Null).await;
    assert_eq!(peers.status, 200);
    assert_eq!(remaining(&peers), Some("9999"));
}

/// When a new control plane creates its first tenant, it also stores its rate limits and a restriction: that it
/// connects to tenants' nodes only in networks that an operator has named. An existing control plane has that tenant
/// already, so an upgrade stores neither.
#[tokio::test]
async fn existing_control_planes_get_no_limits() {
    let plane = Plane::start().await;
    let restriction = restriction_key().expect("a key");
    let deletions = vec![Op::delete(&Settings::key().expect("a key")), Op::delete(&restriction)];
    plane.replica.propose(Txn::new(vec![], deletions), LONG).await.expect("as an earlier release left it");

    let first = ControlPlane {
        admin_key: Digest::from_plain(&plane.admin),
        tenant_key: None,
        pod_cidr: "10.244.0.0/16".into(),
        service_cidr: "10.96.0.0/12".into(),
        serving_ca_pem: String::new(),
        limits: Settings::for_new_control_plane(),
    };
    control_plane(&plane.replica, &first, LONG).await.expect("started again");
    plane.quilt.api.limits.reload();

    let answer = plane.tenant("GET", "/api/clusters/default", Value::Null).await;
    assert_eq!(answer.status, 200);
    assert_eq!(remaining(&answer), None);
    assert_eq!(plane.view().await.get(&restriction).expect("readable"), None);

    let replica = Replica::memory(ReplicaId(1)).await;
    control_plane(&replica, &first, LONG).await.expect("a new one");
    let view = replica.read(Consistency::Linearizable, LONG).await.expect("view");
    assert!(Settings::read(&view).expect("readable").enabled);
    assert!(view.get(&restriction).expect("readable").is_some());
}
