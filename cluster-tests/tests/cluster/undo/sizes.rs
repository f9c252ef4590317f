//! Tests that the memory limit of a single request leaves room for large restores, exports and undos. These tests start
//! a replica as a process, because only there is the memory of a request measured.

use std::collections::BTreeSet;

use cluster_tests::client::Credential;
use cluster_tests::cluster::text;
use cluster_tests::tenant::Tenant;

use super::*;

const RESTORE: &str = "/quilt/restore";
const NAMESPACE: &str = "/api/v1/namespaces/shop";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/shop/deployments";

/// A large namespace has 250 Deployments. This test uses ten times as many, which no longer fit into one transaction.
#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_gets_ten_times_a_large_namespace_back() -> Result<()> {
    restore_undo_and_copy(2_500).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes more than a minute"]
async fn the_long_form_nearly_reaches_the_limit_of_a_restore() -> Result<()> {
    restore_undo_and_copy(9_000).await
}

async fn restore_undo_and_copy(count: usize) -> Result<()> {
    let cluster = start(1).await?;
    let admin = cluster.admin(1)?;
    let tenant = admin.post("/api/admin/tenants", &json!({"name": "acme"})).await?.expect(201)?;
    let client = admin.with(Credential::ApiKey(text(&tenant["api_key"])));
    let original = Tenant::create(vec![client.clone()], &json!({"name": "original"})).await?;
    let copy = Tenant::create(vec![client.clone()], &json!({"name": "copy"})).await?;

    let mut objects = vec![json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}})];
    objects.extend((0..count).map(build_deployment));
    restore(&original, &json!({"objects": objects})).await.context("the first restore")?;
    let before = list_deployments(&original).await?;
    ensure!(before.len() == count, "{} of {count} Deployments were restored", before.len());

    let namespace = original.kubernetes_path(NAMESPACE);
    let deleted = client.delete(&namespace).await?.expect(200)?;
    let revision: u64 = text(&deleted["metadata"]["resourceVersion"]).parse()?;
    client.wait_for(&namespace, 404).await?;

    restore(&original, &json!({"undo": revision})).await.context("the undo")?;
    ensure!(list_deployments(&original).await? == before, "the undo has not brought back the same Deployments");

    let export = client.get(&original.kubernetes_path("/quilt/export?namespace=shop")).await?.expect(200)?;
    restore(&copy, &json!({"objects": export["items"]})).await.context("the restore of the export")?;
    ensure!(list_deployments(&copy).await? == before, "the copy does not have the same Deployments");

    cluster.passed();
    Ok(())
}

/// Builds a Deployment. It is paused, so that no ReplicaSet adds to the cost of the test.
fn build_deployment(number: usize) -> Value {
    let name = format!("web-{number}");
    let labels = json!({"app": name});
    let container = json!({
        "name": "web",
        "image": "nginx",
        "ports": [{"containerPort": 80}],
        "env": [{"name": "MODE", "value": "production"}, {"name": "SHARD", "value": number.to_string()}],
        "resources": {"requests": {"cpu": "10m"}},
    });
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container]}});

    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": name, "namespace": "shop", "labels": labels},
        "spec": {"paused": true, "selector": {"matchLabels": labels}, "template": template},
    })
}

/// Asks for a restore or an undo, which the leader runs in the background, and waits until it is done.
async fn restore(tenant: &Tenant, request: &Value) -> Result<()> {
    let begun = tenant.next().post(&tenant.kubernetes_path(RESTORE), request).await?.expect(202)?;
    let progress = tenant.kubernetes_path(&format!("{RESTORE}?plan={}", text(&begun["id"])));

    let result = tenant.next().wait_for(&progress, 200).await?;
    ensure!(result["state"] == "done", "{result}");
    Ok(())
}

/// Returns the name, the UID and the spec of each Deployment.
async fn list_deployments(tenant: &Tenant) -> Result<BTreeSet<[String; 3]>> {
    let list = tenant.next().get(&tenant.kubernetes_path(DEPLOYMENTS)).await?.expect(200)?;

    let describe = |deployment: &Value| {
        let metadata = &deployment["metadata"];
        [text(&metadata["name"]), text(&metadata["uid"]), deployment["spec"].to_string()]
    };
    Ok(items(&list).map(describe).collect())
}
