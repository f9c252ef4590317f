//! The commands `delete`, `undelete` and `list --deleted`, which work alike for clusters and tenants.
//!
//! A deleted cluster or tenant is kept for a day so that it can be undeleted, unless it is deleted with `--now`.

use quilt_api_types::Verbatim;
use quilt_api_types::clusters::{self, DeletedCluster, DeletedClusters};
use quilt_api_types::tenants::{DeletedTenant, DeletedTenants};
use quilt_host::exit::{Failure, hinted};
use quilt_host::output;
use quilt_values::size::format_size;
use reqwest::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::Connection;
use crate::confirm::Confirm;
use crate::format::Output;
use crate::listing::{cell, timestamp};

const NOT_KEPT: &str = "nothing is kept for an undelete until the upgrade of all replicas is finished";

/// A list of deleted clusters or tenants.
pub(crate) trait Deleted: Serialize + DeserializeOwned {
    /// The word in commands and messages: `cluster` or `tenant`.
    const KIND: &'static str;
    /// The API path of the list of deleted clusters or tenants.
    const PATH: &'static str;
    /// The API path of the clusters or tenants that are not deleted.
    const COLLECTION: &'static str;

    /// Returns the list in the form of a list of clusters, whose fields tenants have too.
    fn common(&self) -> DeletedClusters;
}

impl Deleted for DeletedClusters {
    const KIND: &'static str = "cluster";
    const PATH: &'static str = "/api/deleted-clusters";
    const COLLECTION: &'static str = "/api/clusters";

    fn common(&self) -> DeletedClusters {
        self.clone()
    }
}

impl Deleted for DeletedTenants {
    const KIND: &'static str = "tenant";
    const PATH: &'static str = "/api/admin/deleted-tenants";
    const COLLECTION: &'static str = "/api/admin/tenants";

    fn common(&self) -> DeletedClusters {
        let common = self.tenants.iter().cloned().map(|tenant| {
            let DeletedTenant { tenant_id: id, name, bytes, deleted_at, kept_until, .. } = tenant;
            DeletedCluster { id, name, bytes, deleted_at, kept_until }
        });
        DeletedClusters { clusters: common.collect(), kept_secs: self.kept_secs }
    }
}

fn is_not_found(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| matches!(cause.downcast_ref(), Some(Failure::NotFound(_))))
}

fn fetch<D: Deleted>(connection: &Connection) -> anyhow::Result<D> {
    connection.get(D::PATH)
}

/// Returns the entry whose ID is `word`, or else all entries with that name, the last deleted first.
fn find<'a>(deleted: &'a DeletedClusters, word: &str) -> Vec<&'a DeletedCluster> {
    let by_id = deleted.clusters.iter().find(|one| one.id == word);
    by_id.map_or_else(|| deleted.clusters.iter().filter(|one| one.name == word).collect(), |one| vec![one])
}

pub(crate) fn list<D: Deleted>(connection: &Connection, output: &Output) -> anyhow::Result<()> {
    let list = fetch::<D>(connection)?;
    let DeletedClusters { clusters, kept_secs } = list.common();
    if kept_secs == 0 {
        output::note(&format!("warning: {NOT_KEPT}"));
    }

    let rows = clusters.into_iter().map(|DeletedCluster { id, name, bytes, deleted_at, kept_until }| {
        vec![id, name, format_size(bytes), cell(timestamp(deleted_at)), cell(timestamp(kept_until))]
    });
    let kind = D::KIND.to_uppercase();
    output.show(&list, |_| output::table(&[&kind, "NAME", "SIZE", "DELETED", "KEPT UNTIL"], &rows.collect::<Vec<_>>()))
}

pub(crate) fn undelete<D: Deleted, T: DeserializeOwned>(
    connection: &Connection,
    word: &str,
    name: Option<String>,
) -> anyhow::Result<Verbatim<T>> {
    let kind = D::KIND;
    let deleted = fetch::<D>(connection)?.common();
    let found = find(&deleted, word);
    let Some(last) = found.first() else {
        let why = if deleted.kept_secs == 0 { NOT_KEPT.into() } else { format!("see quiltd {kind} list --deleted") };
        let failure = Failure::NotFound(format!("no deleted {kind} '{word}' is kept"));
        return Err(hinted(failure, format!("{why}; a backup may have it: quiltd backup list")));
    };
    if found.len() > 1 {
        let at = cell(timestamp(last.deleted_at));
        output::note(&format!("{} deleted {kind}s are named '{word}': taking the last, deleted at {at}", found.len()));
    }

    let path = format!("{}/{}/undelete", D::COLLECTION, last.id);
    let undeleted = connection.request(&Method::POST, &path, &clusters::Undelete { name })?;
    output::note(&format!("{kind} '{word}' undeleted; its nodes are back once their agents run again"));
    Ok(undeleted)
}

#[derive(Debug, clap::Args)]
pub(crate) struct Deletion {
    /// Delete for good, even what is already deleted and still kept. By default a deletion can be undone for a day.
    #[arg(long)]
    now: bool,
    /// Print what would be deleted, and delete nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    confirm: Confirm,
}

impl Deletion {
    /// Deletes the cluster or tenant with the name or ID `word`, after a confirmation.
    ///
    /// `existing` is the result of looking `word` up among those that are not deleted. Given an ID, `plan` returns the
    /// text that tells the user what would be deleted.
    pub(crate) fn run<D: Deleted>(
        &self,
        connection: &Connection,
        word: &str,
        existing: anyhow::Result<String>,
        plan: impl FnOnce(&str) -> anyhow::Result<String>,
    ) -> anyhow::Result<()> {
        if existing.as_ref().is_err_and(|error| !is_not_found(error)) {
            return existing.map(drop);
        }

        let kind = D::KIND;
        let before = fetch::<D>(connection)?.common();
        let id = self.choose(kind, word, existing, &find(&before, word))?;
        let plan = match before.clusters.iter().find(|deleted| deleted.id == id) {
            Some(deleted) => format!("delete what is kept of {kind} '{word}' ({})", format_size(deleted.bytes)),
            None => plan(&id)?,
        };
        if before.kept_secs == 0 && !self.now {
            output::note(&format!("warning: {NOT_KEPT}"));
        }

        let for_good = if self.now || before.kept_secs == 0 { " for good" } else { "" };
        if self.dry_run {
            output::line(&format!("would {plan}{for_good}"));
            return Ok(());
        }

        self.confirm.ask(&format!("{plan}{for_good}?"))?;
        let query = if self.now { "?now=true" } else { "" };
        connection.execute(&Method::DELETE, &format!("{}/{id}{query}", D::COLLECTION), &())?;
        output::note(&format!("{kind} '{word}' deleted{for_good}"));

        // The deletion has succeeded, so a failure to list the deleted entries afterwards is ignored.
        if for_good.is_empty()
            && let Ok(after) = fetch::<D>(connection)
        {
            report_kept(kind, &id, &before.clusters, &after.common().clusters);
        }
        Ok(())
    }

    /// Returns the ID to delete. With `--now`, an ambiguous name is refused, since that deletion cannot be undone.
    fn choose(
        &self,
        kind: &str,
        word: &str,
        existing: anyhow::Result<String>,
        deleted: &[&DeletedCluster],
    ) -> anyhow::Result<String> {
        match (existing, deleted) {
            (existing, []) => existing,
            (_, [only]) if self.now && only.id == word => Ok(only.id.clone()),
            (Ok(id), _) if !self.now || id == word => Ok(id),
            (Err(_), _) if !self.now => Err(hinted(
                Failure::NotFound(format!("{kind} '{word}' is deleted already")),
                format!("add --now to delete it for good, or see quiltd {kind} list --deleted"),
            )),
            (Err(_), [only]) => Ok(only.id.clone()),
            (existing, _) => {
                let deleted =
                    deleted.iter().map(|one| format!("{} (deleted {})", one.id, cell(timestamp(one.deleted_at))));
                let ids: Vec<String> = existing.iter().map(|id| format!("{id} (in use)")).chain(deleted).collect();
                let failure = Failure::Usage(format!("{} {kind}s are named '{word}'", ids.len()));
                Err(hinted(failure, format!("use the ID of one: {}", ids.join(", "))))
            }
        }
    }
}

/// Says how to undo the deletion of `id`, and which clusters or tenants that were deleted earlier are no longer kept.
/// The server drops those for good to make room for a new deletion.
fn report_kept(kind: &str, id: &str, before: &[DeletedCluster], after: &[DeletedCluster]) {
    let find = |id: &str| after.iter().find(|kept| kept.id == id);
    if let Some(kept) = find(id) {
        output::note(&format!("to undo that until {}: quiltd {kind} undelete {id}", cell(timestamp(kept.kept_until))));
    }
    for DeletedCluster { id, name, .. } in before.iter().filter(|earlier| find(&earlier.id).is_none()) {
        output::note(&format!("warning: the deleted {kind} '{name}' ({id}) is no longer kept"));
    }
}
