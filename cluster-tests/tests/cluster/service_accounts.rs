//! Tests service accounts: a program in a Pod uses the API with the in-cluster configuration of its client library,
//! even after the leader has died.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use cluster_tests::client::Credential;
use cluster_tests::cluster::{Cluster, Shape, text};
use cluster_tests::kubectl::Kubectl;
use cluster_tests::programs::Programs;
use cluster_tests::wait::until;
use serde_json::{Value, json};

const ACCESS: &str = r"
apiVersion: v1
kind: ServiceAccount
metadata: {name: counter}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: counter}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: counter}
rules: [{apiGroups: [''], resources: [configmaps], resourceNames: [counter], verbs: [get, patch]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: counter}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: counter}
subjects: [{kind: ServiceAccount, name: counter, namespace: default}]
";

const COUNTER: &str = "/api/v1/namespaces/default/configmaps/counter";

/// Waits until replica `id` shows that the count exceeds `more_than`, and returns the count. The program in the Pod
/// keeps raising this count in the ConfigMap `counter`.
async fn wait_for_count(cluster: &Cluster, id: u16, more_than: u64) -> Result<u64> {
    let count = |map: &Value| text(&map["data"]["count"]).parse::<u64>().unwrap_or(0);
    let what = format!("the program counts beyond {more_than}");
    Ok(count(&cluster.admin(id)?.wait_until(&what, COUNTER, |map| count(map) > more_than).await?))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs clients, kubectl"]
async fn a_program_in_a_pod_uses_the_api() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 1 }).await?;
    let (leader, follower) = cluster.leader_and_follower().await?;
    let kubectl = Kubectl::new(&cluster)?.through(cluster.replica(follower)?);

    kubectl.run_with(&["apply", "-f", "-"], ACCESS).await?;
    let python = Programs::new(&cluster, cluster.replica(follower)?)?.command("python", &[]);
    let python = python.as_std().get_program().to_str().context("a path in UTF-8")?.to_owned();
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/pod_client.py");
    let container = json!({"name": "main", "image": "none", "command": [python, program]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "counter"},
        "spec": {"serviceAccountName": "counter", "containers": [container], "terminationGracePeriodSeconds": 1}});
    kubectl.run_with(&["create", "-f", "-"], &pod.to_string()).await?;

    let before = wait_for_count(&cluster, follower, 3).await?;
    until("kubectl top shows the node and the Pod", || async {
        let pods = kubectl.run(&["top", "pod", "counter", "--containers", "--no-headers"]).await?;
        let nodes = kubectl.run(&["top", "nodes", "--no-headers"]).await?;
        ensure!(pods.contains("main"), "{pods}");
        ensure!(pods.contains("Mi"), "{pods}");
        ensure!(nodes.lines().count() == 1, "{nodes}");
        ensure!(nodes.contains('%'), "{nodes}");
        Ok(())
    })
    .await?;

    cluster.kill(leader).await?;
    cluster.leader().await?;
    let count = wait_for_count(&cluster, follower, before + 3).await?;
    wait_for_count(&cluster, follower, count + 3).await?;

    // A token for a program outside of the cluster works on every replica, and becomes invalid on all of them at once.
    let token = kubectl.run(&["create", "token", "counter", "--duration=10m"]).await?.trim().to_owned();
    let with_token = |id: u16| cluster.admin(id).map(|client| client.with(Credential::Bearer(token.clone())));
    for id in cluster.running() {
        with_token(id)?.get(COUNTER).await?.expect(200)?;
        with_token(id)?.get("/api/v1/namespaces/default/secrets").await?.expect(403)?;
    }

    kubectl.run(&["delete", "serviceaccount", "counter"]).await?;
    for id in cluster.running() {
        let refused: Value = with_token(id)?.get(COUNTER).await?.expect(401)?;
        ensure!(refused["reason"] == "Unauthorized", "{refused}");
    }

    cluster.passed();
    Ok(())
}
