//! Tests of custom objects as owners and dependents, and of their deletion with their namespace or definition.
//!
//! A *definition* is a CustomResourceDefinition. A *plan* is the one transaction that a reconcile returns.

use quilt_proto::Key;
use serde_json::{Value, json};

use super::definition::{define, definition_key, names};
use super::{condition, deployment};
use crate::cache::definition::FINALIZER;
use crate::view::work::Controller;
use crate::world::World;

pub(super) fn widget(name: &str) -> Key {
    World::key("example.com", "widgets", "default", name)
}

pub(super) fn config_map(name: &str) -> Key {
    World::key("", "configmaps", "default", name)
}

fn owner(api_version: &str, kind: &str, name: &str, uid: &str) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "name": name, "uid": uid, "blockOwnerDeletion": true})
}

pub(super) fn owned_by_widget(name: &str) -> Value {
    let owner = owner("example.com/v1", "Widget", name, &format!("uid-widgets-{name}"));
    json!({"metadata": {"ownerReferences": [owner]}})
}

/// Marks an object as deleted, as the API does.
pub(super) fn delete(world: &mut World, key: &Key, finalizers: &[&str]) {
    let now = world.now.rfc3339();
    world.change(key, |object| {
        let held = object["metadata"]["finalizers"].as_array().cloned().unwrap_or_default();
        let held = held.into_iter().chain(finalizers.iter().map(|finalizer| json!(finalizer)));
        object["metadata"]["finalizers"] = held.collect();
        object["metadata"]["deletionTimestamp"] = json!(now);
        object["metadata"]["deletionGracePeriodSeconds"] = json!(0);
    });
}

pub(super) fn with_widgets() -> World {
    let mut world = World::new();
    define(&mut world, "example.com", &names("widgets", "Widget"), "Namespaced");
    world.settle();
    world
}

/// An object is deleted after the custom object that owns it, and a custom object after the Deployment that owns it.
/// With foreground deletion the owner waits.
#[test]
fn custom_objects_are_owners_and_dependents() {
    for foreground in [false, true] {
        let mut world = with_widgets();
        let deployment = deployment(&mut world, 0, "web:1", &json!({}));
        let custom = widget("w");
        let child = config_map("child");
        let reference = owner("apps/v1", "Deployment", "web", "uid-deployments-web");
        world.put(&custom, json!({"metadata": {"ownerReferences": [reference]}}));
        world.put(&child, owned_by_widget("w"));
        world.settle();
        assert!(world.get(&custom).is_some());
        assert!(world.get(&child).is_some());

        if foreground {
            world.change(&child, |child| child["metadata"]["finalizers"] = json!(["example.com/hold"]));
            delete(&mut world, &deployment, &["foregroundDeletion"]);
            world.settle();
            assert!(world.get(&custom).is_some(), "they wait for the last one");
            assert!(world.get(&deployment).is_some(), "they wait for the last one");
            world.delete(&child);
        } else {
            world.delete(&deployment);
        }
        world.settle();
        assert_eq!(world.get(&deployment), None);
        assert_eq!(world.get(&custom), None);
        assert_eq!(world.get(&child), None);
    }
}

/// An object is not garbage collected if its missing owner has a kind or version that is not served. Nor is it if it
/// was created before the owner's kind was served. An object that was created later is collected once the version in
/// its owner reference is served.
#[test]
fn owners_that_are_not_served_do_not_count_as_deleted() {
    let mut world = World::new();
    let child = config_map("child");
    let old = config_map("old");
    world.put(&child, owned_by_widget("missing"));
    world.settle();
    assert!(world.get(&child).is_some(), "there is no definition");

    world.pass(1, &[]);
    let definition = define(&mut world, "example.com", &names("widgets", "Widget"), "Namespaced");
    assert_eq!(world.plan(Controller::Garbage, &child).to_string(), "", "it is not established");
    world.restart();
    world.settle();
    assert_eq!(condition(&world, &definition, "Established").0, "True");
    assert!(world.get(&child).is_some(), "its owner may be in the cluster that it comes from");

    let reference = owner("example.com/v1alpha1", "Widget", "missing", "m");
    world.put(&old, json!({"metadata": {"ownerReferences": [reference]}}));
    world.settle();
    assert!(world.get(&old).is_some(), "that version is not served");

    world.change(&definition, |definition| {
        let versions = json!([{"name": "v1", "served": true, "storage": true}, {"name": "v1alpha1", "served": true}]);
        definition["spec"]["versions"] = versions;
    });
    world.settle();
    assert_eq!(world.get(&old), None);
    assert!(world.get(&child).is_some());
}

/// An earlier release of quiltd has stored a definition without serving it. It has also stored Secrets that were
/// imported from another cluster, with owner references to custom objects there. After the upgrade these Secrets stay,
/// also when their owners are imported under new uids. Objects that are created from then on are deleted after their
/// owners.
#[test]
fn objects_from_before_an_upgrade_outlive_it() {
    let mut world = World::new();
    let secret = World::key("", "secrets", "default", "imported");
    world.put(&secret, owned_by_widget("w"));
    world.pass(60, &[]);

    define(&mut world, "example.com", &names("widgets", "Widget"), "Namespaced");
    world.restart();
    world.settle();
    assert!(world.get(&secret).is_some(), "no custom object exists yet");

    world.put(&widget("w"), json!({"metadata": {"uid": "new"}}));
    world.restart();
    world.settle();
    assert!(world.get(&secret).is_some(), "the custom object has another uid");

    let child = config_map("child");
    world.put(&child, owned_by_widget("w"));
    world.settle();
    assert_eq!(world.get(&child), None, "its owner does not exist any more");
}

/// Custom objects are deleted with their namespace.
#[test]
fn custom_objects_are_deleted_with_their_namespace() {
    let mut world = with_widgets();
    let namespace = World::key("", "namespaces", "", "default");
    world.put(&namespace, json!({"spec": {"finalizers": ["kubernetes"]}}));
    world.put(&widget("w"), json!({"metadata": {"finalizers": ["example.com/hold"]}}));
    world.settle();

    delete(&mut world, &namespace, &[]);
    world.settle();
    let remaining =
        quilt_values::condition::get(&world.get(&namespace).expect("not empty"), "NamespaceContentRemaining")
            .expect("a condition")["message"]
            .clone();
    assert_eq!(remaining, "Some resources are remaining: widgets.example.com has 1 resource instances");

    world.delete(&widget("w"));
    world.settle();
    assert_eq!(world.get(&namespace), None);
}

/// Deletes a definition with many objects, one of which is held by a finalizer until the others are gone. The leader
/// changes after `crash_after` transactions. Returns how many transactions the deletion took, and the keys that are
/// left.
fn delete_definition(crash_after: Option<usize>) -> (usize, Vec<Key>) {
    let mut world = with_widgets();
    for index in 0..450 {
        world.put(&widget(&format!("w{index:03}")), json!({"spec": {"size": index}}));
    }
    let held = widget("a-held");
    world.put(&held, json!({"metadata": {"finalizers": ["example.com/hold"]}}));
    world.put(&config_map("child"), owned_by_widget("w007"));
    world.put(&config_map("of-held"), owned_by_widget("a-held"));
    world.put(&config_map("other"), json!({}));
    world.settle();

    let definition = definition_key("widgets", "example.com");
    delete(&mut world, &definition, &[]);
    let mut writes = 0;
    let mut settle = |world: &mut World| {
        while let Some(wrote) = world.step() {
            writes += usize::from(wrote);
            if wrote && crash_after == Some(writes) {
                world.restart();
            }
        }
    };
    settle(&mut world);

    let left = world.all("example.com", "widgets");
    assert_eq!(left.len(), 1, "only the object with a finalizer is left");
    assert!(left[0].1["metadata"]["deletionTimestamp"].is_string());
    let progress = condition(&world, &definition, "Terminating");
    assert_eq!(progress, ("True".into(), "InstanceDeletionInProgress".into()));
    assert!(world.get(&config_map("of-held")).is_some());

    world.delete(&held);
    settle(&mut world);
    (writes, world.records.0.keys().cloned().collect())
}

/// The objects of a definition, and the objects that these own, are deleted before it, in several plans. An object with
/// a finalizer delays that. A new leader can continue after any write.
#[test]
fn a_definition_is_deleted_after_its_objects() {
    let (writes, left) = delete_definition(None);
    assert_eq!(left, [config_map("other")]);
    assert!((5..12).contains(&writes), "{writes} transactions");

    for crash in 1..=writes {
        assert_eq!(delete_definition(Some(crash)).1, left, "a crash after write {crash}");
    }
}

/// A definition that was never established has no objects. One that overlaps with a built-in kind deletes none.
#[test]
fn only_established_definitions_delete_objects() {
    let mut world = World::new();
    let deployment = deployment(&mut world, 0, "web:1", &json!({}));
    let definition = define(&mut world, "apps", &names("deployments", "Deployment"), "Namespaced");
    world.settle();

    world.change(&definition, |definition| {
        definition["status"]["conditions"] = json!([{"type": "Established", "status": "True"}]);
    });
    delete(&mut world, &definition, &["example.com/hold"]);
    world.settle();
    let outcome = condition(&world, &definition, "Terminating");
    assert_eq!(outcome, ("False".into(), "OverlappingBuiltInResource".into()));
    assert!(world.get(&deployment).is_some());

    let loser = define(&mut world, "apps", &names("pools", "ReplicaSet"), "Namespaced");
    world.settle();
    assert_eq!(world.get(&loser).expect("present")["metadata"]["finalizers"], json!([FINALIZER]));
    delete(&mut world, &loser, &["example.com/hold"]);
    world.settle();
    assert_eq!(condition(&world, &loser, "Terminating"), ("False".into(), "NeverEstablished".into()));
    assert_eq!(world.get(&loser).expect("held")["metadata"]["finalizers"], json!(["example.com/hold"]));
}

/// Restoring a deleted owner, namespace or definition brings it back with its uid. A plan that was made before the
/// restore, and deletes that object's dependents or content, must then fail to commit.
#[test]
fn a_restore_stops_planned_deletions() {
    let namespace = World::key("", "namespaces", "", "default");
    let definition = definition_key("widgets", "example.com");
    let cases = [
        (Controller::Garbage, widget("a"), config_map("owned"), None),
        (Controller::Garbage, widget("a"), config_map("owned"), Some("foregroundDeletion")),
        (Controller::Namespace, namespace.clone(), namespace.clone(), Some("example.com/hold")),
        (Controller::CustomObjects, definition.clone(), definition, Some("example.com/hold")),
    ];

    for (controller, deleted, reconciled, finalizer) in cases {
        let mut world = with_widgets();
        world.put(&namespace, json!({"status": {"phase": "Terminating"}}));
        world.put(&widget("a"), json!({}));
        world.put(&config_map("owned"), owned_by_widget("a"));
        let before = world.get(&deleted).expect("present");

        match finalizer {
            Some(finalizer) => delete(&mut world, &deleted, &[finalizer]),
            None => world.delete(&deleted),
        }
        let mut plan = world.plan(controller, &reconciled);
        // Remove the plan's write to the deleted object itself, so that the commit cannot fail because of that write.
        // Only the first plan of a deletion has such a write, to report progress.
        plan.writes.retain(|write| *write.key() != deleted);
        assert!(!plan.writes.is_empty(), "{controller:?}");

        world.put(&deleted, before);
        assert!(!world.commit(&plan), "{controller:?}: {plan}");
    }
}
