//! [`Monitor`]: watches the resources of a node that runs containers from images. It evicts pods before the node runs
//! out of memory, disk or process IDs, and pods that exceed their own limits on disk use. It works without the control
//! plane.
//!
//! ```text
//! thresholds ──► shortage ──► consumption of each pod ──► victims ──► PodState::evict
//!                   └──► Health ──► heartbeat ──► conditions and taints of the Node
//! ```

mod consumption;
mod thresholds;
mod victims;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quilt_api_types::Strings;
use quilt_api_types::agents::Pressure;
use quilt_values::quantity::Quantity;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::error::AgentError;
use crate::host::replica_disk::find_replica_bytes;
use crate::node::eviction::thresholds::{Resource, Shortage, Threshold};
use crate::options::AgentOptions;
use crate::runtime::volumes;
use crate::supervisor::observation::Progress;
use crate::supervisor::volumes::reclaim_released;
use crate::supervisor::{PodState, Pods};

/// How often the node's resources and the disk use of pods are checked.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// A pressure condition outlasts its shortage by this time, so that the pods that caused it do not return at once.
const TRANSITION_PERIOD: Duration = Duration::from_secs(300);
/// How long an evicted pod may take to end before the next one is chosen.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(30);
/// After this many measurements in a row that lack the container runtime's usage figures, a pod is chosen for eviction
/// from the incomplete figures.
const INCOMPLETE_MAX: u32 = 5;
const RUNTIME_POLL_INTERVAL: Duration = Duration::from_secs(10);
const RUNTIME_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the runtime may be silent before the node is not ready. A restart of the runtime takes less.
const RUNTIME_DOWN_MAX: Duration = Duration::from_secs(30);

/// The state of the node that heartbeats report.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Health {
    /// The pressure conditions that hold. `None` if the node is not monitored.
    pub(crate) pressure: Option<Vec<Pressure>>,
    pub(crate) is_runtime_down: bool,
}

#[derive(Debug)]
pub(crate) struct Monitor {
    thresholds: Vec<Threshold>,
    /// Whether the thresholds are the default ones, which also leave room for a replica on the same disk.
    is_default: bool,
    data_dir: PathBuf,
}

impl Monitor {
    pub(crate) fn new(options: &AgentOptions) -> Result<Self, AgentError> {
        let thresholds = thresholds::parse(options.containers.eviction_hard.as_deref().unwrap_or(thresholds::DEFAULT))
            .map_err(|reason| AgentError::Option { option: "--eviction-hard", reason })?;
        let is_default = options.containers.eviction_hard.is_none();
        Ok(Self { thresholds, is_default, data_dir: options.data_dir.clone() })
    }

    /// Returns the amounts that all Pods together may request: the capacity minus the reserved amounts and the eviction
    /// thresholds.
    pub(crate) fn compute_allocatable(&self, capacity: &Strings, reserved: &BTreeMap<String, Quantity>) -> Strings {
        let mut allocatable = Strings::new();
        for (name, text) in capacity {
            let total: Quantity = text.parse().unwrap_or(Quantity::ZERO);
            let thresholds = self.thresholds.iter().filter(|threshold| threshold.resource.name() == name);
            let amount = total.value().unsigned_abs();
            let kept_free = thresholds.map(|it| it.resource.quantity(self.adapt(*it, amount).minimum_of(amount))).max();

            let mut rest = total;
            for amount in [kept_free, reserved.get(name).copied()].into_iter().flatten() {
                rest = rest.minus(amount);
            }
            allocatable.insert(name.clone(), rest.max(Quantity::ZERO).to_string());
        }

        allocatable
    }

    /// Watches the node until the returned receiver is dropped. Does nothing if the runtime enforces no limits.
    pub(crate) fn start(self, pods: Arc<Pods>) -> watch::Receiver<Health> {
        let (health, receiver) = watch::channel(Health::default());

        if pods.runtime.resource_control().is_some() {
            let mut conditions = Conditions::default();
            let pressure = conditions.update(&self.shortages(), Instant::now());
            health.send_modify(|health| health.pressure = Some(pressure));

            tokio::spawn(async move {
                tokio::select! {
                    () = health.closed() => {}
                    () = self.watch_pressure(&pods, conditions, &health) => {}
                    () = watch_limits(&pods) => {}
                    () = watch_runtime(&pods, &health) => {}
                }
            });
        }

        receiver
    }

    /// Raises the default threshold for disk space if a replica uses the same disk, whose size is `total`.
    fn adapt(&self, threshold: Threshold, total: u64) -> Threshold {
        if self.is_default && threshold.resource == Resource::Disk {
            return threshold.at_least(find_replica_bytes(&self.data_dir, total), total);
        }
        threshold
    }

    /// Whether a shortage of `resource` exists only because the node leaves room for a replica.
    fn is_for_replica(&self, resource: Resource) -> bool {
        if resource != Resource::Disk {
            return false;
        }

        let Some((available, total)) = resource.read(&self.data_dir) else { return false };
        self.thresholds.iter().filter(|it| it.resource == resource).all(|it| it.shortage(available, total).is_none())
    }

    /// Returns the current shortages, the most urgent first.
    fn shortages(&self) -> Vec<Shortage> {
        let shortage = |threshold: &Threshold| {
            let (available, total) = threshold.resource.read(&self.data_dir)?;
            self.adapt(*threshold, total).shortage(available, total)
        };
        let mut shortages: Vec<Shortage> = self.thresholds.iter().filter_map(shortage).collect();

        // A shortage for the replica alone may last, and must not hide the others.
        shortages.sort_by_cached_key(|shortage| self.is_for_replica(shortage.resource));
        shortages
    }

    async fn watch_pressure(&self, pods: &Pods, mut conditions: Conditions, health: &watch::Sender<Health>) {
        let mut incomplete = 0;
        loop {
            let shortages = self.shortages();
            let pressure = Some(conditions.update(&shortages, Instant::now()));
            health.send_if_modified(|health| {
                let has_changed = health.pressure != pressure;
                health.pressure = pressure;
                has_changed
            });

            // During this pause the control plane taints the node for its pressure, so that the replacement of an
            // evicted pod is scheduled elsewhere.
            sleep(POLL_INTERVAL).await;
            if shortages.is_empty() {
                incomplete = 0;
            } else {
                self.relieve(pods, &mut incomplete).await;
            }
        }
    }

    /// If the node is still short of a resource, frees some: removes images and the data of deleted
    /// PersistentVolumeClaims, or evicts one pod. `incomplete` counts the measurements in a row that have lacked the
    /// runtime's usage figures.
    async fn relieve(&self, pods: &Pods, incomplete: &mut u32) {
        // Evict nothing while the runtime is down. Its usage figures are missing then and it stops no container, so the
        // wrong pods would be evicted, one after the other, and none of them would end.
        if !is_runtime_up(pods).await {
            return;
        }

        let is_short = || self.shortages().first().is_some_and(|it| it.resource.pressure() == Pressure::Disk);
        if is_short() {
            if let Some(control) = pods.runtime.resource_control() {
                let _slow = timeout(EVICTION_TIMEOUT, control.reclaim_disk()).await;
            }
            let _slow = timeout(EVICTION_TIMEOUT, reclaim_released(pods, &self.data_dir, is_short)).await;
        }

        let Some(&shortage) = self.shortages().first() else { return };
        let measured = consumption::measure(pods, list_candidates(pods), shortage.resource).await;
        *incomplete = if measured.is_complete { 0 } else { *incomplete % INCOMPLETE_MAX + 1 };

        // Evict nothing while the runtime's figures are still awaited, or if the shortage has ended during the
        // measurement.
        let awaits_runtime = (1..INCOMPLETE_MAX).contains(incomplete);
        if awaits_runtime || self.shortages().iter().all(|now| now.resource != shortage.resource) {
            return;
        }

        // For the sake of a replica alone, no pod is evicted that would free next to nothing.
        let is_for_replica = self.is_for_replica(shortage.resource);
        let candidates = measured.pods.iter().filter(|(_, used)| !is_for_replica || used.is_worth_freeing());
        let victim = candidates.min_by_key(|(state, used)| victims::rank(&state.pod(), used, shortage.resource));
        if let Some((state, used)) = victim {
            evict(state, victims::pressure_message(&state.pod(), used, shortage));
            let _slow = timeout(EVICTION_TIMEOUT, wait_until_released(state)).await;
        }
    }
}

/// When each kind of pressure was last seen.
#[derive(Debug, Default)]
struct Conditions(BTreeMap<Pressure, Instant>);

impl Conditions {
    /// Records the current shortages, and returns the pressure conditions that hold.
    fn update(&mut self, shortages: &[Shortage], now: Instant) -> Vec<Pressure> {
        for Shortage { resource, minimum, available } in shortages {
            let last_seen = self.0.insert(resource.pressure(), now);
            if last_seen.is_none() {
                warn!(
                    resource = resource.name(),
                    available, minimum, "the node is under pressure: see --eviction-hard"
                );
            }
        }

        self.0.retain(|_, seen| now.duration_since(*seen) < TRANSITION_PERIOD);
        self.0.keys().copied().collect()
    }
}

/// Lists the active pods that may be evicted.
fn list_candidates(pods: &Pods) -> Vec<Arc<PodState>> {
    let mut states = pods.all();
    states.retain(|state| {
        let pod = state.pod();
        let seen = state.seen();
        let seen = seen.borrow();
        seen.progress == Progress::Active && seen.eviction.is_none() && victims::is_evictable(&pod)
    });
    states
}

fn evict(state: &PodState, message: String) {
    let pod = state.pod();
    let _span = pod.create_span().entered();
    warn!(pod = %pod.name, namespace = %pod.namespace, reason = %message, "evicting a pod");
    state.evict(message);
}

/// Completes when an evicted pod has released all its resources. Its volumes are deleted last.
async fn wait_until_released(state: &PodState) {
    let _agent_stops = state.seen().wait_for(|seen| seen.progress != Progress::Active).await.is_err();
    while state.directory().join(volumes::DIRECTORY).exists() {
        sleep(POLL_INTERVAL).await;
    }
}

async fn is_runtime_up(pods: &Pods) -> bool {
    timeout(RUNTIME_TIMEOUT, pods.runtime.is_up()).await == Ok(true)
}

/// Evicts the pods that exceed their own limits on disk use. Never completes.
async fn watch_limits(pods: &Pods) {
    loop {
        let start = Instant::now();
        let mut limited = list_candidates(pods);
        limited.retain(|state| victims::has_disk_limit(&state.pod()));
        for (state, used) in consumption::measure(pods, limited, Resource::Disk).await.pods {
            if let Some(message) = victims::limit_message(&state.pod(), &used) {
                evict(&state, message);
            }
        }

        // The pause grows with the duration of the measurement, so volumes with many files are measured less often.
        sleep((start.elapsed() * 20).clamp(POLL_INTERVAL, POLL_INTERVAL * 20)).await;
    }
}

/// Records in `health` whether the container runtime responds. Never completes.
async fn watch_runtime(pods: &Pods, health: &watch::Sender<Health>) {
    let mut last_up = Instant::now();
    loop {
        sleep(RUNTIME_POLL_INTERVAL).await;
        if is_runtime_up(pods).await {
            last_up = Instant::now();
        }

        let is_down = last_up.elapsed() >= RUNTIME_DOWN_MAX;
        let has_changed = health.send_if_modified(|health| {
            let was_down = health.is_runtime_down;
            health.is_runtime_down = is_down;
            was_down != is_down
        });
        if !has_changed {
            continue;
        }

        if is_down {
            warn!("the container runtime does not answer: the node is not ready");
        } else {
            info!("the container runtime answers again");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_condition_begins_at_once_and_ends_after_the_transition_period() {
        let mut conditions = Conditions::default();
        let start = Instant::now();
        let mut at = |secs, resources: &[Resource]| {
            let shortages = resources.iter().map(|&resource| Shortage { resource, minimum: 1, available: 0 });
            conditions.update(&shortages.collect::<Vec<_>>(), start + Duration::from_secs(secs))
        };

        assert_eq!(at(0, &[]), []);
        assert_eq!(at(1, &[Resource::Memory, Resource::Disk]), [Pressure::Memory, Pressure::Disk]);
        assert_eq!(at(300, &[Resource::Inodes]), [Pressure::Memory, Pressure::Disk]);
        assert_eq!(at(301, &[]), [Pressure::Disk]);
        assert_eq!(at(600, &[]), []);
    }
}
