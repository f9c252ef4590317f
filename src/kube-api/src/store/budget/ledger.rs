//! [`Ledger`]: adds up the stored versions of all records, by cluster and by tenant.
//!
//! The ledger also reads the records of the *tenant range*, the keys that belong to no cluster. They say which tenant
//! owns a cluster, and what each tenant's *budget*, its limit on stored data, is.
//!
//! A tenant at its budget may still make some writes, such as heartbeats. The limits on those writes are computed from
//! the tenant's *baseline*: the bytes that its budget allows, or the size of its objects if they already exceeded the
//! budget when that was lowered or first enforced.

use std::collections::{BTreeMap, HashMap};
use std::ops::{AddAssign, Neg, SubAssign};
use std::sync::Arc;
use std::time::Instant;

use quilt_proto::{Key, Record, Revision};
use serde::Deserialize;

use super::rules::{Limit, Overdraft};
use super::upkeep::Upkeep;
use crate::store::PODS;
use crate::store::tenant_policy::{BACKUP_ACCOUNTS, POLICIES, TenantPolicy, enforcement_key};

/// The bytes that the store needs for a version and its entry in the change log, besides the value and two copies of
/// the key.
const ROW_OVERHEAD_BYTES: usize = 64;
/// To keep the ledger small, the sizes of small replaced versions are summed into chunks of up to this size. A chunk
/// counts as used until its last version is compacted.
pub(super) const HISTORY_CHUNK_BYTES: i64 = 16 << 10;

/// Usage in each dimension that a budget limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Amounts {
    /// Bytes of the latest versions.
    pub(super) live: i64,
    /// Bytes of the earlier versions.
    pub(super) history: i64,
    pub(super) objects: i64,
    pub(super) pods: i64,
    pub(super) clusters: i64,
}

impl Amounts {
    /// Returns the amounts of one object, whose value and encrypted fields have `value_bytes`.
    pub(super) fn of_object(key: &Key, value_bytes: usize) -> Self {
        let parts = key.parts();
        let is_pod = (parts.group, parts.resource) == (PODS.group, PODS.resource);
        let live = i64::try_from(value_bytes + 2 * key.bytes().len() + ROW_OVERHEAD_BYTES).unwrap_or(i64::MAX);
        Self { live, history: 0, objects: 1, pods: is_pod.into(), clusters: listed_cluster(key).is_some().into() }
    }

    pub(super) fn of_record(key: &Key, record: &Record) -> Self {
        Self::of_object(key, record.count_bytes())
    }

    pub(super) const fn bytes(self) -> i64 {
        self.live + self.history
    }
}

impl AddAssign for Amounts {
    fn add_assign(&mut self, other: Self) {
        self.live += other.live;
        self.history += other.history;
        self.objects += other.objects;
        self.pods += other.pods;
        self.clusters += other.clusters;
    }
}

impl Neg for Amounts {
    type Output = Self;

    fn neg(self) -> Self {
        let Self { live, history, objects, pods, clusters } = self;
        Self { live: -live, history: -history, objects: -objects, pods: -pods, clusters: -clusters }
    }
}

impl SubAssign for Amounts {
    fn sub_assign(&mut self, other: Self) {
        self.add_assign(-other);
    }
}

/// Returns the id of a cluster if `key` is the cluster's own record in the tenant range.
pub(super) fn listed_cluster(key: &Key) -> Option<&str> {
    if !key.cluster().is_empty() {
        return None;
    }

    let parts = key.parts();
    (parts.resource == "clusters").then_some(parts.name)
}

/// Returns the tenant that a record of the tenant range counts for.
pub(super) fn tenant_of_record(key: &Key, value: &[u8]) -> Option<Arc<str>> {
    #[derive(Deserialize)]
    struct Owned {
        tenant_id: String,
    }

    let Owned { tenant_id } = serde_json::from_slice(value).ok()?;
    // A record in `tenantnames` does not count for its tenant, because the control plane's operator chooses a tenant's
    // name.
    (key.parts().resource != "tenantnames").then(|| tenant_id.into())
}

/// Bytes of history, by the revision at which compaction removes the last of them.
#[derive(Debug, Default)]
struct History(BTreeMap<Revision, i64>);

impl History {
    fn add(&mut self, mut bytes: i64, replaced_at: Revision) {
        // `replaced_at` may lie before existing chunks: the changes that the replica applies come in the order of
        // revisions, but the records that it counts after a start do not.
        if let Some((_, later)) = self.0.range_mut(replaced_at..).next() {
            if *later + bytes <= HISTORY_CHUNK_BYTES {
                *later += bytes;
                return;
            }
        } else if let Some(last) = self.0.last_entry().filter(|last| last.get() + bytes <= HISTORY_CHUNK_BYTES) {
            bytes += last.remove();
        }

        *self.0.entry(replaced_at).or_default() += bytes;
    }

    /// Removes the history up to the revision `floor`, and returns its size.
    fn compact(&mut self, floor: Revision) -> Amounts {
        let kept = self.0.split_off(&floor.next());
        let removed = std::mem::replace(&mut self.0, kept);
        Amounts { history: removed.values().sum(), ..Amounts::default() }
    }
}

#[derive(Debug, Default)]
pub(super) struct ClusterAccount {
    /// The owner of the cluster. `None` before the cluster's own record is written, and after it is deleted.
    pub(super) tenant: Option<Arc<str>>,
    pub(super) used: Amounts,
    history: History,
    /// The number of objects, keyed by the label of their resource in the metrics.
    pub(super) objects: BTreeMap<&'static str, i64>,
}

#[derive(Debug, Default)]
pub(super) struct TenantAccount {
    /// The name of the tenant. `None` if only records of a deleted tenant are left.
    pub(super) name: Option<String>,
    pub(super) policy: TenantPolicy,
    /// The usage in the tenant's clusters and in the tenant range.
    pub(super) used: Amounts,
    /// The history of the tenant's records in the tenant range.
    history: History,
    pub(super) in_flight: Amounts,
    pub(super) overdraft: Overdraft,
    pub(super) upkeep: Upkeep,
    /// The number of refused writes, for each limit.
    pub(super) refused: [u64; Limit::ALL.len()],
    pub(super) warned_at: Option<Instant>,
    pub(super) backups: BackupUsage,
}

/// The usage of volume backups. They are in an object store, so they are not counted here: a stored record states their
/// size.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BackupUsage {
    pub(super) bytes: i64,
    pub(super) refused_files: u64,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub(super) is_enforced: bool,
    pub(super) clusters: HashMap<Arc<str>, ClusterAccount>,
    pub(super) tenants: HashMap<Arc<str>, TenantAccount>,
    /// The upkeep of the records that belong to no tenant.
    pub(super) own_upkeep: Upkeep,
    /// The reserves that limit the upkeep of all tenants together.
    pub(super) common_upkeep: Overdraft,
}

/// Returns the account with this id, and creates it if needed. Unlike `HashMap::entry`, it copies the id only for a new
/// account.
fn account<'a, T: Default>(accounts: &'a mut HashMap<Arc<str>, T>, id: &str) -> &'a mut T {
    let id = accounts.get_key_value(id).map_or_else(|| id.into(), |(known, _)| Arc::clone(known));
    accounts.entry(id).or_default()
}

impl Ledger {
    pub(super) fn tenant(&mut self, id: &Arc<str>) -> &mut TenantAccount {
        self.tenants.entry(Arc::clone(id)).or_default()
    }

    pub(super) fn add_latest(&mut self, key: &Key, record: &Record) {
        self.read_setting(key, Some(&record.value));
        self.charge(key, record, Amounts::of_record(key, record));
    }

    pub(super) fn remove_latest(&mut self, key: &Key, record: &Record) {
        self.read_setting(key, None);
        self.charge(key, record, -Amounts::of_record(key, record));
    }

    pub(super) fn add_history(&mut self, key: &Key, record: &Record, replaced_at: Revision) {
        let bytes = Amounts::of_record(key, record).live;
        if let Some(history) = self.charge(key, record, Amounts { history: bytes, ..Amounts::default() }) {
            history.add(bytes, replaced_at);
        }
    }

    /// Adds `amounts` to the cluster and the tenant that a record counts for. Returns the history that its old versions
    /// belong in.
    fn charge(&mut self, key: &Key, record: &Record, amounts: Amounts) -> Option<&mut History> {
        if key.cluster().is_empty() {
            let tenant = self.tenant(&tenant_of_record(key, &record.value)?);
            tenant.used += amounts;
            return Some(&mut tenant.history);
        }

        let cluster = account(&mut self.clusters, key.cluster());
        cluster.used += amounts;
        if let Some(tenant) = &cluster.tenant {
            self.tenants.entry(Arc::clone(tenant)).or_default().used += amounts;
        }
        Some(&mut cluster.history)
    }

    /// Updates the ledger if `key` is a record that says which tenant owns a cluster, or what a tenant's budget is.
    /// `value` is `None` for a record that is gone.
    fn read_setting(&mut self, key: &Key, value: Option<&[u8]>) {
        #[derive(Deserialize)]
        struct Named {
            name: String,
        }

        if !key.cluster().is_empty() {
            return;
        }

        let parts = key.parts();
        match parts.resource {
            "clusters" => self.assign_cluster(parts.name, value.and_then(|value| tenant_of_record(key, value))),
            "tenants" => {
                let named = value.and_then(|value| serde_json::from_slice(value).ok());
                account(&mut self.tenants, parts.name).name = named.map(|Named { name }| name);
            }
            POLICIES => {
                let tenant = account(&mut self.tenants, parts.name);
                tenant.policy = value.and_then(|value| serde_json::from_slice(value).ok()).unwrap_or_default();
                tenant.overdraft.forget_baseline();
            }
            BACKUP_ACCOUNTS => {
                let record = value.and_then(|value| serde_json::from_slice::<serde_json::Value>(value).ok());
                let bytes = record.and_then(|record| record["bytes"].as_i64());
                account(&mut self.tenants, parts.name).backups.bytes = bytes.unwrap_or(0);
            }
            _ if enforcement_key().as_ref() == Some(key) => {
                self.is_enforced = value.is_some();
                self.forget_baselines();
            }
            _ => {}
        }
    }

    /// Moves the usage of a cluster to another tenant, or to none.
    fn assign_cluster(&mut self, id: &str, tenant: Option<Arc<str>>) {
        let cluster = account(&mut self.clusters, id);
        let used = cluster.used;
        let before = std::mem::replace(&mut cluster.tenant, tenant.clone());

        if let Some(before) = before {
            self.tenant(&before).used -= used;
        }
        match tenant {
            Some(tenant) => self.tenant(&tenant).used += used,
            None if used == Amounts::default() => drop(self.clusters.remove(id)),
            None => {}
        }
    }

    /// Removes the history of a cluster up to the revision `floor`. An empty `id` stands for the tenant range.
    pub(super) fn compact(&mut self, id: &str, floor: Revision) {
        if id.is_empty() {
            self.tenants.retain(|_, tenant| {
                tenant.used -= tenant.history.compact(floor);
                let is_empty = [tenant.used, tenant.in_flight] == [Amounts::default(); 2] && tenant.backups.bytes == 0;
                tenant.name.is_some() || tenant.policy != TenantPolicy::default() || !is_empty
            });
        } else if let Some(cluster) = self.clusters.get_mut(id) {
            let removed = cluster.history.compact(floor);
            cluster.used -= removed;
            if let Some(tenant) = cluster.tenant.clone() {
                self.tenant(&tenant).used -= removed;
            }
        }
    }

    pub(super) fn drop_cluster(&mut self, id: &str) {
        self.assign_cluster(id, None);
        self.clusters.remove(id);
    }

    /// Forgets the counted usage. The reservations of transactions in flight stay, since they will still be released.
    pub(super) fn reset(&mut self) {
        self.is_enforced = false;
        self.clusters.clear();
        for tenant in self.tenants.values_mut() {
            let backups = BackupUsage { bytes: 0, ..tenant.backups };
            *tenant = TenantAccount {
                in_flight: tenant.in_flight,
                refused: tenant.refused,
                backups,
                ..TenantAccount::default()
            };
        }
    }

    pub(super) fn forget_baselines(&mut self) {
        for tenant in self.tenants.values_mut() {
            tenant.overdraft.forget_baseline();
        }
    }

    /// Returns the clusters in which the tenants that `filter` accepts have history. An empty id stands for the tenant
    /// range.
    pub(super) fn clusters_with_history(&self, filter: impl Fn(&str, &TenantAccount) -> bool) -> Vec<String> {
        let tenants: HashMap<_, _> = self.tenants.iter().filter(|(id, tenant)| filter(id, tenant)).collect();
        let clusters = self.clusters.iter().filter(|(_, cluster)| {
            cluster.used.history > 0 && cluster.tenant.as_ref().is_some_and(|tenant| tenants.contains_key(tenant))
        });

        let mut ids: Vec<String> = clusters.map(|(id, _)| id.to_string()).collect();

        if tenants.values().any(|tenant| !tenant.history.0.is_empty()) {
            ids.push(String::new());
        }
        ids
    }
}
