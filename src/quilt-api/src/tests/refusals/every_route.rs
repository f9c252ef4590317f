//! Tests errors that do not depend on what a route does: another tenant's cluster, malformed options, unknown ids, and
//! no leader.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quilt_kube_api::access::authn::secret::{Secret, SecretKind};
use quilt_kube_api::{Api, ApiOptions, RootKey};
use quilt_proto::ReplicaId;
use quilt_raft::{Options, Parts, Replica};
use serde_json::Value;

use super::{Plane, Who, World, routes};
use crate::server::Quilt;

/// The error for a cluster of another tenant is the same as for one that does not exist.
#[tokio::test]
async fn foreign_clusters_do_not_exist() {
    let world = World::start().await;
    let cluster = world.node.cluster.as_str();
    let headers = [("X-Api-Key", world.other_tenant.1.as_str()), ("X-Request-Id", "same")];

    for case in world.cases.iter().filter(|case| case.who == Who::Tenant) {
        let body = case.good.to_string();
        if !case.path.contains(cluster) && !body.contains(cluster) {
            continue;
        }

        let foreign = world.send(case, &headers, body.clone()).await;
        foreign.refused(404, "NOT_FOUND");

        let [path, body] = [&case.path, &body].map(|text| text.replace(cluster, "nowhere"));
        let unknown = world.plane.send(case.method, &path, &headers, body).await;
        assert_eq!(foreign.body, unknown.body, "{} {path}", case.method);
    }
}

/// Every route refuses an unknown value of the query parameter `consistency`, and every POST a malformed idempotency
/// key.
#[tokio::test]
async fn malformed_options_are_refused() {
    let world = World::start().await;
    let before = world.plane.view().await.revision();

    for case in &world.cases {
        let what = format!("{} {}", case.method, case.path);
        let own = world.credential(case.who);
        let body = case.good.to_string();

        let separator = if case.path.contains('?') { '&' } else { '?' };
        let path = format!("{}{separator}consistency=none", case.path);
        let refused = world.plane.send(case.method, &path, &[own], body.clone()).await;
        refused.refused(400, "VALIDATION_FAILED");
        assert_eq!(refused.body["details"]["field"], "consistency", "{what}");

        if case.method == "POST" {
            let refused = world.send(case, &[own, ("Idempotency-Key", "a b")], body).await;
            refused.refused(400, "BAD_REQUEST");
            assert_eq!(refused.body["details"]["field"], "Idempotency-Key", "{what}");
        }
    }

    assert_eq!(world.plane.view().await.revision(), before, "something was stored");
}

/// The routes below `/api/k8s` that read or delete what a manifest has created need the query parameter `cluster_id`.
/// They look the object up in that cluster before they check other parameters.
#[tokio::test]
async fn manifest_queries_need_a_cluster() {
    let world = World::start().await;
    for case in world.cases.iter().filter(|case| case.path.contains("?cluster_id=")) {
        let own = [world.credential(case.who)];
        let (path, _) = case.path.split_once('?').expect("a query");

        let refused = world.plane.send(case.method, path, &own, "").await;
        refused.refused(422, "UNPROCESSABLE_ENTITY");
        assert_eq!(refused.body["details"]["field"], "cluster_id", "{} {path}", case.method);

        let with_typo = format!("{}&include_secrets=maybe", case.path);
        let refused = world.plane.send(case.method, &with_typo, &own, "").await;
        if path.ends_with("/none") {
            refused.refused(404, "NOT_FOUND");
            world.send(case, &own, "").await.refused(404, "NOT_FOUND");
        } else {
            refused.refused(400, "VALIDATION_FAILED");
        }
    }

    let tenant = format!("/api/admin/tenants/{}", world.other_tenant.0);
    for path in ["/api/admin/tenants/none", "/api/admin/tenants/none/keys/none", &format!("{tenant}/keys/none")] {
        world.plane.operator("DELETE", path, Value::Null).await.refused(404, "NOT_FOUND");
    }
}

/// Without a leader, requests wait until their deadline. Then the error says when to try again.
#[tokio::test]
async fn every_route_waits_for_a_leader() {
    let replica = Replica::open(Options::new(ReplicaId(1), "memory"), Parts::memory(), None).await.expect("opens");
    let deadline = Duration::from_millis(200);
    let options = ApiOptions { deadline, ..ApiOptions::new("0.1.0", RootKey::new([7; 32])) };
    let quilt = Arc::new(Quilt::new(Api::new(options, replica.clone())));
    let secret = |kind: SecretKind| Secret::generate(kind).plain().to_owned();
    let plane = &Plane { quilt, replica, admin: secret(SecretKind::AdminKey), key: secret(SecretKind::ApiKey) };
    let join = &secret(SecretKind::JoinToken);
    let node = &secret(SecretKind::NodeToken);

    let cases = routes("c", "n", "p", "w", "t");
    let answers = cases.iter().map(|case| async move {
        let credential = match case.who {
            Who::Operator => ("X-Quilt-Admin-Key", plane.admin.as_str()),
            Who::Tenant => ("X-Api-Key", plane.key.as_str()),
            Who::Joiner => ("X-Quilt-Join-Token", join.as_str()),
            Who::Agent => ("X-Quilt-Node-Token", node.as_str()),
        };
        (case, plane.send(case.method, &case.path, &[credential], case.good.to_string()).await)
    });

    let begun = std::time::Instant::now();
    for (case, answer) in join_all(answers).await {
        assert_eq!(answer.status, 503, "{} {}: {}", case.method, case.path, answer.body);
        answer.refused(503, "NO_LEADER");
        assert_eq!(answer.headers["retry-after"], "1");
        assert_eq!(answer.body["retry_after"], 1);
    }

    assert!(begun.elapsed() >= deadline, "refused after {:?}", begun.elapsed());
}
