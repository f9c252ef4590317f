//! How a [`ContainerSupervisor`] starts its container: volumes, sandbox, image and configuration, with retries.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::control_plane::events::EventType;
use crate::host::clock;
use crate::pod::assignment::Assignment;
use crate::runtime::{ContainerConfig, ContainerRun, PulledImage, RunId, StartError, StartReason};
use crate::supervisor::backoff::Retry;
use crate::supervisor::config::{self, SourceError};
use crate::supervisor::container::ContainerSupervisor;
use crate::supervisor::observation::{ContainerState, Termination};
use crate::supervisor::{RunningContainer, changed, devices, sandbox, stop};

/// The interval of retries after a failed pull. It can be short because the runtime has its own back-off for pulls, and
/// frequent retries soon find an image that was imported meanwhile.
const PULL_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// If a pull takes longer than this, the volumes are checked again before the start.
const SOURCES_AGE_MAX: Duration = Duration::from_secs(2);
/// A shorter wait for ConfigMaps and Secrets is not worth an Event.
const DOWNLOAD_WARNING_DELAY: Duration = Duration::from_secs(3);

/// The result of starting a container.
pub(super) enum Start {
    Running(Arc<RunningContainer>),
    /// The container's program could not be started. This is recorded as a run that has failed.
    Failed,
    /// The pod was asked to stop before the container had started.
    Stopped,
}

/// Why an attempt has started no container.
enum StartFailure {
    /// The pod is stopping or restarting all its containers, or the container has another image now.
    Interrupted,
    /// The control plane has not sent the ConfigMaps, Secrets or tokens that the pod refers to.
    NoSources,
    Pull(StartError),
    Other(StartError),
}

impl From<StartError> for StartFailure {
    fn from(error: StartError) -> Self {
        Self::Other(error)
    }
}

impl From<SourceError> for StartFailure {
    fn from(error: SourceError) -> Self {
        match error {
            SourceError::NotSent => Self::NoSources,
            SourceError::Other(error) => Self::Other(error),
        }
    }
}

impl ContainerSupervisor {
    /// Retries until the container has been started, or there is a stop request.
    pub(super) async fn start(&mut self) -> Start {
        let mut assignment = self.state.assignment.clone();
        let mut retry = Retry::from(self.state.profile().retry);
        // The first attempt also clears the message of the container's state `Waiting`, which an earlier run of the
        // agent may have left.
        let mut is_message_outdated = true;
        let mut waits_since = None;

        while !self.is_stopping() {
            let before = assignment.borrow_and_update().clone();
            self.container.resources = before.pod.sizing_of(&self.container.name).own;
            if let Some(image) = self.new_image() {
                self.container.image = image;
            }

            let failure = tokio::select! {
                biased;
                result = Box::pin(self.try_start(is_message_outdated)) => match result {
                    Ok(running) => return Start::Running(running),
                    Err(failure) => failure,
                },
                () = self.give_up_start() => break,
            };

            // If a container fails to start, the later containers no longer wait for it. The exception is a wait for
            // the volumes or the sandbox, which the later containers need too.
            let lacks_sources = matches!(failure, StartFailure::NoSources);
            let waits_for_pod = matches!(&failure, StartFailure::Other(error) if error.reason == StartReason::Creating);
            if !lacks_sources && !waits_for_pod {
                self.next_may_start = None;
            }

            is_message_outdated = lacks_sources;
            if !lacks_sources {
                waits_since = None;
            }

            let delay = match failure {
                StartFailure::Interrupted => continue,
                StartFailure::Other(error) if error.reason == StartReason::Run => {
                    self.record_failed_run(error.message);
                    return Start::Failed;
                }
                StartFailure::NoSources => {
                    self.record_waiting(SourceError::NotSent.into());
                    if waits_since.get_or_insert_with(Instant::now).elapsed() >= DOWNLOAD_WARNING_DELAY {
                        self.report_download();
                    }
                    retry.next_delay().min(DOWNLOAD_WARNING_DELAY)
                }
                StartFailure::Pull(error) => {
                    self.record_waiting(error);
                    PULL_RETRY_INTERVAL
                }
                StartFailure::Other(error) => {
                    self.record_start_error(error);
                    retry.next_delay()
                }
            };

            let other_inputs = async {
                while has_same_inputs(&before, &assignment.borrow_and_update()) {
                    changed(&mut assignment).await;
                }
            };
            tokio::select! {
                () = changed(&mut self.stop) => {}
                () = other_inputs => {}
                () = sleep(delay) => {}
            }
        }

        Start::Stopped
    }

    /// Reports an Event that names the ConfigMap or Secret whose download the pod waits for.
    fn report_download(&self) {
        if let Some(id) = &self.state.references().unwrap_or_default().awaited {
            let message = format!("{id} has not arrived yet: if its download was refused, the agent's log says why");
            self.state.report_event(EventType::Warning, "FailedMount", &message);
        }
    }

    /// Completes a limited time after a request to stop the pod, so that a start that hangs does not delay the stop for
    /// ever.
    async fn give_up_start(&self) {
        let Some(limit) = self.state.profile().late_start else { return pending().await };
        stop::requested(&self.stop).await;
        sleep(limit).await;
    }

    /// Makes one attempt to start the container.
    async fn try_start(&self, is_message_outdated: bool) -> Result<Arc<RunningContainer>, StartFailure> {
        let Self { state, container, .. } = self;
        let number = self.next_run();
        config::create_directories(state).await?;
        config::mount_remote(state, container).await?;
        let mut sources = state.change_files(config::prepare_sources).await.map_err(StartError::from)??;
        let checked = Instant::now();

        if is_message_outdated {
            // Clear the old message now, because the pull below may take minutes.
            state.update(self.slot, |record| {
                let ContainerState::Waiting { reason, message } = &mut record.state else { return };
                if reason == StartReason::Creating.as_str() || reason == state.profile().texts.initializing {
                    *message = None;
                }
            });
        }

        if !sandbox::prepare(state).await? {
            stop::requested(&self.stop).await;
        }

        let image = tokio::select! {
            biased;
            () = stop::requested(&self.stop) => return Err(StartFailure::Interrupted),
            () = self.image_changed() => return Err(StartFailure::Interrupted),
            pulled = config::pull_images(state, container, &sources) => match pulled {
                Err(error) if error.reason == StartReason::Creating => return Err(StartFailure::Other(error)),
                pulled => pulled.map_err(StartFailure::Pull)?,
            },
        };

        let devices = devices::allocate(state, self.slot, container).await?;
        // Check the volumes again after a long pull. A volume may have vanished meanwhile, and the container runtime
        // would create an empty directory for it.
        if checked.elapsed() > SOURCES_AGE_MAX {
            config::mount_remote(state, container).await?;
            sources = state.change_files(config::prepare_sources).await.map_err(StartError::from)??;
        }

        let mut config = config::resolve(state, container, &sources)?;
        devices::add_to(&mut config, devices);
        if let Some(mounter) = state.mounter() {
            mounter
                .mount_termination_file(state.directory(), container, number, &mut config.mounts)
                .map_err(StartError::from)?;
        }

        let attempt = self.attempt(number);
        let control = state.pods.runtime.resource_control();
        let sizing = control.map(|control| control.compute_sizing(&attempt.pod, &container.name));
        let started = state.sandbox.start(attempt, &config).await;
        let was_created = started.as_ref().err().is_none_or(|error| error.reason == StartReason::Run);
        if was_created {
            let (name, id) = image.map(|PulledImage { name, id }| (name, id)).unzip();
            state.update(self.slot, |record| {
                record.image_name = name;
                record.image_id = id.unwrap_or_default();
                record.sizing = sizing;
            });
        }

        let running = self.record_start(started?, config, number);
        if let Some(pid) = running.run.pid() {
            config::report_lost_options(state, container, &sources, pid);
        }
        Ok(running)
    }

    /// Returns the restart count of the next run.
    fn next_run(&self) -> u32 {
        let record = self.state.container(self.slot);
        let has_run = record.last.is_some() || matches!(record.state, ContainerState::Terminated(_));
        if has_run { record.restart_count + 1 } else { 0 }
    }

    fn record_start(&self, run: Box<dyn ContainerRun>, config: ContainerConfig, number: u32) -> Arc<RunningContainer> {
        let RunId { container_id, process } = run.id();
        let user = run.user();
        let running = self.publish(run, config.into());
        let container = &self.container;
        let is_awaited = self.awaited_ports(&running).is_some();

        self.state.update(self.slot, |record| {
            record.enter(ContainerState::Running { started_at: clock::to_seconds(clock::now()), process });
            record.restart_count = number;
            record.container_id = Some(container_id);
            record.image.clone_from(&container.image);
            record.user = user;
            record.started =
                container.startup_probe.is_none() && container.lifecycle.post_start.is_none() && !is_awaited;
            record.ready = record.started && container.readiness_probe.is_none();
        });

        self.report(EventType::Normal, "Created", &format!("Created container: {}", container.name));
        self.report(EventType::Normal, "Started", &format!("Started container {}", container.name));
        running
    }

    fn record_failed_run(&self, message: String) {
        self.report(EventType::Normal, "Created", &format!("Created container: {}", self.container.name));
        self.report(EventType::Warning, "Failed", &format!("Error: {message}"));
        self.apply_restart_rules(StartError::RUN_EXIT_CODE);

        let number = self.next_run();
        let now = clock::to_seconds(clock::now());
        self.state.update(self.slot, |record| {
            record.enter(ContainerState::Terminated(Termination {
                exit_code: StartError::RUN_EXIT_CODE,
                signal: None,
                reason: "StartError".to_owned(),
                message: Some(message),
                started_at: now.clone(),
                finished_at: now,
                container_id: None,
            }));
            record.restart_count = number;
            record.container_id = None;
            record.image.clone_from(&self.container.image);
        });
    }

    fn record_start_error(&self, error: StartError) {
        let event = (self.state.profile().texts.start_error)(&error);
        let is_error = error.reason != StartReason::Creating;
        // Only a new error is worth an Event.
        let is_new = self.record_waiting(error);
        if is_new && is_error {
            self.report(EventType::Warning, "Failed", &event);
        }
    }

    /// Records that the container waits because of `error`. Returns whether the reason or the message is new.
    fn record_waiting(&self, error: StartError) -> bool {
        let StartError { reason, message } = error;
        let is_initializing = reason == StartReason::Creating && !self.state.pod().spec.init_containers.is_empty();
        let reason = if is_initializing { self.state.profile().texts.initializing } else { reason.as_str() };

        let waiting = ContainerState::Waiting { reason: reason.to_owned(), message: Some(message) };
        let is_new = self.state.container(self.slot).state != waiting;
        self.state.update(self.slot, |record| {
            record.enter(waiting);
            if record.image != self.container.image {
                record.image_name = None;
            }
            record.image.clone_from(&self.container.image);
            record.ready = false;
            record.started = false;
        });
        is_new
    }
}

/// Whether a start would have the same inputs as before. The Pod's status is left out, because reporting a failed start
/// changes it, which would cause a retry at once.
fn has_same_inputs(before: &Assignment, now: &Assignment) -> bool {
    (&before.pod.spec, &before.pod.metadata, &before.references, &before.tokens)
        == (&now.pod.spec, &now.pod.metadata, &now.references, &now.tokens)
}
