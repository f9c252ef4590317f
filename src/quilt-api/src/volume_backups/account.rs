//! [`Account`]: the size of a tenant's volume backups, and whether its *budget* (the limit on that size) has room for
//! another file.
//!
//! Nodes make the backups with restic, into an S3 bucket. A replica *charges* a file, which adds its size to the
//! account, before the file appears in the bucket. Only two things lower the account: a *measurement*, which sums up
//! the files in the bucket, and the deletion of a restic lock file (a *lock*), which *refunds* its charge. To prune old
//! backups, restic has to write files first, so pruning may exceed the budget by a *reserve*.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use futures::TryStreamExt;
use parking_lot::Mutex;
use quilt_api_types::tenants::UNLIMITED;
use quilt_kube_api::Api;
use quilt_kube_api::access::authn::credential::active_tenant;
use quilt_kube_api::http::problem::{Code, Problem};
use quilt_kube_api::store::commit::{Change, WritePlan};
use quilt_kube_api::store::tenant_policy::{BACKUP_ACCOUNTS, POLICIES, TenantPolicy, are_budgets_enforced};
use quilt_kube_api::store::{put_record, typed_record};
use quilt_proto::{Compare, Revision};
use quilt_raft::View;
use quilt_values::size::format_size;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::notes;
use super::store::BackupStore;
use crate::request::lookup::find_tenant;
use crate::response::refuse;
use crate::tenancy::admin::policies;
use crate::tenancy::backup_records::{self, BACKED_UP_CLUSTERS};
use crate::tenancy::deletion::record_key;

/// A smaller file counts as this much, so that the budget also limits the number of files.
const FILE_BYTES_MIN: i64 = 4 << 10;
/// The maximum size of a lock. A real lock has about 200 bytes. With this limit, each lock counts as
/// [`FILE_BYTES_MIN`].
pub(super) const LOCK_BYTES_MAX: usize = 4 << 10;
/// The maximum number of locks of each tenant that a replica remembers.
const LOCKS_MAX: usize = 256;
/// To save writes, a replica sums up small files in memory, and adds them to the stored account together. It does so
/// when their total reaches this size, or the budget divided by [`UNRECORDED_PARTS`].
const UNRECORDED_BYTES_MAX: i64 = 1 << 20;
const UNRECORDED_PARTS: i64 = 64;
/// The reserve is the account's `baseline` divided by this number, but at least [`RESERVE_BYTES_MIN`].
const RESERVE_PARTS: i64 = 8;
const RESERVE_BYTES_MIN: i64 = 2 << 20;

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Account {
    bytes: i64,
    /// The total size of all files that were ever charged. Nothing lowers it.
    added_bytes: i64,
    /// The size of the account when a file first took it beyond the budget, or the lowest size since, but at least the
    /// budget. The reserve is counted from this size and not from the budget. Otherwise a tenant whose budget was
    /// lowered far below the size of its backups would have no reserve left, and could not prune.
    baseline: Option<i64>,
    /// When the bucket was last measured, in Unix milliseconds.
    pub(super) measured_at_ms: Option<u64>,
}

/// What a file is needed for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Backup,
    /// The file is needed to prune old backups, and may use the reserve. restic writes locks and indexes before it
    /// deletes anything.
    Pruning,
}

/// A file that a node wants to store.
#[derive(Clone, Copy)]
pub(super) struct NewFile<'a> {
    pub(super) tenant: &'a str,
    pub(super) cluster: &'a str,
    pub(super) bytes: u64,
    pub(super) purpose: Purpose,
}

/// Returns how much a file of this size counts against the budget.
pub(super) fn count_file(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX).max(FILE_BYTES_MIN)
}

impl Account {
    pub(super) fn read(view: &View, tenant: &str) -> Result<Self, Problem> {
        let found = typed_record(view, &record_key(BACKUP_ACCOUNTS, "", tenant)?)?;
        Ok(found.map(|(account, _)| account).unwrap_or_default())
    }

    /// Returns the transaction that replaces the account that `view` has with this one.
    fn plan_write(self, view: &View, tenant: &str) -> Result<Change<()>, Problem> {
        let key = record_key(BACKUP_ACCOUNTS, "", tenant)?;
        let unchanged = Compare::at(&key, view.revision_of(&key)?.unwrap_or(Revision::ZERO));
        Ok(Change { compares: vec![unchanged], ops: vec![put_record(&key, &json!(self))], answer: () })
    }

    /// Like [`Account::plan_write`], and also records that `cluster` has backups.
    pub(super) fn plan_with_cluster(self, view: &View, tenant: &str, cluster: &str) -> Result<WritePlan<()>, Problem> {
        let mut change = self.plan_write(view, tenant)?;
        if !backup_records::is_backed_up(view, tenant, cluster)? {
            change.ops.push(put_record(&record_key(BACKED_UP_CLUSTERS, tenant, cluster)?, &json!({})));
        }
        Ok(WritePlan::Commit(change))
    }

    /// Returns the account with `bytes` more, if they fit into the budget `allowed` or, for pruning, into the reserve.
    fn add(self, bytes: i64, purpose: Purpose, allowed: i64) -> Option<Self> {
        let grown = Self { bytes: self.bytes + bytes, added_bytes: self.added_bytes + bytes, baseline: None, ..self };
        if grown.bytes <= allowed {
            return Some(grown);
        }

        let baseline = self.baseline.unwrap_or(self.bytes).min(self.bytes).max(allowed);
        let ceiling = baseline + (baseline / RESERVE_PARTS).max(RESERVE_BYTES_MIN);
        (purpose == Purpose::Pruning && grown.bytes <= ceiling).then_some(Self { baseline: Some(baseline), ..grown })
    }
}

fn read_limit(view: &View, tenant: &str) -> Result<i64, Problem> {
    let is_enforced = are_budgets_enforced(view)?;
    let limit = TenantPolicy::read(view, tenant)?.budget_of(tenant).backup_bytes;
    Ok(limit.filter(|limit| is_enforced && *limit >= 0).unwrap_or(i64::MAX))
}

/// Fails if the tenant is disabled or deleted.
pub(super) fn check_tenant_is_active(view: &View, tenant: &str) -> Result<(), Problem> {
    match active_tenant(view, tenant)? {
        Some(_) => Ok(()),
        None => Err(refuse::with(Code::Forbidden, "the tenant is disabled, so its backups cannot be changed")),
    }
}

impl NewFile<'_> {
    /// Returns the account with this file added, or refuses the file. `unrecorded` is the size of other files that this
    /// replica has charged but not yet added to the stored account; it is added too.
    pub(super) fn admit(&self, view: &View, unrecorded: i64) -> Result<Account, Problem> {
        let tenant = self.tenant;
        check_tenant_is_active(view, tenant)?;

        let account = Account::read(view, tenant)?;
        let allowed = read_limit(view, tenant)?;
        let requested = count_file(self.bytes);
        if let Some(grown) = account.add(unrecorded + requested, self.purpose, allowed) {
            return Ok(grown);
        }

        let name = find_tenant(view, tenant)?.0.name;
        let [requested, used, allowed] = [requested, account.bytes + unrecorded, allowed].map(format_size);
        let message = format!(
            "exceeded budget of tenant '{name}': backup_bytes, requested: {requested}, used: {used}, limited: {allowed}; make \
             room with 'quiltd backup volume prune' and 'quiltd backup volume erase', or ask an operator of the control plane \
             to raise it with 'quiltd tenant budget set {tenant} --backup-bytes'"
        );
        Err(refuse::with(Code::BudgetExceeded, message))
    }
}

/// For each tenant, the bytes of small files that this replica has not added to the stored account yet. Each tenant has
/// a mutex, so that its uploads update the stored account one at a time and do not conflict.
#[derive(Clone, Default)]
pub(crate) struct UnrecordedBytes(Arc<Mutex<HashMap<String, Arc<tokio::sync::Mutex<LocalAccount>>>>>);

#[derive(Default)]
struct LocalAccount {
    unrecorded: i64,
    /// The paths of the last restic locks that this replica has stored. It refunds only these, so that no lock is
    /// refunded twice.
    locks: VecDeque<String>,
}

impl UnrecordedBytes {
    async fn open_account(&self, tenant: &str) -> tokio::sync::OwnedMutexGuard<LocalAccount> {
        let local = Arc::clone(self.0.lock().entry(tenant.to_owned()).or_default());
        local.lock_owned().await
    }

    /// Remembers a lock that was charged and stored.
    pub(super) async fn remember_lock(&self, tenant: &str, path: String) {
        let mut local = self.open_account(tenant).await;
        local.locks.retain(|known| *known != path);
        local.locks.push_front(path);
        local.locks.truncate(LOCKS_MAX);
    }

    /// Deletes a lock, and takes back its charge.
    pub(super) async fn delete_lock(
        &self,
        api: &Api,
        store: &dyn BackupStore,
        tenant: &str,
        path: String,
    ) -> Result<(), Problem> {
        let mut local = self.open_account(tenant).await;
        let position = local.locks.iter().position(|known| *known == path);
        let charged = position.and_then(|position| local.locks.remove(position));
        drop(local);

        store.delete(path).await?;
        if charged.is_none() {
            return Ok(());
        }

        let mut local = self.open_account(tenant).await;
        if local.unrecorded < FILE_BYTES_MIN {
            return adjust(api, tenant, -FILE_BYTES_MIN).await;
        }
        local.unrecorded -= FILE_BYTES_MIN;
        Ok(())
    }

    /// Counts a file against the budget of its tenant, or refuses it.
    pub(super) async fn charge(&self, api: &Api, file: NewFile<'_>) -> Result<(), Problem> {
        let NewFile { tenant, cluster, .. } = file;
        let mut local = self.open_account(tenant).await;

        let before = local.unrecorded;
        let after = before + count_file(file.bytes);
        let plan = |view: &View| {
            let account = file.admit(view, before)?;
            let is_small = after < UNRECORDED_BYTES_MAX.min(read_limit(view, tenant)? / UNRECORDED_PARTS);
            if is_small && account.baseline.is_none() && backup_records::is_backed_up(view, tenant, cluster)? {
                return Ok(WritePlan::Unchanged(after));
            }
            Ok(account.plan_with_cluster(view, tenant, cluster)?.map(|()| 0))
        };
        local.unrecorded = backup_records::commit(api, plan).await?;
        Ok(())
    }
}

/// Adds `bytes`, which may be negative, to the account of a tenant, whatever its budget is.
pub(super) async fn adjust(api: &Api, tenant: &str, bytes: i64) -> Result<(), Problem> {
    let plan = |view: &View| {
        let mut account = Account::read(view, tenant)?;
        account.bytes = (account.bytes + bytes).max(0);
        account.added_bytes += bytes.max(0);
        Ok(WritePlan::Commit(account.plan_write(view, tenant)?))
    };
    backup_records::commit(api, plan).await
}

/// Sets the account of a tenant to the total size of its files in the bucket.
pub(super) async fn measure(
    api: &Api,
    store: &dyn BackupStore,
    tenant: &str,
    epoch: u64,
    now_ms: u64,
) -> Result<(), Problem> {
    let before = Account::read(&api.replica.own_view(), tenant)?;
    let clusters = backup_records::list_backed_up_clusters(&api.replica.own_view(), tenant)?;

    let mut measured = 0;
    for cluster in clusters {
        let mut files = store.list(cluster.clone());
        let mut bytes = 0;
        while let Some(file) = files.try_next().await? {
            bytes += count_file(file.bytes);
        }

        if bytes == 0 && !backup_records::is_cluster_stored(&api.replica.own_view(), tenant, &cluster)? {
            backup_records::delete_record(api, &record_key(BACKED_UP_CLUSTERS, tenant, &cluster)?).await?;
        }
        measured += bytes;
    }

    // On a tenant's first measurement, files that the account lacks are taken for backups from before budgets existed.
    // If they are large, the tenant is exempted from the default budget (see `exempt_earlier_backups`). That conclusion
    // is wrong after a restore of the control plane, because the restored account also lacks the files that were added
    // since the control plane was backed up. So look for a file in the bucket which says that an earlier *epoch* (this
    // control plane before a restore) has had the tenant. If there is one, a budget has applied already, and the tenant
    // gets no exemption.
    let had_budget = notes::list_epochs(store, tenant).await?.iter().any(|other| *other < epoch);
    let plan = |view: &View| {
        let account = Account::read(view, tenant)?;
        // The listing of the bucket may lack the files that were charged while it was read, so add those.
        let bytes = measured + (account.added_bytes - before.added_bytes).max(0);
        let mut change = Account { bytes, measured_at_ms: Some(now_ms), ..account }.plan_write(view, tenant)?;
        if account.measured_at_ms.is_none() && !had_budget {
            exempt_earlier_backups(view, tenant, measured - account.added_bytes, &mut change)?;
        }
        Ok(WritePlan::Commit(change))
    };
    backup_records::commit(api, plan).await
}

/// Gives a tenant an unlimited budget if it has the default budget, and its backups from before budgets existed take
/// more than half of that budget. `bytes` is the size of those backups.
fn exempt_earlier_backups(view: &View, tenant: &str, bytes: i64, change: &mut Change<()>) -> Result<(), Problem> {
    let (mut policy, unchanged) = policies::read(view, tenant)?;
    let is_tight = policy.budget_of(tenant).backup_bytes.is_some_and(|allowed| allowed >= 0 && bytes > allowed / 2);
    if is_tight && policy.budget.backup_bytes.is_none() {
        tracing::warn!(tenant, bytes, "this tenant had large backups before they had a budget, so it gets no limit");
        policy.budget.backup_bytes = Some(UNLIMITED);
        change.compares.push(unchanged);
        change.ops.push(put_record(&record_key(POLICIES, "", tenant)?, &json!(policy)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pruning_goes_beyond_the_budget_and_only_by_its_reserve() {
        const MIB: i64 = 1 << 20;
        for (used, purpose, last) in [(0, Purpose::Backup, 80), (0, Purpose::Pruning, 90), (800, Purpose::Pruning, 900)]
        {
            let first = Account { bytes: used * MIB, ..Account::default() };
            let accounts = std::iter::successors(Some(first), |account| account.add(MIB, purpose, 80 * MIB));
            assert_eq!(accounts.take(1_000).last().map(|account| account.bytes / MIB), Some(last));
        }
    }
}
