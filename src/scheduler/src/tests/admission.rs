//! Tests the scheduler on a replica whose cluster has an admission webhook.

use std::sync::Arc;

use futures::future::BoxFuture;
use quilt_objects::admission::review::{Action, Answer, Operation, Phase, Question, Reviewer};
use quilt_proto::ReplicaId;
use quilt_raft::{ClusterMemory, Replica};
use quilt_values::status::Status;
use serde_json::{Value, json};

use super::rows::{key, put};
use super::runtime::{Running, list, node, pod, propose, until};
use crate::Scheduler;

/// A webhook that hangs, refuses, mutates or accepts, depending on the name of the Pod.
#[derive(Debug)]
pub(super) struct Webhook;

impl Reviewer for Webhook {
    fn wants(&self, _phase: Phase, _action: Action<'_>) -> bool {
        true
    }

    fn review<'a>(&'a self, questions: &'a [Question]) -> BoxFuture<'a, Vec<Answer>> {
        let answer = |question: &'a Question| async move {
            match (question.name.as_str(), question.operation) {
                ("hanging", _) => std::future::pending().await,
                ("refused", Operation::Create) | ("protected", Operation::Delete) | ("frozen", Operation::Update) => {
                    Err(Status::bad_request("denied")).into()
                }
                ("mutated", Operation::Create) => {
                    let mut binding = question.object.clone();
                    binding["metadata"]["annotations"] = json!({"seen": "yes"});
                    Ok(Some(binding)).into()
                }
                _ => Ok(None).into(),
            }
        };
        Box::pin(futures::future::join_all(questions.iter().map(answer)))
    }
}

/// Starts a scheduler with one node that has room for `room` Pods, and with these pending Pods.
async fn start_scheduler(room: usize, pods: &[&str]) -> (Replica, Running) {
    let replica = Replica::memory(ReplicaId(1)).await;
    let mut small = node();
    small["status"]["allocatable"] = json!({"pods": room.to_string()});
    propose(&replica, vec![put(&key("nodes", "n"), small)]).await;
    propose(&replica, pods.iter().map(|name| put(&key("pods", name), pod("web"))).collect()).await;

    let scheduler = Scheduler::new(replica.clone(), ClusterMemory::unlimited());
    (replica, Running::start(&scheduler.reviewed_by(|_| Ok(Some(Arc::new(Webhook))))))
}

async fn read_pod(replica: &Replica, name: &str) -> Value {
    list(replica, "pods").await.into_iter().find(|pod| pod["metadata"]["name"] == name).expect("present")
}

async fn await_field(replica: &Replica, name: &str, pointer: &str, text: &str) {
    until(text, async || read_pod(replica, name).await.pointer(pointer).is_some_and(|found| found == text)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_in_review_keeps_its_room_and_holds_up_no_other() {
    let (replica, running) = start_scheduler(2, &["hanging", "mutated", "third"]).await;

    await_field(&replica, "mutated", "/metadata/annotations/seen", "yes").await;
    await_field(&replica, "third", "/status/conditions/0/reason", "Unschedulable").await;

    running.stop().await;
    replica.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_binding_is_reported_and_gives_up_its_room() {
    let (replica, running) = start_scheduler(1, &["refused"]).await;
    await_field(&replica, "refused", "/status/conditions/0/reason", "SchedulerError").await;

    propose(&replica, vec![put(&key("pods", "second"), pod("web"))]).await;
    await_field(&replica, "second", "/spec/nodeName", "n").await;

    running.stop().await;
    replica.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preemption_deletes_only_what_admission_allows() {
    for (victim, leaves) in [("protected", false), ("plain", true)] {
        let (replica, running) = start_scheduler(1, &[victim]).await;
        await_field(&replica, victim, "/spec/nodeName", "n").await;

        let mut urgent = pod("web");
        urgent["spec"]["priority"] = json!(9);
        propose(&replica, vec![put(&key("pods", "urgent"), urgent)]).await;
        await_field(&replica, "urgent", "/status/nominatedNodeName", "n").await;
        assert_eq!(read_pod(&replica, victim).await["metadata"]["deletionTimestamp"].is_string(), leaves);

        running.stop().await;
        replica.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_whose_nomination_is_refused_evicts_no_other() {
    let (replica, running) = start_scheduler(1, &["victim"]).await;
    await_field(&replica, "victim", "/spec/nodeName", "n").await;

    let mut frozen = pod("web");
    frozen["spec"]["priority"] = json!(9);
    propose(&replica, vec![put(&key("pods", "frozen"), frozen)]).await;
    let names_refusal = |event: &Value| event.to_string().contains("preemption: denied");
    until("an Event names the refusal", async || list(&replica, "events").await.iter().any(names_refusal)).await;

    assert!(read_pod(&replica, "victim").await["metadata"]["deletionTimestamp"].is_null());

    running.stop().await;
    replica.shutdown().await;
}
