//! `quiltd node`: the nodes of a tenant's cluster.

use std::time::Duration;

use clap::Subcommand;
use reqwest::Method;
use serde_json::Value;

use crate::cli::client::{block_on, duration};
use crate::cli::confirm::Confirm;
use crate::cli::format::{Detail, Output};
use crate::cli::listing::{self, Resource, age, text};
use crate::cli::placement::Placements;
use crate::cli::scope::{Scope, TenantCluster};
use crate::cli::{find, wait};
use crate::output;

/// List, watch, drain and delete the nodes of a cluster.
///
/// A node is given by its name or its ID. Hosts join as nodes with quiltd agent and a token of quiltd cluster
/// join-token.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd node list\n  quiltd node drain node-1 --wait\n  quiltd node watch --cluster prod --token-file acme.key"
)]
pub(crate) struct Node {
    #[command(subcommand)]
    verb: Verb,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    scope: Scope,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// List nodes, oldest first.
    #[command(after_help = "Examples:\n  quiltd node list\n  quiltd node list -o wide")]
    List,
    /// Show a node and the placements on it.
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
    /// Move all placements to other nodes, and schedule no new ones. quiltd node uncordon ends this.
    #[command(after_help = "Examples:\n  quiltd node drain node-1\n  quiltd node drain node-1 --wait --patience 10m")]
    Drain {
        /// Names or IDs of the nodes.
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Wait until no container is left on the nodes.
        #[arg(long)]
        wait: bool,
        /// How long to wait, such as 90s or 10m.
        #[arg(long, default_value = "5m", value_parser = duration, value_name = "DURATION")]
        patience: Duration,
    },
    /// Schedule placements on a drained or cordoned node again.
    #[command(after_help = "Examples:\n  quiltd node uncordon node-1")]
    Uncordon {
        /// Names or IDs of the nodes.
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Delete a node. Its placements move at once, and its host can join again only with a join token. Asks for
    /// confirmation.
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
                Verb::List => listing::list(&cluster, Nodes::default(), &self.output).await,
                Verb::Get { node } => self.get(&cluster, node).await,
                Verb::Watch { nodes } => listing::watch(&cluster, Nodes { wanted: nodes.clone() }, &self.output).await,
                Verb::Drain { nodes, wait, patience } => {
                    let nodes = named(&cluster, nodes).await?;
                    act(&cluster, &nodes, "drain", "is draining").await?;
                    if *wait { wait::until_empty(&cluster, &nodes, *patience).await } else { Ok(()) }
                }
                Verb::Uncordon { nodes } => {
                    act(&cluster, &named(&cluster, nodes).await?, "uncordon", "accepts placements again").await
                }
                Verb::Delete { nodes, confirm } => delete(&cluster, &named(&cluster, nodes).await?, *confirm).await,
            }
        })
    }

    async fn get(&self, cluster: &TenantCluster, word: &str) -> anyhow::Result<()> {
        let node = named(cluster, &[word.to_owned()]).await?.remove(0);
        let response = cluster.get(&format!("nodes/{}", find::id(&node))).await?;
        let Some(detail) = self.output.detail() else { return self.output.show(&response, |_| {}) };
        listing::table(&Nodes::default(), std::slice::from_ref(&response["node"]), detail);
        Placements::print_of(cluster, |placement| placement["node_id"] == node["id"], detail).await
    }
}

/// The nodes that the user names. If one does not exist, nothing has been done to the others yet.
async fn named(cluster: &TenantCluster, words: &[String]) -> anyhow::Result<Vec<Value>> {
    find::objects(&cluster.list("nodes").await?, "node", words)
}

/// Sends an action to each node, and reports the result.
async fn act(cluster: &TenantCluster, nodes: &[Value], action: &str, result: &str) -> anyhow::Result<()> {
    for node in nodes {
        cluster.send(&Method::POST, &format!("nodes/{}/{action}", find::id(node)), None).await?;
        output::note(&format!("node '{}' {result}", output::printable(&text(&node["name"]))));
    }
    Ok(())
}

async fn delete(cluster: &TenantCluster, nodes: &[Value], confirm: Confirm) -> anyhow::Result<()> {
    let names: Vec<String> =
        nodes.iter().map(|node| format!("'{}'", output::printable(&text(&node["name"])))).collect();
    confirm.ask(&format!("delete node {} and move all placements away?", names.join(", ")))?;
    for (node, name) in nodes.iter().zip(names) {
        cluster.send(&Method::DELETE, &format!("nodes/{}", find::id(node)), None).await?;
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
    const PLURAL: &'static str = "nodes";
    const WATCHED: &'static [&'static str] = &["api/v1/nodes"];
    const COLUMNS: &'static [&'static str] = &["NAME", "STATE", "ADDRESS", "GPUS", "VERSION", "AGE"];
    const WIDE: &'static [&'static str] = &["ID", "PUBLIC ADDRESS", "LABELS", "TAINTS", "LAST HEARTBEAT"];

    fn row(&self, node: &Value, detail: Detail, now: i64) -> Vec<String> {
        let mut row = vec![
            text(&node["name"]),
            state(node),
            text(if node["private_ip"].is_null() { &node["public_ip"] } else { &node["private_ip"] }),
            node["gpu_inventory"].as_array().map_or(0, Vec::len).to_string(),
            text(&node["agent_version"]),
            age(&node["created_at"], now),
        ];
        if detail == Detail::Wide {
            let labels = node["labels"].as_object().into_iter().flatten();
            let taints = node["taints"].as_array().into_iter().flatten();
            row.extend([
                text(&node["id"]),
                text(&node["public_ip"]),
                joined(labels.map(|(name, value)| format!("{name}={}", value.as_str().unwrap_or_default()))),
                joined(taints.map(|taint| {
                    let field = |name: &str| taint[name].as_str().unwrap_or_default();
                    format!("{}={}:{}", field("key"), field("value"), field("effect"))
                })),
                age(&node["last_heartbeat_at"], now),
            ]);
        }
        row
    }

    fn accepts(&self, node: &Value) -> bool {
        find::is_wanted(node, &self.wanted)
    }
}

/// A node that is ready but cordoned gets no placements, which `state` alone does not show.
fn state(node: &Value) -> String {
    let cordoned = node["state"] == "ready" && node["schedulable"] == false;
    format!("{}{}", text(&node["state"]), if cordoned { ", cordoned" } else { "" })
}

fn joined(texts: impl Iterator<Item = String>) -> String {
    let texts: Vec<String> = texts.collect();
    if texts.is_empty() { "-".to_owned() } else { texts.join(",") }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn nodes_are_rows() {
        let node = json!({"id": "n-1", "name": "gpu-1", "state": "ready", "schedulable": false, "private_ip": null,
            "public_ip": "203.0.113.10", "agent_version": "1.2", "gpu_inventory": [{"id": "a"}, {"id": "b"}],
            "labels": {"zone": "a", "rack": "1"}, "taints": [{"key": "k", "value": "", "effect": "NoSchedule"}],
            "created_at": 100, "last_heartbeat_at": null});
        let row = Nodes::default().row(&node, Detail::Wide, 400);
        assert_eq!(row[..6], ["gpu-1", "ready, cordoned", "203.0.113.10", "2", "1.2", "5m"]);
        assert_eq!(row[6..], ["n-1", "203.0.113.10", "rack=1,zone=a", "k=:NoSchedule", "-"]);
        assert_eq!(row.len(), Nodes::COLUMNS.len() + Nodes::WIDE.len());
        assert_eq!(Nodes::default().row(&json!({}), Detail::Screen, 0), ["-", "-", "-", "0", "-", "-"]);
    }

    #[test]
    fn nodes_are_chosen_by_name_or_id() {
        let nodes = Nodes { wanted: vec!["a".into()] };
        let is = |id: &str, name: &str| nodes.accepts(&json!({"id": id, "name": name}));
        assert!(is("1", "a") && is("a", "b") && !is("1", "b"));
    }
}
