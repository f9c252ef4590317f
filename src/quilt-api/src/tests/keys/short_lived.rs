//! Tests the API keys and *join tokens* (with which nodes register) that a short-lived credential has created. Such a
//! credential is a JWT of the tenant (a *tenant token*), or an API key with an expiry.

use quilt_kube_api::access::authn::PresentedKeys;
use serde_json::{Value, json};

use crate::tests::{Answer, Plane, registration};

const TOKENS: &str = "/api/admin/tenants/default/tokens";
const JOIN_TOKENS: &str = "/api/clusters/default/join-tokens";

async fn send(plane: &Plane, credential: &str, method: &str, path: &str, body: &str) -> Answer {
    plane.send(method, path, &[("Authorization", &format!("Bearer {credential}"))], body.to_owned()).await
}

fn text<'a>(answer: &'a Value, field: &str) -> &'a str {
    answer[field].as_str().expect("a text")
}

/// A short-lived credential creates a key, that key creates another, and the second key creates a join token. All three
/// expire with the first credential, and are revoked with it.
#[tokio::test]
async fn what_a_short_lived_credential_creates_ends_with_it() {
    let plane = Plane::start().await;
    let token = plane.operator("POST", TOKENS, json!({"ttl_secs": 600})).await.expect(201);
    let key = plane.tenant("POST", "/api/keys", json!({"ttl_secs": 600})).await.expect(201);
    let of_key = format!("/api/admin/tenants/default/keys/{}", text(&key, "key_id"));

    for (first, field, revocation) in [(&token, "token", TOKENS), (&key, "api_key", of_key.as_str())] {
        let child = send(&plane, text(first, field), "POST", "/api/keys", "{}").await.expect(201);
        let longer = r#"{"role": "admin", "ttl_secs": 86400}"#;
        let grandchild = send(&plane, text(&child, "api_key"), "POST", "/api/keys", longer).await.expect(201);
        let shorter = send(&plane, text(&child, "api_key"), "POST", "/api/keys", r#"{"ttl_secs": 60}"#).await;
        let join =
            send(&plane, text(&grandchild, "api_key"), "POST", JOIN_TOKENS, r#"{"ttl_secs": 86400, "max_uses": 2}"#);
        let join = join.await.expect(201);

        let end = |made: &Value| made["expires_at"].as_u64().expect("a time");
        assert_eq!(end(&child), end(first));
        assert_eq!(end(&grandchild), end(first));
        assert!(end(&shorter.expect(201)) < end(first), "{join}");
        assert!(end(&join) < end(first) + 60, "{join}");

        let later = PresentedKeys::from_text(text(&child, "api_key"), plane.replica.cluster_time_ms() + 600_000);
        assert!(later.authenticate(&plane.view().await, |_| true).expect("read").is_none());
        plane.try_register("default", text(&join, "join_token"), registration(field)).await.expect(201);

        plane.operator("DELETE", revocation, Value::Null).await.expect(200);
        for made in [&child, &grandchild] {
            send(&plane, text(made, "api_key"), "GET", "/api/clusters", "").await.refused(401, "UNAUTHORIZED");
            let listed = plane.tenant("GET", "/api/keys", Value::Null).await.expect(200);
            assert!(!listed.to_string().contains(text(made, "key_id")), "{listed}");
        }
        plane
            .try_register("default", text(&join, "join_token"), registration("late"))
            .await
            .refused(401, "UNAUTHORIZED");
    }
}

/// A key that does not expire creates keys that outlive it, so that a user can create a new key with the old one and
/// then revoke the old one. A tenant token cannot get those keys by repeating the request with the same idempotency
/// key. A chain of short-lived keys, each created by the one before, has a maximum length.
#[tokio::test]
async fn only_a_lasting_key_creates_lasting_keys() {
    let plane = Plane::start().await;
    let old = plane.tenant("POST", "/api/keys", json!({})).await.expect(201);
    let token = plane.operator("POST", TOKENS, json!({})).await.expect(201);

    let mut made = Vec::new();
    for credential in [text(&old, "api_key"), text(&token, "token")] {
        let bearer = format!("Bearer {credential}");
        let headers = [("Authorization", bearer.as_str()), ("Idempotency-Key", "same")];
        made.push(plane.send("POST", "/api/keys", &headers, "{}").await.expect(201));
    }
    assert_eq!(made[0]["expires_at"], Value::Null);
    assert_eq!(made[1]["expires_at"], token["expires_at"]);

    plane.tenant("DELETE", &format!("/api/keys/{}", text(&old, "key_id")), Value::Null).await.expect(200);
    send(&plane, text(&made[0], "api_key"), "GET", "/api/clusters", "").await.expect(200);

    let mut last = made.remove(1);
    for _ in 1..8 {
        last = send(&plane, text(&last, "api_key"), "POST", "/api/keys", "{}").await.expect(201);
    }
    send(&plane, text(&last, "api_key"), "POST", "/api/keys", "{}").await.refused(403, "FORBIDDEN");
}
