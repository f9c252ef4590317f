//! `GET /api/clusters/{c}/volume-backups` and `.../password`: what the bucket has of a cluster, and how restic reads it.

use quilt_api_types::volume_backups::{BackupPassword, VolumeBackup, VolumeBackups};
use quilt_kube_api::access::authn::Role;
use quilt_kube_api::http::problem::Problem;
use quilt_raft::View;

use super::{is_segment, open_store};
use crate::call::Call;
use crate::fields::clip;
use crate::reply::Reply;
use crate::{Quilt, query_value, refuse};

/// The backups of a cluster outlive it. Nothing says any more whose they are, so only an admin key gets them.
/// Returns the ID of the tenant, which is empty for an operator.
fn authorize(call: &Call<'_>, view: &View, (cluster, is_admin): (&str, bool), role: Role) -> Result<String, Problem> {
    if !is_admin {
        let (tenant, entry) = call.tenant_cluster(view, cluster)?;
        return tenant.must_have(role).map(|()| entry.cluster.tenant_id);
    }
    Call { role, idempotency: None, ..*call }.operator(view)?;
    if is_segment(cluster) { Ok(String::new()) } else { Err(refuse::not_found("cluster")) }
}

pub(crate) async fn list(
    quilt: &Quilt,
    call: &Call<'_>,
    (cluster, is_admin): (&str, bool),
    query: &str,
) -> Result<Reply, Problem> {
    let role = if query_value(query, "into").is_some() { Role::Owner } else { Role::View };
    let tenant = call.read(|view| authorize(call, view, (cluster, is_admin), role)).await?;
    let [namespace, claim, into] = ["namespace", "claim", "into"].map(|field| match query_value(query, field) {
        Some(text) if !is_segment(text) => {
            let expected = "up to 253 letters, digits, '-', '.' and '_'";
            Err(refuse::invalid(field, format!("{field} must have {expected}"), &[expected], clip(text)))
        }
        text => Ok(text),
    });
    let (pattern, into) =
        (format!("{cluster}/{}/{}/snapshots", namespace?.unwrap_or("*"), claim?.unwrap_or("*")), into?);
    let (store, keys) = open_store(quilt, call).await?;
    let (_turn, mut backups) = (quilt.transfers.wait_for_turn(&tenant).await?, Vec::new());
    for file in store.list(pattern).await? {
        let [_, namespace, claim, _, id] = file.path.split('/').collect::<Vec<_>>()[..] else { continue };
        backups.push(VolumeBackup {
            namespace: namespace.to_owned(),
            claim: claim.to_owned(),
            id: id.to_owned(),
            taken_at: file.written_at,
            grant: into.map(|reader| keys.derive_grant(&format!("{cluster}/{namespace}/{claim}"), reader)),
        });
    }
    backups.sort_by(|a, b| (&a.namespace, &a.claim, a.taken_at).cmp(&(&b.namespace, &b.claim, b.taken_at)));
    Ok(Reply::ok(&VolumeBackups { backups }))
}

pub(crate) async fn show_password(
    quilt: &Quilt,
    call: &Call<'_>,
    (cluster, is_admin): (&str, bool),
) -> Result<Reply, Problem> {
    call.read(|view| authorize(call, view, (cluster, is_admin), Role::Owner)).await?;
    let (_, keys) = open_store(quilt, call).await?;
    let repository = format!("{}/{cluster}", keys.location);
    Ok(Reply::ok(&BackupPassword { repository, password: keys.derive_password(cluster) }))
}
