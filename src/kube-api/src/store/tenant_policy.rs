//! [`TenantPolicy`]: the settings that the control plane's operator makes for a tenant. They are the tenant's *budget*,
//! which limits what it may store and how many requests it may send, and the Pod Security level that its Pods must
//! meet.

use quilt_api_types::tenants::{Budget, PodSecurityLevel, UNLIMITED};
use quilt_proto::Key;
use quilt_raft::{ReadError, View};
use serde::{Deserialize, Serialize};

use crate::store::{tenant_range, typed_record};

/// Id and name of the built-in tenant, which every control plane has from its first start.
pub const BUILT_IN_TENANT: &str = "default";
/// Resource of the [`TenantPolicy`] records, which are named by the id of their tenant.
pub const POLICIES: &str = "tenantpolicies";
/// Resource of the records whose field `bytes` is the size of a tenant's volume backups. They are named by the id of
/// the tenant.
pub const BACKUP_ACCOUNTS: &str = "backupaccounts";

const DEFAULT_BUDGET: Budget = Budget {
    bytes: Some(512 << 20),
    objects: Some(100_000),
    pods: Some(30_000),
    clusters: Some(100),
    requests: Some(100_000),
    backup_bytes: Some(100 << 30),
};

/// The built-in tenant is often the only tenant, so its budget is as much as the etcd of a large Kubernetes cluster
/// holds.
const BUILT_IN_BUDGET: Budget = Budget {
    bytes: Some(2 << 30),
    objects: Some(1_000_000),
    pods: Some(200_000),
    clusters: Some(1_000),
    requests: Some(UNLIMITED),
    backup_bytes: Some(UNLIMITED),
};

/// The policy of a tenant, as stored. Most tenants have no record, and get the defaults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TenantPolicy {
    /// The limits that differ from the defaults.
    pub budget: Budget,
    /// The Pod Security level that all Pods of the tenant must meet at least. The record of each of its clusters has a
    /// copy, and admission reads that copy.
    pub pod_security_floor: PodSecurityLevel,
}

impl TenantPolicy {
    pub fn key(tenant: &str) -> Option<Key> {
        tenant_range(POLICIES, "", tenant)
    }

    /// Reads the policy of `tenant`, or returns the default if it has none.
    ///
    /// # Errors
    /// When `view` cannot be read.
    pub fn read(view: &View, tenant: &str) -> Result<Self, ReadError> {
        let Some(key) = Self::key(tenant) else { return Ok(Self::default()) };
        Ok(typed_record(view, &key)?.map(|(policy, _)| policy).unwrap_or_default())
    }

    /// Returns the budget of `tenant`, with defaults for the limits that the policy does not set.
    pub fn budget_of(&self, tenant: &str) -> Budget {
        overlay(self.budget, if tenant == BUILT_IN_TENANT { BUILT_IN_BUDGET } else { DEFAULT_BUDGET })
    }
}

/// Returns the limits of `top`, and the limits of `base` where `top` has none.
pub fn overlay(top: Budget, base: Budget) -> Budget {
    Budget {
        bytes: top.bytes.or(base.bytes),
        objects: top.objects.or(base.objects),
        pods: top.pods.or(base.pods),
        clusters: top.clusters.or(base.clusters),
        requests: top.requests.or(base.requests),
        backup_bytes: top.backup_bytes.or(base.backup_bytes),
    }
}

/// Returns the key of the record that exists while budgets are enforced. A new control plane starts with this record.
/// In a control plane that an earlier release has created, the operator has to turn enforcement on.
pub fn enforcement_key() -> Option<Key> {
    tenant_range("settings", "", "enforced-budgets")
}

/// # Errors
/// When `view` cannot be read.
pub fn are_budgets_enforced(view: &View) -> Result<bool, ReadError> {
    Ok(enforcement_key().map(|key| view.get_cached(&key)).transpose()?.flatten().is_some())
}

/// Returns how many requests a tenant may send in a minute, or `None` if that is unlimited or budgets are not enforced.
///
/// # Errors
/// When `view` cannot be read.
pub fn requests_per_minute(view: &View, tenant: &str) -> Result<Option<u64>, ReadError> {
    if !are_budgets_enforced(view)? {
        return Ok(None);
    }

    let budget = TenantPolicy::read(view, tenant)?.budget_of(tenant);
    Ok(budget.requests.and_then(|limit| limit.try_into().ok()))
}
