//! Tests how the programs of a Pod reach the API of the control plane: service account tokens, the CA file, and the
//! address of the API.

use std::collections::BTreeMap;
use std::path::Path;

use quilt_agent::{AgentOptions, OnShutdown};
use serde_json::json;

use crate::suite::wait_until;
use crate::support::{Agent, FakeControlPlane};

/// Waits until `accept` is true for the content of a file, and returns the content.
async fn wait_for_content(path: &Path, accept: impl Fn(&str) -> bool) -> String {
    let read = || std::fs::read_to_string(path);
    wait_until(&path.to_string_lossy(), || read().is_ok_and(|text| accept(&text))).await;
    read().expect("still there")
}

#[tokio::test]
async fn tokens_are_renewed_while_objects_are_awaited() {
    let plane = FakeControlPlane::start(1).await;
    let sources = json!([{"serviceAccountToken": {"path": "token"}}, {"configMap": {"name": "m"}},
        {"configMap": {"name": "late", "optional": true}}]);
    let volume = json!({"name": "access", "projected": {"sources": sources}});
    let container = json!({"name": "main", "command": ["sleep", "1000"]});
    let spec = json!({"terminationGracePeriodSeconds": 1, "containers": [container], "volumes": [volume]});
    plane.place_spec("web", spec, json!({"configmaps/default/m": {"data": {"k": "kept"}}}));

    let agent = Agent::start(AgentOptions { on_shutdown: OnShutdown::StopPods, ..plane.options("agent") });
    let pod = plane.directory.path().join("agent/pods/uid-web");
    plane.report("web", "running", |report| report["state"] == "running").await;

    plane.change(|state| {
        let id = "configmaps/default/late";
        state.assignments.get_mut("web").expect("placed")["objects"][id] = json!({"data": {}});
        state.withheld = Some(id.to_owned());
        state.token_key = "second".to_owned();
    });

    wait_for_content(&pod.join("volumes/access/token"), |token| token == "token 2").await;
    assert_eq!(wait_for_content(&pod.join("volumes/access/k"), |_| true).await, "kept");

    agent.stop().await.expect("stops");
}

/// A container has the files that Kubernetes clients look for, and its token is replaced when the control plane signs
/// with another key. When one replica is gone, the address of the API leads to another replica.
#[tokio::test]
async fn containers_reach_the_api() {
    let plane = FakeControlPlane::start(2).await;
    let agent = Agent::start(AgentOptions { on_shutdown: OnShutdown::StopPods, ..plane.options("agent") });
    let sources = json!([
        {"serviceAccountToken": {"path": "token"}},
        {"configMap": {"name": "kube-root-ca.crt"}},
        {"downwardAPI": {"items": [{"path": "namespace", "fieldRef": {"fieldPath": "metadata.namespace"}}]}},
    ]);
    let mount_path = "/var/run/secrets/kubernetes.io/serviceaccount";
    let command = ["sh", "-c", "env > $QUILT_POD_DIR/new && mv $QUILT_POD_DIR/new $QUILT_POD_DIR/env; sleep 1000"];
    let container = json!({"name": "main", "image": "none", "command": command,
        "volumeMounts": [{"name": "access", "mountPath": mount_path}]});
    let volume = json!({"name": "access", "projected": {"sources": sources}});
    let spec = json!({"terminationGracePeriodSeconds": 1, "containers": [container], "volumes": [volume]});
    plane.place_spec("web", spec, json!({"configmaps/default/kube-root-ca.crt": {"data": {"ca.crt": "ca"}}}));

    let pod = plane.directory.path().join("agent/pods/uid-web");
    let environment = wait_for_content(&pod.join("env"), |_| true).await;
    let environment: BTreeMap<&str, &str> = environment.lines().filter_map(|line| line.split_once('=')).collect();
    let files = Path::new(environment["QUILT_ROOT"]).join(mount_path.trim_start_matches('/'));
    assert_eq!(wait_for_content(&files.join("ca.crt"), |_| true).await, "ca");
    assert_eq!(wait_for_content(&files.join("namespace"), |_| true).await, "default");
    assert_eq!(wait_for_content(&files.join("token"), |_| true).await, "token 1");

    plane.change(|state| state.token_key = "second".to_owned());
    wait_for_content(&files.join("token"), |token| token == "token 2").await;

    let [host, port] = ["KUBERNETES_SERVICE_HOST", "KUBERNETES_SERVICE_PORT"].map(|name| environment[name]);
    let authority = reqwest::Certificate::from_pem(plane.authority.pem().as_bytes()).expect("a certificate");
    let ask = async || {
        let client = reqwest::Client::builder().no_proxy().tls_certs_only([authority.clone()]);
        let client = client.build().expect("a client");
        client.get(format!("https://{host}:{port}/api")).send().await.expect("an answer").status().as_u16()
    };

    assert_eq!(ask().await, 404);
    plane.servers[0].kill();
    assert_eq!(ask().await, 404);

    agent.stop().await.expect("stops");
}
