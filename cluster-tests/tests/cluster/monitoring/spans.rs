//! Tests the tracing spans in the replicas' logs: lines have the ID of their request, or the object that a controller
//! reconciles or the scheduler places.

use anyhow::{Context, Result, ensure};
use cluster_tests::client::{CONFIG_MAPS, Client, Credential, PODS, Reply};
use cluster_tests::cluster::{Cluster, Plan, Shape, text};
use cluster_tests::wait::until;
use reqwest::Method;
use serde_json::{Value, json};

const FINISHED: &str = "request finished";

async fn start_with_debug_log(replicas: u16) -> Result<Cluster> {
    let arguments = vec!["--log=debug,openraft=error".to_owned()];
    let cluster = Cluster::launch(Plan { shape: Shape { replicas, agents: 0 }, arguments, ..Plan::default() }).await?;
    cluster.wait_for_features().await?;
    Ok(cluster)
}

/// Sends a GET, or a POST if there is a body.
async fn send_with_id(client: &Client, id: &str, path: &str, body: Option<&Value>) -> Result<Reply> {
    let request = match body {
        Some(body) => client.request(Method::POST, path).json(body),
        None => client.request(Method::GET, path),
    };
    client.send(request.header("x-request-id", id)).await
}

/// Finds a line with this message, whose span has all fields of `span`.
fn find_line(cluster: &Cluster, replica: u16, message: &str, span: &Value) -> Result<Value> {
    let fields = span.as_object().context("a span is an object")?;
    let log = cluster.log(replica)?;
    let mut lines = log.lines().filter(|line| line.contains(message)).flat_map(serde_json::from_str::<Value>);
    lines
        .find(|line| fields.iter().all(|(name, value)| line["span"][name] == *value))
        .with_context(|| format!("replica {replica} has not logged '{message}' in {span}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_and_leader_log_the_id_of_a_request() -> Result<()> {
    let cluster = start_with_debug_log(3).await?;
    let small = json!({"metadata": {"generateName": "a"}});
    // The transaction of a large write is prepared on another thread, which must log in the request's span too.
    let large = json!({"metadata": {"generateName": "a"}, "data": {"a": "a".repeat(20_000)}});

    for (id, path, body, message) in [
        ("small", CONFIG_MAPS, Some(&small), "received a forwarded write"),
        ("large", CONFIG_MAPS, Some(&large), "received a forwarded write"),
        ("quilt", "/api/admin/tenants/default/keys", Some(&json!({})), "received a forwarded write"),
        ("\"},\t\"level\":\"\\", "/api/admin/status?from=leader", None, "received a forwarded request"),
    ] {
        // The request is sent again if the leader has changed meanwhile.
        until(id, || async {
            let (leader, follower) = cluster.leader_and_follower().await?;
            send_with_id(&cluster.admin(follower)?, id, path, body).await?;
            find_line(&cluster, follower, FINISHED, &json!({"id": id}))?;
            find_line(&cluster, leader, message, &json!({"id": id, "from": follower}))
        })
        .await?;
    }

    cluster.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_is_logged_under_the_id_that_its_response_has() -> Result<()> {
    let cluster = start_with_debug_log(1).await?;
    let stranger = cluster.admin(1)?.with(Credential::None);

    for path in ["/api/clusters", "/api/admin/status", "/api/console/session"] {
        let response = stranger.request(Method::GET, path).header("x-request-id", "x".repeat(257)).send().await?;
        let id = response.headers()["x-request-id"].to_str()?.to_owned();
        ensure!(id.len() == 36, "the long id is not replaced: {id}");
        ensure!(response.json::<Value>().await?["request_id"] == id);
        ensure!(find_line(&cluster, 1, FINISHED, &json!({"id": id, "path": path}))?["code"] == 401);
    }

    for (path, name) in [("/api/v1/nodes/a", "default"), ("/clusters/a/api", "a"), ("/api/clusters/b/nodes", "b")] {
        let response = cluster.admin(1)?.request(Method::GET, path).send().await?;
        find_line(&cluster, 1, FINISHED, &json!({"id": response.headers()["audit-id"].to_str()?, "cluster": name}))?;
    }

    let key = &cluster.manifest().api_key;
    send_with_id(&stranger, key, &format!("/api/clusters/{key}"), None).await?;
    find_line(&cluster, 1, FINISHED, &json!({"id": "***", "path": "***", "cluster": null}))?;

    cluster.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cause_of_a_500_is_logged_under_its_id_by_default() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    cluster.wait_for_features().await?;
    let tenant = cluster.tenant(1)?;

    let webhook = json!({
        "name": "missing.example.com", "admissionReviewVersions": ["v1"], "sideEffects": "None",
        "clientConfig": {"service": {"namespace": "default", "name": "missing"}},
        "rules": [{"operations": ["CREATE"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["configmaps", "workloads"]}],
    });
    let configuration = json!({"metadata": {"name": "a"}, "webhooks": [webhook]});
    let configurations = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    tenant.post(configurations, &configuration).await?.expect(201)?;

    for (id, path, body) in [
        ("kubernetes", CONFIG_MAPS, json!({"metadata": {"name": "a"}})),
        ("quilt", "/api/clusters/default/workloads", json!({"name": "a", "replicas": 1, "command": ["a"]})),
    ] {
        send_with_id(&tenant, id, path, Some(&body)).await?.expect(500)?;
        let line = find_line(&cluster, 1, "a webhook failed", &json!({"id": id}))?;
        ensure!(text(&line["cause"]).contains("missing.example.com"), "{line}");
    }

    // As in Kubernetes, a Service that cannot get an address is an internal error.
    let settings = json!({"name": "small", "pod_cidr": "10.42.0.0/16", "service_cidr": "10.99.0.0/27"});
    let small = text(&tenant.post("/api/clusters", &settings).await?.expect(201)?["id"]);
    let services = format!("/clusters/{small}/api/v1/namespaces/default/services");
    let service = json!({"metadata": {"generateName": "a"}, "spec": {"ports": [{"port": 80}]}});
    while send_with_id(&tenant, "full", &services, Some(&service)).await?.status == 201 {}
    let line = find_line(&cluster, 1, "internal error", &json!({"id": "full", "cluster": small}))?;
    ensure!(text(&line["cause"]).contains("range is full"), "{line}");

    ensure!(!cluster.log(1)?.contains(FINISHED));
    cluster.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn reconciles_and_decisions_name_their_object() -> Result<()> {
    let cluster = start_with_debug_log(1).await?;
    let admin = cluster.admin(1)?;
    let wait_for_line = async |message, span| until(message, || async { find_line(&cluster, 1, message, &span) }).await;

    let pod_spec = json!({"restartPolicy": "Never", "containers": [{"name": "a", "image": "a"}]});
    let job = json!({"metadata": {"name": "once"}, "spec": {"template": {"spec": pod_spec}}});
    admin.post("/apis/batch/v1/namespaces/default/jobs", &job).await?.expect(201)?;

    let span = json!({"name": "reconcile", "cluster": "default", "resource": "jobs", "object": "once"});
    let applied = wait_for_line("plan applied", span).await?;
    find_line(&cluster, 1, "reconciled", &applied["span"])?;

    let pods = admin.wait_until("the Job has a Pod", PODS, |pods| pods["items"][0].is_object()).await?;
    let pod = &pods["items"][0]["metadata"];
    let span = json!({"name": "schedule", "id": pod["uid"], "cluster": "default", "object": pod["name"]});
    wait_for_line("no node fits", span).await?;

    cluster.passed();
    Ok(())
}
