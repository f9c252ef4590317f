//! Tests that published clients work with custom and built-in kinds: the operator framework kopf, Helm's own code, and
//! the official clients for Python and JavaScript.
//!
//! Each client talks to a follower. The leader is killed while the kopf operator runs.
//!
//! The module also tests published tools with the OpenAPI document of the Quilt API (quiltd's own REST API): a
//! generator of clients, and Schemathesis, which calls every route with valid and invalid data.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::client::Credential;
use cluster_tests::cluster::{Cluster, Replica, Shape, text};
use cluster_tests::kubectl::Kubectl;
use cluster_tests::programs::Programs;
use cluster_tests::tenant::{Tenant, registration};
use cluster_tests::wait::until;
use serde_json::json;

const DEFINITION: &str = include_str!("../../clients/databases.yaml");

const DATABASE: &str = r"
apiVersion: example.com/v1
kind: Database
metadata: {name: orders}
spec: {engine: postgres, replicas: 2}
";

async fn follower(cluster: &Cluster) -> Result<Replica> {
    cluster.replica(cluster.leader_and_follower().await?.1).cloned()
}

/// Creates the custom kind `Database`, and waits until it is established.
async fn define(kubectl: &Kubectl) -> Result<()> {
    kubectl.run_with(&["create", "-f", "-"], DEFINITION).await?;
    kubectl.run(&["wait", "--for=condition=Established", "crd/databases.example.com", "--timeout=60s"]).await.map(drop)
}

/// An operator creates a ConfigMap for a custom object, updates it after the leader has died, and cleans up before its
/// finalizer lets the object be deleted.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs clients, kubectl"]
async fn an_operator_in_python() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let replica = follower(&cluster).await?;
    let kubectl = Kubectl::new(&cluster)?.through(&replica);
    define(&kubectl).await?;

    let programs = Programs::new(&cluster, &replica)?;
    let operator =
        programs.start("kopf", &["run", "--standalone", "--namespace", "default", "database_operator.py"])?;

    kubectl.run_with(&["apply", "-f", "-"], DATABASE).await?;
    let settings = |wanted: &'static str| {
        let kubectl = &kubectl;
        let programs = &programs;
        move || async move {
            let found = kubectl.run(&["get", "configmap", "orders-settings", "-o", "jsonpath={.data}"]).await;
            let found = found.with_context(|| programs.log("kopf"))?;
            ensure!(found == wanted, "the settings are {found}\n{}", programs.log("kopf"));
            Ok(())
        }
    };
    until("the operator's ConfigMap", settings(r#"{"engine":"postgres","replicas":"2"}"#)).await?;
    until("the operator's status", || async {
        let phase = kubectl.run(&["get", "database", "orders", "-o", "jsonpath={.status.phase}"]).await?;
        ensure!(phase == "Ready", "the phase is {phase:?}");
        Ok(())
    })
    .await?;

    let leader = cluster.leader().await?;
    cluster.kill(leader).await?;
    kubectl.run(&["scale", "database", "orders", "--replicas=5"]).await?;
    until("the operator's change", settings(r#"{"engine":"postgres","replicas":"5"}"#)).await?;

    kubectl.run(&["delete", "database", "orders"]).await?;
    kubectl.run(&["get", "configmap", "orders-deleted"]).await?;

    drop(operator);
    cluster.passed();
    Ok(())
}

/// Helm installs a chart with a CustomResourceDefinition, an object of that custom kind and a Deployment, then upgrades
/// the release, rolls it back and uninstalls it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs clients"]
async fn helm_manages_a_chart_with_a_custom_kind() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 3, agents: 1 }).await?;
    Programs::new(&cluster, &follower(&cluster).await?)?.run("python", &["chart.py"]).await?;
    cluster.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs clients, kubectl"]
async fn the_python_and_javascript_clients() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let replica = follower(&cluster).await?;
    define(&Kubectl::new(&cluster)?.through(&replica)).await?;

    let programs = Programs::new(&cluster, &replica)?;
    programs.run("python", &["python_client.py"]).await?;
    programs.run("node", &["javascript_client.js"]).await?;

    cluster.passed();
    Ok(())
}

/// A tenant and an agent use a client that is generated from the OpenAPI document that a replica serves.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs clients"]
async fn a_generated_client_of_the_quilt_api() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let replica = follower(&cluster).await?;

    let manifest = cluster.manifest();
    let arguments = ["quilt_client.py", &replica.api, &manifest.ca, &manifest.api_key];
    Programs::new(&cluster, &replica)?.run("python", &arguments).await?;

    cluster.passed();
    Ok(())
}

/// The number of random calls of each route, after the calls with boundary values. The environment variable
/// `SCHEMATHESIS_EXAMPLES` overrides it.
const EXAMPLES: &str = "3";
const CALLS_TIMEOUT: Duration = Duration::from_secs(570);

/// Calls that are generated from the OpenAPI document get no 5xx, and no status, header or field that the document
/// lacks.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs clients"]
async fn answers_match_the_openapi_document() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    let replica = cluster.replica(1)?;

    // The node sends only one heartbeat, so it needs a long timeout.
    let settings = json!({"name": "called", "pod_cidr": "10.0.0.0/8", "node_timeout_secs": 3600});
    let tenant = Tenant::create(cluster.tenants(&[1])?, &settings).await?;
    let join =
        text(&tenant.post("/join-tokens", &json!({"max_uses": 1000, "ttl_secs": 86400}), 201).await?["join_token"]);
    let node = tenant.register_with(&Credential::Join(join.clone()), &registration("a")).await?;
    node.beat().await?;
    let workload = tenant.run("w", 1).await?;
    let placement = text(&tenant.get("/placements").await?["placements"][0]["id"]);

    // Limit the Pods with a quota, because calls with boundary values ask for 10,000 replicas, whose Pods would keep an
    // unoptimised build busy for a minute.
    let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "few"}, "spec": {"hard": {"pods": "200"}}});
    tenant
        .next()
        .post(&tenant.kubernetes_path("/api/v1/namespaces/default/resourcequotas"), &quota)
        .await?
        .expect(201)?;
    let other = cluster.admin(1)?.post("/api/admin/tenants", &json!({"name": "other"})).await?.expect(201)?;

    let examples = std::env::var_os("SCHEMATHESIS_EXAMPLES").unwrap_or_else(|| EXAMPLES.into());
    let document = format!("{}/openapi/quilt.json", replica.api);
    let manifest = cluster.manifest();
    let variables = [
        ("QUILT_CA", manifest.ca.as_str()),
        ("QUILT_API_KEY", &manifest.api_key),
        ("QUILT_ADMIN_KEY", &manifest.admin_token),
        ("QUILT_JOIN_TOKEN", &join),
        ("QUILT_NODE_TOKEN", &text(&node.joined["node_token"])),
        ("QUILT_CLUSTER", &tenant.id),
        ("QUILT_NODE", &node.id),
        ("QUILT_PLACEMENT", &placement),
        ("QUILT_TENANT", &text(&other["tenant_id"])),
        ("QUILT_WORKLOAD", &workload),
    ];

    let arguments = ["run", &document, "--max-examples", &examples.to_string_lossy(), "--continue-on-failure"];
    Programs::new(&cluster, replica)?.run_with("schemathesis", &arguments, &variables, CALLS_TIMEOUT).await?;

    cluster.passed();
    Ok(())
}
