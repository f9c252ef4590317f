//! Container runtimes. A runtime starts a task for each pod, which runs its containers and publishes their state. It
//! does not use the control plane.

pub(crate) mod process;
mod simulated;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::assignment::Assignment;
use crate::events::EventReporter;
use crate::host;
use crate::logs::PodLogs;
use crate::options::{AgentOptions, RuntimeKind};
use crate::runtime::process::{PodCommands, ProcessConfig, ProcessRuntime};
use crate::status::Observation;

/// The longest grace period. A clock cannot tell every time that a Pod can name.
const GRACE_MAX: Duration = Duration::from_secs(10 * 365 * 86_400);

/// A request to stop a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stop {
    pub(crate) grace: Duration,
    pub(crate) cause: StopCause,
    /// Time of the first request, when the grace period begins.
    since: Instant,
}

impl Stop {
    pub(crate) fn now(grace: Duration, cause: StopCause) -> Self {
        Self { grace, cause, since: Instant::now() }
    }

    /// The end of the grace period.
    pub(crate) fn deadline(&self) -> Instant {
        self.since + self.grace.min(GRACE_MAX)
    }

    /// Combines a new request with an earlier one. Only a shorter grace period has an effect; otherwise the result is
    /// `None`.
    fn shortened(earlier: Option<Self>, grace: Duration, cause: StopCause) -> Option<Self> {
        match earlier {
            None => Some(Self::now(grace, cause)),
            Some(earlier) => (grace < earlier.grace).then_some(Self { grace, cause, ..earlier }),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopCause {
    /// The pod was deleted or moved to another node.
    Removed,
    /// The agent stops its pods at shutdown, and starts them again at its next start.
    AgentShutdown,
}

/// A pod of a runtime. The containers keep running when it is dropped.
#[derive(Debug)]
pub(crate) struct PodHandle {
    pub(crate) assignment: watch::Sender<Assignment>,
    pub(crate) stop: watch::Sender<Option<Stop>>,
    pub(crate) observed: watch::Receiver<Observation>,
    pub(crate) logs: PodLogs,
    /// `None` for a simulated pod.
    pub(crate) commands: Option<PodCommands>,
    pub(crate) task: JoinHandle<()>,
}

impl PodHandle {
    /// Stops the pod. Another call can shorten the grace period.
    pub(crate) fn stop(&self, grace: Duration, cause: StopCause) {
        self.stop.send_if_modified(|current| {
            let shortened = Stop::shortened(*current, grace, cause);
            *current = shortened.or(*current);
            shortened.is_some()
        });
    }
}

#[derive(Debug, Clone)]
pub(crate) enum Runtime {
    Process(ProcessRuntime),
    Simulated,
}

impl Runtime {
    pub(crate) fn new(
        options: &AgentOptions,
        node_name: &str,
        node: IpAddr,
        api: SocketAddr,
        pods: std::path::PathBuf,
        events: EventReporter,
    ) -> Self {
        match options.runtime {
            RuntimeKind::Simulated => Self::Simulated,
            RuntimeKind::Process => Self::Process(ProcessRuntime::new(Arc::new(ProcessConfig {
                volumes: pods.with_file_name("volumes"),
                pods,
                node_name: node_name.to_owned(),
                node,
                api,
                search_path: options.search_path.clone(),
                backoff: options.restart_backoff,
                log_bytes_max: options.log_bytes_max,
                keeper: options.keeper.clone(),
                events,
                capacity: host::capacity(&options.data_dir),
            }))),
        }
    }

    pub(crate) fn start(&self, assignment: Assignment) -> std::io::Result<PodHandle> {
        match self {
            Self::Process(runtime) => runtime.start(assignment),
            Self::Simulated => Ok(simulated::start(assignment)),
        }
    }

    /// Restores the pods that the previous run of the agent has left running.
    pub(crate) fn restore(&self) -> Vec<(Assignment, PodHandle)> {
        match self {
            Self::Process(runtime) => runtime.restore(),
            Self::Simulated => Vec::new(),
        }
    }

    /// Deletes the files of a pod that has stopped.
    pub(crate) fn delete(&self, uid: &str) {
        if let Self::Process(runtime) = self {
            runtime.delete(uid);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{GRACE_MAX, Stop, StopCause};

    /// A second stop request has an effect only if its grace period is shorter. It still begins at the first request.
    #[test]
    fn a_grace_period_can_only_be_shortened() {
        let secs = Duration::from_secs;
        let first = Stop::shortened(None, secs(60), StopCause::Removed).expect("the first request");
        for same_or_longer in [60, 90] {
            assert_eq!(Stop::shortened(Some(first), secs(same_or_longer), StopCause::Removed), None);
        }
        let second = Stop::shortened(Some(first), secs(10), StopCause::Removed).expect("a shorter grace period");
        assert_eq!(second.deadline() + secs(50), first.deadline());
    }

    #[test]
    fn every_grace_period_has_an_end() {
        let stop = Stop::now(Duration::MAX, StopCause::Removed);
        assert_eq!(stop.deadline(), stop.since + GRACE_MAX);
    }
}
