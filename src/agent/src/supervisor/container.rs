//! [`ContainerSupervisor`]: starts a container, runs its probes, restarts it according to its policy, and stops it.
//!
//! A *run* of a container lasts from one start to its exit. A *stop request* tells the supervisor to stop the container
//! within a grace period. A restarted agent *adopts* the containers that still run: it supervises them again.

use std::pin::pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::FutureExt;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{info, warn};

use crate::control_plane::events::EventType;
use crate::host::clock;
use crate::pod::{AfterExit, Container, RestartPolicy};
use crate::runtime::{Adoption, Attempt, ContainerConfig, ContainerRun, Exit, Signal, StartError, StartReason};
use crate::supervisor::backoff::Backoff;
use crate::supervisor::observation::{ContainerState, Termination};
use crate::supervisor::probe::{self, Unhealthy};
use crate::supervisor::record::{PodState, Slot};
use crate::supervisor::sandbox::SandboxState;
use crate::supervisor::start::Start;
use crate::supervisor::stop::{self, Stop, StopCause};
use crate::supervisor::{RunningContainer, changed, listening, resize, termination};

/// The minimum time between SIGTERM and SIGKILL, even if the grace period is over. A kubelet has the same.
const TERM_TO_KILL_MIN: Duration = Duration::from_secs(2);
/// The delay before a container is replaced for a new image. A kubelet takes about this long to notice a new image.
/// Clients that change the image rely on that: they expect to read the Pod once more before its container is replaced.
const REPLACEMENT_DELAY: Duration = Duration::from_secs(1);

/// Why the supervision of a container has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The container has exited, and its policy does not restart it.
    Exited { exit_code: i32 },
    /// There was a stop request.
    Stopped,
}

pub(super) struct ContainerSupervisor {
    pub(super) state: Arc<PodState>,
    pub(super) slot: Slot,
    pub(super) container: Container,
    pub(super) stop: watch::Receiver<Option<Stop>>,
    /// Dropped to let the next container of the pod start. That happens after the postStart hook of the first run, or
    /// after a failure to start.
    pub(super) next_may_start: Option<oneshot::Sender<()>>,
    /// Delays the SIGTERM of a sidecar. Until the sender is dropped, a stop request runs only the preStop hook.
    pub(super) hold: Option<watch::Receiver<()>>,
}

/// The end of one run of the container.
struct RunEnd {
    exit: Exit,
    cause: EndCause,
}

#[derive(PartialEq, Eq)]
enum EndCause {
    Exited,
    /// There was a stop request.
    Stopped,
    Unhealthy(Unhealthy),
    /// The Pod has changed so that it needs a new container. Holds the change, in the words of a kubelet.
    Outdated(&'static str),
}

impl ContainerSupervisor {
    /// Runs the container, and restarts it, until it has exited for good or was stopped.
    pub(super) async fn run(mut self) -> Outcome {
        let mut backoff = Backoff::new(self.state.pods.backoff);
        let mut adopted = self.adopt().await;
        if adopted.is_none() && self.is_stopping() {
            return Outcome::Stopped;
        }

        // The container may have exited while no agent was running.
        if adopted.is_none()
            && let ContainerState::Terminated(end) = self.state.container(self.slot).state
        {
            if !self.is_restarted_after(end.exit_code) {
                return Outcome::Exited { exit_code: end.exit_code };
            }
            if self.wait_to_restart(backoff.after(Duration::ZERO)).await {
                return Outcome::Stopped;
            }
        }

        loop {
            let is_new = adopted.is_none();
            let start = match adopted.take() {
                Some(running) => Start::Running(running),
                None => self.start().await,
            };

            let since = Instant::now();
            let exit_code = match start {
                Start::Stopped => return Outcome::Stopped,
                Start::Failed => StartError::RUN_EXIT_CODE,
                Start::Running(running) => {
                    let end = self.supervise(running, is_new).await;
                    self.record_end(&end, &clock::to_seconds(clock::now())).await;
                    match end.cause {
                        EndCause::Stopped => return Outcome::Stopped,
                        EndCause::Unhealthy(_) if self.is_stopping() => return Outcome::Stopped,
                        EndCause::Outdated(_) => {
                            backoff = Backoff::new(self.state.pods.backoff);
                            continue;
                        }
                        EndCause::Exited | EndCause::Unhealthy(_) => end.exit.code(),
                    }
                }
            };

            // A container that the agent has stopped in order to run it again is already recorded as waiting, and
            // restarts whatever its policy says.
            let has_ended = matches!(self.state.container(self.slot).state, ContainerState::Terminated(_));
            if has_ended && !self.is_restarted_after(exit_code) {
                return Outcome::Exited { exit_code };
            }

            if self.wait_to_restart(backoff.after(since.elapsed())).await {
                return Outcome::Stopped;
            }
        }
    }

    fn is_restarted_after(&self, exit_code: i32) -> bool {
        self.state.pod().after_exit(&self.container.name, exit_code) == AfterExit::Restart
    }

    /// Marks the pod as restarting if a restart rule of the container demands that. Must be called before the container
    /// is recorded as terminated, because the pod could otherwise count as ended.
    pub(super) fn apply_restart_rules(&self, exit_code: i32) {
        if self.state.pod().after_exit(&self.container.name, exit_code) == AfterExit::RestartAllContainers {
            self.state.change(|seen| seen.is_restarting = true);
        }
    }

    pub(super) fn report(&self, event_type: EventType, reason: &str, message: &str) {
        self.state.report_for(&self.container, event_type, reason, message);
    }

    /// Completes when the Pod has changed so that it needs a new container.
    async fn wait_until_outdated(&self) -> &'static str {
        let resized = async {
            let mut assignment = self.state.assignment.clone();
            while !resize::needs_restart(&self.state, self.slot, &self.container) {
                changed(&mut assignment).await;
            }
        };

        tokio::select! {
            () = self.image_changed().then(|()| sleep(REPLACEMENT_DELAY)) => "definition changed, will be restarted",
            () = resized => "resize requires restart",
        }
    }

    /// Returns the image with which the container has to be replaced, if the Pod names a new one.
    pub(super) fn new_image(&self) -> Option<String> {
        self.state.rules().find_replacement_image(&self.state.pod(), &self.container)
    }

    /// Completes when the container has to be replaced for a new image.
    pub(super) async fn image_changed(&self) {
        let mut assignment = self.state.assignment.clone();
        while self.new_image().is_none() {
            changed(&mut assignment).await;
        }
    }

    /// Returns the PID and the ports to watch, if the container counts as ready only once it listens on one of them.
    pub(super) fn awaited_ports(&self, running: &RunningContainer) -> Option<(i32, Vec<u16>)> {
        let ports = listening::ports(&self.container);
        let pid = running.run.pid()?;

        let is_awaited = matches!(self.slot, Slot::Main(_)) && !ports.is_empty();
        is_awaited.then_some((pid, ports))
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stop.borrow().is_some()
    }

    pub(super) fn attempt(&self, number: u32) -> Attempt<'_> {
        let log = self.state.logs.container(&self.container.name);
        Attempt { pod: self.state.pod(), container: &self.container, number, log }
    }

    /// Registers the running container with its pod, so that clients of `exec` and `attach` can find it.
    pub(super) fn publish(
        &self,
        run: Box<dyn ContainerRun>,
        config: OnceLock<ContainerConfig>,
    ) -> Arc<RunningContainer> {
        let state = self.state.clone();
        let container = self.container.clone();
        let running = Arc::new(RunningContainer { state, slot: self.slot, container, run, config });
        self.state.set_running(&self.container.name, Arc::downgrade(&running));
        running
    }

    /// Adopts the container that a previous run of the agent has left running. If it has exited since, records that.
    async fn adopt(&mut self) -> Option<Arc<RunningContainer>> {
        let record = self.state.container(self.slot);
        let id = record.run_id()?;
        self.container.image = record.image;

        let (exit, finished_at) = match self.state.sandbox.adopt(self.attempt(record.restart_count), id).await {
            Adoption::Running(run) => {
                info!(container = %self.container.name, id = %run.id().container_id, "adopted a running container");
                self.state.sandbox_state.send_modify(|known| {
                    if *known == SandboxState::Unknown {
                        *known = SandboxState::Adopted;
                    }
                });
                let config = match self.state.pods.runtime.sandbox_store() {
                    Some(store) => OnceLock::from(store.adopted_config()),
                    None => OnceLock::new(),
                };
                return Some(self.publish(run, config));
            }
            Adoption::Exited { exit, finished_at } => (exit, finished_at),
            Adoption::Lost => {
                let message = "the container exited while no agent was running".to_owned();
                self.apply_restart_rules(Exit::Unknown.code());
                self.record_termination(Exit::Unknown, Some(message), &clock::to_seconds(clock::now()), false);
                return None;
            }
        };
        self.record_end(&RunEnd { exit, cause: EndCause::Exited }, &finished_at).await;
        None
    }

    /// Runs until the container has exited: by itself, after failed probes, for another image or after a stop request.
    async fn supervise(&mut self, running: Arc<RunningContainer>, is_new: bool) -> RunEnd {
        let name = &running.container.name;
        let awaited = if is_new { self.awaited_ports(&running) } else { None };
        let next_may_start = self.next_may_start.take();
        let probes = async {
            if let Some((pid, ports)) = awaited {
                Box::pin(listening::wait(pid, ports)).await;
            }
            probe::run(&running, is_new, next_may_start).await
        };

        // An ephemeral container is never replaced, and a running init container finishes with its old image.
        let is_replaceable = !matches!(self.slot, Slot::Ephemeral(_)) && !self.state.pod().spec.is_step(name);
        let cause = tokio::select! {
            biased;
            () = stop::requested(&self.stop) => EndCause::Stopped,
            // Check for an exit first, because the probes of a container that has exited fail too.
            exit = running.run.wait() => {
                self.state.set_running(name, Weak::new());
                return RunEnd { exit, cause: EndCause::Exited };
            }
            unhealthy = probes => EndCause::Unhealthy(unhealthy),
            change = self.wait_until_outdated(), if is_replaceable => EndCause::Outdated(change),
        };

        let (event, grace) = match &cause {
            EndCause::Unhealthy(unhealthy) => (unhealthy.event.clone(), unhealthy.grace),
            EndCause::Outdated(change) => (format!("Container {name} {change}"), None),
            EndCause::Exited | EndCause::Stopped => (format!("Stopping container {name}"), None),
        };
        self.report(EventType::Normal, "Killing", &event);

        let own_stop = || Stop::now(grace.unwrap_or_else(|| self.state.pod().grace()), StopCause::Removed);
        let stop = (*self.stop.borrow()).unwrap_or_else(own_stop);
        let pod = self.state.pod();
        let reason = self.explain_stop(&cause, stop);
        info!(namespace = %pod.namespace, pod = %pod.name, container = %name, %reason, "stopping a container");

        let was_ready = self.state.container(self.slot).ready && !matches!(self.slot, Slot::Ephemeral(_));
        // Keep running the readiness probe of a deleted Pod, because a Service without other endpoints sends traffic to
        // such a Pod as long as it is ready.
        let keeps_serving = cause == EndCause::Stopped && pod.deletion_requested();
        if !keeps_serving {
            self.state.update(self.slot, |record| record.ready = false);
        }

        let exit = tokio::select! {
            exit = self.terminate(&running, stop, was_ready) => exit,
            () = Box::pin(probe::follow_readiness(&running)), if keeps_serving => running.run.wait().await,
        };

        self.state.set_running(name, Weak::new());
        let is_overtaken_by_stop = matches!(cause, EndCause::Outdated(_)) && self.is_stopping();
        RunEnd { exit, cause: if is_overtaken_by_stop { EndCause::Stopped } else { cause } }
    }

    fn explain_stop(&self, cause: &EndCause, stop: Stop) -> String {
        let reason = match (cause, stop.cause) {
            (EndCause::Unhealthy(Unhealthy { error, .. }), _) => error,
            (EndCause::Outdated(_), _) => "the pod names another image, or other resources",
            (_, StopCause::Restart) => "a rule restarts all containers of the pod",
            (_, StopCause::AgentShutdown) => "the agent stops its pods",
            (_, StopCause::SandboxLost) => "its sandbox is lost",
            _ if self.state.pod().deletion_requested() => "the pod is deleted",
            _ if self.state.seen().borrow().eviction.is_some() => "the pod is evicted",
            _ => "the pod has ended, or is no longer on this node",
        };
        reason.to_owned()
    }

    /// Runs the preStop hook, sends SIGTERM, and sends SIGKILL after the grace period. A later stop request may shorten
    /// the grace period.
    async fn terminate(&mut self, running: &RunningContainer, stop: Stop, was_ready: bool) -> Exit {
        let mut deadline = stop.deadline();
        let gets_requests = self.is_stopping() && stop.cause == StopCause::Removed && was_ready;

        if let Some(hook) = &self.container.lifecycle.pre_stop
            && !stop.grace.is_zero()
        {
            let mut hook = pin!(probe::run_action(hook, running, stop.grace));
            loop {
                tokio::select! {
                    biased;
                    exit = running.run.wait() => return exit,
                    result = &mut hook => {
                        if let Err(reason) = result {
                            warn!(container = %self.container.name, %reason, "preStop hook failed");
                            // The Event leaves out why the hook has failed, because that text may have secrets in it.
                            self.report(EventType::Warning, "FailedPreStopHook", "PreStopHook failed");
                        }
                        break;
                    }
                    () = sleep_until(deadline) => {
                        warn!(container = %self.container.name, "preStop hook did not finish within the grace period");
                        break;
                    }
                    () = changed(&mut self.stop) => deadline = shorten_deadline(deadline, &mut self.stop),
                }
            }
        }

        // A sidecar gets SIGTERM only when the containers that started after it have ended.
        while let Some(hold) = &mut self.hold
            && self.stop.borrow().is_some()
        {
            tokio::select! {
                biased;
                exit = running.run.wait() => return exit,
                _ = hold.changed() => break,
                () = sleep_until(deadline) => break,
                () = changed(&mut self.stop) => deadline = shorten_deadline(deadline, &mut self.stop),
            }
        }

        if gets_requests {
            self.state.rules().drain_connections(&*self.state.sandbox, stop.since, deadline).await;
        }

        running.run.signal(Signal::Terminate);
        let earliest = Instant::now() + TERM_TO_KILL_MIN;
        loop {
            tokio::select! {
                exit = running.run.wait() => return exit,
                () = sleep_until(deadline.max(earliest)) => {
                    let pod = self.state.pod();
                    let container = &self.container.name;
                    info!(namespace = %pod.namespace, pod = %pod.name, container, "killing a container: its grace period is over");
                    running.run.signal(Signal::Kill);
                    return running.run.wait().await;
                }
                () = changed(&mut self.stop) => deadline = shorten_deadline(deadline, &mut self.stop),
            }
        }
    }

    /// Records the end of a run, with its termination message.
    async fn record_end(&self, end: &RunEnd, finished_at: &str) {
        let RunEnd { exit, cause } = end;
        let message = if let Some(mounter) = self.state.mounter() {
            let run = self.state.container(self.slot).restart_count;
            Box::pin(termination::read_message(&self.state, mounter, &self.container, run, *exit)).await
        } else if let EndCause::Unhealthy(unhealthy) = cause {
            Some(unhealthy.error.clone())
        } else {
            None
        };

        // A program that the agent has stopped may exit with 0 at SIGTERM although it has not done its work. Under
        // `OnFailure` it must therefore run again.
        let is_interrupted = self.state.pod().restart_policy_of(&self.container.name) == RestartPolicy::OnFailure
            && exit.code() == 0
            && *cause != EndCause::Exited
            && self.stop.borrow().is_none_or(|stop| stop.cause != StopCause::Removed);

        if matches!(cause, EndCause::Exited | EndCause::Unhealthy(_)) {
            self.apply_restart_rules(exit.code());
        }
        let is_replaced = is_interrupted || matches!(cause, EndCause::Outdated(_));
        self.record_termination(*exit, message, finished_at, is_replaced);
    }

    /// Records that the container has terminated.
    ///
    /// If `is_replaced` is set, the container will run again and is recorded as waiting in the same update, because the
    /// state `Terminated` could end its pod.
    fn record_termination(&self, exit: Exit, message: Option<String>, finished_at: &str, is_replaced: bool) {
        let exit_code = exit.code();
        let (signal, reason) = match exit {
            Exit::Code(0) => (None, "Completed"),
            Exit::Code(_) => (None, "Error"),
            Exit::Signal(signal) => (Some(signal), "Error"),
            Exit::OutOfMemory => (None, "OOMKilled"),
            Exit::Unknown => (None, "ContainerStatusUnknown"),
        };

        self.state.update(self.slot, |record| {
            let started_at = match &record.state {
                ContainerState::Running { started_at, .. } => started_at.clone(),
                _ => finished_at.to_owned(),
            };
            record.ready = false;
            record.started = false;
            record.state = ContainerState::Terminated(Termination {
                exit_code,
                signal,
                reason: reason.to_owned(),
                message,
                started_at,
                finished_at: finished_at.to_owned(),
                container_id: record.container_id.clone(),
            });
            if is_replaced {
                record.enter(ContainerState::Waiting {
                    reason: StartReason::Creating.as_str().to_owned(),
                    message: None,
                });
            }
        });
    }

    /// Waits for the delay, a new image or a stop request. Returns whether there is a stop request.
    async fn wait_to_restart(&self, delay: Duration) -> bool {
        if !delay.is_zero() {
            let name = &self.container.name;
            let pod = self.state.pod();
            let pod = format!("{}_{}({})", pod.name, pod.namespace, pod.uid);
            let event = format!("Back-off restarting failed container {name} in pod {pod}");
            self.report(EventType::Warning, "BackOff", &event);

            let message = (self.state.profile().texts.back_off)(delay.as_secs(), name, &pod);
            self.state.update(self.slot, |record| {
                record.enter(ContainerState::Waiting { reason: "CrashLoopBackOff".to_owned(), message: Some(message) });
            });

            tokio::select! {
                () = sleep(delay) => {}
                () = stop::requested(&self.stop) => {}
                () = self.image_changed() => {}
            }
        }

        self.is_stopping()
    }
}

/// Returns `deadline`, or the deadline of the current stop request if that is earlier.
fn shorten_deadline(deadline: Instant, stop: &mut watch::Receiver<Option<Stop>>) -> Instant {
    stop.borrow_and_update().map_or(deadline, |stop| deadline.min(stop.deadline()))
}
