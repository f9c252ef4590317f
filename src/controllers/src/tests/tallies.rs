//! Tests of tallies: the summaries of Pods that controllers remember between reconciles. A tally may change what a
//! reconcile costs, but never what it writes.
//!
//! A *plan* is the one transaction that a reconcile returns.

use quilt_proto::{Key, KeyPrefix, Record};
use quilt_test_support::Rng;
use quilt_values::field;
use serde_json::{Value, json};

use super::{deployment, status};
use crate::view::entropy::Entropy;
use crate::view::work::Controller;
use crate::view::{LoadError, ReconcileContext, Source, Urgency, View};
use crate::world::reviewer::make_reviews;
use crate::world::{Records, World};

const NODES: [&str; 3] = ["n0", "n1", "n2"];
const SLICES: (&str, &str) = ("discovery.k8s.io", "endpointslices");

fn key(group: &str, resource: &str) -> Key {
    World::key(group, resource, "default", "web")
}

fn pod_key(number: u64) -> Key {
    World::key("", "pods", "default", &format!("web-{number:04}"))
}

/// Stores a ready Pod of the ReplicaSet `set`. Its named port is `port`, which also decides its memory request.
fn put_pod(world: &mut World, number: u64, set: &Value, node: &str, port: u64) {
    let owner = crate::plan::pods::controller_reference("apps/v1", "ReplicaSet", set);
    let memory = if port == 80 { "1Mi" } else { "1M" };
    let container = json!({"name": "main", "ports": [{"name": "http", "containerPort": port}],
        "resources": {"requests": {"memory": memory}}});
    let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": world.now.rfc3339()});

    let pod = json!({
        "metadata": {"labels": set["spec"]["template"]["metadata"]["labels"], "ownerReferences": [owner]},
        "spec": {"nodeName": node, "hostname": "h", "subdomain": "web", "containers": [container]},
        "status": {"phase": "Running", "podIP": format!("10.1.{}.{}", number / 200, number % 200), "conditions": [ready]},
    });
    world.put(&pod_key(number), pod);
}

/// Returns a cluster with a Deployment of `pods` ready Pods, a Service with a named port, a disruption budget and a
/// quota, and the key of the Deployment's ReplicaSet.
fn application(pods: u64) -> (World, Key) {
    let mut world = World::new();
    for node in NODES {
        world.node(node);
    }

    let rolling = json!({"maxSurge": 1, "maxUnavailable": 1});
    let owner = deployment(&mut world, i64::try_from(pods).expect("small"), "v1", &rolling);
    let plan = world.plan(Controller::Deployment, &owner);
    world.apply(&plan);

    let (set_key, set) = world.all("apps", "replicasets").remove(0);
    for (number, node) in (0..pods).zip(NODES.iter().cycle()) {
        put_pod(&mut world, number, &set, node, 80);
    }

    let service = json!({"clusterIP": "10.96.0.5", "selector": {"app": "web"}, "trafficDistribution": "PreferSameNode",
        "ports": [{"port": 80, "targetPort": "http"}]});
    world.put(&key("", "services"), json!({"spec": service}));
    let budget = json!({"selector": {"matchLabels": {"app": "web"}}, "maxUnavailable": "10%"});
    world.put(&key("policy", "poddisruptionbudgets"), json!({"spec": budget}));
    world.put(&key("", "resourcequotas"), json!({"spec": {"hard": {"pods": "9999"}}}));

    world.settle();
    (world, set_key)
}

/// Changes a random object of a resource, if there is any.
fn change_any(world: &mut World, rng: &mut Rng, group_resource: (&str, &str), change: impl FnOnce(&mut Value)) {
    let (group, resource) = group_resource;
    if let Some((key, _)) = rng.pick(&world.all(group, resource)) {
        world.change(key, change);
    }
}

/// Makes one random change to a Pod, a node or another object of the application.
fn disturb(world: &mut World, rng: &mut Rng, set: &Key, pods: u64) {
    let pod = pod_key(rng.below(pods));
    let node = *rng.one(&NODES);
    let coin = rng.percent(50);
    let node_key = World::key("", "nodes", "", node);
    let later = world.now.plus_secs(2).rfc3339();
    let change = |world: &mut World, key: &Key, path: &[&str], value: Value| {
        if world.get(key).is_some() {
            world.change(key, |object| field::set_or_remove(object, path, Some(value).filter(|it| !it.is_null())));
        }
    };
    let ready = json!([{"type": "Ready", "status": if coin { "True" } else { "False" }, "lastTransitionTime": later}]);

    match rng.below(20) {
        0..=3 => {
            let set = world.get(set).expect("present");
            put_pod(world, rng.below(pods + 20), &set, node, if coin { 80 } else { 81 });
        }
        4 | 5 => world.delete(&pod),
        6 => change(world, &pod, &["status", "conditions"], ready),
        7 => change(world, &pod, &["status", "phase"], json!("Failed")),
        8 => {
            change(world, &pod, &["metadata", "deletionGracePeriodSeconds"], json!(0));
            change(world, &pod, &["metadata", "deletionTimestamp"], json!(later));
        }
        9 => change(world, &pod, &["metadata", "labels", "app"], json!("other")),
        10 => change(world, &pod, &["metadata", "ownerReferences"], Value::Null),
        11 => change(world, &node_key, &["status", "conditions"], ready),
        12 => change(world, &node_key, &["metadata", "labels", "topology.kubernetes.io/zone"], json!(coin.to_string())),
        13 if coin => world.delete(&node_key),
        13 => drop(world.node(node)),
        14 => change_any(world, rng, SLICES, |slice| field::retain(slice, &["endpoints"], |it| it["nodeName"] != node)),
        15 => {
            if let Some((slice, _)) = rng.pick(&world.all(SLICES.0, SLICES.1)) {
                world.delete(slice);
            }
        }
        16 if coin => world.delete(&key("", "endpoints")),
        16 => change(world, &key("", "endpoints"), &["subsets"], Value::Null),
        17 if coin => change(world, &key("", "services"), &["spec", "clusterIP"], json!("None")),
        17 => change(world, &key("", "services"), &["spec", "publishNotReadyAddresses"], json!(rng.percent(50))),
        18 => change(world, &key("apps", "deployments"), &["spec", "minReadySeconds"], json!(rng.below(4))),
        _ => {
            let name = pod.parts().name;
            let evicted = json!({name: world.now.rfc3339()});
            change(world, &key("policy", "poddisruptionbudgets"), &["status", "disruptedPods"], evicted);
        }
    }
}

/// After any history, with plans that are never committed and with changes by other writers, each controller plans the
/// same as the controller of a new leader, which has no tallies.
///
/// Once the cluster has settled, the new leader plans no writes for the Service, the ReplicaSet, the Deployment or the
/// disruption budget.
#[test]
fn tallies_change_no_plan() {
    for (seed, pods, rounds) in [(1, 6, 60), (2, 6, 60), (3, 12, 60), (4, 215, 25)] {
        let mut rng = Rng::new(seed);
        let (mut world, set) = application(pods);
        let memory = json!({"hard": {"pods": "9999", "requests.memory": "9Ti"}});
        world.put(&World::key("", "resourcequotas", "default", "memory"), json!({"spec": memory}));
        let works = [
            (Controller::Endpoints, key("", "services")),
            (Controller::ReplicaSet, set.clone()),
            (Controller::Deployment, key("apps", "deployments")),
            (Controller::Budget, key("policy", "poddisruptionbudgets")),
            (Controller::Quota, World::key("", "resourcequotas", "default", "memory")),
        ];

        for round in 0..rounds {
            for _ in 0..rng.between(1, 3) {
                disturb(&mut world, &mut rng, &set, pods);
            }

            // Set `Urgency::Now`, so that the controller writes changes to large Endpoints at once instead of batching
            // them.
            world.urgency = Urgency::Now;
            world.pass_time(1, &[]);
            let mut fresh = world.listed();
            fresh.urgency = Urgency::Now;

            let mut plans = Vec::new();
            for (controller, key) in &works {
                let plan = world.plan(*controller, key);
                let expected = fresh.plan(*controller, key);
                let context = format!("seed {seed}, round {round}, {controller:?}:\n{plan}instead of\n{expected}");
                assert!(plan.txn() == expected.txn(), "{context}");
                assert!(plan.requeue_at == expected.requeue_at, "{context}");
                plans.push(plan);
            }

            for plan in &plans {
                if rng.percent(80) {
                    world.commit(plan);
                }
            }

            // Reconcile the Service once more, so that the next round tests the skipping of EndpointSlices: the
            // controller skips an EndpointSlice only after a reconcile has found it to be up to date.
            world.plan(works[0].0, &works[0].1);
        }

        world.settle();
        let fresh = world.listed();
        for (controller, key) in &works[..4] {
            let plan = fresh.plan(*controller, key);
            assert!(plan.writes.is_empty(), "seed {seed}, {controller:?}:\n{plan}");
        }
    }
}

/// A source of records that logs the resource of each record that is read.
struct CountingSource<'a> {
    records: &'a Records,
    reads: parking_lot::Mutex<Vec<String>>,
}

impl Source for CountingSource<'_> {
    fn record(&self, key: &Key) -> Result<Option<Record>, LoadError> {
        self.reads.lock().push(format!("read {}", key.parts().resource));
        self.records.record(key)
    }

    fn page(&self, prefix: &KeyPrefix, after: Option<&Key>, limit: u32) -> Result<Vec<(Key, Record)>, LoadError> {
        let page = self.records.page(prefix, after, limit)?;
        self.reads.lock().extend(page.iter().map(|(key, _)| format!("read {}", key.parts().resource)));
        Ok(page)
    }
}

/// Reconciles until nothing changes. Returns the resource of each record that is read or written.
fn settle_counting(world: &mut World) -> Vec<String> {
    let mut done = Vec::new();
    while let Some((controller, key)) = world.work.pop_first() {
        let source = CountingSource { records: &world.records, reads: parking_lot::Mutex::default() };
        let work = (controller, key.clone());
        let reviews = make_reviews(&work, None);
        let view = View { source: &source, ..world.make_view(&work, &reviews) };
        let mut context = ReconcileContext { now: world.now, cluster_ms: world.cluster_ms, entropy: Entropy::new(1) };
        let plan = controller.reconcile(&view, &key, &mut context).expect("readable");

        done.extend(source.reads.into_inner());
        done.extend(plan.writes.iter().map(|write| format!("write {}", write.key().parts().resource)));
        world.apply(&plan);
    }

    done
}

/// A Pod is deleted, and its successor is created, is bound and becomes ready. The reads and writes are the same among
/// 200 Pods as among 2,000.
#[test]
fn a_replaced_pod_costs_the_same_among_any_number() {
    let costs = [(200, "200"), (2_000, "2k")].map(|(pods, quantity)| {
        let (mut world, set) = application(pods);
        world.delete(&pod_key(7));
        let mut done = settle_counting(&mut world);

        let new = world.cluster.resource("", "pods", "").find(|pod| pod.pod().is_some_and(|it| it.node.is_empty()));
        let new = new.expect("a successor").key.clone();
        world.suspend(1);
        world
            .change(&new, |pod| pod["spec"]["containers"][0]["ports"] = json!([{"name": "http", "containerPort": 80}]));
        world.run_pod(&new, "n0");
        done.extend(settle_counting(&mut world));

        assert_eq!(status(&world, &set)["readyReplicas"], pods);
        assert_eq!(status(&world, &key("policy", "poddisruptionbudgets"))["currentHealthy"], pods);
        assert_eq!(status(&world, &key("", "resourcequotas"))["used"]["pods"], quantity);

        done.sort();
        done
    });

    assert_eq!(costs[0], costs[1]);
    let count = |what: &str| costs[0].iter().filter(|done| *done == what).count();
    assert_eq!(count("write endpointslices"), 2);
    assert_eq!(count("write endpoints"), 2);
    assert_eq!(count("write pods"), 1);
}
