//! Tests of the controllers, alone and together, over a cluster in memory. Each file has one topic.
//!
//! A test puts objects into a [`World`], lets the controllers run with `settle` or lets time pass with `pass`, and
//! checks the stored objects. This file has the fixtures that several topics share.

mod addresses;
mod admission;
mod aggregation;
mod autoscaler;
mod budget;
mod claim;
mod claim_source;
mod cronjob;
mod custom_objects;
mod daemonset;
mod definition;
mod deletions;
mod dependent_writes;
mod deployment;
mod drain;
mod finished_pods;
mod garbage;
mod hindered_owners;
mod job;
mod job_history;
mod lifecycle;
mod load_balancer;
mod lost_node;
mod mutants;
mod node;
mod outage;
mod quota;
mod refused;
mod replacement;
mod restored_volumes;
mod rollout;
mod runaway;
mod service;
mod statefulset;
mod statefulset_claims;
mod taint;
mod tallies;
mod workload;

use quilt_proto::Key;
use serde_json::{Value, json};

use crate::world::World;

/// Stores the Deployment `web`, with `rolling` as the parameters of its rolling update.
fn deployment(world: &mut World, replicas: i64, image: &str, rolling: &Value) -> Key {
    let key = World::key("apps", "deployments", "default", "web");
    world.put(
        &key,
        json!({"metadata": {"generation": 1}, "spec": {
            "replicas": replicas, "selector": {"matchLabels": {"app": "web"}},
            "strategy": {"type": "RollingUpdate", "rollingUpdate": rolling},
            "revisionHistoryLimit": 10, "progressDeadlineSeconds": 600,
            "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "main", "image": image}]}},
        }}),
    );
    key
}

fn set_image(world: &mut World, key: &Key, image: &str) {
    world.change(key, |object| {
        object["spec"]["template"]["spec"]["containers"][0]["image"] = json!(image);
        let generation = object["metadata"]["generation"].as_i64().expect("a generation");
        object["metadata"]["generation"] = json!(generation + 1);
    });
}

/// Returns the numbers of all ControllerRevisions, in order.
fn revision_numbers(world: &World) -> Vec<i64> {
    let revisions = world.all("apps", "controllerrevisions");
    let mut numbers: Vec<i64> = revisions.iter().map(|(_, one)| one["revision"].as_i64().expect("int")).collect();
    numbers.sort_unstable();
    numbers
}

/// Counts the Pods that are neither being deleted nor finished.
fn active(world: &World) -> usize {
    world.cluster.resource("", "pods", "").filter(|pod| pod.is_active_pod()).count()
}

/// Counts the active Pods that are ready.
fn ready(world: &World) -> usize {
    let pods = world.cluster.resource("", "pods", "");
    pods.filter(|pod| pod.is_active_pod() && pod.pod().is_some_and(|pod| pod.ready_since.is_some())).count()
}

fn status(world: &World, key: &Key) -> Value {
    world.get(key).expect("present")["status"].clone()
}

/// Returns the status and the reason of an object's condition.
fn condition(world: &World, key: &Key, kind: &str) -> (String, String) {
    let object = world.get(key).expect("present");
    let condition = quilt_values::condition::get(&object, kind).expect("a condition");
    (condition["status"].as_str().expect("text").into(), condition["reason"].as_str().expect("text").into())
}

fn workload(world: &mut World, replicas: i64) -> Key {
    let key = World::key("quilt.sh", "workloads", "default", "job");
    world.put(
        &key,
        json!({"metadata": {"generation": 1}, "spec": {"name": "job", "replicas": replicas, "command": ["/bin/job"],
            "environment": {"MODE": "live"}, "memory_limit_mb": 64, "cpu_limit_percent": 50}}),
    );
    key
}

/// Returns the index, the placement id and the Pod's name of each *slot* (replica) of a Workload, Quilt's own kind for
/// replicated Pods. The placement id identifies the slot, and stays the same when its Pod is replaced.
fn slots(world: &World, key: &Key) -> Vec<(i64, String, String)> {
    let status = status(world, key);
    let slots = status["slots"].as_array().expect("slots").iter();
    let text = |value: &Value| value.as_str().expect("text").to_owned();
    slots
        .map(|slot| (slot["index"].as_i64().expect("int"), text(&slot["placementId"]), text(&slot["podName"])))
        .collect()
}

fn condition_of_node(world: &World, node: &Key) -> String {
    condition_text(&world.get(node).expect("present"))
}

fn condition_text(node: &Value) -> String {
    quilt_values::condition::get(node, "Ready").expect("a condition")["status"].as_str().expect("text").to_owned()
}
