//! [`Bystanders`]: checks that no Pod is evicted because of a fault of the control plane.
//!
//! The bystanders are the Pods of a separate tenant's cluster, on two simulated nodes that never fail. The nodes send
//! their heartbeats only to the replica that is the leader at the start. Their cluster evicts Pods after seven seconds
//! without a heartbeat, so that a short outage has the effect that a long one has with the default settings.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::run::Planted;
use crate::client::{Client, PODS};
use crate::cluster::{Cluster, items, text};
use crate::oracle::{Promise, Violation};
use crate::tenant::Tenant;
use crate::wait::until;

const NODES: [&str; 2] = ["bystander-1", "bystander-2"];
const NODE_TIMEOUT_SECS: u32 = 5;
const GRACE_SECS: u32 = 2;
const HEARTBEAT: Duration = Duration::from_millis(500);

pub(super) struct Bystanders {
    /// The URL path that lists the Pods.
    pods: String,
    /// The Pods and their nodes before the faults.
    before: BTreeSet<String>,
    /// The tasks that send the nodes' heartbeats. They end when this is dropped.
    _heartbeats: JoinSet<()>,
}

impl Bystanders {
    /// Runs a Pod without an owner on each node, and two more Pods as a workload of quiltd's own REST API.
    ///
    /// If `planted` is the deliberate bug `HeartbeatsLost`, one node stops its heartbeats, so that this check must
    /// fail.
    pub(super) async fn start(cluster: &Cluster, planted: Option<Planted>) -> Result<Self> {
        let leader = until("a leader", || cluster.presumed_leader()).await?;
        let settings = json!({"name": "bystanders", "pod_cidr": "10.199.0.0/16",
            "node_timeout_secs": NODE_TIMEOUT_SECS, "placement_grace_secs": GRACE_SECS});
        let tenant = Tenant::create(cluster.tenants(&[leader])?, &settings).await?;
        let pods = tenant.kubernetes_path(PODS);

        let mut heartbeats = JoinSet::new();
        let mut last_heartbeat = None;
        for name in NODES {
            let node = tenant.register(name).await?;
            let client = node.next();
            let path = node.path("heartbeat");
            last_heartbeat = Some(heartbeats.spawn(async move {
                loop {
                    let _unavailable = client.post(&path, &json!({"state": "ready"})).await;
                    tokio::time::sleep(HEARTBEAT).await;
                }
            }));
        }

        tenant.run("workload", NODES.len()).await?;
        for name in NODES {
            let tolerations = ["unreachable", "not-ready"].map(|taint| {
                json!({"key": format!("node.kubernetes.io/{taint}"), "operator": "Exists", "effect": "NoExecute",
                    "tolerationSeconds": GRACE_SECS})
            });
            let spec = json!({"nodeName": name, "tolerations": tolerations, "containers": [{"name": "main", "image": "none"}]});
            tenant.next().post(&pods, &json!({"metadata": {"name": name}, "spec": spec})).await?.expect(201)?;
        }

        let before = until("all bystanders have a node", || async {
            let placed = list_placed(tenant.next(), &pods).await?;
            ensure!(placed.len() == NODES.len() * 2, "{placed:?}");
            Ok(placed)
        })
        .await?;

        if let (Some(Planted::HeartbeatsLost), Some(last_heartbeat)) = (planted, last_heartbeat) {
            last_heartbeat.abort();
        }

        Ok(Self { pods, before, _heartbeats: heartbeats })
    }

    /// Returns a violation if a Pod was evicted. Must be called after the faults. An eviction cannot be undone, so one
    /// list is enough.
    pub(super) async fn finish(self, cluster: &Cluster) -> Result<Option<Violation>> {
        let tenant = cluster.tenant(until("a leader", || cluster.presumed_leader()).await?)?;
        let now = until("the bystanders are listed", || list_placed(&tenant, &self.pods)).await?;

        let evicted: Vec<&str> = self.before.difference(&now).map(String::as_str).collect();
        let explanation = format!("their nodes never failed: {}", evicted.join(", "));
        Ok((!evicted.is_empty()).then(|| Violation::new(Promise::G23, "no Pod is evicted", explanation)))
    }
}

/// Returns the name, the uid and the node of each Pod that is bound and not being deleted.
async fn list_placed(tenant: &Client, pods: &str) -> Result<BTreeSet<String>> {
    let list = tenant.get(pods).await?.expect(200)?;

    let describe = |pod: &Value| {
        let metadata = &pod["metadata"];
        let node = pod["spec"]["nodeName"].as_str()?;
        let description = format!("{} ({}) on {node}", text(&metadata["name"]), text(&metadata["uid"]));
        metadata["deletionTimestamp"].is_null().then_some(description)
    };
    Ok(items(&list).filter_map(describe).collect())
}
