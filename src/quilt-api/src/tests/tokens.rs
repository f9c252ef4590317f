//! Tests the bearer tokens of tenants: what they give access to, and what invalidates them.

use axum::body::Body;
use http::{HeaderMap, Request};
use quilt_kube_api::access::authn::{PresentedKeys, Principal};
use quilt_kube_api::store::tenant_range;
use quilt_proto::{Op, Txn};
use quilt_raft::Decision;
use serde_json::{Value, json};

use super::{LONG, Plane};
use crate::tenancy::admin::tenants::all;

const TENANT: &str = "/api/admin/tenants/default";
const TOKENS: &str = "/api/admin/tenants/default/tokens";

async fn issue(plane: &Plane) -> String {
    let issued = plane.operator("POST", TOKENS, json!({})).await.expect(201);
    issued["token"].as_str().expect("a token").to_owned()
}

/// Returns the statuses of requests with this token on the Quilt API and on the Kubernetes API.
async fn opens(plane: &Plane, token: &str) -> (u16, u16) {
    let bearer = format!("Bearer {token}");
    let quilt = plane.send("GET", "/api/clusters/default", &[("Authorization", &bearer)], "").await;
    let request = Request::get("/clusters/default/api/v1/namespaces").header("authorization", &bearer);
    let kubernetes = plane.kubernetes().handle(request.body(Body::empty()).expect("request")).await;
    (quilt.status, kubernetes.expect("an answer").status().as_u16())
}

fn presented(token: &str, now_ms: u64) -> PresentedKeys {
    let mut headers = HeaderMap::new();
    headers.insert("authorization", format!("Bearer {token}").parse().expect("a header"));
    PresentedKeys::for_tenant(&headers, now_ms)
}

/// On every replica, a token gives access to the same as the tenant's API key, and to nothing else. Revoking the tokens
/// of a tenant invalidates them at once, but neither its API keys nor later tokens.
#[tokio::test]
async fn a_token_opens_the_clusters_of_its_tenant() {
    let plane = Plane::start().await;
    let other = plane.other();

    // Both replicas try to create the first signing key, and the loser uses the winner's key.
    let (one, two) = tokio::join!(issue(&plane), issue(&other));
    assert_eq!(all::<Value>(&plane.view().await, "signingkeys").expect("read").len(), 1);
    for token in [&one, &two] {
        assert_eq!(opens(&plane, token).await, (200, 200));
        assert_eq!(opens(&other, token).await, (200, 200));
    }

    let bearer = format!("Bearer {one}");
    plane.send("GET", "/api/admin/tenants", &[("Authorization", &bearer)], "").await.refused(401, "UNAUTHORIZED");
    plane.send("GET", "/api/clusters", &[("X-Api-Key", &one)], "").await.refused(401, "UNAUTHORIZED");

    let acme = plane.operator("POST", "/api/admin/tenants", json!({"name": "acme"})).await.expect(201);
    let path = format!("/api/admin/tenants/{}/tokens", acme["tenant_id"].as_str().expect("id"));
    let foreign = plane.operator("POST", &path, json!({"ttl_secs": 60})).await.expect(201);
    assert_eq!(opens(&plane, foreign["token"].as_str().expect("a token")).await, (404, 404));

    plane.operator("PATCH", TENANT, json!({"disabled": true})).await.expect(200);
    assert_eq!(opens(&other, &one).await, (401, 401));
    plane.operator("PATCH", TENANT, json!({"disabled": false})).await.expect(200);
    assert_eq!(opens(&other, &one).await, (200, 200));

    plane.operator("DELETE", TOKENS, Value::Null).await.expect(200);
    assert_eq!(opens(&plane, &one).await, (401, 401));
    assert_eq!(opens(&other, &two).await, (401, 401));
    assert_eq!(opens(&other, &plane.key).await, (200, 200), "keys stay valid");
    assert_eq!(opens(&other, &issue(&plane).await).await, (200, 200));

    plane.operator("POST", "/api/admin/tenants/none/tokens", json!({})).await.refused(404, "NOT_FOUND");
    plane.operator("DELETE", "/api/admin/tenants/none/tokens", Value::Null).await.refused(404, "NOT_FOUND");
}

/// A token expires in cluster time (the clock that leaders stamp on log entries), even if wall time stands still. The
/// response gives the expiry in wall time.
#[tokio::test]
async fn a_token_expires() {
    let plane = Plane::start().await;
    let now = plane.replica.cluster_time_ms();
    let wall_before = plane.replica.wall_ms() / 1000;
    let issued = plane.operator("POST", TOKENS, json!({"ttl_secs": 60})).await.expect(201);
    let wall_after = plane.replica.wall_ms() / 1000;

    let expires_at = issued["expires_at"].as_u64().expect("a time");
    assert!((wall_before + 60..=wall_after + 60).contains(&expires_at), "{wall_before}: {issued}");

    let token = issued["token"].as_str().expect("a token");
    let view = plane.view().await;
    let is_valid = |now_ms: u64| {
        let found = presented(token, now_ms).authenticate(&view, |_| true).expect("read");
        found.is_some_and(|found| matches!(found.principal, Principal::Tenant { id, .. } if id == "default"))
    };
    assert!(is_valid(now));
    assert!(is_valid(now + 59_000));
    assert!(!is_valid(now + 60_000 + 30_000));
    assert!(!is_valid(u64::MAX));

    for (ttl, status, code) in [
        (json!(59), 400, "VALIDATION_FAILED"),
        (json!(86_401), 400, "VALIDATION_FAILED"),
        (json!("1h"), 422, "UNPROCESSABLE_ENTITY"),
    ] {
        plane.operator("POST", TOKENS, json!({"ttl_secs": ttl})).await.refused(status, code);
    }
}

/// A write that was authorized by a token cannot commit after the tenant was disabled, its tokens were revoked, or the
/// key that has signed the token was deleted.
#[tokio::test]
async fn a_write_does_not_outlive_its_token() {
    let plane = Plane::start().await;
    let token = issue(&plane).await;
    let keys = presented(&token, plane.replica.cluster_time_ms());
    let signing_key = all::<Value>(&plane.view().await, "signingkeys").expect("read").remove(0).0;
    let written = tenant_range("test", "", "x").expect("a key");

    for end in ["disabled", "key deleted", "revoked"] {
        let keys = if end == "revoked" { presented(&issue(&plane).await, 0) } else { keys.clone() };
        let authorized = keys.authenticate(&plane.view().await, |_| true).expect("read").expect("valid");
        let commits = async || {
            let txn = Txn::new(authorized.compares.clone(), vec![Op::put(&written, "{}")]);
            matches!(plane.replica.propose(txn, LONG).await.expect("proposed"), Decision::Applied { .. })
        };
        assert!(commits().await, "valid until {end}");

        match end {
            "disabled" => {
                plane.operator("PATCH", TENANT, json!({"disabled": true})).await.expect(200);
            }
            "revoked" => {
                plane.operator("DELETE", TOKENS, Value::Null).await.expect(200);
            }
            _ => {
                let key_and_use = all::<Value>(&plane.view().await, "issuers").expect("read").remove(0).0;
                let delete = vec![Op::delete(&signing_key), Op::delete(&key_and_use)];
                plane.replica.propose(Txn::new(vec![], delete), LONG).await.expect("proposed");
            }
        }

        assert!(!commits().await, "{end}");
        assert!(keys.authenticate(&plane.view().await, |_| true).expect("read").is_none(), "{end}");
        plane.operator("PATCH", TENANT, json!({"disabled": false})).await.expect(200);
    }
}

/// A request that is repeated with the same `Idempotency-Key` gets the same token, although the token is not stored in
/// plain text.
#[tokio::test]
async fn a_repeated_request_gets_the_same_token() {
    let plane = Plane::start().await;
    issue(&plane).await;
    let headers = [("X-Quilt-Admin-Key", plane.admin.as_str()), ("Idempotency-Key", "t-1")];

    let (one, two) =
        tokio::join!(plane.send("POST", TOKENS, &headers, "{}"), plane.send("POST", TOKENS, &headers, "{}"));
    let one = one.expect(201);
    let two = two.expect(201);
    assert_eq!(one, two);

    let stored = all::<Value>(&plane.view().await, "idempotency").expect("read");
    let token = one["token"].as_str().expect("a token");
    assert!(!stored.is_empty());
    assert!(stored.iter().all(|(_, record, _)| !record.to_string().contains(token)));
}
