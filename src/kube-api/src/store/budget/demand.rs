//! Computes what a transaction needs of its tenant's storage budget. [`Puts::estimate`] is a cheap upper bound from the
//! transaction alone. A [`Demand`] is exact, but has to read the records that the transaction replaces.
//!
//! A [`Reserve`] is an allowance beyond the budget for one class of writes, such as heartbeats, so that a tenant at its
//! budget keeps running.

use std::sync::Arc;

use bytes::Bytes;
use quilt_proto::{Key, Put, Record, Txn, compare, op};
use quilt_values::well_known::INTERNAL_GROUP;

use super::ledger::{Amounts, Ledger, listed_cluster, tenant_of_record};
use super::rules::Reserve;
use crate::store::{Head, contains};

/// An update that adds no more than this counts as routine upkeep of a running object. A larger update is treated like
/// a creation.
pub(super) const SMALL_BYTES: i64 = 4 << 10;
/// A larger Lease is data, not a heartbeat.
const LEASE_BYTES_MAX: i64 = 2 << 10;
/// The reason of the Events with which controllers report that the budget has refused a write.
const REPORT_REASON: &[u8] = br#""reason":"BudgetExceeded""#;
/// What the conditions of an object, its containers and its endpoints say while they are in service.
const IN_SERVICE: [&str; 2] = [r#""status":"True""#, r#""ready":true"#];
/// The resources of receipts: internal records that keep the answer to the request whose transaction writes them.
const RECEIPTS: [&str; 3] = ["idempotency", "applies", "restores"];
/// The resources of internal records without which a cluster cannot issue credentials. They are exempt from the budget,
/// since a tenant cannot create more of them.
const SIGNING_KEYS: [&str; 4] = ["issuers", "signingkeys", "clientissuers", "clientauthorities"];

struct KeyedPut<'a> {
    key: Key,
    put: &'a Put,
    /// Whether the key exists, if a precondition of the transaction says so.
    exists: Option<bool>,
}

impl KeyedPut<'_> {
    fn amounts(&self) -> Amounts {
        Amounts::of_object(&self.key, self.put.count_bytes())
    }

    fn is_internal(&self, resources: &[&str]) -> bool {
        let parts = self.key.parts();
        (parts.cluster.is_empty() || parts.group == INTERNAL_GROUP) && resources.contains(&parts.resource)
    }

    fn counts_for_budget(&self) -> bool {
        // An update of a record that belongs to no cluster does not count. Only the control plane's operator makes
        // such updates, and no tenant's budget may prevent them.
        let counts = !self.key.cluster().is_empty()
            || (self.exists != Some(true) && tenant_of_record(&self.key, &self.put.value).is_some());
        counts && !self.is_internal(&SIGNING_KEYS)
    }

    /// Whether the put stores a small Event that reports an exceeded budget.
    fn reports_refusal(&self) -> bool {
        let parts = self.key.parts();
        (parts.group, parts.resource) == ("", "events")
            && self.amounts().live <= SMALL_BYTES
            && contains(&self.put.value, REPORT_REASON)
    }

    /// Returns the reserve that this put draws on when the budget has no room.
    fn reserve(&self) -> Reserve {
        let parts = self.key.parts();
        match (parts.group, parts.resource) {
            ("", "pods") => Reserve::Pods,
            ("", "nodes") => Reserve::Heartbeats,
            ("coordination.k8s.io", "leases") if self.amounts().live <= LEASE_BYTES_MAX => Reserve::Heartbeats,
            ("apps" | "batch" | "autoscaling" | "policy" | "discovery.k8s.io" | "quilt.sh" | INTERNAL_GROUP, _)
            | ("storage.k8s.io", "volumeattachments")
            | (
                "",
                "replicationcontrollers"
                | "endpoints"
                | "resourcequotas"
                | "persistentvolumes"
                | "persistentvolumeclaims",
            ) => Reserve::Workloads,
            _ => Reserve::Other,
        }
    }
}

/// The puts of a transaction that count for a tenant.
pub(super) struct Puts<'a>(Vec<KeyedPut<'a>>);

impl<'a> Puts<'a> {
    pub(super) fn from_txn(txn: &'a Txn) -> Self {
        let mut puts = Self::all(txn);
        puts.0.retain(KeyedPut::counts_for_budget);
        puts
    }

    /// Also returns the puts that no budget limits.
    pub(super) fn all(txn: &'a Txn) -> Self {
        let compared = txn.compares.iter().filter_map(|compare| Some((&compare.key, compare.expects_key()?)));
        let mut compared: Vec<(&Bytes, bool)> = compared.collect();
        compared.sort_unstable();

        let puts = txn.ops.iter().filter_map(|op| {
            let Some(op::Kind::Put(put)) = &op.kind else { return None };
            let key = Key::from_bytes(put.key.clone()).ok()?;
            let exists = compared.binary_search_by(|(key, _)| (*key).cmp(&put.key)).ok().map(|at| compared[at].1);
            Some(KeyedPut { key, put, exists })
        });
        Self(puts.collect())
    }

    pub(super) const fn count(&self) -> usize {
        self.0.len()
    }

    /// Whether a put says that something is no longer in service, such as a Pod, a Node or an endpoint.
    pub(super) fn withdraws(&self, latest: &dyn Fn(&Key) -> Option<Record>) -> bool {
        let count = |value: &[u8]| {
            let text = String::from_utf8_lossy(value);
            IN_SERVICE.iter().map(|mark| text.matches(mark).count()).sum::<usize>()
        };
        self.0.iter().any(|put| latest(&put.key).is_some_and(|previous| count(&put.put.value) < count(&previous.value)))
    }

    /// Whether the transaction writes records that belong to no cluster.
    pub(super) fn are_in_tenant_range(&self) -> bool {
        self.0.iter().any(|put| put.key.cluster().is_empty())
    }

    /// Returns the tenant that the transaction counts for, which is that of its first put.
    pub(super) fn tenant(&self, ledger: &Ledger) -> Option<Arc<str>> {
        let KeyedPut { key, put, .. } = self.0.first()?;
        match key.cluster() {
            "" => tenant_of_record(key, &put.value),
            cluster => ledger.clusters.get(cluster)?.tenant.clone(),
        }
    }

    /// Returns the usage of the clusters that the transaction creates. A cluster is created by writing the record that
    /// names its tenant. The cluster's first objects are stored before that record, and begin to count for the tenant
    /// with this transaction.
    pub(super) fn adopted(&self, ledger: &Ledger) -> Amounts {
        let mut sum = Amounts::default();
        let clusters = self.0.iter().filter_map(|put| ledger.clusters.get(listed_cluster(&put.key)?));
        for cluster in clusters {
            sum += cluster.used;
        }
        sum
    }

    /// Returns the most that the transaction can add.
    pub(super) fn estimate(&self) -> Amounts {
        let mut sum = Amounts::default();
        for put in &self.0 {
            let amounts = put.amounts();
            if put.exists == Some(true) {
                // An update adds bytes, but no object.
                sum.live += amounts.live;
            } else {
                sum += amounts;
            }
        }
        sum
    }
}

/// The exact needs of one transaction.
#[derive(Debug, Default)]
pub(super) struct Demand {
    /// The amounts that the transaction adds to the latest versions, less those that it deletes.
    pub(super) growth: Amounts,
    /// The bytes that the transaction adds to the store, in which replaced versions stay as history.
    pub(super) written_bytes: i64,
    /// Whether the transaction creates an object, or makes one much larger.
    pub(super) adds_data: bool,
    /// Whether the transaction deletes an object, or begins its deletion.
    pub(super) deletes: bool,
    /// The bytes that the transaction takes from each [`Reserve`] if the budget has no room.
    pub(super) draws: [i64; Reserve::ALL.len()],
}

/// Returns the version that `put` replaces, if `txn` compares its value. An earlier transaction of the same log entry may
/// write that version, so the store need not have it yet.
fn find_compared_record(txn: &Txn, put: &Put) -> Option<Record> {
    txn.compares.iter().find_map(|compare| match &compare.condition {
        Some(compare::Condition::Value(value)) if compare.key == put.key => {
            Some(Record { value: value.clone(), ..Record::default() })
        }
        _ => None,
    })
}

fn is_terminating(key: &Key, value: &Bytes) -> bool {
    let record = Record { value: value.clone(), ..Record::default() };
    Head::read(key, &record).is_ok_and(|head| head.deletion_timestamp.is_some())
}

impl Demand {
    /// Computes the demand of `txn`. `adopted` is the result of [`Puts::adopted`], and `latest` reads the current
    /// record of a key.
    pub(super) fn compute(
        txn: &Txn,
        puts: &Puts<'_>,
        adopted: Amounts,
        latest: &dyn Fn(&Key) -> Option<Record>,
    ) -> Self {
        let mut demand = Self { growth: adopted, written_bytes: adopted.bytes(), ..Self::default() };

        for op in &txn.ops {
            if let Some(op::Kind::Delete(delete)) = &op.kind
                && let Ok(key) = Key::from_bytes(delete.key.clone())
                && let Some(record) = latest(&key)
            {
                demand.growth -= Amounts::of_record(&key, &record);
                demand.deletes = true;
            }
        }

        let has_change = demand.deletes || puts.0.iter().any(|put| !put.is_internal(&RECEIPTS));
        for put in &puts.0 {
            if put.reports_refusal() {
                demand.draws[Reserve::Reports as usize] += put.amounts().live;
                continue;
            }

            demand.written_bytes += put.amounts().live;
            let previous = match put.exists {
                Some(false) => None,
                Some(true) => latest(&put.key).or_else(|| find_compared_record(txn, put.put)),
                None => latest(&put.key),
            };
            match previous {
                Some(previous) => demand.add_update(put, &previous),
                None => demand.add_creation(put, has_change && put.is_internal(&RECEIPTS)),
            }
        }

        if demand.deletes && !demand.adds_data {
            demand.charge_to_deletions();
        }

        demand
    }

    /// Adds a put of a new record. A receipt does not count as new data, so the budget allows it whenever it allows the
    /// change that the receipt is for.
    fn add_creation(&mut self, put: &KeyedPut<'_>, is_receipt: bool) {
        let amounts = put.amounts();
        self.draws[put.reserve() as usize] += amounts.live;
        if is_receipt {
            self.growth.live += amounts.live;
        } else {
            self.growth += amounts;
            self.adds_data = true;
        }
    }

    fn add_update(&mut self, put: &KeyedPut<'_>, previous: &Record) {
        let bytes = put.amounts().live;
        let growth = bytes - Amounts::of_record(&put.key, previous).live;
        let reserve = if growth > SMALL_BYTES {
            self.adds_data = true;
            put.reserve()
        } else if !is_terminating(&put.key, &put.put.value) {
            put.reserve()
        } else if is_terminating(&put.key, &previous.value) {
            Reserve::Deletions
        } else {
            // The update begins a deletion. That happens once in the life of an object, so it draws on no reserve.
            self.deletes = true;
            return;
        };

        self.growth.live += growth;
        self.draws[reserve as usize] += bytes;
    }

    /// Moves the bytes in `draws` to the reserve for deletions. So the writes that come with a deletion, such as the
    /// status of an owner or a quota, do not compete with other updates.
    ///
    /// The bytes for `Reserve::Reports` stay where they are. If the other bytes add up to at most `SMALL_BYTES`, they
    /// draw on no reserve. A growth of at most `SMALL_BYTES` is not counted either.
    fn charge_to_deletions(&mut self) {
        let others = Reserve::ALL.into_iter().filter(|reserve| *reserve != Reserve::Reports);
        let bytes: i64 = others.map(|reserve| std::mem::take(&mut self.draws[reserve as usize])).sum();

        if bytes > SMALL_BYTES {
            self.draws[Reserve::Deletions as usize] = bytes;
        }
        if self.growth.live <= SMALL_BYTES {
            self.growth.live = self.growth.live.min(0);
        }
    }

    /// Returns the amounts to reserve while the transaction is in flight. A deletion frees nothing before it is
    /// applied.
    pub(super) fn reservation(&self) -> Amounts {
        let Amounts { live, objects, pods, clusters, .. } = self.growth;
        let [live, objects, pods, clusters] = [live, objects, pods, clusters].map(|amount| amount.max(0));
        Amounts { live, history: self.written_bytes - live, objects, pods, clusters }
    }
}
