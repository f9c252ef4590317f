//! Tests of Deployments and `ReplicaSets` (*sets*).

use quilt_objects::kinds::registry::registry;
use quilt_objects::rules::{hooks, validate};
use quilt_proto::Key;
use serde_json::{Value, json};

use super::{active, condition, deployment, ready, set_image, status, workload};
use crate::view::work::Controller;
use crate::world::World;

/// A Deployment creates a `ReplicaSet`, which creates Pods, and the status is right at every step.
#[test]
fn a_deployment_creates_its_pods() {
    let mut world = World::new();
    world.node("n1");
    let key = deployment(&mut world, 3, "web:1", &json!({}));

    let plan = world.plan(Controller::Deployment, &key).to_string();
    assert!(plan.starts_with("+ apps/replicasets default/web-"), "{plan}");
    assert!(plan.contains("~ apps/deployments default/web"), "{plan}");
    assert!(plan.contains("! web ScalingReplicaSet: Scaled up replica set web-"), "{plan}");

    world.settle();
    assert_eq!(active(&world), 3);
    assert_eq!(condition(&world, &key, "Available").0, "False");

    world.run_pods("n1");
    world.settle();
    let status = status(&world, &key);
    for field in ["replicas", "updatedReplicas", "readyReplicas", "availableReplicas"] {
        assert_eq!(status[field], 3, "{field}");
    }
    assert_eq!(status["observedGeneration"], 1);
    assert_eq!(status["unavailableReplicas"], Value::Null);
    assert_eq!(condition(&world, &key, "Available"), ("True".into(), "MinimumReplicasAvailable".into()));
    assert_eq!(condition(&world, &key, "Progressing"), ("True".into(), "NewReplicaSetAvailable".into()));
    assert!(world.plan(Controller::Deployment, &key).writes.is_empty(), "nothing more to do");
}

#[test]
fn pods_that_a_node_rejects_are_replaced_ever_more_slowly() {
    let mut world = World::new();
    world.node("n1");
    deployment(&mut world, 1, "web:1", &json!({}));

    let mut created_at = Vec::new();
    for second in 0..600 {
        world.pass(u64::from(second > 0), &["n1"]);
        while let Some((key, _)) =
            world.all("", "pods").into_iter().find(|(_, pod)| pod["status"]["phase"] == "Pending")
        {
            created_at.push(second);
            assert!(created_at.len() < 100, "a flood of Pods");
            world.change(&key, |pod| pod["status"]["phase"] = json!("Failed"));
            world.settle();
        }
    }

    assert_eq!(created_at, [0, 0, 0, 1, 3, 7, 15, 31, 63, 127, 255, 511]);
}

/// Pods that controllers create have all defaults: adding a label to one changes nothing else, and is valid.
#[test]
fn pods_of_controllers_have_all_defaults() {
    let mut world = World::new();
    deployment(&mut world, 1, "web:1", &json!({"maxSurge": 1, "maxUnavailable": 0}));
    workload(&mut world, 1);
    world.settle();

    let pods = world.all("", "pods");
    assert_eq!(pods.len(), 2);
    let kind = registry().kind("", "v1", "Pod").expect("in the table");
    for (_, pod) in pods {
        let mut labelled = pod.clone();
        labelled["metadata"]["labels"]["tier"] = json!("x");
        hooks::complete(kind, &mut labelled);
        assert_eq!(labelled["spec"], pod["spec"]);
        assert!(validate::update(kind, &labelled, &pod).is_empty());
    }
}

/// A rolling update never has more than `replicas + maxSurge` Pods or fewer ready ones than `replicas -
/// maxUnavailable`, after any transaction and for all kinds of bounds. In the end all Pods have the new template.
#[test]
fn a_rolling_update_stays_within_its_bounds() {
    for (surge, unavailable) in [(1, 0), (0, 1), (2, 1), (5, 5), (3, 0)] {
        let mut world = World::new();
        world.node("n1");
        let replicas = 5;
        let key = deployment(&mut world, replicas, "web:1", &json!({"maxSurge": surge, "maxUnavailable": unavailable}));
        world.settle();
        world.run_pods("n1");
        world.settle();

        set_image(&mut world, &key, "web:2");
        let most = usize::try_from(replicas + surge).expect("small");
        let least = usize::try_from(replicas - unavailable).expect("small");
        let check = |world: &World| {
            assert!(active(world) <= most, "{} Pods, surge {surge}", active(world));
            assert!(ready(world) >= least, "{} ready, unavailable {unavailable}", ready(world));
        };

        for _ in 0..50 {
            world.settle_with(check);
            let waiting = world.all("", "pods").into_iter().find(|(_, pod)| pod["status"]["phase"] == "Pending");
            // One Pod starts at a time: the slowest and strictest case.
            if let Some((pod, _)) = waiting {
                world.run_pod(&pod, "n1");
            } else if let Some((pod, _)) =
                world.all("", "pods").into_iter().find(|(_, pod)| pod["metadata"]["deletionTimestamp"].is_string())
            {
                world.delete(&pod);
            } else {
                break;
            }
        }

        let images: Vec<Value> =
            world.all("", "pods").into_iter().map(|(_, pod)| pod["spec"]["containers"][0]["image"].clone()).collect();
        assert_eq!(images, vec![json!("web:2"); 5], "surge {surge}, unavailable {unavailable}");
        assert_eq!(condition(&world, &key, "Progressing").1, "NewReplicaSetAvailable");
        assert_eq!(
            world.get(&key).expect("present")["metadata"]["annotations"]["deployment.kubernetes.io/revision"],
            "2"
        );
    }
}

/// Rolling back to the first template reuses its `ReplicaSet`, with a new revision.
#[test]
fn a_rollback_reuses_the_old_set() {
    let mut world = World::new();
    world.node("n1");
    let key = deployment(&mut world, 2, "web:1", &json!({}));

    for image in ["web:2", "web:1"] {
        for _ in 0..20 {
            world.settle();
            world.run_pods("n1");
        }
        world.settle();
        set_image(&mut world, &key, image);
    }
    for _ in 0..20 {
        world.settle();
        world.run_pods("n1");
    }
    world.settle();

    let sets = world.all("apps", "replicasets");
    assert_eq!(sets.len(), 2, "no third set");
    let first = sets.iter().find(|(_, set)| set["spec"]["template"]["spec"]["containers"][0]["image"] == "web:1");
    let (_, first) = first.expect("the first set");
    assert_eq!(first["spec"]["replicas"], 2);
    assert_eq!(first["metadata"]["annotations"]["deployment.kubernetes.io/revision"], "3");
    assert_eq!(first["metadata"]["annotations"]["deployment.kubernetes.io/revision-history"], "1");
}

/// An earlier release of quiltd filled in `hostPort` as a default, so it may be set in the template of a Deployment but
/// not of its `ReplicaSet`, or the reverse. If the two templates differ only in that, no rollout starts.
#[test]
fn host_ports_of_an_earlier_release_restart_nothing() {
    let mut world = World::new();
    world.node("n1");
    let key = deployment(&mut world, 1, "web:1", &json!({}));
    world.change(&key, |object| {
        let spec = &mut object["spec"]["template"]["spec"];
        spec["hostNetwork"] = json!(true);
        spec["containers"][0]["ports"] = json!([{"containerPort": 80}]);
    });
    world.settle();

    let (set, _) = world.all("apps", "replicasets").remove(0);
    for (older, ports) in [(&set, json!(80)), (&key, json!(80)), (&set, Value::Null)] {
        world.change(older, |object| {
            object["spec"]["template"]["spec"]["containers"][0]["ports"][0]["hostPort"] = ports;
        });
        world.settle();
        assert_eq!(world.all("apps", "replicasets").len(), 1, "{older:?}");
    }

    world.change(&key, |object| {
        object["spec"]["template"]["spec"]["containers"][0]["ports"][0]["hostPort"] = json!(81);
    });
    world.settle();
    assert_eq!(world.all("apps", "replicasets").len(), 2, "another port is another template");
}

/// The annotation `kubernetes.io/change-cause` is usually set on a Deployment after the rollout has begun. It is then
/// copied to the current `ReplicaSet`, and older sets keep their own value.
#[test]
fn annotations_are_copied_to_the_current_set() {
    let mut world = World::new();
    world.node("n1");
    let key = deployment(&mut world, 1, "web:1", &json!({}));
    let cause = |world: &mut World, text: &str| {
        world.settle();
        world.change(&key, |object| object["metadata"]["annotations"]["kubernetes.io/change-cause"] = json!(text));
        world.settle();
    };

    cause(&mut world, "first");
    set_image(&mut world, &key, "web:2");
    cause(&mut world, "second");

    let mut causes: Vec<(String, Value)> = world
        .all("apps", "replicasets")
        .into_iter()
        .map(|(_, set)| {
            let annotations = &set["metadata"]["annotations"];
            let revision = annotations["deployment.kubernetes.io/revision"].as_str().expect("a number").to_owned();
            (revision, annotations["kubernetes.io/change-cause"].clone())
        })
        .collect();
    causes.sort_by(|a, b| a.0.cmp(&b.0));
    assert_eq!(causes, [("1".into(), json!("first")), ("2".into(), json!("second"))]);
}

/// The newest old sets are kept for rollbacks, up to `revisionHistoryLimit`; a limit of zero keeps none. None is
/// deleted while a rollout is in progress.
#[test]
fn old_sets_are_deleted_beyond_the_limit() {
    let mut world = World::new();
    world.node("n1");
    let key = deployment(&mut world, 2, "web:1", &json!({}));
    world.change(&key, |object| object["spec"]["revisionHistoryLimit"] = json!(2));

    let rollout = |world: &mut World| {
        for _ in 0..20 {
            world.settle();
            world.run_pods("n1");
        }
        world.settle();
    };
    let revisions = |world: &World| {
        let sets = world.all("apps", "replicasets");
        let of = |set: &Value| set["metadata"]["annotations"]["deployment.kubernetes.io/revision"].clone();
        let mut found: Vec<String> = sets.iter().map(|(_, set)| of(set).as_str().expect("a number").into()).collect();
        found.sort();
        found
    };

    rollout(&mut world);
    for image in ["web:2", "web:3", "web:4"] {
        set_image(&mut world, &key, image);
        rollout(&mut world);
    }
    assert_eq!(revisions(&world), ["2", "3", "4"]);

    set_image(&mut world, &key, "web:5");
    world.settle();
    assert_eq!(revisions(&world), ["2", "3", "4", "5"], "none is deleted while the rollout is in progress");
    rollout(&mut world);
    assert_eq!(revisions(&world), ["3", "4", "5"]);

    world.change(&key, |object| object["spec"]["revisionHistoryLimit"] = json!(0));
    rollout(&mut world);
    assert_eq!(revisions(&world), ["5"]);
}

/// A rollout exceeds its deadline after `progressDeadlineSeconds` without progress, not before, and even if no object
/// changes at that time. Any progress restarts the deadline, and progress after the deadline makes `Progressing` true
/// again.
#[test]
fn a_rollout_without_progress_exceeds_its_deadline() {
    let mut world = World::new();
    world.node("n1");
    let key = deployment(&mut world, 2, "web:1", &json!({}));
    world.settle();

    world.pass(599, &["n1"]);
    assert_eq!(condition(&world, &key, "Progressing").0, "True");
    world.pass(2, &["n1"]);
    let stuck = ("False".to_owned(), "ProgressDeadlineExceeded".to_owned());
    assert_eq!(condition(&world, &key, "Progressing"), stuck);
    assert!(world.plan(Controller::Deployment, &key).writes.is_empty(), "the condition is written once");

    let first = world.all("", "pods")[0].0.clone();
    world.run_pod(&first, "n1");
    world.settle();
    assert_eq!(condition(&world, &key, "Progressing"), ("True".into(), "ReplicaSetUpdated".into()));

    world.pass(599, &["n1"]);
    assert_eq!(condition(&world, &key, "Progressing").0, "True", "progress restarts the time");
    world.pass(2, &["n1"]);
    assert_eq!(condition(&world, &key, "Progressing"), stuck);

    world.run_pods("n1");
    world.settle();
    assert_eq!(condition(&world, &key, "Progressing"), ("True".into(), "NewReplicaSetAvailable".into()));
    world.pass(1_000, &["n1"]);
    assert_eq!(condition(&world, &key, "Progressing").0, "True", "a complete rollout has no deadline");

    world.change(&key, |object| {
        object["spec"]["paused"] = json!(true);
        object["metadata"]["generation"] = json!(2);
    });
    world.settle();
    assert_eq!(condition(&world, &key, "Progressing"), ("Unknown".into(), "DeploymentPaused".into()));
}

/// `Recreate` creates new Pods only when all old ones have ended; scaling changes the set in place; a paused Deployment
/// does not roll out.
#[test]
fn recreate_scale_and_pause() {
    let mut world = World::new();
    world.node("n1");
    let key = deployment(&mut world, 2, "web:1", &json!({}));
    world.change(&key, |object| object["spec"]["strategy"] = json!({"type": "Recreate"}));
    world.settle();
    world.run_pods("n1");
    world.settle();

    set_image(&mut world, &key, "web:2");
    world.settle();
    let terminating =
        world.all("", "pods").iter().filter(|(_, pod)| pod["metadata"]["deletionTimestamp"].is_string()).count();
    assert_eq!(terminating, 2, "the old ones are deleted first");
    assert_eq!(active(&world), 0, "the old ones are deleted first");

    world.run_pods("n1");
    world.settle();
    assert_eq!(active(&world), 2);

    world.change(&key, |object| object["spec"]["replicas"] = json!(4));
    world.settle();
    assert_eq!(active(&world), 4);

    world.run_pods("n1");
    world.settle();
    world.change(&key, |object| object["spec"]["paused"] = json!(true));
    set_image(&mut world, &key, "web:3");
    world.settle();
    assert_eq!(world.all("apps", "replicasets").len(), 2, "no third set while paused");

    world.change(&key, |object| object["spec"]["replicas"] = json!(1));
    world.settle();
    assert_eq!(active(&world), 1, "but it scales");
}

/// A rolling Deployment is available with `replicas - maxUnavailable` Pods, one that recreates its Pods only with all.
#[test]
fn availability_follows_the_strategy() {
    for (strategy, available) in [("RollingUpdate", "True"), ("Recreate", "False")] {
        let mut world = World::new();
        world.node("n1");
        let key = deployment(&mut world, 4, "web:1", &json!({"maxSurge": 0, "maxUnavailable": "25%"}));
        if strategy == "Recreate" {
            world.change(&key, |object| object["spec"]["strategy"] = json!({"type": strategy}));
        }

        world.settle();
        for (pod, _) in world.all("", "pods").into_iter().take(3) {
            world.run_pod(&pod, "n1");
        }
        world.settle();
        assert_eq!(condition(&world, &key, "Available").0, available, "{strategy} with 3 of 4 Pods");
    }
}

/// A set adopts matching orphans instead of creating Pods, releases Pods that no longer match, and deletes the least
/// useful first.
#[test]
fn a_set_adopts_releases_and_deletes_pods() {
    let mut world = World::new();
    world.node("n1");
    let orphan = World::key("", "pods", "default", "orphan");
    let pod = json!({"metadata": {"labels": {"app": "db"}}, "spec": {}, "status": {"phase": "Pending"}});
    world.put(&orphan, pod);
    let set = World::key("apps", "replicasets", "default", "db");
    world.put(
        &set,
        json!({"metadata": {"generation": 1}, "spec": {"replicas": 2, "selector": {"matchLabels": {"app": "db"}},
            "template": {"metadata": {"labels": {"app": "db"}}, "spec": {"containers": []}}}}),
    );

    world.settle();
    assert_eq!(world.all("", "pods").len(), 2, "one created, one adopted");
    assert_eq!(world.get(&orphan).expect("present")["metadata"]["ownerReferences"][0]["name"], "db");

    world.run_pod(&orphan, "n1");
    world.settle();
    world.change(&set, |set| set["spec"]["replicas"] = json!(1));
    let plan = world.plan(Controller::ReplicaSet, &set).to_string();
    assert!(plan.starts_with("- pods default/db-"), "the one that does not run is deleted: {plan}");
    world.settle();

    world.change(&orphan, |pod| pod["metadata"]["labels"]["app"] = json!("other"));
    world.settle();
    let released = world.get(&orphan).expect("released, not deleted");
    assert_eq!(released["metadata"].get("ownerReferences"), None, "an emptied list is removed, as in Kubernetes");
    assert_eq!(world.all("", "pods").len(), 2, "and replaced");
    assert_eq!(status(&world, &set)["replicas"], 1);
}

/// Among otherwise equal Pods, the one that shares its node with the most Pods of the Deployment is deleted first,
/// whatever their template.
#[test]
fn surplus_pods_leave_crowded_nodes_first() {
    for crowded in ["n1", "n2"] {
        let mut world = World::new();
        world.node("n1");
        world.node("n2");
        let set = |name: &str, replicas: i64| {
            json!({"metadata": {"generation": 1, "uid": name, "ownerReferences":
                    [{"apiVersion": "apps/v1", "kind": "Deployment", "name": "d", "uid": "d", "controller": true}]},
                "spec": {"replicas": replicas, "selector": {"matchLabels": {"set": name}},
                    "template": {"metadata": {"labels": {"set": name}}, "spec": {"containers": []}}}})
        };

        let old = "old";
        let new = "new";
        for (name, replicas) in [(old, 1), (new, 2)] {
            world.put(&World::key("apps", "replicasets", "default", name), set(name, replicas));
        }
        world.put(
            &World::key("apps", "deployments", "default", "d"),
            json!({"metadata": {"uid": "d"}, "spec": {"paused": true}}),
        );
        world.settle();

        let pods: Vec<(Key, Value)> = world.all("", "pods");
        let of = |name: &str| {
            pods.iter()
                .filter(|(_, pod)| pod["metadata"]["labels"]["set"] == name)
                .map(|(key, _)| key.clone())
                .collect::<Vec<_>>()
        };
        world.run_pod(&of(old)[0], crowded);
        world.run_pod(&of(new)[0], "n1");
        world.run_pod(&of(new)[1], "n2");
        world.settle();

        let key = World::key("apps", "replicasets", "default", new);
        world.change(&key, |set| set["spec"]["replicas"] = json!(1));
        let deleted = if crowded == "n1" { &of(new)[0] } else { &of(new)[1] };
        let plan = world.plan(Controller::ReplicaSet, &key).to_string();
        assert!(plan.contains(&format!("pods default/{}", deleted.parts().name)), "{crowded}: {plan}");
    }
}

/// Pods get a token for the API and the secrets for their images, as their service account says.
#[test]
fn pods_join_their_service_account() {
    let mut world = World::new();
    let account = World::key("", "serviceaccounts", "default", "default");
    world.put(&account, json!({"imagePullSecrets": [{"name": "registry"}]}));
    deployment(&mut world, 1, "i:1", &json!({}));
    world.settle();

    let (_, pod) = world.all("", "pods").pop().expect("a Pod");
    let name = pod["spec"]["volumes"][0]["name"].as_str().expect("a volume");
    assert!(name.starts_with("kube-api-access-"), "{name}");
    assert_eq!(pod["spec"]["containers"][0]["volumeMounts"][0]["name"], name);
    assert_eq!(pod["spec"]["imagePullSecrets"][0]["name"], "registry");
}

/// A `ReplicationController` keeps its Pods as a `ReplicaSet` does, with a plain map as its selector.
#[test]
fn a_replication_controller_keeps_its_pods() {
    let mut world = World::new();
    world.node("n1");
    let key = World::key("", "replicationcontrollers", "default", "old");
    let template =
        json!({"metadata": {"labels": {"app": "old"}}, "spec": {"containers": [{"name": "main", "image": "a"}]}});
    let spec = json!({"replicas": 2, "selector": {"app": "old"}, "template": template});
    world.put(&key, json!({"metadata": {"generation": 1}, "spec": spec}));
    world.settle();

    let (first, pod) = world.all("", "pods").remove(0);
    let owner = &pod["metadata"]["ownerReferences"][0];
    assert_eq!(owner["apiVersion"], "v1");
    assert_eq!(owner["kind"], "ReplicationController");

    world.delete(&first);
    world.settle();
    world.run_pods("n1");
    world.settle();
    assert_eq!(active(&world), 2);
    assert_eq!(status(&world, &key)["readyReplicas"], 2);

    world.delete(&key);
    world.settle();
    world.run_pods("n1");
    assert_eq!(active(&world), 0);
}

/// Pods with a large template are created by several transactions, each small enough for the Raft state machine to
/// accept it.
#[test]
fn large_pods_are_created_in_parts() {
    let mut world = World::new();
    let key = deployment(&mut world, 30, "web:1", &json!({}));
    world.change(&key, |web| web["spec"]["template"]["spec"]["containers"][0]["args"] = json!(["x".repeat(300 << 10)]));

    let mut before = 0;
    world.settle_with(|world| {
        assert!(active(world) <= before + 4, "{} Pods at once", active(world) - before);
        before = active(world);
    });
    assert_eq!(active(&world), 30);
}

/// Scaling during a rollout divides the replicas between the two `ReplicaSets` in proportion, even for `i32::MAX`
/// replicas.
#[test]
fn the_largest_scale_is_shared_in_proportion() {
    let mut world = World::new();
    world.node("n1");
    let key = deployment(&mut world, 4, "web:1", &json!({"maxSurge": "100%", "maxUnavailable": 0}));
    world.settle();
    world.run_pods("n1");
    set_image(&mut world, &key, "web:2");
    world.settle();

    for replicas in [i32::MAX - 1, i32::MAX] {
        world.change(&key, |web| web["spec"]["replicas"] = json!(replicas));
        let plan = world.plan(Controller::Deployment, &key);
        world.apply(&plan);
        for (_, set) in world.all("apps", "replicasets") {
            assert_eq!(set["spec"]["replicas"], replicas);
        }
    }
}

#[test]
fn large_sets_are_adopted_in_several_plans_and_stay_whole() {
    let mut world = World::new();
    let key = deployment(&mut world, 0, "a", &json!({"maxUnavailable": 0, "maxSurge": 1}));
    let labels = json!({"app": "web"});
    let image = "x".repeat(600_000);
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "main", "image": image}]}});
    let set = json!({"metadata": {"labels": labels}, "spec": {"replicas": 0, "selector": {"matchLabels": labels}, "template": template}});
    let keys = ["a", "b", "c", "d"].map(|name| World::key("apps", "replicasets", "default", name));
    for key in &keys {
        world.put(key, set.clone());
    }

    let plan = world.plan(Controller::Deployment, &key);
    assert_eq!(plan.writes.iter().filter(|write| keys.contains(write.key())).count(), 2);

    world.settle();
    for set in keys.map(|key| world.get(&key).expect("present")) {
        assert_eq!(set["metadata"]["ownerReferences"][0]["name"], "web");
        assert_eq!(set["spec"]["template"]["spec"]["containers"][0]["image"], image);
    }
}

/// Pods that are being deleted count as `terminatingReplicas` until their node removes them. Pods without a grace
/// period are removed at once.
#[test]
fn terminating_pods_are_counted() {
    for (grace, left) in [(30, 2), (0, 0)] {
        let mut world = World::new();
        world.node("n1");
        let key = deployment(&mut world, 2, "web:1", &json!({}));
        world.change(&key, |it| it["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] = json!(grace));
        world.settle();
        world.run_pods("n1");

        world.change(&key, |it| it["spec"]["replicas"] = json!(0));
        world.settle();
        assert_eq!(world.all("", "pods").len(), left);
        assert_eq!(status(&world, &key)["terminatingReplicas"], left);

        world.run_pods("n1");
        world.settle();
        assert_eq!(status(&world, &key)["terminatingReplicas"], 0);
    }
}
