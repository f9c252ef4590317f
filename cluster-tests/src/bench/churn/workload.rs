//! [`Workload`]: the load of the churn run, a test for leaks that lasts for hours. It creates and deletes clusters,
//! namespaces, custom resource definitions, Jobs and nodes, and uses no name twice.
//!
//! A *cluster* is one of the many Kubernetes clusters that one control plane serves. Each *round* fills a new cluster,
//! and adds the same objects to one cluster that lasts for the whole run. In that cluster the objects are deleted one
//! by one, since the deletion of a cluster would also free what has leaked within it.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::client::Client;
use crate::cluster::{condition, text};
use crate::tenant::Tenant;
use crate::wait::until;

const NAMESPACES: &str = "/api/v1/namespaces";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

pub struct Workload {
    clients: Vec<Client>,
    lasting: Tenant,
    size: usize,
    /// The paths that delete the objects of each round whose objects still exist. The oldest round comes first.
    rounds: VecDeque<Vec<String>>,
}

impl Workload {
    /// Creates the cluster that lasts. The workload will keep the objects of the last `size` rounds.
    pub async fn start(clients: Vec<Client>, size: usize) -> Result<Self> {
        let lasting = create_cluster(&clients).await?;
        Ok(Self { clients, lasting, size, rounds: VecDeque::new() })
    }

    /// Creates the objects of one round, and deletes those of the oldest. Every request is repeated if it fails, so
    /// that an election does not end a run of hours.
    pub async fn run_round(&mut self) -> Result<()> {
        let cluster = create_cluster(&self.clients).await?;
        let (mut paths, _) = tokio::try_join!(create_objects(&self.lasting), create_objects(&cluster))?;
        paths.push(cluster.path(""));
        self.rounds.push_back(paths);

        if self.rounds.len() > self.size {
            for path in self.rounds.pop_front().unwrap_or_default() {
                delete_object(&self.lasting, &path).await?;
            }
        }
        Ok(())
    }
}

fn draw_name() -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    format!("churn-{}", NEXT.fetch_add(1, Ordering::Relaxed))
}

async fn create_cluster(clients: &[Client]) -> Result<Tenant> {
    until("a cluster is created", || async {
        // The node timeout is long, so that nodes stay ready although each sends only one heartbeat.
        Tenant::create(clients.to_vec(), &json!({"name": draw_name(), "node_timeout_secs": 3_600})).await
    })
    .await
}

/// Creates a node, a namespace, a definition with an object, and a Job that completes. Returns the paths that delete
/// them.
async fn create_objects(cluster: &Tenant) -> Result<Vec<String>> {
    let node = until("a node joins", || async { cluster.register(&draw_name()).await }).await?;
    until("the node is ready", || node.beat()).await?;

    let name = draw_name();
    let namespace = create_object(cluster, NAMESPACES, &json!({"metadata": {"name": name}})).await?;

    let group = format!("{name}.example.com");
    let definition = create_object(cluster, DEFINITIONS, &build_definition(&group)).await?;
    let widget = json!({"apiVersion": format!("{group}/v1"), "kind": "Widget", "metadata": {"name": name}, "size": 1});
    create_object(cluster, &format!("/apis/{group}/v1/namespaces/{name}/widgets"), &widget).await?;
    cluster.next().wait_for(&cluster.kubernetes_path("/apis"), 200).await?;

    run_job(cluster, &name).await?;
    until("the node reads its placements", || node.assigned()).await?;

    Ok(vec![namespace, definition, cluster.path(&format!("/nodes/{}", node.id))])
}

fn build_definition(group: &str) -> Value {
    let schema = json!({"type": "object", "properties": {"size": {"type": "integer"}}});
    json!({
        "metadata": {"name": format!("widgets.{group}")},
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}],
        },
    })
}

/// Creates a Job with the name of its namespace, and lets its Pod succeed once that has a node.
async fn run_job(cluster: &Tenant, name: &str) -> Result<()> {
    let pod_spec = json!({"restartPolicy": "Never", "containers": [{"name": "a", "image": "a", "command": ["true"]}]});
    let job = json!({"metadata": {"name": name}, "spec": {"template": {"spec": pod_spec}}});
    let job_path = create_object(cluster, &format!("/apis/batch/v1/namespaces/{name}/jobs"), &job).await?;

    let pods_path = cluster.kubernetes_path(&format!("{NAMESPACES}/{name}/pods"));
    let selected = format!("{pods_path}?labelSelector=job-name={name}");
    let is_bound = |pods: &Value| pods["items"][0]["spec"]["nodeName"].is_string();
    let pods = cluster.next().wait_until("the Pod of a Job is bound", &selected, is_bound).await?;

    let status_path = format!("{pods_path}/{}/status", text(&pods["items"][0]["metadata"]["name"]));
    let succeeded = json!({"status": {"phase": "Succeeded"}});
    until("the Pod succeeds", || async { cluster.next().patch(&status_path, &succeeded).await?.expect(200) }).await?;
    cluster.next().wait_until("the Job is complete", &job_path, |job| condition(job, "Complete")).await.map(drop)
}

/// Creates an object, with retries, and returns its path.
async fn create_object(cluster: &Tenant, collection: &str, object: &Value) -> Result<String> {
    let collection = cluster.kubernetes_path(collection);
    until(&format!("POST {collection} succeeds"), || async {
        let reply = cluster.next().post(&collection, object).await?;
        ensure!(reply.status == 201 || reply.body["reason"] == "AlreadyExists", "{}", reply.body);
        Ok(format!("{collection}/{}", text(&object["metadata"]["name"])))
    })
    .await
}

async fn delete_object(tenant: &Tenant, path: &str) -> Result<()> {
    until(&format!("DELETE {path} succeeds"), || async {
        let reply = tenant.next().delete(path).await?;
        ensure!(reply.status.is_success() || reply.status == 404, "{}", reply.body);
        Ok(())
    })
    .await
}
