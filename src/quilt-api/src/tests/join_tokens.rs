//! Tests *join tokens*, the credentials with which nodes register. They can be listed and revoked, their number is
//! limited, and they become invalid when the API key that has created them is revoked.

use quilt_kube_api::access::authn::secret::Digest;
use quilt_kube_api::access::authn::token::internal;
use quilt_kube_api::store::put_expiring_record;
use quilt_proto::{ReplicaId, Txn};
use quilt_raft::{Options, Parts, Replica};
use serde_json::{Value, json};

use super::{LONG, Plane, registration};

const TOKENS: &str = "/api/clusters/default/join-tokens";

fn text(value: &Value) -> &str {
    value.as_str().expect("text")
}

async fn list(plane: &Plane) -> Value {
    plane.tenant("GET", TOKENS, Value::Null).await.expect(200)["join_tokens"].take()
}

async fn join(plane: &Plane, token: &Value, name: &str) -> u16 {
    plane.try_register("default", text(&token["join_token"]), registration(name)).await.status
}

/// Creates an API key, and with it a join token for three nodes. Returns the token and the id of the key.
async fn create_with_new_key(plane: &Plane) -> (Value, String) {
    let key = plane.tenant("POST", "/api/keys", json!({"role": "admin"})).await.expect(201);
    let token = plane.send("POST", TOKENS, &[("X-Api-Key", text(&key["api_key"]))], r#"{"max_uses": 3}"#).await;
    (token.expect(201), text(&key["key_id"]).to_owned())
}

/// Stores `count` tokens, `qj_0` and so on, in the format of quiltd 0.4.0. They are valid for ten minutes.
async fn store_earlier_tokens(plane: &Plane, count: usize) {
    let put = |number: usize| {
        let key =
            internal("default", "jointokens", Digest::from_plain(&format!("qj_{number}")).as_str()).expect("a key");
        let record = json!({
            "token_id": number.to_string(), "max_uses": 2, "uses_left": 2,
            "expires_at_ms": plane.replica.cluster_time_ms() + 600_000, "created_at": plane.replica.wall_ms() / 1000,
        });
        put_expiring_record(&key, &record, 600_000)
    };
    plane.replica.propose(Txn::new(vec![], (0..count).map(put).collect()), LONG).await.expect("stored");
}

#[tokio::test]
async fn a_token_is_listed_until_it_is_revoked() {
    let plane = Plane::start().await;
    let (token, key_id) = create_with_new_key(&plane).await;
    assert_eq!(join(&plane, &token, "a").await, 201);

    let expires_at = token["expires_at"].as_u64().expect("a time");
    let expected = json!({
        "token_id": token["token_id"], "max_uses": 3, "uses_left": 2, "created_at": expires_at - 600,
        "expires_at": expires_at, "key_id": key_id,
    });
    assert_eq!(list(&plane).await, json!([expected]));

    let path = format!("{TOKENS}/{}", text(&token["token_id"]));
    plane.tenant("DELETE", &path, Value::Null).await.expect(200);
    assert_eq!(join(&plane, &token, "b").await, 401);
    assert_eq!(list(&plane).await, json!([]));
    plane.tenant("DELETE", &path, Value::Null).await.refused(404, "NOT_FOUND");
}

#[tokio::test]
async fn a_token_of_an_earlier_release_is_listed_and_revoked() {
    let plane = Plane::start().await;
    store_earlier_tokens(&plane, 1).await;
    let token = json!({"join_token": "qj_0"});
    assert_eq!(join(&plane, &token, "a").await, 201);

    let listed = list(&plane).await;
    assert!(listed[0]["expires_at"].as_u64() > listed[0]["created_at"].as_u64(), "{listed}");
    plane.tenant("DELETE", &format!("{TOKENS}/0"), Value::Null).await.expect(200);
    assert_eq!(join(&plane, &token, "b").await, 401);
}

#[tokio::test]
async fn a_token_ends_with_its_key_from_level_4_on() {
    for (feature_level, status) in [(3, 201), (4, 401)] {
        let options = Options { feature_level, ..Options::new(ReplicaId(1), "memory") };
        let replica = Replica::open(options, Parts::memory(), None).await.expect("opens");
        replica.admin().initialize([(ReplicaId(1), String::new())].into()).await.expect("it has no data");
        let plane = Plane::start_on(replica).await;
        let (token, key_id) = create_with_new_key(&plane).await;

        plane.tenant("DELETE", &format!("/api/keys/{key_id}"), Value::Null).await.expect(200);
        assert_eq!(join(&plane, &token, "a").await, status, "level {feature_level}");
        assert_eq!(list(&plane).await[0].is_object(), status == 201, "level {feature_level}");
    }
}

#[tokio::test]
async fn no_node_joins_while_the_tenant_is_disabled() {
    let plane = Plane::start().await;
    let (token, _) = create_with_new_key(&plane).await;
    for (disabled, status) in [(true, 401), (false, 201)] {
        plane.operator("PATCH", "/api/admin/tenants/default", json!({"disabled": disabled})).await.expect(200);
        assert_eq!(join(&plane, &token, "a").await, status);
    }
}

#[tokio::test]
async fn only_valid_tokens_fill_a_cluster() {
    let plane = Plane::start().await;
    store_earlier_tokens(&plane, 999).await;
    let (_, key_id) = create_with_new_key(&plane).await;
    plane.tenant("POST", TOKENS, json!({})).await.refused(422, "UNPROCESSABLE_ENTITY");

    plane.tenant("DELETE", &format!("/api/keys/{key_id}"), Value::Null).await.expect(200);
    plane.tenant("POST", TOKENS, json!({})).await.expect(201);
}
