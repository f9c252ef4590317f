//! Tests `Idempotency-Key`: a repeated POST request takes effect once, and always gets the same reply.

use std::ops::ControlFlow;

use quilt_kube_api::store::visit;
use quilt_proto::{KeyPrefix, Op, Txn};
use serde_json::{Value, json};

use super::{Answer, Joined, LONG, Plane, registration};

/// A POST request that can be repeated.
struct Post {
    path: String,
    credential: (&'static str, String),
    body: Value,
}

impl Post {
    fn new(path: impl Into<String>, credential: (&'static str, &str), body: Value) -> Self {
        Self { path: path.into(), credential: (credential.0, credential.1.into()), body }
    }

    async fn send(&self, plane: &Plane, key: &str) -> Answer {
        let headers = [(self.credential.0, self.credential.1.as_str()), ("Idempotency-Key", key)];
        plane.send("POST", &self.path, &headers, self.body.to_string()).await
    }
}

fn is_replayed(answer: &Answer) -> bool {
    answer.headers.get("idempotency-replayed").is_some_and(|value| value == "true")
}

/// Whether two responses are equal, except for the request id.
fn is_same_reply(one: &Answer, two: &Answer) -> bool {
    let plain = |answer: &Answer| {
        let mut body = answer.body.clone();
        if let Some(body) = body.as_object_mut() {
            body.remove("request_id");
        }
        (answer.status, body)
    };
    plain(one) == plain(two)
}

fn joined(body: &Value) -> Joined {
    Joined {
        cluster: body["node"]["cluster_id"].as_str().expect("cluster").into(),
        id: body["node"]["id"].as_str().expect("id").into(),
        token: body["node_token"].as_str().expect("token").into(),
        answer: body.clone(),
    }
}

/// On every route, a repeated POST changes nothing and gets the same reply, including secrets. That holds even if the
/// first request used up its own credential, as the registration of a node does. A repetition with another body is
/// refused.
#[tokio::test]
async fn every_post_can_be_repeated() {
    let plane = Plane::start().await;
    let own = ("X-Api-Key", plane.key.as_str());
    let operator = ("X-Quilt-Admin-Key", plane.admin.as_str());
    let send_twice = async |post: Post, key: &str| {
        let first = post.send(&plane, key).await;
        assert!((200..300).contains(&first.status), "{}: {}", post.path, first.body);
        assert!(!is_replayed(&first), "{}: {}", post.path, first.body);

        let before = plane.view().await.revision();
        let again = post.send(&plane, key).await;
        assert!(is_same_reply(&first, &again), "{}: {} and {}", post.path, first.body, again.body);
        assert!(is_replayed(&again), "{}: {} and {}", post.path, first.body, again.body);

        let other = Post { body: json!({"name": "other", "state": "failed"}), ..post };
        let reused = other.send(&plane, key).await;
        reused.refused(409, "IDEMPOTENCY_KEY_REUSED");
        assert_eq!(plane.view().await.revision(), before, "{}: the repetition wrote something", other.path);
        first.body
    };

    let made = send_twice(Post::new("/api/clusters", own, json!({"name": "c", "pod_cidr": "10.0.0.0/16"})), "k").await;
    let id = made["id"].as_str().expect("id");
    let path = format!("/api/clusters/{id}");

    let tenant = send_twice(Post::new("/api/admin/tenants", operator, json!({"name": "acme"})), "k").await;
    let keys = format!("/api/admin/tenants/{}/keys", tenant["tenant_id"].as_str().expect("id"));
    send_twice(Post::new(keys, operator, json!({})), "k").await;
    send_twice(Post::new("/api/admin/tenants/default/tokens", operator, json!({})), "k").await;

    send_twice(Post::new(format!("{path}/reconcile"), own, json!({})), "k").await;
    let token = send_twice(Post::new(format!("{path}/join-tokens"), own, json!({"max_uses": 1})), "k").await;
    let join = token["join_token"].as_str().expect("token");

    let agents = format!("/api/agent/clusters/{id}/nodes");
    let join = ("X-Quilt-Join-Token", join);
    let joined = send_twice(Post::new(format!("{agents}/register"), join, registration("n")), "k").await;
    let node = self::joined(&joined);
    let by_node = ("X-Quilt-Node-Token", node.token.as_str());
    send_twice(Post::new(node.path("heartbeat"), by_node, json!({"state": "ready"})), "k").await;
    send_twice(Post::new(node.path("heartbeat"), by_node, json!({"state": "ready"})), "unchanged").await;

    let spec = json!({"name": "w", "replicas": 1, "command": ["x"]});
    let request = send_twice(Post::new(format!("{path}/workloads"), own, spec), "k");
    let made = plane.place_during(id, Some(&node), request).await;
    assert_eq!(made["status"]["assigned"], 1, "the final reply is recorded, not the provisional one");
    let rebalance = format!("{path}/workloads/{}/rebalance", made["id"].as_str().expect("id"));
    send_twice(Post::new(rebalance, own, json!({})), "k").await;

    let list = plane.agent(&node, "GET", "placements", Value::Null).await.expect(200);
    let placement = list["assignments"][0]["placement"]["id"].as_str().expect("id");
    let report = node.path(&format!("placements/{placement}/report"));
    send_twice(Post::new(report, by_node, json!({"state": "running"})), "k").await;

    let drain = format!("{path}/nodes/{}/drain", node.id);
    send_twice(Post::new(drain, own, json!({})), "k").await;
    send_twice(Post::new(format!("{path}/nodes/{}/uncordon", node.id), own, json!({})), "k").await;
    send_twice(Post::new(node.path("deregister"), by_node, json!({})), "k").await;
    plane.agent(&node, "POST", "deregister", Value::Null).await.refused(401, "UNAUTHORIZED");

    // The token of the deregistered node is not valid for a new request, and the state contains no secret in plain
    // text.
    let other = Post::new(node.path("heartbeat"), by_node, json!({"state": "ready"}));
    other.send(&plane, "new").await.refused(401, "UNAUTHORIZED");

    let secrets =
        [&token["join_token"], &joined["node_token"], &tenant["api_key"]].map(|secret| secret.as_str().expect("text"));
    let mut records = 0;
    for range in ["", id] {
        let prefix = KeyPrefix::cluster(range).expect("prefix");
        visit(&plane.view().await, &prefix, |key, record| {
            records += usize::from(key.parts().resource == "idempotency");
            let text = String::from_utf8_lossy(&record.value).into_owned();
            assert!(!secrets.iter().any(|secret| text.contains(secret)), "{key:?}");
            Ok(ControlFlow::Continue(()))
        })
        .expect("read");
    }
    assert_eq!(records, 15, "one for each request");
}

/// An error that depends on the stored state is replayed even if that state has changed. A request that was refused as
/// invalid or unauthorized is checked again when it is repeated.
#[tokio::test]
async fn errors_are_repeated() {
    let plane = Plane::start().await;
    let own = ("X-Api-Key", plane.key.as_str());
    let id = plane.cluster("taken", "10.0.0.0/16", 24).await;

    let make = Post::new("/api/clusters", own, json!({"name": "taken", "pod_cidr": "10.0.0.0/16"}));
    let first = make.send(&plane, "k").await;
    first.refused(409, "NAME_TAKEN");

    let tokens = Post::new(format!("/api/clusters/{id}/join-tokens"), own, json!({}));
    let node = plane.register(&id, "n", json!({})).await;
    let report = Post::new(
        node.path("placements/none/report"),
        ("X-Quilt-Node-Token", &node.token),
        json!({"state": "running"}),
    );
    let missing = report.send(&plane, "k").await;
    missing.refused(404, "NOT_FOUND");
    let again = report.send(&plane, "k").await;
    assert!(is_same_reply(&missing, &again));
    assert!(is_replayed(&again));
    assert_eq!(again.headers["x-request-id"].to_str().ok(), again.body["request_id"].as_str(), "the new request id");

    plane.tenant("DELETE", &format!("/api/clusters/{id}"), Value::Null).await.expect(200);
    let again = make.send(&plane, "k").await;
    assert!(is_same_reply(&first, &again), "the name is free now, but the reply stays the same: {}", again.body);
    assert!(is_replayed(&again), "the name is free now, but the reply stays the same: {}", again.body);

    let gone = tokens.send(&plane, "k").await;
    gone.refused(404, "NOT_FOUND");
    assert!(is_replayed(&tokens.send(&plane, "k").await));
    make.send(&plane, "new").await.expect(201);

    // An error that is caused by an invalid body is not recorded, so the idempotency key stays free.
    let bad = Post::new("/api/clusters", own, json!({"name": "x", "pod_cidr": "nowhere"}));
    bad.send(&plane, "bad").await.refused(400, "VALIDATION_FAILED");
    let missing = Post::new("/api/clusters", own, json!({"name": "x"}));
    missing.send(&plane, "bad").await.refused(422, "UNPROCESSABLE_ENTITY");
    let good = Post::new("/api/clusters", own, json!({"name": "x", "pod_cidr": "10.0.0.0/16"}));
    good.send(&plane, "bad").await.expect(201);

    let stranger = Post::new("/api/clusters", ("X-Api-Key", "qk_no"), good.body.clone());
    stranger.send(&plane, "bad").await.refused(401, "UNAUTHORIZED");

    for key in ["a b", "", &"x".repeat(256)] {
        let answer = good.send(&plane, key).await;
        answer.refused(400, "BAD_REQUEST");
        assert_eq!(answer.body["details"]["field"], "Idempotency-Key");
        stranger.send(&plane, key).await.refused(401, "UNAUTHORIZED");
    }
}

/// Idempotency keys of different tenants are independent, and all API keys of a tenant share them. The reply to a
/// refused request for another tenant's cluster is not recorded in that cluster.
#[tokio::test]
async fn keys_belong_to_principals() {
    let plane = Plane::start().await;
    let tenant = plane.operator("POST", "/api/admin/tenants", json!({"name": "acme"})).await.expect(201);
    let keys = format!("/api/admin/tenants/{}/keys", tenant["tenant_id"].as_str().expect("id"));
    let second = plane.operator("POST", &keys, json!({})).await.expect(201);
    let [acme, second] = [&tenant["api_key"], &second["api_key"]].map(|key| key.as_str().expect("key"));
    let body = json!({"name": "one", "pod_cidr": "10.0.0.0/16"});
    let post = |key: &str| Post::new("/api/clusters", ("X-Api-Key", key), body.clone());

    let first = post(acme).send(&plane, "k").await;
    let by_second = post(second).send(&plane, "k").await;
    assert_eq!(first.status, 201);
    assert!(is_same_reply(&first, &by_second));
    assert!(is_replayed(&by_second));

    let of_other = post(&plane.key).send(&plane, "k").await;
    assert_eq!(of_other.status, 201);
    assert!(!is_replayed(&of_other));
    assert!(!is_same_reply(&first, &of_other));

    let own = of_other.body["id"].as_str().expect("id");
    let foreign = Post::new(format!("/api/clusters/{own}/join-tokens"), ("X-Api-Key", acme), json!({}));
    foreign.send(&plane, "k").await.refused(404, "NOT_FOUND");
    assert!(is_replayed(&foreign.send(&plane, "k").await));

    let prefix = KeyPrefix::cluster(own).expect("prefix");
    let mut left = 0;
    visit(&plane.view().await, &prefix, |key, _| {
        left += usize::from(key.parts().resource == "idempotency");
        Ok(ControlFlow::Continue(()))
    })
    .expect("read");
    assert_eq!(left, 0);
}

/// A reply is recorded for a day of cluster time, the clock that leaders stamp on log entries. After that the same key
/// makes a new request.
#[tokio::test]
async fn a_key_can_be_used_again_after_a_day() {
    const DAY_MS: u64 = 24 * 3600 * 1000;
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.0.0.0/16", 24).await;
    let post = Post::new(format!("/api/clusters/{id}/join-tokens"), ("X-Api-Key", &plane.key), json!({}));

    let before = plane.replica.cluster_time_ms();
    let first = post.send(&plane, "k").await;
    let after = plane.replica.cluster_time_ms();

    let mut records = Vec::new();
    visit(&plane.view().await, &KeyPrefix::cluster(&id).expect("prefix"), |key, record| {
        if key.parts().resource == "idempotency" {
            records.push((key.clone(), record.expires_at_ms));
        }
        Ok(ControlFlow::Continue(()))
    })
    .expect("read");
    let [(record, expires_at_ms)] = records.as_slice() else { panic!("{} records", records.len()) };
    assert!((before + DAY_MS..=after + DAY_MS).contains(expires_at_ms), "{before} to {after}: {expires_at_ms}");

    // Delete the record, as the leader does when it expires.
    plane.replica.propose(Txn::new(vec![], vec![Op::delete(record)]), LONG).await.expect("proposed");
    let again = post.send(&plane, "k").await;
    assert!(!is_replayed(&again), "{}", again.body);
    assert!(!is_same_reply(&first, &again), "{}", again.body);
    assert_eq!(first.status, 201);
    assert_eq!(again.status, 201);
}

/// Only one of several concurrent repetitions takes effect, and all get the same reply.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_repetitions_get_one_reply() {
    let plane = Plane::start().await;
    let own = ("X-Api-Key", plane.key.as_str());
    let id = plane.cluster("c", "10.0.0.0/16", 24).await;
    let join = plane.join_token(&id, 1).await;
    let posts = [
        Post::new("/api/clusters", own, json!({"name": "twins", "pod_cidr": "10.0.0.0/16"})),
        Post::new(format!("/api/clusters/{id}/join-tokens"), own, json!({})),
        Post::new(format!("/api/clusters/{id}/workloads"), own, json!({"name": "w", "replicas": 1, "command": ["x"]})),
        Post::new(format!("/api/agent/clusters/{id}/nodes/register"), ("X-Quilt-Join-Token", &join), registration("n")),
    ];

    for post in &posts {
        let answers = futures::future::join_all((0..8).map(|_| post.send(&plane, "k"))).await;
        assert_eq!(answers[0].status, 201, "{}: {}", post.path, answers[0].body);
        assert!(answers.iter().all(|answer| is_same_reply(answer, &answers[0])), "{}: {answers:#?}", post.path);
        assert_eq!(answers.iter().filter(|answer| !is_replayed(answer)).count(), 1, "{}", post.path);
    }

    let list = plane.tenant("GET", &format!("/api/clusters/{id}/workloads"), Value::Null).await.expect(200);
    assert_eq!(list["workloads"].as_array().map(Vec::len), Some(1));
    let list = plane.tenant("GET", &format!("/api/clusters/{id}/nodes"), Value::Null).await.expect(200);
    assert_eq!(list["nodes"].as_array().map(Vec::len), Some(1));
}
