//! Tests of Workloads (Quilt's own kind for replicated Pods), their slots, and the nodes that their Pods are on.
//!
//! A *slot* is one replica of a Workload. It has an index and an id, called its *placement id*, and keeps both while
//! its Pod is replaced. A slot moves through a *replacement*: a new, unbound Pod that names the old Pod in an
//! annotation.

use quilt_proto::Key;
use serde_json::{Value, json};

use super::{active, condition_of_node, deployment, slots, status, workload};
use crate::view::Urgency;
use crate::view::work::Controller;
use crate::world::World;

/// A Workload has one slot per replica. Scaling down deletes the highest indexes, and scaling up again creates new ids.
#[test]
fn a_workload_has_one_slot_per_replica() {
    let mut world = World::new();
    world.node("n1");
    let key = workload(&mut world, 5);
    world.settle();
    let before = slots(&world, &key);
    assert_eq!(before.iter().map(|slot| slot.0).collect::<Vec<_>>(), [0, 1, 2, 3, 4]);

    let (_, pod) = &world.all("", "pods")[0];
    let main = &pod["spec"]["containers"][0];
    assert_eq!(main["name"].as_str(), Some("main"));
    assert_eq!(main["image"].as_str(), Some("quilt.sh/none"));
    assert_eq!(main["env"], json!([{"name": "MODE", "value": "live"}]));
    assert_eq!(main["resources"]["limits"], json!({"cpu": "500m", "memory": "64Mi"}));
    assert_eq!(pod["metadata"]["annotations"]["quilt.sh/replica-index"].as_str().map(str::len), Some(1));

    world.run_pods("n1");
    world.settle();
    assert_eq!(status(&world, &key)["running"], 5);

    world.change(&key, |workload| workload["spec"]["replicas"] = json!(2));
    world.settle();
    assert_eq!(slots(&world, &key), before[..2]);
    assert_eq!(active(&world), 2);

    world.change(&key, |workload| workload["spec"]["replicas"] = json!(5));
    world.settle();
    let after = slots(&world, &key);
    assert_eq!(after[..2], before[..2]);
    assert!(after[2..].iter().all(|slot| before.iter().all(|old| old.1 != slot.1)), "new slots, new ids");
}

/// If two slots name one Pod, the slot whose placement id the Pod carries keeps the Pod, and the other slot gets a new
/// Pod.
#[test]
fn two_slots_do_not_share_a_pod() {
    let mut world = World::new();
    let key = workload(&mut world, 2);
    world.settle();
    let before = slots(&world, &key);

    world.delete(&World::key("", "pods", "default", &before[0].2));
    world.change(&key, |workload| workload["status"]["slots"][0]["podName"] = json!(before[1].2));
    world.settle();

    let after = slots(&world, &key);
    assert_eq!(after[0].1, before[0].1);
    assert_eq!(after[1], before[1]);
    assert_ne!(after[0].2, after[1].2);
    assert_eq!(active(&world), 2);
}

/// A deleted Pod is replaced in the same slot. After a change of the spec, a replacement is created that names the old
/// Pod, and the slot keeps the old Pod until the scheduler has bound the replacement.
#[test]
fn a_slot_keeps_its_id_when_its_pod_is_replaced() {
    let mut world = World::new();
    world.node("n1");
    let key = workload(&mut world, 1);
    world.settle();
    world.run_pods("n1");
    world.settle();
    let (index, placement, pod) = slots(&world, &key)[0].clone();

    world.delete(&World::key("", "pods", "default", &pod));
    world.settle();
    let again = slots(&world, &key)[0].clone();
    assert_eq!(again.0, index);
    assert_eq!(again.1, placement);
    assert_ne!(again.2, pod);

    world.run_pods("n1");
    world.settle();
    let uid = world.get(&World::key("", "pods", "default", &again.2)).expect("runs")["metadata"]["uid"].clone();

    world.change(&key, |workload| {
        workload["spec"]["command"] = json!(["/bin/other"]);
        workload["metadata"]["generation"] = json!(2);
    });
    world.settle();

    assert_eq!(slots(&world, &key)[0], again, "the slot has the old Pod until the new one is bound");
    let replacement = world.all("", "pods").into_iter().find(|(_, pod)| pod["spec"]["nodeName"].is_null());
    let (_, replacement) = replacement.expect("a replacement waits");
    assert_eq!(replacement["metadata"]["annotations"]["quilt.sh/replaces"], uid);
    assert_eq!(replacement["metadata"]["annotations"]["quilt.sh/placement-id"], json!(placement));
    assert_eq!(status(&world, &key)["observed_generation"], 2);
}

/// A node is not ready after 40 s without heartbeats. Its slots move after a grace period of another 30 s, or not at
/// all if the node returns within that period.
#[test]
fn slots_leave_an_unreachable_node_after_the_grace_period() {
    let mut world = World::new();
    let node = world.node("n1");
    world.node("n2");
    let key = workload(&mut world, 1);
    world.settle();
    world.run_pods("n1");
    world.settle();

    world.pass(39, &["n2"]);
    assert_eq!(condition_of_node(&world, &node), "True");
    world.pass(1, &["n2"]);
    assert_eq!(condition_of_node(&world, &node), "Unknown");
    assert_eq!(world.all("", "pods").len(), 1, "nothing moves yet");
    let taints = world.get(&node).expect("present")["spec"]["taints"].to_string();
    assert!(taints.contains("node.kubernetes.io/unreachable"), "{taints}");

    // The node returns within the grace period: nothing moves.
    world.pass(20, &["n1", "n2"]);
    world.change(&node, |node| node["status"]["conditions"][0]["status"] = json!("True"));
    world.pass(9, &["n1", "n2"]);
    assert_eq!(world.get(&node).expect("present")["spec"]["taints"], Value::Null);
    world.pass(30, &["n1", "n2"]);
    assert_eq!(world.all("", "pods").len(), 1);

    // The node becomes unreachable again, this time for longer than the grace period.
    world.pass(40, &["n2"]);
    assert_eq!(world.all("", "pods").len(), 1);
    world.pass(30, &["n2"]);
    let replacement = world.all("", "pods").into_iter().find(|(_, pod)| pod["spec"]["nodeName"].is_null());
    let (_, replacement) = replacement.expect("a replacement waits");
    assert_eq!(replacement["metadata"]["annotations"]["quilt.sh/message"], "node n1 is not ready");

    // The node returns before the replacement is bound: the replacement is deleted, the old Pod stays.
    world.change(&node, |node| node["status"]["conditions"][0]["status"] = json!("True"));
    world.pass(1, &["n1", "n2"]);
    assert_eq!(world.all("", "pods").len(), 1);
    assert_eq!(slots(&world, &key).len(), 1);
}

/// When a node is drained, its slots get replacements at once, and other Pods are evicted within disruption budgets.
/// Likewise, if a client requests an immediate run of the controllers (`Urgency::Now`), the slots of an unreachable
/// node get replacements without waiting for the grace period.
#[test]
fn draining_and_requested_runs_do_not_wait() {
    let mut world = World::new();
    let node = world.node("n1");
    workload(&mut world, 1);
    deployment(&mut world, 2, "web:1", &json!({}));
    world.settle();
    world.run_pods("n1");
    world.settle();

    world.put(
        &World::key("policy", "poddisruptionbudgets", "default", "web"),
        json!({"spec": {"minAvailable": 1, "selector": {"matchLabels": {"app": "web"}}}}),
    );
    world.change(&node, |node| {
        node["spec"]["unschedulable"] = json!(true);
        node["spec"]["taints"] = json!([{"key": "quilt.sh/draining", "effect": "NoSchedule"}]);
    });
    world.settle();

    let terminating = |world: &World| {
        world.all("", "pods").iter().filter(|(_, pod)| pod["metadata"]["deletionTimestamp"].is_string()).count()
    };
    assert_eq!(terminating(&world), 1, "one of the two that a budget covers");
    let replacements = world
        .all("", "pods")
        .iter()
        .filter(|(_, pod)| pod["metadata"]["annotations"]["quilt.sh/replaces"].is_string())
        .count();
    assert_eq!(replacements, 1, "and a replacement for the slot");

    // Uncordoning ends the drain.
    world.change(&node, |node| node["spec"]["unschedulable"] = json!(false));
    world.settle();
    assert_eq!(world.get(&node).expect("present")["spec"]["taints"], Value::Null);

    let mut world = World::new();
    world.node("n1");
    workload(&mut world, 1);
    world.settle();
    world.run_pods("n1");
    world.settle();
    world.node("n2");
    world.pass(41, &["n2"]);
    assert_eq!(world.all("", "pods").len(), 1);

    world.urgency = Urgency::Now;
    let key = World::key("quilt.sh", "workloads", "default", "job");
    let plan = world.plan(Controller::Workload, &key).to_string();
    assert!(plan.starts_with("+ pods default/job-"), "{plan}");
}

/// The Pods of a removed node are deleted. A slot gets a new Pod that says why; other Pods are replaced by their owner.
#[test]
fn pods_of_a_removed_node_are_replaced() {
    let mut world = World::new();
    let node = world.node("n1");
    let key = workload(&mut world, 1);
    deployment(&mut world, 1, "web:1", &json!({}));
    world.settle();
    world.run_pods("n1");
    world.settle();
    let placement = slots(&world, &key)[0].1.clone();

    world.delete(&node);
    world.settle();

    let pods = world.all("", "pods");
    assert!(pods.iter().all(|(_, pod)| pod["spec"]["nodeName"].is_null()), "none is left on it");
    assert_eq!(pods.len(), 2, "and each is replaced");
    assert_eq!(slots(&world, &key)[0].1, placement);
    let moved =
        pods.iter().find(|(_, pod)| pod["metadata"]["annotations"]["quilt.sh/placement-id"] == json!(placement));
    assert_eq!(moved.expect("the slot's").1["metadata"]["annotations"]["quilt.sh/message"], "node n1 was removed");
}

/// Binds the replacement of a Pod as the scheduler does: the old Pod is deleted, and the slot gets the replacement.
/// Returns the node of the old Pod, or `None` if no replacement waits.
fn bind_replacement(world: &mut World, workload: &Key, node: &str) -> Option<String> {
    let waiting = world.all("", "pods").into_iter().find(|(_, pod)| pod["spec"]["nodeName"].is_null());
    let (key, pod) = waiting?;
    let replaced = pod["metadata"]["annotations"]["quilt.sh/replaces"].clone();
    let old = world.all("", "pods").into_iter().find(|(_, pod)| pod["metadata"]["uid"] == replaced)?;

    world.change(&key, |pod| {
        pod["spec"]["nodeName"] = json!(node);
        pod["metadata"]["annotations"].as_object_mut().expect("annotations").remove("quilt.sh/replaces");
    });

    let placement = pod["metadata"]["annotations"]["quilt.sh/placement-id"].clone();
    world.change(workload, |workload| {
        let slots = workload["status"]["slots"].as_array_mut().expect("slots");
        let slot = slots.iter_mut().find(|slot| slot["placementId"] == placement).expect("its slot");
        slot["podName"] = pod["metadata"]["name"].clone();
    });

    let was_on = old.1["spec"]["nodeName"].as_str().expect("bound").to_owned();
    world.delete(&old.0);
    world.settle();
    Some(was_on)
}

/// A rebalance is requested by the annotation `quilt.sh/spread`, which counts the Pods that are still to be moved. The
/// moves are made in sequence: a move begins when the Pod of the previous move runs. Each move takes a Pod from the
/// node with the most Pods, and no slot gets another placement id.
#[test]
fn requested_moves_are_made_one_after_the_other() {
    let mut world = World::new();
    world.node("n1");
    let key = workload(&mut world, 4);
    world.settle();
    world.run_pods("n1");
    world.settle();
    let before = slots(&world, &key);

    world.node("n2");
    world.settle();
    assert_eq!(world.all("", "pods").len(), 4, "nothing moves without a request");

    world.change(&key, |workload| workload["metadata"]["annotations"]["quilt.sh/spread"] = json!("2"));
    world.settle();
    for left in [json!("1"), Value::Null] {
        let annotations = world.get(&key).expect("present")["metadata"]["annotations"].clone();
        assert_eq!(annotations["quilt.sh/spread"], left);
        assert_eq!(world.all("", "pods").len(), 5);
        assert_eq!(bind_replacement(&mut world, &key, "n2").as_deref(), Some("n1"));
        assert_eq!(world.all("", "pods").len(), 4, "the next one waits until this one runs");
        world.run_pods("n2");
        world.settle();
    }

    assert_eq!(world.all("", "pods").len(), 4);
    let ids = |slots: &[(i64, String, String)]| slots.iter().map(|slot| (slot.0, slot.1.clone())).collect::<Vec<_>>();
    let after = slots(&world, &key);
    assert_eq!(ids(&after), ids(&before));
    assert_eq!(after[..2], before[..2], "the highest indexes have moved");
}

/// A client can request a number of moves to spread a Workload's Pods evenly. If the scheduler finds no node that would
/// improve the spread, the Pod stays and the remaining moves are dropped. A drain takes precedence over such a move.
#[test]
fn a_move_that_makes_no_difference_is_dropped() {
    let mut world = World::new();
    let node = world.node("n1");
    let key = workload(&mut world, 3);
    world.settle();
    world.run_pods("n1");
    world.settle();
    let before = slots(&world, &key);

    let request = |world: &mut World| {
        world.change(&key, |workload| workload["metadata"]["annotations"]["quilt.sh/spread"] = json!("9"));
        world.settle();
        let waiting = world.all("", "pods").into_iter().find(|(_, pod)| pod["spec"]["nodeName"].is_null());
        waiting.expect("a replacement").0
    };

    let waiting = request(&mut world);
    world.change(&waiting, |pod| {
        pod["status"]["conditions"] = json!([{"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}]);
    });
    world.settle();

    assert_eq!(slots(&world, &key), before);
    assert_eq!(world.all("", "pods").len(), 3);
    assert!(world.get(&key).expect("present")["metadata"]["annotations"]["quilt.sh/spread"].is_null());

    let waiting = request(&mut world);
    world.change(&node, |node| {
        node["spec"]["unschedulable"] = json!(true);
        node["spec"]["taints"] = json!([{"key": "quilt.sh/draining", "effect": "NoSchedule"}]);
    });
    world.settle();

    assert!(world.get(&waiting).is_none(), "the scheduler might refuse it every node");
    let replacements = world.all("", "pods").into_iter().filter(|(_, pod)| pod["spec"]["nodeName"].is_null());
    let annotations: Vec<Value> = replacements.map(|(_, pod)| pod["metadata"]["annotations"].clone()).collect();
    assert_eq!(annotations.len(), 3);
    assert!(annotations.iter().all(|annotations| annotations["quilt.sh/spread"].is_null()));
}
