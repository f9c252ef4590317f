//! [`Route`]: the routes of the Quilt API. Their paths and methods are in [`super::routes`].

/// A route, with the ids in its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route<'a> {
    Health,
    OpenApiDocument,
    Clusters,
    Cluster { cluster: &'a str },
    DeletedClusters,
    UndeleteCluster { id: &'a str },
    Reconcile { cluster: &'a str },
    Capabilities { cluster: &'a str },
    JoinTokens { cluster: &'a str },
    JoinToken { cluster: &'a str, token: &'a str },
    Nodes { cluster: &'a str },
    Node { cluster: &'a str, node: &'a str },
    Drain { cluster: &'a str, node: &'a str },
    Uncordon { cluster: &'a str, node: &'a str },
    Workloads { cluster: &'a str },
    Workload { cluster: &'a str, workload: &'a str },
    Rebalance { cluster: &'a str, workload: &'a str },
    Placements { cluster: &'a str },
    VolumeBackups { cluster: &'a str, is_admin: bool },
    BackupPassword { cluster: &'a str, is_admin: bool },
    UndeleteBackups { cluster: &'a str, is_admin: bool },
    EraseBackups { cluster: &'a str, is_admin: bool },
    Register { cluster: &'a str },
    Agent { cluster: &'a str, node: &'a str, verb: AgentVerb<'a> },
    Tenants,
    Tenant { tenant: &'a str },
    DeletedTenants,
    UndeleteTenant { tenant: &'a str },
    TenantKeys { tenant: &'a str },
    TenantKey { tenant: &'a str, key: &'a str },
    TenantTokens { tenant: &'a str },
    TenantBudget { tenant: &'a str },
    TenantPodSecurity { tenant: &'a str },
    Budgets,
    AdminCluster { cluster: &'a str },
    OwnTenant,
    OwnKeys,
    OwnKey { key: &'a str },
    TokenKeys { cluster: &'a str },
    TokenKey { cluster: &'a str, key: &'a str },
    Schema,
    Validate,
    Diff,
    Apply,
    Export,
    Applied { id: &'a str },
    Resources,
    Resource { id: &'a str },
}

/// The kind of credential that a route requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Credential {
    None,
    /// An API key or a token of a tenant.
    Tenant,
    JoinToken,
    NodeToken,
    AdminKey,
}

impl Credential {
    /// Returns the hint of a 401, which says how to send this credential.
    pub(crate) const fn hint(self) -> &'static str {
        match self {
            Self::None | Self::Tenant => {
                "send an API key of the tenant as X-Api-Key, or a key or token of the tenant as Authorization: Bearer; \
                 it may have expired or been revoked"
            }
            Self::JoinToken => {
                "send a join token of this cluster as X-Quilt-Join-Token; it may have expired, or been used up or revoked"
            }
            Self::NodeToken => "send the token of this node as X-Quilt-Node-Token; it ends when the node is removed",
            Self::AdminKey => "send the admin key as X-Quilt-Admin-Key, or as Authorization: Bearer",
        }
    }
}

/// The routes that the *agent* of a node, the program that runs its Pods, calls with its *node token*. The agent gets
/// that token when it registers the node with a *join token*.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AgentVerb<'a> {
    Heartbeat,
    Allocation,
    Placements,
    Revisions,
    Objects,
    VolumeCreation { volume: &'a str },
    VolumeDeletion { volume: &'a str },
    Report { placement: &'a str },
    Tokens { placement: &'a str },
    CsiVolume { placement: &'a str },
    Expansion { placement: &'a str },
    ClaimUsage { placement: &'a str },
    Storage,
    Events,
    AccessReviews,
    Deregister,
    BackupTasks,
    Directories,
    VolumeReport { volume: &'a str },
    Restic { volume: &'a str },
    Peers,
    Network,
    Tunnel,
}

impl<'a> Route<'a> {
    pub(crate) const fn credential(&self) -> Credential {
        match self {
            Self::Health | Self::OpenApiDocument => Credential::None,
            Self::Clusters
            | Self::Cluster { .. }
            | Self::DeletedClusters
            | Self::UndeleteCluster { .. }
            | Self::Reconcile { .. }
            | Self::Capabilities { .. }
            | Self::JoinTokens { .. }
            | Self::JoinToken { .. }
            | Self::Nodes { .. }
            | Self::Node { .. }
            | Self::Drain { .. }
            | Self::Uncordon { .. }
            | Self::Workloads { .. }
            | Self::Workload { .. }
            | Self::Rebalance { .. }
            | Self::Placements { .. }
            | Self::VolumeBackups { is_admin: false, .. }
            | Self::BackupPassword { is_admin: false, .. }
            | Self::OwnTenant
            | Self::UndeleteBackups { is_admin: false, .. }
            | Self::EraseBackups { is_admin: false, .. }
            | Self::OwnKeys
            | Self::OwnKey { .. }
            | Self::Schema
            | Self::Validate
            | Self::Diff
            | Self::Apply
            | Self::Export
            | Self::Applied { .. }
            | Self::Resources
            | Self::Resource { .. } => Credential::Tenant,
            Self::Register { .. } => Credential::JoinToken,
            Self::Agent { .. } => Credential::NodeToken,
            Self::Tenants
            | Self::DeletedTenants
            | Self::UndeleteTenant { .. }
            | Self::Tenant { .. }
            | Self::TenantKeys { .. }
            | Self::TenantKey { .. }
            | Self::TenantTokens { .. }
            | Self::TenantBudget { .. }
            | Self::TenantPodSecurity { .. }
            | Self::Budgets
            | Self::AdminCluster { .. }
            | Self::VolumeBackups { is_admin: true, .. }
            | Self::BackupPassword { is_admin: true, .. }
            | Self::UndeleteBackups { is_admin: true, .. }
            | Self::EraseBackups { is_admin: true, .. }
            | Self::TokenKeys { .. }
            | Self::TokenKey { .. } => Credential::AdminKey,
        }
    }

    /// Returns the id of the cluster in the path. `None` if the path has none, and for `UndeleteCluster`, whose cluster
    /// is deleted.
    pub(crate) const fn cluster(&self) -> Option<&'a str> {
        match self {
            Self::Health
            | Self::OpenApiDocument
            | Self::Clusters
            | Self::DeletedClusters
            | Self::UndeleteCluster { .. }
            | Self::Tenants
            | Self::DeletedTenants
            | Self::UndeleteTenant { .. }
            | Self::Tenant { .. }
            | Self::TenantKeys { .. }
            | Self::TenantKey { .. }
            | Self::TenantTokens { .. }
            | Self::TenantBudget { .. }
            | Self::TenantPodSecurity { .. }
            | Self::Budgets
            | Self::OwnTenant
            | Self::OwnKeys
            | Self::OwnKey { .. }
            | Self::Schema
            | Self::Validate
            | Self::Diff
            | Self::Apply
            | Self::Export
            | Self::Applied { .. }
            | Self::Resources
            | Self::Resource { .. } => None,
            Self::Cluster { cluster }
            | Self::Reconcile { cluster }
            | Self::Capabilities { cluster }
            | Self::JoinTokens { cluster }
            | Self::JoinToken { cluster, .. }
            | Self::Nodes { cluster }
            | Self::Node { cluster, .. }
            | Self::Drain { cluster, .. }
            | Self::Uncordon { cluster, .. }
            | Self::Workloads { cluster }
            | Self::Workload { cluster, .. }
            | Self::Rebalance { cluster, .. }
            | Self::Placements { cluster }
            | Self::VolumeBackups { cluster, .. }
            | Self::BackupPassword { cluster, .. }
            | Self::UndeleteBackups { cluster, .. }
            | Self::EraseBackups { cluster, .. }
            | Self::Register { cluster }
            | Self::Agent { cluster, .. }
            | Self::AdminCluster { cluster }
            | Self::TokenKeys { cluster }
            | Self::TokenKey { cluster, .. } => Some(cluster),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::openapi::find;

    #[test]
    fn paths_are_parsed() {
        let route_of = |path| find(path).map(|(_, route)| route);
        assert_eq!(route_of("/api/clusters/"), Some(Route::Clusters));
        assert_eq!(route_of("/api/clusters/c/nodes/n/drain"), Some(Route::Drain { cluster: "c", node: "n" }));
        let report = AgentVerb::Report { placement: "p" };
        assert_eq!(
            route_of("/api/agent/clusters/c/nodes/n/placements/p/report"),
            Some(Route::Agent { cluster: "c", node: "n", verb: report })
        );

        for unknown in ["/", "", "/api", "/api/clusters//nodes", "/api/clusters/c/x", "/api/agent/clusters/c/nodes/n"] {
            assert_eq!(route_of(unknown), None, "{unknown}");
        }

        let (clusters, _) = find("/api/clusters").expect("a route");
        assert_eq!(clusters.allow(), "GET, POST");
        assert!(!clusters.allows("PUT"));
    }
}
