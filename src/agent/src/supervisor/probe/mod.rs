//! Runs the startup, readiness and liveness probes and the lifecycle hooks of a container.
//!
//! The *warm-up* is a short time after the start of a container, during which a failed probe does not count. A
//! *verdict* is the result of a probe once it has reached its success or failure threshold.

mod action;
mod grpc;
mod http;

use std::future::pending;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};
use tracing::warn;

use crate::control_plane::events::EventType;
use crate::pod::{Action, AfterExit, Probe};
use crate::runtime::Exit;
use crate::runtime::rules::ActionFailure;
use crate::supervisor::probe::action::Purpose;
use crate::supervisor::{RunningContainer, changed};

/// The shortest delay before a probe is repeated after a failure during the warm-up. The delay grows with the age of
/// the container.
const WARM_UP_INTERVAL: Duration = Duration::from_millis(50);

/// Why a container must be stopped.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Unhealthy {
    pub(super) error: String,
    /// The message of the Event `Killing`.
    pub(super) event: String,
    /// The probe's own grace period, which replaces that of the Pod.
    pub(super) grace: Option<Duration>,
}

/// Runs the postStart hook of a new container, then its startup probe, and then the other probes. Records whether the
/// container has started and is ready.
///
/// Completes only if the hook, the startup probe or the liveness probe fails. Drops `next_may_start` after the hook,
/// which lets the next container of the pod start.
pub(super) async fn run(
    running: &RunningContainer,
    is_new: bool,
    next_may_start: Option<oneshot::Sender<()>>,
) -> Unhealthy {
    let RunningContainer { state, slot, container, .. } = running;

    // Wait until the container's configuration can be resolved. After a restart of the agent, the commands of probes
    // would fail until the control plane has sent their environment.
    let mut assignment = state.assignment.clone();
    assignment.mark_unchanged();
    while running.config().is_err() {
        changed(&mut assignment).await;
    }

    // The hook has no time limit, as with a kubelet.
    if is_new
        && let Some(hook) = &container.lifecycle.post_start
        && let Err(reason) = run_action(hook, running, Duration::MAX).await
    {
        warn!(%reason, "postStart hook failed");
        // The message leaves out why the hook has failed, because that text may have secrets in it.
        let error = "PostStartHook failed".to_owned();
        state.report_for(container, EventType::Warning, "FailedPostStartHook", &error);
        return Unhealthy { error, event: "FailedPostStartHook".to_owned(), grace: None };
    }
    drop(next_may_start);

    // The initial delay of each probe counts from here, however long the startup probe takes.
    let begun = Instant::now();
    if !state.container(*slot).started {
        if let Some(probe) = &container.startup_probe
            && let Err(reason) = Prober::new("Startup", probe, running, begun).next_verdict().await
        {
            return unhealthy(running, probe, "startup", &reason);
        }
        state.update(*slot, |record| {
            record.started = true;
            record.ready = record.ready || container.readiness_probe.is_none();
        });
    }

    tokio::select! {
        unhealthy = probe_readiness(running, begun) => unhealthy,
        unhealthy = probe_liveness(running, begun) => unhealthy,
    }
}

/// Runs only the readiness probe of a container that terminates. Never completes.
pub(super) async fn follow_readiness(running: &RunningContainer) {
    if !running.state.container(running.slot).started {
        return pending().await;
    }
    let Some(probe) = &running.container.readiness_probe else { return pending().await };

    let mut prober = Prober::new("Readiness", probe, running, Instant::now());
    // Skip the initial delay and the warm-up, which the container has had already.
    let now = prober.begun;
    prober.due = now;
    prober.begun = now.checked_sub(running.state.profile().warm_up).unwrap_or(now);

    prober.record_readiness().await;
}

/// Runs the readiness probe, if there is one, and records its verdicts. Never completes.
async fn probe_readiness(running: &RunningContainer, begun: Instant) -> Unhealthy {
    let Some(probe) = &running.container.readiness_probe else { return pending().await };
    Prober::new("Readiness", probe, running, begun).record_readiness().await
}

/// Runs the liveness probe, if there is one, until it fails.
async fn probe_liveness(running: &RunningContainer, begun: Instant) -> Unhealthy {
    let Some(probe) = &running.container.liveness_probe else { return pending().await };
    let mut prober = Prober::new("Liveness", probe, running, begun);
    loop {
        if let Err(reason) = prober.next_verdict().await {
            return unhealthy(running, probe, "liveness", &reason);
        }
    }
}

fn unhealthy(running: &RunningContainer, probe: &Probe, kind: &str, reason: &str) -> Unhealthy {
    let name = &running.container.name;
    let event = if running.state.pod().after_exit(name, Exit::Unknown.code()) == AfterExit::Restart {
        format!("Container {name} failed {kind} probe, will be restarted")
    } else {
        format!("Stopping container {name}")
    };

    Unhealthy {
        error: format!("{kind} probe failed: {reason}"),
        event,
        grace: probe.termination_grace_period_seconds.map(Duration::from_secs),
    }
}

/// Runs a probe periodically, and counts its results.
struct Prober<'a> {
    /// The kind of probe as Events name it, such as `Liveness`.
    kind: &'static str,
    probe: &'a Probe,
    running: &'a RunningContainer,
    /// The time from which the initial delay and the warm-up count.
    begun: Instant,
    /// The time of the next run.
    due: Instant,
    successes: u32,
    failures: u32,
}

impl<'a> Prober<'a> {
    fn new(kind: &'static str, probe: &'a Probe, running: &'a RunningContainer, begun: Instant) -> Self {
        let delay = Duration::from_secs(probe.initial_delay_seconds.unwrap_or(0));
        Self { kind, probe, running, begun, due: begun + delay, successes: 0, failures: 0 }
    }

    fn warn(&self, reason: &str, message: &str) {
        self.running.state.report_for(&self.running.container, EventType::Warning, reason, message);
    }

    /// Counts a result for the metrics.
    fn count(&self, result: &'static str) {
        let mut counts = self.running.state.probe_counts();
        let key = (self.running.container.name.clone(), self.kind, result);
        *counts.entry(key).or_default() += 1;
    }

    /// Records each verdict as the readiness of the container. Never completes.
    async fn record_readiness(&mut self) -> Unhealthy {
        loop {
            let is_ready = self.next_verdict().await.is_ok();
            self.running.state.update(self.running.slot, |record| record.ready = is_ready);
        }
    }

    /// Runs the probe until the threshold of consecutive successes or failures is reached, and returns the last result.
    /// Reports every failure after the warm-up as an Event.
    async fn next_verdict(&mut self) -> Result<(), String> {
        loop {
            sleep_until(self.due).await;
            self.due = Instant::now() + Duration::from_secs(self.probe.period_seconds.unwrap_or(10).max(1));
            let limit = Duration::from_secs(self.probe.timeout_seconds.unwrap_or(1).max(1));
            let age = self.begun.elapsed();
            let warm_up = self.running.state.profile().warm_up;

            let result = match action::run(&self.probe.action, self.running, Purpose::Probe, limit).await {
                Ok(warning) => {
                    if let Some(warning) = warning {
                        self.warn("ProbeWarning", &format!("{} probe warning: {warning}", self.kind));
                    }
                    Ok(())
                }
                Err(_) if age < warm_up => {
                    self.due = (Instant::now() + age.max(WARM_UP_INTERVAL)).min(self.begun + warm_up);
                    continue;
                }
                Err(ActionFailure::Failed(reason)) => Err(reason),
                Err(ActionFailure::Errored(reason)) => {
                    let message = format!("{} probe errored and resulted in unknown state: {reason}", self.kind);
                    self.warn("Unhealthy", &message);
                    self.count("unknown");
                    continue;
                }
            };

            self.count(if result.is_ok() { "successful" } else { "failed" });
            let is_reached = if let Err(reason) = &result {
                let message = format!("{} probe failed: {reason}", self.kind);
                self.warn("Unhealthy", &message);
                self.successes = 0;
                self.failures = self.failures.saturating_add(1);
                self.failures >= self.probe.failure_threshold.unwrap_or(3)
            } else {
                self.failures = 0;
                self.successes = self.successes.saturating_add(1);
                self.successes >= self.probe.success_threshold.unwrap_or(1)
            };

            if is_reached {
                return result;
            }
        }
    }
}

/// Runs the action of a hook, with a time limit.
pub(super) async fn run_action(hook: &Action, running: &RunningContainer, limit: Duration) -> Result<(), String> {
    let result = action::run(hook, running, Purpose::Hook, limit).await;
    result.map(drop).map_err(|(ActionFailure::Failed(reason) | ActionFailure::Errored(reason))| reason)
}
