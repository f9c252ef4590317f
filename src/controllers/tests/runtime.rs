//! Tests of the controllers' runtime on a real single replica. The tests change the cluster only by transactions, and
//! play the scheduler and the node agent themselves.
//!
//! A *plan* is the writes of one reconcile. A *reviewer* stands for a cluster's admission webhooks and policies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;
use quilt_controllers::Controllers;
use quilt_controllers::reconcile::Controller;
use quilt_controllers::runtime::Counter;
use quilt_objects::admission::review::{Action, Answer, Operation, Phase, Question, Reviewer};
use quilt_objects::codec::record::put;
use quilt_proto::{Compare, Event, Key, KeyPrefix, Op, ReplicaId, Revision, Txn};
use quilt_raft::{ClusterMemory, Consistency, Decision, Limit, Options, Parts, Replica};
use serde_json::{Value, json};
use tokio::sync::{Semaphore, oneshot};

/// How long a test waits for a condition before it fails. Only a hanging test should reach it.
const DEADLINE: Duration = Duration::from_secs(60);

/// A replica with controllers that run in a task of their own.
struct Bench {
    replica: Replica,
    controllers: Controllers,
    stop: oneshot::Sender<()>,
    running: tokio::task::JoinHandle<()>,
}

/// Returns the key of an object of the cluster `default`, in the namespace `default` if its resource has namespaces.
fn key(group: &str, resource: &str, name: &str) -> Key {
    let namespace = if ["nodes", "customresourcedefinitions"].contains(&resource) { "" } else { "default" };
    Key::new("default", group, resource, namespace, name).expect("valid")
}

impl Bench {
    async fn start() -> Self {
        Self::start_on(Replica::memory(ReplicaId(1)).await)
    }

    fn start_on(replica: Replica) -> Self {
        Self::start_with(replica, None, ClusterMemory::unlimited())
    }

    fn start_with(replica: Replica, reviewer: Option<Arc<dyn Reviewer>>, memory: Arc<ClusterMemory>) -> Self {
        let controllers = Controllers::new(replica.clone(), memory).reviewed_by(move |_, _| Ok(reviewer.clone()));
        Self::run(replica, controllers)
    }

    fn run(replica: Replica, controllers: Controllers) -> Self {
        let (stop, stopped) = oneshot::channel::<()>();
        let shutdown = async move {
            let _ = stopped.await;
        };
        let running = tokio::spawn(controllers.clone().run(shutdown));
        Self { replica, controllers, stop, running }
    }

    /// Stores an object unconditionally, and fills in the metadata that the API server would set.
    async fn put(&self, key: &Key, mut value: Value) {
        value["metadata"]["name"] = json!(key.parts().name);
        value["metadata"]["namespace"] = json!(key.parts().namespace);
        if value["metadata"]["uid"].is_null() {
            value["metadata"]["uid"] = json!(format!("uid-{}", key.parts().name));
        }
        if value["metadata"]["creationTimestamp"].is_null() {
            value["metadata"]["creationTimestamp"] = json!("2026-01-08T10:00:00Z");
        }

        let txn = Txn::new(Vec::new(), vec![put(key, &value, Bytes::new()).into()]);
        let decision = self.replica.propose(txn, DEADLINE).await.expect("proposed");
        assert!(matches!(decision, Decision::Applied { .. }));
    }

    async fn get(&self, key: &Key) -> Option<(Revision, Value)> {
        let view = self.replica.read(Consistency::Linearizable, DEADLINE).await.expect("read");
        let record = view.get(key).expect("readable")?;
        Some((Revision::new(record.mod_revision), serde_json::from_slice(&record.value).expect("json")))
    }

    async fn list(&self, group: &str, resource: &str) -> Vec<(Key, Revision, Value)> {
        let view = self.replica.read(Consistency::Linearizable, DEADLINE).await.expect("read");
        let prefix = KeyPrefix::resource("default", group, resource).expect("valid");
        let page = view.scan(&prefix, None, Limit { records: 10_000, bytes: 64 << 20 }).expect("readable");
        let parse = |(key, record): (Key, quilt_proto::Record)| {
            (key, Revision::new(record.mod_revision), serde_json::from_slice(&record.value).expect("json"))
        };
        page.records.into_iter().map(parse).collect()
    }

    /// Changes an object, and retries when it was changed meanwhile.
    async fn change(&self, key: &Key, change: impl Fn(&mut Value)) {
        loop {
            let (revision, mut value) = self.get(key).await.expect("present");
            change(&mut value);
            let txn = Txn::new(vec![Compare::at(key, revision)], vec![put(key, &value, Bytes::new()).into()]);
            if matches!(self.replica.propose(txn, DEADLINE).await, Ok(Decision::Applied { .. })) {
                return;
            }
        }
    }

    /// Does one round of the work of a scheduler and an agent: binds and starts pending Pods, and removes deleted Pods.
    async fn run_pods(&self) {
        for (key, revision, mut pod) in self.list("", "pods").await {
            let op = if pod["metadata"]["deletionTimestamp"].is_string() {
                Op::delete(&key)
            } else if pod["status"]["phase"] == "Pending" {
                pod["spec"]["nodeName"] = json!("n1");
                pod["status"] = json!({"phase": "Running", "podIP": "10.0.0.1", "conditions": [
                    {"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-08T10:00:00Z"}]});
                put(&key, &pod, Bytes::new()).into()
            } else {
                continue;
            };

            // A Pod that has changed meanwhile gets its turn in the next round.
            let _ = self.replica.propose(Txn::new(vec![Compare::at(&key, revision)], vec![op]), DEADLINE).await;
        }
    }

    /// Runs Pods until `done` returns true. Panics with `what` after the deadline.
    async fn until(&self, what: &str, done: impl AsyncFn(&Self) -> bool) {
        let waiting = async {
            while !done(self).await {
                self.run_pods().await;
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(DEADLINE, waiting).await.unwrap_or_else(|_| panic!("never happened: {what}"));
    }

    async fn end(self) {
        self.stop.send(()).expect("still running");
        self.running.await.expect("ended well");
        self.replica.shutdown().await;
    }
}

fn node() -> Value {
    json!({"metadata": {"labels": {"quilt.sh/agent": "true"}}, "spec": {},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]}})
}

fn deployment(replicas: i64) -> Value {
    json!({"metadata": {"generation": 1}, "spec": {
        "replicas": replicas, "selector": {"matchLabels": {"app": "web"}},
        "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 1}},
        "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "main", "image": "web:1"}]}},
    }})
}

/// Returns whether the Deployment `web` has exactly `replicas` Pods, all of them available and with `image`.
async fn rolled_out(bench: &Bench, replicas: i64, image: &str) -> bool {
    let (_, deployment) = bench.get(&key("apps", "deployments", "web")).await.expect("present");
    let pods = bench.list("", "pods").await;
    let new = pods.iter().filter(|(_, _, pod)| pod["spec"]["containers"][0]["image"] == image).count();
    deployment["status"]["observedGeneration"] == deployment["metadata"]["generation"]
        && deployment["status"]["updatedReplicas"] == replicas
        && deployment["status"]["availableReplicas"] == replicas
        && i64::try_from(pods.len()).ok() == Some(replicas)
        && new == pods.len()
}

/// A Deployment creates its Pods, stays within `maxSurge` and `maxUnavailable` after every transaction of a rollout,
/// and is deleted with its ReplicaSets and Pods. Events report its work.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deployment_from_creation_to_deletion() {
    let bench = Bench::start().await;
    bench.put(&key("", "nodes", "n1"), node()).await;
    let web = key("apps", "deployments", "web");
    bench.put(&web, deployment(4)).await;
    bench.until("four Pods available", async |bench| rolled_out(bench, 4, "web:1").await).await;

    let start = bench.replica.read(Consistency::Linearizable, DEADLINE).await.expect("read").revision();
    let before = bench.list("", "pods").await;
    bench
        .change(&web, |web| {
            web["spec"]["template"]["spec"]["containers"][0]["image"] = json!("web:2");
            web["metadata"]["generation"] = json!(2);
        })
        .await;
    bench.until("rolled to web:2", async |bench| rolled_out(bench, 4, "web:2").await).await;
    let end = bench.replica.read(Consistency::Linearizable, DEADLINE).await.expect("read").revision();

    // Replay the history of the Pods, and check the bounds after each transaction.
    let mut pods: BTreeMap<Key, Value> = before.into_iter().map(|(key, _, pod)| (key, pod)).collect();
    let mut history = bench.replica.watch(KeyPrefix::resource("default", "", "pods").expect("valid"), start);
    let mut transactions = 0;
    while history.position() < end {
        // Wait only briefly and check the position again, because after the last change to a Pod the position advances
        // although no batch arrives.
        let Ok(batch) = tokio::time::timeout(Duration::from_millis(200), history.next()).await else { continue };
        let batch = batch.expect("history");
        let mut events: Vec<Arc<Event>> = batch.events;
        events.sort_by_key(|event| event.revision);
        for event in &events {
            match &event.record {
                Some(record) => {
                    pods.insert(event.key.clone(), serde_json::from_slice(&record.value).expect("json"));
                }
                None => {
                    pods.remove(&event.key);
                }
            }

            if event.revision != event.txn_end {
                continue;
            }
            transactions += 1;
            let live = || pods.values().filter(|pod| pod["metadata"]["deletionTimestamp"].is_null());
            assert!(live().count() <= 5, "more than replicas + maxSurge at {}", event.revision);
            let ready = live().filter(|pod| pod["status"]["phase"] == "Running").count();
            assert!(ready >= 3, "fewer than replicas - maxUnavailable at {}", event.revision);
        }
    }

    assert!(transactions >= 8, "the rollout took {transactions} transactions");

    let txn = Txn::new(Vec::new(), vec![Op::delete(&web)]);
    bench.replica.propose(txn, DEADLINE).await.expect("deleted");
    bench
        .until("all of it is deleted", async |bench| {
            bench.list("apps", "replicasets").await.is_empty() && bench.list("", "pods").await.is_empty()
        })
        .await;

    bench
        .until("Events report it", async |bench| {
            let events = bench.list("", "events").await;
            let reported = |reason: &str| events.iter().any(|(_, _, event)| event["reason"] == reason);
            reported("ScalingReplicaSet") && reported("SuccessfulCreate")
        })
        .await;
    bench.end().await;
}

/// The leader answers heartbeats.
///
/// When a client requests a run of the controllers, the slots (replicas) of a Workload, which is Quilt's own kind for
/// replicated Pods, leave a failed node without waiting for the grace period. The requests have the bytes that quiltd
/// 0.1.0 sends.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_requested_run_does_not_wait() {
    let bench = Bench::start().await;
    bench.put(&key("", "nodes", "n1"), node()).await;
    let workload = key("quilt.sh", "workloads", "job");
    bench
        .put(
            &workload,
            json!({"metadata": {"generation": 1}, "spec": {"name": "job", "replicas": 2, "command": ["x"]}}),
        )
        .await;
    bench
        .until("both slots run", async |bench| {
            let (_, workload) = bench.get(&workload).await.expect("present");
            workload["status"]["running"] == 2
        })
        .await;

    let beat = Bytes::from_static(
        br#"{"beat":[{"cluster":"default","node":"n1"}],"last":[{"cluster":"default","node":"n1"}]}"#,
    );
    let answer = bench.replica.ask_leader("heartbeats", beat, DEADLINE).await.expect("answered");
    let answer: Value = serde_json::from_slice(&answer).expect("json");
    assert!(answer["last"][0].as_u64().is_some_and(|last| last > 1_700_000_000), "{answer}");

    // Add a second ready node before `n1` fails, because nothing moves while no node is ready.
    bench.put(&key("", "nodes", "n2"), node()).await;
    bench
        .change(&key("", "nodes", "n1"), |node| {
            node["status"]["conditions"] = json!([{"type": "Ready", "status": "False", "reason": "Reported"}]);
        })
        .await;

    let scheduled = Arc::new(AtomicU32::new(0));
    let counter = Arc::clone(&scheduled);
    bench.controllers.serve_reconcile(move |cluster| {
        assert_eq!(cluster, "default");
        counter.fetch_add(1, Ordering::SeqCst);
        std::future::ready(Ok(()))
    });

    let request = Bytes::from_static(br#"{"cluster":"default"}"#);
    let answer = bench.replica.ask_leader("reconcile", request.clone(), DEADLINE).await.expect("answered");
    assert_eq!(answer.as_ref(), b"{}");
    assert_eq!(scheduled.load(Ordering::SeqCst), 1);

    let waiting = bench.list("", "pods").await;
    let waiting = waiting.iter().filter(|(_, _, pod)| pod["metadata"]["annotations"]["quilt.sh/replaces"].is_string());
    assert_eq!(waiting.count(), 2, "a replacement for each slot");

    // Another run changes nothing once the controllers have nothing left to do.
    let settled = async {
        loop {
            let before = bench.list("", "pods").await;
            bench.replica.ask_leader("reconcile", request.clone(), DEADLINE).await.expect("answered");
            if bench.list("", "pods").await == before {
                return;
            }
        }
    };
    tokio::time::timeout(DEADLINE, settled).await.expect("runs come to an end");

    let unknown = Bytes::from_static(br#"{"cluster":"nowhere"}"#);
    let refused = bench.replica.ask_leader("reconcile", unknown, DEADLINE).await.expect_err("no such cluster");
    assert!(refused.to_string().contains("nowhere"), "{refused}");
    bench.end().await;
}

fn definition() -> Value {
    json!({"metadata": {"generation": 1}, "spec": {
        "group": "example.com", "scope": "Cluster",
        "names": {"plural": "widgets", "singular": "widget", "kind": "Widget", "listKind": "WidgetList"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}}],
    }})
}

async fn is_established(bench: &Bench, key: &Key) -> bool {
    let (_, definition) = bench.get(key).await.expect("present");
    quilt_values::condition::is_true(&definition, "Established")
}

/// The first transaction after the creation of a CustomResourceDefinition establishes it, and the second creates its
/// APIService. When the definition is deleted, so are its objects.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_transaction_establishes_a_definition() {
    let bench = Bench::start().await;
    let key = key("apiextensions.k8s.io", "customresourcedefinitions", "widgets.example.com");
    bench.put(&key, definition()).await;
    bench.until("it is established", async |bench| is_established(bench, &key).await).await;

    let metrics = bench.controllers.metrics();
    let applied = || metrics.get(Controller::Definition, Counter::Applied);
    let has_service = async |bench: &Bench| !bench.list("apiregistration.k8s.io", "apiservices").await.is_empty();
    bench.until("it has its APIService", has_service).await;
    bench.until("both transactions are counted", async |_| applied() >= 2).await;
    assert_eq!(applied(), 2);

    let widget = Key::new("default", "example.com", "widgets", "", "w").expect("valid");
    bench.put(&widget, json!({})).await;
    bench.change(&key, |definition| definition["metadata"]["deletionTimestamp"] = json!("2026-01-08T10:00:00Z")).await;
    bench.until("it is deleted", async |bench| bench.get(&key).await.is_none()).await;
    assert_eq!(bench.get(&widget).await, None);
    bench.end().await;
}

/// A CustomResourceDefinition that an earlier release of quiltd has stored is established by a later release.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn definitions_are_established_after_an_upgrade() {
    let key = key("apiextensions.k8s.io", "customresourcedefinitions", "widgets.example.com");
    let parts = Parts::memory();
    let again =
        Parts { store: Arc::clone(&parts.store), log: Arc::clone(&parts.log), snapshots: Arc::clone(&parts.snapshots) };
    let options = |feature_level| Options { feature_level, ..Options::new(ReplicaId(1), "memory") };

    let replica = Replica::open(options(0), parts, None).await.expect("opens");
    replica.admin().initialize([(ReplicaId(1), String::new())].into()).await.expect("it has no data");
    // The earlier release has no controller for definitions.
    let controllers = Controllers::new(replica.clone(), ClusterMemory::unlimited()).only(&[]);
    let bench = Bench::run(replica, controllers);
    bench.put(&key, definition()).await;
    assert!(!is_established(&bench, &key).await);
    bench.end().await;

    let bench = Bench::start_on(Replica::open(options(1), again, None).await.expect("opens"));
    bench.until("it is established", async |bench| is_established(bench, &key).await).await;
    bench.end().await;
}

/// A mutating reviewer that copies the uid of each Pod and ReplicaSet into an annotation.
#[derive(Debug)]
struct StampingReviewer {
    /// Answers about Pods wait for a permit of this semaphore.
    pods: Semaphore,
    /// The largest number of Pods in one call of `review`.
    asked_about_pods: AtomicUsize,
}

impl Reviewer for StampingReviewer {
    fn wants(&self, phase: Phase, action: Action<'_>) -> bool {
        phase == Phase::Mutate
            && action.operation != Operation::Delete
            && matches!(&*action.kind.plural, "pods" | "replicasets")
    }

    fn review<'a>(&'a self, questions: &'a [Question]) -> BoxFuture<'a, Vec<Answer>> {
        let stamp = |question: &Question| {
            let mut object = question.object.clone();
            let field = if question.old.is_null() { "created" } else { "updated" };
            object["metadata"]["annotations"][field] = object["metadata"]["uid"].clone();
            Answer::from(Ok(Some(object)))
        };

        Box::pin(async move {
            let pods = questions.iter().filter(|question| question.kind.plural == "pods").count();
            if pods > 0 {
                self.asked_about_pods.fetch_max(pods, Ordering::Relaxed);
                let _let_through = self.pods.acquire().await;
            }
            questions.iter().map(stamp).collect()
        })
    }
}

/// The objects that controllers create and update are reviewed: first the first Pod of a plan alone, then its other
/// Pods together. Other controllers continue meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn controllers_wait_for_a_reviewer() {
    let reviewer = Arc::new(StampingReviewer { pods: Semaphore::new(0), asked_about_pods: AtomicUsize::new(0) });
    let bench = Bench::start_with(
        Replica::memory(ReplicaId(1)).await,
        Some(Arc::clone(&reviewer) as _),
        ClusterMemory::unlimited(),
    );
    bench.put(&key("", "nodes", "n1"), node()).await;
    bench.put(&key("apps", "deployments", "web"), deployment(3)).await;
    bench.until("asked about one Pod", async |_| reviewer.asked_about_pods.load(Ordering::Relaxed) == 1).await;

    let service = json!({"spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}});
    bench.put(&key("", "services", "web"), service).await;
    bench.until("Endpoints", async |bench| bench.get(&key("", "endpoints", "web")).await.is_some()).await;
    assert!(bench.list("", "pods").await.is_empty());

    reviewer.pods.add_permits(1);
    bench.until("three Pods available", async |bench| rolled_out(bench, 3, "web:1").await).await;
    assert_eq!(reviewer.asked_about_pods.load(Ordering::Relaxed), 2);

    let pods = bench.list("", "pods").await;
    let sets = bench.list("apps", "replicasets").await;
    assert_eq!(pods[0].2["metadata"]["generateName"], format!("{}-", sets[0].0.parts().name));
    for (objects, field) in [(&pods, "created"), (&sets, "created"), (&sets, "updated")] {
        for (key, _, object) in objects {
            assert_eq!(object["metadata"]["annotations"][field], object["metadata"]["uid"], "{key:?} {field}");
        }
    }
    bench.end().await;
}

/// A validating reviewer that refuses deletions, and records the requests that it sees for Deployments and Pods.
#[derive(Debug, Default)]
struct RefusingReviewer(std::sync::Mutex<std::collections::BTreeSet<String>>);

impl Reviewer for RefusingReviewer {
    fn wants(&self, phase: Phase, action: Action<'_>) -> bool {
        phase == Phase::Check && matches!(&*action.kind.plural, "pods" | "deployments")
    }

    fn review<'a>(&'a self, questions: &'a [Question]) -> BoxFuture<'a, Vec<Answer>> {
        let answer = |Question { operation, kind, subresource, .. }: &Question| {
            self.0.lock().expect("not poisoned").insert(format!("{} {}/{subresource}", operation.word(), kind.plural));
            let refusal = quilt_values::status::Status::bad_request("no");
            Answer::from(if *operation == Operation::Delete { Err(refusal) } else { Ok(None) })
        };
        Box::pin(std::future::ready(questions.iter().map(answer).collect::<Vec<_>>()))
    }
}

/// A reviewer sees the writes of controllers as the requests that the controllers of Kubernetes would send, and can
/// refuse a deletion.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reviewer_sees_statuses_and_deletions() {
    let replica = Replica::memory(ReplicaId(1)).await;
    let reviewer = Arc::<RefusingReviewer>::default();
    let bench = Bench::start_with(replica, Some(Arc::clone(&reviewer) as _), ClusterMemory::unlimited());
    let asked = || Vec::from_iter(reviewer.0.lock().expect("not poisoned").clone());
    let web = key("apps", "deployments", "web");
    bench.put(&key("", "nodes", "n1"), node()).await;
    bench.put(&web, deployment(2)).await;
    bench.until("two Pods available", async |bench| rolled_out(bench, 2, "web:1").await).await;
    assert_eq!(asked(), ["CREATE pods/", "UPDATE deployments/status"]);

    bench.change(&web, |web| web["spec"]["replicas"] = json!(1)).await;
    bench.until("asked about a deletion", async |_| asked().contains(&"DELETE pods/".to_owned())).await;

    let service = json!({"spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}});
    bench.put(&key("", "services", "web"), service).await;
    bench.until("Endpoints", async |bench| bench.get(&key("", "endpoints", "web")).await.is_some()).await;
    let pods = bench.list("", "pods").await;
    assert_eq!(pods.iter().filter(|(_, _, pod)| pod["metadata"]["deletionTimestamp"].is_null()).count(), 2);
    bench.end().await;
}

impl Bench {
    /// Writes a record that is stored outside any cluster, such as a tenant.
    async fn put_record(&self, resource: &str, name: &str, record: &Value) {
        let key = Key::new("", "quilt.sh", resource, "", name).expect("valid");
        let txn = Txn::new(Vec::new(), vec![Op::put(&key, record.to_string())]);
        self.replica.propose(txn, DEADLINE).await.expect("written");
    }

    /// Returns whether the controllers of the cluster `default` are running.
    async fn are_running(&self) -> bool {
        self.controllers.reconcile_now("default").await.is_ok()
    }
}

/// Returns whether exactly `count` clusters have an index in memory.
fn has_runners(memory: &ClusterMemory, count: usize) -> bool {
    let mut registry = Registry::default();
    let mut text = String::new();
    memory.register_metrics(&mut registry);
    encode(&mut text, &registry).expect("encoded");
    text.lines().any(|line| line.starts_with("quiltd_clusters_indexed") && line.ends_with(&format!(" {count}")))
}

/// The controllers of a disabled tenant do nothing. When the tenant is enabled they continue, and a node that could
/// send no heartbeats meanwhile has its whole timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disabled_tenant_is_paused() {
    let memory = ClusterMemory::unlimited();
    let bench = Bench::start_with(Replica::memory(ReplicaId(1)).await, None, Arc::clone(&memory));
    bench.put_record("clusters", "default", &json!({"tenant_id": "t"})).await;
    bench.put(&key("", "nodes", "n1"), node()).await;
    bench.until("they run", Bench::are_running).await;
    let heartbeats = bench.controllers.heartbeats();
    let now = || bench.replica.cluster_time_ms();
    let silence = || heartbeats.silence_ms("default", "n1", now()).expect("it leads");

    bench.put_record("tenants", "t", &json!({"disabled": true})).await;
    bench.until("they stop", async |bench| !bench.are_running().await).await;
    // A runner that has been told to stop goes on until it next waits, and could still see the Deployment.
    bench.until("their runner ends", async |_| has_runners(&memory, 0)).await;
    bench.put(&key("apps", "deployments", "web"), deployment(2)).await;
    bench.until("the node is silent", async |_| silence() > 300).await;
    assert!(bench.list("apps", "replicasets").await.is_empty());

    let enabled = now();
    bench.put_record("tenants", "t", &json!({"disabled": false})).await;
    bench.until("two Pods available", async |bench| rolled_out(bench, 2, "web:1").await).await;
    assert!(silence() <= now() - enabled);
    bench.end().await;
}

/// A leader that finds a cluster too large for its memory raises an alarm, runs no controllers for that cluster, and
/// serves the others. The alarm ends when the large cluster is deleted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_does_not_fit_is_set_aside() {
    let replica = Replica::memory(ReplicaId(1)).await;
    let record = Key::new("", "quilt.sh", "clusters", "", "large").expect("valid");
    replica.propose(Txn::new(Vec::new(), vec![Op::put(&record, "{}")]), DEADLINE).await.expect("written");

    let labels: BTreeMap<String, &str> = (0..1_000).map(|number| (format!("l{number}"), "v")).collect();
    let pods = (0..50).map(|number| {
        let key = Key::new("large", "", "pods", "default", &format!("p{number}")).expect("valid");
        put(&key, &json!({"metadata": {"labels": labels}}), Bytes::new()).into()
    });
    replica.propose(Txn::new(Vec::new(), pods.collect()), DEADLINE).await.expect("written");

    let memory = ClusterMemory::new(10 << 20, || Some(9 << 20));
    let bench = Bench::start_with(replica, None, Arc::clone(&memory));

    let is_aside = || memory.alarms().iter().any(|alarm| alarm.starts_with("cluster large does not fit into 10 MiB"));
    bench.until("an alarm", async |_| is_aside()).await;
    bench.until("no runner", async |bench| bench.controllers.reconcile_now("large").await.is_err()).await;

    bench.put(&key("", "nodes", "n1"), node()).await;
    bench.put(&key("apps", "deployments", "web"), deployment(2)).await;
    bench.until("two Pods available", async |bench| rolled_out(bench, 2, "web:1").await).await;

    bench.replica.propose(Txn::new(Vec::new(), vec![Op::delete(&record)]), DEADLINE).await.expect("deleted");
    bench.until("no alarm", async |_| memory.alarms().is_empty()).await;
    bench.end().await;
}

/// A Workload whose Pod would exceed the size limit for objects reports that, and continues when its spec is made
/// smaller.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plan_that_is_too_large_is_reported() {
    let bench = Bench::start().await;
    let workload = key("quilt.sh", "workloads", "job");
    let environment: BTreeMap<String, &str> = (0..55_000).map(|number| (format!("V{number}"), "value")).collect();
    let spec = json!({"name": "job", "replicas": 2, "command": ["x"], "environment": environment});
    bench.put(&workload, json!({"metadata": {"generation": 1}, "spec": spec})).await;

    let failure = async |bench: &Bench| bench.get(&workload).await.expect("present").1["status"]["conditions"].clone();
    bench.until("a condition", async |bench| failure(bench).await.to_string().contains("cannot be stored")).await;
    let is_reported = |(.., event): &(Key, Revision, Value)| event["reason"] == "FailedWrite";
    bench.until("an Event", async |bench| bench.list("", "events").await.iter().any(is_reported)).await;

    bench.change(&workload, |workload| workload["spec"]["environment"] = json!({})).await;
    bench.until("two Pods", async |bench| bench.list("", "pods").await.len() == 2).await;
    assert!(failure(&bench).await.is_null());
    bench.end().await;
}

/// A problem that lasts has one Event with a rising count, also after other clusters have become idle.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lasting_problem_keeps_its_event() {
    let memory = ClusterMemory::unlimited();
    let bench = Bench::start_with(Replica::memory(ReplicaId(1)).await, None, Arc::clone(&memory));
    let count_reports = async |bench: &Bench| -> Vec<u64> {
        let events = bench.list("", "events").await.into_iter().map(|(.., event)| event);
        events.filter(|event| event["reason"] == "FailedBinding").filter_map(|event| event["count"].as_u64()).collect()
    };

    let claim = json!({"spec": {"storageClassName": ""}, "status": {"phase": "Pending"}});
    bench.put(&key("", "persistentvolumeclaims", "data"), claim).await;
    bench.until("an Event", async |bench| !count_reports(bench).await.is_empty()).await;

    let record = Key::new("", "quilt.sh", "clusters", "", "other").expect("valid");
    bench.replica.propose(Txn::new(Vec::new(), vec![Op::put(&record, "{}")]), DEADLINE).await.expect("written");
    bench.until("a second runner", async |bench| bench.controllers.reconcile_now("other").await.is_ok()).await;
    bench.until("an idle cluster", async |_| has_runners(&memory, 1)).await;

    let before = count_reports(&bench).await;
    bench.controllers.reconcile_now("default").await.expect("reconciled");
    bench.until("another report", async |bench| count_reports(bench).await != before).await;
    assert_eq!(count_reports(&bench).await.len(), 1);
    bench.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_deployment_overtakes_owners_of_large_pods() {
    const OWNERS: usize = 12;
    let bench = Bench::start().await;
    bench.put(&key("", "nodes", "n1"), node()).await;
    let mut large = deployment(1);
    large["spec"]["template"]["spec"]["containers"][0]["args"] = json!(["x".repeat(200_000)]);
    let sets: Vec<Key> = (0..OWNERS).map(|number| key("apps", "replicasets", &format!("large-{number}"))).collect();
    futures::future::join_all(sets.iter().map(|set| bench.put(set, large.clone()))).await;

    bench.put(&key("apps", "deployments", "web"), deployment(1)).await;
    let pods = KeyPrefix::resource("default", "", "pods").expect("valid");
    let mut watch = bench.replica.watch(pods, Revision::new(1));
    let mut created = Vec::new();
    while created.len() <= OWNERS {
        let batch = tokio::time::timeout(DEADLINE, watch.next()).await.expect("every owner has its turn");
        created.extend(batch.expect("history").events.iter().map(|event| event.key.parts().name.to_owned()));
    }

    assert!(created[..OWNERS].iter().any(|name| name.starts_with("web-")), "{created:?}");
    bench.end().await;
}

impl Bench {
    /// Waits, without a timer, until `done` returns true after a change of the cluster.
    async fn watch_until(&self, what: &str, done: impl AsyncFn(&Self) -> bool) {
        let cluster = KeyPrefix::cluster("default").expect("valid");
        let mut changes = self.replica.watch(cluster, self.replica.own_view().revision());
        while !done(self).await {
            let changed = tokio::time::timeout(DEADLINE, changes.next()).await;
            changed.unwrap_or_else(|_| panic!("never happened: {what}")).expect("watched");
        }
    }

    /// Returns the resources of the changes after `revision`, in their order.
    fn list_changed_resources(&self, revision: Revision) -> Vec<String> {
        let (events, _) = self.replica.own_view().changes("default", revision, 100).expect("readable");
        events.iter().map(|event| event.key.parts().resource.to_owned()).collect()
    }
}

/// The controllers answer the deletion of a Pod in one log entry, and the readiness of its replacement in another.
#[tokio::test]
async fn replacing_a_pod_takes_few_entries() {
    let bench = Bench::start().await;
    let web = key("apps", "deployments", "web");
    let service = json!({"spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}});
    bench.put(&key("", "nodes", "n1"), node()).await;
    bench.put(&key("", "services", "web"), service).await;
    bench.put(&web, deployment(3)).await;
    bench.until("three Pods available", async |bench| rolled_out(bench, 3, "web:1").await).await;
    bench.until("the Events", async |bench| bench.list("", "events").await.len() == 4).await;

    // Stop the controllers' clock, so that a slow host ends no turn early. It stands still while a blocking task runs.
    let (release, released) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || released.recv_timeout(DEADLINE));
    tokio::time::pause();
    bench.controllers.reconcile_now("default").await.expect("they run");

    let before = bench.replica.status();
    let (old, ..) = bench.list("", "pods").await.remove(0);
    bench.change(&old, |pod| pod["metadata"]["deletionTimestamp"] = json!("2100-01-01T00:00:00Z")).await;
    bench.watch_until("the next Event", async |bench| bench.list("", "events").await.len() == 5).await;

    let mut pods = bench.list("", "pods").await.into_iter();
    let (new, _, mut pod) = pods.find(|(_, _, pod)| pod["status"]["phase"] == "Pending").expect("a new Pod");
    pod["spec"]["nodeName"] = json!("n1");
    bench.put(&new, pod.clone()).await;
    bench.replica.propose(Txn::new(Vec::new(), vec![Op::delete(&old)]), DEADLINE).await.expect("removed");
    pod["status"] = json!({"phase": "Running", "podIP": "10.0.0.2", "conditions": [
        {"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-08T10:00:00Z"}]});
    bench.put(&new, pod).await;
    bench.watch_until("three Pods available again", async |bench| rolled_out(bench, 3, "web:1").await).await;
    bench.controllers.reconcile_now("default").await.expect("they run");

    let entries = [
        "pods",
        "pods replicasets deployments endpointslices endpoints",
        "events",
        "pods",
        "pods",
        "pods",
        "replicasets deployments endpointslices endpoints",
    ];
    assert_eq!(bench.list_changed_resources(Revision::new(before.revision)).join(" "), entries.join(" "));
    assert_eq!(bench.replica.status().applied_index - before.applied_index, entries.len() as u64);

    tokio::time::resume();
    drop(release);
    bench.end().await;
}
