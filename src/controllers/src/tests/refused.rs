//! Tests of what controllers do after a *plan* (the transaction of one reconcile) was refused as a whole, for example
//! for lack of storage space, and that no plan is too large to be accepted. A test sets the *allowance*,
//! `world.allowance`, to tell the controllers that their last plan was refused, or how many objects the next may
//! create.

use quilt_proto::Key;
use quilt_values::condition;
use serde_json::json;

use super::daemonset::daemon_set;
use super::job::job;
use super::statefulset::stateful_set;
use super::{active, deployment, workload};
use crate::view::work::Controller;
use crate::view::{Allowance, WRITES_MAX};
use crate::world::World;

/// Returns the message of the condition of type `kind` of the object at `key`.
pub(super) fn message(world: &World, key: &Key, kind: &str) -> Option<String> {
    Some(condition::get(&world.get(key)?, kind)?["message"].as_str()?.to_owned())
}

pub(super) fn replica_set(world: &mut World, replicas: i64) -> Key {
    let key = World::key("apps", "replicasets", "default", "web");
    let labels = json!({"app": "web"});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "main", "image": "i"}]}});
    world.put(&key, json!({"spec": {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template}}));
    key
}

/// After a refusal, each owner of Pods reports why it creates none, and then writes nothing. When there is room it
/// continues, with no more new objects per plan than the allowance permits.
#[test]
fn owners_report_a_refusal_and_go_on() {
    let owners: [fn(&mut World) -> Key; 5] = [
        |world| replica_set(world, 3),
        |world| workload(world, 3),
        |world| stateful_set(world, 3, &json!({"podManagementPolicy": "Parallel"})),
        |world| daemon_set(world, &json!({"type": "OnDelete"}), &json!({})),
        |world| job(world, &json!({"parallelism": 3, "completions": 3})),
    ];
    for owner in owners {
        let mut world = World::new();
        for node in ["a", "b", "c"] {
            world.node(node);
        }

        world.allowance = Allowance::Refused("no room");
        let key = owner(&mut world);
        world.settle();
        assert_eq!(active(&world), 0, "{key:?}");
        assert_eq!(message(&world, &key, "ReplicaFailure"), Some("no room".into()), "{key:?}");

        world.allowance = Allowance::Objects(1);
        world.restart();
        let mut before = 0;
        world.settle_with(|world| {
            assert!(active(world) <= before + 1, "{key:?}");
            before = active(world);
        });
        assert_eq!(active(&world), 3, "{key:?}");
        assert_eq!(message(&world, &key, "ReplicaFailure"), None, "{key:?}");
    }
}

#[test]
fn a_deployment_reports_a_refused_set() {
    let mut world = World::new();
    world.allowance = Allowance::Refused("no room");
    let key = deployment(&mut world, 2, "v1", &json!({"maxSurge": 1, "maxUnavailable": 0}));
    world.settle();
    assert_eq!(super::condition(&world, &key, "Progressing"), ("False".into(), "ReplicaSetCreateError".into()));
    assert!(message(&world, &key, "Progressing").is_some_and(|message| message.ends_with(": no room")));

    world.allowance = Allowance::default();
    world.restart();
    world.settle();
    assert_eq!(active(&world), 2);
    assert_eq!(super::condition(&world, &key, "Progressing").0, "True");
}

/// The number of writes in a plan is bounded, however many Pods are asked for.
#[test]
fn billions_of_pods_are_not_built() {
    let mut world = World::new();
    let key = stateful_set(&mut world, i32::MAX.into(), &json!({"podManagementPolicy": "Parallel"}));
    assert!(world.plan(Controller::StatefulSet, &key).writes.len() <= WRITES_MAX + 2);

    world.allowance = Allowance::Refused("no room");
    assert_eq!(world.plan(Controller::StatefulSet, &key).refusal.as_deref(), Some("no room"));
}

/// Orphaned Pods are adopted by several plans if adopting them all at once would take more writes than a transaction
/// may have.
#[test]
fn many_orphans_are_adopted_in_steps() {
    let mut world = World::new();
    for number in 0..2 * WRITES_MAX {
        let pod = json!({"metadata": {"labels": {"app": "web"}}, "spec": {}, "status": {"phase": "Pending"}});
        world.put(&World::key("", "pods", "default", &format!("p{number}")), pod);
    }
    let key = replica_set(&mut world, 400);

    let plan = world.plan(Controller::ReplicaSet, &key);
    assert!(plan.more);
    assert!(!plan.creates_objects());
    assert!(plan.writes.len() <= WRITES_MAX + 1);

    world.settle();
    assert_eq!(world.cluster.pods_of("uid-replicasets-web").count(), 400);
    assert_eq!(active(&world), 400);
}
