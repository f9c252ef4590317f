//! [`ContainerSupervisor`]: starts a container, runs its probes, restarts it according to its policy, and stops it.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{info, warn};

use crate::assignment::Assignment;
use crate::clock;
use crate::durable;
use crate::events::EventType;
use crate::keeper::ExitRecord;
use crate::logs::ContainerLog;
use crate::pod::{Container, RestartPolicy};
use crate::runtime::process::attach;
use crate::runtime::process::backoff::Backoff;
use crate::runtime::process::child::{Exit, Process};
use crate::runtime::process::launch::{self, Launch, LaunchError};
use crate::runtime::process::output::Output;
use crate::runtime::process::probe::{self, ProbeContext, ProbeEvent};
use crate::runtime::process::record::{PodState, Slot};
use crate::runtime::{Stop, StopCause};
use crate::status::{ContainerState, Termination};

/// How often to retry a container that cannot be started. Its program may have been installed since.
const START_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The minimum between SIGTERM and SIGKILL, even if the grace period is over. A kubelet has the same.
const TERM_TO_KILL_MIN: Duration = Duration::from_secs(2);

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
    pub(super) log: Arc<ContainerLog>,
    pub(super) policy: RestartPolicy,
    pub(super) assignment: watch::Receiver<Assignment>,
    pub(super) stop: watch::Receiver<Option<Stop>>,
}

struct Running {
    process: Process,
    output: Output,
    /// `None` if the process was adopted.
    launch: Option<Launch>,
    since: Instant,
}

struct End {
    exit: Exit,
    /// Whether there was a stop request.
    stopped: bool,
    message: Option<String>,
}

impl ContainerSupervisor {
    pub(super) async fn run(mut self) -> Outcome {
        let mut backoff = Backoff::new(self.state.config.backoff);
        let mut running = self.adopt();
        if running.is_none() && self.is_stopping() {
            return Outcome::Stopped;
        }
        if running.is_none()
            && let ContainerState::Terminated(end) = self.state.container(self.slot).state
        {
            if !self.policy.restarts(end.exit_code) {
                return Outcome::Exited { exit_code: end.exit_code };
            }
            if self.wait_to_restart(backoff.after(Duration::ZERO)).await {
                return Outcome::Stopped;
            }
        }
        loop {
            let current = match running.take() {
                Some(running) => running,
                None => match self.start().await {
                    Some(running) => running,
                    None => return Outcome::Stopped,
                },
            };
            let since = current.since;
            let end = self.supervise(current).await;
            let exit_code = self.record_end(end.exit, end.message);
            if end.stopped {
                return Outcome::Stopped;
            }
            if !self.policy.restarts(exit_code) {
                return Outcome::Exited { exit_code };
            }
            let delay = backoff.after(since.elapsed());
            if self.wait_to_restart(delay).await {
                return Outcome::Stopped;
            }
        }
    }

    fn report_event(&self, event_type: EventType, reason: &'static str, message: &str) {
        self.state.config.events.report(&self.state.pod(), event_type, reason, message);
    }

    fn is_stopping(&self) -> bool {
        self.stop.borrow().is_some()
    }

    /// Adopts the process that a previous run of the agent has left running. If it has exited since, records that.
    fn adopt(&mut self) -> Option<Running> {
        let record = self.state.container(self.slot);
        let ContainerState::Running { process: Some(process), .. } = &record.state else {
            return None;
        };
        let exit_file = self.log.exit_file(record.restart_count);
        let adopted = Process::adopt(process, &exit_file).and_then(|process| {
            let bytes_max = self.state.config.log_bytes_max;
            match Output::adopt(&self.log, record.restart_count, bytes_max) {
                Ok(output) => Some((process, output)),
                Err(error) => {
                    warn!(container = %self.container.name, %error, "cannot read the container's output: killing it");
                    process.signal(Signal::KILL);
                    None
                }
            }
        });
        let Some((process, output)) = adopted else {
            Process::kill_orphan(process);
            match ExitRecord::read(&exit_file) {
                Some(exit) => self.record_end_at(Exit::from(&exit), None, &exit.finished_at),
                None => {
                    self.record_end(Exit::Unknown, Some("the container exited while no agent was running".to_owned()))
                }
            };
            return None;
        };
        info!(container = %self.container.name, pid = process.record().pid, "adopted a running container");
        Some(Running { process, output, launch: None, since: Instant::now() })
    }

    /// Retries until the container has started. Returns `None` if there is a stop request before that.
    async fn start(&mut self) -> Option<Running> {
        loop {
            if self.is_stopping() {
                return None;
            }
            let assignment = self.assignment.borrow_and_update().clone();
            match self.try_start(&assignment).await {
                Ok(running) => return Some(running),
                Err(error) => {
                    let waiting =
                        ContainerState::Waiting { reason: error.reason.to_owned(), message: error.message.clone() };
                    // One Event for each new error, and none while the agent only waits for the control plane.
                    if self.state.container(self.slot).state != waiting && error.reason != "ContainerCreating" {
                        let message = error.message.as_deref().unwrap_or("unknown");
                        self.report_event(EventType::Warning, "Failed", &format!("Error: {}: {message}", error.reason));
                    }
                    self.state.update(self.slot, |record| {
                        if let ContainerState::Terminated(end) = &record.state {
                            record.last = Some(end.clone());
                        }
                        record.ready = false;
                        record.started = false;
                        record.state = waiting;
                    });
                }
            }
            tokio::select! {
                () = changed(&mut self.stop) => {}
                () = changed(&mut self.assignment) => {}
                () = sleep(START_RETRY_INTERVAL) => {}
            }
        }
    }

    async fn try_start(&self, assignment: &Assignment) -> Result<Running, LaunchError> {
        let failed =
            |error: std::io::Error| LaunchError { reason: "CreateContainerError", message: Some(error.to_string()) };
        let config = &self.state.config;
        let record = self.state.container(self.slot);
        let launch = launch::prepare(&self.state, assignment, &self.container)?;
        let run = if record.last.is_some() || matches!(record.state, ContainerState::Terminated(_)) {
            record.restart_count + 1
        } else {
            0
        };
        let (output, pipes) = Output::create(&self.log, run, config.log_bytes_max).map_err(failed)?;
        let input = attach::create_input(&self.log, &self.container).map_err(failed)?;
        self.state.set_input(&self.container.name, input);
        let process = match &config.keeper {
            Some(keeper) => {
                let exit_file = self.log.exit_file(run);
                // The file may exist from a previous container with the same restart count.
                durable::remove_optional(&exit_file).map_err(failed)?;
                let extras = launch::extras(&self.container, &attach::input_pipe(&self.log));
                let command = launch.keeper_command(keeper, &extras, &exit_file, pipes.stdout, pipes.stderr);
                let mut command = command.ok_or_else(|| failed(std::io::Error::other("the keeper has no command")))?;
                Process::spawn_with_keeper(&mut command, exit_file).await.map_err(failed)?
            }
            None => Process::spawn(&mut launch.command(pipes.stdout, pipes.stderr)).map_err(failed)?,
        };
        let process_record = process.record().clone();
        self.state.set_launch(&self.container.name, launch.clone());
        self.state.update(self.slot, |record| {
            if let ContainerState::Terminated(end) = &record.state {
                record.last = Some(end.clone());
            }
            record.restart_count = run;
            record.container_id = Some(format!("process://{}-{}-{run}", assignment.pod.uid, self.container.name));
            record.started = self.container.startup_probe.is_none() && self.container.lifecycle.post_start.is_none();
            record.ready = record.started && self.container.readiness_probe.is_none();
            record.state =
                ContainerState::Running { started_at: clock::to_seconds(clock::now()), process: Some(process_record) };
        });
        let name = &self.container.name;
        self.report_event(EventType::Normal, "Created", &format!("Created container: {name}"));
        self.report_event(EventType::Normal, "Started", &format!("Started container {name}"));
        Ok(Running { process, output, launch: Some(launch), since: Instant::now() })
    }

    /// Runs until the container has exited, by itself, after failed probes or after a stop request.
    async fn supervise(&mut self, running: Running) -> End {
        let Running { mut process, output, launch, .. } = running;
        let (sender, mut probe_events) = mpsc::channel(4);
        let probes = tokio::spawn(self.probes(launch.clone(), sender));
        let mut probing = true;
        let mut message = None;
        let (exit, stopped) = loop {
            let stop = *self.stop.borrow();
            if let Some(stop) = stop {
                self.report_event(EventType::Normal, "Killing", &format!("Stopping container {}", self.container.name));
                break (self.terminate(&mut process, launch.as_ref(), stop).await, true);
            }
            tokio::select! {
                exit = process.wait() => break (exit, false),
                () = changed(&mut self.stop) => {}
                event = probe_events.recv(), if probing => match event {
                    None => probing = false,
                    Some(ProbeEvent::Failed(error)) => self.report_event(EventType::Warning, "Unhealthy", &error),
                    Some(ProbeEvent::HookFailed) => {
                        self.report_event(EventType::Warning, "FailedPostStartHook", "PostStartHook failed");
                    }
                    Some(ProbeEvent::Unhealthy { error, grace }) => {
                        let text = format!("Stopping container {}: {error}", self.container.name);
                        self.report_event(EventType::Normal, "Killing", &text);
                        let stop = Stop::now(grace.unwrap_or_else(|| self.state.pod().grace()), StopCause::Removed);
                        let exit = self.terminate(&mut process, launch.as_ref(), stop).await;
                        message = Some(error);
                        break (exit, self.is_stopping());
                    }
                    Some(event) => self.record_probe(&event),
                },
            }
        };
        probes.abort();
        // Kill the rest of the process group. Only then is the output complete.
        process.signal(Signal::KILL);
        output.finish().await;
        End { exit, stopped, message }
    }

    /// Runs the postStart hook of a new container, and then its probes. After a restart of the agent they begin once the
    /// control plane has sent the data that their commands need. Until then they would fail although the container is
    /// healthy.
    fn probes(
        &self,
        launch: Option<Launch>,
        sender: mpsc::Sender<ProbeEvent>,
    ) -> impl Future<Output = ()> + Send + use<> {
        let (state, container) = (self.state.clone(), self.container.clone());
        let started = state.container(self.slot).started;
        let mut assignment = self.assignment.clone();
        // The hook of an adopted container has run before.
        let hook = container.lifecycle.post_start.clone().filter(|_| launch.is_some());
        async move {
            let mut launch = launch;
            while launch.is_none() {
                let now = assignment.borrow_and_update().clone();
                launch = launch::prepare(&state, &now, &container).ok();
                if launch.is_none() {
                    changed(&mut assignment).await;
                }
            }
            let context = ProbeContext::new(state.config.node, &container, launch);
            if let Some(hook) = hook
                && !probe::post_start(&hook, &context, &sender).await
            {
                return;
            }
            probe::run(container, context, started, sender).await;
        }
    }

    fn prepare_launch(&self) -> Option<Launch> {
        let assignment = self.assignment.borrow().clone();
        launch::prepare(&self.state, &assignment, &self.container).ok()
    }

    fn record_probe(&self, event: &ProbeEvent) {
        self.state.update(self.slot, |record| match event {
            ProbeEvent::Started => {
                record.started = true;
                record.ready = record.ready || self.container.readiness_probe.is_none();
            }
            ProbeEvent::Ready => record.ready = true,
            ProbeEvent::NotReady | ProbeEvent::Unhealthy { .. } => record.ready = false,
            ProbeEvent::Failed(_) | ProbeEvent::HookFailed => {}
        });
    }

    /// Runs the preStop hook and sends SIGTERM, and SIGKILL after the grace period. A later stop request may shorten
    /// it.
    async fn terminate(&mut self, process: &mut Process, launch: Option<&Launch>, stop: Stop) -> Exit {
        let mut deadline = stop.deadline();
        self.state.update(self.slot, |record| record.ready = false);
        if let Some(hook) = &self.container.lifecycle.pre_stop
            && !stop.grace.is_zero()
        {
            let launch = launch.cloned().or_else(|| self.prepare_launch());
            let context = ProbeContext::new(self.state.config.node, &self.container, launch);
            let mut hook = std::pin::pin!(probe::run_action(hook, &context, stop.grace));
            loop {
                tokio::select! {
                    exit = process.wait() => return exit,
                    result = &mut hook => {
                        if let Err(reason) = result {
                            warn!(container = %self.container.name, %reason, "preStop hook failed");
                            // The reason may have secrets in it.
                            self.report_event(EventType::Warning, "FailedPreStopHook", "PreStopHook failed");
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
        process.signal(Signal::TERM);
        let earliest = Instant::now() + TERM_TO_KILL_MIN;
        loop {
            tokio::select! {
                exit = process.wait() => return exit,
                () = sleep_until(deadline.max(earliest)) => {
                    process.signal(Signal::KILL);
                    return process.wait().await;
                }
                () = changed(&mut self.stop) => deadline = earlier(deadline, &mut self.stop),
            }
        }
    }

    fn record_end(&self, exit: Exit, message: Option<String>) -> i32 {
        self.record_end_at(exit, message, &clock::to_seconds(clock::now()))
    }

    fn record_end_at(&self, exit: Exit, message: Option<String>, finished_at: &str) -> i32 {
        let (exit_code, signal, reason) = match exit {
            Exit::Code(0) => (0, None, "Completed"),
            Exit::Code(code) => (code, None, "Error"),
            Exit::Signal(signal) => (128 + signal, Some(signal), "Error"),
            Exit::Unknown => (137, None, "ContainerStatusUnknown"),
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
        });
        exit_code
    }

    /// Waits for the delay. Returns whether there is a stop request.
    async fn wait_to_restart(&mut self, delay: Duration) -> bool {
        if !delay.is_zero() {
            let (name, pod) = (&self.container.name, self.state.pod());
            let message = format!(
                "Back-off restarting failed container {name} in pod {}_{}({})",
                pod.name, pod.namespace, pod.uid
            );
            self.report_event(EventType::Warning, "BackOff", &message);
            self.state.update(self.slot, |record| {
                if let ContainerState::Terminated(end) = &record.state {
                    record.last = Some(end.clone());
                }
                record.state = ContainerState::Waiting {
                    reason: "CrashLoopBackOff".to_owned(),
                    message: Some(format!("back-off {} s restarting failed container", delay.as_secs())),
                };
            });
            let restart = Instant::now() + delay;
            loop {
                if self.is_stopping() {
                    return true;
                }
                tokio::select! {
                    () = sleep_until(restart) => break,
                    () = changed(&mut self.stop) => {}
                }
            }
        }
        self.is_stopping()
    }
}

/// The deadline after a new stop request.
fn earlier(deadline: Instant, stop: &mut watch::Receiver<Option<Stop>>) -> Instant {
    stop.borrow_and_update().map_or(deadline, |stop| deadline.min(stop.deadline()))
}

/// Waits for the next change. Never completes once the sender is dropped: the agent stops and leaves the pod running.
pub(super) async fn changed<T>(receiver: &mut watch::Receiver<T>) {
    if receiver.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}
