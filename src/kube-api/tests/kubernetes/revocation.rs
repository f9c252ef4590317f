//! Tests that watches and followed logs end when their client may no longer continue them.

use std::time::Duration;

use axum::body::Body;
use http::{Method, Request, Response, StatusCode};
use http_body_util::BodyExt;
use quilt_kube_api::authn::Digest;
use quilt_proto::{Key, Op, Txn};
use serde_json::{Value, json};

use crate::logs::{self, Pair, announce, endpoint};
use crate::support::{CONFIG_MAPS, PODS, Plane, TENANT, Watch, config_map};

const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";

async fn request_watch(plane: &Plane, key: &str, path: &str) -> Response<Body> {
    let request = Request::builder().method(Method::GET).uri(path).header("authorization", format!("Bearer {key}"));
    plane.send(request.body(Body::empty()).expect("a request")).await
}

async fn watch(plane: &Plane, key: &str, path: &str) -> Watch {
    let response = request_watch(plane, key, path).await;
    assert_eq!(response.status(), StatusCode::OK);
    Watch::new(response)
}

/// Opens a watch with a new API key that expires soon. Returns the watch, and the key's expiry in *cluster time*, a
/// clock that the replicas share through Raft.
///
/// On a slow machine the key can expire before the watch is open. The key is then stored again with a longer lifetime.
async fn watch_with_expiring_key(plane: &Plane, path: &str) -> (Watch, u64) {
    let key = Key::new("", "quilt.sh", "credentials", "", Digest::from_plain("qk_short").as_str()).expect("a key");

    for lifetime_ms in [700, 3_000, 10_000] {
        let expires_at = plane.replica.cluster_time_ms() + lifetime_ms;
        let record = json!({"kind": "limited", "tenant_id": "t1", "key_id": "k9", "role": "owner", "created_at": 0,
            "expires_at_cluster_ms": expires_at});
        let txn = Txn::new(Vec::new(), vec![Op::put(&key, record.to_string())]);
        plane.replica.propose(txn, Duration::from_secs(60)).await.expect("stored");

        let response = request_watch(plane, "qk_short", path).await;
        if response.status() == StatusCode::OK {
            return (Watch::new(response), expires_at);
        }
        assert_eq!(response.status(), StatusCode::UNAUTHORIZED);
        assert!(plane.replica.cluster_time_ms() >= expires_at, "the key was refused before its expiry");
    }

    panic!("each key expired before its watch was open");
}

/// Asserts that an event of a watch is an error with this status code.
#[track_caller]
fn assert_refusal(event: Option<&Value>, code: u16) {
    let event = event.expect("an event");
    assert_eq!(event["type"], "ERROR", "{event}");
    assert_eq!(event["object"]["code"], json!(code), "{event}");
}

/// A watch of a service account lasts as long as any of its roles allows it, and no longer than the account.
#[tokio::test]
async fn watches_end_with_roles_and_accounts() {
    let plane = Plane::start().await;
    let rules = json!([{"verbs": ["list", "watch"], "apiGroups": [""], "resources": ["configmaps"]}]);
    plane
        .post(&format!("{RBAC}/clusterroles"), &json!({"metadata": {"name": "see"}, "rules": rules}))
        .await
        .expect(201);

    let bindings = format!("{RBAC}/namespaces/default/rolebindings");
    let mut watches = Vec::new();
    for account in ["one", "two"] {
        plane.post(ACCOUNTS, &json!({"metadata": {"name": account}})).await.expect(201);
        for number in 0..2 {
            let binding = json!({
                "metadata": {"name": format!("{account}-{number}")},
                "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "see"},
                "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": account}],
            });
            plane.post(&bindings, &binding).await.expect(201);
        }

        let token_request = plane.post(&format!("{ACCOUNTS}/{account}/token"), &json!({"spec": {}})).await.expect(201);
        let token = token_request["status"]["token"].as_str().expect("a token").to_owned();
        watches.push(watch(&plane, &token, &format!("{CONFIG_MAPS}?watch=1")).await);
    }
    let [one, two] = &mut watches[..] else { panic!("two watches") };

    for name in ["one-0", "two-1"] {
        plane.delete(&format!("{bindings}/{name}"), &Value::Null).await.expect(200);
    }
    plane.post(CONFIG_MAPS, &config_map("a")).await.expect(201);
    for watch in [&mut *one, &mut *two] {
        assert_eq!(watch.named().await, ("ADDED".into(), "a".into()), "another binding allows it");
    }

    plane.delete(&format!("{bindings}/one-1"), &Value::Null).await.expect(200);
    assert_refusal(one.next().await.as_ref(), 403);
    assert!(one.ends().await);

    plane.delete(&format!("{ACCOUNTS}/two"), &Value::Null).await.expect(200);
    assert_refusal(two.next().await.as_ref(), 401);
    assert!(two.ends().await);
}

/// The watches of a tenant end when the tenant is disabled, and the watches of an API key end when the key expires.
#[tokio::test]
async fn watches_end_with_keys() {
    let plane = Plane::start().await;
    let path = "/clusters/c1/api/v1/configmaps?watch=1";
    let mut own = watch(&plane, TENANT, path).await;

    let (mut short, expires_at) = Box::pin(watch_with_expiring_key(&plane, path)).await;
    assert_refusal(short.next().await.as_ref(), 401);
    assert!(plane.replica.cluster_time_ms() >= expires_at);
    assert!(short.ends().await);
    assert!(own.is_silent().await);

    plane.disable_tenant("t1", true).await;
    assert_refusal(own.next().await.as_ref(), 401);
}

/// A followed log ends when the service account of its reader is deleted, even if the container writes nothing.
#[tokio::test]
async fn followed_logs_end_with_accounts() {
    let node = Pair::new();
    let control_plane = Pair::new();
    let plane = logs::plane(Some(control_plane.credential())).await;
    announce(&plane, endpoint(&node, &control_plane).await, &node.sha256()).await;

    let rules = json!([{"verbs": ["get"], "apiGroups": [""], "resources": ["pods", "pods/log"]}]);
    plane
        .post(&format!("{RBAC}/clusterroles"), &json!({"metadata": {"name": "read"}, "rules": rules}))
        .await
        .expect(201);
    plane.post(ACCOUNTS, &json!({"metadata": {"name": "reader"}})).await.expect(201);
    let binding = json!({
        "metadata": {"name": "reader"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "read"},
        "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": "reader"}],
    });
    plane.post(&format!("{RBAC}/clusterrolebindings"), &binding).await.expect(201);

    let token_request = plane.post(&format!("{ACCOUNTS}/reader/token"), &json!({"spec": {}})).await.expect(201);
    let token = token_request["status"]["token"].as_str().expect("a token");
    let request = Request::get(format!("{PODS}/p/log?follow=true")).header("authorization", format!("Bearer {token}"));
    let response = plane.send(request.body(Body::empty()).expect("a request")).await;
    assert_eq!(response.status(), StatusCode::OK);
    let mut body = response.into_body();
    let first = body.frame().await.expect("a part").expect("no error").into_data().expect("data");
    assert!(first.starts_with(b"asked /containerLogs/default/p/main"));

    plane.delete(&format!("{ACCOUNTS}/reader"), &Value::Null).await.expect(200);
    let end = tokio::time::timeout(Duration::from_secs(20), body.frame()).await.expect("an end in time");
    assert!(end.is_none());
}
