//! `quiltd backup volume undelete` and `erase`: bring back deleted backups of PersistentVolumeClaims, or remove backups
//! for good from the bucket that stores them.
//!
//! `quiltd backup` and `quiltd operator snapshot` are two names of one command. The examples below use the second.

use clap::builder::PossibleValuesParser;
use quilt_api_types::volume_backups::{BackupSet, ChangedBackups, EraseBackups, UndeleteBackups};
use quilt_host::output;
use quilt_values::size::format_size;
use reqwest::Method;
use serde::Serialize;

use super::claim::parse_name;
use super::{list_backups, open_route, refuse_earlier_release};
use crate::client::Connection;
use crate::confirm::Confirm;
use crate::scope::is_missing;

#[derive(Debug, clap::Args)]
struct Claims {
    /// Name of the PersistentVolumeClaim, which need not exist.
    #[arg(value_parser = parse_name, required_unless_present = "all_claims")]
    claim: Option<String>,
    /// Namespace of the claim; by default 'default', or all with --all-claims.
    #[arg(short, long, value_parser = parse_name)]
    namespace: Option<String>,
    /// All claims of the cluster, or of --namespace.
    #[arg(long, conflicts_with = "claim")]
    all_claims: bool,
}

impl Claims {
    fn namespace(&self) -> Option<String> {
        self.namespace.clone().or_else(|| (!self.all_claims).then(|| "default".to_owned()))
    }

    fn describe(&self) -> String {
        match (self.namespace(), &self.claim) {
            (Some(namespace), Some(claim)) => format!("claim '{namespace}/{claim}'"),
            (Some(namespace), None) => format!("all claims of namespace '{namespace}'"),
            (None, _) => "all claims".to_owned(),
        }
    }

    /// Posts `request` to `route`, which is relative to the API path of the cluster's volume backups. A replica of
    /// quiltd 0.4.0 lacks these routes, and the error then says to upgrade.
    async fn send(
        &self,
        connection: &Connection,
        cluster: &str,
        route: &str,
        request: &impl Serialize,
    ) -> anyhow::Result<ChangedBackups> {
        let (session, path) = open_route(connection, cluster, route)?;
        let error = match session.request(&Method::POST, &path, request).await {
            Err(error) if is_missing(&error) => error,
            answer => return answer,
        };

        // A missing route and a missing cluster both answer 404. A replica of quiltd 0.4.0 is recognised by its list of
        // backups, which lacks the field `epoch`.
        let namespace = self.namespace();
        let query = [("namespace", namespace.as_deref()), ("claim", self.claim.as_deref())];
        match list_backups(connection, cluster, &query).await {
            Ok(listed) if listed.epoch.is_none() => refuse_earlier_release(),
            _ => Err(error),
        }
    }

    fn report(&self, verb: &str, ChangedBackups { backups, bytes }: ChangedBackups) {
        let noun = if backups == 1 { "backup" } else { "backups" };
        output::line(&format!("{}: {verb} {backups} {noun} and {} of files", self.describe(), format_size(bytes)));
    }
}

/// Bring back the backups of PersistentVolumeClaims that nodes have deleted within the last seven days.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd operator snapshot volume undelete data-db-0 --namespace shop\n  quiltd operator snapshot volume undelete --all-claims"
)]
pub(super) struct Undelete {
    #[command(flatten)]
    claims: Claims,
}

impl Undelete {
    pub(super) async fn run(&self, connection: &Connection, cluster: &str) -> anyhow::Result<()> {
        let request = UndeleteBackups { namespace: self.claims.namespace(), claim: self.claims.claim.clone() };
        let changed = self.claims.send(connection, cluster, "/undelete", &request).await?;
        self.claims.report("undeleted", changed);
        Ok(())
    }
}

/// Remove backups of PersistentVolumeClaims from the S3 bucket for good, which makes room in the tenant's budget for
/// backups. Asks for confirmation.
///
/// --cluster may be the ID of a deleted cluster.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd operator snapshot volume erase --all-claims --which deleted\n  quiltd operator snapshot volume erase data-db-0 --namespace shop --which all"
)]
pub(super) struct Erase {
    #[command(flatten)]
    claims: Claims,
    /// Which backups to erase: deleted (by nodes, but can still be undeleted), earlier (of a deleted namespace whose
    /// name is in use again), or all.
    #[arg(long, value_parser = PossibleValuesParser::new(BackupSet::NAMES), value_name = "SET")]
    which: String,
    #[command(flatten)]
    confirm: Confirm,
}

impl Erase {
    pub(super) async fn run(&self, connection: &Connection, cluster: &str) -> anyhow::Result<()> {
        let Self { claims, which, confirm } = self;
        confirm.ask(&format!("erase {which} backups of {} in cluster {cluster} for good?", claims.describe()))?;

        let request = EraseBackups { which: which.clone(), namespace: claims.namespace(), claim: claims.claim.clone() };
        let changed = claims.send(connection, cluster, "/erase", &request).await?;
        claims.report("erased", changed);
        Ok(())
    }
}
