//! Tests of garbage collection by owner references.

use quilt_proto::Key;
use serde_json::{Value, json};

use crate::view::work::Controller;
use crate::world::World;

const INVALID: &str = "OwnerRefInvalidNamespace";

fn owner(api_version: &str, kind: &str, name: &str, uid: &str) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "name": name, "uid": uid, "blockOwnerDeletion": true})
}

fn owned(owners: &[Value]) -> Value {
    json!({"metadata": {"ownerReferences": owners}})
}

fn config_map(namespace: &str, name: &str) -> Key {
    World::key("", "configmaps", namespace, name)
}

fn owners_of(world: &World, key: &Key) -> usize {
    let owners = world.get(key).expect("present")["metadata"]["ownerReferences"].as_array().cloned();
    owners.unwrap_or_default().len()
}

/// Deletes an object as a client does with propagation policy `Foreground`.
fn delete_foreground(world: &mut World, key: &Key) {
    let now = world.now.rfc3339();
    world.change(key, |object| {
        object["metadata"]["finalizers"] = json!(["foregroundDeletion"]);
        object["metadata"]["deletionTimestamp"] = json!(now);
        object["metadata"]["deletionGracePeriodSeconds"] = json!(0);
    });
    world.settle();
}

/// A cluster-scoped object cannot say in which namespace its owner is, so its reference proves nothing: whether the
/// owner exists, is being deleted in the foreground, or does not exist, the object stays, and an Event says why.
#[test]
fn a_cluster_scoped_object_is_not_deleted_after_a_namespaced_owner() {
    let mut world = World::new();
    let parent = config_map("default", "parent");
    world.put(&parent, json!({"metadata": {"uid": "p"}}));
    let children = [
        World::key("", "namespaces", "", "owned"),
        World::key("", "persistentvolumes", "", "owned"),
        World::key("rbac.authorization.k8s.io", "clusterroles", "", "owned"),
    ];

    for child in &children {
        world.put(child, owned(&[owner("v1", "ConfigMap", "parent", "p")]));
        let plan = world.plan(Controller::Garbage, child).to_string();
        let words = "! owned OwnerRefInvalidNamespace: ownerRef [v1/ConfigMap, namespace: , name: parent, uid: p] \
                     does not exist in namespace \"\"\n";
        assert_eq!(plan, words);
    }

    world.settle();
    delete_foreground(&mut world, &parent);
    assert_eq!(world.get(&parent), None, "it does not wait for dependents that are never deleted");
    for child in &children {
        assert_eq!(owners_of(&world, child), 1, "{child:?} stays as it is");
        assert!(world.get(child).expect("present")["metadata"]["deletionTimestamp"].is_null());
        assert!(world.plan(Controller::Garbage, child).writes.is_empty());
    }
}

/// Checks whether an object is deleted, keeps its owner references or loses some, for every way in which these can be
/// right, wrong or unresolvable.
#[test]
fn an_object_is_deleted_only_when_all_its_owners_are_known_to_be_missing() {
    let good = || owner("v1", "ConfigMap", "parent", "p");
    let missing = || owner("v1", "ConfigMap", "nobody", "x");
    let waiting = || owner("v1", "ConfigMap", "waiting", "w");
    let unknown = || owner("example.com/v1", "Widget", "w", "u");
    for (what, owners, left, reported) in [
        ("the owner exists", vec![good()], Some(1), false),
        ("a cluster-scoped owner exists", vec![owner("v1", "Node", "n1", "uid-nodes-n1")], Some(1), false),
        ("the owner is missing", vec![missing()], None, false),
        ("another object has its name", vec![owner("v1", "ConfigMap", "parent", "old")], None, false),
        ("the reference names another kind", vec![owner("v1", "Secret", "parent", "p")], None, false),
        ("the owner is in another namespace", vec![owner("v1", "ConfigMap", "far", "f")], None, true),
        ("the kind is not served", vec![unknown()], Some(1), false),
        ("the version is not served", vec![owner("apps/v1beta1", "Deployment", "web", "d")], Some(1), false),
        ("the kind is not stored", vec![owner("v1", "Binding", "parent", "p")], Some(1), false),
        ("one of two exists", vec![missing(), good()], Some(1), false),
        ("one of two cannot be resolved", vec![missing(), unknown()], Some(2), false),
        ("one of two waits for its dependents", vec![waiting(), good()], Some(1), false),
        ("one waits, the other is missing", vec![waiting(), missing()], None, false),
        ("one waits, the other cannot be resolved", vec![waiting(), unknown()], Some(2), false),
    ] {
        let mut world = World::new();
        world.node("n1");
        for namespace in ["default", "other"] {
            world.put(&World::key("", "namespaces", "", namespace), json!({}));
        }
        world.put(&config_map("default", "parent"), json!({"metadata": {"uid": "p"}}));
        world.put(&config_map("other", "far"), json!({"metadata": {"uid": "f"}}));
        world.put(
            &config_map("default", "waiting"),
            json!({"metadata": {"uid": "w", "finalizers": ["foregroundDeletion", "example.com/hold"],
                "deletionTimestamp": world.now.rfc3339()}}),
        );

        let child = config_map("default", "child");
        world.put(&child, owned(&owners));
        assert_eq!(world.plan(Controller::Garbage, &child).to_string().contains(INVALID), reported, "{what}");
        world.settle();
        assert_eq!(world.get(&child).map(|_| owners_of(&world, &child)), left, "{what}");
    }
}

/// An owner that waits for its dependents is deleted once those with another owner have lost their reference to it.
#[test]
fn a_shared_dependent_does_not_block_its_owner() {
    let mut world = World::new();
    let first = config_map("a", "first");
    let second = config_map("a", "second");
    let child = config_map("a", "child");
    world.put(&first, json!({"metadata": {"uid": "1"}}));
    world.put(&second, json!({"metadata": {"uid": "2"}}));
    world.put(&child, owned(&[owner("v1", "ConfigMap", "first", "1"), owner("v1", "ConfigMap", "second", "2")]));
    world.settle();

    delete_foreground(&mut world, &first);
    assert_eq!(world.get(&first), None);
    assert_eq!(owners_of(&world, &child), 1);

    delete_foreground(&mut world, &second);
    assert_eq!(world.get(&second), None);
    assert_eq!(world.get(&child), None);
}

/// Objects that own each other do not wait for each other forever.
#[test]
fn objects_that_own_each_other_are_deleted() {
    let mut world = World::new();
    let one = config_map("a", "one");
    let two = config_map("a", "two");
    world.put(&one, json!({"metadata": {"uid": "1"}}));
    let mut second = owned(&[owner("v1", "ConfigMap", "one", "1")]);
    second["metadata"]["uid"] = json!("2");
    world.put(&two, second);
    world.change(&one, |one| one["metadata"]["ownerReferences"] = json!([owner("v1", "ConfigMap", "two", "2")]));
    world.settle();

    delete_foreground(&mut world, &one);
    assert_eq!(world.get(&one), None);
    assert_eq!(world.get(&two), None);
}

/// A Namespace that is deleted after its owner, or in the foreground, is emptied first; built-in ones are never
/// deleted.
#[test]
fn a_namespace_is_never_deleted_before_its_content() {
    let mut world = World::new();
    let role = World::key("rbac.authorization.k8s.io", "clusterroles", "", "r");
    let role_owner = owner("rbac.authorization.k8s.io/v1", "ClusterRole", "r", "r");
    world.put(&role, json!({"metadata": {"uid": "r"}}));
    for name in ["team", "kube-system"] {
        let mut namespace = owned(std::slice::from_ref(&role_owner));
        namespace["spec"] = json!({"finalizers": ["kubernetes"]});
        world.put(&World::key("", "namespaces", "", name), namespace);
    }
    let held = config_map("team", "held");
    world.put(&held, json!({"metadata": {"finalizers": ["example.com/hold"]}}));
    world.settle();

    world.delete(&role);
    world.settle();
    let team = World::key("", "namespaces", "", "team");
    assert_eq!(world.get(&team).expect("not yet empty")["status"]["phase"], "Terminating");
    assert!(world.get(&World::key("", "namespaces", "", "kube-system")).is_some());

    world.delete(&held);
    world.settle();
    assert_eq!(world.get(&team), None);

    world.put(&team, json!({"spec": {"finalizers": ["kubernetes"]}}));
    world.put(&held, json!({"metadata": {"finalizers": ["example.com/hold"]}}));
    world.settle();
    delete_foreground(&mut world, &team);
    assert!(world.get(&team).is_some(), "its dependents are deleted, but not its content");
    world.delete(&held);
    world.settle();
    assert_eq!(world.get(&team), None);
}

#[test]
fn references_to_one_name_are_told_apart_by_uid() {
    let mut world = World::new();
    let large = config_map("default", "large");
    let dependent = config_map("default", "dependent");
    world.put(&large, json!({"metadata": {}}));
    let uid = world.get(&large).expect("present")["metadata"]["uid"].as_str().expect("text").to_owned();

    world.put(&dependent, owned(&["a", &uid, "b"].map(|uid| owner("v1", "ConfigMap", "large", uid))));
    world.settle();
    assert_eq!(owners_of(&world, &dependent), 1);
}

#[test]
fn a_lease_goes_with_its_owner() {
    let mut world = World::new();
    let lease = World::key("coordination.k8s.io", "leases", "default", "lock");
    world.put(&lease, owned(&[owner("v1", "Pod", "gone", "g")]));
    world.settle();
    assert_eq!(world.get(&lease), None);
}

#[test]
fn a_pod_with_dependents_is_deleted_in_the_foreground_with_its_grace_period() {
    let mut world = World::new();
    world.node("n1");
    let parent = config_map("default", "parent");
    world.put(&parent, json!({"metadata": {"uid": "p"}}));
    let pod = World::key("", "pods", "default", "web");
    world.put(&pod, owned(&[owner("v1", "ConfigMap", "parent", "p")]));
    world.run_pod(&pod, "n1");
    let child = config_map("default", "child");
    world.put(&child, owned(&[owner("v1", "Pod", "web", "uid-pods-web")]));

    delete_foreground(&mut world, &parent);
    assert_eq!(world.get(&child), None);
    assert_eq!(world.get(&pod).expect("terminating")["metadata"]["deletionGracePeriodSeconds"], 30);
}

#[test]
fn a_node_takes_only_a_lease_that_it_owns() {
    for is_owned in [true, false] {
        let mut world = World::new();
        let node = world.node("n1");
        let lease = World::key("coordination.k8s.io", "leases", "kube-node-lease", "n1");
        world.put(&lease, if is_owned { owned(&[owner("v1", "Node", "n1", "uid-nodes-n1")]) } else { json!({}) });
        assert!(world.plan(Controller::Garbage, &lease).writes.is_empty());

        world.delete(&node);
        world.settle();
        assert_eq!(world.get(&lease).is_none(), is_owned);
    }
}
