//! Tests of the Endpoints and EndpointSlices (*slices*) of Services, and of the Service `default/kubernetes`.

use quilt_proto::Key;
use quilt_values::field;
use serde_json::{Value, json};

use crate::view::work::Controller;
use crate::world::World;

/// Endpoints and slices list ready Pods with named and numbered target ports. They follow every change, and are deleted
/// with the Service.
#[test]
fn endpoints_follow_pods() {
    let mut world = World::new();
    let node = world.node("n1");
    let service = World::key("", "services", "default", "web");
    world.put(
        &service,
        json!({"spec": {"clusterIP": "10.96.0.5", "selector": {"app": "web"}, "ports": [
            {"name": "http", "port": 80, "targetPort": "http", "protocol": "TCP"},
            {"name": "raw", "port": 81, "targetPort": 9000, "protocol": "TCP"}]}}),
    );
    let pod = World::key("", "pods", "default", "web-1");
    world.put(
        &pod,
        json!({"metadata": {"labels": {"app": "web"}}, "spec": {"hostname": "one", "subdomain": "web", "containers": [
            {"name": "main", "ports": [{"name": "http", "containerPort": 8080}]}]}, "status": {"phase": "Pending"}}),
    );

    world.settle();
    let endpoints = World::key("", "endpoints", "default", "web");
    assert_eq!(world.get(&endpoints).expect("created")["subsets"], Value::Null, "no address, no subset");

    world.run_pod(&pod, "n1");
    world.settle();
    let subset = world.get(&endpoints).expect("present")["subsets"][0].clone();
    assert_eq!(subset["addresses"][0]["ip"], "10.0.0.9");
    assert_eq!(subset["addresses"][0]["nodeName"], "n1");
    assert_eq!(subset["addresses"][0]["targetRef"]["name"], "web-1");
    let ports: Vec<&Value> = subset["ports"].as_array().expect("ports").iter().map(|port| &port["port"]).collect();
    assert_eq!(ports, [&json!(8080), &json!(9000)]);

    let (_, slice) = &world.all("discovery.k8s.io", "endpointslices")[0];
    assert_eq!(slice["endpoints"][0]["addresses"], json!(["10.0.0.9"]));
    assert_eq!(slice["endpoints"][0]["conditions"]["ready"], true);
    assert_eq!(slice["metadata"]["labels"]["kubernetes.io/service-name"], "web");
    assert_eq!(slice["endpoints"][0]["hostname"], "one", "also if the Service is not headless");

    let labels = &world.get(&endpoints).expect("present")["metadata"]["labels"];
    assert_eq!(labels["endpoints.kubernetes.io/managed-by"], "endpoint-controller");

    // Pods on an unreachable node get no traffic.
    world.change(&node, |node| node["status"]["conditions"][0]["status"] = json!("Unknown"));
    world.settle();
    let subset = world.get(&endpoints).expect("present")["subsets"][0].clone();
    assert_eq!(subset["notReadyAddresses"][0]["ip"], "10.0.0.9");
    assert_eq!(subset["addresses"], Value::Null);

    world.delete(&service);
    world.settle();
    assert!(world.get(&endpoints).is_none());
    assert!(world.all("discovery.k8s.io", "endpointslices").is_empty());
}

/// A headless Service publishes the host names of its Pods. With `publishNotReadyAddresses` it also publishes Pods that
/// are not ready or are terminating.
#[test]
fn endpoints_of_headless_services() {
    let mut world = World::new();
    world.node("n1");
    let service = World::key("", "services", "default", "db");
    let spec = json!({"clusterIP": "None", "selector": {"app": "db"}, "publishNotReadyAddresses": true});
    world.put(&service, json!({"spec": spec}));
    let pod = World::key("", "pods", "default", "db-0");
    world.put(
        &pod,
        json!({"metadata": {"labels": {"app": "db"}, "finalizers": ["a/b"]}, "status": {"phase": "Pending"},
            "spec": {"hostname": "db-0", "subdomain": "db", "containers": [{"name": "main"}]}}),
    );
    world.run_pod(&pod, "n1");

    world.settle();
    let endpoints = World::key("", "endpoints", "default", "db");
    let address = |world: &World| world.get(&endpoints).expect("present")["subsets"][0]["addresses"][0].clone();
    assert_eq!(address(&world)["hostname"], "db-0");
    let slice = world.all("discovery.k8s.io", "endpointslices").remove(0).1;
    assert_eq!(slice["endpoints"][0]["hostname"], "db-0");

    let until = world.now.plus_secs(30).rfc3339();
    world.change(&pod, |pod| pod["metadata"]["deletionTimestamp"] = json!(until));
    world.settle();
    assert_eq!(address(&world)["hostname"], "db-0", "a terminating Pod stays published");
}

/// Service `default/kubernetes` is created again at its address, with a new uid, but not before another Service that
/// holds the address is deleted.
#[test]
fn the_service_of_the_api_is_created_again() {
    let mut world = World::new();
    world.settings.api_address = Some([10, 96, 0, 1].into());
    let service = World::key("", "services", "default", "kubernetes");
    let claim = World::key("internal.quilt.sh", "serviceips", "", "10.96.0.1");
    world.put(&World::key("", "namespaces", "", "default"), json!({}));

    world.settle();
    let made = world.get(&service).expect("created");
    assert_eq!(made["spec"]["clusterIP"], "10.96.0.1");
    assert_eq!(world.get(&claim).expect("held"), json!({"namespace": "default", "name": "kubernetes"}));
    assert!(world.plan(Controller::NamespaceDefaults, &World::key("", "namespaces", "", "default")).writes.is_empty());

    world.delete(&claim);
    world.delete(&service);
    world.settle();
    let again = world.get(&service).expect("created again");
    assert_ne!(again["metadata"]["uid"], made["metadata"]["uid"]);
    assert_eq!(again["spec"], made["spec"]);

    let other = World::key("", "services", "team", "quicker");
    world.delete(&service);
    world.put(&other, json!({"spec": {"clusterIP": "10.96.0.1"}}));
    world.settle();
    assert_eq!(world.get(&service), None, "the address is another's");

    world.delete(&claim);
    world.delete(&other);
    world.settle();
    assert!(world.get(&service).is_some());
    assert!(world.get(&claim).is_some());
}

/// The Endpoints of a Service without a selector are mirrored to one slice for each type of address and list of ports.
/// The slices follow every change. They are deleted when the Endpoints are deleted or get the label `skip-mirror`, or
/// when the Service gets a selector.
#[test]
fn endpoints_of_users_are_mirrored() {
    let mut world = World::new();
    let service = World::key("", "services", "default", "ext");
    world.put(&service, json!({"spec": {"clusterIP": "10.96.0.5", "ports": [{"port": 80}]}}));
    let endpoints = World::key("", "endpoints", "default", "ext");
    let ports = json!([{"port": 5432, "protocol": "TCP"}]);
    let subsets = json!([
        {"addresses": [{"ip": "192.0.2.1", "hostname": "a"}, {"ip": "2001:db8::1"}], "ports": ports},
        {"notReadyAddresses": [{"ip": "192.0.2.2", "nodeName": "n1"}, {"ip": "x"}], "ports": ports},
    ]);
    let labels = json!({"team": "a"});
    let annotations = json!({"note": "b", "kubectl.kubernetes.io/last-applied-configuration": "{}"});
    world.put(&endpoints, json!({"metadata": {"labels": labels, "annotations": annotations}, "subsets": subsets}));

    let slices = |world: &World| -> Vec<Value> {
        let slices = world.all("discovery.k8s.io", "endpointslices").into_iter().map(|(_, slice)| slice);
        let mut slices: Vec<Value> = slices.collect();
        slices.sort_by_key(|slice| slice["addressType"].to_string());
        slices
    };

    world.restart();
    let plan = world.plan(Controller::Endpoints, &service).to_string();
    assert!(plan.contains("! ext InvalidIPAddress: Skipped 1 invalid IP addresses when mirroring"), "{plan}");
    world.settle();

    let found = slices(&world);
    assert_eq!(found.len(), 2);
    let four = &found[0];
    assert_eq!(
        four["endpoints"],
        json!([{"addresses": ["192.0.2.1"], "conditions": {"ready": true}, "hostname": "a"},
            {"addresses": ["192.0.2.2"], "conditions": {"ready": false}, "nodeName": "n1"}])
    );
    assert_eq!(four["ports"], json!([{"name": "", "port": 5432, "protocol": "TCP"}]));
    let own = "endpointslicemirroring-controller.k8s.io";
    let expected =
        json!({"team": "a", "kubernetes.io/service-name": "ext", "endpointslice.kubernetes.io/managed-by": own});
    assert_eq!(four["metadata"]["labels"], expected);
    assert_eq!(four["metadata"]["annotations"], json!({"note": "b"}));
    assert_eq!(four["metadata"]["ownerReferences"][0]["kind"], "Endpoints");
    assert_eq!(found[1]["addressType"], "IPv6");
    assert!(world.plan(Controller::Endpoints, &service).writes.is_empty(), "nothing more to do");

    world.change(&endpoints, |endpoints| endpoints["subsets"] = json!([{"addresses": [{"ip": "192.0.2.3"}]}]));
    world.settle();
    let found = slices(&world);
    assert_eq!(found.len(), 1);
    assert_eq!(found[0]["metadata"]["uid"], four["metadata"]["uid"]);
    assert_eq!(found[0]["endpoints"][0]["addresses"], json!(["192.0.2.3"]));

    let skip = |world: &mut World, value: &str| {
        world.change(&endpoints, |endpoints| {
            endpoints["metadata"]["labels"]["endpointslice.kubernetes.io/skip-mirror"] = json!(value);
        });
        world.settle();
    };
    skip(&mut world, "true");
    assert!(slices(&world).is_empty());
    skip(&mut world, "false");

    let slice = world.all("discovery.k8s.io", "endpointslices").remove(0).0;
    world.delete(&slice);
    world.settle();
    assert_eq!(slices(&world).len(), 1, "created again");

    let written = world.get(&endpoints).expect("present");
    world.delete(&endpoints);
    world.settle();
    assert!(slices(&world).is_empty());
    world.put(&endpoints, written);
    world.settle();
    assert_eq!(slices(&world).len(), 1);

    world.change(&service, |service| service["spec"]["selector"] = json!({"app": "web"}));
    world.settle();
    let manager = &slices(&world)[0]["metadata"]["labels"]["endpointslice.kubernetes.io/managed-by"];
    assert_eq!(slices(&world).len(), 1);
    assert_eq!(manager, &json!("endpointslice-controller.k8s.io"));
}

/// Returns a cluster with a Service that selects `pods` ready Pods, whose names end with `suffix`.
pub(super) fn large_service(pods: usize, suffix: &str) -> (World, Key) {
    let mut world = World::new();
    world.node("n1");
    for number in 0..pods {
        ready_pod(&mut world, &format!("web-{number}{suffix}"), &format!("10.1.{}.{}", number / 200, number % 200));
    }

    let service = World::key("", "services", "default", "web");
    world.put(
        &service,
        json!({"spec": {"clusterIP": "10.96.0.5", "selector": {"app": "web"}, "ports": [{"port": 80}]}}),
    );
    world.settle();
    (world, service)
}

pub(super) fn ready_pod(world: &mut World, name: &str, ip: &str) {
    let status = json!({"phase": "Running", "podIP": ip, "conditions": [{"type": "Ready", "status": "True"}]});
    let pod = json!({"metadata": {"labels": {"app": "web"}}, "spec": {"nodeName": "n1"}, "status": status});
    world.put(&World::key("", "pods", "default", name), pod);
}

/// Returns the number of endpoints in each EndpointSlice, in ascending order.
pub(super) fn slice_lengths(world: &World) -> Vec<usize> {
    let slices = world.all("discovery.k8s.io", "endpointslices");
    let mut lengths: Vec<usize> = slices.iter().map(|(_, slice)| field::items(slice, &["endpoints"]).len()).collect();
    lengths.sort_unstable();
    lengths
}

/// Adding or removing a Pod changes one slice, wherever its address sorts. New ports change all slices, and empty
/// slices are deleted.
#[test]
fn endpoints_stay_in_their_slices() {
    let (mut world, service) = large_service(250, "");
    assert_eq!(slice_lengths(&world), [50, 100, 100]);

    let changed_slices = |world: &mut World| {
        let plan = world.plan(Controller::Endpoints, &service);
        world.settle();
        plan.writes.iter().filter(|write| write.key().parts().resource == "endpointslices").count()
    };

    ready_pod(&mut world, "first", "10.0.0.1");
    assert_eq!(changed_slices(&mut world), 1);
    assert_eq!(slice_lengths(&world), [51, 100, 100]);

    world.delete(&World::key("", "pods", "default", "web-0"));
    assert_eq!(changed_slices(&mut world), 1);
    assert_eq!(slice_lengths(&world), [51, 99, 100]);

    world.change(&service, |service| service["spec"]["ports"][0]["targetPort"] = json!(8080));
    assert_eq!(changed_slices(&mut world), 3);
    assert_eq!(slice_lengths(&world), [50, 100, 100]);

    for (pod, _) in world.all("", "pods") {
        world.delete(&pod);
    }
    world.settle();
    assert_eq!(slice_lengths(&world), [0]);
}

/// Changes to Endpoints with more addresses than fit into a slice are batched for up to a second. The slices get each
/// change at once.
#[test]
fn large_endpoints_pause_between_writes() {
    let (mut world, _) = large_service(150, "");
    // The number of addresses in the Endpoints, and in all slices together.
    let listed = |world: &World| {
        let endpoints = world.get(&World::key("", "endpoints", "default", "web")).expect("present");
        (field::items(&endpoints["subsets"][0], &["addresses"]).len(), slice_lengths(world).iter().sum::<usize>())
    };

    for (number, expected) in [(1, (151, 151)), (2, (151, 152)), (3, (151, 153))] {
        ready_pod(&mut world, &format!("new-{number}"), &format!("10.2.0.{number}"));
        world.settle();
        assert_eq!(listed(&world), expected);
    }

    world.pass(1, &["n1"]);
    assert_eq!(listed(&world), (153, 153));
}

/// Endpoints that would not fit into an object are truncated, and say so. The slices have all Pods.
#[test]
fn endpoints_that_are_too_large_are_truncated() {
    const PODS: usize = 2_600;
    let (mut world, _) = large_service(PODS, &"x".repeat(240));
    // The number of addresses in the Endpoints, and the annotation that marks them as truncated.
    let listed = |world: &World| {
        let endpoints = world.get(&World::key("", "endpoints", "default", "web")).expect("present");
        let annotation = endpoints["metadata"]["annotations"]["endpoints.kubernetes.io/over-capacity"].clone();
        (field::items(&endpoints["subsets"][0], &["addresses"]).len(), annotation)
    };

    assert_eq!(listed(&world), (1_000, json!("truncated")));
    assert_eq!(slice_lengths(&world).iter().sum::<usize>(), PODS);

    let service = World::key("", "services", "default", "web");
    for (ip, writes) in [("10.9.0.1", false), ("10.0.0.1", true)] {
        ready_pod(&mut world, "zz", ip);
        let plan = world.plan(Controller::Endpoints, &service);
        let is_written = plan.writes.iter().any(|write| write.key().parts().resource == "endpoints");
        assert_eq!(is_written, writes, "only the first addresses matter: {ip}");
    }

    for (pod, _) in &world.all("", "pods")[1_001..] {
        world.delete(pod);
    }
    world.settle();
    world.pass(1, &["n1"]);
    assert_eq!(listed(&world), (1_001, Value::Null));
}

#[test]
fn the_ports_of_a_service_do_not_multiply_with_its_pods() {
    let mut world = World::new();
    world.node("n1");
    let ports = json!([{"port": 80, "targetPort": "http", "appProtocol": "x".repeat(600_000)}]);
    world.put(
        &World::key("", "services", "default", "web"),
        json!({"spec": {"selector": {"app": "web"}, "ports": ports}}),
    );

    for port in 1..=5 {
        let pod = World::key("", "pods", "default", &format!("web-{port}"));
        let containers = json!([{"ports": [{"name": "http", "containerPort": port}]}]);
        world.put(&pod, json!({"metadata": {"labels": {"app": "web"}}, "spec": {"containers": containers}}));
        world.run_pod(&pod, "n1");
    }

    world.settle();
    assert_eq!(world.all("discovery.k8s.io", "endpointslices").len(), 3);
}

#[test]
fn a_terminating_service_follows_its_pods() {
    let (mut world, service) = large_service(1, "");
    super::custom_objects::delete(&mut world, &service, &["example.com/hold"]);

    ready_pod(&mut world, "new", "10.2.0.1");
    world.settle();
    assert_eq!(slice_lengths(&world), [2]);
}

/// A custom resource may have the plural `endpointslices` too, and even the labels and the owner of a real slice.
#[test]
fn a_custom_object_is_not_taken_for_a_slice() {
    let (mut world, _) = large_service(1, "");
    let (_, mut copy) = world.all("discovery.k8s.io", "endpointslices").remove(0);
    copy["apiVersion"] = json!("example.com/v1");
    copy["metadata"]["uid"] = Value::Null;
    let custom = World::key("example.com", "endpointslices", "default", "custom");
    world.put(&custom, copy);
    let written = world.get(&custom);

    world.restart();
    world.settle();

    assert_eq!(world.get(&custom), written);
    assert_eq!(slice_lengths(&world), [1]);
}

#[test]
fn a_slice_without_its_owner_is_replaced() {
    let (mut world, _) = large_service(1, "");
    let (slice, _) = world.all("discovery.k8s.io", "endpointslices").remove(0);

    world.change(&slice, |slice| slice["metadata"]["ownerReferences"] = Value::Null);
    world.settle();
    assert_eq!(world.get(&slice), None);
    assert_eq!(slice_lengths(&world), [1]);
}

#[test]
fn a_pod_without_a_node_or_an_ipv4_address_enters_no_slice() {
    for (path, value) in [(["spec", "nodeName"], "gone"), (["status", "podIP"], "2001:db8::1")] {
        let (mut world, _) = large_service(0, "");
        ready_pod(&mut world, "new", "10.2.0.1");
        world.change(&World::key("", "pods", "default", "new"), |pod| field::set(pod, &path, value));

        world.settle();
        assert_eq!(slice_lengths(&world), [0], "{value}");
    }
}

#[test]
fn a_pod_without_the_named_port_is_not_in_the_endpoints() {
    let (mut world, service) = large_service(1, "");

    world.change(&service, |service| service["spec"]["ports"][0]["targetPort"] = json!("http"));
    world.settle();
    assert_eq!(world.all("", "endpoints")[0].1["subsets"], Value::Null);
}

/// With topology-aware routing, the hints divide the endpoints among the zones in proportion to their CPUs. All Pods
/// run in the zone `east`, which has 4 CPUs.
#[test]
fn zones_get_endpoints_by_their_cpu() {
    let (mut world, service) = large_service(4, "");
    world.change(&service, |service| {
        service["metadata"]["annotations"]["service.kubernetes.io/topology-mode"] = json!("Auto");
    });

    for (node, zone, cpu, expected) in [
        ("n1", "east", "4", [0, 0]),
        ("n2", "west", "4", [2, 2]),
        ("n2", "west", "12", [1, 3]),
        ("n2", "west", "100", [0, 0]),
    ] {
        let key = world.node(node);
        world.change(&key, |node| {
            node["metadata"]["labels"]["topology.kubernetes.io/zone"] = json!(zone);
            node["status"]["allocatable"] = json!({"cpu": cpu});
        });
        world.settle();

        let (_, slice) = world.all("discovery.k8s.io", "endpointslices").remove(0);
        let endpoints = field::items(&slice, &["endpoints"]);
        let count = |zone: &str| endpoints.iter().filter(|it| it["hints"]["forZones"][0]["name"] == zone).count();
        assert_eq!(["east", "west"].map(count), expected, "{zone} with {cpu}");
    }
}
