//! Tests which Pods are evicted when many nodes are *silent* (send no heartbeats), or the control plane itself was
//! down. In an *outage* all nodes are silent. A node is *emptied* when its Pods are evicted. In a *requested run*, a
//! client has the controllers run at once, without waiting for grace periods. A node is run either by a kubelet or by
//! an *agent*, Quilt's own counterpart of the kubelet.

use serde_json::json;

use super::{condition_of_node, deployment, workload};
use crate::view::Urgency;
use crate::view::work::Controller;
use crate::world::World;

/// Returns a cluster with the nodes `n0`, `n1` and so on. Each is run by an agent, and has a Pod with the node's name.
/// `grace` is the cluster's grace period: the seconds for which Pods stay on a node after its heartbeat timeout.
fn cluster(nodes: usize, grace: u64) -> (World, Vec<String>) {
    let mut world = World::new();
    world.settings.placement_grace_secs = grace;
    world.settings.pod_toleration_secs = grace;

    let names: Vec<String> = (0..nodes).map(|number| format!("n{number}")).collect();
    for name in &names {
        world.node(name);
        let pod = json!({"spec": {"nodeName": name}, "status": {"phase": "Running"}});
        world.put(&World::key("", "pods", "default", name), pod);
    }
    pass(&mut world, 60, &names);
    (world, names)
}

/// Lets time pass second by second. The nodes `alive` send heartbeats, and report that they are ready.
fn pass(world: &mut World, seconds: u64, alive: &[String]) {
    let alive: Vec<&str> = alive.iter().map(String::as_str).collect();
    for name in &alive {
        let node = World::key("", "nodes", "", name);
        if condition_of_node(world, &node) != "True" {
            world.change(&node, |node| node["status"]["conditions"][0]["status"] = json!("True"));
        }
    }

    world.pass_time(0, &alive);
    for _ in 0..seconds {
        world.pass(1, &alive);
    }
}

/// Counts the nodes that have lost their Pod.
fn evicted(world: &World, names: &[String]) -> usize {
    let stays = |name: &&String| {
        world.cluster.get(&World::key("", "pods", "default", name)).is_some_and(|pod| pod.is_active_pod())
    };
    names.len() - names.iter().filter(stays).count()
}

fn elect(world: &mut World) {
    let settings = world.settings;
    *world = world.listed();
    world.settings = settings;
}

/// No Pod is evicted or replaced while all nodes are silent, even without a grace period and in a requested run. That
/// holds although the nodes reach their heartbeat timeouts, and later return, some seconds apart.
#[test]
fn an_outage_evicts_nothing() {
    for (nodes, seconds) in [(1, 600), (2, 600), (2, 30), (3, 35), (7, 600)] {
        let (mut world, names) = cluster(nodes, 0);
        workload(&mut world, 1);
        world.settle();
        world.run_pods(&names[0]);
        world.urgency = Urgency::Now;

        for first in 1..nodes {
            pass(&mut world, 1, &names[first..]);
        }
        pass(&mut world, seconds, &[]);
        assert_eq!(world.all("", "pods").len(), nodes + 1, "{nodes} nodes, {seconds} s");

        for first in (0..nodes).rev() {
            pass(&mut world, 12, &names[first..]);
            assert_eq!(world.all("", "pods").len(), nodes + 1, "{nodes} nodes, {seconds} s");
        }
        assert_eq!(evicted(&world, &names), 0);
    }
}

/// A node that stays silent when the others return from an outage loses its Pods after another heartbeat timeout and
/// the grace period.
#[test]
fn a_node_that_does_not_return_is_emptied() {
    let (mut world, names) = cluster(2, 30);
    pass(&mut world, 600, &[]);
    pass(&mut world, 69, &names[1..]);
    assert_eq!(evicted(&world, &names), 0);

    pass(&mut world, 3, &names[1..]);
    assert_eq!(evicted(&world, &names[..1]), 1);
    assert_eq!(evicted(&world, &names[1..]), 0);
}

/// An outage removes the `NoExecute` taint from a node that had failed before the outage. A single Event says why the
/// node's Pods stay.
#[test]
fn an_outage_ends_evictions_that_have_begun() {
    let (mut world, names) = cluster(2, 60);
    let node = World::key("", "nodes", "", "n0");
    let effects = |world: &World| world.get(&node).expect("present")["spec"]["taints"].to_string();
    pass(&mut world, 50, &names[1..]);
    assert!(effects(&world).contains("NoExecute"));

    world.pass_time(45, &[]);
    let plan = world.plan(Controller::Node, &node).to_string();
    assert!(plan.contains("! n0 EvictionHeldBack: no node is ready: no Pod is evicted. If this node"), "{plan}");
    assert_eq!(world.plan(Controller::Node, &node).to_string(), plan, "a reconcile can be repeated");

    world.pass_time(1, &[]);
    assert!(!world.plan(Controller::Node, &node).to_string().contains("EvictionHeldBack"));

    pass(&mut world, 600, &[]);
    assert!(effects(&world).contains("NoSchedule"));
    assert!(!effects(&world).contains("NoExecute"));
    assert_eq!(evicted(&world, &names), 0);
}

/// Nodes are emptied one every 10 s. Once 55 % of the nodes have failed, none is emptied in a small cluster, and one
/// every 100 s in a large cluster.
#[test]
fn many_lost_nodes_slow_evictions_down() {
    for (nodes, lost, after_5_s, after_105_s) in [(6, 3, 1, 3), (5, 3, 0, 0), (51, 29, 1, 2)] {
        let (mut world, names) = cluster(nodes, 0);
        pass(&mut world, 45, &names[lost..]);
        assert_eq!(evicted(&world, &names), after_5_s, "{lost} of {nodes}");

        pass(&mut world, 100, &names[lost..]);
        assert_eq!(evicted(&world, &names), after_105_s, "{lost} of {nodes}");
    }
}

/// A requested run empties all nodes that have reported themselves not ready, also right after an election.
#[test]
fn a_requested_run_trusts_reports() {
    let (mut world, names) = cluster(4, 30);
    elect(&mut world);
    world.urgency = Urgency::Now;
    for name in &names[1..] {
        world.change(&World::key("", "nodes", "", name), |node| {
            node["status"]["conditions"][0]["status"] = json!("False");
        });
    }

    world.settle();
    assert_eq!(evicted(&world, &names), 3);
}

/// A zone that is lost as a whole is emptied, however large a part of the cluster it is.
#[test]
fn a_lost_zone_is_emptied() {
    let (mut world, names) = cluster(5, 0);
    for name in &names[..4] {
        let zone =
            |node: &mut serde_json::Value| node["metadata"]["labels"]["topology.kubernetes.io/zone"] = json!("a");
        world.change(&World::key("", "nodes", "", name), zone);
    }

    pass(&mut world, 75, &names[4..]);
    assert_eq!(evicted(&world, &names), 4);
}

/// Time in which the leader is suspended, or there is none, makes no node unreachable and uses up no toleration.
#[test]
fn downtime_counts_against_no_node() {
    for is_replaced in [false, true] {
        let (mut world, names) = cluster(3, 100);
        pass(&mut world, 60, &names[1..]);

        world.suspend(600);
        if is_replaced {
            elect(&mut world);
        }
        world.settle();
        assert_eq!(condition_of_node(&world, &World::key("", "nodes", "", "n1")), "True");

        // A leader that has just started does not know how much of the toleration was used.
        pass(&mut world, if is_replaced { 99 } else { 79 }, &names[1..]);
        assert_eq!(evicted(&world, &names), 0);
        pass(&mut world, 1, &names[1..]);
        assert_eq!(evicted(&world, &names), 1);
    }
}

/// Elects a follower that has a copy of the leader's in-memory table of the nodes' last heartbeats.
fn hand_over(world: &mut World) {
    let mut next = world.listed();
    next.settings = world.settings;
    next.succeed(world);
    *world = next;
}

/// Lets the Raft leader lose its leader lease, and get it back.
fn renew_lease(world: &mut World) {
    world.heartbeats.lost();
    world.heartbeats.gained(world.cluster_ms);
    world.restart();
}

/// The Pod of a silent node is evicted once the time with a working leader adds up to the heartbeat timeout of 40 s
/// plus the Pod's toleration of 60 s, however often leadership is interrupted.
#[test]
fn breaks_in_leadership_restart_no_clock() {
    for resume in [hand_over, renew_lease] {
        for period in [1, 7, 48] {
            let (mut world, names) = cluster(3, 60);
            let evicted_after = (1..300).find(|second| {
                if second % period == 0 {
                    world.suspend(3);
                    resume(&mut world);
                }
                pass(&mut world, 1, &names[1..]);
                evicted(&world, &names) > 0
            });
            assert_eq!(evicted_after, Some(100), "a break every {period} s");
        }
    }
}

/// Evictions stop while too many nodes are silent. When enough have returned for evictions to resume, the nodes that
/// are still silent get another whole heartbeat timeout, even if the leader changes meanwhile.
#[test]
fn an_election_does_not_shorten_the_time_to_return() {
    let (mut world, names) = cluster(5, 0);
    pass(&mut world, 200, &names[3..]);
    pass(&mut world, 10, &names[1..]);

    hand_over(&mut world);
    pass(&mut world, 29, &names[1..]);
    assert_eq!(evicted(&world, &names), 0);
    pass(&mut world, 3, &names[1..]);
    assert_eq!(evicted(&world, &names), 1);
}

/// A Pod's toleration is about to end when the control plane goes down. The next leader does not evict the Pod in its
/// first seconds, because the node may have come back meanwhile and its heartbeat may not have arrived yet.
#[test]
fn the_end_of_a_toleration_waits_for_the_first_heartbeats_after_an_outage() {
    let (mut world, names) = cluster(3, 60);
    pass(&mut world, 99, &names[1..]);
    world.suspend(600);
    hand_over(&mut world);
    pass(&mut world, 9, &[]);
    assert_eq!(evicted(&world, &names), 0);
}

/// On a silent node that a kubelet runs, an evicted Pod stays `Terminating`. On a silent node that an agent runs, a
/// deleted Pod is removed, even during an outage.
#[test]
fn nothing_is_forced_on_a_kubelet() {
    let (mut world, names) = cluster(2, 30);
    world.change(&World::key("", "nodes", "", "n0"), |node| node["metadata"]["labels"] = json!({}));
    pass(&mut world, 100, &names[1..]);

    let of_kubelet = World::key("", "pods", "default", "n0");
    let of_agent = World::key("", "pods", "default", "n1");
    world.change(&World::key("", "nodes", "", "n1"), |node| {
        node["metadata"]["annotations"] = json!({(quilt_values::well_known::POD_AGENT): "true"});
    });
    let now = world.now;
    world.change(&of_agent, |pod| quilt_values::stored::mark_deleted(pod, now, 30));

    pass(&mut world, 600, &[]);
    assert!(world.get(&of_kubelet).expect("it may still run")["metadata"]["deletionTimestamp"].is_string());
    assert_eq!(world.get(&of_agent), None);
}

/// The Pods of a silent node count as not ready, which must not let a drain bypass their disruption budget.
#[test]
fn a_drain_keeps_its_budget_during_an_outage() {
    let (mut world, names) = cluster(1, 30);
    world.change(&World::key("", "pods", "default", "n0"), |pod| {
        pod["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
    });
    let budget = json!({"spec": {"minAvailable": 1, "selector": {}}});
    world.put(&World::key("policy", "poddisruptionbudgets", "default", "all"), budget);
    world.change(&World::key("", "nodes", "", "n0"), |node| {
        node["spec"] = json!({"unschedulable": true, "taints": [{"key": "quilt.sh/draining", "effect": "NoSchedule"}]});
    });

    pass(&mut world, 100, &[]);
    assert_eq!(evicted(&world, &names), 0);
}

#[test]
fn workloads_keep_their_placement_grace() {
    let mut world = World::new();
    world.settings.pod_toleration_secs = 300;
    workload(&mut world, 1);
    deployment(&mut world, 1, "web:1", &json!({}));
    world.settle();
    let pods = world.all("", "pods");
    let seconds: Vec<_> = pods.iter().map(|(_, pod)| &pod["spec"]["tolerations"][0]["tolerationSeconds"]).collect();
    assert_eq!(seconds, [30, 300]);
}
