//! [`Budgets`]: counts what each tenant stores, and refuses writes beyond the tenant's budget of bytes, objects, Pods
//! and clusters.
//!
//! Usage is not replicated: every replica derives it from its own state, and keeps the totals in the [`ledger`]. The
//! leader checks every transaction before it proposes it, so the budget applies to all writers alike. [`demand`]
//! computes what a transaction needs, and [`rules`] decides whether the budget has room for that. The same
//! demand decides which writes pass as [`upkeep`] when the disks are full.

mod demand;
mod ledger;
mod metrics;
mod rules;
#[cfg(test)]
mod tests;
mod upkeep;

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use quilt_api_types::tenants::Usage;
use quilt_proto::{Event, Key, Record, Revision, Txn};
use quilt_raft::{DiskShortage, Meter, OverBudget, Reservation};
use tokio::sync::watch;

use self::demand::{Demand, Puts};
use self::ledger::{Amounts, Ledger};
use self::rules::Limit;
use self::upkeep::Chore;
use crate::store::tenant_range;

/// The least time between two log lines about one tenant.
const WARN_INTERVAL: Duration = Duration::from_secs(60);
/// How long a request for usage waits for the stored records to be counted after a start.
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);

/// The usage of all tenants, as this replica has counted it. The replica keeps it current through the [`Meter`] trait.
pub struct Budgets {
    ledger: Arc<Mutex<Ledger>>,
    is_counted: watch::Sender<bool>,
}

impl Default for Budgets {
    fn default() -> Self {
        Self { ledger: Arc::default(), is_counted: watch::Sender::new(false) }
    }
}

/// The amounts that a transaction in flight may still add to the usage of its tenant. They are reserved until this
/// value is dropped.
struct InFlight {
    ledger: Arc<Mutex<Ledger>>,
    tenant: Arc<str>,
    amounts: Amounts,
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.ledger.lock().tenant(&self.tenant).in_flight -= self.amounts;
    }
}

impl Budgets {
    /// After a start, or after installing a Raft snapshot, the replica counts all stored records. Waits a moment for
    /// that count to end.
    pub async fn wait_for_count(&self) {
        let mut is_counted = self.is_counted.subscribe();
        let _still_counting = tokio::time::timeout(COUNT_TIMEOUT, is_counted.wait_for(|is| *is)).await.is_err();
    }

    /// Returns the usage of a tenant, or `None` while the state is being counted.
    pub fn usage(&self, tenant: &str) -> Option<Usage> {
        let found = self.ledger.lock().tenants.get(tenant).map(|account| (account.used, account.backups.bytes));
        let (used, backup_bytes) = found.unwrap_or_default();

        let Amounts { history, objects, pods, clusters, .. } = used;
        let usage = Usage { bytes: used.bytes(), history_bytes: history, objects, pods, clusters, backup_bytes };
        self.is_counted.borrow().then_some(usage)
    }

    /// Counts a file of a volume backup that was refused because the tenant's budget had no room for it.
    pub fn count_refused_backup(&self, tenant: &str) {
        if let Some(account) = self.ledger.lock().tenants.get_mut(tenant) {
            account.backups.refused_files += 1;
        }
    }

    /// Returns the bytes of a cluster's objects and of their replaced versions, also after the cluster was deleted. The
    /// result is too low while the state is being counted.
    pub fn cluster_bytes(&self, cluster: &str) -> i64 {
        self.ledger.lock().clusters.get(cluster).map_or(0, |account| account.used.bytes())
    }

    /// Returns how many finished Pods a cluster may keep, or `None` if no budget limits them.
    ///
    /// The finished Pods of a tenant may take half of its limit on Pods or on objects, whichever is lower. A cluster
    /// may keep that half less all Pods of the tenant's other clusters, but at least that half divided by the number of
    /// the tenant's clusters.
    pub fn finished_pods_share(&self, cluster: &str) -> Option<usize> {
        let ledger = self.ledger.lock();
        // Report no limit while the stored records are still being counted: the tenant's budget may not have been read
        // yet.
        if !ledger.is_enforced || !*self.is_counted.borrow() {
            return None;
        }

        let own = ledger.clusters.get(cluster)?;
        let (tenant, account) = ledger.tenants.get_key_value(own.tenant.as_ref()?)?;
        let budget = account.policy.budget_of(tenant);
        let half = [Limit::Pods, Limit::Objects].into_iter().filter_map(|limit| limit.allowed(&budget)).min()? / 2;

        let left = half - (account.used.pods - own.used.pods);
        let equal_part = half / account.used.clusters.max(1);
        usize::try_from(left.max(equal_part)).ok()
    }

    /// Decides whether the budget has room for `txn`, and reserves that room. `latest` reads the current record of a
    /// key.
    fn admit_at(
        &self,
        txn: &Txn,
        latest: &dyn Fn(&Key) -> Option<Record>,
        now: Instant,
    ) -> Result<Option<Reservation>, OverBudget> {
        let puts = Puts::from_txn(txn);
        let mut ledger = self.ledger.lock();
        let Some(tenant) = puts.tenant(&ledger) else { return Ok(None) };
        if !ledger.is_enforced {
            return Ok(None);
        }
        // Allow a transaction with which the control plane's operator creates or undeletes this tenant, since the
        // tenant's budget is only stored by that same transaction.
        if ledger.tenant(&tenant).name.is_none() && writes_tenant(txn, &tenant) {
            return Ok(None);
        }

        let adopted = puts.adopted(&ledger);
        let mut amounts = puts.estimate();
        amounts += adopted;

        let account = ledger.tenant(&tenant);
        let budget = account.policy.budget_of(&tenant);
        // The estimate needs no reads of the store. Only for a tenant at its budget is the exact demand computed.
        if !account.has_room(&budget, amounts) {
            let demand = MutexGuard::unlocked(&mut ledger, || Demand::compute(txn, &puts, adopted, latest));
            let account = ledger.tenant(&tenant);
            if let Err(refusal) = account.decide(&budget, &demand, now) {
                let name = account.name.as_deref().unwrap_or(&tenant);
                let over_budget = refusal.explain(&tenant, name);
                if account.warned_at.is_none_or(|at| now >= at + WARN_INTERVAL) {
                    account.warned_at = Some(now);
                    tracing::warn!(tenant = &*tenant, refusal = over_budget.message, "a tenant is at its budget");
                }
                account.refused[refusal.limit as usize] += 1;
                return Err(over_budget);
            }
            amounts = demand.reservation();
        }

        ledger.tenant(&tenant).in_flight += amounts;
        Ok(Some(Box::new(InFlight { ledger: Arc::clone(&self.ledger), tenant, amounts })))
    }

    /// Decides whether `txn` passes although the disks are full.
    fn admit_upkeep_at(
        &self,
        txn: &Txn,
        latest: &dyn Fn(&Key) -> Option<Record>,
        shortage: DiskShortage,
        now: Instant,
    ) -> bool {
        let puts = Puts::all(txn);
        let demand = Demand::compute(txn, &puts, Amounts::default(), latest);
        if !upkeep::is_upkeep(&puts, &demand) {
            return false;
        }

        let chore = Chore { demand, withdraws: puts.withdraws(latest), shortage };
        let is_counted = *self.is_counted.borrow();
        let mut ledger = self.ledger.lock();
        let has_room = match puts.tenant(&ledger) {
            Some(tenant) => {
                let account = ledger.tenant(&tenant);
                account.upkeep.admit(&chore, is_counted.then_some(account.used), now)
            }
            None => ledger.own_upkeep.admit(&chore, None, now),
        };

        // The common reserves come last, so that the refused writes of one tenant do not spend them.
        has_room && chore.draw_on_common(&mut ledger.common_upkeep, now)
    }
}

fn writes_tenant(txn: &Txn, tenant: &str) -> bool {
    tenant_range("tenants", "", tenant).is_some_and(|key| txn.ops.iter().any(|op| op.key() == &**key.bytes()))
}

impl Meter for Budgets {
    fn reset(&self) {
        self.is_counted.send_replace(false);
        self.ledger.lock().reset();
    }

    fn count(&self, key: &Key, record: &Record, replaced_at: Option<Revision>) {
        let mut ledger = self.ledger.lock();
        match replaced_at {
            None => {
                ledger.add_latest(key, record);
                ledger.count_object(key, 1);
            }
            Some(revision) => ledger.add_history(key, record, revision),
        }
    }

    fn finish_count(&self) {
        self.ledger.lock().forget_baselines();
        self.is_counted.send_replace(true);
    }

    fn apply(&self, event: &Event) {
        let mut ledger = self.ledger.lock();

        if let Some(previous) = &event.previous {
            ledger.remove_latest(&event.key, previous);
            ledger.add_history(&event.key, previous, event.revision);
        }
        if let Some(record) = &event.record {
            ledger.add_latest(&event.key, record);
        }

        ledger.count_object(&event.key, i64::from(event.record.is_some()) - i64::from(event.previous.is_some()));
    }

    fn compact(&self, cluster: &str, floor: Revision) {
        self.ledger.lock().compact(cluster, floor);
    }

    fn drop_cluster(&self, cluster: &str) {
        self.ledger.lock().drop_cluster(cluster);
    }

    fn admit(&self, txn: &Txn, latest: &dyn Fn(&Key) -> Option<Record>) -> Result<Option<Reservation>, OverBudget> {
        self.admit_at(txn, latest, Instant::now())
    }

    fn admit_upkeep(&self, txn: &Txn, latest: &dyn Fn(&Key) -> Option<Record>, shortage: DiskShortage) -> bool {
        self.admit_upkeep_at(txn, latest, shortage, Instant::now())
    }

    fn find_tenant(&self, cluster: &str) -> Option<Arc<str>> {
        self.ledger.lock().clusters.get(cluster)?.tenant.clone()
    }

    fn clusters_short_of_room(&self) -> Vec<String> {
        let ledger = self.ledger.lock();
        ledger.clusters_with_history(|id, account| {
            let allowed = Limit::Bytes.allowed(&account.policy.budget_of(id));
            ledger.is_enforced && allowed.is_some_and(|allowed| account.used.bytes() > allowed / 4 * 3)
        })
    }
}
