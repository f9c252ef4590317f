//! Tests of Services of type `LoadBalancer`, which get the addresses of nodes.

use quilt_objects::admission::review::Operation;
use quilt_proto::Key;
use quilt_values::k3s::{ENABLE_LB, LB_POOL};
use quilt_values::status::Status;
use quilt_values::well_known::{INTERNAL_GROUP, PEERING, POD_NETWORK};
use serde_json::{Value, json};

use super::dependent_writes::{allow_and_retry, refuse};
use super::{condition, status};
use crate::plan::EventType;
use crate::reconcile::load_balancer::CONDITION;
use crate::reconcile::load_balancer::labels::EXCLUDED;
use crate::view::work::Controller;
use crate::world::World;

/// Adds the node `nN` with the address `10.0.0.N`, which can carry the traffic of Services.
fn carrier(world: &mut World, number: u8) -> Key {
    let key = world.node(&format!("n{number}"));
    world.change(&key, |node| {
        node["metadata"]["annotations"] = json!({POD_NETWORK: "true"});
        node["status"]["addresses"] = json!([{"type": "InternalIP", "address": format!("10.0.0.{number}")}]);
        node["status"]["daemonEndpoints"] = json!({"kubeletEndpoint": {"Port": 10_250}});
    });
    key
}

fn world_with_two_nodes() -> (World, [Key; 2]) {
    let mut world = World::new();
    let nodes = [1, 2].map(|number| carrier(&mut world, number));
    world.node("processes");
    (world, nodes)
}

fn balancer(world: &mut World, name: &str, port: u16) -> Key {
    let key = World::key("", "services", "default", name);
    let ports = json!([{"port": port, "protocol": "TCP"}]);
    world.put(&key, json!({"spec": {"type": "LoadBalancer", "selector": {"app": name}, "ports": ports}}));
    key
}

fn pod(world: &mut World, app: &str, node: &str, ports: &Value) -> Key {
    let key = World::key("", "pods", "default", app);
    world.put(&key, json!({"metadata": {"labels": {"app": app}}, "spec": {"containers": [{"ports": ports}]}}));
    world.run_pod(&key, node);
    key
}

/// Returns the addresses of a Service, once the controllers have done everything.
fn addresses(world: &mut World, service: &Key) -> Vec<String> {
    world.settle();
    let ingress = status(world, service)["loadBalancer"]["ingress"].as_array().cloned().unwrap_or_default();
    ingress.iter().map(|entry| entry["ip"].as_str().expect("an address").to_owned()).collect()
}

const BOTH: [&str; 2] = ["10.0.0.1", "10.0.0.2"];
const NONE: [&str; 0] = [];

#[test]
fn addresses_follow_the_ready_nodes() {
    let (mut world, [first, second]) = world_with_two_nodes();
    let web = balancer(&mut world, "web", 80);
    assert_eq!(addresses(&mut world, &web), BOTH);
    let entry = json!({"ip": "10.0.0.1", "ipMode": "VIP", "ports": [{"port": 80, "protocol": "TCP"}]});
    assert_eq!(status(&world, &web)["loadBalancer"]["ingress"][0], entry);

    world.change(&first, |node| node["metadata"]["labels"][EXCLUDED] = json!(""));
    assert_eq!(addresses(&mut world, &web), ["10.0.0.2"]);

    world.change(&second, |node| node["status"]["conditions"][0]["status"] = json!("False"));
    assert_eq!(addresses(&mut world, &web), NONE);

    let public = carrier(&mut world, 3);
    let address = json!({"type": "ExternalIP", "address": "192.0.2.3"});
    world.change(&public, |node| quilt_values::field::push(node, &["status", "addresses"], address));
    assert_eq!(addresses(&mut world, &web), ["192.0.2.3", "10.0.0.3"]);

    for node in [&first, &second, &public] {
        world.delete(node);
    }
    assert_eq!(addresses(&mut world, &web), NONE);
    assert_eq!(quilt_values::condition::get(&world.get(&web).expect("present"), CONDITION), None);
}

/// If one node sends no heartbeats, its address is removed from the Service. If no node sends any, they are more likely
/// cut off from the control plane than down, so the Service keeps the addresses that it has.
#[test]
fn an_outage_does_not_empty_the_list() {
    let (mut world, _) = world_with_two_nodes();
    let web = balancer(&mut world, "web", 80);
    world.settle();

    world.pass(60, &["n2"]);
    assert_eq!(addresses(&mut world, &web), ["10.0.0.2"]);

    world.pass(10, &["n2"]);
    world.pass(600, &[]);
    assert!(
        world
            .cluster
            .resource("", "nodes", "")
            .all(|node| node.node().is_some_and(|node| node.ready == crate::cache::object::Ready::Unknown))
    );
    assert_eq!(addresses(&mut world, &web), ["10.0.0.2"]);
}

#[test]
fn local_traffic_goes_to_nodes_with_endpoints() {
    let (mut world, _) = world_with_two_nodes();
    let web = balancer(&mut world, "web", 80);
    world.change(&web, |service| service["spec"]["externalTrafficPolicy"] = json!("Local"));
    assert_eq!(addresses(&mut world, &web), NONE);

    let endpoint = pod(&mut world, "web", "n2", &json!([]));
    assert_eq!(addresses(&mut world, &web), ["10.0.0.2"]);

    world.change(&endpoint, |pod| pod["status"]["conditions"][0]["status"] = json!("False"));
    assert_eq!(addresses(&mut world, &web), NONE);
}

/// Not even an older Service takes a port away from the Service that has it.
#[test]
fn a_port_has_one_service() {
    let (mut world, _) = world_with_two_nodes();
    let old = balancer(&mut world, "old", 81);
    world.pass(1, &[]);
    let holder = balancer(&mut world, "web", 80);
    world.settle();

    world.change(&old, |service| service["spec"]["ports"][0]["port"] = json!(80));
    let events = world.plan(Controller::LoadBalancer, &old).events;
    let events: Vec<_> = events.iter().map(|event| (event.kind, &*event.regarding.name, &*event.message)).collect();
    let why = "Port 80/TCP of the nodes is taken by Service default/web; choose another port";
    assert_eq!(events, [(EventType::Warning, "old", why)]);
    assert_eq!(addresses(&mut world, &old), NONE);
    assert_eq!(addresses(&mut world, &holder), BOTH);
    assert!(world.plan(Controller::LoadBalancer, &old).events.is_empty(), "it is said once");

    world.change(&holder, |service| service["spec"]["ports"][0]["protocol"] = json!("UDP"));
    assert_eq!(addresses(&mut world, &old), BOTH);
    assert_eq!(addresses(&mut world, &holder), BOTH);
}

#[test]
fn ports_of_hosts_are_not_taken() {
    let (mut world, _) = world_with_two_nodes();
    for port in [22, 6443, 7443, 10_250, 30_000] {
        let service = balancer(&mut world, &format!("s{port}"), port);
        assert_eq!(addresses(&mut world, &service), NONE, "{port}");
    }

    let tls = balancer(&mut world, "tls", 443);
    assert_eq!(addresses(&mut world, &tls), BOTH);

    let api = json!([{"addresses": [{"ip": "10.0.0.1"}], "ports": [{"port": 443, "protocol": "TCP"}]}]);
    world.put(&World::key("", "endpoints", "default", "kubernetes"), json!({"subsets": api}));
    assert_eq!(addresses(&mut world, &tls), ["10.0.0.2"]);

    let other = pod(&mut world, "other", "n2", &json!([{"containerPort": 1, "hostPort": 443}]));
    assert_eq!(addresses(&mut world, &tls), NONE);

    world.change(&other, |pod| pod["status"]["phase"] = json!("Succeeded"));
    assert_eq!(addresses(&mut world, &tls), ["10.0.0.2"]);
}

#[test]
fn other_controllers_keep_their_addresses() {
    let (mut world, _) = world_with_two_nodes();
    let web = balancer(&mut world, "web", 80);
    let classed = balancer(&mut world, "classed", 81);
    world.change(&classed, |service| service["spec"]["loadBalancerClass"] = json!("example.com/lb"));
    assert_eq!(addresses(&mut world, &classed), NONE);

    world.change(&web, |service| service["status"]["loadBalancer"]["ingress"] = json!([{"ip": "192.0.2.7"}]));
    assert_eq!(addresses(&mut world, &web), ["192.0.2.7"]);
    assert_eq!(condition(&world, &web, CONDITION), ("False".into(), "OtherController".into()));

    let next = balancer(&mut world, "next", 80);
    assert_eq!(addresses(&mut world, &next), BOTH, "the port is free again");
}

/// While no node can carry a Service's traffic, the Service has a placeholder address that the API has allocated from a
/// pool. Once a node can, the node's address replaces the placeholder, which is released.
#[test]
fn an_address_of_the_pool_is_released() {
    let mut world = World::new();
    world.node("processes");
    let web = balancer(&mut world, "web", 80);
    let record = World::key(INTERNAL_GROUP, "loadbalancerips", "", "203.0.113.5");
    let holder = json!({"namespace": "default", "name": "web"}).to_string();
    world.write(&quilt_proto::Txn::new(vec![], vec![quilt_proto::Op::put(&record, holder)]));
    world.change(&web, |service| service["status"]["loadBalancer"]["ingress"] = json!([{"ip": "203.0.113.5"}]));
    assert_eq!(addresses(&mut world, &web), ["203.0.113.5"]);

    carrier(&mut world, 1);
    assert_eq!(addresses(&mut world, &web), ["10.0.0.1"]);
    assert_eq!(world.get(&record), None);
}

#[test]
fn a_service_with_very_many_ports_gets_fewer_addresses() {
    let mut world = World::new();
    for number in 1..=9 {
        carrier(&mut world, number);
    }
    let service = balancer(&mut world, "web", 80);
    let ports: Value = (20_000..25_000).map(|port| json!({"port": port, "protocol": "TCP"})).collect();
    world.change(&service, |service| service["spec"]["ports"] = ports.clone());
    assert_eq!(addresses(&mut world, &service).len(), 8);
}

#[test]
fn a_refused_status_has_no_event_of_success() {
    let mut world = World::new();
    carrier(&mut world, 1);
    let web = balancer(&mut world, "web", 80);
    refuse(&mut world, Operation::Update, "services");
    assert_eq!(addresses(&mut world, &web), NONE);
    assert!(!world.events.iter().any(|event| event.regarding.name == "web" && event.kind == EventType::Normal));

    allow_and_retry(&mut world);
    assert_eq!(addresses(&mut world, &web), ["10.0.0.1"]);
}

#[test]
fn a_port_stays_taken_while_the_status_of_its_holder_is_refused() {
    let mut world = World::new();
    carrier(&mut world, 1);
    let holder = balancer(&mut world, "holder", 80);
    let waiting = balancer(&mut world, "waiting", 80);
    world.settle();

    world
        .review(|_, question| if &*question.name == "holder" { Err(Status::bad_request("guarded")) } else { Ok(None) });
    world.change(&holder, |service| service["spec"]["ports"][0]["port"] = json!(81));
    assert_eq!(addresses(&mut world, &waiting), NONE);

    allow_and_retry(&mut world);
    assert_eq!(addresses(&mut world, &waiting), ["10.0.0.1"]);
}

#[test]
fn the_port_of_wireguard_is_taken_only_while_the_cluster_uses_it() {
    for (wireguard, expected) in [(false, &BOTH[..]), (true, &BOTH[1..])] {
        let (mut world, nodes) = world_with_two_nodes();
        world.settings.wireguard = wireguard;
        for (node, port) in nodes.iter().zip([51_820, 51_821]) {
            let peering = json!({"wireguard_port": port, "observed": []}).to_string();
            world.change(node, |node| node["metadata"]["annotations"][PEERING] = json!(peering));
        }

        let vpn = balancer(&mut world, "vpn", 51_820);
        world.change(&vpn, |service| service["spec"]["ports"][0]["protocol"] = json!("UDP"));
        assert_eq!(addresses(&mut world, &vpn), expected);
    }
}

fn label(world: &mut World, object: &Key, name: &str, value: &str) {
    world.change(object, |object| object["metadata"]["labels"][name] = json!(value));
}

/// Returns a world in which `n1` is in the pool `inside`, and `n2` in the pool `outside`.
fn world_with_pools() -> World {
    let (mut world, nodes) = world_with_two_nodes();
    for (node, pool) in nodes.iter().zip(["inside", "outside"]) {
        label(&mut world, node, ENABLE_LB, "true");
        label(&mut world, node, LB_POOL, pool);
    }
    world
}

fn pooled_balancer(world: &mut World, name: &str, pool: &str) -> Key {
    let service = balancer(world, name, 443);
    label(world, &service, LB_POOL, pool);
    service
}

#[test]
fn the_label_of_one_node_leaves_out_all_others() {
    let (mut world, [first, _]) = world_with_two_nodes();
    let web = balancer(&mut world, "web", 80);
    assert_eq!(addresses(&mut world, &web), BOTH);

    // Any value on any node does that, even on one that carries no traffic.
    label(&mut world, &World::key("", "nodes", "", "processes"), ENABLE_LB, "false");
    assert_eq!(addresses(&mut world, &web), NONE);
    let message = status(&world, &web)["conditions"][0]["message"].to_string();
    assert!(message.contains("enablelb=true"), "{message}");

    label(&mut world, &first, ENABLE_LB, "true");
    assert_eq!(addresses(&mut world, &web), ["10.0.0.1"]);
}

#[test]
fn each_pool_has_its_own_ports() {
    let mut world = world_with_pools();
    let inside = pooled_balancer(&mut world, "inside", "inside");
    let outside = pooled_balancer(&mut world, "outside", "outside");
    let nowhere = pooled_balancer(&mut world, "nowhere", "other");
    assert_eq!(addresses(&mut world, &inside), ["10.0.0.1"]);
    assert_eq!(addresses(&mut world, &outside), ["10.0.0.2"]);
    assert_eq!(addresses(&mut world, &nowhere), NONE);

    let second = pooled_balancer(&mut world, "second", "inside");
    let everywhere = balancer(&mut world, "everywhere", 443);
    world.settle();
    assert_eq!(condition(&world, &second, CONDITION).1, "PortTaken");
    assert_eq!(condition(&world, &everywhere, CONDITION).1, "PortTaken");
}

#[test]
fn a_service_that_changes_its_pool_takes_no_port_away() {
    for new_pool in ["outside", ""] {
        let mut world = world_with_pools();
        let old = pooled_balancer(&mut world, "old", "inside");
        world.pass(1, &[]);
        let holder = pooled_balancer(&mut world, "web", "outside");
        world.settle();

        label(&mut world, &old, LB_POOL, new_pool);
        assert_eq!(addresses(&mut world, &old), NONE, "{new_pool}");
        assert_eq!(addresses(&mut world, &holder), ["10.0.0.2"], "{new_pool}");
    }
}

#[test]
fn a_pool_without_enabled_nodes_is_ignored_with_one_warning() {
    let (mut world, [first, _]) = world_with_two_nodes();
    label(&mut world, &first, LB_POOL, "inside");
    let web = balancer(&mut world, "web", 80);
    world.settle();

    label(&mut world, &web, LB_POOL, "inside");
    assert_eq!(addresses(&mut world, &web), BOTH);
    assert_eq!(condition(&world, &web, CONDITION).1, "Assigned");
    assert_eq!(world.events.iter().filter(|event| event.reason == "PoolIgnored").count(), 1);
}

#[test]
fn the_labels_of_k3s_wait_for_the_upgrade() {
    let mut world = world_with_pools();
    world.settings.k3s_conventions = false;
    let web = pooled_balancer(&mut world, "web", "inside");
    assert_eq!(addresses(&mut world, &web), BOTH);
}
