//! Tests of the deletion of owners, namespaces and Pods, of disruption budgets, and of the default objects of
//! namespaces.

use quilt_proto::Key;
use serde_json::{Value, json};

use super::{condition, deployment, status, workload};
use crate::view::work::Controller;
use crate::world::World;

const RBAC: &str = "rbac.authorization.k8s.io";

/// Deleting an owner deletes its dependents, transitively. In the foreground the owner waits for them; with `orphan`
/// they stay.
#[test]
fn dependents_are_deleted_with_their_owner() {
    for (finalizer, pods_left) in [(None, 0), (Some("foregroundDeletion"), 0), (Some("orphan"), 2)] {
        let mut world = World::new();
        world.node("n1");
        let key = deployment(&mut world, 2, "web:1", &json!({}));
        world.settle();

        if let Some(finalizer) = finalizer {
            let now = world.now.rfc3339();
            world.change(&key, |object| {
                object["metadata"]["finalizers"] = json!([finalizer]);
                object["metadata"]["deletionTimestamp"] = json!(now);
                object["metadata"]["deletionGracePeriodSeconds"] = json!(0);
            });
        } else {
            world.delete(&key);
        }

        world.settle();
        assert!(world.get(&key).is_none(), "{finalizer:?}: the owner is deleted");
        assert_eq!(world.all("", "pods").len(), pods_left, "{finalizer:?}");
        assert_eq!(world.all("apps", "replicasets").len(), usize::from(pods_left > 0), "{finalizer:?}");
    }
}

/// Deleting a namespace deletes everything in it and then the namespace; a Service releases its address.
#[test]
fn a_namespace_is_deleted_with_its_content() {
    let mut world = World::new();
    let key = World::key("", "namespaces", "", "team");
    world.put(&key, json!({"spec": {"finalizers": ["kubernetes"]}, "status": {"phase": "Active"}}));
    for (group, resource) in [("", "configmaps"), ("", "secrets"), ("apps", "deployments"), ("batch", "jobs")] {
        world.put(&World::key(group, resource, "team", "x"), json!({"spec": {}}));
    }
    world.put(&World::key("", "services", "team", "web"), json!({"spec": {"clusterIPs": ["10.96.0.7"]}}));
    world.put(&World::key("internal.quilt.sh", "serviceips", "", "10.96.0.7"), json!({}));
    world.put(&World::key("", "configmaps", "default", "other"), json!({}));
    world.settle();

    let now = world.now.rfc3339();
    world.change(&key, |namespace| namespace["metadata"]["deletionTimestamp"] = json!(now));
    world.settle();
    assert!(world.get(&key).is_none(), "the namespace is deleted");
    let left: Vec<&Key> = world.records.0.keys().collect();
    assert_eq!(left, [&World::key("", "configmaps", "default", "other")]);
}

/// Returns the conditions that say what the deletion of a namespace waits for.
fn pending(world: &World, namespace: &Key) -> Vec<String> {
    let conditions = status(world, namespace)["conditions"].as_array().cloned().unwrap_or_default();
    let text = |condition: &Value, field: &str| condition[field].as_str().expect("text").to_owned();
    let pending = conditions.iter().filter(|condition| condition["status"] == "True");
    pending.map(|condition| format!("{}: {}", text(condition, "reason"), text(condition, "message"))).collect()
}

/// When a namespace is deleted, its Pods are deleted first, while the objects they may use still exist; then the rest.
/// Nothing is created meanwhile, and the namespace's conditions say what remains and which finalizers hold it.
#[test]
fn pods_are_deleted_before_the_objects_they_use() {
    let mut world = World::new();
    let node = world.node("n1");
    world.change(&node, |node| node["metadata"]["annotations"] = json!({"quilt.sh/pod-agent": "true"}));
    let key = World::key("", "namespaces", "", "default");
    world.put(&key, json!({"spec": {"finalizers": ["kubernetes"]}, "status": {"phase": "Active"}}));
    deployment(&mut world, 2, "web:1", &json!({}));
    workload(&mut world, 1);
    let config = World::key("", "configmaps", "default", "used");
    world.put(&config, json!({"metadata": {"finalizers": ["example.com/hold"]}}));
    let service = World::key("", "services", "default", "web");
    world.put(&service, json!({"spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}}));
    world.settle();
    world.run_pods("n1");
    world.settle();

    let now = world.now.rfc3339();
    world.change(&key, |namespace| namespace["metadata"]["deletionTimestamp"] = json!(now));
    world.settle();

    let pods = world.all("", "pods");
    assert_eq!(pods.len(), 3, "none is created again");
    assert!(pods.iter().all(|(_, pod)| pod["metadata"]["deletionTimestamp"].is_string()));
    for used in [&config, &service, &World::key("apps", "deployments", "default", "web")] {
        assert!(world.get(used).expect("still there")["metadata"]["deletionTimestamp"].is_null(), "{used:?}");
    }
    let remain = "SomeResourcesRemain: Some resources are remaining: pods. has 3 resource instances";
    assert_eq!(pending(&world, &key), [remain]);
    assert_eq!(condition(&world, &key, "NamespaceDeletionContentFailure").1, "ContentDeleted");

    world.pass(45, &["n1"]);
    let stuck = "ContentDeletionFailed: Failed to delete all resource types, 1 remaining: unexpected items still remain \
                 in namespace: default for gvr: /v1, Resource=pods";
    assert_eq!(
        pending(&world, &key),
        [stuck, remain],
        "their grace period is over, and their node has reported nothing"
    );

    world.run_pods("n1");
    world.settle();
    assert_eq!(world.all("", "pods").len(), 0);
    assert_eq!(world.get(&service), None);
    assert_eq!(
        pending(&world, &key),
        [
            "SomeResourcesRemain: Some resources are remaining: configmaps. has 1 resource instances",
            "SomeFinalizersRemain: Some content in the namespace has finalizers remaining: example.com/hold in 1 resource instances",
        ]
    );

    world.delete(&config);
    world.settle();
    assert_eq!(world.get(&key), None);
}

/// In a namespace that is being deleted, objects with finalizers, however many, do not keep the other objects from
/// being deleted.
#[test]
fn objects_with_finalizers_do_not_block_others() {
    let mut world = World::new();
    let key = World::key("", "namespaces", "", "team");
    world.put(&key, json!({"spec": {"finalizers": ["kubernetes"]}}));
    let held = json!({"metadata": {"finalizers": ["example.com/hold"]}});
    for index in 0..450 {
        world.put(&World::key("", "configmaps", "team", &format!("a-{index:03}")), held.clone());
    }
    let free = World::key("", "configmaps", "team", "z");
    world.put(&free, json!({}));

    let now = world.now.rfc3339();
    world.change(&key, |namespace| namespace["metadata"]["deletionTimestamp"] = json!(now));
    world.settle();
    assert_eq!(world.get(&free), None);
    let finalizers = "SomeFinalizersRemain: Some content in the namespace has finalizers remaining: example.com/hold in 450 resource instances";
    assert_eq!(pending(&world, &key)[1], finalizers);
}

/// Deleted Pods are removed when their grace period is over, except on nodes with the annotation `quilt.sh/pod-agent`.
/// Such a node terminates its deleted Pods itself, and reports when they have ended.
#[test]
fn deleted_pods_wait_only_for_agents_that_report_their_end() {
    let mut world = World::new();
    let simple = world.node("n1");
    world.node("n2");
    world.change(&simple, |_| {});
    world.change(&World::key("", "nodes", "", "n2"), |node| {
        node["metadata"]["annotations"] = json!({"quilt.sh/pod-agent": "true"});
    });
    for name in ["n1", "n2"] {
        let until = world.now.plus_secs(30).rfc3339();
        world.put(
            &World::key("", "pods", "default", &format!("on-{name}")),
            json!({"metadata": {"deletionTimestamp": until}, "spec": {"nodeName": name}, "status": {"phase": "Running"}}),
        );
    }

    world.settle();
    world.pass(29, &["n1", "n2"]);
    assert_eq!(world.all("", "pods").len(), 2);
    world.pass(1, &["n1", "n2"]);
    let left: Vec<Key> = world.all("", "pods").into_iter().map(|(key, _)| key).collect();
    assert_eq!(left, [World::key("", "pods", "default", "on-n2")]);
}

/// A disruption budget's status counts its Pods, the healthy ones, and those that may be evicted. An allowed eviction
/// counts until its Pod is deleted or the eviction has timed out.
#[test]
fn a_budget_counts_the_evictions_it_allows() {
    let mut world = World::new();
    world.node("n1");
    let deployment = deployment(&mut world, 4, "web:1", &json!({}));
    let key = World::key("policy", "poddisruptionbudgets", "default", "b");
    let selector = json!({"matchLabels": {"app": "web"}});
    world.put(&key, json!({"metadata": {"generation": 1}, "spec": {"minAvailable": 3, "selector": selector}}));
    world.settle();

    let counts = |world: &World| {
        let status = status(world, &key);
        let of = |name: &str| status[name].as_i64().expect("a number");
        (of("expectedPods"), of("currentHealthy"), of("desiredHealthy"), of("disruptionsAllowed"))
    };
    assert_eq!(counts(&world), (4, 0, 3, 0));
    assert_eq!(condition(&world, &key, "DisruptionAllowed"), ("False".into(), "InsufficientPods".into()));

    world.run_pods("n1");
    world.settle();
    assert_eq!(counts(&world), (4, 4, 3, 1));
    assert_eq!(condition(&world, &key, "DisruptionAllowed"), ("True".into(), "SufficientPods".into()));
    assert!(world.plan(Controller::Budget, &key).writes.is_empty(), "nothing more to do");

    for (bound, desired, allowed) in [
        (json!({"minAvailable": "50%", "selector": selector}), 2, 2),
        (json!({"maxUnavailable": 1, "selector": selector}), 3, 1),
        (json!({"maxUnavailable": "30%", "selector": selector}), 2, 2),
        (json!({"maxUnavailable": 0, "selector": selector}), 4, 0),
        (json!({"minAvailable": 9, "selector": selector}), 9, 0),
    ] {
        world.change(&key, |budget| {
            budget["spec"] = bound.clone();
            budget["metadata"]["generation"] = json!(budget["metadata"]["generation"].as_i64().expect("a number") + 1);
        });
        world.settle();
        assert_eq!(counts(&world), (4, 4, desired, allowed), "{bound}");
        assert_eq!(
            status(&world, &key)["observedGeneration"],
            world.get(&key).expect("present")["metadata"]["generation"]
        );
    }

    world.change(&key, |budget| budget["spec"] = json!({"minAvailable": 3, "selector": selector}));
    world.settle();
    let pod = world.all("", "pods")[0].0.clone();
    let evicted = json!({pod.parts().name: world.now.rfc3339()});
    world.change(&key, |budget| {
        budget["status"]["disruptedPods"] = evicted.clone();
        budget["status"]["disruptionsAllowed"] = json!(0);
    });
    world.settle();
    assert_eq!(counts(&world), (4, 3, 3, 0), "the eviction counts before its Pod is deleted");
    assert_eq!(status(&world, &key)["disruptedPods"], evicted);

    world.pass(121, &["n1"]);
    assert_eq!(counts(&world), (4, 4, 3, 1), "the eviction has timed out");
    assert_eq!(status(&world, &key)["disruptedPods"], Value::Null);

    world.change(&deployment, |object| object["spec"]["replicas"] = json!(2));
    world.settle();
    world.run_pods("n1");
    world.settle();
    assert_eq!(counts(&world), (2, 2, 3, 0));

    world.put(&key, json!({"metadata": {"generation": 9}, "spec": {"minAvailable": 1}}));
    world.settle();
    assert_eq!(counts(&world).0, 0, "without a selector it covers nothing");
}

/// Every namespace gets the service account `default` and the ConfigMap `kube-root-ca.crt`. Both are created again
/// after their deletion, unless the namespace itself is being deleted.
#[test]
fn namespaces_keep_their_defaults() {
    let mut world = World::new();
    let account = |namespace: &str| World::key("", "serviceaccounts", namespace, "default");
    let ca = |namespace: &str| World::key("", "configmaps", namespace, "kube-root-ca.crt");
    world.put(&ca("kube-system"), json!({"data": {"ca.crt": "the CA"}}));
    for name in ["kube-system", "team"] {
        world.put(&World::key("", "namespaces", "", name), json!({"spec": {"finalizers": ["kubernetes"]}}));
    }

    world.settle();
    assert_eq!(world.get(&ca("team")).expect("created")["data"]["ca.crt"], "the CA");

    let first = world.get(&account("team")).expect("created")["metadata"]["uid"].clone();
    world.delete(&account("team"));
    world.delete(&ca("team"));
    world.settle();
    assert_eq!(world.get(&ca("team")).expect("created again")["data"]["ca.crt"], "the CA");
    assert_ne!(world.get(&account("team")).expect("created again")["metadata"]["uid"], first);

    world.delete(&account("kube-system"));
    world.delete(&ca("kube-system"));
    world.put(&World::key("", "namespaces", "", "default"), json!({}));
    world.settle();
    assert!(world.get(&account("kube-system")).is_some());
    assert_eq!(world.get(&ca("kube-system")), None, "no namespace is left to copy it from");

    let team = World::key("", "namespaces", "", "team");
    world.change(&team, |namespace| {
        namespace["metadata"]["deletionTimestamp"] = json!("2026-01-08T10:00:00Z");
        namespace["status"] = json!({"phase": "Terminating"});
    });
    world.settle();
    assert_eq!(world.get(&team), None);
    assert_eq!(world.get(&account("team")), None);
    assert_eq!(world.get(&ca("team")), None);
}

#[test]
fn a_changed_ca_is_repaired_and_does_not_spread() {
    let mut world = World::new();
    world.records.1 = Some("the CA");
    let ca = |namespace: &str| World::key("", "configmaps", namespace, "kube-root-ca.crt");
    for (name, changed) in [
        ("a", json!({"data": {"ca.crt": "x"}})),
        ("b", json!({"data": {"ca.crt": "the CA", "more": "x"}})),
        ("c", json!({"binaryData": {"ca.crt": "eA=="}, "immutable": true})),
    ] {
        world.put(&World::key("", "namespaces", "", "kube-system"), json!({}));
        world.settle();
        world.put(&World::key("", "namespaces", "", name), json!({}));
        world.put(&ca("kube-system"), changed);

        world.settle();
        for map in ["kube-system", name].map(|namespace| world.get(&ca(namespace)).expect("there")) {
            assert_eq!(map["data"], json!({"ca.crt": "the CA"}), "{name}");
            assert_eq!(map.get("binaryData"), None, "{name}");
        }
    }
}

/// The default roles, bindings and priority classes that Kubernetes tools look up exist in every cluster. Deleted ones
/// are created again, and default roles that an earlier release of quiltd has stored get their missing rules.
#[test]
fn every_cluster_has_the_objects_that_tools_look_up() {
    let mut world = World::new();
    world.put(&World::key("", "namespaces", "", "kube-system"), json!({"spec": {"finalizers": ["kubernetes"]}}));
    let role = |name: &str| World::key(RBAC, "clusterroles", "", name);
    let binding = World::key(RBAC, "clusterrolebindings", "", "system:discovery");
    let own = json!({"verbs": ["get"], "apiGroups": ["example.com"], "resources": ["things"]});
    world.put(&role("system:discovery"), json!({"rules": [own]}));
    world.put(&role("view"), json!({"rules": []}));
    world.put(&binding, json!({"roleRef": {"apiGroup": RBAC, "kind": "ClusterRole", "name": "other"}}));
    world.settle();

    let rules = |world: &World, name: &str| world.get(&role(name)).expect("present")["rules"].clone();
    let discovery = rules(&world, "system:discovery");
    assert_eq!(discovery[0], own);
    assert_eq!(discovery[1]["verbs"], json!(["get"]));
    assert_eq!(world.get(&binding).expect("replaced")["roleRef"]["name"], "system:discovery");

    // Of the aggregated roles, `edit` has all rules of `view`, and `admin` all rules of `edit`.
    let [view, edit, admin] =
        ["view", "edit", "admin"].map(|name| rules(&world, name).as_array().expect("rules").clone());
    assert!(!view.is_empty());
    assert!(view.len() < edit.len());
    assert!(edit.len() < admin.len());
    assert!(view.iter().all(|rule| edit.contains(rule)));
    assert!(edit.iter().all(|rule| admin.contains(rule)));

    assert!(
        world.get(&World::key(RBAC, "roles", "kube-system", "extension-apiserver-authentication-reader")).is_some()
    );

    let class = World::key("scheduling.k8s.io", "priorityclasses", "", "system-node-critical");
    let first = world.get(&class).expect("created");
    assert_eq!(first["value"], 2_000_001_000);
    assert_eq!(first["metadata"].get("namespace"), None);
    let bindings = world.all(RBAC, "clusterrolebindings");
    assert!(bindings.iter().any(|(_, binding)| binding["subjects"][0]["name"] == "system:masters"));

    world.delete(&class);
    world.settle();
    assert_ne!(world.get(&class).expect("created again")["metadata"]["uid"], first["metadata"]["uid"]);
}

/// The default roles of a new cluster are complete, so that no controller has to change them.
#[test]
fn default_roles_are_created_complete() {
    let mut world = World::new();
    world.put(&World::key("", "namespaces", "", "kube-system"), json!({"spec": {"finalizers": ["kubernetes"]}}));
    world.settle();
    for name in ["view", "edit", "admin"] {
        let record = &world.records.0[&World::key(RBAC, "clusterroles", "", name)];
        assert_eq!(record.create_revision, record.mod_revision, "{name}");
    }
}

/// An aggregated role follows the roles that its selectors match: new rules, new labels, deletions.
#[test]
fn aggregated_roles_gather_rules() {
    let mut world = World::new();
    let role = |name: &str| World::key(RBAC, "clusterroles", "", name);
    let rule = |resource: &str| json!({"verbs": ["get"], "apiGroups": [""], "resources": [resource]});
    let selectors =
        json!([{"matchLabels": {"to": "all"}}, {"matchExpressions": [{"key": "plain", "operator": "Exists"}]}]);
    world.put(&role("all"), json!({"aggregationRule": {"clusterRoleSelectors": selectors}, "rules": [rule("stale")]}));
    world.put(&role("everything"), json!({"aggregationRule": {"clusterRoleSelectors": [{}]}}));
    let gathered = |world: &World, name: &str| world.get(&role(name)).expect("present")["rules"].clone();

    world.settle();
    assert_eq!(gathered(&world, "all"), json!([]));

    world.put(&role("b"), json!({"metadata": {"labels": {"to": "all"}}, "rules": [rule("b"), rule("shared")]}));
    world.put(&role("a"), json!({"metadata": {"labels": {"plain": ""}}, "rules": [rule("shared"), rule("a")]}));
    world.put(&role("c"), json!({"rules": [rule("c")]}));
    world.settle();
    assert_eq!(gathered(&world, "all"), json!([rule("b"), rule("shared"), rule("a")]));
    assert!(gathered(&world, "everything").as_array().expect("rules").contains(&rule("c")));

    world.change(&role("b"), |role| role["rules"] = json!([rule("new")]));
    world.change(&role("a"), |role| role["metadata"]["labels"] = json!({}));
    world.settle();
    assert_eq!(gathered(&world, "all"), json!([rule("new")]));

    world.delete(&role("b"));
    world.delete(&role("c"));
    world.settle();
    assert_eq!(gathered(&world, "all"), json!([]));
    assert!(!gathered(&world, "everything").as_array().expect("rules").contains(&rule("c")));
}
