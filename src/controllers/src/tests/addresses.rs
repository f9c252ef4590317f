//! Tests of IPAddresses, ServiceCIDRs, and the zones and hints of EndpointSlices.

use quilt_objects::rules::system_objects::addresses::{IP_ADDRESSES, RANGE_FINALIZER, SERVICE_CIDRS};
use quilt_proto::Key;
use quilt_values::well_known::INTERNAL_GROUP;
use serde_json::{Value, json};

use crate::plan::{Plan, Write, deletion};
use crate::view::ip_range::Range;
use crate::world::World;

fn key(kind: (&str, &str), name: &str) -> Key {
    let (group, resource) = kind;
    World::key(group, resource, "", name)
}

/// Stores a Service without its IPAddress, as an earlier release of `quiltd` did.
fn create_service(world: &mut World, ip: &str) -> Key {
    let holder = json!({"namespace": "default", "name": "web"});
    let mut plan = Plan::nothing();
    plan.writes.push(Write::Claim { key: key((INTERNAL_GROUP, "serviceips"), ip), holder });
    world.apply(&plan);

    let service = World::key("", "services", "default", "web");
    world.put(&service, json!({"spec": {"clusterIP": ip, "clusterIPs": [ip]}}));
    world.settle();
    service
}

#[test]
fn missing_addresses_and_the_default_range_are_created() {
    let mut world = World::new();
    world.settings.service_range = Range::parse("10.96.0.0/12");
    world.put(&World::key("", "namespaces", "", "default"), json!({}));
    create_service(&mut world, "10.96.0.5");
    let address = key(IP_ADDRESSES, "10.96.0.5");
    let range = key(SERVICE_CIDRS, "kubernetes");

    // In the first iteration, a new leader finds the IPAddress and the ServiceCIDR missing. In the second, they were
    // deleted while that leader was running.
    world.delete(&address);
    world.delete(&range);
    world.restart();
    for _ in 0..2 {
        world.settle();
        let parent = json!({"resource": "services", "namespace": "default", "name": "web"});
        assert_eq!(world.get(&address).expect("created")["spec"]["parentRef"], parent);
        assert_eq!(world.get(&range).expect("created")["spec"]["cidrs"], json!(["10.96.0.0/12"]));
        world.delete(&address);
        world.delete(&range);
    }
}

#[test]
fn a_range_stays_while_only_it_covers_an_address() {
    for is_replaced in [false, true] {
        let mut world = World::new();
        let range = key(SERVICE_CIDRS, "more");
        world.put(&range, json!({"spec": {"cidrs": ["10.200.0.0/24"]}}));
        let service = create_service(&mut world, "10.200.0.5");
        let ready = |world: &World| world.get(&range).expect("kept")["status"]["conditions"][0]["status"].take();
        assert_eq!(world.get(&range).expect("kept")["metadata"]["finalizers"], json!([RANGE_FINALIZER]));
        assert_eq!(ready(&world), "True");

        world.change(&range, |range| range["metadata"]["deletionTimestamp"] = json!("2026-01-08T10:00:00Z"));
        world.settle();
        assert_eq!(ready(&world), "False");

        if is_replaced {
            world.put(&key(SERVICE_CIDRS, "wider"), json!({"spec": {"cidrs": ["10.200.0.0/16"]}}));
        } else {
            let mut stored =
                quilt_values::stored::StoredObject::new(service.clone(), world.get(&service).expect("stored"));
            stored.revision = world.cluster.get(&service).expect("cached").revision;
            let mut plan = Plan::nothing();
            deletion::remove(&mut plan, &world.cluster, &stored);
            world.apply(&plan);
        }
        world.settle();
        assert_eq!(world.get(&range), None);
        assert_eq!(world.get(&key(IP_ADDRESSES, "10.200.0.5")).is_some(), is_replaced);
    }
}

#[test]
fn endpoints_have_the_zone_of_their_node_and_hints() {
    let mut world = World::new();
    let node = world.node("n1");
    let service = World::key("", "services", "default", "web");
    world.put(&service, json!({"spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}}));
    let pod = World::key("", "pods", "default", "web-1");
    world.put(&pod, json!({"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "main"}]}}));
    world.run_pod(&pod, "n1");

    let zones = json!([{"name": "a"}]);
    let nodes = json!([{"name": "n1"}]);
    for (zone, distribution, hints) in [
        (None, Some("PreferClose"), Value::Null),
        (None, Some("PreferSameNode"), json!({"forNodes": nodes})),
        (Some("a"), Some("PreferSameNode"), json!({"forZones": zones, "forNodes": nodes})),
        (Some("a"), Some("PreferSameZone"), json!({"forZones": zones})),
        (Some("b"), None, Value::Null),
    ] {
        if let Some(zone) = zone {
            world.change(&node, |node| node["metadata"]["labels"]["topology.kubernetes.io/zone"] = json!(zone));
        }
        world.change(&service, |service| service["spec"]["trafficDistribution"] = json!(distribution));
        world.settle();

        let slices = world.all("discovery.k8s.io", "endpointslices");
        let endpoint = &slices[0].1["endpoints"][0];
        assert_eq!(endpoint["zone"].as_str(), zone, "{distribution:?}");
        assert_eq!(endpoint["hints"], hints, "{distribution:?}");
    }
}
