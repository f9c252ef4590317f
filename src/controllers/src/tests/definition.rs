//! Tests of the names and conditions of CustomResourceDefinitions, here called *definitions*.

use quilt_objects::rules::custom::establish::establish;
use quilt_proto::Key;
use serde_json::{Value, json};

use super::{condition, status};
use crate::cache::definition::FINALIZER;
use crate::view::work::Controller;
use crate::world::World;

pub(super) fn definition_key(plural: &str, group: &str) -> Key {
    World::key("apiextensions.k8s.io", "customresourcedefinitions", "", &format!("{plural}.{group}"))
}

/// Stores a definition as the API does, with one version that is served and stored.
pub(super) fn define(world: &mut World, group: &str, names: &Value, scope: &str) -> Key {
    let key = definition_key(names["plural"].as_str().expect("text"), group);
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    world.put(
        &key,
        json!({"metadata": {"generation": 1}, "status": {"storedVersions": ["v1"]}, "spec": {
            "group": group, "scope": scope, "names": names, "conversion": {"strategy": "None"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        }}),
    );
    key
}

pub(super) fn names(plural: &str, kind: &str) -> Value {
    json!({"plural": plural, "singular": kind.to_lowercase(), "kind": kind, "listKind": format!("{kind}List")})
}

fn message(world: &World, key: &Key, kind: &str) -> String {
    let object = world.get(key).expect("present");
    quilt_values::condition::get(&object, kind).expect("a condition")["message"].as_str().expect("text").to_owned()
}

/// Returns the key under which the controller reconciles all definitions of an API group together.
fn group_key(group: &str) -> Key {
    World::key("apiextensions.k8s.io", "customresourcedefinitions", "", group)
}

/// One write accepts the names, sets the finalizer and establishes the definition. The next reconcile finds from the
/// cache alone that nothing is left to do, without loading any definition.
#[test]
fn one_write_establishes_a_definition() {
    let mut world = World::new();
    let mut wanted = names("widgets", "Widget");
    wanted["shortNames"] = json!(["wd"]);
    wanted["categories"] = json!(["all"]);
    let key = define(&mut world, "example.com", &wanted, "Namespaced");

    let mut writes = 0;
    world.settle_with(|_| writes += 1);
    assert_eq!(writes, 2, "the other one is its APIService");

    let now = world.now.rfc3339();
    let condition = |kind: &str, reason: &str, message: &str| json!({"type": kind, "status": "True", "reason": reason, "message": message, "lastTransitionTime": now});
    assert_eq!(
        status(&world, &key),
        json!({
            "acceptedNames": wanted, "storedVersions": ["v1"], "conditions": [
                condition("NamesAccepted", "NoConflicts", "no conflicts found"),
                condition("Established", "InitialNamesAccepted", "the initial names have been accepted"),
            ],
        })
    );

    let metadata = &world.get(&key).expect("present")["metadata"];
    assert_eq!(metadata["finalizers"], json!([FINALIZER]));
    assert_eq!(metadata["generation"], 1, "a status is no change of the specification");

    world.records.0.clear();
    assert!(world.plan(Controller::Definition, &group_key("example.com")).writes.is_empty());
}

/// The API can establish a definition itself, when it stores the definition together with its first custom objects.
/// Such a definition needs no further write.
#[test]
fn a_definition_may_be_established_already() {
    let mut world = World::new();
    let key = define(&mut world, "example.com", &names("widgets", "Widget"), "Cluster");
    world.change(&key, |definition| establish(definition, "2026-01-08T10:00:00Z"));
    let before = world.get(&key);

    let mut writes = 0;
    world.settle_with(|_| writes += 1);
    assert_eq!(writes, 1, "only its APIService is written");
    assert_eq!(world.get(&key), before, "only its APIService is written");
}

/// A definition is not served before the certificates for its conversion webhook are valid.
#[test]
fn definitions_need_valid_certificates_for_their_webhook() {
    let mut world = World::new();
    let key = define(&mut world, "example.com", &names("widgets", "Widget"), "Cluster");
    let config = |bundle: &str| json!({"webhook": {"clientConfig": {"url": "https://a.b", "caBundle": bundle}}});
    world.change(&key, |definition| definition["spec"]["conversion"] = config("YnJva2Vu"));
    world.settle();
    assert_eq!(condition(&world, &key, "Established"), ("False".into(), "InvalidCABundle".into()));

    world.change(&key, |definition| definition["spec"]["conversion"] = config(""));
    world.settle();
    assert_eq!(condition(&world, &key, "Established"), ("True".into(), "InitialNamesAccepted".into()));
}

/// A definition without a status, as an earlier release of quiltd stored it, gets one and is established.
#[test]
fn definitions_without_a_status_are_established() {
    let mut world = World::new();
    let key = define(&mut world, "example.com", &names("widgets", "Widget"), "Cluster");
    world.change(&key, |definition| definition["status"] = Value::Null);

    world.restart();
    world.settle();
    assert_eq!(condition(&world, &key, "Established").0, "True");
    assert_eq!(status(&world, &key)["storedVersions"], json!(["v1"]));
}

/// A name that another definition or a built-in kind in the group uses is refused, with the same `reason` in the
/// condition as in Kubernetes. Names in other groups do not matter.
#[test]
fn names_in_use_are_refused() {
    let other = json!({"plural": "gadgets", "singular": "gadget", "shortNames": ["gd", "g"], "kind": "Gadget",
        "listKind": "GadgetList"});
    for (field, value, reason, message) in [
        ("singular", json!("gadgets"), "SingularConflict", r#""gadgets" is already in use"#),
        ("shortNames", json!(["x", "gd"]), "ShortNamesConflict", r#""gd" is already in use"#),
        (
            "shortNames",
            json!(["gd", "gadget"]),
            "ShortNamesConflict",
            r#"["gd" is already in use, "gadget" is already in use]"#,
        ),
        ("kind", json!("Gadget"), "KindConflict", r#""Gadget" is already in use"#),
        ("listKind", json!("Gadget"), "ListKindConflict", r#""Gadget" is already in use"#),
    ] {
        let mut world = World::new();
        define(&mut world, "example.com", &other, "Cluster");
        let mut wanted = names("widgets", "Widget");
        wanted[field] = value.clone();
        let elsewhere = define(&mut world, "example.org", &wanted, "Cluster");
        world.settle();

        let key = define(&mut world, "example.com", &wanted, "Cluster");
        world.settle();
        assert_eq!(condition(&world, &key, "NamesAccepted"), ("False".into(), reason.into()), "{field} {value}");
        assert_eq!(self::message(&world, &key, "NamesAccepted"), message);
        assert_eq!(condition(&world, &key, "Established"), ("False".into(), "NotAccepted".into()));
        assert_eq!(self::message(&world, &key, "Established"), "not all names are accepted");
        let accepted = &status(&world, &key)["acceptedNames"];
        assert_eq!(accepted["plural"], "widgets", "the other names are accepted");
        assert_ne!(accepted[field], value);
        assert_eq!(condition(&world, &elsewhere, "Established").0, "True");
    }

    let mut world = World::new();
    let deployments = define(&mut world, "apps", &names("deployments", "Deployment"), "Namespaced");
    let pools = define(&mut world, "apps", &names("pools", "ReplicaSet"), "Namespaced");
    let tokens = define(&mut world, "internal.quilt.sh", &names("nodetokens", "NodeToken"), "Cluster");
    world.settle();
    for key in [&deployments, &pools, &tokens] {
        assert_eq!(condition(&world, key, "NamesAccepted").0, "False", "{key:?}");
        assert_eq!(condition(&world, key, "Established").0, "False", "{key:?}");
    }
}

/// If two definitions request the same name at once, one gets it. The other gets it when the first is deleted or
/// requests another name.
#[test]
fn a_released_name_goes_to_a_waiting_definition() {
    let with_short = |plural: &str, kind: &str, short: &str| {
        let mut names = names(plural, kind);
        names["shortNames"] = json!([short]);
        names
    };
    for is_deleted in [true, false] {
        let mut world = World::new();
        let first = define(&mut world, "example.com", &with_short("as", "A", "x"), "Cluster");
        let second = define(&mut world, "example.com", &with_short("bs", "B", "x"), "Cluster");
        world.settle();
        assert_eq!(condition(&world, &first, "Established").0, "True");
        assert_eq!(condition(&world, &second, "NamesAccepted").1, "ShortNamesConflict");

        if is_deleted {
            world.delete(&first);
        } else {
            world.change(&first, |first| first["spec"]["names"]["shortNames"] = json!(["y"]));
        }
        world.settle();
        assert_eq!(condition(&world, &second, "NamesAccepted"), ("True".into(), "NoConflicts".into()));
        assert_eq!(condition(&world, &second, "Established").0, "True");
        assert_eq!(status(&world, &second)["acceptedNames"]["shortNames"], json!(["x"]));
    }
}

/// A definition that requests a name in use stays established and keeps its current name.
#[test]
fn a_definition_stays_established() {
    let mut world = World::new();
    define(&mut world, "example.com", &names("gadgets", "Gadget"), "Cluster");
    let key = define(&mut world, "example.com", &names("widgets", "Widget"), "Cluster");
    world.settle();

    world.change(&key, |definition| definition["spec"]["names"]["singular"] = json!("gadget"));
    world.settle();
    assert_eq!(condition(&world, &key, "NamesAccepted"), ("False".into(), "SingularConflict".into()));
    assert_eq!(condition(&world, &key, "Established"), ("True".into(), "InitialNamesAccepted".into()));
    assert_eq!(status(&world, &key)["acceptedNames"]["singular"], "widget");
}

/// Every version that was ever the storage version is listed until a client removes it.
#[test]
fn stored_versions_grow() {
    let mut world = World::new();
    let key = define(&mut world, "example.com", &names("widgets", "Widget"), "Cluster");
    world.settle();

    world.change(&key, |definition| {
        definition["spec"]["versions"][0]["storage"] = json!(false);
        definition["spec"]["versions"] = json!([
            definition["spec"]["versions"][0], {"name": "v2", "served": true, "storage": true}]);
    });
    world.settle();
    assert_eq!(status(&world, &key)["storedVersions"], json!(["v1", "v2"]));

    world.change(&key, |definition| definition["status"]["storedVersions"] = json!(["v2"]));
    world.settle();
    assert_eq!(status(&world, &key)["storedVersions"], json!(["v2"]));
}

/// Groups of the Kubernetes project need an annotation that says who approved the API.
#[test]
fn groups_of_kubernetes_need_an_approval() {
    const KIND: &str = "KubernetesAPIApprovalPolicyConformant";
    let see = "see https://github.com/kubernetes/enhancements/pull/1111";
    for (annotation, expected, message) in [
        (
            None,
            ("False", "MissingAnnotation"),
            format!(r#"protected groups must have approval annotation "api-approved.kubernetes.io", {see}"#),
        ),
        (
            Some("https://github.com/kubernetes/kubernetes/pull/1"),
            ("True", "ApprovedAnnotation"),
            "approved in https://github.com/kubernetes/kubernetes/pull/1".to_owned(),
        ),
        (
            Some("unapproved, experimental"),
            ("False", "UnapprovedAnnotation"),
            r#"not approved: "unapproved, experimental""#.to_owned(),
        ),
        (
            Some("yes"),
            ("False", "InvalidAnnotation"),
            format!(
                "protected groups must have approval annotation \"api-approved.kubernetes.io\" with either a URL or a \
                 reason starting with \"unapproved\", {see}"
            ),
        ),
    ] {
        let mut world = World::new();
        let key = define(&mut world, "x.k8s.io", &names("widgets", "Widget"), "Cluster");
        world.change(&key, |definition| {
            if let Some(annotation) = annotation {
                definition["metadata"]["annotations"] = json!({"api-approved.kubernetes.io": annotation});
            }
        });

        world.settle();
        assert_eq!(condition(&world, &key, KIND), (expected.0.into(), expected.1.into()));
        assert_eq!(self::message(&world, &key, KIND), message);
        assert_eq!(condition(&world, &key, "Established").0, "True");
    }

    let mut world = World::new();
    let key = define(&mut world, "notk8s.io", &names("widgets", "Widget"), "Cluster");
    world.settle();
    assert!(quilt_values::condition::get(&world.get(&key).expect("present"), KIND).is_none());
}

/// The controllers' cache holds no schemas, and the total size of the definitions that one reconcile writes is limited.
#[test]
fn schemas_cost_no_memory_and_plans_stay_small() {
    let mut world = World::new();
    let text = "x".repeat(300 << 10);
    for index in 0..10 {
        let key = define(&mut world, "example.com", &names(&format!("w{index}s"), &format!("W{index}")), "Cluster");
        world.change(&key, |definition| {
            definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["description"] = json!(text);
        });
    }
    assert!(world.cluster.definitions().all(|cached| format!("{cached:?}").len() < 4 << 10));

    let mut writes = 0;
    world.settle_with(|_| writes += 1);
    assert_eq!(writes, 3 + 1, "four definitions at a time, and their APIService");
    assert!(world.cluster.definitions().all(|(_, definition)| definition.is_established()));
}

/// Earlier releases of quiltd stored schemas without checking them. Such definitions are established, and a condition
/// reports the errors until they are corrected.
#[test]
fn schemas_that_are_not_structural_are_reported() {
    const KIND: &str = "NonStructuralSchema";
    let mut world = World::new();
    let key = define(&mut world, "example.com", &names("widgets", "Widget"), "Cluster");
    let set_schema = |world: &mut World, generation: i64, schema: Value| {
        world.change(&key, |definition| {
            definition["metadata"]["generation"] = json!(generation);
            definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"] = schema;
        });
        world.settle();
    };

    set_schema(&mut world, 1, json!({"type": "object", "properties": {"spec": {}}}));
    assert_eq!(condition(&world, &key, "Established").0, "True");
    assert_eq!(condition(&world, &key, KIND), ("True".into(), "Violations".into()));
    let message = "spec.versions[0].schema.openAPIV3Schema.properties[spec].type: Required value: must not be empty for \
                   specified object fields";
    assert_eq!(self::message(&world, &key, KIND), message);

    set_schema(&mut world, 2, json!({"type": "object", "$ref": "#/definitions/x"}));
    assert_eq!(condition(&world, &key, KIND), ("Unknown".into(), "StructuralError".into()));

    set_schema(&mut world, 3, json!({"type": "object"}));
    assert!(quilt_values::condition::get(&world.get(&key).expect("present"), KIND).is_none());
}

#[test]
fn served_versions_have_api_services() {
    let mut world = World::new();
    let service = |name: &str| World::key("apiregistration.k8s.io", "apiservices", "", name);
    let own = service("v2.example.com");
    world.put(&own, json!({"spec": {"service": {"namespace": "a", "name": "b"}}}));
    let widgets = define(&mut world, "example.com", &names("widgets", "Widget"), "Namespaced");
    let gadgets = define(&mut world, "example.com", &names("gadgets", "Gadget"), "Namespaced");
    world.change(&gadgets, |gadgets| {
        quilt_values::field::push(gadgets, &["spec", "versions"], json!({"name": "v2", "served": true}));
    });

    for deleted in [service("v1.example.com"), gadgets, widgets] {
        world.settle();
        assert!(quilt_values::condition::is_true(&world.get(&service("v1.example.com")).expect("kept"), "Available"));
        world.delete(&deleted);
    }

    world.settle();
    assert_eq!(
        world.all("apiregistration.k8s.io", "apiservices").into_iter().map(|(key, _)| key).collect::<Vec<_>>(),
        [own]
    );
}
