//! Tests that the memory that a request costs is bounded by the bytes that it sends and stores. Each case tries an
//! amplification, mostly by referring to one large value many times. The replica and the agent may grow only by a
//! multiple of the case's bytes.

use std::fs;

use anyhow::{Context, Result, ensure};
use cluster_tests::bench::usage::cap_memory;
use cluster_tests::client::{CONFIG_MAPS, Client, PODS};
use cluster_tests::cluster::{Cluster, Shape};
use cluster_tests::tenant::{Node, Tenant, with_fields};
use cluster_tests::wait::until;
use futures::future::try_join_all;
use quilt_test_support::Rng;
use reqwest::Method;
use serde_json::{Value, json};

/// Decides the order of the cases, and how many times each case refers to its large value.
const SEED: u64 = 1;
/// A process may grow by this many times the bytes that a case sends, which include all that the case stores.
const MULTIPLE: usize = 32;
/// The growth that is allowed on top of `MULTIPLE`. It is about twice the memory that it takes to parse a request body
/// with as many JSON values as the API accepts.
const ALLOWANCE: usize = 160 << 20;
/// Each process can allocate at most this much more memory than at its start.
const CAP: usize = 3 << 30;
/// The size in bytes of the large value that the cases refer to.
const LARGE: usize = 700_000;
const POLLS_AT_ONCE: usize = 8;

const JSON: &str = "application/json";
const APPLY: &str = "application/apply-patch+yaml";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1";
const THINGS: &str = "/apis/example.com/v0/things";

/// A request to the Kubernetes API of the case's cluster, or to the routes for manifests, `/api/k8s`, of quiltd's own
/// Quilt API.
struct Request {
    method: Method,
    path: String,
    header: (&'static str, &'static str),
    body: String,
    /// Text that the answer must contain, in the form `status CODE BODY`. A GET is repeated until it does.
    expected: &'static str,
}

enum Step {
    Send(Request),
    /// The test acts as the agent of the node named `plain`, and reads this path of the node many times at once.
    Poll(String),
    /// Asks `/quilt/restore` for a dry run that undoes the first update of the custom object `a`. The answer must
    /// contain this text.
    Undo(&'static str),
}

impl Step {
    fn with_header(self, header: (&'static str, &'static str)) -> Self {
        if let Self::Send(request) = self { Self::Send(Request { header, ..request }) } else { self }
    }
}

fn send(method: Method, path: &str, media_type: &'static str, body: &impl ToString, expected: &'static str) -> Step {
    let header = ("content-type", media_type);
    Step::Send(Request { method, path: path.to_owned(), header, body: body.to_string(), expected })
}

fn post(path: &str, name: &str, fields: &Value, expected: &'static str) -> Step {
    send(Method::POST, path, JSON, &with_fields(json!({"metadata": {"name": name}}), fields), expected)
}

fn create(path: &str, name: &str, fields: &Value) -> Step {
    post(path, name, fields, "status 201")
}

fn wait_for(path: &str, expected: &'static str) -> Step {
    send(Method::GET, path, JSON, &"", expected)
}

/// Builds an array of `count` items. `make` is given a unique name for each.
fn many(count: usize, make: impl Fn(String) -> Value) -> Value {
    (0..count).map(|at| make(format!("n{at}"))).collect()
}

fn large() -> String {
    "x".repeat(LARGE)
}

fn large_config_map(name: &str) -> Step {
    create(CONFIG_MAPS, name, &json!({"data": {"k": large()}}))
}

/// Builds a Pod, with further fields for its container and for its spec.
fn pod(container: &Value, spec: &Value) -> Value {
    let container = with_fields(json!({"name": "main", "image": "none", "command": ["true"]}), container);
    json!({"spec": with_fields(json!({"containers": [container], "restartPolicy": "Never"}), spec)})
}

/// Builds a Pod that has the key of a [`large_config_map`] in `count` files.
fn pod_with_files(config_map: &str, count: usize, spec: &Value) -> Value {
    let items = many(count, |path| json!({"key": "k", "path": path}));
    let volumes = json!({"volumes": [{"name": "v", "configMap": {"name": config_map, "items": items}}]});
    pod(&json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]}), &with_fields(volumes, spec))
}

/// Returns the steps that define the custom kind of [`THINGS`]. `version` has further fields for each of the kind's
/// versions, and `spec` for the spec of its definition.
fn define(versions: usize, version: &Value, spec: &Value) -> [Step; 2] {
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let own = |at| json!({"name": format!("v{at}"), "served": true, "storage": at == 0, "schema": schema});
    let versions: Value = (0..versions).map(|at| with_fields(own(at), version)).collect();
    let names = json!({"plural": "things", "kind": "Thing"});
    let spec =
        with_fields(json!({"group": "example.com", "scope": "Cluster", "names": names, "versions": versions}), spec);
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    [create(definitions, "things.example.com", &json!({"spec": spec})), wait_for(THINGS, "status 200")]
}

fn thing(spec: &Value) -> Value {
    json!({"apiVersion": "example.com/v0", "kind": "Thing", "metadata": {"name": "a"}, "spec": spec})
}

/// Returns the steps that create the custom object `a` with `members` fields below one long key, and then change all
/// these fields `versions - 1` times.
fn rewrite_members(key_bytes: usize, members: usize, versions: usize) -> impl Iterator<Item = Step> {
    let write = move |version| {
        let fields: Value = (0..members).map(|at| (format!("{at:x}"), version)).collect();
        let object = thing(&json!({"k".repeat(key_bytes): fields}));
        if version == 0 { create(THINGS, "a", &object) } else { patch_thing("a", &object) }
    };
    define(1, &json!({}), &json!({})).into_iter().chain((0..versions).map(write))
}

fn patch_thing(name: &str, patch: &Value) -> Step {
    send(Method::PATCH, &format!("{THINGS}/{name}"), "application/merge-patch+json", patch, "status 200")
}

fn manifest(text: &str, expected: &'static str) -> Step {
    send(Method::POST, "/api/k8s/validate", JSON, &json!({"manifest": text}), expected)
}

/// Builds a body of about `bytes` with a list whose items take the most memory for their size.
fn small_values(bytes: usize) -> String {
    format!(r#"{{"dry_run":true,"objects":[{}0]}}"#, r#"{"":0},"#.repeat(bytes / 7))
}

fn config_map_rules() -> Value {
    json!([{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]}])
}

/// The name of a case, and a function that returns its steps, given how many times they refer to the large value.
type Case = (&'static str, fn(usize) -> Vec<Step>);

/// The cases that need the real agent. They run in the Kubernetes cluster `default`, which that agent has joined.
const AGENT_CASES: &[Case] = &[
    ("one key in many files", |count| {
        let create_pod = create(PODS, "files", &pod_with_files("files", count, &json!({})));
        vec![large_config_map("files"), create_pod, wait_for(&format!("{PODS}/files"), "exceed 32 MiB")]
    }),
    ("one ConfigMap in many Pods", |_| {
        let create_pod = |at| create(PODS, &format!("shared-{at}"), &pod_with_files("shared", 20, &json!({})));
        let end = |at| wait_for(&format!("{PODS}/shared-{at}"), "Succeeded");
        [large_config_map("shared")].into_iter().chain((0..8).map(create_pod)).chain((0..8).map(end)).collect()
    }),
    ("a variable that doubles", |_| {
        let env: Value =
            (0..28).map(|at| json!({"name": format!("V{}", at + 1), "value": format!("$(V{at})$(V{at})")})).collect();
        vec![
            create(PODS, "doubles", &pod(&json!({"env": env}), &json!({}))),
            wait_for(&format!("{PODS}/doubles"), "128 KiB"),
        ]
    }),
    ("one annotation in many files", |count| {
        let items =
            many(4 * count, |path| json!({"path": path, "fieldRef": {"fieldPath": "metadata.annotations['a']"}}));
        let volumes = json!({"volumes": [{"name": "v", "downwardAPI": {"items": items}}]});
        let mut pod = pod(&json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]}), &volumes);
        pod["metadata"] = json!({"name": "downward", "annotations": {"a": "x".repeat(LARGE / 4)}});
        vec![create(PODS, "downward", &pod), wait_for(&format!("{PODS}/downward"), "exceed 32 MiB")]
    }),
];

/// The cases that need only the replica. Each runs in a Kubernetes cluster of its own, which that replica serves.
const REPLICA_CASES: &[Case] = &[
    ("placements and objects of a node", |count| {
        let node = json!({"nodeName": "plain"});
        let pods = [count, 10, 10, 10].into_iter().enumerate();
        let pods = pods.map(|(at, count)| create(PODS, &format!("p{at}"), &pod_with_files("c", count, &node)));
        let objects = format!("objects?ids={}", ["configmaps/default/c"; 64].join(","));
        let polls = ["placements", "revisions", &objects].map(|path| Step::Poll(path.to_owned()));
        [large_config_map("c")].into_iter().chain(pods).chain(polls).collect()
    }),
    ("small values in a restore", |_| {
        vec![send(Method::POST, "/quilt/restore", JSON, &small_values(8 << 20), "status 4")]
    }),
    ("small values in stored limit ranges", |_| {
        let fields: Value = (0..5_000).map(|at| (format!("f:{at:x}"), json!({"f:": {"f:": {}}}))).collect();
        let entry = json!({"manager": "m", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1", "fieldsV1": fields});
        let range =
            |at| json!({"metadata": {"name": format!("r{at}"), "managedFields": [entry]}, "spec": {"limits": []}});
        let ranges = (0..80)
            .map(|at| send(Method::POST, "/api/v1/namespaces/default/limitranges", JSON, &range(at), "status 201"));
        ranges.chain([post(PODS, "p", &pod(&json!({}), &json!({})), "too many small values")]).collect()
    }),
    ("copies in a JSON patch", |count| {
        let copies = many(count, |key| json!({"op": "copy", "from": "/data/k", "path": format!("/data/{key}")}));
        let path = format!("{CONFIG_MAPS}/c");
        vec![large_config_map("c"), send(Method::PATCH, &path, "application/json-patch+json", &copies, "status 413")]
    }),
    ("aliases as keys in an apply", |count| {
        let text = format!("a: &a {}\nb: [{}]", large(), vec!["{*a : 1}"; count].join(","));
        vec![send(Method::PATCH, &format!("{CONFIG_MAPS}/c?fieldManager=a"), APPLY, &text, "aliases")]
    }),
    ("aliases in many documents", |count| {
        let document = format!("a: &a {}\nb: [{}]\n---\n", "x".repeat(3_000), ["*a"; 900].join(","));
        let text = document.repeat(count / 4);
        vec![manifest(&text, "aliases"), manifest(&(text + "{}"), "status 413")]
    }),
    ("the type of a list in each item", |count| {
        let list = json!({"apiVersion": large(), "kind": "PodList", "items": vec![json!({}); count]});
        vec![manifest(&list.to_string(), "is missing")]
    }),
    ("conflicts below a long key", |count| {
        let apply = |manager: u8, expected| {
            let fields: Value = (0..count).map(|at| (format!("n{at}"), manager)).collect();
            let object = thing(&json!({"x".repeat(LARGE / 2): fields}));
            send(Method::PATCH, &format!("{THINGS}/a?fieldManager=m{manager}"), APPLY, &object, expected)
        };
        define(1, &json!({}), &json!({})).into_iter().chain([apply(1, "status 201"), apply(2, "status 409")]).collect()
    }),
    ("conflicts of an undo below a long key", |_| {
        rewrite_members(100_000, 5_000, 3).chain([Step::Undo("has changed spec.kkk")]).collect()
    }),
    ("many changed fields in many versions", |_| {
        let reads = ["/quilt/commands", "/quilt/history"].map(|path| wait_for(path, "more changes"));
        rewrite_members(1_000, 10_000, 17).chain(reads).collect()
    }),
    ("objects that have grown since a command", |_| {
        let names = || ('a'..='p').map(String::from);
        let small = json!({"apiVersion": "example.com/v0", "kind": "Thing"});
        let label = json!({"metadata": {"labels": {"a": "b"}}});
        let growth = json!({"spec": vec![json!({"a": 0}); 12_000]});

        let mut steps = Vec::from(define(1, &json!({}), &json!({})));
        steps.extend(names().map(|name| create(THINGS, &name, &small)));
        steps.extend(names().map(|name| patch_thing(&name, &label)));
        steps.extend(names().map(|name| patch_thing(&name, &growth)));
        steps.extend([Step::Undo("metadata.labels"), wait_for("/quilt/export", "status 200")]);
        steps
    }),
    ("one field in many columns", |count| {
        let columns = many(count, |name| json!({"name": name, "type": "string", "jsonPath": ".spec"}));
        let table = wait_for(THINGS, "columnDefinitions")
            .with_header(("accept", "application/json;as=Table;v=v1;g=meta.k8s.io"));
        let definition = define(1, &json!({"additionalPrinterColumns": columns}), &json!({}));
        definition.into_iter().chain([create(THINGS, "a", &thing(&json!(large()))), table]).collect()
    }),
    ("defaults of many list items", |count| {
        let name = "x".repeat(LARGE / 2);
        let keys = json!({"id": {"type": "string"}, &name: {"type": "integer", "default": 1}});
        let list = json!({"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["id", name],
            "items": {"type": "object", "required": ["id"], "properties": keys}});
        let schema = json!({"schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": list}}}});
        let object = thing(&many(count, |id| json!({"id": id})));
        define(1, &schema, &json!({})).into_iter().chain([post(THINGS, "a", &object, "status 4")]).collect()
    }),
    ("many names in many versions", |count| {
        let names = json!({"plural": "things", "kind": "Thing", "categories": many(10 * count, Value::from)});
        define(count, &json!({}), &json!({"names": names})).into()
    }),
    ("defaults of a limit range in many containers", |count| {
        let amounts: Value = (0..count).map(|at| (format!("{0}.{0}.{0}/n{at}", "x".repeat(60)), "1")).collect();
        let range = json!({"spec": {"limits": [{"type": "Container", "default": amounts}]}});
        let containers = json!({"containers": many(count, |name| json!({"name": name, "image": "none"}))});
        let ranges = "/api/v1/namespaces/default/limitranges";
        vec![create(ranges, "a", &range), post(PODS, "a", &json!({"spec": containers}), "status 4")]
    }),
    ("the volume of the token in many containers", |count| {
        let containers = many(count, |name| json!({"name": name, "image": "none"}));
        let spec = json!({"containers": containers, "volumes": [{"name": format!("kube-api-access-{}", large())}]});
        vec![post(PODS, "a", &json!({"spec": spec}), "status 422")]
    }),
    ("many spread constraints", |count| {
        let constraint = |key| json!({"topologyKey": key, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"});
        let spec = json!({"topologySpreadConstraints": many(4 * count, constraint)});
        vec![create(PODS, "a", &pod(&json!({}), &spec)), wait_for(&format!("{PODS}/a"), "Unschedulable")]
    }),
    ("one role by many selectors", |count| {
        let rules = json!([{"verbs": [large()], "apiGroups": [""], "resources": ["pods"]}]);
        let part = json!({"metadata": {"name": "part", "labels": {"a": "b"}}, "rules": rules});
        let all = json!({"aggregationRule": {"clusterRoleSelectors": vec![json!({"matchLabels": {"a": "b"}}); count]}});
        let roles = format!("{RBAC}/clusterroles");
        vec![
            create(&roles, "part", &part),
            create(&roles, "all", &all),
            wait_for("/api/v1/events", "FailedAggregation"),
        ]
    }),
    ("one role in many bindings", |count| {
        let rules = json!({"rules": [{"verbs": [large()], "apiGroups": [""], "resources": ["pods"]}]});
        let binding = json!({"roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "large"},
            "subjects": [{"kind": "Group", "name": "system:authenticated"}]});
        let bindings =
            (0..count / 8).map(|at| create(&format!("{RBAC}/clusterrolebindings"), &format!("n{at}"), &binding));
        let reviews = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews";
        let review = send(Method::POST, reviews, JSON, &json!({"spec": {"namespace": "default"}}), "status 201");
        [create(&format!("{RBAC}/clusterroles"), "large", &rules)].into_iter().chain(bindings).chain([review]).collect()
    }),
    ("the name of a Pod in many claims", |count| {
        let volumes = json!({"volumes": many(count, |name| json!({"name": name, "ephemeral": {}}))});
        vec![post(PODS, &large(), &pod(&json!({}), &volumes), "status 422")]
    }),
    ("commas as source ranges", |_| {
        let annotations = json!({"service.beta.kubernetes.io/load-balancer-source-ranges": ",".repeat(3 * LARGE)});
        let service = json!({"metadata": {"name": "a", "annotations": annotations}, "spec": {"ports": [{"port": 80}]}});
        vec![post("/api/v1/namespaces/default/services", "a", &service, "status 422")]
    }),
    ("small values in many revisions", |_| {
        let apps = "/apis/apps/v1/namespaces/default";
        let labels = json!({"a": "b"});
        let data = json!({"spec": {"template": {"a": vec![json!({"": 0}); 15_000]}}});
        let revision = |at| {
            let name = format!("r{at}");
            let fields = json!({"metadata": {"name": name, "labels": labels}, "data": data, "revision": at});
            create(&format!("{apps}/controllerrevisions"), &name, &fields)
        };
        let template =
            json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "a", "image": "none"}]}});
        let set = json!({"spec": {"replicas": 0, "selector": {"matchLabels": labels}, "template": template}});
        let sets = format!("{apps}/statefulsets");
        (1..=40)
            .map(revision)
            .chain([create(&sets, "a", &set), wait_for(&format!("{sets}/a"), "updateRevision")])
            .collect()
    }),
    ("small values in many parameters", |_| {
        let policy = json!({"spec": {"paramKind": {"apiVersion": "example.com/v0", "kind": "Thing"},
            "matchConstraints": {"resourceRules": config_map_rules()}, "validations": [{"expression": "true"}]}});
        let binding = json!({"spec": {"policyName": "a", "validationActions": ["Deny"],
            "paramRef": {"selector": {}, "parameterNotFoundAction": "Deny"}}});
        let parameter = |at| {
            let mut object = thing(&json!(vec![json!({"": 0}); 15_000]));
            object["metadata"]["name"] = json!(format!("n{at}"));
            send(Method::POST, THINGS, JSON, &object, "status 201")
        };
        let rest = [
            create(&format!("{ADMISSION}/validatingadmissionpolicies"), "a", &policy),
            create(&format!("{ADMISSION}/validatingadmissionpolicybindings"), "a", &binding),
            post(CONFIG_MAPS, "c", &json!({}), "the parsed form of the parameters"),
        ];
        define(1, &json!({}), &json!({})).into_iter().chain((0..40).map(parameter)).chain(rest).collect()
    }),
    ("one object for many webhooks", |count| {
        // The Service does not exist, so no connection is opened.
        let webhook = |name| {
            json!({"name": format!("{name}.example.com"), "clientConfig": {"service": {"namespace": "default", "name": "none"}},
                "rules": config_map_rules(), "admissionReviewVersions": ["v1"], "sideEffects": "None", "timeoutSeconds": 1})
        };
        let path = format!("{ADMISSION}/validatingwebhookconfigurations");
        let object = json!({"data": {"k": large()}});
        vec![
            create(&path, "a", &json!({"webhooks": many(count / 2, webhook)})),
            post(CONFIG_MAPS, "c", &object, "failed calling"),
        ]
    }),
];

/// Measures the peak memory of the replica and the agent, and collects the cases that have failed or made a process
/// grow too much.
struct MemoryMeter {
    processes: [(&'static str, u32); 2],
    failures: Vec<String>,
}

/// Reads a size from `/proc/PID/status`, in bytes.
fn read_status_bytes(pid: u32, field: &str) -> Result<usize> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kib = status.lines().find_map(|line| line.strip_prefix(field)?.strip_suffix("kB")).context("it has ended")?;
    Ok(kib.trim().parse::<usize>()? << 10)
}

impl MemoryMeter {
    fn new(cluster: &Cluster) -> Result<Self> {
        let processes = [("replica", cluster.process(1)?.pid()?), ("agent", cluster.manifest().agents[0].pid)];
        for (_, pid) in processes {
            cap_memory(pid, CAP as u64)?;
        }
        Ok(Self { processes, failures: Vec::new() })
    }

    #[expect(clippy::print_stdout, reason = "it shows how near each case is to its bound")]
    async fn measure(&mut self, name: &str, sent: usize, work: impl Future<Output = Result<()>>) -> Result<()> {
        let mut before = Vec::new();
        for (_, pid) in self.processes {
            // Writing 5 resets the process's peak memory (`VmHWM`) to its present size.
            fs::write(format!("/proc/{pid}/clear_refs"), "5")?;
            before.push(read_status_bytes(pid, "VmHWM:")?);
        }

        if let Err(error) = work.await {
            self.failures.push(format!("{name}: {error:#}"));
        }

        let allowed = MULTIPLE * sent + ALLOWANCE;
        for ((process, pid), before) in self.processes.into_iter().zip(before) {
            let peak = read_status_bytes(pid, "VmHWM:")
                .with_context(|| format!("{name}: the {process}, {:#?}", self.failures));
            let growth = peak?.saturating_sub(before);

            let line = format!("{name}: the {process} grew by {} of {} MiB", growth >> 20, allowed >> 20);
            println!("{line}");
            if growth > allowed {
                self.failures.push(line);
            }
        }
        Ok(())
    }
}

async fn ask(client: &Client, path: &str, request: &Request) -> Result<()> {
    let Request { method, header: (name, value), body, expected, .. } = request;
    let reply = client.send(client.request(method.clone(), path).header(*name, *value).body(body.clone())).await?;
    let answer = format!("status {} {}", reply.status.as_u16(), reply.body);
    ensure!(answer.contains(expected), "{method} {path}: expected {expected:?}, got {answer:.500}");
    Ok(())
}

/// Sends several reads at once. No body is read before all answers have begun, so the replica has to hold them all.
async fn poll(node: &Node<'_>, path: &str) -> Result<()> {
    let begin =
        async |_| Ok::<_, anyhow::Error>(node.next().separate()?.request(Method::GET, &node.path(path)).send().await?);
    for response in try_join_all((0..POLLS_AT_ONCE).map(begin)).await? {
        let mut response = response.error_for_status()?;
        while response.chunk().await?.is_some() {}
    }
    Ok(())
}

async fn undo_first_update(tenant: &Tenant, expected: &'static str) -> Result<()> {
    let history =
        tenant.next().get(&tenant.kubernetes_path("/quilt/history?resource=things&name=a")).await?.expect(200)?;
    let update = history["changes"].as_array().into_iter().flatten().rfind(|change| change["action"] == "update");
    let body = json!({"undo": update.context("an update")?["revision"], "dry_run": true}).to_string();

    let path = tenant.kubernetes_path("/quilt/restore");
    let request = Request { method: Method::POST, path, header: ("content-type", JSON), body, expected };
    ask(tenant.next(), &request.path, &request).await
}

async fn run(tenant: &Tenant, node: Option<&Node<'_>>, steps: &[Step]) -> Result<()> {
    for step in steps {
        match step {
            Step::Poll(path) => poll(node.context("a node")?, path).await?,
            Step::Undo(expected) => undo_first_update(tenant, expected).await?,
            Step::Send(request) => {
                let is_quilt = request.path.starts_with("/api/k8s/");
                let path = if is_quilt { request.path.clone() } else { tenant.kubernetes_path(&request.path) };
                let once = || ask(tenant.next(), &path, request);
                if request.method == Method::GET { until(&path, once).await? } else { once().await? }
            }
        }
    }
    Ok(())
}

/// Sends a body with as many JSON values as possible to each route of the Quilt API that takes a body.
async fn send_small_values(cluster: &Cluster, meter: &mut MemoryMeter) -> Result<()> {
    let tenant = Tenant::create(cluster.tenants(&[1])?, &json!({})).await?;
    let node = tenant.register("plain").await?;
    let token = tenant.create_join_token(&json!({})).await?;
    let document = tenant.next().get("/openapi/quilt.json").await?.expect(200)?;

    for (template, operations) in document["paths"].as_object().context("paths")? {
        let path = template.replace("{cluster}", &tenant.id).replace("{node}", &node.id).replace("{tenant}", "default");
        let path = path.replace("{id}", "2").replace(['{', '}'], "");
        let operations = operations.as_object().into_iter().flatten();
        for (method, operation) in operations.filter(|(_, operation)| operation.get("requestBody").is_some()) {
            let client = match operation["security"][0].as_object().and_then(|schemes| schemes.keys().next()) {
                Some(scheme) if scheme == "admin" => cluster.admin(1)?,
                Some(scheme) if scheme == "joinToken" => tenant.next().with(token.clone()),
                Some(scheme) if scheme == "nodeToken" => node.next(),
                _ => tenant.next().clone(),
            };

            let method = method.to_uppercase().parse()?;
            let body = small_values(4_000_000);
            let expected = match operation["tags"][0].as_str() {
                _ if ["admitHost", "joinReplica", "logIn"].iter().any(|id| operation["operationId"] == *id) => {
                    "status 401"
                }
                // These routes take files of a restic repository, and the path in the request names no existing
                // repository.
                _ if template.contains("/restic/") => "status 404",
                Some("replicas" | "certificates" | "backups") => "status 413",
                _ => "status 400",
            };

            let request = Request { method, path: path.clone(), header: ("content-type", JSON), body, expected };
            meter.measure(template, request.body.len(), ask(&client, &path, &request)).await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_process_grows_by_more_than_a_multiple_of_what_is_sent() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 1 }).await?;
    let mut meter = MemoryMeter::new(&cluster)?;
    let mut rng = Rng::new(SEED);

    let mut cases: Vec<_> =
        AGENT_CASES.iter().map(|case| (case, true)).chain(REPLICA_CASES.iter().map(|case| (case, false))).collect();

    while !cases.is_empty() {
        let ((name, make), has_agent) = cases.swap_remove(rng.index(cases.len()));
        let steps = make(800 + rng.index(200));

        let clients = cluster.tenants(&[1])?;
        let tenant = if has_agent {
            Tenant::new(clients, "default")
        } else {
            Tenant::create(clients, &json!({"name": format!("c{}", cases.len())})).await?
        };
        let node = if has_agent { None } else { Some(tenant.register("plain").await?) };

        let sent = steps.iter().map(|step| if let Step::Send(request) = step { request.body.len() } else { 0 }).sum();
        meter.measure(name, sent, run(&tenant, node.as_ref(), &steps)).await?;
    }

    send_small_values(&cluster, &mut meter).await?;
    ensure!(meter.failures.is_empty(), "{:#?}", meter.failures);

    cluster.passed();
    Ok(())
}
