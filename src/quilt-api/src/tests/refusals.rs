//! Tests every kind of invalid request on every route: the status is the documented one, the error names the field, and
//! nothing is written.

mod every_route;
mod roles;
mod wrong_types;

use serde_json::{Value, json};

use super::{Joined, LONG, Plane, registration};

/// The credential that a route requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Who {
    Operator,
    Tenant,
    Joiner,
    Agent,
}

/// A field of a body: name, type, and whether it is required.
type Field = (&'static str, &'static str, bool);

/// A route with a valid request.
struct Case {
    method: &'static str,
    path: String,
    who: Who,
    fields: &'static [Field],
    /// A valid body; null if the route has none.
    good: Value,
}

// The fields of the request bodies.
const SPEC: &[Field] = &[
    ("name", "string", true),
    ("replicas", "integer", true),
    ("command", "strings", true),
    ("image", "string", false),
    ("environment", "map", false),
    ("labels", "map", false),
    ("memory_limit_mb", "integer", false),
    ("cpu_limit_percent", "number", false),
    ("strict", "boolean", false),
    ("gpu_count", "integer", false),
    ("gpu_ids", "strings", false),
];

/// The fields that a node reports about itself, both in its registration and in heartbeats.
const FACTS: [Field; 11] = [
    ("public_ip", "string", false),
    ("private_ip", "string", false),
    ("agent_version", "string", false),
    ("labels", "map", false),
    ("labels_json", "string", false),
    ("taints_json", "string", false),
    ("gpu_devices", "devices", false),
    ("gpu_runtime", "object", false),
    ("vmm_runtime", "object", false),
    ("capacity", "map", false),
    ("kubelet_cert_sha256", "string", false),
];
const CLUSTER: &[Field] = &[
    ("name", "string", true),
    ("pod_cidr", "string", true),
    ("node_cidr_prefix", "integer", false),
    ("node_timeout_secs", "integer", false),
    ("placement_grace_secs", "integer", false),
    ("pod_toleration_secs", "integer", false),
    ("wireguard", "boolean", false),
    ("ttl_secs", "integer", false),
];
const TOKEN: &[Field] = &[("ttl_secs", "integer", false), ("max_uses", "integer", false)];
const REPORT: &[Field] = &[
    ("state", "string", true),
    ("container_id", "string", false),
    ("message", "string", false),
    ("pod_status", "object", false),
];

const MANIFEST: &[Field] = &[
    ("manifest", "string", true),
    ("cluster_id", "string", true),
    ("application", "string", false),
    ("namespace", "string", false),
    ("strict", "boolean", false),
    ("prune", "boolean", false),
    ("dry_run", "boolean", false),
];
const KEY: &[Field] = &[
    ("name", "string", false),
    ("role", "string", false),
    ("cluster_id", "string", false),
    ("ttl_secs", "integer", false),
];
const BUDGET: &[Field] = &[
    ("bytes", "integer", false),
    ("objects", "integer", false),
    ("pods", "integer", false),
    ("clusters", "integer", false),
    ("requests", "integer", false),
    ("backup_bytes", "integer", false),
];
const ERASE: &[Field] = &[("which", "string", true), ("namespace", "string", false), ("claim", "string", false)];
const FLOOR: &[Field] = &[("floor", "string", true)];
const ENFORCEMENT: &[Field] = &[("enforced", "boolean", true)];
const EXPORT: &[Field] = &[
    ("cluster_id", "string", true),
    ("application", "string", false),
    ("format", "string", false),
    ("include_secrets", "boolean", false),
];

fn with_facts(own: &[Field]) -> &'static [Field] {
    own.iter().copied().chain(FACTS).collect::<Vec<_>>().leak()
}

/// Every route, with a valid body if it has one.
fn routes(cluster: &str, node: &str, placement: &str, workload: &str, tenant: &str) -> Vec<Case> {
    let own = format!("/api/clusters/{cluster}");
    let any = format!("/api/admin/clusters/{cluster}");
    let agents = format!("/api/agent/clusters/{cluster}/nodes");
    let admin = format!("/api/admin/tenants/{tenant}");
    let register: &[Field] = &[
        ("name", "string", true),
        ("bridge_name", "string", true),
        ("dns_port", "integer", true),
        ("egress_limit_mbit", "integer", true),
        ("kubelet_port", "integer", false),
        ("pod_agent", "boolean", false),
    ];
    let case = |method, path: String, who, fields, good| Case { method, path, who, fields, good };
    let spec = json!({"name": "w", "replicas": 1, "command": ["x"]});
    let clusters = json!({"name": "fresh", "pod_cidr": "10.0.0.0/16"});
    let manifest = json!({"cluster_id": cluster, "manifest": "{apiVersion: v1, kind: ConfigMap, metadata: {name: a}}"});
    let query = format!("cluster_id={cluster}");

    vec![
        case("POST", "/api/clusters".into(), Who::Tenant, CLUSTER, clusters),
        case("GET", "/api/clusters".into(), Who::Tenant, &[], Value::Null),
        case("GET", own.clone(), Who::Tenant, &[], Value::Null),
        case("DELETE", own.clone(), Who::Tenant, &[], Value::Null),
        case("GET", "/api/deleted-clusters".into(), Who::Tenant, &[], Value::Null),
        case("POST", format!("{own}/undelete"), Who::Tenant, &KEY[..1], json!({})),
        case("POST", format!("{own}/reconcile"), Who::Tenant, &[], json!({})),
        case("GET", format!("{own}/capabilities"), Who::Tenant, &[], Value::Null),
        case("POST", format!("{own}/join-tokens"), Who::Tenant, TOKEN, json!({})),
        case("GET", format!("{own}/join-tokens"), Who::Tenant, &[], Value::Null),
        case("DELETE", format!("{own}/join-tokens/unknown"), Who::Tenant, &[], Value::Null),
        case("GET", "/api/tenant".into(), Who::Tenant, &[], Value::Null),
        case("GET", format!("{own}/nodes"), Who::Tenant, &[], Value::Null),
        case("GET", format!("{own}/nodes/{node}"), Who::Tenant, &[], Value::Null),
        case("DELETE", format!("{own}/nodes/{node}"), Who::Tenant, &[], Value::Null),
        case("POST", format!("{own}/nodes/{node}/drain"), Who::Tenant, &[], json!({})),
        case("POST", format!("{own}/nodes/{node}/uncordon"), Who::Tenant, &[], json!({})),
        case("POST", format!("{own}/workloads"), Who::Tenant, SPEC, spec.clone()),
        case("GET", format!("{own}/workloads"), Who::Tenant, &[], Value::Null),
        case("GET", format!("{own}/workloads/{workload}"), Who::Tenant, &[], Value::Null),
        case("PUT", format!("{own}/workloads/{workload}"), Who::Tenant, SPEC, spec),
        case("DELETE", format!("{own}/workloads/{workload}"), Who::Tenant, &[], Value::Null),
        case("POST", format!("{own}/workloads/{workload}/rebalance"), Who::Tenant, &[], json!({})),
        case("GET", format!("{own}/placements"), Who::Tenant, &[], Value::Null),
        case("GET", format!("{own}/volume-backups"), Who::Tenant, &[], Value::Null),
        case("GET", format!("{own}/volume-backups/password"), Who::Tenant, &[], Value::Null),
        case("GET", format!("/api/admin/clusters/{cluster}/volume-backups"), Who::Operator, &[], Value::Null),
        case("GET", format!("/api/admin/clusters/{cluster}/volume-backups/password"), Who::Operator, &[], Value::Null),
        case("POST", format!("{own}/volume-backups/undelete"), Who::Tenant, &ERASE[1..], json!({})),
        case("POST", format!("{own}/volume-backups/erase"), Who::Tenant, ERASE, json!({"which": "all"})),
        case("POST", format!("{any}/volume-backups/undelete"), Who::Operator, &ERASE[1..], json!({})),
        case("POST", format!("{any}/volume-backups/erase"), Who::Operator, ERASE, json!({"which": "all"})),
        case("GET", format!("{agents}/{node}/backup-tasks"), Who::Agent, &[], Value::Null),
        case("POST", format!("{agents}/{node}/directories"), Who::Agent, &[], json!({"handles": [], "unknown": []})),
        case("POST", format!("{agents}/register"), Who::Joiner, with_facts(register), registration("fresh")),
        case(
            "POST",
            format!("{agents}/{node}/heartbeat"),
            Who::Agent,
            with_facts(&[("state", "string", true), ("kubelet_port", "integer", false)]),
            json!({"state": "not_ready"}),
        ),
        case("GET", format!("{agents}/{node}/allocation"), Who::Agent, &[], Value::Null),
        case("GET", format!("{agents}/{node}/placements"), Who::Agent, &[], Value::Null),
        case("GET", format!("{agents}/{node}/network"), Who::Agent, &[], Value::Null),
        case("GET", format!("{agents}/{node}/peers"), Who::Agent, &[], Value::Null),
        case(
            "POST",
            format!("{agents}/{node}/placements/{placement}/report"),
            Who::Agent,
            REPORT,
            json!({"state": "failed"}),
        ),
        case("POST", format!("{agents}/{node}/placements/{placement}/tokens"), Who::Agent, &[], json!({})),
        case(
            "POST",
            format!("{agents}/{node}/events"),
            Who::Agent,
            &[("events", "devices", true)],
            json!({"events": []}),
        ),
        case(
            "POST",
            format!("{agents}/{node}/access-reviews"),
            Who::Agent,
            &[("token", "string", true), ("subresource", "string", true)],
            json!({"token": "unknown", "subresource": "metrics"}),
        ),
        case("POST", format!("{agents}/{node}/deregister"), Who::Agent, &[], json!({})),
        case("POST", "/api/admin/tenants".into(), Who::Operator, &[("name", "string", true)], json!({"name": "fresh"})),
        case("GET", "/api/admin/tenants".into(), Who::Operator, &[], Value::Null),
        case("PATCH", admin.clone(), Who::Operator, &[("disabled", "boolean", true)], json!({"disabled": true})),
        case("DELETE", admin.clone(), Who::Operator, &[], Value::Null),
        case("GET", "/api/admin/deleted-tenants".into(), Who::Operator, &[], Value::Null),
        case("POST", format!("{admin}/undelete"), Who::Operator, &KEY[..1], json!({})),
        case("GET", format!("{admin}/keys"), Who::Operator, &[], Value::Null),
        case("POST", format!("{admin}/keys"), Who::Operator, KEY, json!({})),
        case("DELETE", format!("{admin}/keys/unknown"), Who::Operator, &[], Value::Null),
        case("POST", format!("{admin}/tokens"), Who::Operator, &TOKEN[..1], json!({})),
        case("DELETE", format!("{admin}/tokens"), Who::Operator, &[], Value::Null),
        case("PATCH", format!("{admin}/budget"), Who::Operator, BUDGET, json!({})),
        case("DELETE", format!("{admin}/budget"), Who::Operator, &[], Value::Null),
        case("PATCH", format!("{admin}/pod-security"), Who::Operator, FLOOR, json!({"floor": "baseline"})),
        case("PATCH", "/api/admin/budgets".into(), Who::Operator, ENFORCEMENT, json!({"enforced": true})),
        case("PATCH", format!("/api/admin/clusters/{cluster}"), Who::Operator, &CLUSTER[3..7], json!({})),
        case("GET", "/api/keys".into(), Who::Tenant, &[], Value::Null),
        case("POST", "/api/keys".into(), Who::Tenant, KEY, json!({})),
        case("DELETE", "/api/keys/unknown".into(), Who::Tenant, &[], Value::Null),
        case("GET", format!("/api/admin/clusters/{cluster}/token-keys"), Who::Operator, &[], Value::Null),
        case("POST", format!("/api/admin/clusters/{cluster}/token-keys"), Who::Operator, &[], json!({})),
        case("DELETE", format!("/api/admin/clusters/{cluster}/token-keys/unknown"), Who::Operator, &[], Value::Null),
        case("GET", "/api/k8s/schema".into(), Who::Tenant, &[], Value::Null),
        case("POST", "/api/k8s/validate".into(), Who::Tenant, &MANIFEST[..1], json!({"manifest": "a: 1"})),
        case("POST", "/api/k8s/diff".into(), Who::Tenant, &MANIFEST[..6], manifest.clone()),
        case("POST", "/api/k8s/apply".into(), Who::Tenant, MANIFEST, manifest),
        case("POST", "/api/k8s/export".into(), Who::Tenant, EXPORT, json!({"cluster_id": cluster})),
        case("GET", format!("/api/k8s/applies/none?{query}"), Who::Tenant, &[], Value::Null),
        case("GET", format!("/api/k8s/resources?{query}"), Who::Tenant, &[], Value::Null),
        case("GET", format!("/api/k8s/resources/none?{query}"), Who::Tenant, &[], Value::Null),
        case("DELETE", format!("/api/k8s/resources/none?{query}"), Who::Tenant, &[], Value::Null),
    ]
}

/// Returns a value of each JSON type that a field of the type `kind` must refuse.
fn wrongly_typed_values(kind: &str) -> Vec<Value> {
    let all = [json!("x"), json!(7), json!(1.5), json!(true), json!([1]), json!(["x"]), json!({"a": 1}), json!({})];
    let fits = |value: &Value| match kind {
        "string" => value.is_string(),
        "integer" => value.is_i64(),
        "number" => value.is_number(),
        "boolean" => value.is_boolean(),
        "strings" => *value == json!(["x"]),
        "map" => *value == json!({}),
        "object" => value.is_object(),
        "devices" => false,
        other => panic!("unknown type {other}"),
    };
    all.into_iter().filter(|value| !fits(value)).collect()
}

/// A control plane with one object of each kind, and all routes to those objects.
struct World {
    plane: Plane,
    node: Joined,
    /// A *join token*, the credential with which nodes register. It is valid for five registrations (*uses*).
    join: String,
    /// The id and the API key of a second tenant.
    other_tenant: (String, String),
    cases: Vec<Case>,
}

impl World {
    async fn start() -> Self {
        let plane = Plane::start().await;
        let id = plane.cluster("c", "10.0.0.0/16", 24).await;
        let node = plane.register(&id, "n", json!({})).await;
        plane.ready(&node).await;
        let made = plane.workload(&id, json!({"name": "w", "replicas": 1, "command": ["x"]}), Some(&node)).await;

        let list = plane.agent(&node, "GET", "placements", Value::Null).await.expect(200);
        let placement = list["assignments"][0]["placement"]["id"].as_str().expect("id");
        let join = plane.join_token(&id, 5).await;

        let acme = plane.operator("POST", "/api/admin/tenants", json!({"name": "acme"})).await.expect(201);
        let acme = ["tenant_id", "api_key"].map(|field| acme[field].as_str().expect("text").to_owned());
        let cases = routes(&id, &node.id, placement, made["id"].as_str().expect("id"), &acme[0]);
        let [tenant, key] = acme;
        Self { plane, node, join, other_tenant: (tenant, key), cases }
    }

    fn credential(&self, who: Who) -> (&'static str, &str) {
        match who {
            Who::Operator => ("X-Quilt-Admin-Key", &self.plane.admin),
            Who::Tenant => ("X-Api-Key", &self.plane.key),
            Who::Joiner => ("X-Quilt-Join-Token", &self.join),
            Who::Agent => ("X-Quilt-Node-Token", &self.node.token),
        }
    }

    async fn send(
        &self,
        case: &Case,
        credentials: &[(&str, &str)],
        body: impl Into<axum::body::Body>,
    ) -> super::Answer {
        self.plane.send(case.method, &case.path, credentials, body).await
    }
}

/// Every route refuses bodies that are not JSON objects or are too large, and fields that are missing or have the wrong
/// type. The error names the field, and nothing is stored.
#[tokio::test]
async fn invalid_bodies_are_refused() {
    let world = World::start().await;
    let before = world.plane.view().await.revision();

    for case in world.cases.iter().filter(|case| !case.good.is_null()) {
        let what = format!("{} {}", case.method, case.path);
        let own = [world.credential(case.who)];

        for broken in ["{", "[1]", "\"text\"", "7", "{\"a\": }", "{} {}", "\u{1}", "{\"a\": 1e}"] {
            let answer = world.send(case, &own, broken).await;
            answer.refused(400, "BAD_REQUEST");
            assert_eq!(answer.body["details"]["field"], "body", "{what} {broken}");
        }
        world.send(case, &own, vec![0xff, 0xfe]).await.refused(400, "BAD_REQUEST");
        world.send(case, &own, "[".repeat(100_000)).await.refused(400, "BAD_REQUEST");

        let large = json!({"nobody_knows": "x".repeat(4 << 20)}).to_string();
        let answer = world.send(case, &own, large).await;
        answer.refused(413, "PAYLOAD_TOO_LARGE");
        assert_eq!(answer.body["details"]["field"], "body", "{what}");

        for (field, kind, required) in case.fields {
            let mut bad: Vec<Value> = wrongly_typed_values(kind);
            if *required {
                bad.push(Value::Null);
            }
            for value in bad {
                let mut body = case.good.clone();
                body[*field] = value.clone();
                refused_by_name(&world.send(case, &own, body.to_string()).await, field, &format!("{what} {body}"));
            }
            if *required {
                let mut body = case.good.clone();
                body.as_object_mut().expect("object").remove(*field);
                refused_by_name(&world.send(case, &own, body.to_string()).await, field, &format!("{what} {body}"));
            }
        }
    }

    assert_eq!(world.plane.view().await.revision(), before, "something was stored");
}

#[track_caller]
fn refused_by_name(answer: &super::Answer, field: &str, what: &str) {
    assert_eq!(answer.status, 422, "{what}: {}", answer.body);
    answer.refused(422, "UNPROCESSABLE_ENTITY");
    let named = answer.body["details"]["field"].as_str().unwrap_or_default();
    assert!(named == field || named.starts_with(&format!("{field}[")), "{what} names {named}");
    assert!(answer.body["error"].as_str().is_some_and(|error| error.contains(field)), "{what}: {}", answer.body);
}

/// Every route refuses missing credentials, wrong ones, and valid ones of another kind than it requires, whatever the
/// body. The refusal of an unsupported method lists the supported methods.
#[tokio::test]
async fn invalid_credentials_are_refused() {
    let world = World::start().await;
    let before = world.plane.view().await.revision();
    let all = [Who::Operator, Who::Tenant, Who::Joiner, Who::Agent];

    for case in &world.cases {
        let what = format!("{} {}", case.method, case.path);
        let body = case.good.to_string();
        let wrong = vec![
            ("X-Api-Key", "qk_no"),
            ("X-Quilt-Admin-Key", "qa_no"),
            ("X-Quilt-Join-Token", "qj_no"),
            ("X-Quilt-Node-Token", "qn_no"),
            ("Authorization", "Bearer x.y.z"),
        ];
        let others = all.iter().filter(|who| **who != case.who).map(|who| world.credential(*who));
        let sets: Vec<Vec<(&str, &str)>> = [vec![], wrong]
            .into_iter()
            .chain(others.map(|other| vec![other]))
            .chain([vec![("X-Api-Key", "\u{e9}")]])
            .collect();

        for credentials in sets {
            for body in [body.as_str(), "{"] {
                let answer = world.send(case, &credentials, body.to_owned()).await;
                assert_eq!(answer.status, 401, "{what} {credentials:?}: {}", answer.body);
                answer.refused(401, "UNAUTHORIZED");
                let (header, _) = world.credential(case.who);
                let hint = answer.body["hint"].as_str().unwrap_or_default();
                assert!(hint.contains(header), "{what}: {hint}");
            }
        }

        let own = [world.credential(case.who)];
        let answer = world.plane.send("OPTIONS", &case.path, &own, body).await;
        answer.refused(405, "METHOD_NOT_ALLOWED");
        let allowed = answer.headers["allow"].to_str().expect("text");
        assert!(allowed.split(", ").any(|method| method == case.method), "{what}: {allowed}");

        world.plane.send(case.method, &format!("{}/x/y", case.path), &own, "").await.refused(404, "NOT_FOUND");
    }

    assert_eq!(world.plane.view().await.revision(), before, "something was stored");
}

#[tokio::test]
async fn values_out_of_range_are_refused() {
    let world = World::start().await;
    let before = world.plane.view().await.revision();

    let long = |count: usize| json!("x".repeat(count));
    let by_name = [
        ("/api/clusters", "name", vec![json!(""), long(129), json!("a\u{0}b")]),
        (
            "/api/clusters",
            "pod_cidr",
            vec![
                json!(""),
                json!("x"),
                json!("10.0.0.1/16"),
                json!("fd00::/64"),
                json!("10.0.0.0/7"),
                json!("10.0.0.0/31"),
            ],
        ),
        ("/api/clusters", "node_cidr_prefix", vec![json!(15), json!(31), json!(-1), json!(u64::MAX)]),
        ("/api/clusters", "node_timeout_secs", vec![json!(4), json!(3601)]),
        ("/api/clusters", "placement_grace_secs", vec![json!(-1), json!(3601)]),
        ("/api/clusters", "pod_toleration_secs", vec![json!(-1), json!(3601)]),
        ("/join-tokens", "ttl_secs", vec![json!(59), json!(86_401)]),
        ("/join-tokens", "max_uses", vec![json!(0), json!(1001)]),
        ("/tokens", "ttl_secs", vec![json!(59), json!(86_401)]),
        ("/workloads", "name", vec![json!(""), long(254), json!("a\nb")]),
        ("/workloads", "replicas", vec![json!(0), json!(-1), json!(10_001)]),
        ("/workloads", "command", vec![json!([])]),
        ("/workloads", "environment", vec![json!({"": "x"}), json!({"A=B": "x"})]),
        ("/workloads", "memory_limit_mb", vec![json!(0), json!(-1), json!(u64::MAX)]),
        ("/workloads", "cpu_limit_percent", vec![json!(0), json!(-0.5)]),
        ("/workloads", "gpu_count", vec![json!(-1)]),
        ("/workloads", "gpu_ids", vec![json!(["a"])]),
        ("/register", "name", vec![json!(""), long(254)]),
        ("/register", "bridge_name", vec![json!(""), long(16)]),
        ("/register", "dns_port", vec![json!(0), json!(65_536)]),
        ("/register", "egress_limit_mbit", vec![json!(-1), json!(4_294_967_296_u64)]),
        ("/register", "public_ip", vec![json!("here")]),
        ("/register", "private_ip", vec![json!("10.0.0.256")]),
        ("/register", "kubelet_port", vec![json!(0), json!(65_536)]),
        ("/register", "kubelet_cert_sha256", vec![json!("ab")]),
        ("/register", "gpu_devices", vec![json!([{"id": "a"}, {"id": "a"}]), json!([{"id": ""}])]),
        ("/register", "taints_json", vec![json!(r#"[{"key": "a", "effect": "Sometimes"}]"#)]),
        ("/heartbeat", "state", vec![json!("deleted"), json!("Ready"), json!("")]),
        ("/heartbeat", "agent_version", vec![long(1025)]),
        ("/heartbeat", "public_ip", vec![json!("here")]),
        ("/report", "state", vec![json!("pausing"), json!("")]),
        ("/api/admin/tenants", "name", vec![json!(""), long(129)]),
        ("/diff", "application", vec![json!(""), json!("a b"), long(64)]),
        ("/apply", "application", vec![json!("-"), json!("ä")]),
        ("/apply", "namespace", vec![json!(""), json!("A"), json!("a.b"), long(64)]),
        ("/export", "format", vec![json!(""), json!("xml")]),
    ];

    for (end, field, values) in by_name {
        let cases: Vec<&Case> = world
            .cases
            .iter()
            .filter(|case| !case.good.is_null() && case.path.ends_with(end) && !case.fields.is_empty())
            .collect();
        assert!(!cases.is_empty(), "no route ends with {end}");

        for (case, value) in cases.iter().flat_map(|case| values.iter().map(move |value| (case, value))) {
            let mut body = case.good.clone();
            body[field] = value.clone();
            let answer = world.send(case, &[world.credential(case.who)], body.to_string()).await;
            assert_eq!(answer.status, 400, "{} {body}: {}", case.path, answer.body);
            answer.refused(400, "VALIDATION_FAILED");
            assert_eq!(answer.body["details"]["field"], field, "{} {body}: {}", case.path, answer.body);
        }
    }

    for text in ["labels_json", "taints_json"] {
        let case = world.cases.iter().find(|case| case.path.ends_with("/register")).expect("a route");
        let mut body = case.good.clone();
        body["labels"] = Value::Null;
        body[text] = json!("{");
        let answer = world.send(case, &[world.credential(case.who)], body.to_string()).await;
        answer.refused(400, "BAD_REQUEST");
        assert_eq!(answer.body["details"]["field"], text);
    }

    let unknown = "/api/agent/clusters/nowhere/nodes/register";
    let headers = [world.credential(Who::Joiner)];
    world.plane.send("POST", unknown, &headers, registration("x").to_string()).await.refused(401, "UNAUTHORIZED");

    assert_eq!(world.plane.view().await.revision(), before, "something was stored");
    // None of these requests has cost the join token one of its five uses.
    for name in ["1", "2", "3", "4", "5"] {
        world.plane.try_register(&world.node.cluster, &world.join, registration(name)).await.expect(201);
    }
    world.plane.try_register(&world.node.cluster, &world.join, registration("6")).await.refused(401, "UNAUTHORIZED");
}

/// A name that is in use and a missing object are errors. The objects in the path are looked up before the ranges of
/// the body's values are checked.
#[tokio::test]
async fn state_is_checked_last() {
    let world = World::start().await;
    let plane = &world.plane;
    let cluster = &world.node.cluster;
    let before = plane.view().await.revision();

    let taken = plane.tenant("POST", "/api/clusters", json!({"name": "c", "pod_cidr": "10.0.0.0/16"})).await;
    taken.refused(409, "NAME_TAKEN");
    assert_eq!(taken.body["details"]["field"], "name");
    assert_eq!(taken.body["details"]["received"], "c");

    let taken = plane.try_register(cluster, &world.join, registration("n")).await;
    taken.refused(409, "NAME_TAKEN");
    assert_eq!(taken.body["details"]["received"], "n");
    plane.operator("POST", "/api/admin/tenants", json!({"name": "acme"})).await.refused(409, "NAME_TAKEN");

    let path = format!("/api/clusters/{cluster}");
    let bad = json!({"name": "w", "replicas": 0, "command": ["x"]});
    plane.tenant("PUT", &format!("{path}/workloads/none"), bad).await.refused(404, "NOT_FOUND");
    for (method, rest) in [
        ("GET", "nodes/none"),
        ("DELETE", "nodes/none"),
        ("POST", "nodes/none/drain"),
        ("POST", "nodes/none/uncordon"),
        ("POST", "workloads/none/rebalance"),
        ("GET", "workloads/none"),
        ("DELETE", "workloads/none"),
    ] {
        plane.tenant(method, &format!("{path}/{rest}"), Value::Null).await.refused(404, "NOT_FOUND");
    }

    plane
        .agent(&world.node, "POST", "placements/none/report", json!({"state": "running"}))
        .await
        .refused(404, "NOT_FOUND");
    let word = json!({"state": "pausing"});
    plane.agent(&world.node, "POST", "placements/none/report", word).await.refused(404, "NOT_FOUND");

    plane.operator("POST", "/api/admin/tenants/none/keys", json!({})).await.refused(404, "NOT_FOUND");
    plane.operator("PATCH", "/api/admin/tenants/none", json!({"disabled": true})).await.refused(404, "NOT_FOUND");
    let timeouts = json!({"node_timeout_secs": 4});
    plane.operator("PATCH", "/api/admin/clusters/none", timeouts).await.refused(404, "NOT_FOUND");

    for (wait, status) in [("31", 400), ("-1", 400), ("x", 422), ("1.5", 422)] {
        let answer = plane.agent(&world.node, "GET", &format!("placements?wait_secs={wait}"), Value::Null).await;
        assert_eq!(answer.status, status, "{wait}");
        assert_eq!(answer.body["details"]["field"], "wait_secs", "{wait}");
    }

    assert_eq!(plane.view().await.revision(), before, "something was stored");
}

/// A connection stays usable after every kind of error.
#[tokio::test]
async fn connections_survive_errors() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let world = World::start().await;
    let mount = crate::server::into_mount(std::sync::Arc::clone(&world.plane.quilt));
    let server = quilt_kube_api::Server::new(super::api(&world.plane.replica), vec![mount]);

    let (mut client, connection) = tokio::io::duplex(64 << 10);
    let serving = tokio::spawn(async move {
        server.serve_connection(connection, quilt_kube_api::access::identity::PeerCertificate(None)).await.is_ok()
    });

    let own = format!("x-api-key: {}\r\n", world.plane.key);
    let some = "x".repeat(300 << 10);
    let large = "x".repeat((4 << 20) + 1);
    let requests: [(&str, &str, &str, &str, u16); 10] = [
        ("POST", "/api/clusters", &own, "{", 400),
        ("GET", "/api/clusters", &own, "", 200),
        ("POST", "/api/clusters", &own, &large, 413),
        ("GET", "/api/clusters", &own, "", 200),
        ("POST", "/api/clusters", "", &some, 401),
        ("POST", "/api/clusters", "x-api-key: qk_no\r\n", &some, 401),
        ("POST", "/api/clusters/none/nothing", &own, &some, 404),
        ("PUT", "/api/clusters", &own, &some, 405),
        ("GET", "/api/clusters", &own, &some, 200),
        ("POST", "/api/clusters", &own, "{\"name\": 7}", 422),
    ];

    for (method, path, headers, body, status) in requests {
        let head = format!("{method} {path} HTTP/1.1\r\nhost: x\r\n{headers}content-length: {}\r\n\r\n", body.len());
        let exchange = async {
            client.write_all(head.as_bytes()).await.expect("sent");
            client.write_all(body.as_bytes()).await.expect("sent");
            let mut answer = Vec::new();
            let mut length = None;
            loop {
                let mut buffer = [0; 4096];
                let count = client.read(&mut buffer).await.expect("received");
                assert!(count > 0, "{method} {path}: the connection was closed");
                answer.extend_from_slice(&buffer[..count]);

                let text = String::from_utf8_lossy(&answer).into_owned();
                let Some((head, rest)) = text.split_once("\r\n\r\n") else { continue };
                let known = length.get_or_insert_with(|| {
                    let mut lines = head.lines().filter_map(|line| line.split_once(": "));
                    let found = lines.find(|(name, _)| name.eq_ignore_ascii_case("content-length"));
                    found.expect("a length").1.parse::<usize>().expect("a number")
                });
                if rest.len() >= *known {
                    break text;
                }
            }
        };

        let answer = tokio::time::timeout(LONG, exchange).await.expect("answered in time");
        assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{method} {path}: {answer}");
    }

    drop(client);
    assert!(serving.await.expect("served"));
}
