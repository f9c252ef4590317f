//! Tests that a credential ends at the expiry that its creator was shown, in wall-clock time. That holds even if
//! *cluster time* (the clock of the replicated state) has stood still, as it does in a backup and while all replicas
//! are stopped.

use quilt_kube_api::access::authn::token::internal;
use quilt_kube_api::access::authn::{Digest, PresentedKeys};
use quilt_kube_api::store::{put_record, tenant_range};
use quilt_proto::{Key, Op, Txn};
use serde_json::{Value, json};

use crate::tests::{LONG, Plane, registration};

const JOIN_TOKENS: &str = "/api/clusters/default/join-tokens";

fn text(value: &Value) -> &str {
    value.as_str().expect("a text")
}

async fn write(plane: &Plane, op: Op) {
    plane.replica.propose(Txn::new(vec![], vec![op]), LONG).await.expect("written");
}

async fn set_field(plane: &Plane, key: &Key, field: &str, value: Value) {
    let stored = plane.view().await.get(key).expect("readable").expect("stored");
    let mut record: Value = serde_json::from_slice(&stored.value).expect("JSON");
    record[field] = value;
    write(plane, put_record(key, &record)).await;
}

/// Creates an API key that is valid for a day of cluster time. Returns its secret, and the store key under which it is
/// recorded.
async fn create_key(plane: &Plane) -> (String, Key) {
    let created = plane.tenant("POST", "/api/keys", json!({"ttl_secs": 86_400})).await.expect(201);
    let secret = text(&created["api_key"]);
    (secret.to_owned(), tenant_range("credentials", "", Digest::from_plain(secret).as_str()).expect("a key"))
}

#[tokio::test]
async fn keys_and_tenant_tokens_end_after_their_printed_second() {
    let plane = Plane::start().await;
    let token = plane.operator("POST", "/api/admin/tenants/default/tokens", json!({"ttl_secs": 600})).await.expect(201);
    let key = plane.tenant("POST", "/api/keys", json!({"ttl_secs": 600})).await.expect(201);

    let view = plane.view().await;
    for (created, field) in [(token, "token"), (key, "api_key")] {
        let expires_at = created["expires_at"].as_u64().expect("a time");
        let is_valid = [expires_at, expires_at + 1].map(|now_secs| {
            let presented = PresentedKeys::from_text(text(&created[field]), 0).at(0, now_secs);
            presented.authenticate(&view, |_| true).expect("readable").is_some()
        });
        assert_eq!(is_valid, [true, false], "{field}");
    }
}

#[tokio::test]
async fn wall_time_refuses_a_key_but_does_not_delete_it() {
    let plane = Plane::start().await;
    let (secret, record) = create_key(&plane).await;
    set_field(&plane, &record, "expires_at", json!(1)).await;
    plane.send("GET", "/api/clusters", &[("X-Api-Key", &secret)], "").await.refused(401, "UNAUTHORIZED");

    // Creating a key deletes only the keys that have expired in cluster time, so the first key stays.
    create_key(&plane).await;
    assert!(plane.view().await.get(&record).expect("readable").is_some());
}

#[tokio::test]
async fn nothing_outlives_the_printed_expiry_of_its_creator() {
    let plane = Plane::start().await;
    let (secret, record) = create_key(&plane).await;
    let expires_at = plane.replica.wall_ms() / 1000 + 600;
    set_field(&plane, &record, "expires_at", json!(expires_at)).await;

    for path in ["/api/keys", JOIN_TOKENS] {
        let created = plane.send("POST", path, &[("X-Api-Key", &secret)], r#"{"ttl_secs": 3600}"#).await.expect(201);
        assert!(created["expires_at"].as_u64().expect("a time") <= expires_at, "{created}");
    }
}

/// The second round simulates a join token that an earlier release has stored. Its record has no `expires_at`, so the
/// expiry is derived from `created_at`.
#[tokio::test]
async fn join_tokens_end_at_their_printed_expiry() {
    let plane = Plane::start().await;
    for field in ["expires_at", "created_at"] {
        let created = plane.tenant("POST", JOIN_TOKENS, json!({})).await.expect(201);
        let token = text(&created["join_token"]);
        let key = internal("default", "jointokens", Digest::from_plain(token).as_str()).expect("a key");
        let stored = plane.view().await.get(&key).expect("readable").expect("stored");
        assert_eq!(serde_json::from_slice::<Value>(&stored.value).expect("JSON")["expires_at"], created["expires_at"]);

        set_field(&plane, &key, "expires_at", Value::Null).await;
        set_field(&plane, &key, field, json!(1)).await;
        plane.try_register("default", token, registration("n")).await.refused(401, "UNAUTHORIZED");
    }
}
