//! Tests admission webhooks and admission policies. The webhook runs in the process of the tests, on loopback.

use axum::body::Body;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{Method, Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use quilt_kube_api::{Api, ApiOptions, RootKey, Server};
use serde_json::{Value, json};
use tokio::sync::{Mutex, mpsc};

use crate::certificates::{self, REQUESTS};
use crate::custom::{APPLY, DATABASES, MERGE};
use crate::https_server::HttpsServer;
use crate::support::{CONFIG_MAPS, DEPLOYMENTS, PODS, Plane, TestResponse, config_map, deployment, pod};

const GROUP: &str = "/apis/admissionregistration.k8s.io/v1";

/// Answers an `AdmissionReview`, and sends its request to `seen`. The path says what the webhook does: `append-X`, for
/// example, adds `X` to the label `trace`.
async fn answer(request: Request<Incoming>, seen: mpsc::UnboundedSender<Value>) -> Response<Body> {
    let uri = request.uri().clone();
    let body = request.into_body().collect().await.expect("a body").to_bytes();
    let review: Value = serde_json::from_slice(&body).expect("JSON");
    let mut asked = review["request"].clone();
    asked["uri"] = json!(uri.to_string());
    let _ = seen.send(asked.clone());

    let add = |path: &str, value: Value| {
        let patch = json!([{"op": "add", "path": path, "value": value}]).to_string();
        json!({"allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(patch)})
    };
    let mut response = match uri.path() {
        "/allow" => json!({"allowed": true, "warnings": ["seen"]}),
        "/deny" => json!({"allowed": false, "warnings": ["seen"], "status": {"code": 403, "message": "no"}}),
        "/hang" => std::future::pending().await,
        "/sidecar" => add("/spec/containers/-", json!({"name": "sidecar", "image": "proxy"})),
        "/replicas" => add("/spec/replicas", json!(7)),
        "/count" => add("/spec/count", json!(7)),
        path => {
            let mut labels = asked["object"]["metadata"]["labels"].clone();
            let trace =
                format!("{}{}", labels["trace"].as_str().unwrap_or_default(), path.trim_start_matches("/append-"));
            labels["trace"] = json!(trace);
            add("/metadata/labels", labels)
        }
    };

    response["uid"] = asked["uid"].clone();
    let review = json!({"apiVersion": review["apiVersion"], "kind": "AdmissionReview", "response": response});
    Response::new(Body::from(review.to_string()))
}

fn rules(operation: &str, resources: &[&str]) -> Value {
    json!([{"operations": [operation], "apiGroups": ["*"], "apiVersions": ["*"], "resources": resources}])
}

fn warnings(response: &TestResponse) -> Vec<&str> {
    response.headers.get_all("warning").iter().map(|value| value.to_str().expect("text")).collect()
}

/// A control plane, a webhook server, and the admission requests that the server has received.
struct Fixture {
    plane: Plane,
    server: HttpsServer,
    seen: Mutex<mpsc::UnboundedReceiver<Value>>,
}

impl Fixture {
    async fn start() -> Self {
        let (sender, seen) = mpsc::unbounded_channel();
        let server = HttpsServer::start(move |request| answer(request, sender.clone())).await;
        let plane = server.plane().await;
        Self { plane, server, seen: Mutex::new(seen) }
    }

    /// Creates the configuration `name` with one webhook. `phase` is `mutating` or `validating`.
    async fn configure(&self, phase: &str, name: &str, path: &str, mut webhook: Value) {
        webhook["name"] = json!(format!("{name}.example.com"));
        webhook["clientConfig"] = self.server.client_config(path);
        webhook["sideEffects"] = json!("None");
        webhook["admissionReviewVersions"] = json!(["v1"]);
        let configuration = json!({"metadata": {"name": name}, "webhooks": [webhook]});

        let created = self.plane.post(&format!("{GROUP}/{phase}webhookconfigurations"), &configuration).await;
        assert_eq!(warnings(&created), [""; 0]);
        created.expect(201);
    }

    /// Returns the admission requests that the webhook has received since the last call.
    async fn seen(&self) -> Vec<Value> {
        let mut seen = self.seen.lock().await;
        std::iter::from_fn(|| seen.try_recv().ok()).collect()
    }

    /// Creates a policy `p` for new ConfigMaps with the label `checked`, and its binding `b`.
    async fn bind(&self, phase: &str, mut policy: Value, mut binding: Value) {
        let selector = json!({"matchExpressions": [{"key": "checked", "operator": "Exists"}]});
        policy["matchConstraints"] =
            json!({"resourceRules": rules("CREATE", &["configmaps"]), "objectSelector": selector});
        binding["policyName"] = json!("p");
        for (resource, name, spec) in [("policies", "p", policy), ("policybindings", "b", binding)] {
            let object = json!({"metadata": {"name": name}, "spec": spec});
            self.plane.post(&format!("{GROUP}/{phase}admission{resource}"), &object).await.expect(201);
        }
    }
}

/// Mutating webhooks run in the order of their names, and once more if they ask for reinvocation. Validating webhooks
/// see the result.
#[tokio::test]
async fn webhooks_run_in_order() {
    let world = Fixture::start().await;
    let rules = rules("CREATE", &["pods"]);
    world.configure("mutating", "c", "sidecar", json!({"rules": rules})).await;
    world.configure("mutating", "b", "append-b", json!({"rules": rules})).await;
    world.configure("mutating", "a", "append-a", json!({"rules": rules, "reinvocationPolicy": "IfNeeded"})).await;
    world.configure("validating", "d", "/allow", json!({"rules": rules})).await;

    let mut sent = pod("a");
    sent["metadata"] = json!({"generateName": "web-"});
    let response = world.plane.post(&format!("{PODS}?fieldManager=test"), &sent).await;
    assert_eq!(warnings(&response), ["299 - \"seen\""]);

    let created = response.expect(201);
    assert_eq!(created["metadata"]["labels"]["trace"], "aba");
    let sidecar = &created["spec"]["containers"][1];
    assert_eq!(sidecar["terminationMessagePolicy"], "File");
    assert_eq!(sidecar["volumeMounts"], created["spec"]["containers"][0]["volumeMounts"]);

    let seen = world.seen().await;
    let [first, _, _, _, last] = &seen[..] else { panic!("{seen:?}") };
    assert!(first["name"].is_null(), "{first}");
    assert!(first["object"]["metadata"]["uid"].is_null(), "{first}");
    assert_eq!(last["name"], created["metadata"]["name"]);
    assert_eq!(last["object"]["spec"], created["spec"]);
    assert_eq!(last["uri"], "/allow?timeout=10s");
    assert_eq!(last["userInfo"]["username"], "quilt:admin");
    assert_eq!(
        last["options"],
        json!({"kind": "CreateOptions", "apiVersion": "meta.k8s.io/v1", "fieldManager": "test"})
    );
}

/// Each request is reviewed once, with its own operation, kind and subresource.
#[tokio::test]
async fn every_operation_is_reviewed() {
    let world = Fixture::start().await;
    let plane = &world.plane;
    plane.post(PODS, &pod("a")).await.expect(201);
    plane.post(DEPLOYMENTS, &deployment("a", 1)).await.expect(201);
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    plane.post(accounts, &json!({"metadata": {"name": "a"}})).await.expect(201);
    world.configure("validating", "all", "deny", json!({"rules": rules("*", &["*/*"])})).await;

    let a = format!("{PODS}/a");
    let label = json!({"metadata": {"labels": {"b": "c"}}});
    let debug = json!({"spec": {"ephemeralContainers": [{"name": "debug", "image": "i"}]}});
    let applied = json!({"apiVersion": "v1", "kind": "ConfigMap"});
    let responses = [
        (plane.patch(&format!("{CONFIG_MAPS}/a?fieldManager=m"), APPLY, &applied).await, "CREATE ConfigMap"),
        (plane.patch(&format!("{a}?dryRun=All"), MERGE, &label).await, "UPDATE Pod dry"),
        (plane.patch(&format!("{a}/status"), MERGE, &label).await, "UPDATE Pod status"),
        (plane.patch(&format!("{a}/ephemeralcontainers"), MERGE, &debug).await, "UPDATE Pod ephemeralcontainers"),
        (
            plane.patch(&format!("{DEPLOYMENTS}/a/scale"), MERGE, &json!({"spec": {"replicas": 2}})).await,
            "UPDATE Scale scale",
        ),
        (plane.post(&format!("{a}/binding"), &json!({"target": {"name": "n"}})).await, "CREATE Binding binding"),
        (plane.post(&format!("{a}/eviction"), &json!({"metadata": {"name": "a"}})).await, "CREATE Eviction eviction"),
        (plane.post(&format!("{accounts}/a/token"), &json!({"spec": {}})).await, "CREATE TokenRequest token"),
        (plane.get(&format!("{a}/exec?command=ls&stdout=true")).await, "CONNECT PodExecOptions exec"),
        (plane.delete(&a, &json!({"propagationPolicy": "Orphan"})).await, "DELETE Pod"),
        (plane.delete(PODS, &Value::Null).await, "DELETE Pod"),
    ];

    let seen = world.seen().await;
    assert_eq!(seen.len(), responses.len(), "{seen:?}");
    assert_eq!(
        seen[8]["object"],
        json!({"kind": "PodExecOptions", "apiVersion": "v1", "stdout": true, "command": ["ls"]})
    );
    assert_eq!(seen[9]["options"]["propagationPolicy"], "Orphan");
    assert_eq!(seen[9]["object"], Value::Null);

    for ((response, expected), asked) in responses.into_iter().zip(seen) {
        let words = [&asked["operation"], &asked["kind"]["kind"], &asked["subResource"]];
        let mut words: Vec<&str> = words.into_iter().filter_map(Value::as_str).collect();
        if asked["dryRun"] == true {
            words.push("dry");
        }
        assert_eq!(words.join(" "), expected);
        assert_eq!(asked["name"], "a");
        assert_eq!(warnings(&response), ["299 - \"seen\""], "{expected}");
        assert_eq!(response.expect(403)["message"], "admission webhook \"all.example.com\" denied the request: no");
    }
}

#[tokio::test]
async fn webhooks_get_the_kind_and_the_version_of_their_rule() {
    let world = Fixture::start().await;
    let plane = &world.plane;
    plane.post(DEPLOYMENTS, &deployment("a", 1)).await.expect(201);
    world.configure("mutating", "a", "replicas", json!({"rules": rules("UPDATE", &["*/scale"])})).await;

    plane.patch(&format!("{DEPLOYMENTS}/a/scale"), MERGE, &json!({"spec": {"replicas": 2}})).await.expect(200);
    assert_eq!(plane.get(&format!("{DEPLOYMENTS}/a")).await.expect(200)["spec"]["replicas"], 7);

    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let version = |name| json!({"name": name, "served": true, "storage": name == "v1", "schema": schema});
    let spec = json!({"group": "example.com", "scope": "Namespaced", "versions": [version("v1"), version("v2")],
        "names": {"plural": "databases", "kind": "Database"}});
    plane.define(&json!({"metadata": {"name": "databases.example.com"}, "spec": spec})).await;

    let mut rules = rules("CREATE", &["databases"]);
    rules[0]["apiVersions"] = json!(["v2"]);
    world.configure("mutating", "b", "count", json!({"rules": rules})).await;
    world.configure("validating", "c", "deny", json!({"rules": rules, "matchPolicy": "Exact"})).await;

    let created = plane.post(DATABASES, &json!({"metadata": {"name": "a"}, "spec": {}})).await.expect(201);
    assert_eq!(created["apiVersion"], "example.com/v1");
    assert_eq!(created["spec"], json!({"count": 7}));
    let asked = world.seen().await.pop().expect("a call");
    assert_eq!(asked["object"]["apiVersion"], "example.com/v2");
    assert_eq!(asked["requestKind"]["version"], "v1");
}

/// While a webhook hangs, other writes and other webhooks work, and its configuration can be changed.
#[tokio::test]
async fn a_hanging_webhook_delays_only_what_it_matches() {
    let world = Fixture::start().await;
    let plane = &world.plane;
    let selector = json!({"matchLabels": {"kubernetes.io/metadata.name": "default"}});
    let hanging = json!({"rules": rules("*", &["*"]), "namespaceSelector": selector, "timeoutSeconds": 30});
    world.configure("validating", "slow", "hang", hanging).await;
    world.configure("mutating", "other", "append-a", json!({"rules": rules("CREATE", &["secrets"])})).await;

    let stuck = config_map("a");
    let secret = json!({"metadata": {"name": "a"}});
    let configuration = format!("{GROUP}/validatingwebhookconfigurations/slow");
    let meanwhile = async {
        for _ in 0..10 {
            world.seen.lock().await.recv().await.expect("a call");
        }
        let created = plane.post("/api/v1/namespaces/kube-system/secrets", &secret).await.expect(201);
        assert_eq!(created["metadata"]["labels"]["trace"], "a");
        let sooner = json!([{"op": "add", "path": "/webhooks/0/timeoutSeconds", "value": 1}]);
        plane.patch(&configuration, "application/json-patch+json", &sooner).await.expect(200);
    };
    tokio::select! {
        _ = futures::future::select_all((0..10).map(|_| Box::pin(plane.post(CONFIG_MAPS, &stuck)))) => panic!("answered"),
        () = Box::pin(meanwhile) => {}
    }

    let failed = plane.post(CONFIG_MAPS, &stuck).await.refusal(500, "InternalError");
    let expected = format!(
        "Internal error occurred: failed calling webhook \"slow.example.com\": failed to call webhook: \
         Post \"https://{}/hang?timeout=1s\": context deadline exceeded",
        world.server.address
    );
    assert_eq!(failed["message"], expected);

    plane.delete(&configuration, &Value::Null).await.expect(200);
    plane.post(CONFIG_MAPS, &stuck).await.expect(201);
}

/// A second API server on the same state lacks `--webhook-allow`, the list of hosts that it may call, and so does not
/// call the webhook.
#[tokio::test]
async fn only_allowed_urls_are_called() {
    let world = Fixture::start().await;
    world.configure("validating", "a", "allow", json!({"rules": rules("CREATE", &["configmaps"])})).await;
    world
        .configure("validating", "b", "deny", json!({"rules": rules("CREATE", &["pods"]), "failurePolicy": "Ignore"}))
        .await;

    let replica = world.plane.replica.clone();
    let api = Api::new(ApiOptions::new("test", RootKey::new([7; 32])), replica.clone());
    let strict = Plane { server: Server::new(api, Vec::new()), replica };

    let refused = strict.post(CONFIG_MAPS, &config_map("a")).await.expect(500);
    assert!(refused["message"].as_str().expect("text").contains("--webhook-allow"), "{refused}");
    strict.post(PODS, &pod("a")).await.expect(201);
    assert_eq!(world.seen().await, Vec::<Value>::new());
}

/// The server may compute the transaction that stores a CertificateSigningRequest's approval several times, and would
/// sign another certificate each time. So the webhook must be called only once, before the signing.
#[tokio::test]
async fn an_approval_is_reviewed_before_it_is_signed() {
    let world = Fixture::start().await;
    world.configure("validating", "a", "allow", json!({"rules": rules("UPDATE", &["*/approval"])})).await;
    let spec = json!({"request": certificates::request("jane", &[]), "usages": ["client auth"],
        "signerName": "kubernetes.io/kube-apiserver-client"});
    let created = world.plane.post(REQUESTS, &json!({"metadata": {"name": "a"}, "spec": spec})).await.expect(201);

    let approved =
        world.plane.put(&format!("{REQUESTS}/a/approval"), &certificates::decided(created, "Approved")).await;
    assert!(approved.expect(200)["status"]["certificate"].is_string());
    assert_eq!(world.seen().await.len(), 1);
}

fn checked(name: &str) -> Value {
    json!({"metadata": {"name": name, "labels": {"checked": "yes"}}})
}

#[tokio::test]
async fn a_policy_runs_for_each_parameter() {
    let world = Fixture::start().await;
    let plane = &world.plane;
    let allowed = "authorizer.serviceAccount('default', 'a').group('').resource('pods').check('get').allowed()";
    let policy = json!({"paramKind": {"apiVersion": "v1", "kind": "ConfigMap"}, "validations": [
        {"expression": "object.metadata.name != params.data.name", "messageExpression": "'see ' + params.metadata.name"},
        {"expression": format!("authorizer.path('/any').check('get').allowed() && !{allowed}")},
    ]});
    let reference = json!({"selector": {"matchLabels": {"role": "ban"}}, "parameterNotFoundAction": "Deny"});
    world.bind("validating", policy, json!({"paramRef": reference, "validationActions": ["Deny"]})).await;

    let denied = "configmaps \"y\" is forbidden: ValidatingAdmissionPolicy 'p' with binding 'b' denied request:";
    let missing = "failed to configure binding: no params found for policy binding with `Deny` parameterNotFoundAction";
    let refused = plane.post(CONFIG_MAPS, &checked("y")).await.refusal(422, "Invalid");
    assert_eq!(refused["message"], format!("{denied} {missing}"));

    for name in ["x", "y"] {
        let metadata = json!({"name": format!("ban-{name}"), "labels": {"role": "ban"}});
        plane.post(CONFIG_MAPS, &json!({"metadata": metadata, "data": {"name": name}})).await.expect(201);
    }
    assert_eq!(plane.post(CONFIG_MAPS, &checked("y")).await.expect(422)["message"], format!("{denied} see ban-y"));
    plane.post(CONFIG_MAPS, &checked("z")).await.expect(201);
}

#[tokio::test]
async fn parameters_need_the_permission_to_read_them() {
    let world = Fixture::start().await;
    let allowed = json!([{"apiGroups": ["admissionregistration.k8s.io"], "resources": ["*"], "verbs": ["create"]},
        {"apiGroups": [""], "resources": ["configmaps"], "verbs": ["get"]}]);
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let metadata = json!({"name": "author"});
    world
        .plane
        .post(&format!("{rbac}/clusterroles"), &json!({"metadata": metadata, "rules": allowed}))
        .await
        .expect(201);
    let binding = json!({"metadata": metadata, "subjects": [{"kind": "User", "name": "jane"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "author"}});
    world.plane.post(&format!("{rbac}/clusterrolebindings"), &binding).await.expect(201);

    let policy = |kind: &str| {
        json!({"paramKind": {"apiVersion": "v1", "kind": kind}, "validations": [{"expression": "true"}],
            "matchConstraints": {"resourceRules": rules("CREATE", &["pods"])}})
    };
    let binding = |policy: &str| {
        json!({"policyName": policy, "validationActions": ["Deny"],
            "paramRef": {"name": "a", "parameterNotFoundAction": "Allow"}})
    };

    for (resource, spec, refused) in [
        ("policies", policy("Secret"), Some("spec.paramKind")),
        ("policies", policy("ConfigMap"), None),
        ("policybindings", binding("unknown"), Some("spec.paramRef")),
        ("policybindings", binding("author"), None),
    ] {
        let request = Plane::request(Method::POST, &format!("{GROUP}/validatingadmission{resource}"));
        let request = request.header("impersonate-user", "jane").header("content-type", "application/json");
        let request = request.body(json!({"metadata": metadata, "spec": spec}).to_string().into()).expect("a request");
        let answer = world.plane.call(request).await.expect(if refused.is_some() { 422 } else { 201 });
        assert_eq!(answer["details"]["causes"][0]["field"].as_str(), refused);
    }
}

/// A mutating admission policy runs before the webhooks, and runs again after they have changed the object.
#[tokio::test]
async fn a_mutating_policy_is_reinvoked() {
    let world = Fixture::start().await;
    let label = "Object{metadata: Object.metadata{labels: {'trace': object.metadata.labels.?trace.orValue('') + 'p'}}}";
    let mutation = json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": label}});
    world.bind("mutating", json!({"reinvocationPolicy": "IfNeeded", "mutations": [mutation]}), json!({})).await;

    let trace = |created: TestResponse| created.expect(201)["metadata"]["labels"]["trace"].clone();
    assert_eq!(trace(world.plane.post(CONFIG_MAPS, &checked("a")).await), "p");

    world.configure("mutating", "a", "append-w", json!({"rules": rules("CREATE", &["configmaps"])})).await;
    assert_eq!(trace(world.plane.post(CONFIG_MAPS, &checked("b")).await), "pwp");
}
