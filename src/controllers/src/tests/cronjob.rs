//! Tests of CronJobs: which Jobs they create and delete, and when.

use quilt_proto::Key;
use serde_json::{Value, json};

use super::job::{end, running};
use super::status;
use crate::view::work::Controller;
use crate::world::{START, World};

/// Stores a CronJob that is created at 10:00.
pub(super) fn cron_job(world: &mut World, spec: &Value) -> Key {
    let key = World::key("batch", "cronjobs", "default", "backup");
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "main", "image": "backup:1"}]});
    let mut object = json!({"metadata": {"generation": 1}, "spec": {"schedule": "*/10 * * * *", "jobTemplate": {
        "metadata": {"labels": {"app": "backup"}}, "spec": {"template": {"spec": pod}}}}});
    for (field, value) in spec.as_object().expect("a map") {
        object["spec"][field] = value.clone();
    }

    world.put(&key, object);
    world.settle();
    key
}

fn world() -> World {
    let mut world = World::new();
    world.node("n1");
    world
}

fn jobs(world: &World) -> Vec<String> {
    world.all("batch", "jobs").into_iter().map(|(key, _)| key.parts().name.to_owned()).collect()
}

/// Returns the name of the Job that is scheduled this many minutes after 10:00.
fn name(minutes: u64) -> String {
    format!("backup-{}", START.unix_secs() / 60 + minutes)
}

fn end_all(world: &mut World, code: i64) {
    for pod in running(world) {
        end(world, &pod, code);
    }
    world.settle();
}

/// A Job is created at each scheduled time, is listed as active until it has finished, and runs its Pods.
#[test]
fn a_job_is_created_at_each_time() {
    let mut world = world();
    let key = cron_job(&mut world, &json!({"timeZone": "Europe/Berlin"}));
    world.pass(599, &["n1"]);
    assert!(jobs(&world).is_empty());

    world.pass(1, &["n1"]);
    assert_eq!(jobs(&world), [name(10)]);
    let (_, job) = world.all("batch", "jobs").remove(0);
    assert_eq!(job["metadata"]["labels"], json!({"app": "backup"}));
    let scheduled = &job["metadata"]["annotations"]["batch.kubernetes.io/cronjob-scheduled-timestamp"];
    assert_eq!(scheduled, "2026-01-08T11:10:00+01:00");
    assert_eq!(job["metadata"]["ownerReferences"][0]["kind"], "CronJob");

    let active = status(&world, &key);
    assert_eq!(active["active"][0]["name"], name(10));
    assert_eq!(active["lastScheduleTime"], json!(world.now));
    assert_eq!(running(&world).len(), 1);
    assert!(world.plan(Controller::CronJob, &key).writes.is_empty(), "nothing more to do");

    end_all(&mut world, 0);
    assert_eq!(status(&world, &key)["active"], Value::Null);
    assert_eq!(status(&world, &key)["lastSuccessfulTime"], json!(world.now));
}

/// While a Job runs, the next one waits, replaces it, or runs beside it.
#[test]
fn the_concurrency_policy_decides_about_running_jobs() {
    for (policy, expected) in
        [("Allow", vec![name(10), name(20)]), ("Forbid", vec![name(10)]), ("Replace", vec![name(20)])]
    {
        let mut world = world();
        let key = cron_job(&mut world, &json!({"concurrencyPolicy": policy}));

        world.pass(600, &["n1"]);
        world.pass(600, &["n1"]);
        assert_eq!(jobs(&world), expected, "{policy}");
        assert_eq!(status(&world, &key)["active"].as_array().map(Vec::len), Some(expected.len()), "{policy}");
        assert_eq!(running(&world).len(), expected.len(), "{policy}");

        if policy == "Forbid" {
            world.pass(60, &["n1"]);
            end_all(&mut world, 0);
            assert_eq!(jobs(&world), [name(10), name(20)], "the one that had to wait starts now");
        }
    }
}

/// If several start times were missed, only the last gets a Job, and none does if the last is more than
/// `startingDeadlineSeconds` ago. A suspended CronJob creates no Jobs.
#[test]
fn missed_times_are_made_up_for_once() {
    for (deadline, expected) in [(json!(null), vec![name(30)]), (json!(200), vec![]), (json!(400), vec![name(30)])] {
        let mut world = world();
        let key = cron_job(&mut world, &json!({"startingDeadlineSeconds": deadline, "suspend": true}));
        world.pass(35 * 60, &["n1"]);
        assert!(jobs(&world).is_empty());

        world.change(&key, |cron| cron["spec"]["suspend"] = json!(false));
        world.settle();
        assert_eq!(jobs(&world), expected, "{deadline}");
    }
}

/// The newest finished Jobs are kept, successful and failed ones by their own limits, and the others are deleted with
/// their Pods.
#[test]
fn the_history_is_limited() {
    let mut world = world();
    let mut spec = json!({"successfulJobsHistoryLimit": 2, "failedJobsHistoryLimit": 1});
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "main", "image": "backup:1"}]});
    spec["jobTemplate"] = json!({"spec": {"backoffLimit": 0, "template": {"spec": pod}}});
    cron_job(&mut world, &spec);

    for code in [0, 1, 0, 1, 0, 0] {
        world.pass(600, &["n1"]);
        end_all(&mut world, code);
    }

    assert_eq!(jobs(&world), [name(40), name(50), name(60)]);
    assert_eq!(world.all("", "pods").len(), 3);
}

/// A former leader that commits its transaction late creates no second Job for the same scheduled time. A new leader
/// does not create a deleted Job again.
#[test]
fn a_time_has_one_job() {
    let mut world = world();
    let key = cron_job(&mut world, &json!({}));
    world.now = world.now.plus_secs(600);
    let stale = world.plan(Controller::CronJob, &key);
    assert!(stale.creates_objects());

    world.restart();
    world.settle();
    assert!(!world.commit(&stale));
    assert_eq!(jobs(&world), [name(10)]);

    world.delete(&World::key("batch", "jobs", "default", &name(10)));
    world.restart();
    world.settle();
    assert!(jobs(&world).is_empty());
    assert_eq!(status(&world, &key)["active"], Value::Null);
}
