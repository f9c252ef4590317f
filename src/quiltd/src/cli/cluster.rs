//! `quiltd cluster`: a tenant's Quilt clusters, and the join tokens for their nodes.

use std::time::Duration;

use clap::Subcommand;
use reqwest::Method;
use serde_json::{Map, Value, json};

use crate::cli::client::{Connection, duration};
use crate::cli::confirm::Confirm;
use crate::cli::find;
use crate::cli::format::Output;
use crate::exit::Failure;
use crate::output;

/// Create, list and delete Quilt clusters, and create join tokens for nodes.
///
/// --token-file names the key of the tenant that owns the cluster; only set needs the admin key. A cluster is given by
/// its name or its ID.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd cluster create prod --pod-cidr 10.42.0.0/16 --node-cidr-prefix 24 --token-file acme.key\n  quiltd cluster join-token prod --token-file acme.key -o jsonpath={.join_token} > join.token"
)]
pub(crate) struct Cluster {
    #[command(subcommand)]
    verb: Verb,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Create a cluster, with a virtual Kubernetes API of its own.
    #[command(
        after_help = "Examples:\n  quiltd cluster create prod --pod-cidr 10.42.0.0/16 --node-cidr-prefix 24 --token-file acme.key"
    )]
    Create {
        /// Name of the cluster, unique within the tenant.
        name: String,
        /// IP range of the cluster's pods.
        #[arg(long, value_name = "CIDR")]
        pod_cidr: String,
        /// Prefix length of the part of --pod-cidr that each node gets.
        #[arg(long, value_name = "BITS")]
        node_cidr_prefix: u8,
    },
    /// List the tenant's clusters.
    #[command(after_help = "Examples:\n  quiltd cluster list --token-file acme.key\n  quiltd cluster list -o json")]
    List,
    /// Create a join token, with which hosts join a cluster as nodes. It is shown once.
    #[command(
        after_help = "Examples:\n  quiltd cluster join-token default\n  quiltd cluster join-token prod --uses 20 --ttl 2h -o jsonpath={.join_token} > join.token"
    )]
    JoinToken {
        /// Name or ID of the cluster.
        cluster: String,
        /// How many nodes may join with the token.
        #[arg(long, default_value_t = 1, value_name = "N")]
        uses: u32,
        /// How long the token is valid, such as 10m or 2h.
        #[arg(long, default_value = "1h", value_parser = duration, value_name = "DURATION")]
        ttl: Duration,
    },
    /// Set a cluster's timeouts for nodes that send no heartbeats. Needs the admin key.
    #[command(after_help = "Examples:\n  quiltd cluster set default --node-timeout 40s --placement-grace 2m")]
    Set {
        /// ID of the cluster.
        cluster: String,
        /// Time without a heartbeat after which a node is marked not ready.
        #[arg(long, value_parser = duration, value_name = "DURATION")]
        node_timeout: Option<Duration>,
        /// Time after that until the placements of workloads move to other nodes.
        #[arg(long, value_parser = duration, value_name = "DURATION")]
        placement_grace: Option<Duration>,
        /// The same for new Kubernetes Pods without tolerations of their own.
        #[arg(long, value_parser = duration, value_name = "DURATION")]
        pod_toleration: Option<Duration>,
    },
    /// Delete a cluster with its nodes and everything in it. Asks for confirmation.
    #[command(after_help = "Examples:\n  quiltd cluster delete prod --token-file acme.key")]
    Delete {
        /// Name or ID of the cluster.
        cluster: String,
        #[command(flatten)]
        confirm: Confirm,
    },
}

const CLUSTERS: &str = "/api/clusters";
const TIMEOUTS: [&str; 3] = ["node_timeout_secs", "placement_grace_secs", "pod_toleration_secs"];

impl Cluster {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        match &self.verb {
            Verb::Create { name, pod_cidr, node_cidr_prefix } => {
                let body = json!({ "name": name, "pod_cidr": pod_cidr, "node_cidr_prefix": node_cidr_prefix });
                let created = self.connection.request(&Method::POST, CLUSTERS, Some(&body))?;
                self.output.show(&created, |created| table(std::slice::from_ref(created)))
            }
            Verb::List => {
                let list = self.connection.request(&Method::GET, CLUSTERS, None)?;
                self.output.show(&list, |list| table(list["clusters"].as_array().map_or(&[], Vec::as_slice)))
            }
            Verb::JoinToken { cluster, uses, ttl } => {
                let path = format!("{CLUSTERS}/{}/join-tokens", self.id(cluster)?);
                let body = json!({ "max_uses": uses, "ttl_secs": ttl.as_secs() });
                let created = self.connection.request(&Method::POST, &path, Some(&body))?;
                self.output.show(&created, |created| {
                    let row = [&created["cluster_id"], &created["max_uses"], &created["join_token"]].map(text).to_vec();
                    output::table(&["CLUSTER", "USES", "JOIN TOKEN (shown once)"], &[row]);
                })
            }
            Verb::Set { cluster, node_timeout, placement_grace, pod_toleration } => {
                let mut change = Map::new();
                for (name, time) in TIMEOUTS.into_iter().zip([node_timeout, placement_grace, pod_toleration]) {
                    change.extend(time.map(|time| (name.to_owned(), json!(time.as_secs()))));
                }
                if change.is_empty() {
                    return Err(Failure::Usage(
                        "--node-timeout, --placement-grace or --pod-toleration is required".into(),
                    )
                    .into());
                }
                let path = format!("/api/admin/clusters/{cluster}");
                let set = self.connection.request(&Method::PATCH, &path, Some(&Value::Object(change)))?;
                anyhow::ensure!(
                    pod_toleration.is_none() || !set["pod_toleration_secs"].is_null(),
                    "--pod-toleration had no effect: the replica is of an earlier release; upgrade it first"
                );
                self.output.show(&set, |set| {
                    let row = std::iter::once("id").chain(TIMEOUTS).map(|field| text(&set[field])).collect();
                    output::table(
                        &["CLUSTER", "NODE TIMEOUT (s)", "PLACEMENT GRACE (s)", "POD TOLERATION (s)"],
                        &[row],
                    );
                })
            }
            Verb::Delete { cluster, confirm } => {
                let id = self.id(cluster)?;
                confirm.ask(&format!("delete cluster '{cluster}', its nodes and everything in it?"))?;
                self.connection.request(&Method::DELETE, &format!("{CLUSTERS}/{id}"), None)?;
                output::note(&format!("cluster '{cluster}' deleted"));
                Ok(())
            }
        }
    }

    /// The ID of a cluster given by name or ID.
    fn id(&self, cluster: &str) -> anyhow::Result<String> {
        find::cluster(&self.connection.request(&Method::GET, CLUSTERS, None)?, cluster)
    }
}

fn table(clusters: &[Value]) {
    let columns = ["id", "name", "pod_cidr", "node_cidr_prefix"];
    let rows: Vec<_> = clusters.iter().map(|cluster| columns.map(|column| text(&cluster[column])).to_vec()).collect();
    output::table(&["CLUSTER", "NAME", "POD CIDR", "NODE PREFIX"], &rows);
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}
