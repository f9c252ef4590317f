//! Tests the validation that applies from feature level 3 on, and the topology labels that a Pod gets from its node.
//!
//! The *feature level* is a replicated number that decides which features the replicas may write to their data.

use serde_json::json;

use crate::support::{PODS, Plane, pod};

const SERVICES: &str = "/api/v1/namespaces/default/services";

#[tokio::test]
async fn new_refusals_wait_for_their_level() {
    for (plane, is_refused) in [(Plane::start_at_level_1().await, false), (Plane::start().await, true)] {
        let code = |accepted, refused| if is_refused { refused } else { accepted };
        let account =
            json!({"metadata": {"name": "app", "annotations": {"kubernetes.io/enforce-mountable-secrets": "true"}}});
        plane.post("/api/v1/namespaces/default/serviceaccounts", &account).await.expect(201);

        let token = json!({"sources": [{"serviceAccountToken": {"path": "t", "expirationSeconds": 0}}]});
        for (name, field, value, refusal) in [
            ("zeros", "hostAliases", json!([{"ip": "010.1.1.1", "hostnames": ["a"]}]), 422),
            ("mapped", "dnsConfig", json!({"nameservers": ["::ffff:1.1.1.1"]}), 422),
            ("token", "volumes", json!([{"name": "v", "projected": token}]), 422),
            ("secret", "volumes", json!([{"name": "v", "secret": {"secretName": "other"}}]), 403),
        ] {
            let mut pod = pod(name);
            pod["spec"][field] = value;
            pod["spec"]["serviceAccountName"] = json!("app");
            plane.post(PODS, &pod).await.expect(code(201, refusal));
        }

        let spec = json!({"type": "LoadBalancer", "ports": [{"port": 80}], "loadBalancerSourceRanges": ["10.1.1.1/8"]});
        plane.post(SERVICES, &json!({"metadata": {"name": "s"}, "spec": spec})).await.expect(code(201, 422));

        let mut image = pod("image");
        image["spec"]["volumes"] = json!([{"name": "v", "image": {"reference": "a:1"}}]);
        let mut stored = plane.post(PODS, &image).await.expect(201);
        assert_eq!(stored["spec"]["volumes"][0]["image"]["pullPolicy"].as_str(), is_refused.then_some("IfNotPresent"));

        stored["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        plane.put(&format!("{PODS}/image"), &stored).await.expect(code(200, 422));
    }
}

#[tokio::test]
async fn a_pod_gets_the_zone_of_its_node() {
    const ZONE: &str = "topology.kubernetes.io/zone";
    let plane = Plane::start().await;
    plane.post("/api/v1/nodes", &json!({"metadata": {"name": "n", "labels": {ZONE: "a"}}})).await.expect(201);

    let mut named = pod("named");
    named["spec"]["nodeName"] = json!("n");
    assert_eq!(plane.post(PODS, &named).await.expect(201)["metadata"]["labels"][ZONE], "a");

    named["metadata"]["name"] = json!("own");
    named["metadata"]["labels"] = json!({ZONE: "mine"});
    assert_eq!(plane.post(PODS, &named).await.expect(201)["metadata"]["labels"][ZONE], "mine");

    plane.post(PODS, &pod("bound")).await.expect(201);
    plane.post(&format!("{PODS}/bound/binding"), &json!({"target": {"name": "n"}})).await.expect(201);
    assert_eq!(plane.get(&format!("{PODS}/bound")).await.expect(200)["metadata"]["labels"][ZONE], "a");

    plane.get(&format!("{PODS}/bound/log?stream=Stderr")).await.refusal(422, "Invalid");
}
