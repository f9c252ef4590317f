//! Tests that the objects which controllers create are subject to quotas, limit ranges, priority classes and Pod
//! Security. A *Workload* is Quilt's own kind for replicated Pods.

use quilt_objects::admission::pod_security::Level;
use quilt_proto::Key;
use quilt_test_support::Rng;
use serde_json::{Value, json};

use super::{active, condition, deployment, status, workload};
use crate::plan::EventType;
use crate::view::work::Controller;
use crate::world::World;

/// Creates a ResourceQuota with the limits `hard` and lets the controllers settle.
fn quota(world: &mut World, name: &str, hard: &Value) -> Key {
    let key = World::key("", "resourcequotas", "default", name);
    world.put(&key, json!({"spec": {"hard": hard}}));
    world.settle();
    key
}

/// Creates a ReplicaSet whose Pods have the given `spec`.
fn set(world: &mut World, name: &str, replicas: i64, spec: &Value) -> Key {
    let key = World::key("apps", "replicasets", "default", name);
    let labels = json!({"set": name});
    world.put(
        &key,
        json!({"metadata": {"generation": 1}, "spec": {"replicas": replicas, "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": spec}}}),
    );
    key
}

/// Returns a Pod spec with one container and no resources.
fn plain() -> Value {
    json!({"containers": [{"name": "main", "image": "i"}]})
}

fn scale(world: &mut World, key: &Key, replicas: usize) {
    world.change(key, |object| object["spec"]["replicas"] = json!(replicas));
}

/// A ReplicaSet creates as many Pods as its quota permits, reports why it creates no more, and continues when there is
/// room.
#[test]
fn a_set_fills_its_quota() {
    let mut world = World::new();
    let quota = quota(&mut world, "small", &json!({"pods": "2"}));
    assert_eq!(status(&world, &quota), json!({"hard": {"pods": "2"}, "used": {"pods": "0"}}));

    let web = deployment(&mut world, 3, "v1", &json!({"maxSurge": 0, "maxUnavailable": 1}));
    world.settle();
    assert_eq!(active(&world), 2);
    assert_eq!(status(&world, &quota)["used"], json!({"pods": "2"}));
    let (set, stored) = world.all("apps", "replicasets").pop().expect("the deployment's");
    assert_eq!(condition(&world, &set, "ReplicaFailure"), ("True".into(), "FailedCreate".into()));
    assert_eq!(condition(&world, &web, "ReplicaFailure"), ("True".into(), "FailedCreate".into()));

    let plan = world.plan(Controller::ReplicaSet, &set);
    assert!(plan.writes.is_empty());
    let event = plan.events.first().expect("an event");
    assert_eq!(event.kind, EventType::Warning);
    assert_eq!(event.reason, "FailedCreate");
    let name = stored["metadata"]["name"].as_str().expect("a name");
    assert!(event.message.starts_with(&format!("Error creating: pods \"{name}-")), "{}", event.message);
    let why = "is forbidden: exceeded quota: small, requested: pods=1, used: pods=2, limited: pods=2";
    assert!(event.message.ends_with(why), "{}", event.message);

    world.change(&quota, |quota| quota["spec"]["hard"]["pods"] = json!("5"));
    world.settle();
    assert_eq!(active(&world), 3);
    assert_eq!(status(&world, &quota), json!({"hard": {"pods": "5"}, "used": {"pods": "3"}}));
    assert!(quilt_values::condition::get(&world.get(&web).expect("present"), "ReplicaFailure").is_none());
}

/// However ReplicaSets are scaled and whichever Pods are deleted or fail, there are never more Pods than the quota
/// permits. In the end there are exactly as many as it permits.
#[test]
fn a_quota_is_never_exceeded() {
    const MOST: usize = 7;
    for seed in 0..20_u64 {
        let mut world = World::new();
        let mut rng = Rng::new(seed);
        let quota = quota(&mut world, "q", &json!({"pods": MOST.to_string(), "count/pods": "100"}));
        let sets = ["a", "b", "c"].map(|name| set(&mut world, name, 0, &plain()));
        let shared = workload(&mut world, 1);

        let check = |world: &World| {
            let used = status(world, &quota)["used"]["pods"].as_str().and_then(|used| used.parse::<usize>().ok());
            let used = used.unwrap_or_else(|| panic!("seed {seed}: the quota counts no Pods"));
            assert!(active(world) <= used, "seed {seed}: {used}");
            assert!(used <= MOST, "seed {seed}: {used}");
        };

        for _ in 0..30 {
            let pods = world.all("", "pods");
            match rng.index(4) {
                0 => scale(&mut world, &sets[rng.index(3)], rng.index(6)),
                1 => scale(&mut world, &shared, 1 + rng.index(4)),
                2 if !pods.is_empty() => world.delete(&pods[rng.index(pods.len())].0),
                3 if !pods.is_empty() => {
                    world.change(&pods[rng.index(pods.len())].0, |pod| pod["status"]["phase"] = json!("Failed"));
                }
                _ => {}
            }

            // Run only a random number of steps, because controllers may be interrupted at any time.
            for _ in 0..rng.index(12) {
                if world.step().is_none() {
                    break;
                }
                check(&world);
            }
        }

        world.settle_with(check);
        scale(&mut world, &sets[0], 9);
        world.settle_with(check);
        assert_eq!(active(&world), MOST, "seed {seed}");
    }
}

/// A Workload that uses all of its quota can still be drained from a node, because a replacement Pod does not count
/// against the quota while it waits to take the place of the old Pod.
#[test]
fn a_full_quota_keeps_no_workload_on_a_node() {
    let mut world = World::new();
    let node = world.node("n1");
    let quota = quota(&mut world, "q", &json!({"pods": "2"}));
    workload(&mut world, 2);
    world.settle();
    world.run_pods("n1");
    world.settle();

    world.change(&node, |node| {
        node["spec"]["unschedulable"] = json!(true);
        node["spec"]["taints"] = json!([{"key": "quilt.sh/draining", "effect": "NoSchedule"}]);
    });
    world.settle();

    let pods = world.all("", "pods");
    let is_replacement = |pod: &Value| pod["metadata"]["annotations"]["quilt.sh/replaces"].is_string();
    assert_eq!(pods.iter().filter(|(_, pod)| is_replacement(pod)).count(), 2);
    assert_eq!(status(&world, &quota)["used"]["pods"], "2");
}

/// A Pod that a controller creates gets the defaults of limit ranges and the priority of its class, like a Pod that a
/// client creates.
#[test]
fn pods_of_controllers_are_admitted() {
    let mut world = World::new();
    let class = World::key("scheduling.k8s.io", "priorityclasses", "", "high");
    world.put(&class, json!({"value": 1000, "preemptionPolicy": "Never"}));
    let range = World::key("", "limitranges", "default", "sizes");
    let limit =
        json!({"type": "Container", "default": {"cpu": "1"}, "defaultRequest": {"cpu": "500m"}, "max": {"cpu": "2"}});
    world.put(&range, json!({"spec": {"limits": [limit]}}));

    let mut spec = plain();
    spec["priorityClassName"] = json!("high");
    set(&mut world, "good", 1, &spec);
    world.settle();
    let (_, pod) = world.all("", "pods").pop().expect("a Pod");
    assert_eq!(pod["spec"]["priority"], json!(1000));
    assert_eq!(pod["spec"]["preemptionPolicy"], json!("Never"));
    let resources = json!({"limits": {"cpu": "1"}, "requests": {"cpu": "500m"}});
    assert_eq!(pod["spec"]["containers"][0]["resources"], resources);
    assert_eq!(pod["status"]["qosClass"], "Burstable");

    let mut large = plain();
    large["containers"][0]["resources"] = json!({"limits": {"cpu": "3"}});
    let mut refused = vec![(large, "maximum cpu usage per Container is 2, but limit is 3")];
    for (field, value, why) in [
        ("priorityClassName", "none", "no PriorityClass with name none was found"),
        (
            "serviceAccountName",
            "none",
            "error looking up service account default/none: serviceaccount \"none\" not found",
        ),
    ] {
        let mut spec = plain();
        spec[field] = json!(value);
        refused.push((spec, why));
    }

    for (index, (spec, why)) in refused.into_iter().enumerate() {
        let set = set(&mut world, &format!("bad{index}"), 1, &spec);
        let plan = world.plan(Controller::ReplicaSet, &set);
        assert!(!plan.creates_objects());
        assert!(plan.events[0].message.ends_with(&format!(" is forbidden: {why}")), "{}", plan.events[0].message);
    }
    world.settle();
    assert_eq!(active(&world), 1);

    world.put(&World::key("", "serviceaccounts", "default", "none"), json!({}));
    world.put(&World::key("scheduling.k8s.io", "priorityclasses", "", "none"), json!({"value": 1}));
    world.settle();
    assert_eq!(active(&world), 3, "what was missing is there");
}

/// Quotas also count the objects other than Pods that controllers create.
#[test]
fn other_objects_are_charged() {
    let mut world = World::new();
    let quota = quota(&mut world, "sets", &json!({"count/replicasets.apps": "0"}));
    deployment(&mut world, 1, "v1", &json!({"maxSurge": 0, "maxUnavailable": 1}));
    world.settle();
    assert!(world.all("apps", "replicasets").is_empty());

    world.change(&quota, |quota| quota["spec"]["hard"] = json!({"count/replicasets.apps": "1"}));
    world.settle();
    assert_eq!(active(&world), 1);
    assert_eq!(status(&world, &quota)["used"], json!({"count/replicasets.apps": "1"}));
}

/// Neither a ReplicaSet nor a Workload gets Pods that the namespace's Pod Security level refuses. Both continue as soon
/// as the level permits their Pods.
#[test]
fn pods_wait_for_pod_security() {
    const LABEL: &str = "pod-security.kubernetes.io/enforce";
    let mut world = World::new();
    let namespace = World::key("", "namespaces", "", "default");
    world.put(&namespace, json!({"metadata": {"labels": {LABEL: "restricted"}}}));
    let set = set(&mut world, "a", 2, &json!({"hostPID": true, "containers": plain()["containers"]}));
    let workload = workload(&mut world, 1);

    world.settle();
    assert_eq!(active(&world), 0);
    assert_eq!(condition(&world, &set, "ReplicaFailure"), ("True".into(), "FailedCreate".into()));

    for (controller, key) in [(Controller::ReplicaSet, &set), (Controller::Workload, &workload)] {
        let event = world.plan(controller, key).events.remove(0);
        assert_eq!(event.reason, "FailedCreate");
        assert!(event.message.contains("violates PodSecurity \"restricted:latest\""), "{}", event.message);
    }

    for (floor, label, pods) in
        [(Level::Baseline, "privileged", 1), (Level::Privileged, "baseline", 1), (Level::Privileged, "privileged", 3)]
    {
        world.settings.pod_security_floor = floor;
        world.change(&namespace, |namespace| namespace["metadata"]["labels"][LABEL] = json!(label));
        world.settle();
        assert_eq!(active(&world), pods, "{floor:?} {label}");
    }
}
