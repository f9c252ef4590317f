//! Tests deleted clusters and tenants. They are inaccessible at once, but their data is *kept* for a day, so that an
//! undelete brings them back as they were. Then their data is dropped. The number and the size of a tenant's kept
//! clusters are limited.

use std::time::Duration;

use axum::body::Body;
use futures::future::join_all;
use http::{Request, Response};
use http_body_util::BodyExt;
use quilt_kube_api::control_plane::Roster;
use quilt_kube_api::store::{CONFIG_MAPS, directory, put_expiring_record, record, tenant_range};
use quilt_kube_api::write::bootstrap::publish_ca;
use quilt_kube_api::{RootKey, Server};
use quilt_proto::Txn;
use quilt_raft::ReadError;
use serde_json::{Value, json};

use super::{Answer, LONG, Plane, registration, text};
use crate::tenancy::deletion::clusters::KEPT_MAX;
use crate::tenancy::deletion::sweep::{Expiring, finish_drops, shrink_kept};

const BUDGET: &str = "/api/admin/tenants/default/budget";
const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";

fn field(object: &Value, name: &str) -> String {
    object[name].as_str().expect(name).to_owned()
}

async fn create(plane: &Plane, name: &str, ttl_secs: Option<i64>) -> String {
    let body = json!({"name": name, "pod_cidr": "10.42.0.0/16", "ttl_secs": ttl_secs});
    field(&plane.tenant("POST", "/api/clusters", body).await.expect(201), "id")
}

async fn delete(plane: &Plane, id: &str, query: &str) -> Answer {
    plane.tenant("DELETE", &format!("/api/clusters/{id}{query}"), Value::Null).await
}

async fn create_deleted(plane: &Plane, name: &str, ttl_secs: Option<i64>) -> String {
    let id = create(plane, name, ttl_secs).await;
    delete(plane, &id, "").await.expect(200);
    id
}

async fn undelete(plane: &Plane, id: &str, name: Option<&str>) -> Answer {
    plane.tenant("POST", &format!("/api/clusters/{id}/undelete"), json!({"name": name})).await
}

async fn list_deleted(plane: &Plane) -> Vec<String> {
    let list = plane.tenant("GET", "/api/deleted-clusters", Value::Null).await.expect(200);
    list["clusters"].as_array().expect("a list").iter().map(|cluster| field(cluster, "name")).collect()
}

async fn sweep(plane: &Plane) {
    finish_drops(&plane.replica, &plane.view().await).await.expect("swept");
}

async fn is_dropped(plane: &Plane, id: &str) -> bool {
    plane.view().await.check_readable(id) == Err(ReadError::Dropped)
}

/// Sends a request to the cluster's Kubernetes API: a POST if there is a body, otherwise a GET.
async fn kubernetes(plane: &Plane, id: &str, token: &str, path: &str, body: Value) -> Response<Body> {
    let request = Request::builder().method(if body.is_null() { "GET" } else { "POST" });
    let request = request.uri(format!("/clusters/{id}{path}")).header("authorization", format!("Bearer {token}"));
    let request = request.header("content-type", "application/json").body(Body::from(text(&body))).expect("a request");
    Server::new(std::sync::Arc::clone(&plane.quilt.api), Vec::new()).handle(request).await.expect("an answer")
}

async fn read_body(response: Response<Body>) -> Value {
    assert!(response.status().is_success(), "{response:?}");
    serde_json::from_slice(&response.into_body().collect().await.expect("a body").to_bytes()).expect("JSON")
}

/// While a deleted cluster is kept, every credential gets the same response as after a permanent deletion. After an
/// undelete the credentials work again.
#[tokio::test]
async fn a_kept_cluster_is_gone_like_a_dropped_one() {
    for query in ["?now=true", ""] {
        let plane = &Plane::start().await;
        let id = &create(plane, "c", None).await;

        let node = plane.register(id, "n", json!({})).await;
        let join = plane.join_token(id, 5).await;
        let limited = plane.tenant("POST", "/api/keys", json!({"role": "view", "cluster_id": id})).await.expect(201);
        let path = "/api/v1/namespaces/default/serviceaccounts/default/token";
        let account = read_body(kubernetes(plane, id, &plane.key, path, json!({"spec": {}})).await).await;
        let secret = json!({"metadata": {"name": "bootstrap-token-abcdef"}, "type": "bootstrap.kubernetes.io/token",
            "stringData": {"token-id": "abcdef", "token-secret": "0123456789abcdef", "usage-bootstrap-authentication": "true"}});
        read_body(kubernetes(plane, id, &plane.key, SECRETS, secret).await).await;

        let limited = field(&limited, "api_key");
        let account = field(&account["status"], "token");
        let tokens = [plane.admin.as_str(), &plane.key, &limited, &account, "abcdef.0123456789abcdef"];
        let register = format!("/api/agent/clusters/{id}/nodes/register");
        let try_all = async || {
            let answers = join_all(tokens.map(|token| kubernetes(plane, id, token, "/apis", Value::Null))).await;
            let mut all: Vec<u16> = answers.iter().map(|answer| answer.status().as_u16()).collect();
            all.push(plane.tenant("GET", &format!("/api/clusters/{id}/nodes"), Value::Null).await.status);
            all.push(plane.agent(&node, "POST", "heartbeat", json!({"state": "ready"})).await.status);
            let headers = [("X-Quilt-Join-Token", join.as_str()), ("Idempotency-Key", "same")];
            all.push(plane.send("POST", &register, &headers, registration("m").to_string()).await.status);
            all
        };

        let accepted = [200, 200, 200, 200, 200, 200, 200, 201];
        for _ in 0..2 {
            assert_eq!(try_all().await, accepted);
        }

        let watch = kubernetes(plane, id, &plane.key, "/api/v1/pods?watch=true", Value::Null).await;
        let network = plane.agent(&node, "GET", "network", Value::Null).await;
        let tag = network.headers["etag"].to_str().expect("a tag");
        let known = [("X-Quilt-Node-Token", &*node.token), ("If-None-Match", tag)];
        let path = node.path("network?wait_secs=30");

        let ends = async {
            tokio::join!(watch.into_body().collect(), plane.send("GET", &path, &known, ""), delete(plane, id, query))
        };
        // This timeout is shorter than the time after which the watch and the agent's long poll would notice the
        // deletion without being woken.
        let (events, _, deleted) = tokio::time::timeout(Duration::from_secs(28), ends).await.expect("all have ended");
        assert_eq!(deleted.expect(200), json!({"success": true}));
        assert_eq!(events.expect("a body").to_bytes(), "");
        assert_eq!(try_all().await, [404, 404, 404, 401, 401, 404, 401, 401], "{query}");

        sweep(plane).await;
        assert_eq!(is_dropped(plane, id).await, !query.is_empty());
        if query.is_empty() {
            undelete(plane, id, None).await.expect(200);
            assert_eq!(try_all().await, accepted);
        }
        undelete(plane, id, None).await.refused(404, "NOT_FOUND");
    }
}

/// While the cluster is deleted, another cluster takes its name and uses up the tenant's limit on clusters. The
/// tenant's minimum Pod Security level, the root key (which encrypts stored Secrets) and the CA change too.
#[tokio::test]
async fn a_cluster_comes_back_under_the_present_rules() {
    let plane = &Plane::start().await;
    plane.quilt.api.options.serving_ca.replace("the old CA");
    let id = &create(plane, "c", None).await;
    let secret = json!({"metadata": {"name": "s"}, "data": {"a": "Yg=="}});
    read_body(kubernetes(plane, id, &plane.key, SECRETS, secret).await).await;

    delete(plane, id, "?now=yes").await.refused(400, "VALIDATION_FAILED");
    delete(plane, id, "?now=false").await.expect(200);
    delete(plane, id, "").await.refused(404, "NOT_FOUND");

    plane.operator("PATCH", BUDGET, json!({"clusters": 2})).await.expect(200);
    create(plane, "c", None).await;
    plane.operator("PATCH", "/api/admin/tenants/default/pod-security", json!({"floor": "baseline"})).await.expect(200);
    let ring = &plane.quilt.api.options.root_key;
    let new = RootKey::new([8; 32]);
    Roster::new(plane.replica.clone(), LONG).reseal_all(&new.followed_by(ring)).await.expect("sealed again");
    ring.replace(&new);
    publish_ca(&plane.replica, "the new CA", LONG).await.expect("published");

    undelete(plane, id, None).await.refused(409, "NAME_TAKEN");
    undelete(plane, id, Some("")).await.refused(400, "VALIDATION_FAILED");
    undelete(plane, id, Some("old")).await.refused(403, "BUDGET_EXCEEDED");

    plane.operator("DELETE", BUDGET, Value::Null).await.expect(200);
    let path = format!("/api/clusters/{id}/undelete");
    let headers = [("X-Api-Key", &*plane.key), ("Idempotency-Key", "k")];
    for _ in 0..2 {
        assert_eq!(plane.send("POST", &path, &headers, r#"{"name": "old"}"#).await.expect(200)["name"], "old");
    }

    let secret = read_body(kubernetes(plane, id, &plane.key, &format!("{SECRETS}/s"), Value::Null).await).await;
    assert_eq!(secret["data"]["a"], "Yg==");
    let view = plane.view().await;
    let entry = directory::find(&view, id).expect("read").expect("listed");
    assert_eq!(entry.cluster.pod_security_floor.to_string(), "baseline");
    let map = CONFIG_MAPS.get(&view, id, "default", "kube-root-ca.crt").expect("read").expect("there");
    assert_eq!(map.value["data"]["ca.crt"], "the new CA");
}

#[tokio::test]
async fn a_tenant_comes_back_without_what_it_had_lost_before() {
    let plane = &Plane::start().await;
    let made = plane.operator("POST", "/api/admin/tenants", json!({"name": "acme"})).await.expect(201);
    let operator = async |method: &str, rest: &str, body: Value| {
        plane.operator(method, &format!("/api/admin/tenants/{}{rest}", field(&made, "tenant_id")), body).await
    };
    let acme = &Plane { key: field(&made, "api_key"), ..plane.other() };

    let key = operator("POST", "/keys", json!({})).await;
    let token = operator("POST", "/tokens", json!({})).await;
    operator("DELETE", &format!("/keys/{}", field(&key.body, "key_id")), Value::Null).await.expect(200);
    operator("DELETE", "/tokens", Value::Null).await.expect(200);

    let earlier = create_deleted(acme, "earlier", None).await;
    undelete(plane, &earlier, None).await.refused(404, "NOT_FOUND");
    delete(plane, &earlier, "?now=true").await.refused(404, "NOT_FOUND");
    assert!(list_deleted(plane).await.is_empty());

    // Create 101 clusters: more than a new tenant's default limit allows, and more than the `KEPT_MAX` that are kept
    // when clusters are deleted one by one.
    operator("PATCH", "/budget", json!({"clusters": 101})).await.expect(200);
    let mut ids = Vec::new();
    for number in 0..101 {
        ids.push(create(acme, &number.to_string(), None).await);
    }
    let clusters = acme.tenant("GET", "/api/clusters", Value::Null).await.expect(200);

    operator("DELETE", "", Value::Null).await.expect(200);
    undelete(acme, &ids[0], None).await.refused(401, "UNAUTHORIZED");
    operator("GET", "/keys", Value::Null).await.refused(404, "NOT_FOUND");
    let deleted = plane.operator("GET", "/api/admin/deleted-tenants", Value::Null).await.expect(200);
    assert_eq!(deleted["tenants"][0]["clusters"], 101);

    plane.operator("POST", "/api/admin/tenants", json!({"name": "acme"})).await.expect(201);
    sweep(plane).await;
    operator("POST", "/undelete", json!({})).await.refused(409, "NAME_TAKEN");
    operator("POST", "/undelete", json!({"name": "old"})).await.expect(200);

    let tenant = operator("PATCH", "/budget", json!({})).await.expect(200);
    assert_eq!(tenant["budget"]["clusters"], 101);
    assert_eq!(tenant["usage"]["clusters"], 101);
    assert_eq!(acme.tenant("GET", "/api/clusters", Value::Null).await.expect(200), clusters);
    assert_eq!(list_deleted(acme).await, ["earlier"]);

    for (secret, status) in
        [(field(&key.body, "api_key"), 401), (field(&token.body, "token"), 401), (acme.key.clone(), 200)]
    {
        assert_eq!(kubernetes(plane, &ids[0], &secret, SECRETS, Value::Null).await.status(), status);
    }

    for (query, status) in [("", 200), ("", 404), ("?now=true", 200), ("?now=true", 404)] {
        operator("DELETE", query, Value::Null).await.expect(status);
    }
    assert!(is_dropped(plane, &ids[0]).await);
    assert!(is_dropped(plane, &earlier).await);
    operator("POST", "/undelete", json!({})).await.refused(404, "NOT_FOUND");
}

#[tokio::test]
async fn creating_and_deleting_in_a_loop_keeps_a_bounded_amount() {
    let plane = &Plane::start().await;
    let prod = create_deleted(plane, "prod", None).await;
    let first = create_deleted(plane, "first", Some(600)).await;
    for _ in 0..KEPT_MAX {
        create_deleted(plane, "test", Some(600)).await;
    }
    assert_eq!(list_deleted(plane).await.len(), KEPT_MAX);
    assert!(is_dropped(plane, &first).await);
    assert!(!is_dropped(plane, &prod).await);

    let last = create(plane, "last", None).await;
    let api = &plane.quilt.api;
    let bytes = api.budgets.cluster_bytes(&prod);
    plane.make(CONFIG_MAPS, &last, json!({"metadata": {"namespace": "default", "name": "more"}})).await;
    plane.operator("PATCH", BUDGET, json!({"bytes": bytes * 5 / 2})).await.expect(200);
    delete(plane, &last, "").await.expect(200);
    assert_eq!(list_deleted(plane).await, ["last", "prod"]);

    // `shrink_kept` frees space when the disk is full. It drops the largest kept cluster first.
    shrink_kept(api, bytes * 3 / 2).await.expect("shrunk");
    sweep(plane).await;
    assert_eq!(list_deleted(plane).await, ["prod"]);
    assert!(is_dropped(plane, &last).await);
}

/// An undelete races with the end of the day for which a deleted cluster is kept, and with a permanent deletion
/// (`?now=true`). Whichever comes first, the cluster is either back with its data or gone with it. That also holds if
/// the *sweep*, which drops the data of deleted clusters, acts on an outdated state, as it may on a former leader.
#[tokio::test(flavor = "multi_thread")]
async fn an_undelete_races_with_the_end_of_the_day_and_with_now() {
    let plane = &Plane::start().await;
    for round in 0..12_u64 {
        let id = &create_deleted(plane, &round.to_string(), None).await;
        let key = tenant_range(directory::DELETED_CLUSTERS, "default", id).expect("a key");

        let view = plane.view().await;
        let left_ms = view.get(&key).expect("read").expect("kept").expires_at_ms - plane.replica.cluster_time_ms();
        assert_eq!((left_ms + 1_800_000) / 3_600_000, 24);
        let (kept, _) = record(&view, &key).expect("read").expect("kept");
        let shortened = put_expiring_record(&key, &kept, if round < 6 { 1 << round } else { left_ms });
        plane.replica.propose(Txn::new(vec![], vec![shortened]), LONG).await.expect("applied");

        while round == 0 && !is_dropped(plane, id).await {
            sweep(plane).await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }

        let for_good = async {
            if round % 2 == 0 {
                return false;
            }
            delete(plane, id, "?now=true").await.status == 200
        };
        let (answer, is_purged, ()) = tokio::join!(undelete(plane, id, None), for_good, sweep(plane));
        finish_drops(&plane.replica, &view).await.expect("swept");
        sweep(plane).await;

        let is_listed = directory::find(&plane.view().await, id).expect("read").is_some();
        assert!([200, 404].contains(&answer.status), "{answer:?}");
        assert_eq!(is_listed, answer.status == 200 && !is_purged, "round {round}");
        if is_listed || is_purged {
            assert_eq!(is_dropped(plane, id).await, is_purged, "round {round}");
        }
    }
}

#[tokio::test]
async fn a_cluster_is_deleted_when_its_time_to_live_ends() {
    let plane = &Plane::start().await;
    let mut expiring = Expiring::default();
    let mut delete_after = async |hours: u64| {
        let now_ms = plane.replica.cluster_time_ms() + hours * 3_600_000;
        expiring.delete_due(&plane.quilt.api, now_ms).await.expect("deleted");
        list_deleted(plane).await
    };

    assert!(delete_after(100).await.is_empty());
    let short = create(plane, "short", Some(7_200)).await;
    create(plane, "long", Some(72_000)).await;
    assert!(delete_after(1).await.is_empty());
    assert_eq!(delete_after(3).await, ["short"]);
    assert_eq!(undelete(plane, &short, None).await.expect(200).get("expires_at"), None);
    assert_eq!(delete_after(100).await, ["long"]);

    for ttl_secs in [0, i64::MAX] {
        let body = json!({"name": "c", "pod_cidr": "10.42.0.0/16", "ttl_secs": ttl_secs});
        plane.tenant("POST", "/api/clusters", body).await.refused(400, "VALIDATION_FAILED");
    }
}
