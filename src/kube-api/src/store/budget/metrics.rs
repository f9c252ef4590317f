//! The Prometheus metrics of stored data: totals, objects by resource, and the usage and budget of each tenant.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use quilt_objects::kinds::registry::registry;
use quilt_proto::Key;

use super::Budgets;
use super::ledger::{Amounts, ClusterAccount, Ledger};
use super::rules::Limit;
use crate::http::request_labels::OTHER_RESOURCE;

/// The number of tenants that have series of their own. The tenants nearest to a limit are chosen.
const TENANTS_MAX: usize = 100;

/// The label of each built-in resource, by the API group and the resource name that its storage keys have.
static RESOURCES: LazyLock<HashMap<&str, HashMap<&str, String>>> = LazyLock::new(|| {
    let mut groups: HashMap<_, HashMap<_, _>> = HashMap::new();
    for kind in registry().kinds() {
        let group = &*kind.storage_group;
        let plural = &*kind.plural;
        let label = if group.is_empty() { plural.to_owned() } else { format!("{plural}.{group}") };
        groups.entry(group).or_default().insert(plural, label);
    }
    groups
});

impl Ledger {
    /// Updates the number of objects of a resource. `change` is 1 for a new object, and -1 for a deleted one.
    pub(super) fn count_object(&mut self, key: &Key, change: i64) {
        if change != 0
            && let Some(cluster) = self.clusters.get_mut(key.cluster())
        {
            let parts = key.parts();
            let label = RESOURCES.get(parts.group).and_then(|group| group.get(parts.resource));
            *cluster.objects.entry(label.map_or(OTHER_RESOURCE, String::as_str)).or_default() += change;
        }
    }
}

impl Budgets {
    /// Registers the current values. While the replica still counts its stored records, as after a start, only
    /// `quiltd_tenant_budgets_enforced` is registered.
    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        let enforced = ConstGauge::new(i64::from(self.ledger.lock().is_enforced));
        registry.register("quiltd_tenant_budgets_enforced", "Whether the budgets of tenants are enforced", enforced);

        let is_counted = *self.is_counted.borrow();
        if is_counted {
            self.register_objects(registry);
            self.register_tenants(registry);
        }
    }

    fn register_objects(&self, registry: &mut Registry) {
        let objects = Family::<_, Gauge>::default();
        let is_listed = |cluster: &&ClusterAccount| cluster.tenant.is_some();
        for (resource, count) in
            self.ledger.lock().clusters.values().filter(is_listed).flat_map(|cluster| &cluster.objects)
        {
            objects.get_or_create(&[("resource", *resource)]).inc_by(*count);
        }

        registry.register("apiserver_storage_objects", "Stored objects of all clusters", objects);
    }

    fn register_tenants(&self, registry: &mut Registry) {
        let ledger = self.ledger.lock();
        let tenants = ledger.tenants.iter().filter(|(_, account)| account.name.is_some());
        let tenants: Vec<_> = tenants
            .map(|(id, account)| {
                (Arc::clone(id), account.used, account.policy.budget_of(id), account.refused, account.backups)
            })
            .collect();
        drop(ledger);

        let mut total = Amounts::default();
        for (_, used, ..) in &tenants {
            total += *used;
        }

        registry.register("quiltd_tenants", "Number of tenants", ConstGauge::new(tenants.len()));
        registry.register("quiltd_clusters", "Number of clusters", ConstGauge::new(total.clusters));
        registry.register(
            "quiltd_state_bytes",
            "Size of the latest versions of all objects",
            ConstGauge::new(total.live),
        );
        registry.register("quiltd_history_bytes", "Size of their earlier versions", ConstGauge::new(total.history));

        // For each limit: its name, what is used, what is allowed, and the refusals.
        let mut rows = Vec::new();
        for (id, used, budget, refused, backups) in tenants {
            let describe =
                |limit: Limit| (limit.name(), limit.amount(used), limit.allowed(&budget), refused[limit as usize]);
            let mut limits = Vec::from(Limit::ALL.map(describe));
            let allowed = budget.backup_bytes.filter(|allowed| *allowed >= 0);
            limits.push(("backup_bytes", backups.bytes, allowed, backups.refused_files));
            rows.push((id, limits));
        }

        rows.sort_by_cached_key(|(id, limits)| {
            let percents =
                limits.iter().filter_map(|&(_, used, allowed, _)| Some(used.saturating_mul(100) / allowed?.max(1)));
            (Reverse(percents.max()), Arc::clone(id))
        });

        let usage = Family::<_, Gauge>::default();
        let budgets = Family::<_, Gauge>::default();
        let refusals = Family::<_, Counter>::default();
        for (id, limits) in rows.into_iter().take(TENANTS_MAX) {
            for (name, used, allowed, refused) in limits {
                let labels = [("tenant", id.to_string()), ("limit", name.to_owned())];
                usage.get_or_create(&labels).set(used);
                if let Some(allowed) = allowed {
                    budgets.get_or_create(&labels).set(allowed);
                }
                refusals.get_or_create(&labels).inc_by(refused);
            }
        }

        registry.register("quiltd_tenant_usage", "What a tenant uses of its budget", usage);
        registry.register("quiltd_tenant_budget", "What a tenant may use", budgets);
        let help = "Writes that this replica refused because of the budget of their tenant";
        registry.register("quiltd_tenant_refused_writes", help, refusals);
    }
}
