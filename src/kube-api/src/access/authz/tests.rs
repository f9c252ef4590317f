//! Tests RBAC decisions: what roles and bindings grant, and to whom.

use std::time::Duration;

use quilt_proto::{Compare, Key, Op, ReplicaId, Txn};
use quilt_raft::{Consistency, Decision, Replica};
use serde_json::{Value, json};

use super::*;
use crate::access::identity::Scope;
use crate::store::directory;

const LONG: Duration = Duration::from_secs(10);

fn identity(user: &str, groups: &[&str], scope: Scope) -> Identity {
    let groups = groups.iter().map(|group| (*group).to_owned()).collect();
    Identity { user: user.into(), groups, scope, kind: IdentityKind::User, ..Identity::control_plane() }
}

fn jane() -> Identity {
    identity("jane", &["dev"], Scope::Cluster("c".into()))
}

fn cluster(tenant: &str) -> Cluster {
    Cluster {
        id: "c".into(),
        tenant_id: tenant.into(),
        name: "c".into(),
        pod_cidr: "10.244.0.0/16".into(),
        node_cidr_prefix: directory::NODE_CIDR_PREFIX,
        node_timeout_secs: directory::NODE_TIMEOUT_SECS,
        placement_grace_secs: directory::PLACEMENT_GRACE_SECS,
        pod_toleration_secs: None,
        pod_security_floor: quilt_api_types::tenants::PodSecurityLevel::Privileged,
        service_cidr: directory::SERVICE_CIDR.into(),
        load_balancer_cidr: directory::LOAD_BALANCER_CIDR.into(),
        wireguard: false,
        expiry: None,
        created_at: 0,
    }
}

fn on(verb: &str, resource: &str, namespace: &str, name: &str) -> Attributes {
    Attributes {
        verb: verb.into(),
        resource: resource.into(),
        namespace: namespace.into(),
        name: name.into(),
        ..Attributes::default()
    }
}

fn rules(verb: &str, resource: &str) -> Value {
    json!({"rules": [{"verbs": [verb], "apiGroups": [""], "resources": [resource]}]})
}

fn binding(kind: &str, role: &str, subject: &Value) -> Value {
    json!({"roleRef": {"apiGroup": GROUP, "kind": kind, "name": role}, "subjects": [subject]})
}

/// A replica in memory with the roles of cluster `c`, and an authorizer.
struct Fixture {
    replica: Replica,
    authorizer: Authorizer,
}

impl Fixture {
    async fn new() -> Self {
        let replica = Replica::memory(ReplicaId(1)).await;
        Self { replica, authorizer: Authorizer::default() }
    }

    fn key(resource: &str, namespace: &str, name: &str) -> Key {
        Key::new("c", GROUP, resource, namespace, name).expect("a key")
    }

    async fn commit(&self, compares: Vec<Compare>, ops: Vec<Op>) -> bool {
        let decision = self.replica.propose(Txn::new(compares, ops), LONG).await.expect("proposed");
        matches!(decision, Decision::Applied { .. })
    }

    async fn put(&self, resource: &str, namespace: &str, name: &str, value: &Value) {
        let op = Op::put(&Self::key(resource, namespace, name), value.to_string());
        assert!(self.commit(vec![], vec![op]).await);
    }

    async fn delete(&self, resource: &str, namespace: &str, name: &str) {
        assert!(self.commit(vec![], vec![Op::delete(&Self::key(resource, namespace, name))]).await);
    }

    async fn view(&self) -> View {
        self.replica.read(Consistency::Linearizable, LONG).await.expect("a view")
    }

    async fn grant(&self, identity: &Identity, attributes: &Attributes) -> Option<Grant> {
        allows(&self.authorizer, &self.view().await, &cluster("t1"), identity, attributes).expect("read")
    }

    async fn allows(&self, identity: &Identity, attributes: &Attributes) -> bool {
        self.grant(identity, attributes).await.is_some()
    }
}

/// Members of `system:masters` may do everything in the clusters for which their credential is valid, and tenants
/// everything in their own clusters.
#[tokio::test]
async fn users_whom_no_role_limits() {
    let fixture = Fixture::new().await;
    let view = fixture.view().await;
    let pods = on("list", "pods", "", "");
    let allows = |identity: &Identity, cluster: &Cluster, attributes: &Attributes| {
        allows(&fixture.authorizer, &view, cluster, identity, attributes).expect("read").is_some()
    };

    let admin = identity("a", &[MASTERS], Scope::ControlPlane);
    let claimed = identity("t", &[TENANT_ADMINS], Scope::Tenant("t1".into()));
    let tenant = Identity { kind: IdentityKind::Tenant, ..claimed.clone() };
    let foreign_master = identity("m", &[MASTERS], Scope::Cluster("another".into()));
    let [first, second] = ["t1", "t2"].map(cluster);

    assert!(allows(&admin, &second, &pods));
    assert!(allows(&tenant, &first, &pods));
    assert!(!allows(&tenant, &second, &pods));
    assert!(!allows(&claimed, &first, &pods), "the group alone makes nobody a tenant");
    assert!(!allows(&foreign_master, &first, &pods));
    assert!(!allows(&jane(), &first, &pods));
    assert!(!allows(&jane(), &first, &Attributes::path("get", "/api")));

    let refusal =
        check(&fixture.authorizer, &view, &first, &jane(), &on("list", "pods", "ns", "")).expect_err("refused");
    assert_eq!(refusal.code(), 403);
    assert_eq!(
        refusal.to_string(),
        "pods is forbidden: User \"jane\" cannot list resource \"pods\" in API group \"\" in the namespace \"ns\""
    );
}

/// A RoleBinding grants its role in its namespace, and a ClusterRoleBinding everywhere.
#[tokio::test]
async fn bindings_of_users_groups_and_service_accounts() {
    let fixture = Fixture::new().await;
    fixture.put("clusterroles", "", "see", &rules("get", "pods")).await;
    fixture.put("roles", "a", "see", &rules("get", "secrets")).await;
    let robot = identity("system:serviceaccount:ci:robot", &[], Scope::Cluster("c".into()));

    let bindings = [
        ("rolebindings", "a", "user", binding("Role", "see", &json!({"kind": "User", "name": "jane"}))),
        ("rolebindings", "b", "group", binding("ClusterRole", "see", &json!({"kind": "Group", "name": "dev"}))),
        (
            "rolebindings",
            "ci",
            "own",
            binding("ClusterRole", "see", &json!({"kind": "ServiceAccount", "name": "robot"})),
        ),
        ("rolebindings", "c", "missing", binding("Role", "see", &json!({"kind": "User", "name": "jane"}))),
        (
            "clusterrolebindings",
            "",
            "all",
            binding("ClusterRole", "see", &json!({"kind": "ServiceAccount", "name": "other", "namespace": "ci"})),
        ),
    ];
    for (resource, namespace, name, value) in &bindings {
        fixture.put(resource, namespace, name, value).await;
    }

    let other = identity("system:serviceaccount:ci:other", &[], Scope::Cluster("c".into()));
    for (who, attributes, expected) in [
        (&jane(), on("get", "secrets", "a", "s"), true),
        (&jane(), on("get", "secrets", "b", "s"), false),
        (&jane(), on("get", "pods", "a", "p"), false),
        (&jane(), on("get", "pods", "b", "p"), true),
        (&jane(), on("get", "pods", "", ""), false),
        (&jane(), on("get", "secrets", "c", "s"), false),
        (&robot, on("get", "pods", "ci", "p"), true),
        (&robot, on("get", "pods", "a", "p"), false),
        (&other, on("get", "pods", "a", "p"), true),
        (&other, on("get", "pods", "", ""), true),
    ] {
        assert_eq!(fixture.allows(who, &attributes).await, expected, "{} {attributes:?}", who.user);
    }

    let reason = |who: Identity, attributes: Attributes| {
        let fixture = &fixture;
        async move { fixture.grant(&who, &attributes).await.expect("allowed").reason(&who) }
    };
    assert_eq!(
        reason(jane(), on("get", "pods", "b", "p")).await,
        "RBAC: allowed by RoleBinding \"group/b\" of ClusterRole \"see\" to Group \"dev\""
    );
    assert_eq!(
        reason(other, on("get", "pods", "b", "p")).await,
        "RBAC: allowed by ClusterRoleBinding \"all\" of ClusterRole \"see\" to ServiceAccount \"other/ci\""
    );
}

/// Each change of a role or a binding counts from the next decision on, and a write that relied on the old version
/// fails.
#[tokio::test]
async fn decisions_follow_the_roles() {
    let fixture = Fixture::new().await;
    let pods = on("get", "pods", "a", "p");
    let subject = json!({"kind": "User", "name": "jane"});
    let write = Op::put(&Key::new("c", "", "pods", "a", "p").expect("a key"), "{}");

    assert!(!fixture.allows(&jane(), &pods).await);
    fixture.put("clusterrolebindings", "", "b", &binding("ClusterRole", "r", &subject)).await;
    assert!(!fixture.allows(&jane(), &pods).await, "the role is missing");

    fixture.put("clusterroles", "", "r", &rules("get", "pods")).await;
    let before = fixture.view().await;
    let grant = fixture.grant(&jane(), &pods).await.expect("allowed");
    assert!(fixture.commit(grant.compares.clone(), vec![write.clone()]).await);

    fixture.put("clusterroles", "", "r", &rules("get", "nodes")).await;
    assert!(!fixture.allows(&jane(), &pods).await);
    let old = allows(&fixture.authorizer, &before, &cluster("t1"), &jane(), &pods).expect("read");
    assert!(old.is_none(), "a decision on an older view knows newer roles");
    assert!(!fixture.commit(grant.compares, vec![write.clone()]).await);

    fixture.put("clusterroles", "", "r", &rules("*", "*")).await;
    let grant = fixture.grant(&jane(), &pods).await.expect("allowed again");
    fixture.delete("clusterrolebindings", "", "b").await;
    assert!(!fixture.allows(&jane(), &pods).await);
    assert!(!fixture.commit(grant.compares, vec![write]).await);
}

/// The path and the query of a request determine the permission that it needs.
#[test]
fn attributes_of_requests() {
    let attributes = |method: Method, target: &str| {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let Ok(crate::http::route::Route { target: crate::http::route::Target::Resource(path), .. }) =
            crate::http::route::parse(path)
        else {
            panic!("{path} is no resource")
        };
        let found = Attributes::from_request(&method, &path, &Query::parse(Some(query)).expect("a query"));
        format!(
            "{} {}/{}/{} {}/{}",
            found.verb, found.group, found.resource, found.subresource, found.namespace, found.name
        )
    };

    let pods = "/api/v1/namespaces/a/pods";
    for (method, target, expected) in [
        (Method::GET, pods.to_owned(), "list /pods/ a/"),
        (Method::GET, format!("{pods}?watch=1"), "watch /pods/ a/"),
        (Method::GET, format!("{pods}?fieldSelector=metadata.name%3Dp"), "list /pods/ a/p"),
        (Method::GET, format!("{pods}?watch&fieldSelector=metadata.name=p,spec.nodeName=n"), "watch /pods/ a/p"),
        (Method::GET, format!("{pods}?fieldSelector=metadata.name!=p"), "list /pods/ a/"),
        (Method::DELETE, format!("{pods}?fieldSelector=metadata.name=p"), "deletecollection /pods/ a/"),
        (Method::GET, format!("{pods}/p?watch=1"), "get /pods/ a/p"),
        (Method::HEAD, format!("{pods}/p/log"), "get /pods/log a/p"),
        (Method::GET, "/api/v1/watch/namespaces/a/pods/p".into(), "watch /pods/ a/p"),
        (Method::POST, format!("{pods}/p/eviction"), "create /pods/eviction a/p"),
        (Method::GET, format!("{pods}/p/proxy/x/y"), "get /pods/proxy a/p"),
        (Method::GET, "/api/v1/namespaces/a".into(), "get /namespaces/ a/a"),
        (Method::PUT, "/api/v1/namespaces/a/finalize".into(), "update /namespaces/finalize a/a"),
        (Method::GET, "/api/v1/namespaces".into(), "list /namespaces/ /"),
        (Method::PATCH, "/apis/apps/v1/namespaces/a/deployments/d/scale".into(), "patch apps/deployments/scale a/d"),
        (Method::OPTIONS, pods.to_owned(), " /pods/ a/"),
    ] {
        assert_eq!(attributes(method, &target), expected, "{target}");
    }
}
