//! Counters of the controllers, and the metrics of their queues.

use prometheus_client::metrics::counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use tokio::time::Instant;

use crate::view::work::Controller;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counter {
    Reconciles,
    Applied,
    Rejected,
    Failed,
}

const COUNTERS: [(Counter, &str, &str); 4] = [
    (Counter::Reconciles, "quiltd_controller_reconciles", "Reconciles of an object"),
    (Counter::Applied, "quiltd_controller_writes", "Transactions applied"),
    (Counter::Rejected, "quiltd_controller_conflicts", "Transactions rejected because an object had changed"),
    (Counter::Failed, "quiltd_controller_errors", "Reconciles and transactions that failed for another reason"),
];

/// The buckets of client-go's work queues, from a microsecond on.
const BUCKETS: [f64; 8] = [1e-6, 1e-5, 1e-4, 1e-3, 0.01, 0.1, 1.0, 10.0];

type ByName<M> = Family<[(&'static str, &'static str); 1], M>;

/// The metrics of client-go's work queues, for the queues of all clusters together. Clones update the same metrics.
#[derive(Clone, Debug)]
pub(super) struct QueueMetrics {
    depth: ByName<Gauge>,
    adds: ByName<counter::Counter>,
    retries: ByName<counter::Counter>,
    waits: ByName<Histogram>,
    work: ByName<Histogram>,
}

impl Default for QueueMetrics {
    fn default() -> Self {
        let durations = || ByName::new_with_constructor(|| Histogram::new(BUCKETS));
        Self {
            depth: ByName::default(),
            adds: ByName::default(),
            retries: ByName::default(),
            waits: durations(),
            work: durations(),
        }
    }
}

fn series_of<M: Clone>(family: &ByName<M>, controller: Controller) -> M {
    family.get_or_create_owned(&[("name", controller.name())])
}

/// A guard that counts one entry in the depth of a queue until it is dropped.
#[derive(Debug)]
pub(super) struct Queued {
    depth: Gauge,
    since: Instant,
}

impl Drop for Queued {
    fn drop(&mut self) {
        self.depth.dec();
    }
}

impl QueueMetrics {
    pub(super) fn count_add(&self, controller: Controller) -> Queued {
        series_of(&self.adds, controller).inc();
        let depth = series_of(&self.depth, controller);
        depth.inc();
        Queued { depth, since: Instant::now() }
    }

    pub(super) fn count_retry(&self, controller: Controller) {
        series_of(&self.retries, controller).inc();
    }

    pub(super) fn observe_wait(&self, controller: Controller, queued: &Queued) {
        series_of(&self.waits, controller).observe(queued.since.elapsed().as_secs_f64());
    }

    pub(super) fn observe_work(&self, controller: Controller, begun: Instant) {
        series_of(&self.work, controller).observe(begun.elapsed().as_secs_f64());
    }

    fn register(&self, registry: &mut Registry) {
        for controller in Controller::ALL {
            series_of(&self.depth, controller);
            series_of(&self.adds, controller);
            series_of(&self.retries, controller);
        }

        registry.register("workqueue_depth", "Objects that wait to be reconciled", self.depth.clone());
        registry.register("workqueue_adds", "Objects queued", self.adds.clone());
        registry.register("workqueue_retries", "Objects queued again after a failure", self.retries.clone());
        registry.register("workqueue_queue_duration_seconds", "Time that an object has waited", self.waits.clone());
        registry.register("workqueue_work_duration_seconds", "Time to reconcile an object", self.work.clone());
    }
}

/// Counters of all controllers of this replica.
#[derive(Debug, Default)]
pub struct Metrics {
    families: [Family<[(&'static str, &'static str); 1], counter::Counter>; COUNTERS.len()],
    events_dropped: counter::Counter,
    pub(super) queues: QueueMetrics,
}

impl Metrics {
    fn series(&self, controller: Controller, counter: Counter) -> counter::Counter {
        self.families[counter as usize].get_or_create_owned(&[("controller", controller.name())])
    }

    pub(super) fn count(&self, controller: Controller, counter: Counter) {
        self.series(controller, counter).inc();
    }

    pub(super) fn dropped(&self, events: u64) {
        self.events_dropped.inc_by(events);
    }

    #[must_use]
    pub fn get(&self, controller: Controller, counter: Counter) -> u64 {
        self.series(controller, counter).get()
    }

    /// Registers the counters of every controller, also those that are still zero.
    pub fn register(&self, registry: &mut Registry) {
        self.queues.register(registry);
        for (counter, name, help) in COUNTERS {
            for controller in Controller::ALL {
                self.series(controller, counter);
            }
            registry.register(name, help, self.families[counter as usize].clone());
        }

        let help = "Events dropped because too many were waiting to be written";
        registry.register("quiltd_controller_dropped_events", help, self.events_dropped.clone());
    }
}
