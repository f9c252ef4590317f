//! Tests the running scheduler on a real single replica. The tests write objects directly as transactions, without the
//! API.

use std::collections::BTreeSet;
use std::time::Duration;

use quilt_proto::leader_service::SpreadRequest;
use quilt_proto::{Key, KeyPrefix, Op, ReplicaId, Txn};
use quilt_raft::{ClusterMemory, Consistency, Decision, Limit, Replica};
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::rows::{DEADLINE, key, put};
use crate::Scheduler;

pub(super) fn node() -> Value {
    json!({"metadata": {"labels": {"quilt.sh/agent": "true"}}, "spec": {},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]}})
}

pub(super) fn pod(owner: &str) -> Value {
    json!({"metadata": {"ownerReferences": [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": owner, "uid": owner,
        "controller": true}]}, "spec": {"containers": [{"name": "main"}]}, "status": {"phase": "Pending"}})
}

pub(super) async fn propose(replica: &Replica, ops: Vec<Op>) {
    let decision = replica.propose(Txn::new(Vec::new(), ops), DEADLINE).await.expect("proposed");
    assert!(matches!(decision, Decision::Applied { .. }));
}

pub(super) async fn list(replica: &Replica, resource: &str) -> Vec<Value> {
    let view = replica.read(Consistency::Linearizable, DEADLINE).await.expect("read");
    let prefix = KeyPrefix::resource("default", "", resource).expect("valid");
    let page = view.scan(&prefix, None, Limit { records: 10_000, bytes: 64 << 20 }).expect("readable");
    page.records.into_iter().map(|(_, record)| serde_json::from_slice(&record.value).expect("json")).collect()
}

/// Polls until `done` returns true. `what` describes the condition, for the message after a timeout.
pub(super) async fn until(what: &str, done: impl AsyncFn() -> bool) {
    let waiting = async {
        while !done().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(DEADLINE, waiting).await.unwrap_or_else(|_| panic!("never happened: {what}"));
}

/// Pods are pending with a reason while there is no node for them, and are spread evenly as soon as there are nodes,
/// each with its own replica index (its number among the Pods of its owner).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_are_pending_with_a_reason_until_there_are_nodes() {
    let replica = Replica::memory(ReplicaId(1)).await;
    let scheduler = Scheduler::new(replica.clone(), ClusterMemory::unlimited());
    let running = Running::start(&scheduler);

    propose(&replica, (0..6).map(|index| put(&key("pods", &format!("p{index}")), pod("web"))).collect()).await;
    until("every Pod says why it is pending", async || {
        list(&replica, "pods").await.iter().all(|pod| {
            let condition = &pod["status"]["conditions"][0];
            condition["reason"] == "Unschedulable" && condition["message"] == "no nodes available to schedule pods"
        })
    })
    .await;
    until("Events say so too", async || {
        list(&replica, "events").await.iter().filter(|event| event["reason"] == "FailedScheduling").count() == 6
    })
    .await;

    let mut cordoned = node();
    cordoned["spec"]["unschedulable"] = json!(true);
    propose(&replica, vec![put(&key("nodes", "c"), cordoned)]).await;
    until("the reason is updated", async || {
        list(&replica, "pods").await.iter().all(|pod| {
            pod["status"]["conditions"][0]["message"] == "0/1 nodes are available: 1 node(s) were unschedulable."
        })
    })
    .await;

    propose(&replica, vec![put(&key("nodes", "b"), node()), put(&key("nodes", "a"), node())]).await;
    scheduler.schedule_now("default").await.expect("runs here");
    until("every Pod is bound", async || {
        list(&replica, "pods").await.iter().all(|pod| pod["spec"]["nodeName"].is_string())
    })
    .await;

    let pods = list(&replica, "pods").await;
    let places: Vec<&str> = pods.iter().filter_map(|pod| pod["spec"]["nodeName"].as_str()).collect();
    assert_eq!(places, ["b", "a", "b", "a", "b", "a"], "by creation, in order");
    let mut indexes: Vec<&str> =
        pods.iter().filter_map(|pod| pod["metadata"]["annotations"]["quilt.sh/replica-index"].as_str()).collect();
    indexes.sort_unstable();
    assert_eq!(indexes, ["0", "1", "2", "3", "4", "5"]);
    assert!(pods.iter().all(|pod| pod["status"]["conditions"][0]["status"] == "True"));

    until("Events report it", async || {
        list(&replica, "events").await.iter().filter(|event| event["reason"] == "Scheduled").count() == 6
    })
    .await;

    // A third schedulable node joins. Two of the six Pods of the owner `web` have to move to it.
    propose(&replica, vec![put(&key("nodes", "d"), node())]).await;
    let ask = |cluster: &str| SpreadRequest { cluster: cluster.into(), workload: "web".into(), revision: 0 };
    assert_eq!(replica.request_leader(&ask("default"), DEADLINE).await.expect("answered").moves, 2);
    assert!(replica.request_leader(&ask("nowhere"), DEADLINE).await.is_err());
    assert!(scheduler.schedule_now("nowhere").await.is_err());

    running.stop().await;
    replica.shutdown().await;
}

/// Batches are decided while earlier batches are written, and changes of the nodes cause some of them to be rejected.
/// Still every Pod gets an index of its own, and no node gets more Pods than it takes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backlog_fills_the_nodes_exactly() {
    const NODES: usize = 10;
    const PODS: usize = NODES * 110;
    let replica = Replica::memory(ReplicaId(1)).await;
    let nodes = || (0..NODES).map(|number| put(&key("nodes", &format!("n{number}")), node())).collect();
    propose(&replica, nodes()).await;
    propose(&replica, (0..PODS).map(|index| put(&key("pods", &format!("p{index}")), pod("web"))).collect()).await;

    let scheduler = Scheduler::new(replica.clone(), ClusterMemory::unlimited());
    let running = Running::start(&scheduler);
    let metrics = scheduler.metrics();
    while metrics.rejected.get() == 0 && metrics.bound.get() < PODS as u64 {
        propose(&replica, nodes()).await;
    }

    until("every Pod is bound", async || metrics.bound.get() >= PODS as u64).await;
    let pods = list(&replica, "pods").await;
    let indexes = pods.iter().filter_map(|pod| pod["metadata"]["annotations"]["quilt.sh/replica-index"].as_str());
    assert_eq!(indexes.collect::<BTreeSet<_>>().len(), PODS);
    for number in 0..NODES {
        assert_eq!(pods.iter().filter(|pod| pod["spec"]["nodeName"] == format!("n{number}")).count(), PODS / NODES);
    }

    running.stop().await;
    replica.shutdown().await;
}

pub(super) struct Running {
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Running {
    pub(super) fn start(scheduler: &Scheduler) -> Self {
        let (stop, stopped) = oneshot::channel::<()>();
        let shutdown = async move {
            let _ = stopped.await;
        };
        Self { stop, task: tokio::spawn(scheduler.clone().run(shutdown)) }
    }

    pub(super) async fn stop(self) {
        self.stop.send(()).expect("still running");
        self.task.await.expect("ended well");
    }
}

/// One of two Pods on a full node is evicted for a more important Pod. Another scheduler, which starts before the
/// victim has left, evicts no more. The room goes to the Pod for which it was made, although another Pod has waited
/// longer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_node_makes_room_once() {
    let replica = Replica::memory(ReplicaId(1)).await;
    let scheduler = Scheduler::new(replica.clone(), ClusterMemory::unlimited());
    let running = Running::start(&scheduler);

    let mut small = node();
    small["status"]["allocatable"] = json!({"cpu": "2", "pods": "10"});
    let wanting = |priority: i64| {
        let mut pod = pod("web");
        pod["spec"]["priority"] = json!(priority);
        pod["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "1"}});
        pod
    };
    let read_pod = async |name: &str| {
        let pods = list(&replica, "pods").await;
        pods.into_iter().find(|pod| pod["metadata"]["name"] == name).unwrap_or_default()
    };

    propose(&replica, vec![put(&key("nodes", "n"), small)]).await;
    propose(&replica, vec![put(&key("pods", "low"), wanting(1)), put(&key("pods", "middle"), wanting(2))]).await;
    until("the node is full", async || {
        list(&replica, "pods").await.iter().all(|pod| pod["spec"]["nodeName"].is_string())
    })
    .await;

    propose(&replica, vec![put(&key("pods", "patient"), wanting(1))]).await;
    propose(&replica, vec![put(&key("pods", "urgent"), wanting(9))]).await;
    until("a node is nominated", async || read_pod("urgent").await["status"]["nominatedNodeName"] == "n").await;

    let low = read_pod("low").await;
    assert!(low["metadata"]["deletionTimestamp"].is_string());
    let conditions = low["status"]["conditions"].as_array().cloned().unwrap_or_default();
    assert!(conditions.iter().any(|condition| condition["reason"] == "PreemptionByScheduler"), "{conditions:?}");
    until("an Event reports it", async || {
        let events = list(&replica, "events").await;
        events.iter().any(|event| event["reason"] == "Preempted" && event["involvedObject"]["name"] == "low")
    })
    .await;
    running.stop().await;

    let running = Running::start(&scheduler);
    // This Pod is less important than the urgent Pod, and so is decided after it.
    propose(&replica, vec![put(&key("pods", "late"), wanting(0))]).await;
    until("the new scheduler has looked at all Pods", async || {
        read_pod("late").await["status"]["conditions"][0]["reason"] == "Unschedulable"
    })
    .await;
    assert!(read_pod("middle").await["metadata"]["deletionTimestamp"].is_null());

    propose(&replica, vec![Op::delete(&key("pods", "low"))]).await;
    until("the urgent Pod is bound", async || read_pod("urgent").await["spec"]["nodeName"] == "n").await;
    assert!(read_pod("urgent").await["status"]["nominatedNodeName"].is_null());
    assert!(read_pod("patient").await["spec"]["nodeName"].is_null());

    running.stop().await;
    replica.shutdown().await;
}

/// Builds a Pod with the label `app` and Pod affinity.
fn pod_with_affinity(app: &str, affinity: &Value) -> Value {
    let mut pod = pod(app);
    pod["metadata"]["labels"] = json!({"app": app});
    pod["spec"]["affinity"] = affinity.clone();
    pod
}

/// Builds a required term that selects the Pods with the label `app` on the same host.
fn term_for_app(app: &str) -> Value {
    let term = json!({"labelSelector": {"matchLabels": {"app": app}}, "topologyKey": "kubernetes.io/hostname"});
    json!({"requiredDuringSchedulingIgnoredDuringExecution": [term]})
}

fn host(name: &str) -> Op {
    let mut node = node();
    node["metadata"]["labels"]["kubernetes.io/hostname"] = json!(name);
    put(&key("nodes", name), node)
}

/// A Pod whose affinity no Pod satisfies is bound as soon as a matching Pod has a node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_waits_for_the_pods_of_its_affinity() {
    let replica = Replica::memory(ReplicaId(1)).await;
    let scheduler = Scheduler::new(replica.clone(), ClusterMemory::unlimited());
    let running = Running::start(&scheduler);

    let follower = pod_with_affinity("follower", &json!({"podAffinity": term_for_app("leader")}));
    propose(&replica, vec![host("a"), host("b"), put(&key("pods", "follower"), follower)]).await;
    until("it says what it waits for", async || {
        let message = "0/2 nodes are available: 2 node(s) didn't match pod affinity rules.";
        list(&replica, "pods").await[0]["status"]["conditions"][0]["message"] == message
    })
    .await;

    propose(&replica, vec![put(&key("pods", "leader"), pod_with_affinity("leader", &json!({})))]).await;
    until("both are on one node", async || {
        let pods = list(&replica, "pods").await;
        pods[0]["spec"]["nodeName"].is_string() && pods[0]["spec"]["nodeName"] == pods[1]["spec"]["nodeName"]
    })
    .await;

    running.stop().await;
    replica.shutdown().await;
}

/// A Pod is bound only after its PersistentVolumeClaims are bound. Until then the scheduler treats the Pod as if it
/// were on its chosen node: two Pods that avoid each other get volumes on different nodes, and an existing volume goes
/// to one claim only.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_wait_for_their_volumes() {
    const SELECTED: &str = "volume.kubernetes.io/selected-node";
    let replica = Replica::memory(ReplicaId(1)).await;

    let global = |group, resource, name| Key::new("default", group, resource, "", name).expect("valid");
    let class = json!({"provisioner": "disks", "volumeBindingMode": "WaitForFirstConsumer"});
    let of_class = || json!({"spec": {"storageClassName": "fast"}});
    let mut ops = vec![host("a"), host("b"), put(&global("storage.k8s.io", "storageclasses", "fast"), class)];
    ops.push(put(&global("", "persistentvolumes", "old"), of_class()));
    for name in ["p", "q"] {
        let mut pod = pod_with_affinity("db", &json!({"podAntiAffinity": term_for_app("db")}));
        pod["spec"]["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": name}}]);
        ops.extend([put(&key("persistentvolumeclaims", name), of_class()), put(&key("pods", name), pod)]);
    }
    propose(&replica, ops).await;

    let scheduler = Scheduler::new(replica.clone(), ClusterMemory::unlimited());
    let running = Running::start(&scheduler);
    let selected = async |index: usize| {
        list(&replica, "persistentvolumeclaims").await[index]["metadata"]["annotations"][SELECTED].clone()
    };
    until("the second claim names the second node", async || selected(1).await == "b").await;
    assert_eq!(list(&replica, "persistentvolumes").await[0]["spec"]["claimRef"]["name"], "p");
    assert!(selected(0).await.is_null());
    assert!(list(&replica, "pods").await.iter().all(|pod| pod["spec"]["nodeName"].is_null()));

    let bound = |volume: &str| json!({"spec": {"volumeName": volume}, "status": {"phase": "Bound"}});
    let new = put(&global("", "persistentvolumes", "new"), json!({}));
    propose(&replica, vec![new, put(&key("persistentvolumeclaims", "q"), bound("new"))]).await;
    until("its Pod is bound there", async || list(&replica, "pods").await[1]["spec"]["nodeName"] == "b").await;

    propose(&replica, vec![put(&key("persistentvolumeclaims", "p"), bound("old"))]).await;
    until("the other Pod is bound", async || list(&replica, "pods").await[0]["spec"]["nodeName"] == "a").await;

    running.stop().await;
    replica.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_that_are_decided_together_keep_their_rules() {
    let replica = Replica::memory(ReplicaId(1)).await;
    let scheduler = Scheduler::new(replica.clone(), ClusterMemory::unlimited());
    let running = Running::start(&scheduler);

    let alone = json!({"podAntiAffinity": term_for_app("alone")});
    let pods = ["p", "q"].map(|name| put(&key("pods", name), pod_with_affinity("alone", &alone)));
    propose(&replica, [vec![host("a")], pods.into()].concat()).await;
    until("all are decided", async || {
        let pods = list(&replica, "pods").await;
        let is_decided = |pod: &Value| !pod["status"]["conditions"][0]["status"].is_null();
        let placed = pods.iter().filter(|pod| pod["spec"]["nodeName"] == "a").count();
        pods.iter().all(is_decided) && placed == 1
    })
    .await;

    running.stop().await;
    replica.shutdown().await;
}
