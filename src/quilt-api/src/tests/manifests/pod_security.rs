//! Tests Pod Security admission through the Kubernetes API and through manifests: refusals and warnings.

use super::*;

const LABEL: &str = "pod-security.kubernetes.io/enforce";
const PODS: &str = "/api/v1/namespaces/default/pods";
const HOST_PID: &str = "PodSecurity \"baseline:latest\": host namespaces (hostPID=true)";

fn pod(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"a": "b"}},
        "spec": {"hostPID": true, "containers": [{"name": "a", "image": "b"}]}})
}

fn deployment() -> Value {
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
        "spec": {"selector": {"matchLabels": {"a": "b"}}, "template": {"metadata": {"labels": {"a": "b"}}, "spec": pod("")["spec"]}}})
}

fn namespace(level: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "default", "labels": {LABEL: level}}})
}

#[tokio::test]
async fn clients_get_refusals_and_warnings() {
    const NAMESPACE: &str = "/api/v1/namespaces/default";
    let world = World::start().await;

    for path in [format!("{NAMESPACE}?dryRun=All"), NAMESPACE.to_owned()] {
        let name = if path == NAMESPACE { "later" } else { "early" };
        world.write("POST", PODS, &pod(name)).await;
        let warnings = world.write("PATCH", &path, &namespace("baseline")).await;
        assert_eq!(warnings.len(), 2, "{warnings:?}");
        assert!(warnings[1].contains("early"), "{warnings:?}");
    }

    let refused = world.send(&world.cluster, "POST", PODS, &pod("p")).await;
    assert_eq!(refused.expect(403)["message"], format!("pods \"p\" is forbidden: violates {HOST_PID}"));
    world.send(&world.cluster, "PATCH", NAMESPACE, &namespace("nonsense")).await.expect(422);
    let debug = json!({"spec": {"ephemeralContainers": [{"name": "e", "image": "b"}]}});
    world.send(&world.cluster, "PATCH", &format!("{PODS}/early/ephemeralcontainers"), &debug).await.expect(403);

    let deployments = "/apis/apps/v1/namespaces/default/deployments";
    for (method, rest) in [("POST", ""), ("PUT", "/web"), ("PATCH", "/web"), ("APPLY", "/web?fieldManager=m")] {
        let warnings = world.write(method, &format!("{deployments}{rest}"), &deployment()).await;
        assert_eq!(warnings, [format!("299 - {:?}", format!("would violate {HOST_PID}"))], "{method}");
    }
}

/// The namespace's label applies to Pods that come in the same manifest.
#[tokio::test]
async fn manifests_get_errors_and_warnings() {
    let world = World::start().await;

    let report = world.apply_objects(&json!([pod("p"), deployment(), namespace("baseline")]), json!({})).await;

    assert_eq!(codes(&report["errors"]), vec!["FORBIDDEN"]);
    assert_eq!(codes(&report["warnings"]), vec!["ADOPTED", "POD_SECURITY"]);
    assert!(report["errors"][0]["message"].as_str().expect("text").ends_with(HOST_PID), "{report}");
}
