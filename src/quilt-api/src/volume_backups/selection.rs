//! Authorizes a user for the volume backups of a cluster, and finds the repositories that a request is about. A
//! [`Selection`] can narrow them to one namespace or one claim.
//!
//! Each PersistentVolumeClaim has a restic *repository* at `CLUSTER/DIRECTORY/CLAIM` in an S3 bucket. Namespaces that
//! have had the same name, one after another, have different directories.

use std::collections::BTreeMap;

use quilt_kube_api::access::authn::Role;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::directory;
use quilt_raft::View;
use quilt_shares::Holder;

use super::catalog;
use super::layout::{self, Namespace};
use super::owners::Owners;
use super::store::BackupStore;
use crate::agent::volumes::is_segment;
use crate::request::call::Call;
use crate::response::refuse::{self, clip};
use crate::tenancy::backup_records;

/// A caller that may use the backups of a cluster.
pub(super) struct Access {
    /// Whose share of the memory for transfers the request uses: that of a tenant, or that of the operators.
    pub(super) holder: Holder,
    /// The tenant of the cluster. For an operator it is `None` if the cluster is gone and no record says whose its
    /// backups are.
    pub(super) tenant: Option<String>,
    /// The tenant's deleted clusters with backups, as far as the caller's API key may see them.
    pub(super) deleted_clusters: Vec<String>,
}

/// Checks that the caller may use the backups of `cluster` with this role. The cluster may have been deleted, because
/// backups outlive their cluster. If no stored record says which tenant they belong to, only an admin key has access.
pub(super) fn authorize(
    call: &Call<'_>,
    view: &View,
    cluster: &str,
    is_admin: bool,
    role: Role,
) -> Result<Access, Problem> {
    if is_admin {
        Call { role, idempotency: None, ..*call }.operator(view)?;
        if !is_segment(cluster) {
            return Err(refuse::not_found("cluster"));
        }

        let tenant = directory::find(view, cluster)?.map(|entry| entry.cluster.tenant_id);
        let tenant = if tenant.is_some() { tenant } else { backup_records::find_tenant(view, cluster)? };
        let deleted_clusters = tenant.as_ref().map(|tenant| list_deleted_clusters(view, tenant)).transpose()?;
        return Ok(Access {
            holder: Holder::operators(),
            tenant,
            deleted_clusters: deleted_clusters.unwrap_or_default(),
        });
    }

    let tenant = call.tenant(view)?;
    let mut deleted_clusters = list_deleted_clusters(view, &tenant.id)?;
    deleted_clusters.retain(|id| tenant.sees(id));
    if !deleted_clusters.iter().any(|id| id == cluster) {
        call.tenant_cluster(view, cluster)?;
    }

    tenant.must_have(role)?;
    Ok(Access { holder: Holder::tenant(tenant.id.as_str()), tenant: Some(tenant.id), deleted_clusters })
}

fn list_deleted_clusters(view: &View, tenant: &str) -> Result<Vec<String>, Problem> {
    let mut deleted = Vec::new();
    for cluster in backup_records::list_backed_up_clusters(view, tenant)? {
        if directory::find(view, &cluster)?.is_none() {
            deleted.push(cluster);
        }
    }
    Ok(deleted)
}

pub(super) fn check_name<'a>(field: &str, name: Option<&'a str>) -> Result<Option<&'a str>, Problem> {
    let Some(invalid) = name.filter(|name| !is_segment(name)) else { return Ok(name) };
    let expected = "up to 253 letters, digits, '-', '.' and '_'";
    Err(refuse::invalid(field, format!("{field} must have {expected}"), &[expected], clip(invalid)))
}

pub(super) struct Selection<'a> {
    cluster: &'a str,
    namespace: Option<&'a str>,
    claim: Option<&'a str>,
}

pub(super) struct SelectedRepository {
    pub(super) path: String,
    pub(super) directory: String,
    pub(super) claim: String,
    /// Whether the repository belongs to a deleted namespace whose name a later namespace has taken.
    pub(super) is_of_earlier_namespace: bool,
}

impl<'a> Selection<'a> {
    pub(super) fn new(cluster: &'a str, namespace: Option<&'a str>, claim: Option<&'a str>) -> Result<Self, Problem> {
        Ok(Self { cluster, namespace: check_name("namespace", namespace)?, claim: check_name("claim", claim)? })
    }

    pub(super) async fn find_repositories(
        &self,
        call: &Call<'_>,
        store: &dyn BackupStore,
    ) -> Result<Vec<SelectedRepository>, Problem> {
        let cluster = self.cluster;
        let mut by_name = BTreeMap::<String, Vec<String>>::new();
        for directory in store.list_directories(cluster.to_owned()).await? {
            let name = layout::namespace_name(&directory).to_owned();
            if self.namespace.is_none_or(|wanted| wanted == name) {
                by_name.entry(name).or_default().push(directory);
            }
        }

        let epoch = call.replica().status().epoch;
        let mut found = Vec::new();
        for (name, directories) in by_name {
            let present = self.find_namespace(&call.replica().own_view(), &name)?;
            let latest = if let Some(present) = present {
                Owners::read(store, cluster, &name, epoch).await?.choose_directory(&present)
            } else {
                self.find_last_used_directory(store, &directories).await?
            };

            for directory in directories {
                let mut claims = store.list_directories(format!("{cluster}/{directory}")).await?;
                claims.retain(|claim| self.claim.is_none_or(|wanted| wanted == claim));
                found.extend(claims.into_iter().map(|claim| SelectedRepository {
                    path: format!("{cluster}/{directory}/{claim}"),
                    directory: directory.clone(),
                    claim,
                    is_of_earlier_namespace: directory != latest,
                }));
            }
        }
        Ok(found)
    }

    /// Finds a namespace, if the cluster's data still exists. A deleted cluster has its namespaces for as long as it
    /// can be undeleted.
    fn find_namespace(&self, view: &View, name: &str) -> Result<Option<Namespace>, Problem> {
        match Namespace::find(view, self.cluster, name) {
            Err(no_cluster) if no_cluster.code() == 404 => Ok(None),
            found => found,
        }
    }

    /// Like [`Selection::find_repositories`], but a name that matches nothing is an error.
    pub(super) async fn require_repositories(
        &self,
        call: &Call<'_>,
        store: &dyn BackupStore,
        access: &Access,
    ) -> Result<Vec<SelectedRepository>, Problem> {
        if access.tenant.is_none() && store.list_directories(self.cluster.to_owned()).await?.is_empty() {
            return Err(refuse::not_found("cluster"));
        }

        let found = self.find_repositories(call, store).await?;
        if found.is_empty() && self.claim.or(self.namespace).is_some() {
            let what = if self.claim.is_some() { "backups of this claim" } else { "backups of this namespace" };
            return Err(refuse::not_found(what).hint("quiltd backup volume list shows the backups"));
        }
        Ok(found)
    }

    /// Returns the directory with the newest backup. Deleted backups count, so that a deletion does not change the
    /// result.
    async fn find_last_used_directory(
        &self,
        store: &dyn BackupStore,
        directories: &[String],
    ) -> Result<String, Problem> {
        if let [only] = directories {
            return Ok(only.clone());
        }

        let mut last = (None, String::new());
        for directory in directories {
            let path = format!("{}/{directory}", self.cluster);
            for claim in store.list_directories(path.clone()).await? {
                let repository = format!("{path}/{claim}");
                let mut parents = list_trash(store, &repository).await?;
                parents.push(repository);

                // The time of a backup is in its entry in the *catalog*, the list of backups that replicas keep in the
                // bucket. Only quiltd 0.4.0 wrote backups without an entry, and it had no separate directories for
                // later namespaces with the same name. So such a backup is older than all backups in those directories,
                // and gets the time 0.
                let snapshots = catalog::list_snapshots(store, parents).await?.into_values();
                let newest = snapshots.map(|snapshot| snapshot.entry.map_or(0, |entry| entry.taken_at_ms)).max();
                last = last.max((newest, directory.clone()));
            }
        }
        Ok(last.1)
    }
}

/// Returns the directories of a repository's trash, which has its deleted files: one directory for each day.
pub(super) async fn list_trash(store: &dyn BackupStore, repository: &str) -> Result<Vec<String>, Problem> {
    let trash = format!("{repository}/{}", layout::TRASH);
    let days = store.list_directories(trash.clone()).await?;
    Ok(days.iter().map(|day| format!("{trash}/{day}")).collect())
}
