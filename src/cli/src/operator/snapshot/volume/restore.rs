//! `quiltd backup volume restore`: chooses the PersistentVolumeClaims (*claims*) to restore, and the data for each. An
//! [`Exchange`] then gives the claims new volumes with that data.
//!
//! `quiltd backup` and `quiltd operator snapshot` are two names of one command. The examples below use the second.

use std::collections::{BTreeMap, BTreeSet};

use clap::ArgGroup;
use clap::builder::NonEmptyStringValueParser;
use quilt_api_types::volume_backups::VolumeBackup;
use quilt_host::exit::{self, Failure, Hinted};
use quilt_host::output;
use quilt_values::volumes::belongs_to_pod;
use quilt_values::well_known::LOCAL_VOLUMES;
use reqwest::Method;

use super::catalog::{BackupChoice, KeptVolume, choose_backup, describe_backup, find_backup};
use super::claim::{Claim, parse_name};
use super::exchange::{Data, Exchange};
use super::order::{build_claim, order_backup};
use super::requests::is_terminating;
use super::state::{ClusterState, list_claims};
use super::{list_backups, refuse_earlier_release, shorten};
use crate::client::Connection;
use crate::confirm::Confirm;
use crate::scope::{Scope, TenantCluster};

/// Restore PersistentVolumeClaims from their backups, or one claim from a volume that it had before.
///
/// A node on which the claims' Pods can run checks its free disk space, and fills and verifies new volumes while the
/// application runs. Then all claims switch to the new volumes together, and their Pods are deleted. The former volumes
/// are kept, so quiltd undo takes the restore back. Shows the plan and asks for confirmation.
#[derive(Debug, clap::Args)]
#[command(
    group(ArgGroup::new("claims").required(true).args(["claim", "pod", "all_claims", "node"])),
    after_help = "Examples:\n  quiltd operator snapshot volume restore data-db-0 --namespace shop\n  quiltd operator snapshot volume restore data-db-0 --backup 4f1c09ab --to data-copy\n  quiltd operator snapshot volume restore --pod db-0 --namespace shop\n  quiltd operator snapshot volume restore --node host-4 --allow-empty"
)]
pub(super) struct Restore {
    /// Name of the PersistentVolumeClaim.
    #[arg(value_parser = parse_name)]
    claim: Option<String>,
    /// Restore all claims of this Pod.
    #[arg(long, value_parser = parse_name, value_name = "POD")]
    pod: Option<String>,
    /// Restore all claims of the namespace.
    #[arg(long)]
    all_claims: bool,
    /// Restore all claims whose data was on this node.
    #[arg(long, value_parser = parse_name, value_name = "NODE")]
    node: Option<String>,
    /// Namespace of the claims; by default 'default', or all with --node.
    #[arg(short, long, value_parser = parse_name)]
    namespace: Option<String>,
    /// ID of the backup, a prefix of the ID, or the name of a former volume of the claim; by default the newest
    /// undamaged backup.
    #[arg(long, conflicts_with_all = SEVERAL, value_parser = NonEmptyStringValueParser::new(), value_name = "ID")]
    backup: Option<String>,
    /// Restore into the claim with this name, and leave the original claim as it is.
    #[arg(long, conflicts_with_all = SEVERAL, value_parser = parse_name, value_name = "CLAIM")]
    to: Option<String>,
    /// Node for the new volumes; by default the claims' present node, or else the one that the scheduler prefers.
    #[arg(long, value_parser = parse_name, value_name = "NODE")]
    to_node: Option<String>,
    /// When restoring several claims, give an empty volume to each claim that has lost its data and has no backup.
    #[arg(long, conflicts_with = "claim")]
    allow_empty: bool,
    /// Print the plan, and change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: Confirm,
}

/// The flags that select several claims.
const SEVERAL: [&str; 3] = ["pod", "all_claims", "node"];

impl Restore {
    pub(super) async fn run(&self, scope: &Scope) -> anyhow::Result<()> {
        let cluster = scope.open_any().await?;
        let state = ClusterState::read(&cluster).await?;
        let reader = BackupReader { connection: &scope.connection, cluster: &cluster };

        let data = if let Some(name) = &self.claim {
            let source = Claim::new(self.namespace(), name);
            let target = Claim::new(self.namespace(), self.to.as_deref().unwrap_or(name));
            let data = self.choose_data(&state, reader, &source).await?;
            if let Data::Backup(backup) = &data
                && self.waits_for_first_pod(&state, &target)
            {
                return self.order(&cluster, &state, &target, backup).await;
            }

            check_local(&state, &target)?;
            BTreeMap::from([(target, data)])
        } else {
            self.choose_data_of_several(&state, reader).await?
        };

        let question = match data.keys().next() {
            Some(only) if data.len() == 1 => format!("restore {only}?"),
            _ => format!("restore {} claims?", data.len()),
        };
        let exchange = Exchange::plan(&cluster, &state, data, self.to_node.as_deref())?;
        exchange.print_plan();
        if self.dry_run {
            output::line("nothing was changed");
            return Ok(());
        }

        self.confirm.ask(&question)?;
        Box::pin(exchange.run()).await
    }

    fn namespace(&self) -> &str {
        self.namespace.as_deref().unwrap_or("default")
    }

    async fn choose_data(
        &self,
        state: &ClusterState,
        reader: BackupReader<'_>,
        source: &Claim,
    ) -> anyhow::Result<Data> {
        if let Some(volume) = self.backup.as_ref().and_then(|name| state.volumes.get(name)) {
            let is_former_volume = Claim::of_volume(volume) == *source;
            let kept = if is_former_volume { KeptVolume::read(volume, state.nodes.values()) } else { None };
            let missing = || Failure::NotFound(format!("this volume is no kept volume of {source}"));
            let kept = kept.ok_or_else(missing).hint("quiltd backup volume list shows them")?;
            if self.to_node.as_ref().is_some_and(|node| *node != kept.node) {
                return Err(
                    Failure::Usage(format!("--to-node cannot move a volume away from node '{}'", kept.node)).into()
                );
            }
            return Ok(Data::Volume(volume.clone()));
        }

        let backups = reader.list(&source.namespace, Some(&source.name)).await?;
        let choice = match &self.backup {
            Some(id) => find_backup(&backups, source, id)?,
            None => require_backup(&backups, source)?,
        };
        reader.accept(choice).await.map(Data::Backup)
    }

    async fn choose_data_of_several(
        &self,
        state: &ClusterState,
        reader: BackupReader<'_>,
    ) -> anyhow::Result<BTreeMap<Claim, Data>> {
        let claims = self.select_claims(state)?;
        let mut backups = Vec::new();
        for namespace in BTreeSet::from_iter(claims.iter().map(|claim| &claim.namespace)) {
            backups.extend(reader.list(namespace, None).await?);
        }

        let mut data = BTreeMap::new();
        let mut losses = Vec::new();
        for claim in claims {
            match require_backup(&backups, &claim) {
                Ok(choice) => {
                    data.insert(claim, Data::Backup(reader.accept(choice).await?));
                }
                Err(error) if state.has_lost_data(&claim) || (self.node.is_some() && state.is_on_new_host(&claim)) => {
                    losses.push(exit::first_line(&error));
                    data.insert(claim, Data::Empty);
                }
                Err(error) => output::note(&format!("warning: {}, and stays as it is", exit::first_line(&error))),
            }
        }

        if !losses.is_empty() && !self.allow_empty {
            return Err(Failure::NotFound(losses.join("; ")))
                .hint("add --allow-empty to give each of these an empty volume");
        }
        losses.iter().for_each(|loss| output::note(&format!("warning: {loss}, and will begin empty")));
        if data.is_empty() {
            return Err(Failure::NotFound("none of the claims has a backup".into()))
                .hint("quiltd backup volume list shows them");
        }
        Ok(data)
    }

    fn select_claims(&self, state: &ClusterState) -> anyhow::Result<BTreeSet<Claim>> {
        let namespace = self.namespace();
        let existing = state.claims.keys().cloned();
        let (mut claims, holder): (BTreeSet<Claim>, _) = if let Some(name) = &self.pod {
            let pod = state.find_pod(namespace, name);
            let pod = pod.ok_or_else(|| Failure::NotFound(format!("Pod '{namespace}/{name}' not found")))?;
            (list_claims(&pod).collect(), format!("Pod '{namespace}/{name}'"))
        } else if let Some(node) = &self.node {
            let is_selected = |claim: &Claim| self.namespace.as_ref().is_none_or(|wanted| *wanted == claim.namespace);
            let is_there =
                |claim: &Claim| state.find_node(claim).as_ref() == Some(node) && !is_terminating(&state.claims[claim]);
            (existing.filter(|claim| is_selected(claim) && is_there(claim)).collect(), format!("node '{node}'"))
        } else {
            let is_selected = |claim: &Claim| claim.namespace == namespace && !is_terminating(&state.claims[claim]);
            (existing.filter(is_selected).collect(), format!("namespace '{namespace}'"))
        };

        claims.retain(|claim| state.is_local(claim) && !state.claims.get(claim).is_some_and(belongs_to_pod));
        if claims.is_empty() {
            return Err(Failure::NotFound(format!("{holder} has no claims of {LOCAL_VOLUMES}")).into());
        }
        Ok(claims)
    }

    /// Whether the claim has no volume, no Pod and no `--to-node`, so that nothing says yet which node it needs.
    fn waits_for_first_pod(&self, state: &ClusterState, claim: &Claim) -> bool {
        let is_new = |object: &serde_json::Value| object["spec"]["volumeName"].is_null() && !is_terminating(object);
        self.to_node.is_none()
            && state.claims.get(claim).is_none_or(is_new)
            && state.list_users(claim).next().is_none()
            && !state.is_wanted_by_set(claim)
    }

    /// Arranges that the claim's first volume begins with `backup`, and creates the claim if it is missing.
    async fn order(
        &self,
        cluster: &TenantCluster,
        state: &ClusterState,
        claim: &Claim,
        backup: &VolumeBackup,
    ) -> anyhow::Result<()> {
        let existing = state.claims.get(claim);
        let original = state.claims.get(&Claim::new(&backup.namespace, &backup.claim));
        let new = build_claim(claim, existing.or(original), backup);
        if !state.has_local_class(Some(&new)) {
            return refuse_other_driver(claim);
        }
        if existing.is_none() && original.is_none() {
            output::note(&format!(
                "warning: {claim} does not exist, so it is created without a schedule of backups; to choose that and its size, \
                 create it first, without a Pod"
            ));
        }

        output::line(&format!("plan: fill {claim} with {}", describe_backup(backup)));
        if self.dry_run {
            output::line("nothing was changed");
            return Ok(());
        }

        self.confirm.ask(&format!("fill {claim}?"))?;
        order_backup(cluster, claim, backup, None).await?;
        if existing.is_none() {
            cluster.write_object(&Method::POST, &claim.collection("persistentvolumeclaims"), &new).await?;
        }
        output::line(&format!("{claim} will begin with backup {}, on the node of its first Pod", shorten(backup)));
        Ok(())
    }
}

/// Reads the backups of a cluster.
#[derive(Clone, Copy)]
struct BackupReader<'a> {
    connection: &'a Connection,
    cluster: &'a TenantCluster,
}

impl BackupReader<'_> {
    async fn list(self, namespace: &str, claim: Option<&str>) -> anyhow::Result<Vec<VolumeBackup>> {
        let listed =
            list_backups(self.connection, &self.cluster.id, &[("namespace", Some(namespace)), ("claim", claim)])
                .await?;
        // A replica of quiltd 0.4.0 is too old for this command. It is recognised by its list of backups, which lacks
        // the field `epoch`.
        if listed.epoch.is_none() {
            return refuse_earlier_release();
        }
        Ok(listed.backups)
    }

    /// Prints the warnings, and returns the backup.
    ///
    /// A backup may be from a deleted namespace whose name a new namespace has now. A node then needs a *grant*, a
    /// permission from the control plane, to read it. Such a backup is listed again with the query parameter `into`,
    /// which asks for the grant, and is returned with it. Only a user with the role `owner` gets a grant.
    async fn accept(self, BackupChoice { backup, warnings }: BackupChoice<'_>) -> anyhow::Result<VolumeBackup> {
        let claim = Claim::new(&backup.namespace, &backup.claim);
        warnings.iter().for_each(|warning| output::note(&format!("warning: {claim}: {warning}")));
        if !backup.is_of_earlier_namespace {
            return Ok(backup.clone());
        }

        let id = &*self.cluster.id;
        let query = [("namespace", Some(&*claim.namespace)), ("claim", Some(&*claim.name)), ("into", Some(id))];
        let granted = list_backups(self.connection, id, &query).await?.backups;
        Ok(find_backup(&granted, &claim, &backup.id)?.backup.clone())
    }
}

fn require_backup<'a>(backups: &'a [VolumeBackup], claim: &Claim) -> anyhow::Result<BackupChoice<'a>> {
    let has_any = backups.iter().any(|backup| claim.has_backup(backup));
    let which = if has_any { "only backups that are damaged or of a copy of the control plane" } else { "no backup" };
    let missing = || Failure::NotFound(format!("{claim} has {which}"));
    choose_backup(backups, claim).ok_or_else(missing).hint("quiltd backup volume list shows what it can go back to")
}

fn check_local(state: &ClusterState, claim: &Claim) -> anyhow::Result<()> {
    if state.is_local(claim) { Ok(()) } else { refuse_other_driver(claim) }
}

fn refuse_other_driver(claim: &Claim) -> anyhow::Result<()> {
    Err(Failure::Refused(format!("{claim} would not get its volume from {LOCAL_VOLUMES}")))
        .hint("create a claim of the class local-path, and name it with --to")
}
