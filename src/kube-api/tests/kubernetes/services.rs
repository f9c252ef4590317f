//! Tests the allocation of addresses and ports to Services.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::support::Plane;

const SERVICES: &str = "/api/v1/namespaces/default/services";

fn service(name: &str, kind: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"type": kind, "selector": {"a": "b"},
        "ports": [{"name": "web", "port": 80}, {"name": "tls", "port": 443}]}})
}

/// Every Service gets its own cluster IP, and one of type LoadBalancer also node ports and an external address.
#[tokio::test]
async fn addresses_and_ports_are_allocated() {
    let plane = Plane::start().await;

    let mut addresses = BTreeSet::new();
    for n in 0..20 {
        let created = plane.post(SERVICES, &service(&format!("s{n}"), "ClusterIP")).await.expect(201);
        let ip = created["spec"]["clusterIP"].as_str().expect("an address").to_owned();
        assert!(ip.starts_with("10.9") || ip.starts_with("10.1"), "{ip}");
        assert_eq!(created["spec"]["clusterIPs"], json!([ip]));
        assert!(addresses.insert(ip));
    }

    let balanced = plane.post(SERVICES, &service("lb", "LoadBalancer")).await.expect(201);
    let ports: BTreeSet<i64> = balanced["spec"]["ports"]
        .as_array()
        .expect("ports")
        .iter()
        .filter_map(|port| port["nodePort"].as_i64())
        .collect();
    assert_eq!(ports.len(), 2);
    assert!(ports.iter().all(|port| (30000..=32767).contains(port)));
    let address = balanced["status"]["loadBalancer"]["ingress"][0]["ip"].as_str().expect("an address");
    assert!(address.starts_with("203.0.113."));

    let headless = json!({"metadata": {"name": "h"}, "spec": {"clusterIP": "None", "ports": [{"port": 80}]}});
    assert_eq!(plane.post(SERVICES, &headless).await.expect(201)["spec"]["clusterIP"], "None");
}

/// An address that is in use or out of range is refused. A dry run allocates nothing, and deleting a Service releases
/// its addresses and ports.
#[tokio::test]
async fn addresses_are_released_with_the_service() {
    let plane = Plane::start().await;
    let mut fixed = service("a", "NodePort");
    fixed["spec"]["clusterIP"] = json!("10.96.0.50");
    fixed["spec"]["ports"][0]["nodePort"] = json!(30080);

    plane.post(&format!("{SERVICES}?dryRun=All"), &fixed).await.expect(201);
    plane.post(SERVICES, &fixed).await.expect(201);

    let mut second = fixed.clone();
    second["metadata"]["name"] = json!("b");
    let refused = plane.post(SERVICES, &second).await.refusal(422, "Invalid");
    assert!(refused["message"].as_str().is_some_and(|text| text.contains("already allocated")), "{refused}");

    let mut outside = service("o", "ClusterIP");
    outside["spec"]["clusterIP"] = json!("192.0.2.1");
    plane.post(SERVICES, &outside).await.refusal(422, "Invalid");

    plane.delete(&format!("{SERVICES}/a"), &Value::Null).await.expect(200);
    let created = plane.post(SERVICES, &second).await.expect(201);
    assert_eq!(created["spec"]["clusterIP"], "10.96.0.50");
    assert_eq!(created["spec"]["ports"][0]["nodePort"], 30080);
}

/// An update keeps the allocated addresses and ports. A change to a type without node ports releases them.
#[tokio::test]
async fn updates_keep_allocations() {
    let plane = Plane::start().await;
    let created = plane.post(SERVICES, &service("s", "NodePort")).await.expect(201);
    let path = format!("{SERVICES}/s");

    let replaced = plane.put(&path, &service("s", "NodePort")).await.expect(200);
    assert_eq!(replaced["spec"]["clusterIP"], created["spec"]["clusterIP"]);
    assert_eq!(replaced["spec"]["ports"], created["spec"]["ports"]);
    let port = created["spec"]["ports"][0]["nodePort"].clone();

    let merge = "application/merge-patch+json";
    let plain = plane.patch(&path, merge, &json!({"spec": {"type": "ClusterIP"}})).await.expect(200);
    assert_eq!(plain["spec"]["ports"][0]["nodePort"], Value::Null);

    let mut next = service("t", "NodePort");
    next["spec"]["ports"][0]["nodePort"] = port.clone();
    assert_eq!(plane.post(SERVICES, &next).await.expect(201)["spec"]["ports"][0]["nodePort"], port);
}

/// Ports with one number and different protocols share a node port, whether it is given or allocated.
#[tokio::test]
async fn protocols_share_a_node_port() {
    let plane = Plane::start().await;
    let ports = |given: Value| {
        json!([{"name": "tcp", "port": 53, "protocol": "TCP"}, {"name": "web", "port": 80},
            {"name": "udp", "port": 53, "protocol": "UDP", "nodePort": given}])
    };

    for (name, given) in [("a", Value::Null), ("b", json!(30053))] {
        let mut dns = service(name, "NodePort");
        dns["spec"]["ports"] = ports(given.clone());
        let created = plane.post(SERVICES, &dns).await.expect(201);
        let port = |index: usize| created["spec"]["ports"][index]["nodePort"].as_i64().expect("a node port");
        assert_eq!(port(0), port(2));
        assert_ne!(port(0), port(1));
        assert!(given.is_null() || port(0) == 30053);
        plane.delete(&format!("{SERVICES}/{name}"), &Value::Null).await.expect(200);
    }

    let mut fixed = service("c", "NodePort");
    fixed["spec"]["ports"][0]["nodePort"] = json!(30053);
    plane.post(SERVICES, &fixed).await.expect(201);
}

/// Other load balancer controllers may give several Services the same address. A Service with a `loadBalancerClass`
/// gets no address from the control plane.
#[tokio::test]
async fn addresses_of_other_load_balancers() {
    let plane = Plane::start().await;
    let merge = "application/merge-patch+json";
    let first = plane.post(SERVICES, &service("a", "LoadBalancer")).await.expect(201);
    let own = first["status"]["loadBalancer"]["ingress"][0]["ip"].clone();

    let mut classed = service("b", "LoadBalancer");
    classed["spec"]["loadBalancerClass"] = json!("example.com/lb");
    let created = plane.post(SERVICES, &classed).await.expect(201);
    assert_eq!(created["status"]["loadBalancer"]["ingress"], Value::Null);

    for address in [json!("192.0.2.7"), own.clone()] {
        let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": address}]}}});
        for name in ["a", "b"] {
            let path = format!("{SERVICES}/{name}/status");
            let written = plane.patch(&path, merge, &status).await.expect(200);
            assert_eq!(written["status"]["loadBalancer"]["ingress"][0]["ip"], address, "{name}");
        }
    }

    // Deleting `b`, whose status also named the address, does not take that address from `a`, to which it was
    // allocated.
    plane.delete(&format!("{SERVICES}/b"), &Value::Null).await.expect(200);
    let kept = plane.get(&format!("{SERVICES}/a")).await.expect(200);
    assert_eq!(kept["status"]["loadBalancer"]["ingress"][0]["ip"], own);
}

/// An IPAddress object exists for a cluster IP as long as a Service has that IP. An IPAddress that a user creates
/// reserves its address, so that no Service gets it.
#[tokio::test]
async fn addresses_are_objects_and_further_ranges_can_be_used() {
    const NETWORKING: &str = "/apis/networking.k8s.io/v1";
    let plane = Plane::start().await;
    let service_at = |ip: &str| json!({"metadata": {"name": "a"}, "spec": {"clusterIP": ip, "ports": [{"port": 80}]}});
    let reserved =
        json!({"metadata": {"name": "10.96.0.77"}, "spec": {"parentRef": {"resource": "pods", "name": "p"}}});
    plane.post(&format!("{NETWORKING}/ipaddresses"), &reserved).await.expect(201);
    plane.post(SERVICES, &service_at("10.96.0.77")).await.refusal(422, "Invalid");

    plane.post(SERVICES, &service_at("10.200.0.5")).await.refusal(422, "Invalid");
    let more =
        json!({"metadata": {"name": "more", "finalizers": ["example.com/keep"]}, "spec": {"cidrs": ["10.200.0.0/24"]}});
    plane.post(&format!("{NETWORKING}/servicecidrs"), &more).await.expect(201);
    plane.post(SERVICES, &service_at("10.200.0.5")).await.expect(201);
    let address = format!("{NETWORKING}/ipaddresses/10.200.0.5");
    let parent = json!({"resource": "services", "namespace": "default", "name": "a"});
    assert_eq!(plane.get(&address).await.expect(200)["spec"]["parentRef"], parent);

    plane.delete(&format!("{NETWORKING}/servicecidrs/more"), &Value::Null).await.expect(200);
    plane.delete(&format!("{SERVICES}/a"), &Value::Null).await.expect(200);
    plane.get(&address).await.expect(404);
    plane.post(SERVICES, &service_at("10.200.0.5")).await.refusal(422, "Invalid");
}
