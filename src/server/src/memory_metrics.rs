//! Registers the metrics that break down a replica's memory by cache and index, and the totals of the allocator.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use quilt_host::allocator;
use quilt_kube_api::Api;
use quilt_raft::ClusterMemory;

use crate::databases::DatabaseMonitor;

pub(crate) fn register(registry: &mut Registry, api: &Api, databases: &DatabaseMonitor, runners: &ClusterMemory) {
    let mut parts = vec![("cluster_indexes", runners.estimated_bytes())];
    parts.extend(databases.measure_caches());
    parts.extend(api.replica.measure_caches());
    parts.extend(api.measure_caches());

    let gauges = Family::<_, Gauge<u64, AtomicU64>>::default();
    for (part, bytes) in parts {
        gauges.get_or_create(&[("part", part)]).set(bytes);
    }
    registry.register("quiltd_memory_bytes", "Estimated memory of a cache or an index", gauges);

    if let Some(usage) = allocator::read_usage() {
        let allocated = ConstGauge::new(usage.allocated_bytes);
        registry.register("quiltd_allocator_allocated_bytes", "Memory that is allocated and not freed", allocated);
        let resident = ConstGauge::new(usage.resident_bytes);
        registry.register("quiltd_allocator_resident_bytes", "Memory that the allocator holds", resident);
    }
}
