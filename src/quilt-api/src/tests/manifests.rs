//! Tests *manifests*, texts with Kubernetes objects that are applied in one transaction: what an apply stores, what a
//! diff announces before it, and what is refused. Requests alternate between two API servers with the same state. An
//! *application* is the named set of objects that were applied together. The *report* of a diff or an apply lists its
//! changes, warnings and errors.

mod export;
mod pod_security;
mod prune;
mod removed_fields;

use std::sync::atomic::{AtomicUsize, Ordering};

use http::Request;
use http_body_util::BodyExt;
use quilt_kube_api::store::{CONFIG_MAPS, DEPLOYMENTS, ENDPOINTS, NAMESPACES, SERVICES};
use serde_json::{Value, json};

use super::{Answer, Plane};

/// Two API servers with one cluster.
struct World {
    planes: [Plane; 2],
    cluster: String,
    turn: AtomicUsize,
}

impl World {
    async fn start() -> Self {
        let plane = Plane::start().await;
        let cluster = plane.cluster("c", "10.42.0.0/16", 24).await;
        let other = plane.other();
        Self { planes: [plane, other], cluster, turn: AtomicUsize::new(0) }
    }

    fn next(&self) -> &Plane {
        &self.planes[self.turn.fetch_add(1, Ordering::Relaxed) % 2]
    }

    async fn post(&self, route: &str, mut body: Value) -> Answer {
        if body["cluster_id"].is_null() && route != "validate" {
            body["cluster_id"] = json!(self.cluster);
        }
        self.next().tenant("POST", &format!("/api/k8s/{route}"), body).await
    }

    /// Applies a manifest as application `shop`, after checking that a diff announces exactly the same.
    async fn apply(&self, manifest: &str, options: Value) -> Value {
        let mut body = json!({"application": "shop", "manifest": manifest});
        body.as_object_mut().expect("object").extend(options.as_object().cloned().unwrap_or_default());

        let diff = self.post("diff", body.clone()).await.expect(200);
        let applied = self.post("apply", body).await.expect(202);
        for field in ["cluster_id", "application", "summary", "diff", "warnings", "errors"] {
            assert_eq!(diff[field], applied[field], "{field}");
        }

        let id = applied["operation_id"].as_str().expect("id");
        let path = format!("/api/k8s/applies/{id}?cluster_id={}", applied["cluster_id"].as_str().expect("id"));
        assert_eq!(self.next().tenant("GET", &path, Value::Null).await.expect(200), applied);
        applied
    }

    async fn get(&self, rest: &str) -> Answer {
        let separator = if rest.contains('?') { '&' } else { '?' };
        let path = format!("/api/k8s/{rest}{separator}cluster_id={}", self.cluster);
        self.next().tenant("GET", &path, Value::Null).await
    }

    async fn apply_objects(&self, objects: &Value, options: Value) -> Value {
        self.apply(&objects.to_string(), options).await
    }

    /// Sends a request to the Kubernetes API. `PATCH` is a merge patch, and `APPLY` a server-side apply.
    async fn send(&self, cluster: &str, method: &str, path: &str, body: &Value) -> Answer {
        let (method, media_type) = match method {
            "PATCH" => (method, "application/merge-patch+json"),
            "APPLY" => ("PATCH", "application/apply-patch+yaml"),
            _ => (method, "application/json"),
        };

        let plane = self.next();
        let request = Request::builder().method(method).uri(format!("/clusters/{cluster}{path}"));
        let request =
            request.header("authorization", format!("Bearer {}", plane.key)).header("content-type", media_type);
        let answer = plane.kubernetes().handle(request.body(super::text(body).into()).expect("a request")).await;

        let (parts, body) = answer.expect("an answer").into_parts();
        let bytes = body.collect().await.expect("a body").to_bytes();
        Answer {
            status: parts.status.as_u16(),
            headers: parts.headers,
            body: serde_json::from_slice(&bytes).expect("JSON"),
        }
    }

    /// Writes through the Kubernetes API, and returns the warnings.
    async fn write(&self, method: &str, path: &str, body: &Value) -> Vec<String> {
        let Answer { status, headers, body } = self.send(&self.cluster, method, path, body).await;
        assert!(status < 300, "{method} {path}: {body}");
        headers.get_all("warning").iter().map(|warning| warning.to_str().expect("ASCII").to_owned()).collect()
    }

    /// Reads through the Kubernetes API.
    async fn kubernetes(&self, cluster: &str, path: &str) -> (u16, Value) {
        let answer = self.send(cluster, "GET", path, &Value::Null).await;
        (answer.status, answer.body)
    }

    async fn object(&self, path: &str) -> Value {
        let (status, object) = self.kubernetes(&self.cluster, path).await;
        assert_eq!(status, 200, "{object}");
        object
    }
}

/// Returns the action, kind, namespace and name of each object in a diff.
fn actions(report: &Value) -> Vec<String> {
    let text = |entry: &Value, field: &str| entry[field].as_str().unwrap_or("-").to_owned();
    let diff = report["diff"].as_array().expect("a list").iter();
    diff.map(|entry| ["action", "kind", "namespace", "name"].map(|field| text(entry, field)).join(" ")).collect()
}

fn codes(issues: &Value) -> Vec<&str> {
    issues.as_array().expect("a list").iter().map(|issue| issue["code"].as_str().expect("a code")).collect()
}

const SHOP: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: shop}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
      - {name: web, image: "web:1", volumeMounts: [{name: files, mountPath: /files}]}
      volumes:
      - {name: files, configMap: {name: files, defaultMode: 0644}}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Secret
metadata: {name: key, namespace: shop}
stringData: {token: "0123"}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: files}
data: {on: "yes"}
---
apiVersion: v1
kind: Namespace
metadata: {name: shop}
"#;

/// A manifest is stored as a whole, although its Namespace comes after the objects in it. Applying it again changes
/// nothing, although the server has added defaults and addresses to the objects.
#[tokio::test]
async fn a_manifest_is_applied_once() {
    let world = World::start().await;

    let applied = world.apply(SHOP, json!({})).await;
    assert_eq!(applied["status"], "succeeded", "{applied}");
    assert_eq!(applied["dry_run"], false, "{applied}");
    assert_eq!(
        applied["summary"],
        json!({"cluster_id": world.cluster, "application": "shop", "created": 5, "updated": 0, "deleted": 0, "unchanged": 0})
    );
    assert_eq!(
        actions(&applied),
        [
            "create Deployment shop web",
            "create Service shop web",
            "create Secret shop key",
            "create ConfigMap default files",
            "create Namespace - shop"
        ]
    );
    assert_eq!(applied["errors"], json!([]));
    assert_eq!(applied["warnings"], json!([]));

    let paths = [
        "/apis/apps/v1/namespaces/shop/deployments/web",
        "/api/v1/namespaces/shop/services/web",
        "/api/v1/namespaces/shop/secrets/key",
        "/api/v1/namespaces/default/configmaps/files",
        "/api/v1/namespaces/shop",
    ];
    let mut before = Vec::new();
    for path in paths {
        let object = world.object(path).await;
        assert_eq!(object["metadata"]["labels"]["quilt.sh/application"], "shop");
        let manager = &object["metadata"]["managedFields"][0];
        assert_eq!(manager["manager"], "quilt-apply", "{path}");
        assert_eq!(manager["operation"], "Apply", "{path}");
        before.push(object);
    }
    assert_eq!(before[0]["spec"]["template"]["spec"]["volumes"][0]["configMap"]["defaultMode"], 0o644);
    assert_eq!(before[2]["data"]["token"], "MDEyMw==");
    assert_eq!(before[3]["data"]["on"], "yes");

    let again = world.apply(SHOP, json!({})).await;
    assert_eq!(again["summary"]["unchanged"], 5, "{again}");
    assert_ne!(again["operation_id"], applied["operation_id"]);
    for (path, before) in paths.into_iter().zip(before) {
        assert_eq!(world.object(path).await, before);
    }

    let workloads = format!("/api/clusters/{}/workloads", world.cluster);
    let workloads = world.next().tenant("GET", &workloads, Value::Null).await.expect(200);
    assert_eq!(workloads["workloads"][0]["source"]["name"], "web", "{workloads}");
}

/// An update names each field that the manifest changes, and nothing else. Secret values are not shown.
#[tokio::test]
async fn a_diff_names_the_fields() {
    let world = World::start().await;
    world.apply(SHOP, json!({})).await;

    let next = SHOP.replace("replicas: 2", "replicas: 3").replace("web:1", "web:2").replace("\"0123\"", "\"4567\"");
    let next = next.replace("{port: 80}", "{port: 80, targetPort: 8080}");
    let applied = world.apply(&next, json!({})).await;

    let changes = |index: usize| applied["diff"][index]["changes"].clone();
    assert_eq!(
        changes(0),
        json!([
            {"path": "spec.replicas", "from": 2, "to": 3},
            {"path": "spec.template.spec.containers[web].image", "from": "web:1", "to": "web:2"},
        ])
    );
    assert_eq!(changes(1), json!([{"path": "spec.ports[80/TCP].targetPort", "from": 80, "to": 8080}]));
    assert_eq!(changes(2), json!([{"path": "data.token", "from": "***", "to": "***"}]));
    assert_eq!(applied["summary"]["updated"], 3);
    assert_eq!(applied["summary"]["unchanged"], 2);
    assert_eq!(world.object("/apis/apps/v1/namespaces/shop/deployments/web").await["spec"]["replicas"], 3);
}

const DATABASES: &str = r#"
apiVersion: example.com/v1
kind: Database
metadata: {name: main}
spec: {engine: postgres}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: databases.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: databases, kind: Database}
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            required: [engine]
            properties:
              engine: {type: string, enum: [mysql, postgres]}
              replicas: {type: integer, default: 1}
"#;

/// Custom objects and their CustomResourceDefinition are stored in one transaction, and served at once. The objects are
/// validated against its schema.
#[tokio::test]
async fn custom_objects_come_with_their_definition() {
    let world = World::start().await;

    let wrong = world.apply(&DATABASES.replace("engine: postgres", "engine: sqlite"), json!({})).await;
    assert_eq!(wrong["status"], "failed", "{wrong}");
    assert_eq!(codes(&wrong["errors"]), vec!["INVALID_FIELD"], "{wrong}");
    assert_eq!(wrong["errors"][0]["field_path"], "spec.engine");
    let definition = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/databases.example.com";
    assert_eq!(world.kubernetes(&world.cluster, definition).await.0, 404);

    let applied = world.apply(DATABASES, json!({})).await;
    assert_eq!(applied["summary"]["created"], 2, "{applied}");
    let path = "/apis/example.com/v1/namespaces/default/databases/main";
    let database = world.object(path).await;
    assert_eq!(database["spec"], json!({"engine": "postgres", "replicas": 1}));

    let before = world.object(definition).await;
    let again = world.apply(DATABASES, json!({})).await;
    assert_eq!(again["summary"]["unchanged"], 2, "{again}");
    assert_eq!(world.object(path).await, database);
    assert_eq!(world.object(definition).await, before);

    // The second definition declares a kind that the first already has. So it is stored but not established, and it is
    // left to the controller to report the conflict.
    let other = DATABASES.replace("databases", "dbs").replace("name: main", "name: other");
    let conflict = world
        .apply(
            &other.replace("kind: Database\nmetadata: {name: other}", "kind: Database\nmetadata: {name: x}"),
            json!({}),
        )
        .await;
    assert_eq!(conflict["summary"]["created"], 2, "the object belongs to the first definition: {conflict}");
    let (_, second) = world.kubernetes(&world.cluster, &definition.replace("databases", "dbs")).await;
    assert!(!quilt_values::condition::is_true(&second, "Established"), "{second}");
}

/// A custom object that is not in the storage version can be stored only through the conversion webhook of its
/// CustomResourceDefinition. In this test the server is not allowed to call that webhook.
#[tokio::test]
async fn webhooks_convert_the_objects_of_manifests() {
    let world = World::start().await;
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let version = |name: &str| json!({"name": name, "served": true, "storage": name == "v1", "schema": schema});
    // The smallest certificate that passes the check which is made before a webhook is called.
    let bundle = "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0tCk1BY3dBREFBQXdFQQotLS0tLUVORCBDRVJUSUZJQ0FURS0tLS0t";
    let config = json!({"url": "https://127.0.0.1:1/convert", "caBundle": bundle});
    let webhook = json!({"conversionReviewVersions": ["v1"], "clientConfig": config});
    let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "databases.example.com"}, "spec": {"group": "example.com", "scope": "Namespaced",
            "names": {"plural": "databases", "singular": "database", "kind": "Database", "listKind": "DatabaseList"},
            "conversion": {"strategy": "Webhook", "webhook": webhook}, "versions": [version("v1"), version("v2")]}});
    world.apply(&definition.to_string(), json!({})).await;

    let object = |version: &str| {
        let object =
            json!({"apiVersion": format!("example.com/{version}"), "kind": "Database", "metadata": {"name": "a"}});
        object.to_string()
    };
    let applied = world.apply(&object("v1"), json!({})).await;
    assert_eq!(applied["summary"]["created"], 1, "{applied}");

    for route in ["diff", "apply"] {
        let refused = world.post(route, json!({"application": "shop", "manifest": object("v2")})).await.expect(500);
        assert!(
            refused["error"].as_str().is_some_and(|text| text.contains("--webhook-allow 127.0.0.1:1")),
            "{refused}"
        );
    }
}

/// Every Service of a manifest gets its own addresses and node port, although one transaction creates them all.
#[tokio::test]
async fn addresses_are_given_once() {
    let world = World::start().await;
    let service = |number: usize| {
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": format!("s{number}")},
            "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]}})
        .to_string()
    };

    let manifest: Vec<String> = (0..200).map(service).collect();
    assert_eq!(world.apply(&manifest.join("\n"), json!({})).await["summary"]["created"], 200);

    let view = world.next().view().await;
    let services = SERVICES.list(&view, &world.cluster, |_| true).expect("read");
    let services = services.iter().filter(|service| service.name().starts_with('s')).map(|service| &service.value);
    let mut taken = std::collections::BTreeSet::new();
    for service in services {
        let port = service["spec"]["ports"][0]["nodePort"].to_string();
        let balancer = service["status"]["loadBalancer"]["ingress"][0]["ip"].to_string();
        assert!(taken.insert(service["spec"]["clusterIP"].to_string()));
        assert!(taken.insert(port));
        assert!(taken.insert(balancer));
    }
    assert_eq!(taken.len(), 600);

    // The node port of a pruned Service can be taken by a new Service of the same manifest.
    let free = (30_000..).find(|port: &u16| !taken.contains(&port.to_string())).expect("a free port");
    let fixed = |name: &str| {
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
            "spec": {"type": "NodePort", "ports": [{"port": 80, "nodePort": free}]}})
        .to_string()
    };

    let body = json!({"application": "ports", "prune": true, "manifest": fixed("one")});
    world.post("apply", body).await.expect(202);
    let body = json!({"application": "ports", "prune": true, "manifest": fixed("two")});
    let moved = world.post("apply", body).await.expect(202);
    assert_eq!(actions(&moved), ["create Service default two", "delete Service default one"], "{moved}");
}

fn config_map(name: &str, more: &str) -> String {
    format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\n{more}\n---\n")
}

/// If one object is invalid, none is stored, and every error is reported with the line of its object.
#[tokio::test]
async fn nothing_is_stored_if_one_object_is_invalid() {
    let world = World::start().await;
    let manifest = [
        config_map("one", ""),
        config_map("two", "data: {a: 1}"),
        config_map("Three", ""),
        config_map("four", "metadatas: {}"),
        "apiVersion: apps/v1beta1\nkind: Deployment\nmetadata: {name: five}\n---\n".into(),
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: six, namespace: nowhere}\n---\n".into(),
        config_map("one", ""),
        "kind: ConfigMap\n---\n".into(),
        "apiVersion: example.com/v1\nkind: Thing\nmetadata: {name: x}\n---\n".into(),
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {generateName: x-}\n---\n".into(),
    ]
    .concat();

    let failed = world.apply(&manifest, json!({})).await;
    assert_eq!(failed["status"], "failed");
    assert_eq!(failed["diff"], json!([]));

    let mut found = codes(&failed["errors"]);
    found.sort_unstable();
    let expected = [
        "DUPLICATE_OBJECT",
        "INVALID_FIELD",
        "INVALID_FIELD",
        "INVALID_FIELD",
        "INVALID_OBJECT",
        "NAMESPACE_NOT_FOUND",
        "UNKNOWN_KIND",
        "UNKNOWN_KIND",
    ];
    assert_eq!(found, expected, "{:#}", failed["errors"]);
    assert_eq!(codes(&failed["warnings"]), ["UNKNOWN_FIELD"]);

    let errors = failed["errors"].as_array().expect("a list");
    let find = |code: &str| errors.iter().find(|error| error["code"] == code).expect(code);
    assert_eq!(find("UNKNOWN_KIND")["hint"], "use apiVersion apps/v1");

    let shouted = world.apply("apiVersion: V1\nkind: configmap\nmetadata: {name: a}\n", json!({})).await;
    assert_eq!(shouted["errors"][0]["hint"], "write ConfigMap with apiVersion v1");
    assert!(
        find("NAMESPACE_NOT_FOUND")["message"].as_str().expect("text").starts_with("ConfigMap nowhere/six on line ")
    );

    let maps = CONFIG_MAPS.list(&world.next().view().await, &world.cluster, |_| true).expect("read");
    assert!(
        maps.iter().all(|map| map.name() == "kube-root-ca.crt" || map.namespace().starts_with("kube-")),
        "{maps:?}"
    );
}

/// An existing object that belongs to no application is adopted with a warning, but an object of another application is
/// not touched. A strict request turns warnings into errors.
#[tokio::test]
async fn applications_own_their_objects() {
    let world = World::start().await;
    let map = json!({"metadata": {"name": "a", "namespace": "default"}, "data": {"k": "1"}});
    world.next().make(CONFIG_MAPS, &world.cluster, map).await;
    let manifest = config_map("a", "data: {k: '1'}");

    let strict = world.apply(&manifest, json!({"strict": true})).await;
    assert_eq!(codes(&strict["errors"]), ["ADOPTED"]);

    let adopted = world.apply(&manifest, json!({})).await;
    assert_eq!(codes(&adopted["warnings"]), vec!["ADOPTED"]);
    assert_eq!(actions(&adopted), ["update ConfigMap default a"]);
    assert_eq!(
        adopted["diff"][0]["changes"],
        json!([{"path": "metadata.labels", "from": null, "to": {"quilt.sh/application": "shop"}}])
    );

    let other = world.apply(&manifest, json!({"application": "other"})).await;
    assert_eq!(codes(&other["errors"]), ["OWNED_BY_OTHER_APPLICATION"]);

    let typo = manifest.replace("\ndata:", "\ndota:");
    assert_eq!(codes(&world.apply(&typo, json!({"strict": true})).await["errors"]), ["UNKNOWN_FIELD"]);
    assert_eq!(codes(&world.apply(&typo, json!({})).await["warnings"]), ["UNKNOWN_FIELD"]);
}

/// Only a request with `prune` deletes the application's objects that the manifest lacks. It spares objects of other
/// applications, objects that controllers have made, and objects that cannot be deleted.
#[tokio::test]
async fn pruning_deletes_what_the_manifest_lacks() {
    let world = World::start().await;
    let system = "apiVersion: v1\nkind: Namespace\nmetadata: {name: default}\n---\n";
    world.apply(&[config_map("a", ""), config_map("b", ""), system.into()].concat(), json!({})).await;
    world.apply(&config_map("c", ""), json!({"application": "other"})).await;
    let labels = json!({"quilt.sh/application": "shop"});
    let derived = json!({"metadata": {"name": "derived", "namespace": "default", "labels": labels}});
    world.next().make(ENDPOINTS, &world.cluster, derived).await;

    assert_eq!(world.apply(&config_map("a", ""), json!({})).await["summary"]["deleted"], 0);
    let dry = world.apply(&config_map("a", ""), json!({"prune": true, "dry_run": true})).await;
    assert_eq!(dry["dry_run"], true);
    assert_eq!(dry["summary"]["deleted"], 1);

    let pruned = world.apply(&config_map("a", ""), json!({"prune": true})).await;
    assert_eq!(actions(&pruned), ["unchanged ConfigMap default a", "delete ConfigMap default b"]);
    assert_eq!(codes(&pruned["warnings"]), ["NOT_PRUNED"]);

    let view = world.next().view().await;
    let has = |name| CONFIG_MAPS.get(&view, &world.cluster, "default", name).expect("read").is_some();
    assert!(has("a"));
    assert!(!has("b"));
    assert!(has("c"));
    assert!(ENDPOINTS.get(&view, &world.cluster, "default", "derived").expect("read").is_some());
    assert!(NAMESPACES.get(&view, &world.cluster, "", "default").expect("read").is_some());
}

/// A dry run stores nothing but its report.
#[tokio::test]
async fn a_dry_run_changes_no_object() {
    let world = World::start().await;

    let dry = world.apply(SHOP, json!({"dry_run": true})).await;
    assert_eq!(dry["status"], "succeeded");
    assert_eq!(dry["summary"]["created"], 5);
    assert!(DEPLOYMENTS.list(&world.next().view().await, &world.cluster, |_| true).expect("read").is_empty());

    assert_eq!(world.apply(SHOP, json!({})).await["summary"]["created"], 5);
}

/// Validation needs no cluster. Custom kinds can be checked only if the manifest defines them.
#[tokio::test]
async fn manifests_are_validated_without_a_cluster() {
    let world = World::start().await;
    let validate = async |manifest: &str, strict: bool| {
        world.post("validate", json!({"manifest": manifest, "strict": strict, "namespace": "x"})).await.expect(200)
    };

    let good = validate(SHOP, true).await;
    assert_eq!(good["valid"], true, "{good}");
    assert_eq!(good["errors"], json!([]), "{good}");
    assert_eq!(
        good["resources"][3],
        json!({"api_version": "v1", "kind": "ConfigMap", "name": "files", "namespace": "x"})
    );
    assert_eq!(good["resources"][4]["namespace"], Value::Null);

    let bad = validate(&SHOP.replace("replicas: 2", "replicas: -2").replace("port: 80", "port: eighty"), false).await;
    assert_eq!(bad["valid"], false, "{bad}");
    assert_eq!(codes(&bad["errors"]), vec!["INVALID_FIELD"; 2], "{bad}");
    assert_eq!(bad["errors"][0]["field_path"], "spec.replicas");

    assert_eq!(validate(DATABASES, true).await["valid"], true);
    assert_eq!(codes(&validate(&DATABASES.replace("postgres}", "x}"), false).await["errors"]), ["INVALID_FIELD"]);
    let only = DATABASES.split("---").next().expect("a document");
    assert_eq!(codes(&validate(only, false).await["warnings"]), ["KIND_NOT_BUILT_IN"]);
    assert_eq!(validate(only, true).await["valid"], false);

    for (version, kind, hint) in [
        ("extensions/v1beta1", "DaemonSet", "use apiVersion apps/v1"),
        ("networking.k8s.io/v1beta1", "Ingress", "use apiVersion networking.k8s.io/v1"),
        ("policy/v1beta1", "PodSecurityPolicy", "pod-security.kubernetes.io/enforce"),
    ] {
        let outdated = validate(&format!("apiVersion: {version}\nkind: {kind}\nmetadata: {{name: a}}"), false).await;
        assert_eq!(codes(&outdated["errors"]), ["UNKNOWN_KIND"]);
        assert!(outdated["errors"].to_string().contains(hint), "{outdated}");
    }
}

/// A manifest that cannot be parsed is refused with the position of the error. Manifests that are too large are refused
/// before anything is written.
#[tokio::test]
async fn unreadable_manifests_are_refused() {
    let world = World::start().await;
    for route in ["validate", "diff", "apply"] {
        for (manifest, place) in
            [("a: 1\nb: [1\n", "line 2, column 4"), ("# nothing\n", "no object"), ("text", "line 1")]
        {
            let refused = world.post(route, json!({"manifest": manifest})).await;
            refused.refused(400, "BAD_REQUEST");
            assert!(refused.body["error"].as_str().expect("text").contains(place), "{route}: {}", refused.body);
        }
        let many = json!({"manifest": "a: 1\n---\n".repeat(1_001)});
        world.post(route, many).await.refused(413, "PAYLOAD_TOO_LARGE");
    }

    // With their `managedFields`, these objects are twice as large in the store as in the manifest.
    let large = |name: usize| {
        let data: serde_json::Map<String, Value> = (0..3_300).map(|key| (format!("{key:0>200}"), json!("x"))).collect();
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": format!("m{name}")}, "data": data})
            .to_string()
    };
    let manifest: String = (0..5).map(large).collect();

    let before = world.next().view().await.revision();
    for route in ["diff", "apply"] {
        let refused = world.post(route, json!({"manifest": manifest})).await;
        refused.refused(413, "PAYLOAD_TOO_LARGE");
        assert!(refused.body["error"].as_str().expect("text").contains("one transaction"), "{}", refused.body);
    }
    assert_eq!(world.next().view().await.revision(), before);
}

/// An apply that is repeated with the same idempotency key gets the report of the first apply, even if that failed. The
/// key cannot be used for another cluster.
#[tokio::test]
async fn an_apply_can_be_repeated() {
    let world = World::start().await;
    let second = world.next().cluster("d", "10.43.0.0/16", 24).await;
    let send = async |key: &str, cluster: &str, manifest: &str| {
        let plane = world.next();
        let body = json!({"cluster_id": cluster, "manifest": manifest}).to_string();
        let headers = [("X-Api-Key", plane.key.as_str()), ("Idempotency-Key", key)];
        plane.send("POST", "/api/k8s/apply", &headers, body).await
    };

    for (name, status) in [("good", "succeeded"), ("Bad", "failed")] {
        let manifest = config_map(name, "");
        let first = send(name, &world.cluster, &manifest).await.expect(202);
        assert_eq!(first["status"], status);

        let before = world.next().view().await.revision();
        let again = send(name, &world.cluster, &manifest).await;
        assert!(again.headers.contains_key("idempotency-replayed"));
        assert_eq!(again.expect(202), first);

        send(name, &world.cluster, &config_map("other", "")).await.refused(409, "IDEMPOTENCY_KEY_REUSED");
        assert_eq!(world.next().view().await.revision(), before);
        send(name, &second, &manifest).await.refused(409, "IDEMPOTENCY_KEY_REUSED");
    }

    for _ in 0..2 {
        send("unknown", "none", &config_map("a", "")).await.refused(404, "NOT_FOUND");
    }
}

/// The objects of an application are listed, read and deleted by their id. Values of Secrets are shown only on request.
#[tokio::test]
async fn resources_of_an_application() {
    let world = World::start().await;
    world.apply(SHOP, json!({})).await;
    world.apply(&config_map("other", ""), json!({"application": "other"})).await;

    let names = async |query: &str| {
        let list = world.get(&format!("resources{query}")).await.expect(200);
        let rows = list["resources"].as_array().cloned().expect("a list");
        rows.iter()
            .map(|row| format!("{}/{}", row["kind"].as_str().expect("kind"), row["name"].as_str().expect("name")))
            .collect::<Vec<_>>()
    };

    assert_eq!(
        names("?application=shop").await,
        ["ConfigMap/files", "Namespace/shop", "Service/web", "Deployment/web"]
    );
    assert_eq!(names("?application=shop&include_secrets=true&kind=secret").await, ["Secret/key"]);
    assert_eq!(names("?kind=configmaps").await, ["ConfigMap/files", "ConfigMap/other"]);

    let list = world.get("resources?kind=Deployment").await.expect(200);
    let row = &list["resources"][0];
    let id = row["id"].as_str().expect("id");
    let created = row["created_at"].as_u64().expect("a time");
    assert_eq!(
        row,
        &json!({"id": id, "api_version": "apps/v1", "kind": "Deployment", "name": "web", "namespace": "shop",
            "application": "shop", "created_at": created, "updated_at": created})
    );

    let detail = world.get(&format!("resources/{id}")).await.expect(200);
    assert_eq!(&detail["resource"], row);
    assert_eq!(detail["normalized_spec"]["replicas"], 2);
    assert!(detail["raw_manifest"].as_str().expect("text").starts_with("apiVersion: apps/v1\nkind: Deployment\n"));

    let secrets = world.get("resources?kind=secrets&include_secrets=true").await.expect(200);
    let secret = format!("resources/{}", secrets["resources"][0]["id"].as_str().expect("id"));
    assert_eq!(world.get(&secret).await.expect(200)["normalized_spec"]["data"], json!({"token": "***"}));
    let shown = world.get(&format!("{secret}?include_secrets=true")).await.expect(200);
    assert_eq!(shown["normalized_spec"]["data"], json!({"token": "MDEyMw=="}));

    let path = format!("/api/k8s/resources/{id}?cluster_id={}", world.cluster);
    assert_eq!(world.next().tenant("DELETE", &path, Value::Null).await.expect(200), json!({"success": true}));
    for method in ["GET", "DELETE"] {
        world.next().tenant(method, &path, Value::Null).await.refused(404, "NOT_FOUND");
    }
    assert_eq!(names("?application=shop&kind=deploy").await, [""; 0]);

    for route in ["resources", "resources/x", "applies/x"] {
        let path = format!("/api/k8s/{route}");
        world.next().tenant("GET", &path, Value::Null).await.refused(422, "UNPROCESSABLE_ENTITY");
        let foreign = format!("{path}?cluster_id=none");
        world.next().tenant("GET", &foreign, Value::Null).await.refused(404, "NOT_FOUND");
    }
}

/// An exported application can be applied to another cluster, which then exports the same.
#[tokio::test]
async fn an_export_can_be_applied_elsewhere() {
    let world = World::start().await;
    let job = "---\napiVersion: batch/v1\nkind: Job\nmetadata: {name: once}\nspec:\n  template:\n    spec:\n      \
               restartPolicy: Never\n      containers: [{name: a, image: b}]\n";
    let fixed = "---\napiVersion: v1\nkind: Service\nmetadata: {name: fixed}\nspec: {type: NodePort, ports: [{port: 80, \
                 nodePort: 30080}]}\n";
    let system = "---\napiVersion: v1\nkind: Namespace\nmetadata: {name: default}\n";
    world.apply(&[SHOP, "---", DATABASES, job, fixed, system].concat(), json!({})).await;

    let export = async |cluster: &str, format: &str| {
        let body = json!({"cluster_id": cluster, "application": "shop", "include_secrets": true, "format": format});
        world.post("export", body).await.expect(200)
    };
    let other = world.next().cluster("d", "10.43.0.0/16", 24).await;

    let yaml = export(&world.cluster, "yaml").await;
    assert_eq!(yaml["documents"], 9, "{yaml}");
    assert_eq!(yaml["omitted_secrets"], 0, "{yaml}");
    let text = yaml["output"].as_str().expect("text");
    for part in ["uid", "resourceVersion", "managedFields", "status:", "clusterIP", "creationTimestamp", "generation"] {
        assert!(!text.contains(part), "{part} in {text}");
    }

    let body = json!({"cluster_id": other, "application": "shop", "manifest": text, "strict": false});
    let applied = world.post("apply", body).await.expect(202);
    assert_eq!(applied["status"], "succeeded", "{applied}");
    assert_eq!(applied["summary"]["created"], 9, "{applied}");
    assert_eq!(export(&other, "yaml").await["output"], yaml["output"]);
    let (_, service) = world.kubernetes(&other, "/api/v1/namespaces/default/services/fixed").await;
    assert_eq!(service["spec"]["ports"][0]["nodePort"], 30080);

    // Applied to the cluster that it comes from, the export creates nothing.
    let json = export(&world.cluster, "json").await;
    let again = world.apply(json["output"].as_str().expect("text"), json!({})).await;
    assert_eq!(again["summary"]["created"], 0, "{again}");

    let without = world.post("export", json!({"application": "shop"})).await.expect(200);
    assert_eq!(without["documents"], 8);
    assert_eq!(without["omitted_secrets"], 1);
}

/// `/api/k8s/schema` lists the built-in kinds, and the limits on the size of a manifest.
#[tokio::test]
async fn the_schema_lists_kinds() {
    let world = World::start().await;
    let schema = world.next().tenant("GET", "/api/k8s/schema", Value::Null).await.expect(200);
    assert_eq!(schema["limits"], json!({"manifest_bytes": 4 << 20, "documents": 1_000}));

    let kinds = schema["kinds"].as_array().expect("a list");
    let deployment = json!({"api_version": "apps/v1", "kind": "Deployment", "plural": "deployments", "namespaced": true,
        "projects_to_workload": true});
    assert!(kinds.contains(&deployment), "{schema}");
    assert!(!kinds.iter().any(|kind| kind["kind"] == "Binding" || kind["kind"] == "TokenReview"));
    assert_eq!(kinds.iter().filter(|kind| kind["projects_to_workload"] == true).count(), 7);
}
