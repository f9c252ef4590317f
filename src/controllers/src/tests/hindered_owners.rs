//! Tests of StatefulSets, DaemonSets, Jobs, CronJobs and Workloads while admission refuses or undoes some of their
//! writes. A *Workload* is Quilt's own kind for replicated Pods, and its *slots* are its numbered replicas.

use quilt_objects::admission::review::{Operation, Phase, Question};
use quilt_values::status::Status;
use serde_json::{Value, json};

use super::cronjob::cron_job;
use super::daemonset::daemon_set;
use super::job::{end, job, running};
use super::statefulset::stateful_set;
use super::statefulset_claims::with_claims;
use super::{active, condition, set_image, slots, status, workload};
use crate::reconcile::job::FINALIZER;
use crate::world::World;

fn make_world() -> World {
    let mut world = World::new();
    world.node("n1");
    world
}

fn refuse_if(world: &mut World, is_refused: impl Fn(&Question) -> bool + Send + Sync + 'static) {
    world.review(move |_, question| if is_refused(question) { Err(Status::bad_request("not now")) } else { Ok(None) });
}

pub(super) fn refuse(world: &mut World, operation: Operation, resource: &'static str) {
    refuse_if(world, move |question| question.operation == operation && question.kind.plural == resource);
}

fn allow_and_retry(world: &mut World) {
    world.stop_reviewing();
    world.pass(30, &["n1"]);
}

fn start_pods(world: &mut World) {
    world.settle();
    world.run_pods("n1");
    world.settle();
}

fn has_event(world: &World, reason: &str) -> bool {
    world.events.iter().any(|event| event.reason == reason)
}

#[test]
fn a_pod_that_keeps_its_finalizer_is_listed_and_later_counted() {
    let mut world = make_world();
    let key = job(&mut world, &json!({"completions": 2, "parallelism": 1}));
    world.settle();
    let pod = running(&world).remove(0);

    refuse(&mut world, Operation::Update, "pods");
    end(&mut world, &pod, 0);
    world.settle();
    let uid = world.get(&pod).expect("present")["metadata"]["uid"].clone();
    assert_eq!(status(&world, &key)["uncountedTerminatedPods"], json!({"succeeded": [uid]}));
    assert_eq!(status(&world, &key)["succeeded"], Value::Null);
    assert_eq!(active(&world), 1, "the Job goes on");

    allow_and_retry(&mut world);
    assert_eq!(status(&world, &key)["uncountedTerminatedPods"], json!({}));
    assert_eq!(status(&world, &key)["succeeded"], 1);
}

#[test]
fn a_restored_finalizer_does_not_count_a_pod_again() {
    let mut world = make_world();
    let key = job(&mut world, &json!({"completions": 3, "parallelism": 1}));
    world.settle();
    world.review(|_, question| {
        let mut pod = question.object.clone();
        pod["metadata"]["finalizers"] = json!([FINALIZER]);
        pod["metadata"]["labels"]["seen"] = json!("yes");
        Ok((question.kind.plural == "pods" && question.phase == Phase::Mutate).then_some(pod))
    });

    let pod = running(&world).remove(0);
    end(&mut world, &pod, 0);
    world.settle();
    allow_and_retry(&mut world);
    assert_eq!(status(&world, &key)["succeeded"], 1);
}

#[test]
fn pods_keep_their_finalizers_while_the_status_is_refused() {
    let mut world = make_world();
    let key = job(&mut world, &json!({"completions": 1}));
    refuse(&mut world, Operation::Update, "jobs");
    world.settle();
    let pod = running(&world).remove(0);

    end(&mut world, &pod, 0);
    world.settle();
    assert_eq!(world.get(&pod).expect("present")["metadata"]["finalizers"], json!([FINALIZER]));
    assert!(!has_event(&world, "Completed"));

    allow_and_retry(&mut world);
    assert_eq!(status(&world, &key)["succeeded"], 1);
    assert_eq!(world.all("", "pods").len(), 1);
}

#[test]
fn a_job_fails_only_once_its_pods_can_be_stopped() {
    let mut world = make_world();
    let key = job(&mut world, &json!({"completions": 1, "activeDeadlineSeconds": 5}));
    start_pods(&mut world);

    refuse(&mut world, Operation::Delete, "pods");
    world.pass(5, &["n1"]);
    assert_eq!(status(&world, &key)["active"], 1);
    assert!(has_event(&world, "FailedDelete"));

    allow_and_retry(&mut world);
    assert_eq!(condition(&world, &key, "FailureTarget").1, "DeadlineExceeded");
    assert_eq!(status(&world, &key)["failed"], 1);
    assert_eq!(world.all("", "pods")[0].1["metadata"]["deletionGracePeriodSeconds"], 30);
}

#[test]
fn a_cron_job_runs_although_its_old_jobs_cannot_be_deleted() {
    let mut world = make_world();
    cron_job(&mut world, &json!({"successfulJobsHistoryLimit": 0}));
    refuse(&mut world, Operation::Delete, "jobs");

    for _ in 0..3 {
        world.pass(600, &["n1"]);
        let pod = running(&world).remove(0);
        end(&mut world, &pod, 0);
        world.settle();
    }
    assert_eq!(world.all("batch", "jobs").len(), 3);
    assert!(has_event(&world, "FailedDelete"));
    assert!(!has_event(&world, "SuccessfulDelete"));
}

#[test]
fn no_refusal_makes_jobs_concurrent() {
    for (policy, operation, resource) in [
        ("Replace", Operation::Delete, "jobs"),
        ("Replace", Operation::Update, "cronjobs"),
        ("Forbid", Operation::Update, "cronjobs"),
    ] {
        let mut world = make_world();
        cron_job(&mut world, &json!({"concurrencyPolicy": policy}));
        refuse(&mut world, operation, resource);

        world.pass(600, &["n1"]);
        world.pass(600, &["n1"]);
        assert_eq!(world.all("batch", "jobs").len(), 1, "{policy}, {resource}");
    }
}

#[test]
fn no_pod_is_replaced_for_a_revision_that_is_refused() {
    let mut world = make_world();
    let key = stateful_set(&mut world, 1, &json!({}));
    start_pods(&mut world);

    refuse(&mut world, Operation::Create, "controllerrevisions");
    set_image(&mut world, &key, "db:2");
    world.settle();
    assert_eq!(active(&world), 1);
    assert!(has_event(&world, "FailedAdmission"));
}

#[test]
fn a_pod_stays_until_it_owns_the_claim_that_has_to_go_with_it() {
    let mut world = make_world();
    let key = with_claims(&mut world, "Retain", "Delete");
    start_pods(&mut world);

    refuse(&mut world, Operation::Update, "persistentvolumeclaims");
    world.change(&key, |set| set["spec"]["replicas"] = json!(1));
    world.settle();
    assert_eq!(active(&world), 2);

    allow_and_retry(&mut world);
    start_pods(&mut world);
    assert_eq!(world.all("", "persistentvolumeclaims").len(), 1);
}

#[test]
fn a_node_whose_daemon_is_refused_keeps_no_other_waiting() {
    let mut world = make_world();
    world.node("n2");
    world.node("n3");
    refuse_if(&mut world, |question| question.object["spec"]["affinity"].to_string().contains("n1"));

    daemon_set(&mut world, &json!({"type": "OnDelete"}), &json!({}));
    world.settle();
    assert_eq!(active(&world), 2);
}

#[test]
fn a_workload_with_a_refused_status_fills_only_its_stored_slots() {
    let mut world = make_world();
    let key = workload(&mut world, 1);
    world.settle();

    refuse(&mut world, Operation::Update, "workloads");
    world.change(&key, |workload| workload["spec"]["replicas"] = json!(3));
    world.delete(&running(&world).remove(0));
    world.settle();
    assert_eq!(active(&world), 1);
    assert!(has_event(&world, "FailedUpdate"));

    allow_and_retry(&mut world);
    assert_eq!(active(&world), 3);
    assert_eq!(slots(&world, &key).len(), 3);
}

#[test]
fn a_workload_keeps_only_the_slot_of_a_protected_pod() {
    let mut world = make_world();
    let key = workload(&mut world, 3);
    start_pods(&mut world);
    let protected = slots(&world, &key).remove(2);

    let name = protected.2.clone();
    refuse_if(&mut world, move |question| question.name == name);
    world.change(&key, |workload| workload["spec"]["replicas"] = json!(0));
    world.settle();
    assert_eq!(slots(&world, &key), [protected]);
    assert_eq!(active(&world), 1);
}
