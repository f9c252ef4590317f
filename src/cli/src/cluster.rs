//! `quiltd cluster`: manages the clusters of a *tenant* (an account of the control plane), and the *join tokens* with
//! which hosts join these clusters as nodes.

use std::time::Duration;

use clap::Subcommand;
use quilt_api_types::Verbatim;
use quilt_api_types::clusters::{
    self, ClusterSettings, Clusters, DeletedClusters, JoinToken, JoinTokenInfo, JoinTokens, NewCluster, NewJoinToken,
};
use quilt_host::exit::Failure;
use quilt_host::output;
use quilt_kube_api::store::cidr::Ipv4Block;
use quilt_proto::ClusterId;
use reqwest::{Method, Url};

use crate::client::{Connection, duration, whole_seconds};
use crate::deletion::{self, Deletion};
use crate::find;
use crate::format::Output;
use crate::listing::{cell, timestamp};

/// Create, list and delete Quilt clusters, and manage join tokens for nodes.
///
/// --token-file names the key of the tenant that owns the cluster; only quiltd cluster set needs the admin key. A
/// cluster is given by its name or its ID; set takes only the ID.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd cluster create prod --pod-cidr 10.42.0.0/16 --node-cidr-prefix 24 --token-file acme.key\n  quiltd cluster join-token prod --token-file acme.key -o jsonpath={.join_token} > join.token"
)]
pub(crate) struct Cluster {
    #[command(subcommand)]
    verb: ClusterVerb,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Subcommand)]
enum ClusterVerb {
    /// Create a cluster, with a virtual Kubernetes API of its own.
    #[command(
        after_help = "Examples:\n  quiltd cluster create prod --pod-cidr 10.42.0.0/16 --node-cidr-prefix 24 --token-file acme.key\n  quiltd cluster create test-17 --pod-cidr 10.42.0.0/16 --node-cidr-prefix 24 --ttl 2h"
    )]
    Create {
        /// Name of the cluster, unique within the tenant.
        name: String,
        /// IP range of the cluster's pods.
        #[arg(long, value_name = "CIDR")]
        pod_cidr: String,
        /// IP range of the cluster's Services; 10.96.0.0/12 by default, or another range if --pod-cidr overlaps that.
        #[arg(long, value_name = "CIDR")]
        service_cidr: Option<String>,
        /// Prefix length of the part of --pod-cidr that each node gets.
        #[arg(long, default_value_t = clusters::NODE_CIDR_PREFIX, value_name = "BITS")]
        node_cidr_prefix: u8,
        /// Encrypt the traffic between the Pods of different nodes with WireGuard, which also connects nodes behind NAT.
        #[arg(long)]
        wireguard: bool,
        /// Delete the cluster after this time, such as 2h; by default the cluster does not expire.
        #[arg(long, value_parser = duration, value_name = "DURATION")]
        ttl: Option<Duration>,
    },
    /// List the tenant's clusters.
    #[command(after_help = "Examples:\n  quiltd cluster list --token-file acme.key\n  quiltd cluster list -o json")]
    List {
        /// List instead the deleted clusters that can still be undeleted.
        #[arg(long)]
        deleted: bool,
    },
    /// Create a join token, with which hosts join a cluster as nodes. The token is shown once.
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
    /// List the join tokens of a cluster, without their secrets.
    #[command(
        after_help = "Examples:\n  quiltd cluster join-tokens default\n  quiltd cluster join-tokens prod -o json"
    )]
    JoinTokens {
        /// Name or ID of the cluster.
        cluster: String,
    },
    /// Revoke a join token, effective at once on every replica. Nodes that have joined with it stay.
    #[command(after_help = "Examples:\n  quiltd cluster revoke-join-token prod 0d9f7a1e-6f0c-4f0e-9c53-3a7f1c0f5a11")]
    RevokeJoinToken {
        /// Name or ID of the cluster.
        cluster: String,
        /// ID of the token, as quiltd cluster join-tokens lists it.
        #[arg(value_parser = parse_token_id)]
        id: String,
    },
    /// Set a cluster's timeouts for nodes that send no heartbeats, or switch WireGuard on or off. Needs the admin key.
    #[command(
        after_help = "Examples:\n  quiltd cluster set default --node-timeout 40s --placement-grace 2m\n  quiltd cluster set default --wireguard on"
    )]
    Set {
        /// ID of the cluster.
        cluster: String,
        /// Time without a heartbeat after which a node is marked not ready.
        #[arg(long, value_parser = duration, value_name = "DURATION")]
        node_timeout: Option<Duration>,
        /// Time from when a node is marked not ready until the Pods of Quilt workloads move to other nodes.
        #[arg(long, value_parser = duration, value_name = "DURATION")]
        placement_grace: Option<Duration>,
        /// Time from when a node is marked not ready until its Kubernetes Pods are evicted. Applies to new Pods without
        /// tolerations of their own.
        #[arg(long, value_parser = duration, value_name = "DURATION")]
        pod_toleration: Option<Duration>,
        /// Whether the traffic between the Pods of different nodes goes through WireGuard.
        #[arg(long, value_name = "STATE")]
        wireguard: Option<Switch>,
    },
    Export(super::restore::Export),
    /// Delete a cluster with its nodes and everything in it. Asks for confirmation.
    #[command(
        after_help = "Examples:\n  quiltd cluster delete prod --token-file acme.key\n  quiltd cluster delete test-17 --now --yes"
    )]
    Delete {
        /// Name or ID of the cluster.
        cluster: String,
        #[command(flatten)]
        deletion: Deletion,
    },
    /// Bring back a cluster that was deleted within the last day, with everything in it. Its --ttl no longer applies.
    #[command(after_help = "Examples:\n  quiltd cluster undelete prod\n  quiltd cluster undelete prod --name prod-old")]
    Undelete {
        /// Name or ID of the deleted cluster. If several have this name, the one deleted last is taken.
        cluster: String,
        /// New name for the cluster, if its old name is in use.
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Switch {
    On,
    Off,
}

const CLUSTERS: &str = "/api/clusters";

impl Cluster {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        match &self.verb {
            ClusterVerb::Create { name, pod_cidr, service_cidr, node_cidr_prefix, wireguard, ttl } => {
                let name = name.clone();
                let pod_cidr = pod_cidr.clone();
                let service_cidr = service_cidr.clone();
                let node_cidr_prefix = Some(i64::from(*node_cidr_prefix));
                let ttl_secs = ttl.map(whole_seconds);
                self.create(&NewCluster {
                    name,
                    pod_cidr,
                    service_cidr,
                    node_cidr_prefix,
                    wireguard: wireguard.then_some(true),
                    ttl_secs,
                    ..NewCluster::default()
                })
            }
            ClusterVerb::List { deleted: true } => deletion::list::<DeletedClusters>(&self.connection, &self.output),
            ClusterVerb::List { deleted: false } => {
                self.output.show(&self.connection.get::<Verbatim<Clusters>>(CLUSTERS)?, |list| table(&list.clusters))
            }
            ClusterVerb::JoinToken { cluster, uses, ttl } => {
                let path = format!("{CLUSTERS}/{}/join-tokens", self.id(cluster)?);
                let body = NewJoinToken { max_uses: Some(i64::from(*uses)), ttl_secs: Some(whole_seconds(*ttl)) };
                let created: Verbatim<JoinToken> = self.connection.request(&Method::POST, &path, &body)?;
                self.output.show(&created, |token| {
                    let row = vec![token.cluster_id.clone(), token.max_uses.to_string(), token.join_token.clone()];
                    output::table(&["CLUSTER", "USES", "JOIN TOKEN (shown once)"], &[row]);
                })
            }
            ClusterVerb::JoinTokens { cluster } => {
                let path = format!("{CLUSTERS}/{}/join-tokens", self.id(cluster)?);
                self.output.show(&self.connection.get::<Verbatim<JoinTokens>>(&path)?, |list| {
                    print_join_tokens(&list.join_tokens);
                })
            }
            ClusterVerb::RevokeJoinToken { cluster, id } => {
                let path = format!("{CLUSTERS}/{}/join-tokens/{id}", self.id(cluster)?);
                self.connection.execute(&Method::DELETE, &path, &())?;
                output::note(&format!("join token {id} revoked"));
                Ok(())
            }
            ClusterVerb::Set { cluster, node_timeout, placement_grace, pod_toleration, wireguard } => {
                let change = ClusterSettings {
                    node_timeout_secs: node_timeout.map(whole_seconds),
                    placement_grace_secs: placement_grace.map(whole_seconds),
                    pod_toleration_secs: pod_toleration.map(whole_seconds),
                    wireguard: wireguard.map(|switch| switch == Switch::On),
                };
                if change == ClusterSettings::default() {
                    return Err(Failure::Usage(
                        "--node-timeout, --placement-grace, --pod-toleration or --wireguard is required".into(),
                    )
                    .into());
                }

                let path = format!("/api/admin/clusters/{cluster}");
                let set: Verbatim<clusters::Cluster> = self.connection.request(&Method::PATCH, &path, &change)?;
                check_wireguard(change.wireguard, &set)?;
                self.output.show(&set, |set| {
                    let timeouts =
                        [Some(set.node_timeout_secs), Some(set.placement_grace_secs), set.pod_toleration_secs];
                    let wireguard = if set.wireguard { "on" } else { "off" };
                    let row =
                        std::iter::once(set.id.clone()).chain(timeouts.map(cell)).chain([wireguard.into()]).collect();
                    output::table(
                        &["CLUSTER", "NODE TIMEOUT (s)", "PLACEMENT GRACE (s)", "POD TOLERATION (s)", "WIREGUARD"],
                        &[row],
                    );
                })
            }
            ClusterVerb::Export(export) => export.run(&self.connection, &self.output),
            ClusterVerb::Delete { cluster, deletion } => {
                deletion.run::<DeletedClusters>(&self.connection, cluster, self.id(cluster), |id| {
                    let is_built_in = id == ClusterId::built_in().as_str();
                    anyhow::ensure!(!deletion.dry_run || !is_built_in, "the built-in cluster cannot be deleted");
                    let contents = self.count_contents(id).map(|counts| format!(" ({counts})"));
                    // Only a dry run fails if the contents cannot be counted, because a cluster that is not readable
                    // can still be deleted.
                    let contents = if deletion.dry_run { contents? } else { contents.unwrap_or_default() };
                    Ok(format!("delete cluster '{cluster}' and everything in it{contents}"))
                })
            }
            ClusterVerb::Undelete { cluster, name } => {
                let undeleted: Verbatim<clusters::Cluster> =
                    deletion::undelete::<DeletedClusters, _>(&self.connection, cluster, name.clone())?;
                self.output.show(&undeleted, |undeleted| table(std::slice::from_ref(undeleted)))
            }
        }
    }

    fn create(&self, new: &NewCluster) -> anyhow::Result<()> {
        let created: Verbatim<clusters::Cluster> = self.connection.request(&Method::POST, CLUSTERS, new)?;
        check_wireguard(new.wireguard, &created)?;
        if let [Ok(pods), Ok(services)] = [&created.pod_cidr, &created.service_cidr].map(|it| Ipv4Block::parse(it)) {
            if pods.overlaps(services) {
                output::note(&format!(
                    "warning: {pods} overlaps the range of Services, {services}, so a Pod and a Service may get one \
                     address; create the cluster with another --pod-cidr or --service-cidr"
                ));
            }

            if let Some(warning) = crate::server::ranges::describe_small_range(pods, created.node_cidr_prefix) {
                output::note(&format!("warning: {warning}"));
            }

            let mut replicas =
                self.connection.address.iter().filter_map(|url| Url::parse(url).ok()?.host_str()?.parse().ok());
            if let Some(address) = replicas.find(|address| pods.contains(*address)) {
                output::note(&format!(
                    "warning: {pods} contains the replica {address}, so hosts in its network cannot run containers for this \
                     cluster; create it with another --pod-cidr"
                ));
            }
        }

        self.output.show(&created, |created| table(std::slice::from_ref(created)))
    }

    /// Counts what a cluster has, as a phrase such as `2 nodes, 4 namespaces, 1 pod`.
    fn count_contents(&self, id: &str) -> anyhow::Result<String> {
        let count = |one: &str| {
            let list: serde_json::Value = self.connection.get(&format!("/clusters/{id}/api/v1/{one}s?limit=1"))?;
            let more = match list["metadata"]["remainingItemCount"].as_u64() {
                Some(more) => more,
                // The server does not count the rest of a very long list.
                None if list["metadata"]["continue"].is_string() => return Ok(format!("many {one}s")),
                None => 0,
            };
            anyhow::Ok(output::counted(u64::from(list["items"][0].is_object()) + more, one, &format!("{one}s")))
        };
        Ok([count("node")?, count("namespace")?, count("pod")?].join(", "))
    }

    /// The ID of a cluster given by name or ID.
    fn id(&self, cluster: &str) -> anyhow::Result<String> {
        find::cluster(&self.connection.get(CLUSTERS)?, cluster)
    }
}

/// Fails if WireGuard was asked for and is off, as it is after a replica of an earlier release has ignored the field.
fn check_wireguard(wanted: Option<bool>, cluster: &clusters::Cluster) -> anyhow::Result<()> {
    anyhow::ensure!(
        wanted != Some(true) || cluster.wireguard,
        "WireGuard is off in the cluster '{}', because the replica is of an earlier release: upgrade all replicas, and \
         run quiltd cluster set {} --wireguard on",
        cluster.name,
        cluster.id,
    );
    Ok(())
}

/// Accepts only a token's ID, so that its secret cannot end up in a URL, which is logged.
fn parse_token_id(text: &str) -> Result<String, &'static str> {
    let id = uuid::Uuid::parse_str(text).map_err(|_| "expected an ID that quiltd cluster join-tokens lists")?;
    Ok(id.to_string())
}

fn print_join_tokens(tokens: &[JoinTokenInfo]) {
    let row = |token: &JoinTokenInfo| {
        let uses = format!("{}/{}", token.uses_left, token.max_uses);
        vec![token.token_id.clone(), uses, cell(timestamp(token.expires_at)), cell(token.key_id.as_ref())]
    };
    output::table(&["ID", "USES LEFT", "EXPIRES", "CREATED BY KEY"], &tokens.iter().map(row).collect::<Vec<_>>());
}

fn table(clusters: &[clusters::Cluster]) {
    let has_expiry = clusters.iter().any(|cluster| cluster.expires_at.is_some());
    let row = |clusters::Cluster { id, name, pod_cidr, node_cidr_prefix, expires_at, .. }: &clusters::Cluster| {
        let mut row = vec![id.clone(), name.clone(), pod_cidr.clone(), node_cidr_prefix.to_string()];
        if has_expiry {
            row.push(cell(expires_at.and_then(timestamp)));
        }
        row
    };

    let mut header = vec!["CLUSTER", "NAME", "POD CIDR", "NODE PREFIX"];
    if has_expiry {
        header.push("EXPIRES");
    }
    output::table(&header, &clusters.iter().map(row).collect::<Vec<_>>());
}
