//! Tests of plans of which an admission webhook refuses or changes some writes.
//!
//! A *plan* is the one transaction that a reconcile returns.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use quilt_objects::admission::review::{Operation, Phase, Question};
use quilt_proto::Key;
use quilt_values::status::Status;
use serde_json::{Value, json};

use super::active;
use super::definition::{define, names};
use super::refused::replica_set;
use crate::view::WRITES_MAX;
use crate::view::entropy::Entropy;
use crate::view::work::Controller;
use crate::world::World;
use crate::world::reviewer::make_reviews;

fn describe(question: &Question) -> String {
    format!("{} {}/{}", question.operation.word(), question.kind.plural, question.subresource)
}

/// Installs a webhook that refuses one kind of request, such as `UPDATE pods/status`. Returns a list in which the
/// webhook records every request, together with the service account of the requesting controller.
fn refuse(world: &mut World, refused: &'static str) -> Arc<Mutex<Vec<String>>> {
    let requests = Arc::new(Mutex::new(Vec::new()));
    let noted = Arc::clone(&requests);
    world.review(move |account, question| {
        if question.phase == Phase::Mutate {
            return Ok(None);
        }
        noted.lock().push(format!("{} by {account}", describe(question)));
        if describe(question) == refused { Err(Status::of_webhook("w", "denied")) } else { Ok(None) }
    });
    requests
}

/// Installs a mutating webhook that applies `change` to the objects of one resource when they are created or updated.
pub(super) fn mutate(world: &mut World, resource: &'static str, change: impl Fn(&mut Value) + Send + Sync + 'static) {
    world.review(move |_, question| {
        let has_object = question.operation != Operation::Delete && question.subresource.is_empty();
        if question.phase != Phase::Mutate || !has_object || question.kind.plural != resource {
            return Ok(None);
        }

        let mut object = question.object.clone();
        change(&mut object);
        Ok(Some(object))
    });
}

pub(super) fn create_service(world: &mut World) -> Key {
    let key = World::key("", "services", "default", "web");
    let spec = json!({"clusterIP": "10.96.0.9", "selector": {"app": "web"}, "ports": [{"port": 80}]});
    world.put(&key, json!({"metadata": {"labels": {"tier": "web"}}, "spec": spec}));
    key
}

fn make_orphan() -> Value {
    json!({"metadata": {"ownerReferences": [{"apiVersion": "v1", "kind": "ConfigMap", "name": "gone", "uid": "gone"}]}})
}

#[test]
fn a_webhook_that_refuses_pods_is_asked_about_one() {
    let mut world = World::new();
    let requests = refuse(&mut world, "CREATE pods/");
    let set = replica_set(&mut world, 100);

    world.plan(Controller::ReplicaSet, &set);
    let expected = ["CREATE pods/ by replicaset-controller", "UPDATE replicasets/status by replicaset-controller"];
    assert_eq!(*requests.lock(), expected);
}

#[test]
fn pods_are_created_once_although_the_status_is_refused() {
    let mut world = World::new();
    refuse(&mut world, "UPDATE replicasets/status");
    let set = replica_set(&mut world, 2);

    let first = world.plan(Controller::ReplicaSet, &set);
    world.suspend(1);
    let second = world.plan(Controller::ReplicaSet, &set);
    world.apply(&first);
    assert!(!world.commit(&second));

    world.settle();
    assert_eq!(active(&world), 2);
    assert!(world.events.iter().any(|event| event.reason == "FailedAdmission" && event.message.contains("denied")));
}

#[test]
fn an_owner_that_changes_during_each_review_gets_its_pods() {
    let mut world = World::new();
    let work = (Controller::ReplicaSet, replica_set(&mut world, 5));
    let mut reviews = make_reviews(&work, Some(Arc::new(|_, _| Ok(None))));

    let plan = loop {
        world.change(&work.1, |_| {});
        if let Some(plan) = world.plan_or_ask(&mut reviews, &work, &Entropy::new(1)) {
            break plan;
        }
    };
    world.apply(&plan);
    assert_eq!(active(&world), 5);
}

#[test]
fn each_write_has_the_account_of_its_controller_in_kubernetes() {
    let mut world = World::new();
    world.records.1 = Some("CA");
    let requests = refuse(&mut world, "");
    world.put(&World::key("", "namespaces", "", "team"), json!({}));
    create_service(&mut world);
    world.settle();

    let found = BTreeSet::from_iter(requests.lock().clone());
    for expected in [
        "CREATE endpoints/ by endpoint-controller",
        "CREATE endpointslices/ by endpointslice-controller",
        "CREATE configmaps/ by root-ca-cert-publisher",
        "CREATE serviceaccounts/ by service-account-controller",
    ] {
        assert!(found.contains(expected), "{expected} is not in {found:?}");
    }
}

#[test]
fn an_update_that_a_mutation_takes_back_is_not_stored() {
    let mut world = World::new();
    mutate(&mut world, "endpoints", |endpoints| endpoints["metadata"]["labels"]["tier"] = json!("other"));
    create_service(&mut world);
    world.settle();

    assert_eq!(world.history.iter().filter(|(key, _)| key.parts().resource == "endpoints").count(), 1);
}

#[test]
fn the_status_of_a_new_pod_follows_its_mutated_spec() {
    let mut world = World::new();
    mutate(&mut world, "pods", |pod| {
        pod["spec"]["containers"][0]["resources"] = json!({"limits": {"cpu": "1", "memory": "1Gi"}});
        pod["spec"]["schedulingGates"] = json!([{"name": "example.com/queue"}]);
    });
    replica_set(&mut world, 1);
    world.settle();

    let (_, pod) = world.all("", "pods").pop().expect("a Pod");
    assert_eq!(pod["status"]["qosClass"], "Guaranteed");
    assert_eq!(pod["status"]["conditions"][0]["reason"], "SchedulingGated");
}

#[test]
fn a_protected_custom_object_outlives_its_owner_until_it_may_go() {
    let mut world = World::new();
    define(&mut world, "example.com", &names("widgets", "Widget"), "Namespaced");
    world.settle();

    refuse(&mut world, "DELETE widgets/");
    let widget = World::key("example.com", "widgets", "default", "db");
    world.put(&widget, make_orphan());
    world.settle();
    assert!(world.get(&widget).is_some());
    assert!(world.events.iter().any(|event| event.regarding.kind == "Widget" && event.message.contains("denied")));

    world.stop_reviewing();
    world.pass(5, &[]);
    assert!(world.get(&widget).is_none());
}

#[test]
fn an_object_stays_while_a_mutation_keeps_its_last_finalizer() {
    let mut world = World::new();
    let held = json!(["kubernetes.io/pvc-protection"]);
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let claim = World::key("", "persistentvolumeclaims", "default", "data");
    world.put(&claim, json!({"metadata": {"deletionTimestamp": world.now, "finalizers": held}, "spec": spec}));

    mutate(&mut world, "persistentvolumeclaims", move |claim| claim["metadata"]["finalizers"] = held.clone());
    world.settle();
    assert!(world.events.iter().any(|event| event.message.contains("a mutation keeps a finalizer")));
    assert!(world.get(&claim).is_some());

    world.stop_reviewing();
    world.pass(5, &[]);
    assert!(world.get(&claim).is_none());
}

#[test]
fn a_collected_pod_with_a_finalizer_gets_its_grace_period() {
    let mut world = World::new();
    world.node("a");
    let key = World::key("", "pods", "default", "web");
    let mut pod = make_orphan();
    pod["metadata"]["finalizers"] = json!(["example.com/saved"]);
    pod["spec"] = json!({"nodeName": "a", "terminationGracePeriodSeconds": 60});
    world.put(&key, pod);
    world.settle();

    assert_eq!(world.get(&key).expect("present")["metadata"]["deletionGracePeriodSeconds"], 60);
}

/// The webhook allows the deletion of almost as many Pods as fit into one plan, and refuses that of many others. The
/// plan then has room for only one more write, so the webhook is asked about the protected Pods one at a time. The
/// allowed Pods must be deleted nevertheless.
#[test]
fn a_long_row_of_refusals_does_not_hold_up_the_allowed_writes() {
    const PROTECTED: usize = 20;

    let mut world = World::new();
    let allowed = (1..WRITES_MAX).map(|number| format!("allowed-{number}"));
    for name in allowed.chain((0..PROTECTED).map(|number| format!("protected-{number}"))) {
        world.put(&World::key("", "pods", "team", &name), json!({"spec": {}}));
    }
    world.review(|_, question| {
        if question.name.starts_with("protected") { Err(Status::of_webhook("w", "denied")) } else { Ok(None) }
    });

    let deleted = json!({"metadata": {"deletionTimestamp": world.now}, "spec": {"finalizers": ["kubernetes"]}});
    world.put(&World::key("", "namespaces", "", "team"), deleted);
    world.pass(10, &[]);
    assert_eq!(active(&world), PROTECTED);
}
