//! Tests the service-account tokens that agents get for Pods, and the keys that sign them.

use std::ops::ControlFlow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_kube_api::RootKey;
use quilt_kube_api::access::authn::{PresentedKeys, Principal};
use quilt_kube_api::store::{PODS, SECRETS, SERVICE_ACCOUNTS, contains, records, visit};
use quilt_proto::{KeyPrefix, Op, Txn};
use quilt_raft::Decision;
use serde_json::{Value, json};

use super::{LONG, Plane};

/// An agent gets the tokens that volumes of its own Pods ask for, as soon as the service account exists. A token
/// becomes invalid when it expires or its Pod is deleted.
#[tokio::test]
async fn agents_get_the_tokens_of_their_pods() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    let node = plane.register(&id, "n", json!({})).await;
    let other = plane.register(&id, "m", json!({})).await;
    let token = |path: &str, more: Value| {
        let mut token = json!({"path": path});
        token.as_object_mut().expect("an object").extend(more.as_object().expect("an object").clone());
        json!({ "serviceAccountToken": token })
    };
    let sources =
        json!([token("token", json!({})), token("vault", json!({"audience": "vault", "expirationSeconds": 900}))]);
    let pod = json!({"metadata": {"name": "p", "namespace": "default"}, "spec": {
        "nodeName": "n", "serviceAccountName": "robot", "containers": [{"name": "main", "image": "i"}],
        "volumes": [{"name": "v", "projected": {"sources": sources}}, {"name": "w", "emptyDir": {}}]}});
    let placement = plane.make(PODS, &id, pod).await;

    let path = format!("placements/{placement}/tokens");
    let waits = plane.agent(&node, "POST", &path, json!({})).await.expect(200);
    assert_eq!(waits, json!({"tokens": [], "missing": "service account default/robot"}));

    plane.make(SERVICE_ACCOUNTS, &id, json!({"metadata": {"name": "robot", "namespace": "default"}})).await;
    let made = plane.agent(&node, "POST", &path, json!({})).await.expect(200);
    let tokens: Vec<&Value> = made["tokens"].as_array().expect("tokens").iter().collect();
    assert_eq!(tokens[0]["volume"], "v");
    assert_eq!(tokens[0]["path"], "token");
    assert_eq!(tokens[0]["ttl_secs"], 3600);
    assert_eq!(tokens[1]["path"], "vault");
    assert_eq!(tokens[1]["ttl_secs"], 900);
    assert_eq!(tokens.len(), 2);
    plane.agent(&other, "POST", &path, json!({})).await.refused(404, "NOT_FOUND");

    // The reply to a request with an idempotency key is stored, but the tokens in it are not stored in plain text.
    let headers = [("X-Quilt-Node-Token", node.token.as_str()), ("Idempotency-Key", "k")];
    let recorded = plane.send("POST", &node.path(&path), &headers, "{}").await.expect(200);
    assert_eq!(plane.send("POST", &node.path(&path), &headers, "{}").await.expect(200), recorded);
    let text = recorded["tokens"][0]["token"].as_str().expect("a token");
    let prefix = KeyPrefix::cluster(&id).expect("a prefix");
    visit(&plane.view().await, &prefix, |key, record| {
        assert!(!contains(&record.value, text.as_bytes()), "{key:?}");
        Ok(ControlFlow::Continue(()))
    })
    .expect("read");

    let user = async |token: &Value| {
        let keys = PresentedKeys::from_text(token["token"].as_str().expect("a token"), plane.replica.cluster_time_ms());
        let found = keys.authenticate(&plane.view().await, |_| true).expect("readable")?;
        let Principal::User(identity) = found.principal else { panic!("not a user: {:?}", found.principal) };
        Some((identity.user, identity.extra["authentication.kubernetes.io/pod-uid"][0] == placement))
    };
    assert_eq!(user(tokens[0]).await, Some(("system:serviceaccount:default:robot".into(), true)));
    assert_eq!(user(tokens[1]).await, None, "it is for another service");

    // The token expires both by the wall clock and by cluster time, the clock that leaders stamp on log entries.
    let keys = PresentedKeys::from_text(tokens[0]["token"].as_str().expect("a token"), plane.replica.cluster_time_ms());
    let found = keys.authenticate(&plane.view().await, |_| true).expect("readable").expect("valid");
    let view = plane.view().await;
    for (later_secs, is_valid) in [(3_500, true), (3_610, false)] {
        let by_wall_time = keys.clone().at(0, plane.replica.wall_ms() / 1000 + later_secs);
        assert_eq!(by_wall_time.authenticate(&view, |_| true).expect("read").is_some(), is_valid, "{later_secs} s");
        let later = keys.clone().at(plane.replica.cluster_time_ms() + later_secs * 1000, 0);
        assert_eq!(later.authenticate(&view, |_| true).expect("readable").is_some(), is_valid, "after {later_secs} s");
    }

    let key = PODS.key(&id, "default", "p").expect("a key");
    plane.replica.propose(Txn::new(vec![], vec![Op::delete(&key)]), LONG).await.expect("proposed");
    assert_eq!(user(tokens[0]).await, None, "its Pod is gone");
    let late = Txn::new(found.compares, vec![Op::delete(&key)]);
    let decision = plane.replica.propose(late, LONG).await.expect("decided");
    assert!(matches!(decision, Decision::Rejected { .. }), "a write that relied on the token was committed");
}

/// After the signing key was rotated, tokens of the old key are still valid. Retiring (deleting) the old key
/// invalidates its tokens, and gives service-account token Secrets new tokens.
#[tokio::test]
async fn keys_are_rotated_and_retired() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    let path = format!("/api/admin/clusters/{id}/token-keys");
    assert_eq!(plane.operator("GET", &path, Value::Null).await.expect(200), json!({"keys": []}));
    let first = plane.operator("POST", &path, json!({})).await.expect(201)["key_id"].clone();

    plane.make(SERVICE_ACCOUNTS, &id, json!({"metadata": {"name": "robot", "namespace": "default"}})).await;
    let manifest = "{apiVersion: v1, kind: Secret, metadata: {name: s, annotations: {kubernetes.io/service-account.name: \
                    robot}}, type: kubernetes.io/service-account-token}";
    plane.tenant("POST", "/api/k8s/apply", json!({"cluster_id": id, "manifest": manifest})).await.expect(202);

    let secret = async || {
        let view = plane.view().await;
        let key = SECRETS.key(&id, "default", "s").expect("a key");
        let record = view.get(&key).expect("readable").expect("a Secret");
        records::parse(&RootKey::new([7; 32]), SECRETS.kind(), &record).expect("a Secret")
    };
    let token = |secret: &Value| {
        let token = STANDARD.decode(secret["data"]["token"].as_str().expect("a token")).expect("base64");
        PresentedKeys::from_text(&String::from_utf8(token).expect("text"), plane.replica.cluster_time_ms())
    };
    let is_valid =
        async |keys: &PresentedKeys| keys.authenticate(&plane.view().await, |_| true).expect("readable").is_some();
    let before = token(&secret().await);

    let second = plane.operator("POST", &path, json!({})).await.expect(201)["key_id"].clone();
    let keys = plane.operator("GET", &path, Value::Null).await.expect(200)["keys"].clone();
    let mut signs: Vec<(&Value, &Value)> =
        keys.as_array().expect("a list").iter().map(|key| (&key["key_id"], &key["signs"])).collect();
    signs.sort_by_key(|(_, signs)| signs.as_bool());
    assert_eq!(signs, [(&first, &json!(false)), (&second, &json!(true))]);
    assert!(is_valid(&before).await);

    let first = first.as_str().expect("an id");
    plane.operator("DELETE", &format!("{path}/{first}"), Value::Null).await.expect(200);
    assert!(!is_valid(&before).await);
    assert!(is_valid(&token(&secret().await)).await);
    plane.operator("DELETE", &format!("{path}/{first}"), Value::Null).await.refused(404, "NOT_FOUND");

    // Retiring the key that currently signs first creates a new key to replace it.
    plane.operator("DELETE", &format!("{path}/{}", second.as_str().expect("an id")), Value::Null).await.expect(200);
    let keys = plane.operator("GET", &path, Value::Null).await.expect(200);
    assert_eq!(keys["keys"].as_array().map(Vec::len), Some(1));
    assert_eq!(keys["keys"][0]["signs"], true);
    assert!(is_valid(&token(&secret().await)).await);
}
