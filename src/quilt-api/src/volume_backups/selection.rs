//! [`Selection`]: the repositories that a request of a user is about.

use quilt_kube_api::access::authn::Role;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::directory;
use quilt_raft::View;
use quilt_shares::Holder;

use super::layout::{self, Namespace};
use super::store::BackupStore;
use super::{is_segment, records};
use crate::call::Call;
use crate::fields::clip;
use crate::refuse;

/// Somebody who may use the backups of a cluster.
pub(super) struct Access {
    pub(super) holder: Holder,
    /// It is unknown to an operator if the cluster has no record of backups.
    pub(super) tenant: Option<String>,
    /// The tenant's deleted clusters with backups, as far as the key may see them.
    pub(super) deleted_clusters: Vec<String>,
}

/// The backups of a cluster outlive it. If no record says whose they are, only an admin key gets them.
pub(super) fn authorize(
    call: &Call<'_>,
    view: &View,
    (cluster, is_admin): (&str, bool),
    role: Role,
) -> Result<Access, Problem> {
    if is_admin {
        Call { role, idempotency: None, ..*call }.operator(view)?;
        if !is_segment(cluster) {
            return Err(refuse::not_found("cluster"));
        }

        let tenant = directory::find(view, cluster)?.map(|entry| entry.cluster.tenant_id);
        let tenant = if tenant.is_some() { tenant } else { records::find_tenant(view, cluster)? };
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
    for cluster in records::list_backed_up_clusters(view, tenant)? {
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
        let mut found = Vec::new();
        for directory in store.list_directories(cluster.to_owned()).await? {
            let name = layout::namespace_of(&directory);
            if self.namespace.is_some_and(|wanted| wanted != name) {
                continue;
            }

            let owner = layout::read_owner(store, cluster, name).await?;
            let present = self.find_namespace(&call.replica().own_view(), name)?;
            let is_of_earlier_namespace =
                present.is_some_and(|present| present.choose_directory(owner.as_deref()) != directory);

            let claims = match self.claim {
                Some(claim) => vec![claim.to_owned()],
                None => store.list_directories(format!("{cluster}/{directory}")).await?,
            };
            for claim in claims {
                let path = format!("{cluster}/{directory}/{claim}");
                found.push(SelectedRepository { path, directory: directory.clone(), claim, is_of_earlier_namespace });
            }
        }
        Ok(found)
    }

    fn find_namespace(&self, view: &View, name: &str) -> Result<Option<Namespace>, Problem> {
        if directory::find(view, self.cluster)?.is_none() {
            return Ok(None);
        }
        Namespace::find(view, self.cluster, name)
    }
}

/// Returns the directories of a repository's trash, one for each day.
pub(super) async fn list_trash(store: &dyn BackupStore, repository: &str) -> Result<Vec<String>, Problem> {
    let trash = format!("{repository}/{}", layout::TRASH);
    let days = store.list_directories(trash.clone()).await?;
    Ok(days.iter().map(|day| format!("{trash}/{day}")).collect())
}
