//! Tests of DaemonSets: which nodes have a Pod, and how updates replace it.

use std::collections::BTreeMap;

use quilt_proto::Key;
use serde_json::{Value, json};

use super::{revision_numbers, set_image, status};
use crate::view::entropy::Entropy;
use crate::view::work::Controller;
use crate::world::World;

pub(super) fn daemon_set(world: &mut World, strategy: &Value, pod: &Value) -> Key {
    let key = World::key("apps", "daemonsets", "default", "log");
    let mut spec = json!({"containers": [{"name": "main", "image": "log:1"}]});
    for (field, value) in pod.as_object().expect("fields") {
        spec[field] = value.clone();
    }
    world.put(
        &key,
        json!({"metadata": {"generation": 1}, "spec": {
            "selector": {"matchLabels": {"app": "log"}}, "updateStrategy": strategy,
            "template": {"metadata": {"labels": {"app": "log"}}, "spec": spec},
        }}),
    );
    key
}

fn rolling(surge: i64, unavailable: i64) -> Value {
    json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}})
}

/// Returns the node of a Pod, or the only node that it can be bound to.
fn node_of(pod: &Value) -> String {
    let required = &pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
    let named = &required["nodeSelectorTerms"][0]["matchFields"][0]["values"][0];
    let node = if pod["spec"]["nodeName"].is_string() { &pod["spec"]["nodeName"] } else { named };
    node.as_str().expect("a node").to_owned()
}

/// Counts the Pods that are not being deleted, by node.
fn active(world: &World) -> BTreeMap<String, usize> {
    let mut nodes = BTreeMap::new();
    for (_, pod) in world.all("", "pods") {
        if pod["metadata"]["deletionTimestamp"].is_null() {
            *nodes.entry(node_of(&pod)).or_default() += 1;
        }
    }
    nodes
}

fn on_each(nodes: &[&str]) -> BTreeMap<String, usize> {
    nodes.iter().map(|node| ((*node).to_owned(), 1)).collect()
}

/// Binds, starts and ends Pods as the scheduler and the nodes would.
fn run(world: &mut World) {
    for (key, pod) in world.all("", "pods") {
        if pod["metadata"]["deletionTimestamp"].is_string() {
            world.delete(&key);
        } else if pod["status"]["phase"] == "Pending" {
            world.run_pod(&key, &node_of(&pod));
        }
    }
}

fn roll_out(world: &mut World) {
    for _ in 0..30 {
        world.settle();
        run(world);
    }
    world.settle();
}

fn images(world: &World) -> Vec<String> {
    let image = |pod: &Value| pod["spec"]["containers"][0]["image"].as_str().expect("text").to_owned();
    world.all("", "pods").iter().map(|(_, pod)| image(pod)).collect()
}

/// Each node that matches has one Pod, cordoned ones too. The DaemonSet follows changes of the nodes' labels and
/// taints, and the deletion of a node.
#[test]
fn each_matching_node_has_a_pod() {
    let mut world = World::new();
    let nodes = ["n1", "n2", "n3"].map(|name| world.node(name));
    for node in &nodes[..2] {
        world.change(node, |node| node["metadata"]["labels"]["disk"] = json!("ssd"));
    }

    let key = daemon_set(&mut world, &rolling(0, 1), &json!({"nodeSelector": {"disk": "ssd"}}));
    roll_out(&mut world);
    assert_eq!(active(&world), on_each(&["n1", "n2"]));
    let found = status(&world, &key);
    for field in
        ["desiredNumberScheduled", "currentNumberScheduled", "updatedNumberScheduled", "numberReady", "numberAvailable"]
    {
        assert_eq!(found[field], 2, "{field}");
    }
    assert_eq!(found["numberMisscheduled"], 0);
    assert_eq!(found["numberUnavailable"], Value::Null);
    assert!(world.plan(Controller::DaemonSet, &key).writes.is_empty(), "nothing more to do");

    world.change(&nodes[2], |node| {
        node["metadata"]["labels"]["disk"] = json!("ssd");
        node["spec"]["unschedulable"] = json!(true);
    });
    world.change(&nodes[0], |node| node["spec"]["taints"] = json!([{"key": "mine", "effect": "NoSchedule"}]));
    world.change(&nodes[1], |node| node["spec"]["taints"] = json!([{"key": "mine", "effect": "NoExecute"}]));
    roll_out(&mut world);
    assert_eq!(active(&world), on_each(&["n1", "n3"]), "a Pod stays with NoSchedule");
    assert_eq!(status(&world, &key)["numberMisscheduled"], 1);

    world.change(&nodes[0], |node| node["metadata"]["labels"]["disk"] = json!("hdd"));
    roll_out(&mut world);
    assert_eq!(active(&world), on_each(&["n3"]));

    world.delete(&nodes[2]);
    roll_out(&mut world);
    assert!(active(&world).is_empty());
}

/// An update never has more than `maxUnavailable` nodes without an available Pod, or more than `maxSurge` nodes with two.
#[test]
fn an_update_stays_within_its_bounds() {
    for (surge, unavailable) in [(0, 1), (0, 3), (1, 0), (2, 0)] {
        let mut world = World::new();
        for name in ["n1", "n2", "n3", "n4"] {
            world.node(name);
        }
        let key = daemon_set(&mut world, &rolling(surge, unavailable), &json!({}));
        roll_out(&mut world);

        set_image(&mut world, &key, "log:2");
        let at = format!("surge {surge}, unavailable {unavailable}");
        let check = |world: &World| {
            let two = active(world).values().filter(|pods| **pods > 1).count();
            assert!(two <= usize::try_from(surge).expect("small"), "{at}: {two} with two");
            let ready = world
                .cluster
                .resource("", "pods", "")
                .filter(|pod| pod.is_active_pod() && pod.pod().is_some_and(|facts| facts.ready_since.is_some()));
            let nodes: std::collections::BTreeSet<&str> =
                ready.filter_map(|pod| pod.pod()).map(|facts| facts.node.as_str()).collect();
            assert!(nodes.len() + usize::try_from(unavailable).expect("small") >= 4, "{at}: {nodes:?}");
        };

        for _ in 0..40 {
            world.settle_with(check);
            // One Pod starts or ends at a time.
            let next = world.all("", "pods").into_iter().find(|(_, pod)| {
                pod["metadata"]["deletionTimestamp"].is_string() || pod["status"]["phase"] == "Pending"
            });
            match next {
                Some((key, pod)) if pod["metadata"]["deletionTimestamp"].is_string() => world.delete(&key),
                Some((key, pod)) => world.run_pod(&key, &node_of(&pod)),
                None => break,
            }
        }

        assert_eq!(images(&world), ["log:2"; 4], "{at}");
        assert_eq!(status(&world, &key)["updatedNumberScheduled"], 4, "{at}");
    }
}

/// With `OnDelete` a Pod gets the new template once a client deletes the old one. Going back to an earlier template
/// uses its revision again.
#[test]
fn on_delete_waits_and_history_is_kept() {
    let mut world = World::new();
    world.node("n1");
    let key = daemon_set(&mut world, &json!({"type": "OnDelete"}), &json!({}));
    roll_out(&mut world);

    set_image(&mut world, &key, "log:2");
    roll_out(&mut world);
    assert_eq!(images(&world), ["log:1"]);

    let pod = world.all("", "pods").remove(0).0;
    world.delete(&pod);
    roll_out(&mut world);
    assert_eq!(images(&world), ["log:2"]);

    set_image(&mut world, &key, "log:1");
    roll_out(&mut world);
    assert_eq!(revision_numbers(&world), [2, 3]);
}

/// A Pod that ends is replaced. If its replacements keep ending, they are replaced only after a delay.
#[test]
fn an_ended_pod_is_replaced_after_a_pause() {
    let mut world = World::new();
    world.node("n1");
    daemon_set(&mut world, &rolling(0, 1), &json!({}));
    roll_out(&mut world);

    for delay in [0, 1, 2, 4, 8] {
        let pod = world.all("", "pods").remove(0).0;
        world.change(&pod, |pod| pod["status"] = json!({"phase": "Failed"}));
        world.settle();
        for _ in 0..delay {
            assert!(world.get(&pod).is_some(), "{delay}");
            world.pass(1, &["n1"]);
        }
        assert!(world.get(&pod).is_none(), "{delay}");
        assert_eq!(active(&world), on_each(&["n1"]));
    }
}

/// Mixes random changes of nodes and templates, changes of the leader, and transactions of the controller that are
/// committed late. At no time do more than `maxSurge` nodes have several Pods, not counting Pods that are being
/// deleted.
#[test]
fn random_histories_keep_one_pod_on_each_node() {
    for seed in 0..16_u128 {
        let mut random = Entropy::new(seed);
        let mut below = |limit: u64| u64::from_str_radix(&random.hex(), 16).expect("hex") % limit;
        let mut world = World::new();
        let names = ["n1", "n2", "n3"];
        let nodes = names.map(|name| world.node(name));
        let surge = i64::from(seed % 2 == 1);
        let key =
            daemon_set(&mut world, &rolling(surge, 1 - surge), &json!({"nodeSelector": {"quilt.sh/agent": "true"}}));

        let mut late = Vec::new();
        let check = |world: &World, at: &str| {
            let two = active(world).values().filter(|pods| **pods > 1).count();
            assert!(two <= usize::try_from(surge).expect("small"), "{at}: {:?}", active(world));
        };

        for step in 0..60 {
            let node = &nodes[usize::try_from(below(3)).expect("small")];
            match below(6) {
                0 => set_image(&mut world, &key, &format!("log:{}", below(3))),
                1 => {
                    let value = if below(2) == 0 { "true" } else { "no" };
                    world.change(node, |node| node["metadata"]["labels"]["quilt.sh/agent"] = json!(value));
                }
                2 => late.push(world.plan(Controller::DaemonSet, &key)),
                3 => world.restart(),
                _ => run(&mut world),
            }

            for _ in 0..below(8) {
                world.step();
                check(&world, &format!("seed {seed}, step {step}"));
            }
            if below(3) == 0
                && let Some(plan) = late.pop()
            {
                world.commit(&plan);
                check(&world, &format!("seed {seed}, step {step}, late"));
            }
        }

        for node in &nodes {
            world.change(node, |node| node["metadata"]["labels"]["quilt.sh/agent"] = json!("true"));
        }
        set_image(&mut world, &key, "log:last");
        roll_out(&mut world);
        assert_eq!(active(&world), on_each(&names), "seed {seed}");
        assert_eq!(images(&world), ["log:last"; 3], "seed {seed}");
    }
}

#[test]
fn a_surge_deletes_the_pod_of_a_node_that_is_no_longer_tolerated() {
    let mut world = World::new();
    let [_, tainted] = ["n1", "n2"].map(|name| world.node(name));
    world.change(&tainted, |node| node["spec"]["taints"] = json!([{"key": "mine", "effect": "NoSchedule"}]));
    let key = daemon_set(&mut world, &rolling(1, 0), &json!({"tolerations": [{"key": "mine", "operator": "Exists"}]}));
    roll_out(&mut world);
    assert_eq!(active(&world), on_each(&["n1", "n2"]));

    world.change(&key, |set| set["spec"]["template"]["spec"]["tolerations"] = json!([]));
    roll_out(&mut world);
    assert_eq!(active(&world), on_each(&["n1"]));
}

#[test]
fn pods_have_the_generation_of_their_template() {
    let mut world = World::new();
    world.node("n1");
    let key = daemon_set(&mut world, &rolling(0, 1), &json!({}));
    world.change(&key, |set| set["metadata"]["annotations"] = json!({"deprecated.daemonset.template.generation": "4"}));

    world.settle();
    assert_eq!(world.all("", "pods")[0].1["metadata"]["labels"]["pod-template-generation"], "4");
}

#[test]
fn a_pod_that_an_earlier_release_has_left_on_a_tainted_node_stays_until_the_next_update() {
    let mut world = World::new();
    let [_, tainted] = ["n1", "n2"].map(|name| world.node(name));
    let key = daemon_set(&mut world, &rolling(0, 1), &json!({}));
    roll_out(&mut world);
    world.change(&tainted, |node| node["spec"]["taints"] = json!([{"key": "mine", "effect": "NoSchedule"}]));
    world.settle();

    let (left, _) = world.all("", "pods").into_iter().find(|(_, pod)| node_of(pod) == "n2").expect("it may stay");
    world.change(&left, |pod| {
        pod["metadata"]["labels"]["controller-revision-hash"] = json!("earlier");
        quilt_values::field::remove(pod, &["metadata", "generation"]);
    });
    world.restart();
    world.node("n3");
    roll_out(&mut world);
    assert_eq!(active(&world), on_each(&["n1", "n2", "n3"]));

    set_image(&mut world, &key, "log:2");
    roll_out(&mut world);
    assert_eq!(active(&world), on_each(&["n1", "n3"]));
}

fn start_on_three_nodes(strategy: &Value) -> (World, Key) {
    let mut world = World::new();
    for node in ["a", "b", "c"] {
        world.node(node);
    }

    let key = daemon_set(&mut world, strategy, &json!({}));
    world.settle();
    run(&mut world);
    world.settle();
    (world, key)
}

/// Returns the Pods that have started and are not being deleted.
fn list_running(world: &World) -> Vec<Key> {
    let runs = |pod: &Value| pod["status"]["phase"] == "Running" && pod["metadata"]["deletionTimestamp"].is_null();
    world.all("", "pods").into_iter().filter(|(_, pod)| runs(pod)).map(|(key, _)| key).collect()
}

#[test]
fn an_outage_during_an_update_deletes_no_further_pod() {
    for strategy in [rolling(0, 1), rolling(1, 0)] {
        let (mut world, key) = start_on_three_nodes(&strategy);
        world.change(&key, |set| set["spec"]["minReadySeconds"] = json!(30));
        for (pod, _) in world.all("", "pods") {
            let ready = json!({"type": "ContainersReady", "status": "True", "lastTransitionTime": world.now});
            world.change(&pod, |pod| quilt_values::field::push(pod, &["status", "conditions"], ready));
        }
        world.pass(31, &["a", "b", "c"]);

        set_image(&mut world, &key, "log:2");
        world.settle();
        let before = list_running(&world);

        world.pass(100, &[]);
        assert_eq!(list_running(&world), before, "{strategy}");

        for node in ["a", "b", "c"] {
            world.node(node);
        }
        world.pass(1, &["a", "b", "c"]);
        assert_eq!(list_running(&world), before, "{strategy}");
        assert_eq!(super::active(&world), before.len() + 1, "{strategy}");
    }
}

#[test]
fn a_surge_deletes_the_old_pod_of_a_lost_node() {
    let (mut world, key) = start_on_three_nodes(&rolling(1, 0));
    world.pass(100, &["a", "b"]);
    assert!(active(&world).contains_key("c"));

    set_image(&mut world, &key, "log:2");
    world.settle();
    assert!(!active(&world).contains_key("c"));
}

#[test]
fn a_surge_keeps_the_old_pod_of_a_node_that_is_back_and_still_tainted() {
    let (mut world, key) = start_on_three_nodes(&rolling(1, 0));
    set_image(&mut world, &key, "log:2");
    world.settle();

    let taints = json!([{"key": "node.kubernetes.io/unreachable", "effect": "NoSchedule"}]);
    world.change(&World::key("", "nodes", "", "c"), |node| node["spec"]["taints"] = taints);
    let plan = world.plan(Controller::DaemonSet, &key);
    assert!(plan.writes.iter().all(|write| *write.key() == key));
}

#[test]
fn an_outage_keeps_the_new_pod_of_a_surge_in_percent() {
    let strategy = json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": "10%", "maxUnavailable": 0}});
    let (mut world, key) = start_on_three_nodes(&strategy);
    set_image(&mut world, &key, "log:2");
    world.settle();
    let before = active(&world);

    world.pass(100, &[]);
    assert_eq!(active(&world), before);
}
