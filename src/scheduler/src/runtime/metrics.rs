//! The metrics of the schedulers of all clusters together.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// kube-scheduler's names for the three numbers that `Queue::count_pods` returns.
const QUEUES: [&str; 3] = ["active", "backoff", "unschedulable"];

#[derive(Debug, Default)]
pub struct Metrics {
    pub(crate) decisions: Counter,
    pub(crate) bound: Counter,
    pub(crate) bound_new: Counter,
    pub(crate) unschedulable: Counter,
    pub(crate) rejected: Counter,
    pending: [Gauge; QUEUES.len()],
}

impl Metrics {
    pub fn register(&self, registry: &mut Registry) {
        for (counter, name, help) in [
            (&self.decisions, "quiltd_scheduler_decisions", "Attempts to find a node for a Pod"),
            (&self.bound, "quiltd_scheduler_bound_pods", "Pods bound to a node"),
            (&self.bound_new, "quiltd_scheduler_bound_new_pods", "Pods bound together with their creation"),
            (
                &self.unschedulable,
                "quiltd_scheduler_unschedulable_pods",
                "Times that a Pod was marked as unschedulable",
            ),
            (&self.rejected, "quiltd_scheduler_conflicts", "Transactions rejected because an object had changed"),
        ] {
            registry.register(name, help, counter.clone());
        }

        let pending = Family::<_, Gauge>::default();
        for (queue, gauge) in QUEUES.into_iter().zip(&self.pending) {
            pending.get_or_create(&[("queue", queue)]).set(gauge.get());
        }
        registry.register("scheduler_pending_pods", "Pods that wait for a node", pending);
    }
}

/// The contribution of one cluster to the gauges of pending Pods. Dropping it subtracts that contribution.
pub(super) struct PendingPods([(Gauge, i64); QUEUES.len()]);

impl PendingPods {
    pub(super) fn new(metrics: &Metrics) -> Self {
        Self(metrics.pending.clone().map(|gauge| (gauge, 0)))
    }

    pub(super) fn set(&mut self, counts: [usize; QUEUES.len()]) {
        for ((gauge, share), count) in self.0.iter_mut().zip(counts) {
            let count = i64::try_from(count).unwrap_or_default();
            let previous = std::mem::replace(share, count);
            gauge.inc_by(count - previous);
        }
    }
}

impl Drop for PendingPods {
    fn drop(&mut self) {
        self.set([0; QUEUES.len()]);
    }
}
