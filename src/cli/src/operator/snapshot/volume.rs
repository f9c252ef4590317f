//! `quiltd backup volume`: the commands for backups of the data of PersistentVolumeClaims (*claims*).
//!
//! `quiltd backup` and `quiltd operator snapshot` are two names of one command. The examples below use the second.
//!
//! This file has the command line, the listing, and the tasks that a claim's node carries out: take, verify and prune.
//! The backups are restic repositories in an S3 bucket.

mod catalog;
mod claim;
mod copies;
mod exchange;
mod order;
mod orphans;
mod placement;
mod removal;
mod requests;
mod restore;
mod staging;
mod state;

use std::time::{Duration, Instant};

use anyhow::{anyhow, bail, ensure};
use clap::Subcommand;
use quilt_api_types::volume_backups::{BackupPassword, REQUEST, Verb, VolumeBackup, VolumeBackups, VolumeStatus};
use quilt_host::exit::{self, Failure, Hinted};
use quilt_host::output;
use quilt_values::volumes::{BoundVolume, Location};
use serde::de::DeserializeOwned;
use serde_json::json;

use self::catalog::{Catalog, KeptVolume};
use self::claim::{Claim, POLL_INTERVAL, ProgressNotes, parse_name, read_volume};
pub(crate) use self::copies::DataSource;
use self::orphans::Orphans;
use self::removal::{Erase, Undelete};
use self::requests::{NODES, VOLUMES};
use self::restore::Restore;
use crate::client::session::{Limit, Session};
use crate::client::{Connection, block_on};
use crate::confirm::Confirm;
use crate::format::{Detail, Output};
use crate::scope::{Scope, is_missing};

/// The extra time for a request, because the replica asks the S3 store about each claim.
const STORE_TIME: Duration = Duration::from_secs(300);
/// How long a node may take to begin a task. It does one task at a time, so it may be busy with another claim.
const START_TIMEOUT: Duration = Duration::from_secs(600);

/// List, take, verify and restore backups of the data of PersistentVolumeClaims.
///
/// The backups are restic repositories in the S3 bucket that quiltd backup schedule sets. To schedule them, give a
/// claim or its StorageClass an annotation such as volumes.quilt.sh/backup-every: 1h.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd operator snapshot volume list\n  quiltd operator snapshot volume take data-db-0 --namespace shop\n  quiltd operator snapshot volume restore data-db-0 --namespace shop"
)]
pub(super) struct Volume {
    #[command(subcommand)]
    verb: VolumeVerb,
    #[command(flatten)]
    scope: Scope,
}

#[derive(Debug, clap::Args)]
struct Named {
    /// Name of the PersistentVolumeClaim.
    #[arg(value_parser = parse_name)]
    claim: String,
    /// Namespace of the claim.
    #[arg(short, long, default_value = "default", value_parser = parse_name)]
    namespace: String,
}

#[derive(Debug, Subcommand)]
enum VolumeVerb {
    /// List what PersistentVolumeClaims can be restored from, the oldest first: their backups and their former volumes.
    #[command(
        visible_alias = "ls",
        after_help = "Examples:\n  quiltd operator snapshot volume list\n  quiltd operator snapshot volume list data-db-0 --namespace shop"
    )]
    List {
        /// List only for claims with this name.
        #[arg(value_parser = parse_name)]
        claim: Option<String>,
        /// List only for claims in this namespace; by default in all namespaces.
        #[arg(short, long, value_parser = parse_name)]
        namespace: Option<String>,
        /// List instead the deleted backups that can still be undeleted.
        #[arg(long)]
        deleted: bool,
        #[command(flatten)]
        output: Output,
    },
    /// Take a backup of a PersistentVolumeClaim now, and wait until the backup is complete.
    #[command(after_help = "Examples:\n  quiltd operator snapshot volume take data-db-0 --namespace shop")]
    Take(Named),
    /// Have the node of a PersistentVolumeClaim read and check all backups of the claim.
    #[command(after_help = "Examples:\n  quiltd operator snapshot volume verify data-db-0 --namespace shop")]
    Verify(Named),
    /// Delete the expired and the damaged backups of a PersistentVolumeClaim. Expired backups are also deleted
    /// automatically once a day. Asks for confirmation.
    #[command(after_help = "Examples:\n  quiltd operator snapshot volume prune data-db-0 --namespace shop --yes")]
    Prune {
        #[command(flatten)]
        named: Named,
        #[command(flatten)]
        confirm: Confirm,
    },
    Restore(Restore),
    Orphans(Orphans),
    Undelete(Undelete),
    Erase(Erase),
    /// Print the password with which restic reads the cluster's volume backups without quiltd. The password never
    /// changes.
    ///
    /// --cluster may be the ID of a deleted cluster.
    #[command(
        after_help = "Examples:\n  quiltd operator snapshot volume password\n  quiltd operator snapshot volume password -o jsonpath={.repository}"
    )]
    Password {
        #[command(flatten)]
        output: Output,
    },
}

impl Volume {
    pub(super) fn run(self) -> anyhow::Result<()> {
        block_on(Box::pin(async {
            match &self.verb {
                VolumeVerb::List { claim, namespace, deleted, output } => {
                    let catalog = if *deleted {
                        self.list_deleted(namespace.as_deref(), claim.as_deref()).await?
                    } else {
                        self.read_catalog(namespace.as_deref(), claim.as_deref()).await?
                    };
                    output.show(&catalog, |catalog| catalog.print(output.detail().unwrap_or(Detail::Wide)))
                }
                VolumeVerb::Orphans(orphans) => Box::pin(orphans.run(&self.scope)).await,
                VolumeVerb::Undelete(undelete) => undelete.run(&self.scope.connection, &self.find_id().await?).await,
                VolumeVerb::Erase(erase) => erase.run(&self.scope.connection, &self.find_id().await?).await,
                VolumeVerb::Take(named) => self.request(Verb::Take, named).await,
                VolumeVerb::Verify(named) => self.request(Verb::Verify, named).await,
                VolumeVerb::Prune { named, confirm } => {
                    confirm.ask(&format!(
                        "delete the backups that claim '{}' no longer keeps, and its damaged ones?",
                        named.claim
                    ))?;
                    self.request(Verb::Prune, named).await
                }
                VolumeVerb::Restore(restore) => Box::pin(restore.run(&self.scope)).await,
                VolumeVerb::Password { output } => {
                    let found: BackupPassword =
                        read(&self.scope.connection, &self.find_id().await?, "/password").await?;
                    output.show(&found, |found| {
                        output::note(&format!("the repository of a claim is {}/NAMESPACE/CLAIM", found.repository));
                        output::line(&found.password);
                    })
                }
            }
        }))
    }

    async fn list_deleted(&self, namespace: Option<&str>, claim: Option<&str>) -> anyhow::Result<Catalog> {
        let query = [("namespace", namespace), ("claim", claim), ("deleted", Some("true"))];
        let bucket = list_backups(&self.scope.connection, &self.find_id().await?, &query).await?;
        // Refuse a replica of quiltd 0.4.0, which ignores the parameter `deleted`. Such a replica is recognised by the
        // empty field `repository` in the backups that it lists.
        if bucket.backups.iter().any(|backup| backup.repository.is_empty()) {
            return refuse_earlier_release();
        }
        Ok(Catalog { bucket, ..Catalog::default() })
    }

    async fn read_catalog(&self, namespace: Option<&str>, claim: Option<&str>) -> anyhow::Result<Catalog> {
        let mut kept_volumes = match self.list_kept_volumes().await {
            // The cluster may have been deleted. Its backups outlive it, and are still listed.
            Err(error) if is_missing(&error) => Vec::new(),
            Err(error) => {
                output::note(&format!("warning: kept volumes are not listed: {}", exit::first_line(&error)));
                Vec::new()
            }
            Ok(kept) => kept,
        };
        kept_volumes
            .retain(|kept| namespace.is_none_or(|it| it == kept.namespace) && claim.is_none_or(|it| it == kept.claim));

        let query = [("namespace", namespace), ("claim", claim)];
        match list_backups(&self.scope.connection, &self.find_id().await?, &query).await {
            Ok(bucket) => Ok(Catalog { bucket, kept_volumes }),
            // If the bucket cannot be listed, still show the former volumes that nodes keep for claims. A temporary
            // failure stays an error, because the bucket may have backups.
            Err(error) if !kept_volumes.is_empty() && !exit::is_temporary(&error) => {
                output::note(&format!("warning: backups are not listed: {}", exit::first_line(&error)));
                Ok(Catalog { kept_volumes, ..Catalog::default() })
            }
            Err(error) => Err(error),
        }
    }

    async fn list_kept_volumes(&self) -> anyhow::Result<Vec<KeptVolume>> {
        let cluster = self.scope.open_any().await?;
        let nodes = cluster.list_objects(NODES).await?;
        let volumes = cluster.list_objects(VOLUMES).await?;
        Ok(volumes.iter().filter_map(|volume| KeptVolume::read(volume, nodes.iter())).collect())
    }

    /// Returns the ID of the cluster. The ID of a deleted cluster is accepted too, since backups outlive their cluster.
    async fn find_id(&self) -> anyhow::Result<String> {
        let id = self.scope.cluster.clone().filter(|word| uuid::Uuid::parse_str(word).is_ok());
        match (self.scope.open_any().await, id) {
            (Err(error), Some(id)) if is_missing(&error) => Ok(id),
            (found, _) => Ok(found?.id),
        }
    }

    /// Asks the node of a claim for a task through an annotation of the claim, and waits until the task has ended.
    async fn request(&self, verb: Verb, named: &Named) -> anyhow::Result<()> {
        let cluster = self.scope.open_any().await?;
        let claim = Claim::new(&named.namespace, &named.claim);

        // List the backups first. Without a bucket this fails at once, so the node is not asked in vain.
        let backups = claim.list_backups(&self.scope.connection, &cluster).await?;
        ensure!(verb == Verb::Take || !backups.is_empty(), Failure::NotFound(format!("{claim} has no backups")));

        let object =
            cluster.read_object(&claim.path()).await?.ok_or_else(|| Failure::NotFound(format!("{claim} not found")))?;
        let node = match read_volume(&cluster, &object).await?.map(|volume| BoundVolume::read(&volume).location) {
            Some(Location::Directory { node, mark: Some(_), .. }) => node,
            Some(Location::Directory { .. }) | None => bail!("{claim} has no data yet: no Pod has used it"),
            Some(_) => bail!("{claim} is no directory of an agent, and only those are backed up"),
        };
        ensure!(
            cluster.is_node_ready(&node).await?,
            Failure::Unavailable(format!("node '{node}' of {claim} is not ready"))
        );

        let request = format!("{} {}", verb.name(), uuid::Uuid::new_v4());
        cluster.patch_object(&claim.path(), &json!({"metadata": {"annotations": {REQUEST: request}}})).await?;
        cluster.session.persist();

        let mut notes = ProgressNotes::default();
        let start = Instant::now();
        notes.show(&format!("waiting for node '{node}'"));
        loop {
            // The node writes its answer to the PersistentVolume before it removes the request from the claim. The
            // claim is read first, so that once the request is gone, the volume that is read next has the answer.
            let object = cluster
                .read_object(&claim.path())
                .await?
                .filter(|now| now["metadata"]["uid"] == object["metadata"]["uid"]);
            let object = object.ok_or_else(|| anyhow!("{claim} was deleted"))?;
            let status = VolumeStatus::read(&read_volume(&cluster, &object).await?.unwrap_or_default());

            if let Some((_, outcome)) = status.answer.filter(|(answered, _)| *answered == request) {
                let message = output::printable(&outcome.message);
                ensure!(!outcome.is_failed, "{claim}: {message}");
                output::line(&format!("{claim}: {message}"));
                return Ok(());
            }

            ensure!(object["metadata"]["annotations"][REQUEST] == request, "another request has replaced this one");
            match status.progress {
                Some(progress) => notes.show(&progress),
                None if start.elapsed() > START_TIMEOUT => {
                    return Err(Failure::TimedOut(format!("node '{node}' has not begun; the request stays")))
                        .hint("it may be busy with another claim, have lost the directory, or run an earlier release");
                }
                None => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Sends a GET request for the path `rest` below the route of a cluster's volume backups.
async fn read<T: DeserializeOwned>(connection: &Connection, cluster: &str, rest: &str) -> anyhow::Result<T> {
    let (session, path) = open_route(connection, cluster, rest)?;
    session.get(&path).await
}

/// Returns a session, and the full path for `rest` below the route of a cluster's volume backups.
fn open_route(connection: &Connection, cluster: &str, rest: &str) -> anyhow::Result<(Session, String)> {
    let routes = if connection.has_admin_key()? { "/api/admin" } else { "/api" };
    let session = Session::open(&connection.with_extra_time(STORE_TIME), Limit::Total)?;
    Ok((session, format!("{routes}/clusters/{cluster}/volume-backups{rest}")))
}

fn refuse_earlier_release<T>() -> anyhow::Result<T> {
    Err(Failure::Refused("this replica is of an earlier release, which does not have this command".into()))
        .hint("upgrade all replicas; quiltd status shows their releases")
}

async fn list_backups(
    connection: &Connection,
    cluster: &str,
    query: &[(&str, Option<&str>)],
) -> anyhow::Result<VolumeBackups> {
    read(connection, cluster, &format_query(query)).await
}

fn format_query(query: &[(&str, Option<&str>)]) -> String {
    let pairs = Vec::from_iter(query.iter().filter_map(|(name, value)| Some(format!("{name}={}", (*value)?))));
    format!("?{}", pairs.join("&"))
}

/// Returns the first eight characters of a backup's ID, as restic shows it.
fn shorten(backup: &VolumeBackup) -> &str {
    backup.id.get(..8).unwrap_or(&backup.id)
}
