//! Tests that a ResourceQuota holds whichever replicas its writers use, controllers included.

use anyhow::{Result, ensure};
use cluster_tests::client::PODS;
use cluster_tests::cluster::{Cluster, Shape, items};
use futures::future::try_join_all;
use serde_json::{Value, json};

const QUOTA: &str = "/api/v1/namespaces/default/resourcequotas/q";
const PODS_MAX: usize = 12;

fn pod(labels: &Value) -> Value {
    json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "main", "image": "x"}]}})
}

/// Clients of all replicas and a controller create Pods at the same time: as many succeed as the quota permits. When
/// some are deleted, others take their place.
#[tokio::test(flavor = "multi_thread")]
async fn a_quota_is_shared_by_all_writers() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let admin = cluster.admin(1)?;

    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"pods": PODS_MAX.to_string()}}});
    admin.post("/api/v1/namespaces/default/resourcequotas", &quota).await?.expect(201)?;
    let wait_for_used = async |count: usize| {
        let count = count.to_string();
        let has_counted = |quota: &Value| quota["status"]["used"]["pods"] == count;
        admin.wait_until(&format!("the quota counts {count} Pods"), QUOTA, has_counted).await
    };
    wait_for_used(0).await?;

    let labels = json!({"set": "a"});
    let spec = json!({"replicas": 5, "selector": {"matchLabels": labels}, "template": pod(&labels)});
    let set = json!({"metadata": {"name": "a"}, "spec": spec});
    admin.post("/apis/apps/v1/namespaces/default/replicasets", &set).await?.expect(201)?;

    let mut requests = Vec::new();
    for number in 0..45 {
        let client = cluster.admin(cluster.ids()[number % 3])?;
        requests.push(async move {
            let mut pod = pod(&json!({}));
            pod["metadata"]["name"] = json!(format!("p{number}"));
            let reply = client.post(PODS, &pod).await?;
            let status = reply.status.as_u16();
            ensure!([201, 403].contains(&status), "{status} {}", reply.body);
            anyhow::Ok(status == 201)
        });
    }

    let created = try_join_all(requests).await?.into_iter().filter(|created| *created).count();
    ensure!(created <= PODS_MAX, "{created} Pods are created");
    wait_for_used(PODS_MAX).await?;

    let pods = admin.get(PODS).await?.expect(200)?;
    ensure!(items(&pods).count() == PODS_MAX, "{pods}");
    let own: Vec<&Value> = items(&pods).filter(|pod| pod["metadata"]["ownerReferences"].is_null()).collect();
    ensure!(own.len() == created, "{created} were created, and there are {}", own.len());

    for pod in own {
        let name = pod["metadata"]["name"].as_str().unwrap_or_default();
        admin.delete(&format!("{PODS}/{name}")).await?.expect(200)?;
    }
    wait_for_used(5).await?;

    cluster.passed();
    Ok(())
}
