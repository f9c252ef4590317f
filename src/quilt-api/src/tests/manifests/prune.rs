//! Tests *pruning*: applying a manifest also deletes the application's objects that are no longer in that manifest. It
//! deletes exactly the objects that the response (the *report*) lists, and no deletion cascades to an object that a
//! user has asked for.
//!
//! An *application* is the named set of objects that were applied together. A *definition* is a
//! CustomResourceDefinition.

use std::collections::BTreeSet;

use quilt_test_support::Rng;

use super::*;

fn object(kind: &str, namespace: &str, name: &str) -> Value {
    let version = if kind == "Database" { "example.com/v1" } else { "v1" };
    let mut object = json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}});
    if !namespace.is_empty() {
        object["metadata"]["namespace"] = json!(namespace);
    }
    object
}

fn definition() -> Value {
    quilt_values::manifest::read(DATABASES).expect("a manifest").remove(1).parsed.value
}

/// The path of an object's collection.
fn collection(object: &Value) -> String {
    let namespace = metadata_text(object, "namespace");
    match object["kind"].as_str().expect("a kind") {
        "Namespace" => "/api/v1/namespaces".into(),
        "CustomResourceDefinition" => "/apis/apiextensions.k8s.io/v1/customresourcedefinitions".into(),
        "Database" => format!("/apis/example.com/v1/namespaces/{namespace}/databases"),
        kind => format!("/api/v1/namespaces/{namespace}/{}s", kind.to_lowercase()),
    }
}

fn metadata_text<'a>(object: &'a Value, field: &str) -> &'a str {
    object["metadata"][field].as_str().unwrap_or_default()
}

fn path(object: &Value) -> String {
    format!("{}/{}", collection(object), metadata_text(object, "name"))
}

impl World {
    async fn add_owner(&self, dependent: &mut Value, owner: &Value) {
        let uid = &self.object(&path(owner)).await["metadata"]["uid"];
        let reference = json!({"apiVersion": owner["apiVersion"], "kind": owner["kind"], "name": metadata_text(owner, "name"), "uid": uid});
        quilt_values::field::push(dependent, &["metadata", "ownerReferences"], reference);
    }

    async fn is_deleted(&self, object: &Value) -> bool {
        let (status, stored) = self.kubernetes(&self.cluster, &path(object)).await;
        status == 404 || !stored["metadata"]["deletionTimestamp"].is_null()
    }
}

/// A Namespace or a CustomResourceDefinition is not pruned while it has objects, even if the same apply creates those
/// objects.
#[tokio::test]
async fn a_namespace_or_a_definition_stays_for_its_objects() {
    let world = World::start().await;
    let namespace = object("Namespace", "", "a");
    let map = object("ConfigMap", "a", "keep");
    world.apply_objects(&json!([namespace, definition()]), json!({})).await;

    let rest = json!([map, object("Database", "default", "d")]);
    let strict = world.apply_objects(&rest, json!({"prune": true, "strict": true})).await;
    assert_eq!(codes(&strict["errors"]), ["NOT_PRUNED"; 2]);

    let report = world.apply_objects(&rest, json!({"prune": true})).await;
    assert_eq!(report["warnings"][0]["message"], "Namespace a: deleting it would also delete configmaps a/keep");
    assert_eq!(report["summary"]["deleted"], 0);

    // Objects that the control plane has created do not prevent the pruning of their namespace.
    world.write("POST", "/api/v1/namespaces/a/serviceaccounts", &object("ServiceAccount", "a", "default")).await;
    let endpoints = json!({"metadata": {"name": "web", "namespace": "a"}});
    world.next().make(ENDPOINTS, &world.cluster, endpoints).await;
    let report = world.apply_objects(&json!([object("ConfigMap", "default", "x")]), json!({"prune": true})).await;
    assert_eq!(report["summary"]["deleted"], 4);
    assert_eq!(codes(&report["warnings"]), Vec::<&str>::new());
}

/// How an object came to exist. The test applies two manifests, the second with pruning.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Origin {
    /// The object is in both manifests.
    Kept,
    /// The object is only in the first manifest.
    Dropped,
    OtherApplication,
    /// The object was created through the Kubernetes API, with a copy of the application's label.
    Created,
}

/// Returns the indexes of all objects that are gone once the deletion of `deleted` has cascaded. With `by_owners`, it
/// cascades only along owner references, not from namespaces and definitions.
fn consequences(objects: &[(Value, Origin)], deleted: &BTreeSet<usize>, by_owners: bool) -> BTreeSet<usize> {
    let mut gone = deleted.clone();

    // One pass is enough, since an object comes after all objects that it depends on.
    for (at, (object, _)) in objects.iter().enumerate() {
        let is_gone = |name: &str| gone.iter().any(|at| metadata_text(&objects[*at].0, "name") == name);
        let owners = quilt_values::field::items(object, &["metadata", "ownerReferences"]);
        let is_orphan =
            !owners.is_empty() && owners.iter().all(|owner| is_gone(owner["name"].as_str().expect("a name")));
        let is_inside = is_gone(metadata_text(object, "namespace"))
            || (object["kind"] == "Database" && is_gone("databases.example.com"));

        if is_orphan || (is_inside && !by_owners) {
            gone.insert(at);
        }
    }

    gone
}

/// Creates namespaces, a definition, and objects that own each other, with random origins.
async fn populate(world: &World, rng: &mut Rng) -> Vec<(Value, Origin)> {
    let mut wanted = vec![object("Namespace", "", "a"), object("Namespace", "", "b"), definition()];
    for number in 0..rng.between(2, 7) {
        let kind = *rng.one(&["ConfigMap", "Secret", "Database"]);
        wanted.push(object(kind, if rng.percent(50) { "a" } else { "b" }, &format!("o{number}")));
    }

    let mut objects: Vec<(Value, Origin)> = Vec::new();
    for mut new in wanted {
        let origins = [
            Origin::Dropped,
            Origin::Dropped,
            Origin::Dropped,
            Origin::Kept,
            Origin::OtherApplication,
            Origin::Created,
        ];
        let is_container = metadata_text(&new, "namespace").is_empty();
        let origin = *rng.one(&origins[..if is_container { 4 } else { 6 }]);

        for (owner, _) in &objects {
            if !is_container && metadata_text(owner, "namespace") == metadata_text(&new, "namespace") && rng.percent(50)
            {
                world.add_owner(&mut new, owner).await;
            }
        }

        if origin == Origin::Created {
            new["metadata"]["labels"] = json!({"quilt.sh/application": "shop"});
            world.write("POST", &collection(&new), &new).await;
        } else {
            let application = if origin == Origin::OtherApplication { "other" } else { "shop" };
            let report = world.apply_objects(&json!([new]), json!({"application": application})).await;
            assert_eq!(report["status"], "succeeded", "{report}");
        }
        objects.push((new, origin));
    }

    objects
}

#[tokio::test]
async fn pruning_deletes_only_what_it_lists() {
    let mut all_deleted = 0;
    let mut all_held = 0;

    for seed in 0..30 {
        let world = World::start().await;
        let objects = populate(&world, &mut Rng::new(seed)).await;
        let kept = objects.iter().filter(|(_, origin)| *origin == Origin::Kept).map(|(object, _)| object.clone());
        let manifest: Value = kept.chain([object("ConfigMap", "default", "x")]).collect();

        let report = world.apply_objects(&manifest, json!({"prune": true})).await;

        let listed = actions(&report);
        let mut deleted = BTreeSet::new();
        for (at, (object, origin)) in objects.iter().enumerate() {
            let name = format!(" {}", metadata_text(object, "name"));
            let is_listed = listed.iter().any(|line| line.starts_with("delete") && line.ends_with(&name));
            assert_eq!(world.is_deleted(object).await, is_listed, "seed {seed}: {object} {report}");
            assert!(!is_listed || *origin == Origin::Dropped, "seed {seed}: {object}");
            if is_listed {
                deleted.insert(at);
            }
        }

        // An object that the report does not list may be deleted only if it was created through the Kubernetes API and
        // its owners are deleted.
        let is_harmless = |deleted: &BTreeSet<usize>| {
            let dependents = consequences(&objects, deleted, true);
            let gone = consequences(&objects, deleted, false);
            gone.difference(deleted).all(|at| objects[*at].1 == Origin::Created && dependents.contains(at))
        };
        assert!(is_harmless(&deleted), "seed {seed}: {objects:?} {report}");

        let dropped: BTreeSet<usize> = (0..objects.len()).filter(|at| objects[*at].1 == Origin::Dropped).collect();
        let held = dropped.len() - deleted.len();
        assert_eq!(codes(&report["warnings"]), vec!["NOT_PRUNED"; held], "seed {seed}");
        assert_eq!(held == 0, is_harmless(&dropped), "seed {seed}: {objects:?} {report}");

        all_deleted += deleted.len();
        all_held += held;
        world.next().replica.shutdown().await;
    }

    assert!(all_deleted > 20, "{all_deleted} {all_held}");
    assert!(all_held > 20, "{all_deleted} {all_held}");
}
