//! Tests that a tenant's budget (its limits on Pods, objects and bytes) holds whichever replicas its writers use, and
//! after a restart of the leader.

use anyhow::{Result, ensure};
use cluster_tests::cli::Cli;
use cluster_tests::client::{CONFIG_MAPS, Client, PODS};
use cluster_tests::cluster::{Cluster, Shape, items};
use cluster_tests::wait::until;
use futures::future::try_join_all;
use serde_json::{Value, json};

const TENANTS: &str = "/api/admin/tenants";
const SETS: &str = "/apis/apps/v1/namespaces/default/replicasets";
const PODS_MAX: usize = 12;

fn pod(metadata: &Value) -> Value {
    json!({"metadata": metadata, "spec": {"containers": [{"name": "main", "image": "x"}]}})
}

/// Creates an object, and retries while the answer is 429. Returns whether the budget had room.
async fn create(client: &Client, path: &str, object: &Value) -> Result<bool> {
    let reply = until("the answer is final", || async {
        let reply = client.post(path, object).await?;
        ensure!(reply.status != 429, "{}", reply.body);
        Ok(reply)
    });
    let reply = reply.await?;

    if reply.status == 201 {
        return Ok(true);
    }

    let refusal = reply.expect(403)?;
    ensure!(refusal["message"].to_string().contains("exceeded budget of tenant 'default'"), "{refusal}");
    Ok(false)
}

/// Checks a control plane that quiltd 0.2.0 or an earlier release has created: its budgets are enforced only once the
/// operator turns them on.
pub(crate) async fn are_enforced_on_request(admin: &Client) -> Result<()> {
    let tenant = admin.patch(&format!("{TENANTS}/default/budget"), &json!({"objects": 1})).await?.expect(200)?;
    ensure!(tenant["usage"]["objects"].as_u64() > Some(1), "{tenant}");

    for enforced in [false, true] {
        ensure!(admin.get(TENANTS).await?.expect(200)?["budgets_enforced"] == enforced);
        let has_room = create(admin, CONFIG_MAPS, &json!({"metadata": {"generateName": "budget-"}})).await?;
        ensure!(has_room != enforced, "with budgets enforced: {enforced}");
        admin.patch("/api/admin/budgets", &json!({"enforced": !enforced})).await?.expect(200)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_budget_is_shared_by_all_writers_and_outlives_the_leader() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    cluster.wait_for_features().await?;
    let (leader, follower) = cluster.leader_and_follower().await?;
    let cli = Cli::of(&cluster, follower)?;
    let admin = cluster.admin(follower)?;

    cli.is_refused("tenant budget set default --bytes lots", 2, "invalid value 'lots'", "").await?;
    cli.run(&format!("tenant budget set default --pods {PODS_MAX} --bytes 64Mi")).await?;

    let labels = json!({"set": "a"});
    let spec = json!({"replicas": 5, "selector": {"matchLabels": labels}, "template": pod(&json!({"labels": labels}))});
    admin.post(SETS, &json!({"metadata": {"name": "a"}, "spec": spec})).await?.expect(201)?;
    admin.wait_until("the set has its Pods", PODS, |pods| items(pods).count() == 5).await?;

    // Writers on all replicas race for the rest of the budget.
    let clients = cluster.ids().into_iter().map(|id| cluster.admin(id)).collect::<Result<Vec<_>>>()?;
    let wanted = pod(&json!({"generateName": "p"}));
    let created = try_join_all(clients.iter().cycle().take(45).map(|client| create(client, PODS, &wanted))).await?;
    let created = created.into_iter().filter(|created| *created).count();
    ensure!(created == PODS_MAX - 5, "{created} Pods were created");
    admin.patch(&format!("{SETS}/a"), &json!({"spec": {"replicas": 1_000}})).await?.expect(200)?;

    let (list, warning) = cli.exits("tenant list", 0).await?;
    ensure!(list.contains("/64MiB"), "{list}{warning}");
    ensure!(warning.contains("'default' is at or near its budget: pods 12/12"), "{list}{warning}");

    cluster.kill(leader).await?;
    cluster.recover(&[leader]).await?;
    until("the restarted replica leads", || async {
        admin.post("/api/admin/leader", &json!({"to": leader})).await?.expect(200)?;
        ensure!(cluster.leader().await? == leader);
        Ok(())
    })
    .await?;

    until("what the restarted replica has counted equals what the others have kept", || async {
        let mut usage = Vec::new();
        for client in &clients {
            usage.push(client.get(TENANTS).await?.expect(200)?["tenants"][0]["usage"].take());
        }
        ensure!(usage.iter().all(|one| *one == usage[0] && one["pods"] == PODS_MAX), "{usage:?}");
        Ok(())
    })
    .await?;

    ensure!(!create(&admin, PODS, &wanted).await?, "the new leader has admitted a Pod");

    // A tenant that is far above its budget can still scale down and delete.
    cli.run("tenant budget set default --bytes 0 --objects 0").await?;
    admin.patch(&format!("{SETS}/a"), &json!({"spec": {"replicas": 0}})).await?.expect(200)?;
    admin.wait_until("the Pods of the set are gone", PODS, |pods| items(pods).count() == created).await?;
    admin.delete(PODS).await?.expect(200)?;
    admin.wait_until("all Pods are gone", PODS, |pods| items(pods).count() == 0).await?;

    cli.run("tenant budget reset default").await?;
    ensure!(create(&admin, PODS, &wanted).await?, "the default budget has no room");

    cluster.passed();
    Ok(())
}
