//! `quiltd backup volume orphans`: lists, adopts and removes *orphans*: data directories on nodes that belong to no
//! PersistentVolumeClaim and that nothing deletes.
//!
//! To *adopt* an orphan is to make it the volume of a claim.
//!
//! `quiltd backup` and `quiltd operator snapshot` are two names of one command. The examples below use the second.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::ensure;
use clap::Subcommand;
use quilt_api_types::volume_backups::Orphans as Reported;
use quilt_host::exit::{Failure, Hinted};
use quilt_host::output;
use quilt_values::field;
use quilt_values::size::format_size;
use quilt_values::volumes::{CREATED, KEEP_DELETED};
use reqwest::Method;
use serde::Serialize;
use serde_json::{Value, json};

use super::catalog::KeptVolume;
use super::claim::{Claim, POLL_INTERVAL, ProgressNotes, parse_name};
use super::exchange::{Data, Exchange};
use super::requests::{NODES, VOLUMES, name_of};
use super::staging::{POLICY, build_volume, is_stand_in, refer_to};
use super::state::{ClusterState, locate_directory};
use crate::confirm::Confirm;
use crate::format::Output;
use crate::listing::{age, cell, now};
use crate::scope::{Scope, TenantCluster};

const REMOVAL_TIMEOUT: Duration = Duration::from_secs(600);

/// List, adopt or remove orphans: data on nodes that belongs to no PersistentVolumeClaim and that nothing deletes.
///
/// Orphans are directories that the control plane does not know, and released volumes with the policy Retain. Both
/// appear after the control plane is restored from a backup. The restored control plane does not know the volumes that
/// were created after the backup, and it retains the volumes that were being deleted at the time of the backup, because
/// their deletion may have been undone later.
#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Examples:\n  quiltd operator snapshot volume orphans\n  quiltd operator snapshot volume orphans adopt pvc-4f1c09ab\n  quiltd operator snapshot volume orphans remove pvc-4f1c09ab"
)]
pub(super) struct Orphans {
    #[command(subcommand)]
    verb: Option<OrphansVerb>,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, Subcommand)]
enum OrphansVerb {
    /// Make an orphan (data that belongs to no PersistentVolumeClaim) the volume of a claim. The claim's Pods are
    /// deleted, and its present volume is kept. Asks for confirmation.
    #[command(
        after_help = "Examples:\n  quiltd operator snapshot volume orphans adopt pvc-4f1c09ab\n  quiltd operator snapshot volume orphans adopt pvc-4f1c09ab --to data-db-0 --namespace shop"
    )]
    Adopt {
        #[command(flatten)]
        named: NamedOrphan,
        /// The claim that gets the data, which need not exist; by default the orphan's former claim.
        #[arg(long, value_parser = parse_name, value_name = "CLAIM")]
        to: Option<String>,
        /// Namespace of the claim that gets the data; by default the namespace of the orphan's former claim.
        #[arg(short, long, value_parser = parse_name)]
        namespace: Option<String>,
    },
    /// Delete an orphan (data that belongs to no PersistentVolumeClaim) for good. Asks for confirmation.
    #[command(after_help = "Examples:\n  quiltd operator snapshot volume orphans remove pvc-4f1c09ab")]
    Remove(NamedOrphan),
}

#[derive(Debug, clap::Args)]
struct NamedOrphan {
    /// Name of the orphan, as quiltd backup volume orphans lists it.
    #[arg(value_parser = parse_name)]
    name: String,
    /// Node of the orphan, if several nodes have an orphan with this name.
    #[arg(long, value_parser = parse_name)]
    node: Option<String>,
    #[command(flatten)]
    confirm: Confirm,
}

#[derive(Serialize)]
struct Orphan {
    name: String,
    node: String,
    /// The claim that the orphan once belonged to, as `NAMESPACE/NAME`.
    claim: Option<String>,
    bytes: Option<u64>,
    /// When its files have last changed or its claim has left it, in Unix seconds.
    last_used_at: u64,
    state: OrphanState,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum OrphanState {
    /// A directory without a PersistentVolume.
    Unknown,
    /// A released volume with the policy `Retain`.
    Retained,
    /// A retained volume whose directory or Node is gone.
    Missing,
}

#[derive(Serialize)]
struct OrphanList {
    orphans: Vec<Orphan>,
}

impl Orphans {
    pub(super) async fn run(&self, scope: &Scope) -> anyhow::Result<()> {
        let cluster = scope.open_any().await?;
        let state = ClusterState::read(&cluster).await?;
        let orphans = list_orphans(&state);

        match &self.verb {
            None => {
                warn_of_gaps(&state);
                self.output.show(&OrphanList { orphans }, print_orphans)
            }
            Some(OrphansVerb::Adopt { named, to, namespace }) => {
                let orphan = named.find(orphans)?;
                let claim = orphan.choose_claim(namespace.as_deref(), to.as_deref())?;
                let data = Data::Volume(orphan.find_or_build_volume(&state, &claim)?);
                let question = format!("give {claim} the data of '{}'?", orphan.name);

                let exchange = Exchange::plan(&cluster, &state, BTreeMap::from([(claim, data)]), None)?;
                exchange.print_plan();
                named.confirm.ask(&question)?;
                Box::pin(exchange.run()).await
            }
            Some(OrphansVerb::Remove(named)) => {
                let orphan = named.find(orphans)?;
                let Orphan { name, node, claim, .. } = &orphan;
                let of_claim = claim.as_ref().map(|claim| format!(", once of claim '{claim}',")).unwrap_or_default();
                named.confirm.ask(&format!("delete '{name}' on node '{node}'{of_claim} for good?"))?;
                orphan.remove(&cluster, &state).await
            }
        }
    }
}

impl NamedOrphan {
    fn find(&self, mut orphans: Vec<Orphan>) -> anyhow::Result<Orphan> {
        let Self { name, node, .. } = self;
        orphans.retain(|orphan| orphan.name == *name && node.as_ref().is_none_or(|node| orphan.node == *node));
        if orphans.len() > 1 {
            return Err(Failure::Usage(format!("several nodes have '{name}'"))).hint("choose one with --node");
        }

        let missing = || Failure::NotFound(format!("there is no orphan '{name}'"));
        orphans.pop().ok_or_else(missing).hint("quiltd backup volume orphans lists them")
    }
}

impl Orphan {
    fn choose_claim(&self, namespace: Option<&str>, name: Option<&str>) -> anyhow::Result<Claim> {
        let (former_namespace, former_name) = self.claim.as_ref().and_then(|claim| claim.split_once('/')).unzip();
        let unknown = || Failure::Usage(format!("the claim of '{}' is unknown", self.name));
        let name = name.or(former_name).ok_or_else(unknown).hint("name one with --to and --namespace")?;
        Ok(Claim::new(namespace.or(former_namespace).unwrap_or("default"), name))
    }

    /// Returns the orphan's PersistentVolume, or builds one for `claim`. A new volume has the policy `Retain`, so that
    /// the data outlives a command that fails.
    fn find_or_build_volume(&self, state: &ClusterState, claim: &Claim) -> anyhow::Result<Value> {
        let Self { name, node, .. } = self;
        match state.volumes.get(name) {
            Some(volume) if self.state != OrphanState::Unknown => return Ok(volume.clone()),
            Some(_) => {
                let error = format!("another PersistentVolume has the name of the directory '{name}'");
                return Err(Failure::Refused(error)).hint(format!("rename the directory on node '{node}'"));
            }
            None => {}
        }

        let mut volume = build_volume(state, claim, node, name, self.bytes.unwrap_or(0));
        field::set(&mut volume, &["spec", "claimRef"], refer_to(claim, &uuid::Uuid::new_v4().to_string()));
        field::set(&mut volume, &["spec", POLICY], "Retain");
        field::set(&mut volume, &["metadata", "annotations", CREATED], "found");
        Ok(volume)
    }

    /// Turns the orphan into a released volume with the policy `Delete`, and waits until it is gone. The node deletes
    /// the directory like that of any such volume, and so refuses if a Pod or another volume uses it.
    async fn remove(&self, cluster: &TenantCluster, state: &ClusterState) -> anyhow::Result<()> {
        let Self { name, node, .. } = self;
        let has_node = state.nodes.contains_key(node);
        ensure!(!has_node || state.is_node_ready(node), Failure::Unavailable(format!("node '{node}' is not ready")));

        let mut volume = self.find_or_build_volume(state, &Claim::new("kube-system", "removed-orphan"))?;
        field::set(&mut volume, &["spec", POLICY], "Delete");
        field::set(&mut volume, &["metadata", "annotations", KEEP_DELETED], "false");
        let path = format!("{VOLUMES}/{name}");
        if self.state == OrphanState::Unknown {
            cluster.write_object(&Method::POST, VOLUMES, &volume).await?;
        } else {
            // The resource version is a precondition, so that a volume that was adopted meanwhile stays.
            let metadata = json!({"resourceVersion": volume["metadata"]["resourceVersion"], "annotations": {KEEP_DELETED: "false"}});
            cluster.patch_object(&path, &json!({"metadata": metadata, "spec": {POLICY: "Delete"}})).await?;
        }

        cluster.session.persist();
        let mut notes = ProgressNotes::default();
        let start = Instant::now();
        while cluster.read_object(&path).await?.is_some() || self.is_reported(cluster).await? {
            if start.elapsed() > REMOVAL_TIMEOUT {
                let error = Failure::TimedOut(format!("node '{node}' has not deleted '{name}' yet; the request stays"));
                return Err(error)
                    .hint(format!("kubectl --namespace kube-system describe pod delete-{name} may say why"));
            }
            notes.show(&format!("waiting for node '{node}'"));
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        let rest = if has_node { "" } else { "; its node is gone, so no directory was deleted" };
        output::line(&format!("removed '{name}'{rest}"));
        Ok(())
    }

    /// Whether the node still reports the orphan's directory.
    async fn is_reported(&self, cluster: &TenantCluster) -> anyhow::Result<bool> {
        let node = cluster.read_object(&format!("{}/{}", NODES, self.node)).await?;
        Ok(node.is_some_and(|node| Reported::read(&node).directories.iter().any(|it| it.handle == self.name)))
    }
}

fn list_orphans(state: &ClusterState) -> Vec<Orphan> {
    let known = Vec::from_iter(state.volumes.values().filter_map(locate_directory));
    let mut orphans = Vec::new();
    for (node, object) in &state.nodes {
        // Leave out the directories that have a PersistentVolume, which may have been created after the node's report.
        let mut directories = Reported::read(object).directories;
        directories.retain(|it| !known.iter().any(|(holder, handle)| holder == node && *handle == it.handle));
        orphans.extend(directories.into_iter().map(|directory| Orphan {
            name: directory.handle,
            node: node.clone(),
            claim: directory.claim.filter(|claim| !is_stand_in(claim)),
            bytes: Some(directory.bytes),
            last_used_at: directory.changed_at,
            state: OrphanState::Unknown,
        }));
    }

    let kept = state.volumes.values().filter_map(|volume| KeptVolume::read(volume, state.nodes.values()));
    orphans.extend(kept.filter(|kept| kept.is_retained).map(|kept| Orphan {
        claim: Some(format!("{}/{}", kept.namespace, kept.claim)),
        bytes: None,
        last_used_at: kept.released_at,
        state: if kept.is_missing { OrphanState::Missing } else { OrphanState::Retained },
        name: kept.volume,
        node: kept.node,
    }));
    orphans
}

/// Warns of each node whose report of orphans is incomplete or may be out of date.
fn warn_of_gaps(state: &ClusterState) {
    for node in state.nodes.values() {
        let name = name_of(node);
        let omitted = Reported::read(node).omitted;
        if omitted > 0 {
            output::note(&format!("warning: node '{name}' has {omitted} more, which it reports when others are gone"));
        }
        if !state.is_node_ready(name) {
            output::note(&format!("warning: node '{name}' is not ready, so its report may be out of date"));
        }
    }
}

fn print_orphans(OrphanList { orphans }: &OrphanList) {
    if orphans.is_empty() {
        return output::note("no orphans found");
    }

    let list_cells = |orphan: &Orphan| {
        let state = match orphan.state {
            OrphanState::Unknown => "unknown",
            OrphanState::Retained => "retained",
            OrphanState::Missing => "missing",
        };
        let size = cell(orphan.bytes.map(format_size));
        vec![
            orphan.name.clone(),
            orphan.node.clone(),
            cell(orphan.claim.as_ref()),
            size,
            age(orphan.last_used_at, now()),
            state.to_owned(),
        ]
    };
    output::table(
        &["NAME", "NODE", "CLAIM", "SIZE", "LAST USED", "STATE"],
        &Vec::from_iter(orphans.iter().map(list_cells)),
    );
}
