//! Tests that the scheduler binds new Pods in the log entry that creates them, and when it does not. The tests have one
//! thread, so the scheduler does not run while they make an offer.

use std::sync::Arc;

use quilt_proto::{Compare, KeyPrefix, Op, ReplicaId, Txn};
use quilt_raft::{ClusterMemory, Decision, Feature, Proposals, Replica};
use serde_json::{Value, json};

use super::admission::Webhook;
use super::rows::{key, put};
use super::runtime::{Running, list, node, pod, propose, until};
use crate::Scheduler;

struct Fixture {
    replica: Replica,
    scheduler: Scheduler,
    running: Running,
}

impl Fixture {
    /// Starts a scheduler with the nodes `a` and `b`, which have room for two Pods each, and binds the Pod `old`.
    async fn start(configure: impl FnOnce(Scheduler) -> Scheduler) -> Self {
        let replica = Replica::memory(ReplicaId(1)).await;
        until("the feature level has risen", async || replica.is_active(Feature::ValueCompares)).await;
        let scheduler = configure(Scheduler::new(replica.clone(), ClusterMemory::unlimited()));
        let running = Running::start(&scheduler);

        let mut small = node();
        small["status"]["allocatable"] = json!({"pods": "2"});
        let mut ops = Vec::from(["a", "b"].map(|name| put(&key("nodes", name), small.clone())));
        ops.push(put(&key("pods", "old"), pod("other")));
        propose(&replica, ops).await;

        let fixture = Self { replica, scheduler, running };
        fixture.wait_for_bound(1).await;
        fixture
    }

    /// Offers a transaction to the waiting scheduler, and returns whether it is applied. Returns once the scheduler waits
    /// again.
    async fn offer(&self, txn: Txn) -> bool {
        let leader = self.replica.leadership().borrow().held().expect("it leads");
        let mut proposals = Proposals::new(self.replica.clone(), leader);
        let outcome = proposals.add(txn);

        until("the scheduler waits", async || self.scheduler.is_waiting("default")).await;
        self.scheduler.propose_with_bindings("default", proposals);

        let decision = outcome.await.expect("decided");
        until("the scheduler waits again", async || self.scheduler.is_waiting("default")).await;
        matches!(decision, Decision::Applied { .. })
    }

    async fn wait_for_bound(&self, count: u64) {
        until("the Pods are bound", async || self.scheduler.metrics().bound.get() == count).await;
    }

    async fn read_pod(&self, name: &str) -> Value {
        list(&self.replica, "pods").await.into_iter().find(|pod| pod["metadata"]["name"] == name).expect("present")
    }

    /// Stops the scheduler, and returns how many Pods it has bound together with their creation.
    async fn stop(self) -> u64 {
        self.running.stop().await;
        self.replica.shutdown().await;
        self.scheduler.metrics().bound_new.get()
    }
}

fn create(pods: impl IntoIterator<Item = (&'static str, Value)>) -> Txn {
    let create_one = |(name, value)| (Compare::absent(&key("pods", name)), put(&key("pods", name), value));
    let (compares, ops) = pods.into_iter().map(create_one).unzip();
    Txn::new(compares, ops)
}

#[tokio::test]
async fn watchers_see_a_new_pod_pending_and_then_bound() {
    let fixture = Fixture::start(|scheduler| scheduler).await;
    let pods = KeyPrefix::resource("default", "", "pods").expect("valid");
    let mut watch = fixture.replica.watch(pods, fixture.replica.own_view().revision());

    assert!(fixture.offer(create([("new", pod("web"))])).await);

    let batch = watch.next().await.expect("watched");
    let versions = batch.events.iter().filter_map(|event| event.record.as_ref());
    let versions = versions.map(|record| serde_json::from_slice::<Value>(&record.value).expect("JSON"));
    assert_eq!(Vec::from_iter(versions.map(|pod| pod["spec"]["nodeName"].is_string())), [false, true]);
    until("an Event reports each binding", async || list(&fixture.replica, "events").await.len() == 2).await;
    assert_eq!(fixture.stop().await, 1);
}

/// The three free places go to the most important Pod and the two oldest, each with an index of its own.
#[tokio::test]
async fn new_pods_get_the_free_room_in_the_order_of_the_queue() {
    let fixture = Fixture::start(|scheduler| scheduler).await;
    let mut urgent = pod("web");
    urgent["spec"]["priority"] = json!(9);

    assert!(fixture.offer(create([("p1", pod("web")), ("p2", pod("web")), ("p3", pod("web")), ("p4", urgent)])).await);

    let is_refused = async || fixture.read_pod("p3").await["status"]["conditions"][0]["reason"] == "Unschedulable";
    until("the last Pod says why it is pending", is_refused).await;
    for (name, index) in [("p4", "0"), ("p1", "1"), ("p2", "2")] {
        assert_eq!(fixture.read_pod(name).await["metadata"]["annotations"]["quilt.sh/replica-index"], index);
    }
    assert_eq!(fixture.stop().await, 3);
}

#[tokio::test]
async fn a_rejected_creation_stores_no_pod_and_takes_no_room() {
    let fixture = Fixture::start(|scheduler| scheduler).await;
    let mut rejected = create([("r1", pod("web")), ("r2", pod("web")), ("r3", pod("web"))]);
    rejected.compares.push(Compare::exists(&key("configmaps", "missing")));

    assert!(!fixture.offer(rejected).await);

    assert_eq!(list(&fixture.replica, "pods").await.len(), 1);
    assert_eq!(fixture.scheduler.metrics().rejected.get(), 0);
    assert!(fixture.offer(create([("p1", pod("web")), ("p2", pod("web")), ("p3", pod("web"))])).await);
    assert_eq!(fixture.stop().await, 3);
}

/// The node changes between the decision and the binding.
#[tokio::test]
async fn a_pod_whose_binding_is_rejected_is_decided_again() {
    let fixture = Fixture::start(|scheduler| scheduler).await;
    let mut txn = create([("new", pod("web"))]);
    txn.ops.extend(["a", "b"].map(|name| Op::delete(&key("nodes", name))));
    txn.ops.push(put(&key("nodes", "c"), node()));

    assert!(fixture.offer(txn).await);

    fixture.wait_for_bound(2).await;
    assert_eq!(fixture.read_pod("new").await["spec"]["nodeName"], "c");
    assert_eq!(fixture.stop().await, 0);
}

#[tokio::test]
async fn a_pod_that_is_created_with_a_change_of_another_is_bound_later() {
    let fixture = Fixture::start(|scheduler| scheduler).await;
    let mut txn = create([("new", pod("web"))]);
    txn.ops.push(Op::delete(&key("pods", "old")));

    assert!(fixture.offer(txn).await);

    fixture.wait_for_bound(2).await;
    assert_eq!(fixture.stop().await, 0);
}

#[tokio::test]
async fn a_webhook_reviews_the_binding_of_a_new_pod() {
    let fixture = Fixture::start(|scheduler| scheduler.reviewed_by(|_| Ok(Some(Arc::new(Webhook))))).await;

    assert!(fixture.offer(create([("mutated", pod("web"))])).await);

    fixture.wait_for_bound(2).await;
    assert_eq!(fixture.read_pod("mutated").await["metadata"]["annotations"]["seen"], "yes");
    assert_eq!(fixture.stop().await, 0);
}

#[tokio::test]
async fn gated_pods_and_those_of_other_schedulers_are_not_bound() {
    let fixture = Fixture::start(|scheduler| scheduler).await;

    for (name, field, value) in
        [("gated", "schedulingGates", json!([{"name": "wait"}])), ("foreign", "schedulerName", json!("other"))]
    {
        let mut waiting = pod("web");
        waiting["spec"][field] = value;
        assert!(fixture.offer(create([(name, waiting)])).await);
        assert!(fixture.read_pod(name).await["spec"]["nodeName"].is_null());
    }
    assert_eq!(fixture.stop().await, 0);
}
