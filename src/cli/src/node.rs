//! `quiltd node`: lists, watches, cordons, drains and deletes the nodes of a tenant's cluster.
//!
//! A *placement* is one replica of a workload on a node. For a Kubernetes workload it is a Pod.

use std::time::Duration;

use clap::Subcommand;
use quilt_api_types::Verbatim;
use quilt_api_types::nodes::{self, NodeDetails, NodeProblem, NodeState};
use quilt_host::exit::Failure;
use quilt_host::output;
use reqwest::Method;
use serde::de::IgnoredAny;
use serde_json::json;

use crate::client::{block_on, duration};
use crate::confirm::Confirm;
use crate::format::{Detail, Output};
use crate::listing::{self, Resource, age, cell};
use crate::placement::Placements;
use crate::scope::{Scope, TenantCluster};
use crate::{find, wait};

/// List, watch, cordon, drain and delete the nodes of a cluster.
///
/// A node is given by its name or its ID. Hosts join as nodes with quiltd agent and a token from quiltd cluster
/// join-token.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd node list\n  quiltd node drain node-1 --wait\n  quiltd node watch --cluster prod --token-file acme.key"
)]
pub(crate) struct Node {
    #[command(subcommand)]
    verb: NodeVerb,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    scope: Scope,
}

#[derive(Debug, Subcommand)]
enum NodeVerb {
    /// List nodes, oldest first.
    #[command(after_help = "Examples:\n  quiltd node list\n  quiltd node list -o wide")]
    List,
    /// Show a node, its problems, and the placements (Pods) on it.
    #[command(after_help = "Examples:\n  quiltd node get node-1\n  quiltd node get node-1 -o yaml")]
    Get {
        /// Name or ID of the node.
        node: String,
    },
    /// Print nodes, and then every change, until Ctrl-C.
    #[command(after_help = "Examples:\n  quiltd node watch\n  quiltd node watch node-1 -o json")]
    Watch {
        /// Names or IDs of nodes; all by default.
        nodes: Vec<String>,
    },
    /// Schedule no new Pods on a node, until quiltd node uncordon. The Pods on the node stay.
    #[command(after_help = "Examples:\n  quiltd node cordon node-1")]
    Cordon {
        /// Names or IDs of the nodes.
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Move all Pods of a node to other nodes, and schedule no new ones there until quiltd node uncordon.
    #[command(
        after_help = "Examples:\n  quiltd node drain node-1\n  quiltd node drain node-1 --wait --wait-timeout 10m"
    )]
    Drain {
        /// Names or IDs of the nodes.
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Wait until no container is left on the nodes.
        #[arg(long)]
        wait: bool,
        /// How long to wait, such as 90s or 10m.
        #[arg(long, alias = "patience", default_value = "5m", value_parser = duration, value_name = "DURATION")]
        wait_timeout: Duration,
    },
    /// Schedule Pods on a drained or cordoned node again.
    #[command(after_help = "Examples:\n  quiltd node uncordon node-1")]
    Uncordon {
        /// Names or IDs of the nodes.
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Delete a node. Its Pods move to other nodes at once, and its host can join again only with a join token. Asks
    /// for confirmation.
    #[command(after_help = "Examples:\n  quiltd node delete node-1\n  quiltd node delete node-1 node-2 --yes")]
    Delete {
        /// Names or IDs of the nodes.
        #[arg(required = true)]
        nodes: Vec<String>,
        #[command(flatten)]
        confirm: Confirm,
    },
}

impl Node {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        block_on(async {
            let cluster = self.scope.open().await?;
            match &self.verb {
                NodeVerb::List => listing::list(&cluster, Nodes::default(), &self.output).await,
                NodeVerb::Get { node } => self.get(&cluster, node).await,
                NodeVerb::Watch { nodes } => {
                    listing::watch(&cluster, Nodes { wanted: nodes.clone() }, &self.output).await
                }
                NodeVerb::Cordon { nodes } => cordon(&cluster, &named(&cluster, nodes).await?).await,
                NodeVerb::Drain { nodes, wait, wait_timeout } => {
                    let nodes = named(&cluster, nodes).await?;
                    act(&cluster, &nodes, "drain", "is draining").await?;
                    if *wait { wait::wait_drained(&cluster, &nodes, *wait_timeout).await } else { Ok(()) }
                }
                NodeVerb::Uncordon { nodes } => {
                    act(&cluster, &named(&cluster, nodes).await?, "uncordon", "accepts placements again").await
                }
                NodeVerb::Delete { nodes, confirm } => delete(&cluster, &named(&cluster, nodes).await?, *confirm).await,
            }
        })
    }

    async fn get(&self, cluster: &TenantCluster, word: &str) -> anyhow::Result<()> {
        let node = named(cluster, &[word.to_owned()]).await?.remove(0);
        let response: Verbatim<NodeDetails> = cluster.get(&format!("nodes/{}", node.id)).await?;
        let Some(detail) = self.output.detail() else { return self.output.show(&response, |_| {}) };

        listing::table(&Nodes::default(), [&response.node], detail);
        for NodeProblem { condition, message } in &response.node.problems {
            output::line(&output::printable(&format!("{condition}: {message}")));
        }
        Placements::on_node(&node.id).print(cluster, detail).await
    }
}

/// Finds all nodes that the user names before any is changed, so that a wrong name changes nothing.
async fn named(cluster: &TenantCluster, words: &[String]) -> anyhow::Result<Vec<Verbatim<nodes::Node>>> {
    find::objects(&cluster.list_candidates(words).await?, "node", words)
}

/// Sends an action to each node, and reports the result.
async fn act(
    cluster: &TenantCluster,
    nodes: &[Verbatim<nodes::Node>],
    action: &str,
    result: &str,
) -> anyhow::Result<()> {
    for node in nodes {
        cluster.execute(&Method::POST, &format!("nodes/{}/{action}", node.id)).await?;
        output::note(&format!("node '{}' {result}", output::printable(&node.name)));
    }
    Ok(())
}

/// Marks the nodes unschedulable, as `kubectl cordon` does. The Kubernetes Node is found by its UID, which equals the
/// node's ID in the Quilt API. The node's name may differ between the two APIs.
async fn cordon(cluster: &TenantCluster, nodes: &[Verbatim<nodes::Node>]) -> anyhow::Result<()> {
    let all = cluster.metadata("api/v1/nodes").await?;
    for node in nodes {
        let shown = output::printable(&node.name);
        let name = all.iter().find(|metadata| metadata["uid"] == node.id).and_then(|found| found["name"].as_str());
        let name = name.ok_or_else(|| Failure::NotFound(format!("node '{shown}' was deleted")))?;

        let path = cluster.kubernetes(&format!("api/v1/nodes/{name}?fieldManager=quiltd"));
        let IgnoredAny =
            cluster.session.request(&Method::PATCH, &path, &json!({"spec": {"unschedulable": true}})).await?;
        output::note(&format!("node '{shown}' accepts no new placements"));
    }
    Ok(())
}

async fn delete(cluster: &TenantCluster, nodes: &[Verbatim<nodes::Node>], confirm: Confirm) -> anyhow::Result<()> {
    let names: Vec<String> = nodes.iter().map(|node| format!("'{}'", output::printable(&node.name))).collect();
    confirm.ask(&format!("delete node {} and move all placements away?", names.join(", ")))?;

    for (node, name) in nodes.iter().zip(names) {
        cluster.execute(&Method::DELETE, &format!("nodes/{}", node.id)).await?;
        output::note(&format!("node {name} deleted"));
    }
    Ok(())
}

#[derive(Default)]
struct Nodes {
    /// Names or IDs; all nodes if empty.
    wanted: Vec<String>,
}

impl Resource for Nodes {
    type Item = nodes::Node;

    const WATCHED: &'static [&'static str] = &["api/v1/nodes"];
    const COLUMNS: &'static [&'static str] = &["NAME", "STATE", "ADDRESS", "GPUS", "VERSION", "AGE"];
    const WIDE: &'static [&'static str] = &["ID", "PUBLIC ADDRESS", "LABELS", "TAINTS", "LAST HEARTBEAT"];

    fn row(&self, node: &nodes::Node, detail: Detail, now: i64) -> Vec<String> {
        let mut row = vec![
            node.name.clone(),
            state(node),
            cell(node.private_ip.as_ref().or(node.public_ip.as_ref())),
            node.gpu_inventory.len().to_string(),
            cell(node.agent_version.as_ref()),
            age(node.created_at, now),
        ];
        if detail == Detail::Wide {
            row.extend([
                node.id.clone(),
                cell(node.public_ip.as_ref()),
                joined(node.labels.iter().map(|(name, value)| format!("{name}={value}"))),
                joined(node.taints.iter().map(|taint| format!("{}={}:{}", taint.key, taint.value, taint.effect))),
                cell(node.last_heartbeat_at.map(|at| age(at, now))),
            ]);
        }
        row
    }

    fn accepts(&self, node: &nodes::Node) -> bool {
        find::is_wanted(node, &self.wanted)
    }
}

/// Returns the text for the column STATE. It adds what the word `ready` alone would hide.
fn state(node: &nodes::Node) -> String {
    let mut words = vec![node.state.name()];
    if node.state == NodeState::Ready && !node.schedulable {
        words.push("cordoned");
    }

    words.extend(node.problems.iter().map(|problem| problem.condition.as_str()));
    words.join(", ")
}

fn joined(texts: impl Iterator<Item = String>) -> String {
    cell(Some(texts.collect::<Vec<_>>().join(",")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::format::typed;

    #[test]
    fn nodes_are_rows() {
        let node = json!({"id": "n-1", "name": "gpu-1", "state": "ready", "schedulable": false, "private_ip": null,
            "public_ip": "203.0.113.10", "agent_version": "1.2", "gpu_inventory": [{"id": "a"}, {"id": "b"}],
            "labels": {"zone": "a", "rack": "1"}, "taints": [{"key": "k", "value": "", "effect": "NoSchedule"}],
            "created_at": 100, "last_heartbeat_at": null});

        let row = Nodes::default().row(&typed(node), Detail::Wide, 400);
        assert_eq!(row[..6], ["gpu-1", "ready, cordoned", "203.0.113.10", "2", "1.2", "5m"]);
        assert_eq!(row[6..], ["n-1", "203.0.113.10", "rack=1,zone=a", "k=:NoSchedule", "-"]);
        assert_eq!(row.len(), Nodes::COLUMNS.len() + Nodes::WIDE.len());

        let bare = typed(json!({"name": "n", "state": "registered"}));
        assert_eq!(Nodes::default().row(&bare, Detail::Screen, 0), ["n", "registered", "-", "0", "-", "0s"]);
    }

    #[test]
    fn nodes_are_chosen_by_name_or_id() {
        let nodes = Nodes { wanted: vec!["a".into()] };
        let is = |id: &str, name: &str| nodes.accepts(&typed(json!({"id": id, "name": name})));
        assert!(is("1", "a"));
        assert!(is("a", "b"));
        assert!(!is("1", "b"));
    }
}
