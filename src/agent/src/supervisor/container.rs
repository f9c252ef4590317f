//! [`ContainerSupervisor`]: starts a container, runs its probes, restarts it according to its policy, and stops it.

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

/// The minimum between SIGTERM and SIGKILL, even if the grace period is over. A kubelet has the same.
const TERM_TO_KILL_MIN: Duration = Duration::from_secs(2);
/// A kubelet notices a new image about this late, and clients rely on reading the status of their own change first.
const REPLACEMENT_DELAY: Duration = Duration::from_secs(1);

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
    /// Dropped when the next container may start: after the first postStart hook, or a failure to start.
    pub(super) turn: Option<oneshot::Sender<()>>,
    /// Until its sender is dropped, a stop request runs only the hook of the container.
    pub(super) hold: Option<watch::Receiver<()>>,
}

struct End {
    exit: Exit,
    cause: EndCause,
}

#[derive(PartialEq, Eq)]
enum EndCause {
    Exited,
    /// There was a stop request.
    Stopped,
    Unhealthy(Unhealthy),
    /// With the change of the Pod that needs a new container, in the words of a kubelet.
    Outdated(&'static str),
}

impl ContainerSupervisor {
    pub(super) async fn run(mut self) -> Outcome {
        let mut backoff = Backoff::new(self.state.pods.backoff);
        let mut adopted = self.adopt().await;
        if adopted.is_none() && self.is_stopping() {
            return Outcome::Stopped;
        }
        if adopted.is_none()
            && let ContainerState::Terminated(end) = self.state.container(self.slot).state
        {
            if !self.restarts(end.exit_code) {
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
            // One that was interrupted waits already.
            let has_ended = matches!(self.state.container(self.slot).state, ContainerState::Terminated(_));
            if has_ended && !self.restarts(exit_code) {
                return Outcome::Exited { exit_code };
            }
            if self.wait_to_restart(backoff.after(since.elapsed())).await {
                return Outcome::Stopped;
            }
        }
    }

    fn restarts(&self, exit_code: i32) -> bool {
        self.state.pod().after_exit(&self.container.name, exit_code) == AfterExit::Restart
    }

    /// To be called before the end of a run is recorded, which could otherwise end the pod.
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

    /// The image that the Pod names, if it is not that of the last start.
    pub(super) fn new_image(&self) -> Option<String> {
        self.state.rules().find_replacement_image(&self.state.pod(), &self.container)
    }

    pub(super) async fn image_changed(&self) {
        let mut assignment = self.state.assignment.clone();
        while self.new_image().is_none() {
            changed(&mut assignment).await;
        }
    }

    /// The process and the ports, if the container is not ready before it listens.
    pub(super) fn awaited_ports(&self, running: &RunningContainer) -> Option<(i32, Vec<u16>)> {
        let ports = listening::ports(&self.container);
        running.run.pid().filter(|_| matches!(self.slot, Slot::Main(_)) && !ports.is_empty()).map(|pid| (pid, ports))
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stop.borrow().is_some()
    }

    pub(super) fn attempt(&self, number: u32) -> Attempt<'_> {
        let log = self.state.logs.container(&self.container.name);
        Attempt { pod: self.state.pod(), container: &self.container, number, log }
    }

    /// Lets clients find the container.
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
        self.record_end(&End { exit, cause: EndCause::Exited }, &finished_at).await;
        None
    }

    /// Runs until the container has exited: by itself, after failed probes, for another image or after a stop request.
    async fn supervise(&mut self, running: Arc<RunningContainer>, is_new: bool) -> End {
        let name = &running.container.name;
        let awaited = self.awaited_ports(&running).filter(|_| is_new);
        let turn = self.turn.take();
        let probes = async {
            if let Some((pid, ports)) = awaited {
                Box::pin(listening::wait(pid, ports)).await;
            }
            probe::run(&running, is_new, turn).await
        };
        // An init container that runs goes on with its image.
        let is_replaceable = !matches!(self.slot, Slot::Ephemeral(_)) && !self.state.pod().spec.is_step(name);
        let cause = tokio::select! {
            biased;
            () = stop::requested(&self.stop) => EndCause::Stopped,
            // The exit of a container also fails its probes.
            exit = running.run.wait() => {
                self.state.set_running(name, Weak::new());
                return End { exit, cause: EndCause::Exited };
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
        let own = || Stop::now(grace.unwrap_or_else(|| self.state.pod().grace()), StopCause::Removed);
        let stop = (*self.stop.borrow()).unwrap_or_else(own);
        let pod = self.state.pod();
        let reason = self.explain_stop(&cause, stop);
        info!(namespace = %pod.namespace, pod = %pod.name, container = %name, %reason, "stopping a container");
        let was_ready = self.state.container(self.slot).ready && !matches!(self.slot, Slot::Ephemeral(_));
        // Services send a deleted Pod their traffic for as long as it is ready, if they have no other.
        let serves_on = cause == EndCause::Stopped && pod.deletion_requested();
        if !serves_on {
            self.state.update(self.slot, |record| record.ready = false);
        }
        let exit = tokio::select! {
            exit = self.terminate(&running, stop, was_ready) => exit,
            () = Box::pin(probe::follow_readiness(&running)), if serves_on => running.run.wait().await,
        };
        self.state.set_running(name, Weak::new());
        End {
            exit,
            cause: if matches!(cause, EndCause::Outdated(_)) && self.is_stopping() { EndCause::Stopped } else { cause },
        }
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

    /// Runs the preStop hook and sends SIGTERM, and SIGKILL after the grace period. A later stop request may shorten
    /// it.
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
                            // The reason may have secrets in it.
                            self.report(EventType::Warning, "FailedPreStopHook", "PreStopHook failed");
                        }
                        break;
                    }
                    () = sleep_until(deadline) => {
                        warn!(container = %self.container.name, "preStop hook did not finish within the grace period");
                        break;
                    }
                    () = changed(&mut self.stop) => deadline = earlier(deadline, &mut self.stop),
                }
            }
        }
        while let Some(hold) = self.hold.as_mut().filter(|_| self.stop.borrow().is_some()) {
            tokio::select! {
                biased;
                exit = running.run.wait() => return exit,
                _ = hold.changed() => break,
                () = sleep_until(deadline) => break,
                () = changed(&mut self.stop) => deadline = earlier(deadline, &mut self.stop),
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
                () = changed(&mut self.stop) => deadline = earlier(deadline, &mut self.stop),
            }
        }
    }

    async fn record_end(&self, End { exit, cause }: &End, finished_at: &str) {
        let message = if let Some(mounter) = self.state.mounter() {
            let run = self.state.container(self.slot).restart_count;
            Box::pin(termination::read_message(&self.state, mounter, &self.container, run, *exit)).await
        } else if let EndCause::Unhealthy(unhealthy) = cause {
            Some(unhealthy.error.clone())
        } else {
            None
        };
        // A program may exit with 0 at SIGTERM, although it has not done its work.
        let is_interrupted = self.state.pod().restart_policy_of(&self.container.name) == RestartPolicy::OnFailure
            && exit.code() == 0
            && *cause != EndCause::Exited
            && self.stop.borrow().is_none_or(|stop| stop.cause != StopCause::Removed);
        if matches!(cause, EndCause::Exited | EndCause::Unhealthy(_)) {
            self.apply_restart_rules(exit.code());
        }
        self.record_termination(*exit, message, finished_at, is_interrupted || matches!(cause, EndCause::Outdated(_)));
    }

    /// A container that `is_replaced` waits at once. As terminated it could end its pod.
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

    /// Waits for the delay, or for another image. Returns whether there is a stop request.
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

/// The deadline after a new stop request.
fn earlier(deadline: Instant, stop: &mut watch::Receiver<Option<Stop>>) -> Instant {
    stop.borrow_and_update().map_or(deadline, |stop| deadline.min(stop.deadline()))
}
