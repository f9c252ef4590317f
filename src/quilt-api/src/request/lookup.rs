//! Finds tenants, clusters and *join tokens* (the credentials with which nodes register) in the replicated state, both
//! for authentication and for the handlers.

use quilt_kube_api::access::authn::credential::{TenantRecord, active_tenant};
use quilt_kube_api::access::authn::role::{KeyKind, KeyRecord};
use quilt_kube_api::access::authn::secret::Digest;
use quilt_kube_api::access::authn::token;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::directory::{self, Cluster};
use quilt_kube_api::store::{tenant_range, typed_record};
use quilt_proto::{Compare, Key, Revision};
use quilt_raft::{Feature, ReadError, Replica, View};

use crate::response::refuse;

/// The resource name in the store keys of the records that describe API keys.
pub(crate) const CREDENTIALS: &str = "credentials";

/// Returns the stored record of a tenant, with that record's store key and revision.
pub(crate) fn find_tenant(view: &View, tenant: &str) -> Result<(TenantRecord, Key, Revision), Problem> {
    let missing = || refuse::not_found("tenant");
    let key = tenant_range("tenants", "", tenant).ok_or_else(missing)?;
    let (record, revision) = typed_record(view, &key)?.ok_or_else(missing)?;
    Ok((record, key, revision))
}

/// Returns all clusters for which `wanted` returns true.
pub(crate) fn list_clusters(view: &View, wanted: impl Fn(&Cluster) -> bool) -> Result<Vec<Cluster>, Problem> {
    Ok(directory::all(view)?.into_iter().filter(wanted).collect())
}

/// Returns the join token with this digest if a node can join with it now: the token's tenant is active, and the API
/// key that created the token is not revoked.
///
/// The tenant and the key are checked only once all replicas support `Feature::RevocableJoinTokens`.
pub(crate) fn find_usable_join_token(
    replica: &Replica,
    view: &View,
    cluster: &Cluster,
    digest: &Digest,
) -> Result<Option<token::JoinToken>, ReadError> {
    let Some(mut token) = token::join_token(view, &cluster.id, digest, replica.cluster_time_ms())? else {
        return Ok(None);
    };
    if !replica.is_active(Feature::RevocableJoinTokens) {
        return Ok(Some(token));
    }

    let Some(tenant) = active_tenant(view, &cluster.tenant_id)? else { return Ok(None) };
    token.guards.push(tenant.unchanged);

    if let Some(key) = token.record["key_digest"].as_str().and_then(|digest| tenant_range(CREDENTIALS, "", digest)) {
        let creator = typed_record::<KeyRecord>(view, &key)?.filter(|(creator, _)| creator.kind != KeyKind::Revoked);
        let Some((_, revision)) = creator else { return Ok(None) };
        token.guards.push(Compare::at(&key, revision));
    }

    Ok(Some(token))
}
