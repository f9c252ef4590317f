//! Tests which other writes a controller drops, and which it still makes, when admission refuses or mutates one of its
//! writes. Covers the controllers of Services, garbage collection, namespaces and storage.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quilt_objects::admission::review::{Operation, Phase};
use quilt_objects::rules::system_objects::addresses::SERVICE_CIDRS;
use quilt_proto::Key;
use quilt_values::status::Status;
use serde_json::{Value, json};

use super::claim::{add_default_class, bound_volume, claim, phase, pod, reserved_volume, select_node};
use super::condition;
use super::custom_objects::{config_map, delete, owned_by_widget, widget, with_widgets};
use super::definition::{define, names};
use super::service::{large_service, ready_pod, slice_lengths};
use crate::cache::definition;
use crate::view::work::Controller;
use crate::world::World;

/// Refuses an operation on the objects of a resource.
pub(super) fn refuse(world: &mut World, operation: Operation, resource: &'static str) {
    world.review(move |_, question| {
        let is_hit = question.operation == operation && &*question.kind.plural == resource;
        if is_hit { Err(Status::bad_request("guarded")) } else { Ok(None) }
    });
}

pub(super) fn allow_and_retry(world: &mut World) {
    world.stop_reviewing();
    world.pass(30, &["n1"]);
}

fn has_event(world: &World, reason: &str) -> bool {
    world.events.iter().any(|event| event.reason == reason)
}

fn create_namespace(world: &mut World) -> Key {
    let key = World::key("", "namespaces", "", "default");
    world.put(&key, json!({"spec": {"finalizers": ["kubernetes"]}}));
    world.settle();
    key
}

#[test]
fn slices_follow_pods_while_endpoints_are_refused() {
    let (mut world, _) = large_service(1, "");
    refuse(&mut world, Operation::Update, "endpoints");
    ready_pod(&mut world, "new", "10.2.0.1");
    world.settle();

    assert_eq!(slice_lengths(&world), [2]);
    assert!(has_event(&world, "FailedToUpdateEndpoint"));
}

#[test]
fn endpoints_go_with_their_service_whatever_admission_says() {
    let (mut world, service) = large_service(1, "");
    refuse(&mut world, Operation::Delete, "endpoints");

    world.delete(&service);
    world.settle();
    assert!(world.all("", "endpoints").is_empty());
}

#[test]
fn a_label_that_a_webhook_adds_causes_no_further_writes() {
    let (mut world, _) = large_service(1, "");
    world.review(|_, question| {
        let mut object = question.object.clone();
        object["metadata"]["labels"]["added"] = json!("yes");
        Ok((question.phase == Phase::Mutate).then_some(object))
    });
    ready_pod(&mut world, "new", "10.2.0.1");
    let writes = world.history.len();
    world.settle();

    assert_eq!(world.history.len() - writes, 2, "the slice and the Endpoints");
}

#[test]
fn a_namespace_gets_its_account_while_its_ca_is_refused() {
    let mut world = World::new();
    world.records.1 = Some("the CA");
    refuse(&mut world, Operation::Create, "configmaps");
    create_namespace(&mut world);
    assert_eq!(world.all("", "serviceaccounts").len(), 1);

    allow_and_retry(&mut world);
    assert_eq!(world.all("", "configmaps").len(), 1);
}

#[test]
fn an_owner_stays_until_all_its_dependents_are_orphans() {
    for is_undone in [false, true] {
        let mut world = with_widgets();
        world.put(&widget("w"), json!({}));
        world.put(&config_map("child"), owned_by_widget("w"));
        world.review(move |_, question| match &*question.name {
            "child" if is_undone => Ok((question.phase == Phase::Mutate).then(|| question.old.clone())),
            "child" => Err(Status::bad_request("guarded")),
            _ => Ok(None),
        });

        delete(&mut world, &widget("w"), &["orphan"]);
        world.settle();
        assert!(world.get(&widget("w")).is_some(), "{is_undone}");

        allow_and_retry(&mut world);
        assert_eq!(world.get(&widget("w")), None, "{is_undone}");
        assert!(world.get(&config_map("child")).is_some(), "{is_undone}");
    }
}

#[test]
fn a_namespace_stays_with_a_protected_object() {
    for (group, resource) in [("", "secrets"), ("", "pods"), ("example.com", "widgets")] {
        let mut world = with_widgets();
        let namespace = create_namespace(&mut world);
        let guarded = World::key(group, resource, "default", "guarded");
        world.put(&guarded, json!({}));
        world.put(&config_map("free"), json!({}));
        refuse(&mut world, Operation::Delete, resource);
        delete(&mut world, &namespace, &[]);
        world.settle();

        assert!(world.get(&guarded).is_some(), "{resource}");
        assert_eq!(world.get(&config_map("free")).is_some(), resource == "pods", "only a Pod keeps the rest");
        assert_eq!(condition(&world, &namespace, "NamespaceDeletionContentFailure").0, "True");

        allow_and_retry(&mut world);
        assert_eq!(world.get(&namespace), None, "{resource}");
    }
}

#[test]
fn the_retry_of_a_namespace_asks_once_and_writes_nothing() {
    let mut world = World::new();
    let namespace = create_namespace(&mut world);
    for name in ["a", "b", "c"] {
        world.put(&config_map(name), json!({}));
    }
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&calls);
    world.review(move |_, question| match &*question.kind.plural {
        "configmaps" => Err(Status::bad_request(format!("call {}", counted.fetch_add(1, Ordering::Relaxed)))),
        _ => Ok(None),
    });

    delete(&mut world, &namespace, &[]);
    world.settle();

    let earlier_calls = calls.load(Ordering::Relaxed);
    assert!(world.plan(Controller::Namespace, &namespace).writes.is_empty());
    assert_eq!(calls.load(Ordering::Relaxed), earlier_calls + 1);
}

#[test]
fn a_definition_stays_while_a_dependent_of_its_objects_is_protected() {
    let mut world = with_widgets();
    world.put(&widget("w"), json!({}));
    world.put(&config_map("child"), owned_by_widget("w"));
    let key = World::key(definition::GROUP, definition::RESOURCE, "", "widgets.example.com");
    refuse(&mut world, Operation::Delete, "configmaps");
    delete(&mut world, &key, &[]);
    world.settle();
    assert!(world.get(&key).is_some());

    allow_and_retry(&mut world);
    assert_eq!(world.get(&key), None);
    assert_eq!(world.get(&config_map("child")), None);
}

#[test]
fn a_claim_and_its_new_volume_fall_together() {
    for (operation, resource) in
        [(Operation::Create, "persistentvolumes"), (Operation::Update, "persistentvolumeclaims")]
    {
        let mut world = World::new();
        world.node("n1");
        add_default_class(&mut world);
        let order = config_map("data.restore.volumes.quilt.sh");
        world.put(&order, json!({"data": {"claim": "default/data", "backup": "1"}}));
        let key = claim(&mut world, "ReadWriteOnce", "1Gi");
        refuse(&mut world, operation, resource);
        select_node(&mut world, &key, "n1");

        assert_eq!(phase(&world, &key), "Pending", "{resource}");
        assert!(world.all("", "persistentvolumes").is_empty(), "{resource}");
        assert!(world.get(&order).is_some(), "{resource}");
        assert!(has_event(&world, "ProvisioningFailed"), "{resource}");
        assert!(!has_event(&world, "ProvisioningSucceeded"), "{resource}");

        allow_and_retry(&mut world);
        assert_eq!(phase(&world, &key), "Bound", "{resource}");
    }
}

#[test]
fn the_data_of_a_protected_volume_stays() {
    let (mut world, _, claim) = bound_volume();
    refuse(&mut world, Operation::Delete, "persistentvolumes");
    world.delete(&claim);
    world.settle();
    world.pass(world.settings.history_window_secs, &["n1"]);
    assert!(world.all("", "pods").is_empty());

    allow_and_retry(&mut world);
    assert_eq!(world.all("", "pods").len(), 1);
}

#[test]
fn a_volume_is_not_detached_while_its_node_lists_it() {
    for (operation, resource) in [(Operation::Delete, "volumeattachments"), (Operation::Update, "nodes")] {
        let mut world = World::new();
        let node = world.node("n1");
        world.change(&node, |node| {
            node["metadata"]["annotations"][crate::reconcile::attachment::MANAGED] = json!("true");
        });
        claim(&mut world, "ReadWriteOnce", "1Gi");
        reserved_volume(&mut world, "made");
        let pod = pod(&mut world);
        world.run_pod(&pod, "n1");
        world.settle();
        let (attachment, _) = world.all("storage.k8s.io", "volumeattachments").remove(0);
        world.change(&attachment, |attachment| attachment["status"]["attached"] = json!(true));
        world.settle();

        refuse(&mut world, operation, resource);
        world.delete(&pod);
        world.settle();
        let is_listed = |world: &World| super::status(world, &node)["volumesAttached"] != Value::Null;
        assert!(world.get(&attachment).is_some(), "{resource}");
        assert_eq!(is_listed(&world), resource == "nodes");

        allow_and_retry(&mut world);
        assert!(world.get(&attachment).is_none(), "{resource}");
        assert!(!is_listed(&world), "{resource}");
    }
}

/// Refuses to add a finalizer to the object of this name, and allows changes of its status.
fn refuse_finalizer(world: &mut World, name: &'static str) {
    world.review(move |_, question| {
        let is_added = question.object["metadata"]["finalizers"] != question.old["metadata"]["finalizers"];
        if is_added && &*question.name == name { Err(Status::bad_request("guarded")) } else { Ok(None) }
    });
}

fn has_condition(world: &World, key: &Key, kind: &str) -> bool {
    quilt_values::condition::is_true(&world.get(key).expect("present"), kind)
}

#[test]
fn a_range_is_not_ready_without_its_finalizer() {
    let mut world = World::new();
    let range = World::key(SERVICE_CIDRS.0, SERVICE_CIDRS.1, "", "more");
    world.put(&range, json!({"spec": {"cidrs": ["10.200.0.0/24"]}}));
    refuse_finalizer(&mut world, "more");
    world.settle();
    assert!(!has_condition(&world, &range, "Ready"));

    allow_and_retry(&mut world);
    assert!(has_condition(&world, &range, "Ready"));
}

#[test]
fn a_refused_definition_is_not_established_and_holds_no_names() {
    let mut world = World::new();
    let refused = define(&mut world, "example.com", &names("gadgets", "Widget"), "Cluster");
    let rival = define(&mut world, "example.com", &names("widgets", "Widget"), "Cluster");
    refuse_finalizer(&mut world, "gadgets.example.com");
    world.settle();
    assert!(!has_condition(&world, &refused, "Established"));
    assert!(has_condition(&world, &rival, "Established"));

    allow_and_retry(&mut world);
    assert_eq!(condition(&world, &refused, "NamesAccepted").0, "False");
}

#[test]
fn a_stray_slice_stays_while_its_replacement_is_refused() {
    let (mut world, _) = large_service(1, "");
    let (slice, _) = world.all("discovery.k8s.io", "endpointslices").remove(0);
    refuse(&mut world, Operation::Create, "endpointslices");
    world.change(&slice, |slice| slice["metadata"]["ownerReferences"] = Value::Null);
    world.settle();
    assert!(world.get(&slice).is_some());

    allow_and_retry(&mut world);
    assert_eq!(world.get(&slice), None);
    assert_eq!(slice_lengths(&world), [1]);
}
