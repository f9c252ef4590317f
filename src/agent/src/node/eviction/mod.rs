//! [`Monitor`]: watches a node with real containers, and evicts pods before it runs out of memory, disk or process IDs,
//! or when they exceed their own limits of the disk. Nothing here uses the control plane.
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
use crate::node::eviction::thresholds::{Resource, Shortage, Threshold};
use crate::options::AgentOptions;
use crate::runtime::volumes;
use crate::supervisor::observation::Progress;
use crate::supervisor::volumes::reclaim_released;
use crate::supervisor::{PodState, Pods};

/// Of the signals of the node, and of the limits of pods.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// A condition outlasts its shortage by this time, so that the pods that caused it do not return at once.
const TRANSITION_PERIOD: Duration = Duration::from_secs(300);
/// How long an evicted pod may take to end before the next one is chosen.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(30);
/// After so many measurements in a row without the runtime, a pod is chosen by what is known.
const INCOMPLETE_MAX: u32 = 5;
const RUNTIME_POLL_INTERVAL: Duration = Duration::from_secs(10);
const RUNTIME_TIMEOUT: Duration = Duration::from_secs(10);
/// A restart of the runtime takes less.
const RUNTIME_DOWN_MAX: Duration = Duration::from_secs(30);

/// What heartbeats report of the state of the node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Health {
    /// `None` if it is not watched.
    pub(crate) pressure: Option<Vec<Pressure>>,
    pub(crate) is_runtime_down: bool,
}

#[derive(Debug)]
pub(crate) struct Monitor {
    thresholds: Vec<Threshold>,
    data_dir: PathBuf,
}

impl Monitor {
    pub(crate) fn new(options: &AgentOptions) -> Result<Self, AgentError> {
        let thresholds = thresholds::parse(options.containers.eviction_hard.as_deref().unwrap_or(thresholds::DEFAULT))
            .map_err(|reason| AgentError::Option { option: "--eviction-hard", reason })?;
        Ok(Self { thresholds, data_dir: options.data_dir.clone() })
    }

    /// What Pods may request together: the capacity without what is reserved, and what evictions keep free.
    pub(crate) fn compute_allocatable(&self, capacity: &Strings, reserved: &BTreeMap<String, Quantity>) -> Strings {
        let subtract = |(name, text): (&String, &String)| {
            let total: Quantity = text.parse().unwrap_or(Quantity::ZERO);
            let thresholds = self.thresholds.iter().filter(|threshold| threshold.resource.name() == name);
            let kept = thresholds.map(|it| it.resource.quantity(it.minimum_of(total.value().unsigned_abs()))).max();
            let rest = kept.into_iter().chain(reserved.get(name).copied()).fold(total, Quantity::minus);
            (name.clone(), rest.max(Quantity::ZERO).to_string())
        };
        capacity.iter().map(subtract).collect()
    }

    /// Watches the node until the receiver is dropped. Pods that are processes are never evicted.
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

    /// The most urgent one first.
    fn shortages(&self) -> Vec<Shortage> {
        let shortage = |threshold: &Threshold| {
            let (available, total) = threshold.resource.read(&self.data_dir)?;
            threshold.shortage(available, total)
        };
        self.thresholds.iter().filter_map(shortage).collect()
    }

    async fn watch_pressure(&self, pods: &Pods, mut conditions: Conditions, health: &watch::Sender<Health>) {
        let mut incomplete = 0;
        loop {
            let shortages = self.shortages();
            let pressure = Some(conditions.update(&shortages, Instant::now()));
            health.send_if_modified(|health| std::mem::replace(&mut health.pressure, pressure) != health.pressure);
            // Meanwhile the node gets its taint, so that the replacement of an evicted pod goes elsewhere.
            sleep(POLL_INTERVAL).await;
            if shortages.is_empty() {
                incomplete = 0;
            } else {
                self.relieve(pods, &mut incomplete).await;
            }
        }
    }

    /// Removes images and the data of deleted claims, or evicts one pod, if the node is still short of something.
    async fn relieve(&self, pods: &Pods, incomplete: &mut u32) {
        // Without the runtime the wrong pods would be chosen, one after the other, and none would end.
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
        let measured = consumption::measure(pods, candidates(pods), shortage.resource).await;
        *incomplete = if measured.is_complete { 0 } else { *incomplete % INCOMPLETE_MAX + 1 };
        // The shortage may have ended meanwhile.
        if (1..INCOMPLETE_MAX).contains(incomplete)
            || self.shortages().iter().all(|now| now.resource != shortage.resource)
        {
            return;
        }
        let victim =
            measured.pods.iter().min_by_key(|(state, used)| victims::rank(&state.pod(), used, shortage.resource));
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
    fn update(&mut self, shortages: &[Shortage], now: Instant) -> Vec<Pressure> {
        for Shortage { resource, minimum, available } in shortages {
            if self.0.insert(resource.pressure(), now).is_none() {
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

fn candidates(pods: &Pods) -> Vec<Arc<PodState>> {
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

/// Completes when an evicted pod uses nothing any more. Its volumes are the last to go.
async fn wait_until_released(state: &PodState) {
    let _agent_stops = state.seen().wait_for(|seen| seen.progress != Progress::Active).await.is_err();
    while state.directory().join(volumes::DIRECTORY).exists() {
        sleep(POLL_INTERVAL).await;
    }
}

async fn is_runtime_up(pods: &Pods) -> bool {
    timeout(RUNTIME_TIMEOUT, pods.runtime.is_up()).await == Ok(true)
}

async fn watch_limits(pods: &Pods) {
    loop {
        let start = Instant::now();
        let mut limited = candidates(pods);
        limited.retain(|state| victims::has_disk_limit(&state.pod()));
        for (state, used) in consumption::measure(pods, limited, Resource::Disk).await.pods {
            if let Some(message) = victims::limit_message(&state.pod(), &used) {
                evict(&state, message);
            }
        }
        // Volumes with many files are measured less often.
        sleep((start.elapsed() * 20).clamp(POLL_INTERVAL, POLL_INTERVAL * 20)).await;
    }
}

async fn watch_runtime(pods: &Pods, health: &watch::Sender<Health>) {
    let mut last_up = Instant::now();
    loop {
        sleep(RUNTIME_POLL_INTERVAL).await;
        if is_runtime_up(pods).await {
            last_up = Instant::now();
        }
        let is_down = last_up.elapsed() >= RUNTIME_DOWN_MAX;
        if !health.send_if_modified(|health| std::mem::replace(&mut health.is_runtime_down, is_down) != is_down) {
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
