//! Tests what an API key may do on each route, depending on its role.

use std::collections::BTreeSet;

use quilt_kube_api::access::authn::Role;
use serde_json::json;

use super::{Who, World};
use crate::openapi::route::Credential;
use crate::openapi::{find, paths};

/// Every route for tenants refuses a key whose role is too low before it checks anything else, and accepts all other
/// keys.
#[tokio::test]
async fn roles_decide_on_every_route() {
    let world = World::start().await;
    let mut tried = BTreeSet::new();
    for name in ["view", "edit", "admin"] {
        let role = Role::parse(name).expect("a role");
        let made = world.plane.operator("POST", "/api/admin/tenants/default/keys", json!({"role": name})).await;
        let key = made.expect(201)["api_key"].as_str().expect("a key").to_owned();

        for case in world.cases.iter().filter(|case| case.who == Who::Tenant) {
            let (path, _) = find(case.path.split('?').next().unwrap_or_default()).expect("a route");
            let needed = path.role(case.method);
            let what = format!("{} {} with the role {name}", case.method, path.template);

            if role < needed {
                let before = world.plane.view().await.revision();
                // The body is invalid JSON, to show that the role is checked before the body is read.
                let refused = world.send(case, &[("X-Api-Key", &key)], "{").await;
                assert_eq!(refused.status, 403, "{what}: {}", refused.body);
                refused.refused(403, "FORBIDDEN");
                assert_eq!(world.plane.view().await.revision(), before, "{what} has written something");
            } else if !matches!(case.method, "DELETE" | "PUT") {
                let answer = world.send(case, &[("X-Api-Key", &key)], case.good.to_string()).await;
                assert!(!matches!(answer.status, 401 | 403), "{what}: {}", answer.body);
            }
            tried.insert((case.method, path.template));
        }
    }

    for path in paths().filter(|path| path.credential() == Credential::Tenant) {
        for operation in path.operations {
            assert!(tried.contains(&(operation.method, path.template)), "{} {}", operation.method, path.template);
        }
    }
}

/// The role `view` allows only routes that do not write, and only the role `owner` can create keys or clusters.
#[test]
fn roles_are_as_documented() {
    let operations_with_role = |role: Role| {
        let operations = paths().filter(|path| path.credential() == Credential::Tenant).flat_map(|path| {
            let own = path.operations.iter().filter(move |operation| operation.role == role);
            own.map(move |operation| format!("{} {}", operation.method, path.template))
        });
        operations.collect::<BTreeSet<_>>()
    };

    let reads = operations_with_role(Role::View);
    let posts: Vec<&String> = reads.iter().filter(|operation| !operation.starts_with("GET ")).collect();
    assert_eq!(posts, ["POST /api/k8s/export", "POST /api/k8s/validate"]);

    assert_eq!(
        operations_with_role(Role::Admin).into_iter().collect::<Vec<_>>(),
        [
            "DELETE /api/clusters/{cluster}/join-tokens/{token}",
            "DELETE /api/clusters/{cluster}/nodes/{node}",
            "GET /api/clusters/{cluster}/join-tokens",
            "POST /api/clusters/{cluster}/join-tokens",
            "POST /api/clusters/{cluster}/nodes/{node}/drain",
            "POST /api/clusters/{cluster}/nodes/{node}/uncordon",
        ]
    );

    assert_eq!(
        operations_with_role(Role::Owner).into_iter().collect::<Vec<_>>(),
        [
            "DELETE /api/clusters/{cluster}",
            "DELETE /api/keys/{key}",
            "GET /api/clusters/{cluster}/volume-backups/password",
            "GET /api/keys",
            "POST /api/clusters",
            "POST /api/clusters/{cluster}/undelete",
            "POST /api/clusters/{cluster}/volume-backups/erase",
            "POST /api/clusters/{cluster}/volume-backups/undelete",
            "POST /api/keys",
        ]
    );
}
