//! The directory of clusters: one record for each cluster, with its tenant, name and settings. These records are stored
//! outside of all clusters.
//!
//! `find_owned` returns the same result for another tenant's cluster as for a cluster that does not exist, so that its
//! callers cannot reveal the difference by mistake.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

pub use quilt_api_types::clusters::{
    NODE_CIDR_PREFIX, NODE_TIMEOUT_SECS, PLACEMENT_GRACE_SECS, POD_TOLERATION_SECS, SERVICE_CIDR,
};
use quilt_api_types::tenants::PodSecurityLevel;
use quilt_proto::{Compare, Key, KeyPrefix, Revision};
use quilt_raft::{ReadError, View};
use serde::{Deserialize, Serialize};

use crate::store::parsed::ParsedRecords;
use crate::store::{TENANT_RANGE_GROUP, describe_damage, parse_record, tenant_range, visit};

/// The resource name of the records of deleted clusters that can be undeleted. The namespace of such a record is its
/// tenant.
pub const DELETED_CLUSTERS: &str = "deletedclusters";

/// A cluster, as stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// A UUID, or `default`.
    pub id: String,
    pub tenant_id: String,
    /// Unique within the tenant.
    pub name: String,
    /// The range of the nodes' subnets.
    pub pod_cidr: String,
    /// Prefix length of a node's subnet.
    pub node_cidr_prefix: u8,
    /// A node without heartbeats for this long becomes `not_ready`.
    pub node_timeout_secs: u32,
    /// After this much more time, the *placements* on such a node (the Pods of the Quilt API's Workloads) move to other
    /// nodes.
    pub placement_grace_secs: u32,
    /// How long Kubernetes Pods without tolerations of their own stay on a node that is not ready. It is `None` in
    /// clusters that earlier releases have created, which use `placement_grace_secs` instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_toleration_secs: Option<u32>,
    /// The Pod Security Standards level that the cluster's Pods must meet, whatever their namespaces say. It is copied
    /// from the policy of the tenant.
    #[serde(default)]
    pub pod_security_floor: PodSecurityLevel,
    pub service_cidr: String,
    pub load_balancer_cidr: String,
    /// Whether traffic between the Pods of different nodes goes through WireGuard.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wireguard: bool,
    /// The time of creation, in Unix seconds.
    pub created_at: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expiry: Option<Expiry>,
}

/// When a cluster with a time to live is deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expiry {
    /// The deadline by the clock of the replicated state, in milliseconds.
    pub cluster_ms: u64,
    /// The deadline in wall time, for display.
    pub unix_secs: u64,
}

impl Cluster {
    /// Returns for how long new Kubernetes Pods tolerate a node that is not ready.
    pub fn toleration_secs(&self) -> u32 {
        self.pod_toleration_secs.unwrap_or(self.placement_grace_secs)
    }
}

/// The default address range for the Pods of the built-in cluster, the cluster `default` that every control plane has.
pub const POD_CIDR: &str = "10.244.0.0/16";
pub const LOAD_BALANCER_CIDR: &str = "203.0.113.0/24";

/// The most ranges for Services that one tenant may have, besides the default range.
pub const SERVICE_RANGES_EACH_MAX: usize = 16;
/// The most ranges for Services that all tenants together may have, besides the default range.
pub const SERVICE_RANGES_MAX: usize = 256;

/// Takes pairs of a tenant and an address range for Services. Returns the ranges other than the default, leaving out
/// those that come after their tenant's limit or the total limit is reached.
pub fn limit_service_ranges<'a>(ranges: impl Iterator<Item = (&'a str, &'a str)>) -> BTreeSet<&'a str> {
    let mut all = BTreeSet::new();
    let mut by_tenant = BTreeMap::<_, BTreeSet<_>>::new();

    for (tenant, range) in ranges.filter(|(_, range)| *range != SERVICE_CIDR) {
        let own = by_tenant.entry(tenant).or_default();
        if own.len() < SERVICE_RANGES_EACH_MAX && all.len() < SERVICE_RANGES_MAX {
            own.insert(range);
            all.insert(range);
        }
    }

    all
}

/// A cluster with the key and the revision of its record.
#[derive(Clone, Debug)]
pub struct Entry {
    pub cluster: Cluster,
    pub key: Key,
    pub revision: Revision,
}

impl Entry {
    /// Returns the precondition for a write that the cluster still exists.
    #[must_use]
    pub fn exists(&self) -> Compare {
        Compare::exists(&self.key)
    }
}

/// Returns the cluster with this id, whichever tenant owns it.
///
/// # Errors
/// When `view` cannot be read.
pub fn find(view: &View, id: &str) -> Result<Option<Entry>, ReadError> {
    static CLUSTERS: ParsedRecords<Cluster> = ParsedRecords::new();

    let Some(key) = tenant_range("clusters", "", id) else { return Ok(None) };
    let Some(record) = view.get_cached(&key)? else { return Ok(None) };
    let cluster = CLUSTERS.parse(&record.value).map_err(|error| describe_damage(&key, &error))?;
    Ok(Some(Entry { cluster: Cluster::clone(&cluster), revision: Revision::new(record.mod_revision), key }))
}

/// Returns the key prefix of the records of all clusters.
pub fn prefix() -> Option<KeyPrefix> {
    KeyPrefix::resource("", TENANT_RANGE_GROUP, "clusters").ok()
}

pub fn all(view: &View) -> Result<Vec<Cluster>, ReadError> {
    let mut found = Vec::new();
    let Some(prefix) = prefix() else { return Ok(found) };
    visit(view, &prefix, |key, record| {
        found.push(parse_record(key, record)?.0);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// Returns the ids of all clusters whose objects may be read again: the clusters in the directory, and those that can
/// be undeleted.
pub(crate) fn stored_ids(view: &View) -> Result<Vec<String>, ReadError> {
    let mut ids = Vec::new();
    for prefix in prefix().into_iter().chain(KeyPrefix::resource("", TENANT_RANGE_GROUP, DELETED_CLUSTERS)) {
        ids.extend(view.revisions(&prefix)?.iter().map(|(key, _)| key.parts().name.to_owned()));
    }
    Ok(ids)
}

/// Returns the cluster `id` if it belongs to `tenant`.
///
/// # Errors
/// When `view` cannot be read.
pub fn find_owned(view: &View, id: &str, tenant: &str) -> Result<Option<Entry>, ReadError> {
    Ok(find(view, id)?.filter(|entry| entry.cluster.tenant_id == tenant))
}

/// Returns the key of a marker record that a new control plane writes. If the record exists, the control plane connects
/// to tenants' nodes only in networks that its operator has allowed. A control plane that an earlier release has
/// created has no such record, and connects to its nodes without that restriction.
pub fn restriction_key() -> Option<Key> {
    tenant_range("settings", "", "restricted-node-networks")
}
