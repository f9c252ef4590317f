//! The Prometheus metrics and the alarms of a replica's *pools*, which are the resources that its tenants share. A
//! *holder* is a tenant or other party that uses a part of a pool.

use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use quilt_shares::{Holder, PoolUsage, Pools};

/// The number of a pool's largest holders that have series of their own.
const HOLDERS_MAX: usize = 10;
/// An alarm ends this long after the pool's last refusal.
const ALARM_LASTS: Duration = Duration::from_secs(30);

type Gauges<L> = Family<L, Gauge<u64, AtomicU64>>;

pub(crate) fn register_metrics(pools: &Pools, registry: &mut Registry) {
    let capacity = Gauges::default();
    let used = Gauges::default();
    let waiting = Gauges::default();
    let held = Gauges::default();
    let refusals = Family::<_, Counter>::default();

    for usage in pools.measure() {
        let pool = [("pool", usage.spec.name)];
        capacity.get_or_create(&pool).set(usage.spec.size.total as u64);
        used.get_or_create(&pool).set(usage.used as u64);
        waiting.get_or_create(&pool).set(usage.waiting as u64);
        refusals.get_or_create(&pool).inc_by(usage.refusals);

        for (holder, amount) in usage.holders.iter().filter(|(name, _)| !is_address(name)).take(HOLDERS_MAX) {
            let labels = [("pool", usage.spec.name.to_owned()), ("holder", holder.to_string())];
            held.get_or_create(&labels).set(*amount as u64);
        }
    }

    registry.register("quiltd_pool_capacity", "Size of a pool that tenants share", capacity);
    registry.register("quiltd_pool_used", "What all tenants hold of a pool", used);
    registry.register("quiltd_pool_waiting", "Requests that wait for a pool", waiting);
    registry.register("quiltd_pool_held", "What one tenant holds of a pool", held);
    registry.register("quiltd_pool_refusals", "Requests for which a pool had no room", refusals);
}

/// Whether a holder is a client that is known only by its IP address. There are too many addresses for a label.
fn is_address(holder: &str) -> bool {
    holder.starts_with('(') && holder.contains(['.', ':'])
}

/// Returns an alarm for each pool that has refused a request shortly before `now`.
pub fn list_alarms(pools: &Pools, now: Instant) -> Vec<String> {
    pools.measure().into_iter().filter_map(|usage| describe_alarm(usage, now)).collect()
}

fn describe_alarm(usage: PoolUsage, now: Instant) -> Option<String> {
    let PoolUsage { spec, last_shortage, .. } = usage;
    let shortage = last_shortage.filter(|shortage| now - shortage.at < ALARM_LASTS)?;

    let holder = Holder::tenant(shortage.largest_holder);
    Some(format!(
        "the pool '{}' is full: {}{} held {} of it, and a share is {}",
        spec.name,
        if holder.is_tenant() { "tenant " } else { "" },
        holder.name(),
        spec.unit.describe(shortage.held),
        spec.unit.describe(spec.size.share),
    ))
}
