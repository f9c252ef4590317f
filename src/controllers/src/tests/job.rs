//! Tests of Jobs: which Pods they create, how those are counted, and how a Job finishes.

use quilt_proto::Key;
use serde_json::{Value, json};

use super::{condition, status};
use crate::reconcile::job::FINALIZER;
use crate::view::work::Controller;
use crate::world::World;

const INDEX: &str = "batch.kubernetes.io/job-completion-index";

/// Stores a Job as the API would: with its selector and the labels that it matches.
pub(super) fn job(world: &mut World, spec: &Value) -> Key {
    let key = World::key("batch", "jobs", "default", "sum");
    let mut object = json!({"metadata": {"generation": 1, "uid": "job-1"}, "spec": {
        "selector": {"matchLabels": {"batch.kubernetes.io/controller-uid": "job-1"}},
        "template": {"metadata": {"labels": {"batch.kubernetes.io/controller-uid": "job-1"}},
            "spec": {"restartPolicy": "Never", "containers": [{"name": "main", "image": "sum:1"}]}}}});
    for (field, value) in spec.as_object().expect("a map") {
        object["spec"][field] = value.clone();
    }
    world.put(&key, object);
    key
}

/// Returns the Pods that have not ended and are not being deleted.
pub(super) fn running(world: &World) -> Vec<Key> {
    let pods = world.cluster.resource("", "pods", "default").filter(|pod| pod.is_active_pod());
    pods.map(|pod| pod.key.clone()).collect()
}

/// Ends a Pod with the exit code `code`, as its node would report it.
pub(super) fn end(world: &mut World, pod: &Key, code: i64) {
    let now = world.now.rfc3339();
    world.change(pod, |pod| {
        pod["spec"]["nodeName"] = json!("n1");
        pod["status"]["phase"] = json!(if code == 0 { "Succeeded" } else { "Failed" });
        pod["status"]["containerStatuses"] =
            json!([{"name": "main", "state": {"terminated": {"exitCode": code, "finishedAt": now}}}]);
    });
}

fn end_all(world: &mut World, code: i64) {
    for pod in running(world) {
        end(world, &pod, code);
    }
    world.settle();
}

fn find_pod_of_index(world: &World, index: &str) -> Key {
    let pods = world.cluster.resource("", "pods", "default");
    let mut pods = pods.filter(|pod| pod.is_active_pod() && pod.labels.get(INDEX).is_some_and(|at| at == index));
    pods.next().expect("a Pod of the index").key.clone()
}

fn world() -> World {
    let mut world = World::new();
    world.node("n1");
    world
}

fn reason(world: &World, key: &Key, kind: &str) -> String {
    let (status, reason) = condition(world, key, kind);
    assert_eq!(status, "True");
    reason
}

/// A Job never runs more Pods than it still needs, counts each that ends, and is complete after the last.
#[test]
fn a_job_completes_after_enough_successes() {
    let mut world = world();
    let key = job(&mut world, &json!({"parallelism": 2, "completions": 3}));
    world.settle();

    let pods = running(&world);
    assert_eq!(pods.len(), 2);
    let pod = world.get(&pods[0]).expect("present");
    assert_eq!(pod["metadata"]["finalizers"], json!([FINALIZER]));
    assert_eq!(pod["metadata"]["ownerReferences"][0]["kind"], "Job");
    assert_eq!(status(&world, &key)["active"], 2);
    assert_eq!(status(&world, &key)["ready"], 0);
    assert!(world.plan(Controller::Job, &key).writes.is_empty(), "nothing more to do");

    end(&mut world, &pods[0], 0);
    world.settle();
    assert_eq!(running(&world).len(), 2);
    assert_eq!(status(&world, &key)["succeeded"], 1);

    end_all(&mut world, 0);
    let status = status(&world, &key);
    assert_eq!(status["succeeded"], 3);
    assert_eq!(status["active"], Value::Null);
    assert_eq!(status["failed"], Value::Null);
    assert!(status["completionTime"].is_string(), "{status}");
    assert!(status["startTime"].is_string(), "{status}");
    for kind in ["SuccessCriteriaMet", "Complete"] {
        assert_eq!(reason(&world, &key, kind), "CompletionsReached");
    }

    let pods = world.all("", "pods");
    assert_eq!(pods.len(), 3);
    assert!(pods.iter().all(|(_, pod)| pod["metadata"]["finalizers"].is_null()), "all are counted");
}

/// Without `completions`, the first success is enough, once the other Pods have ended.
#[test]
fn a_work_queue_completes_with_its_last_pod() {
    let mut world = world();
    let key = job(&mut world, &json!({"parallelism": 3}));
    world.settle();
    let pods = running(&world);
    assert_eq!(pods.len(), 3);

    end(&mut world, &pods[0], 0);
    world.settle();
    assert_eq!(running(&world).len(), 2, "no other is created");

    end_all(&mut world, 1);
    assert_eq!(reason(&world, &key, "Complete"), "CompletionsReached");
}

/// A failed Pod is replaced after a delay that doubles, also by a new leader, until there are too many failures.
#[test]
fn failures_are_retried_with_a_growing_delay() {
    let mut world = world();
    let key = job(&mut world, &json!({"completions": 1, "backoffLimit": 2}));
    world.settle();

    for delay in [10, 20] {
        end_all(&mut world, 1);
        assert_eq!(running(&world).len(), 0);
        world.pass(delay - 1, &["n1"]);
        world.restart();
        world.settle();
        assert_eq!(running(&world).len(), 0, "{delay}");
        world.pass(1, &["n1"]);
        assert_eq!(running(&world).len(), 1, "{delay}");
    }

    end_all(&mut world, 1);
    assert_eq!(status(&world, &key)["failed"], 3);
    for kind in ["FailureTarget", "Failed"] {
        assert_eq!(reason(&world, &key, kind), "BackoffLimitExceeded");
    }
}

/// Restarts of containers within their Pods count against `backoffLimit`, as failed Pods do.
#[test]
fn restarts_in_place_count_too() {
    let mut world = world();
    let template = json!({"metadata": {"labels": {"batch.kubernetes.io/controller-uid": "job-1"}},
        "spec": {"restartPolicy": "OnFailure", "containers": [{"name": "main", "image": "sum:1"}]}});
    let key = job(&mut world, &json!({"completions": 1, "backoffLimit": 2, "template": template}));
    world.settle();
    let pod = running(&world).remove(0);

    for restarts in [1, 2] {
        assert_eq!(status(&world, &key)["conditions"], Value::Null);
        world.change(&pod, |pod| pod["status"]["containerStatuses"] = json!([{"restartCount": restarts}]));
        world.settle();
    }
    assert_eq!(reason(&world, &key, "Failed"), "BackoffLimitExceeded");
    assert!(world.get(&pod).is_none(), "no node ran it");
}

/// Pods of an indexed Job know their index. A failed one is replaced by another with the same index.
#[test]
fn every_index_succeeds_once() {
    let mut world = world();
    let key = job(&mut world, &json!({"completionMode": "Indexed", "parallelism": 4, "completions": 4}));
    world.settle();

    let pod = world.get(&find_pod_of_index(&world, "2")).expect("present");
    assert!(pod["metadata"]["name"].as_str().expect("text").starts_with("sum-2-"));
    assert_eq!(pod["spec"]["hostname"], "sum-2");
    assert_eq!(pod["metadata"]["annotations"][INDEX], "2");
    let variable = &pod["spec"]["containers"][0]["env"][0];
    assert_eq!(variable["name"], "JOB_COMPLETION_INDEX");
    assert_eq!(variable["valueFrom"]["fieldRef"]["fieldPath"], format!("metadata.labels['{INDEX}']"));

    for (index, code) in [("0", 1), ("1", 0), ("2", 0), ("3", 0)] {
        let pod = find_pod_of_index(&world, index);
        end(&mut world, &pod, code);
    }
    world.settle();
    let counted = status(&world, &key);
    assert_eq!(counted["completedIndexes"], "1-3");
    assert_eq!(counted["failed"], 1);

    world.pass(10, &["n1"]);
    let pod = find_pod_of_index(&world, "0");
    end(&mut world, &pod, 0);
    world.settle();
    assert_eq!(status(&world, &key)["completedIndexes"], "0-3");
    assert_eq!(reason(&world, &key, "Complete"), "CompletionsReached");
}

/// With a limit per index, an index that fails too often does not stop the others.
#[test]
fn an_index_has_its_own_limit() {
    let mut world = world();
    let spec = json!({"completionMode": "Indexed", "parallelism": 3, "completions": 3, "backoffLimitPerIndex": 1});
    let key = job(&mut world, &spec);
    world.settle();

    let first = find_pod_of_index(&world, "0");
    end(&mut world, &first, 1);
    world.settle();
    assert_eq!(running(&world).len(), 2);

    world.pass(10, &["n1"]);
    let second = find_pod_of_index(&world, "0");
    let failures = "batch.kubernetes.io/job-index-failure-count";
    assert_eq!(world.get(&second).expect("present")["metadata"]["annotations"][failures], "1");
    assert_eq!(status(&world, &key)["failed"], 1);

    end(&mut world, &second, 1);
    world.settle();
    assert_eq!(status(&world, &key)["failed"], 2);
    assert_eq!(status(&world, &key)["failedIndexes"], "0");

    world.pass(600, &["n1"]);
    assert_eq!(running(&world).len(), 2, "the index is not tried again");
    end_all(&mut world, 0);
    assert_eq!(status(&world, &key)["completedIndexes"], "1,2");
    assert_eq!(reason(&world, &key, "Failed"), "FailedIndexes");
}

/// A `podFailurePolicy` rule with the action `FailIndex` fails an index at once, and more failed indexes than
/// `maxFailedIndexes` fail the Job. The Job's other Pods are stopped and count as failed.
#[test]
fn too_many_failed_indexes_fail_the_job() {
    let mut world = world();
    let policy = json!({"rules": [{"action": "FailIndex", "onExitCodes": {"operator": "In", "values": [42]}}]});
    let key = job(
        &mut world,
        &json!({"completionMode": "Indexed", "parallelism": 3, "completions": 3, "backoffLimitPerIndex": 5,
            "maxFailedIndexes": 0, "podFailurePolicy": policy}),
    );
    world.settle();

    let pod = find_pod_of_index(&world, "1");
    end(&mut world, &pod, 42);
    world.settle();
    assert_eq!(status(&world, &key)["failedIndexes"], "1");
    assert_eq!(status(&world, &key)["failed"], 3);
    assert_eq!(reason(&world, &key, "Failed"), "MaxFailedIndexesExceeded");
    assert!(running(&world).is_empty());
}

/// A failure policy ignores disruptions, and fails the Job for an exit code.
#[test]
fn a_failure_policy_decides_what_counts() {
    let mut world = world();
    let policy = json!({"rules": [
        {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]},
        {"action": "FailJob", "onExitCodes": {"containerName": "main", "operator": "In", "values": [42]}}]});
    let key = job(&mut world, &json!({"completions": 1, "backoffLimit": 0, "podFailurePolicy": policy}));
    world.settle();

    let pod = running(&world).remove(0);
    world.change(&pod, |pod| pod["status"]["conditions"] = json!([{"type": "DisruptionTarget", "status": "True"}]));
    end(&mut world, &pod, 137);
    world.settle();
    assert_eq!(status(&world, &key)["failed"], Value::Null);

    world.pass(10, &["n1"]);
    let pod = running(&world).remove(0);
    end(&mut world, &pod, 42);
    world.settle();
    assert_eq!(reason(&world, &key, "Failed"), "PodFailurePolicy");

    let object = world.get(&key).expect("present");
    let message = quilt_values::condition::get(&object, "Failed").expect("a condition")["message"].clone();
    let name = pod.parts().name;
    let expected =
        format!("Container main for pod default/{name} failed with exit code 42 matching FailJob rule at index 1");
    assert_eq!(message, expected);
}

/// A success policy ends the Job early. It is complete when its other Pods are gone; they do not count as failed.
#[test]
fn a_success_policy_stops_the_other_pods() {
    let mut world = world();
    let policy = json!({"rules": [{"succeededIndexes": "0"}]});
    let key = job(
        &mut world,
        &json!({"completionMode": "Indexed", "parallelism": 3, "completions": 3, "successPolicy": policy}),
    );
    world.settle();
    world.run_pods("n1");
    world.settle();
    assert_eq!(status(&world, &key)["ready"], 3);

    let pod = find_pod_of_index(&world, "0");
    end(&mut world, &pod, 0);
    world.settle();
    assert_eq!(reason(&world, &key, "SuccessCriteriaMet"), "SuccessPolicy");
    let stopping = status(&world, &key);
    assert_eq!(stopping["terminating"], 2);
    assert_eq!(stopping["completionTime"], Value::Null);

    world.pass(30, &["n1"]);
    assert_eq!(reason(&world, &key, "Complete"), "SuccessPolicy");
    assert_eq!(status(&world, &key)["failed"], Value::Null);
}

/// A suspended Job has no Pods. The Pods that a suspension stops do not count as failed, and a resumed Job gets a new
/// `startTime`.
#[test]
fn a_job_is_suspended_and_resumed() {
    let mut world = world();
    let key = job(&mut world, &json!({"completions": 1, "suspend": true, "activeDeadlineSeconds": 60}));
    world.settle();
    assert_eq!(running(&world).len(), 0);
    assert_eq!(reason(&world, &key, "Suspended"), "JobSuspended");
    assert_eq!(status(&world, &key)["startTime"], Value::Null);

    world.pass(100, &["n1"]);
    world.change(&key, |job| job["spec"]["suspend"] = json!(false));
    world.settle();
    assert_eq!(condition(&world, &key, "Suspended"), ("False".into(), "JobResumed".into()));
    assert_eq!(running(&world).len(), 1);
    assert_eq!(status(&world, &key)["startTime"], json!(world.now));

    world.change(&key, |job| job["spec"]["suspend"] = json!(true));
    world.settle();
    assert_eq!(running(&world).len(), 0);
    assert_eq!(status(&world, &key)["failed"], Value::Null);
}

/// A Job that is active for too long fails; `ttlSecondsAfterFinished` after that it is deleted with its Pods.
#[test]
fn a_job_has_a_deadline_and_is_cleaned_up() {
    let mut world = world();
    let key = job(
        &mut world,
        &json!({"parallelism": 2, "completions": 2, "activeDeadlineSeconds": 60, "ttlSecondsAfterFinished": 100}),
    );
    world.settle();

    let pod = running(&world).remove(0);
    end(&mut world, &pod, 0);
    world.settle();

    world.pass(59, &["n1"]);
    assert_eq!(running(&world).len(), 1);
    world.pass(1, &["n1"]);
    assert_eq!(reason(&world, &key, "Failed"), "DeadlineExceeded");
    assert_eq!(status(&world, &key)["succeeded"], 1);
    assert_eq!(status(&world, &key)["failed"], 1);

    world.pass(99, &["n1"]);
    assert!(world.get(&key).is_some());
    world.pass(1, &["n1"]);
    assert!(world.get(&key).is_none());
    assert!(world.all("", "pods").is_empty());
}

/// A deleted Pod is replaced after the same backoff delay as a failed Pod. With `podReplacementPolicy: Failed` it is
/// replaced only after it has ended, which here happens when its node is removed.
#[test]
fn a_deleted_pod_is_counted_before_it_is_gone() {
    for (policy, at_once) in [("TerminatingOrFailed", true), ("Failed", false)] {
        let mut world = world();
        let key = job(&mut world, &json!({"completions": 1, "podReplacementPolicy": policy}));
        world.settle();
        world.run_pods("n1");

        let pod = running(&world).remove(0);
        let until = world.now.plus_secs(3_000).rfc3339();
        world.change(&pod, |pod| {
            pod["metadata"]["deletionTimestamp"] = json!(until);
            pod["metadata"]["deletionGracePeriodSeconds"] = json!(3_000);
        });

        world.pass(9, &["n1"]);
        assert!(running(&world).is_empty(), "{policy}");
        world.pass(1, &["n1"]);
        assert_eq!(running(&world).len(), usize::from(at_once));
        assert_eq!(status(&world, &key)["terminating"], 1);

        world.delete(&World::key("", "nodes", "", "n1"));
        world.settle();
        assert!(world.get(&pod).is_none(), "{policy}");
        world.pass(10, &["n1"]);
        assert_eq!(running(&world).len(), 1, "{policy}");
        assert_eq!(status(&world, &key)["failed"], 1, "{policy}");
    }
}

/// The Pods of a deleted Job are deleted with it, or are orphaned. Either way they lose the Job's finalizer.
#[test]
fn a_deleted_job_holds_no_pods() {
    for (finalizer, left) in [(None, 0), (Some("foregroundDeletion"), 0), (Some("orphan"), 2)] {
        let mut world = world();
        let key = job(&mut world, &json!({"parallelism": 2, "completions": 2}));
        world.settle();

        let now = world.now.rfc3339();
        if let Some(finalizer) = finalizer {
            world.change(&key, |job| {
                job["metadata"]["finalizers"] = json!([finalizer]);
                job["metadata"]["deletionTimestamp"] = json!(now);
                job["metadata"]["deletionGracePeriodSeconds"] = json!(0);
            });
        } else {
            world.delete(&key);
        }

        world.settle();
        assert!(world.get(&key).is_none(), "{finalizer:?}");
        let pods = world.all("", "pods");
        assert_eq!(pods.len(), left, "{finalizer:?}");
        assert!(pods.iter().all(|(_, pod)| pod["metadata"]["finalizers"].is_null()), "{finalizer:?}");
    }
}

/// A Job that another controller manages gets no Pods, but its time to live applies.
#[test]
fn only_own_jobs_run() {
    let mut world = world();
    let key = job(&mut world, &json!({"completions": 1}));
    assert!(world.plan(Controller::Job, &key).creates_objects());

    world.change(&key, |job| job["spec"]["managedBy"] = json!("example.com/queue"));
    assert!(!world.plan(Controller::Job, &key).creates_objects());

    world.change(&key, |job| {
        job["spec"]["ttlSecondsAfterFinished"] = json!(0);
        job["status"] = json!({"conditions": [{"type": "Complete", "status": "True", "lastTransitionTime": "2001-01-01T00:00:00Z"}]});
    });
    assert_eq!(world.plan(Controller::Job, &key).writes.len(), 1);
}

#[test]
fn a_terminating_pod_is_released_when_its_job_is_deleted() {
    let mut world = World::new();
    world.node("n1");
    let key = job(&mut world, &json!({"podReplacementPolicy": "Failed"}));
    world.settle();
    world.run_pods("n1");

    let pod = running(&world).remove(0);
    let now = world.now;
    world.change(&pod, |pod| crate::plan::deletion::mark_deleted(pod, now, 30));
    world.settle();
    assert!(world.get(&pod).expect("present")["metadata"]["finalizers"].is_array());

    world.delete(&key);
    world.settle();
    assert!(world.get(&pod).expect("present")["metadata"]["finalizers"].is_null());
}
