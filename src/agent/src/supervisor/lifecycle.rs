//! Supervises a pod: runs its init containers one after the other, keeps sidecars running, and then runs the main
//! containers.
//!
//! A *stop request* tells the supervisor to stop the pod within a grace period. A restarted agent *adopts* the
//! containers that still run: it supervises them again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quilt_values::event::REASONS_OF_NODES;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::{Instrument, warn};

use crate::control_plane::events::EventType;
use crate::host::clock;
use crate::pod::{AfterExit, Container, Pod};
use crate::runtime::PodEnd;
use crate::supervisor::backoff::Backoff;
use crate::supervisor::container::{ContainerSupervisor, Outcome};
use crate::supervisor::observation::{ContainerRecord, ContainerState, DEADLINE_EXCEEDED, Eviction, Progress};
use crate::supervisor::record::{PodState, Slot};
use crate::supervisor::sandbox::{self, SandboxState};
use crate::supervisor::stop::{self, Stop, StopCause};
use crate::supervisor::volumes::remote;
use crate::supervisor::{changed, resize, stored};

/// Runs until the pod was stopped and all of its processes have exited. If this future is dropped, the processes keep
/// running.
pub(super) async fn run(state: Arc<PodState>, stop: watch::Receiver<Option<Stop>>) {
    if state.seen().borrow().progress == Progress::Stopped {
        return;
    }

    // Only `run_containers` ever completes. The other branches do background work for the pod until then.
    tokio::select! {
        biased;
        () = refresh_volumes(&state) => {}
        () = state.pods.volumes.record_found(state.assignment.clone()) => {}
        () = resize::follow(&state) => {}
        () = Box::pin(remote::maintain(&state)) => {}
        () = run_containers(&state, &stop) => {}
    }
    let has_ended = state.seen().borrow().progress != Progress::Active;
    if has_ended && let Some(store) = state.pods.runtime.sandbox_store() {
        let end = if state.seen().borrow().eviction.is_some() { PodEnd::Evicted } else { PodEnd::Finished };
        store.release(&*state.sandbox, end).await;
        state.change(|seen| seen.sandbox = None);
        sandbox::release_volumes(&state).await;
    }

    // A pod that has ended stays, with its status and logs, until it gets a stop request.
    stop::requested(&stop).await;
    state.sandbox.remove().await;
    if stop.borrow().is_some_and(|stop| stop.cause == StopCause::Removed) {
        sandbox::release_volumes(&state).await;
        state.set_progress(Progress::Stopped);
    }
}

/// Why the containers of a pod were stopped without a stop request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Interruption {
    Deadline,
    Eviction,
    SandboxLost,
    /// A container has exited, and its restart rule demands a restart of all containers.
    Restart,
}

/// Runs the containers until all have exited or were stopped for good. Starts them over, with backoff, after the loss
/// of the sandbox or when a restart rule demands it.
async fn run_containers(state: &Arc<PodState>, stop: &watch::Receiver<Option<Stop>>) {
    let mut backoff = Backoff::new(state.pods.backoff);
    loop {
        let since = Instant::now();
        match run_in_sandbox(state, stop.clone()).await {
            None => return,
            Some(Interruption::Deadline) => return state.set_progress(Progress::DeadlineExceeded),
            Some(Interruption::Eviction) => return state.set_progress(Progress::Done),
            Some(Interruption::SandboxLost) => start_over(state),
            Some(Interruption::Restart) => restart_all(state),
        }

        let delay = backoff.after(since.elapsed());
        if !delay.is_zero() {
            state.report_event(EventType::Warning, "BackOff", "Back-off restarting all containers of the pod");
        }
        tokio::select! {
            biased;
            () = stop::requested(stop) => return,
            // After an eviction or the deadline, the next call of `run_in_sandbox` returns at once and ends the loop.
            _ = wait_for_eviction(state) => {}
            () = wait_for_deadline(state) => {}
            () = sleep(delay) => {}
        }
    }
}

/// Runs the containers until all have exited or were stopped. Returns the reason if they were interrupted.
async fn run_in_sandbox(state: &Arc<PodState>, mut stop: watch::Receiver<Option<Stop>>) -> Option<Interruption> {
    let is_active = state.seen().borrow().progress == Progress::Active;
    let (stopping, stop_containers) = watch::channel(*stop.borrow_and_update());
    let mut interrupted = std::pin::pin!(wait_for_interruption(state, stop.clone()));
    let supervisor = PodSupervisor { state: state.clone(), stop: stop_containers };
    let mut running = std::pin::pin!(supervisor.run().in_current_span());
    let mut cause = None;

    loop {
        tokio::select! {
            biased;
            () = changed(&mut stop) => {
                stopping.send_replace(*stop.borrow_and_update());
            }
            (interruption, stop) = &mut interrupted, if is_active && cause.is_none() => {
                cause = Some(interruption);
                stopping.send_replace(Some(stop));
            }
            () = &mut running => {
                let is_restarting = state.seen().borrow().is_restarting && stop.borrow().is_none();
                return cause.or_else(|| is_restarting.then_some(Interruption::Restart));
            }
        }
    }
}

async fn wait_for_eviction(state: &PodState) -> Eviction {
    let mut seen = state.seen();
    loop {
        if let Some(eviction) = &seen.borrow_and_update().eviction {
            return eviction.clone();
        }
        changed(&mut seen).await;
    }
}

/// Completes when the containers have to be stopped although there is no stop request. Reports the reason as an Event.
async fn wait_for_interruption(state: &PodState, stop: watch::Receiver<Option<Stop>>) -> (Interruption, Stop) {
    let restart = async {
        if state.seen().wait_for(|seen| seen.is_restarting).await.is_err() || stop.borrow().is_some() {
            std::future::pending::<()>().await;
        }
    };
    let lost = async {
        sandbox::lost(state).await;
        if stop.borrow().is_some() {
            std::future::pending::<()>().await;
        }
    };

    tokio::select! {
        biased;
        Eviction { reason, message, grace_secs, .. } = wait_for_eviction(state) => {
            let is_known = REASONS_OF_NODES.contains(&reason.as_str());
            state.report_event(EventType::Warning, if is_known { &reason } else { "Failed" }, &message);
            (Interruption::Eviction, Stop::now(Duration::from_secs(grace_secs), StopCause::Removed))
        }
        () = wait_for_deadline(state) => {
            state.report_event(EventType::Normal, "DeadlineExceeded", DEADLINE_EXCEEDED);
            (Interruption::Deadline, Stop::now(state.pod().grace(), StopCause::Removed))
        }
        () = restart => (Interruption::Restart, Stop::now(Duration::ZERO, StopCause::Restart)),
        () = lost => {
            let message = "Pod sandbox changed, it will be killed and re-created.";
            state.report_event(EventType::Normal, "SandboxChanged", message);
            (Interruption::SandboxLost, Stop::now(state.pod().grace(), StopCause::SandboxLost))
        }
    }
}

/// Forgets a lost sandbox after its containers have exited. If any container will restart, the init containers run
/// again in the next sandbox.
fn start_over(state: &PodState) {
    let pod = state.pod();
    let restarts = pod.may_restart() && !is_done(state, &pod);

    state.change(|seen| {
        seen.sandbox = None;
        // The sandbox may have been lost in a reboot, after which a device plugin may have other devices. So the
        // devices are allocated again.
        seen.init.iter_mut().chain(&mut seen.containers).for_each(|record| record.devices.clear());
        if restarts {
            for record in &mut seen.init {
                record.enter(ContainerState::Waiting { reason: "PodInitializing".to_owned(), message: None });
            }
        }
    });
    state.sandbox_state.send_replace(SandboxState::Unknown);
}

/// Lets all containers but the ephemeral ones start again, in the same sandbox.
fn restart_all(state: &PodState) {
    state.change(|seen| {
        seen.is_restarting = false;
        for record in seen.init.iter_mut().chain(&mut seen.containers) {
            record.enter(ContainerState::Waiting { reason: "PodInitializing".to_owned(), message: None });
        }
    });
}

/// Whether all main containers have exited and will not be restarted.
fn is_done(state: &PodState, pod: &Pod) -> bool {
    let seen = state.seen();
    let seen = seen.borrow();
    let has_exited_for_good = |record: &ContainerRecord| {
        let ContainerState::Terminated(end) = &record.state else { return false };
        pod.after_exit(&record.name, end.exit_code) != AfterExit::Restart
    };

    seen.progress.has_finished() || seen.containers.iter().all(has_exited_for_good)
}

/// Completes when the pod has been active for its `activeDeadlineSeconds`, which may be set or shortened while it runs.
async fn wait_for_deadline(state: &PodState) {
    let mut assignment = state.assignment.clone();
    let started_at = state.seen().borrow().started_at.clone();

    loop {
        let limit = assignment.borrow_and_update().pod.spec.active_deadline_seconds.map(Duration::from_secs);
        let left = limit.zip(clock::elapsed(&started_at)).map(|(limit, elapsed)| limit.saturating_sub(elapsed));

        match left {
            Some(Duration::ZERO) => return,
            Some(left) => {
                tokio::select! {
                    () = sleep(left) => {}
                    () = changed(&mut assignment) => {}
                }
            }
            None => changed(&mut assignment).await,
        }
    }
}

/// Runs the containers of a pod once, in their order, within one sandbox.
#[derive(Clone)]
struct PodSupervisor {
    state: Arc<PodState>,
    stop: watch::Receiver<Option<Stop>>,
}

/// A running sidecar. It runs its preStop hook when the pod begins to stop, but gets its signal only after the main
/// containers have ended.
struct Sidecar {
    /// Dropped when the sidecar may get its signal.
    held: Option<watch::Sender<()>>,
    /// The sidecar's task. It is in a `JoinSet`, so that it is aborted when this value is dropped.
    task: JoinSet<Outcome>,
}

impl PodSupervisor {
    async fn run(&self) {
        let pod = self.state.pod();
        let is_done = is_done(&self.state, &pod);

        let own_stop = || (*self.stop.borrow()).unwrap_or_else(|| Stop::now(pod.grace(), StopCause::Removed));
        // Sidecars and ephemeral containers have their own stop request: they stop with the pod, and also when its main
        // containers have ended. If the main containers ended during the previous run of the agent, the sidecars and
        // ephemeral containers are adopted only to be stopped.
        let stop_others = watch::Sender::new(if is_done { Some(own_stop()) } else { *self.stop.borrow() });
        let others = Self { state: Arc::clone(&self.state), stop: stop_others.subscribe() };

        let pass_stop_on = async {
            let mut stop = self.stop.clone();
            loop {
                if let Some(new) = *stop.borrow_and_update() {
                    stop_others.send_modify(|known| {
                        let has_earlier = known.is_some_and(|known| known.deadline() < new.deadline());
                        if !has_earlier {
                            *known = Some(new);
                        }
                    });
                }
                changed(&mut stop).await;
            }
        };

        let run = async {
            // Ephemeral containers help to find out why a pod does not start, so they wait for no other container.
            let mut ephemeral = JoinSet::new();
            ephemeral.spawn(others.clone().run_ephemeral().in_current_span());

            let mut sidecars = Vec::new();

            let mut all_exited = true;
            if is_done {
                for (index, container) in pod.spec.init_containers.iter().enumerate() {
                    if Pod::is_sidecar(container) {
                        sidecars.push(others.start_sidecar(index, container));
                    }
                }
            } else if self.initialize(&pod, &others, &mut sidecars).await {
                all_exited = self.run_main(&pod).await;
            }

            stop_others.send_if_modified(|stop| {
                if stop.is_some() {
                    return false;
                }
                *stop = Some(own_stop());
                true
            });
            self.release_sidecars(sidecars).await;
            while ephemeral.join_next().await.is_some() {}
            all_exited
        };

        let all_exited = tokio::select! {
            biased;
            never = pass_stop_on => never,
            all_exited = run => all_exited,
        };

        self.state.change(|seen| {
            let was_overdue = seen.progress == Progress::DeadlineExceeded;
            if all_exited && !was_overdue && !seen.is_restarting && self.stop.borrow().is_none() {
                seen.progress = Progress::Done;
            }
        });
    }

    /// Runs the main containers. Returns whether all of them have exited by themselves.
    async fn run_main(&self, pod: &Pod) -> bool {
        let mut containers = JoinSet::new();
        // If any container still runs from the previous run of the agent, all are adopted without waiting.
        let has_running = self.state.seen().borrow().containers.iter().any(ContainerRecord::is_running);

        for (index, container) in pod.spec.containers.iter().enumerate() {
            let (next_may_start, hook_ended) = oneshot::channel();
            let supervisor = ContainerSupervisor {
                next_may_start: Some(next_may_start),
                ..self.supervisor(Slot::Main(index), container)
            };
            containers.spawn(supervisor.run().in_current_span());

            if !has_running && self.state.rules().holds_back_later_containers(container) {
                let _dropped = hook_ended.await;
            }
        }

        let mut all_exited = true;
        while let Some(outcome) = containers.join_next().await {
            all_exited &= matches!(outcome, Ok(Outcome::Exited { .. }));
        }
        all_exited
    }

    fn start_sidecar(&self, index: usize, container: &Container) -> Sidecar {
        let (held, hold) = watch::channel(());
        let mut task = JoinSet::new();
        let supervisor = ContainerSupervisor { hold: Some(hold), ..self.supervisor(Slot::Init(index), container) };
        task.spawn(supervisor.run().in_current_span());

        Sidecar { held: Some(held), task }
    }

    /// Lets the sidecars stop in reverse order, and waits for them. No sidecar waits beyond the grace period.
    async fn release_sidecars(&self, mut sidecars: Vec<Sidecar>) {
        let stopped_first = self.state.rules().count_sidecars_stopped_first(sidecars.len());
        let waiting = sidecars.len() - stopped_first;
        for sidecar in &mut sidecars[waiting..] {
            sidecar.held = None;
        }

        while let Some(Sidecar { held, mut task }) = sidecars.pop() {
            drop(held);
            task.join_next().await;
        }
    }

    /// Runs the containers that users add to the pod, until the other containers have ended.
    async fn run_ephemeral(self) {
        let mut assignment = self.state.assignment.clone();
        let mut stop = self.stop.clone();
        let mut containers = JoinSet::new();
        let mut started = BTreeSet::new();

        loop {
            let pod = assignment.borrow_and_update().pod.clone();
            for container in &pod.spec.ephemeral_containers {
                if started.insert(container.name.clone()) {
                    let slot = self.state.ephemeral(container);
                    containers.spawn(self.supervisor(slot, container).run().in_current_span());
                }
            }
            tokio::select! {
                _ = stop.wait_for(Option::is_some) => break,
                () = changed(&mut assignment) => {}
            }
        }

        while containers.join_next().await.is_some() {}
    }

    /// Runs the init containers in order. Returns whether every sidecar has started and every other init container has
    /// succeeded.
    ///
    /// Sidecars are added to `sidecars`. They are started by `others`, a supervisor that also gets a stop request when
    /// the main containers have ended.
    async fn initialize(&self, pod: &Pod, others: &Self, sidecars: &mut Vec<Sidecar>) -> bool {
        let seen = self.state.seen().borrow().clone();
        for (index, container) in pod.spec.init_containers.iter().enumerate() {
            let slot = Slot::Init(index);
            // A later container that the previous run of the agent has left running must be adopted without waiting.
            let is_passed = seen.init.iter().skip(index + 1).chain(&seen.containers).any(ContainerRecord::is_running);

            if Pod::is_sidecar(container) {
                sidecars.push(others.start_sidecar(index, container));
                if !is_passed && !self.wait_until_started(index).await {
                    return false;
                }
                continue;
            }

            let supervisor = self.supervisor(slot, container);
            if !is_passed && supervisor.run().await != (Outcome::Exited { exit_code: 0 }) {
                return false;
            }
        }

        true
    }

    /// Waits until a sidecar has started. Returns `false` if a stop request comes first.
    async fn wait_until_started(&self, index: usize) -> bool {
        let mut seen = self.state.seen();
        let mut stop = self.stop.clone();
        tokio::select! {
            started = seen.wait_for(|seen| seen.init[index].started) => started.is_ok(),
            _ = stop.wait_for(Option::is_some) => false,
        }
    }

    fn supervisor(&self, slot: Slot, container: &Container) -> ContainerSupervisor {
        let container = self.state.pods.runtime.adapt_container(container);
        ContainerSupervisor {
            state: self.state.clone(),
            slot,
            container,
            stop: self.stop.clone(),
            next_may_start: None,
            hold: None,
        }
    }
}

/// Updates the files of volumes when their ConfigMaps, Secrets or tokens change. Never completes.
async fn refresh_volumes(state: &Arc<PodState>) {
    let Some(layout) = state.volume_layout() else { return std::future::pending().await };
    if state.seen().borrow().progress != Progress::Active {
        return std::future::pending().await;
    }

    let mut assignment = state.assignment.clone();
    // The first start of a container creates the volumes, so only later changes are applied here.
    let mut has_changed = assignment.has_changed().unwrap_or(false);
    let mut last_inputs = None;
    let mut complete = None;
    loop {
        let now = assignment.borrow_and_update().clone();
        // Tokens expire, so the files are renewed even while a ConfigMap or Secret is being downloaded. They are then
        // built from the last complete *references*: the contents of the objects that the Pod refers to.
        complete = now.complete_references().or(complete);
        if complete.is_none() && now.references.is_some() {
            let stored = state.change_files(|state: &PodState| stored::read(state.directory())).await;
            complete = stored.ok().flatten().map(|(references, _)| Arc::new(references));
        }

        let known = complete.clone().filter(|references| references.error.is_none()).zip(now.tokens);
        // Rewrite the files only if their inputs have changed, which happens far less often than a change of the Pod's
        // status.
        let inputs = Some((known.clone(), now.pod.metadata.clone(), now.pending_resize.is_some()));
        if inputs != last_inputs
            && let Some((references, tokens)) = known
        {
            let refresh = move |state: &PodState| {
                if has_changed {
                    // Ignore an error here: it is reported at the next start of a container, and running containers
                    // keep the old files.
                    let node = state.node_fields(&now.pod, layout);
                    let created = state.volumes.create(&now.pod, &references, &tokens, node);
                    state.show_volumes(&references, &created.unwrap_or_default());
                }

                // The stored copy of the references and tokens lets containers start while the control plane is down.
                // Store nothing if the container runtime's `control_plane_timeout` is `None`: its containers always
                // wait for the control plane.
                if state.profile().control_plane_timeout.is_none() {
                    return Ok(());
                }
                stored::write(state.directory(), &references, &tokens)
            };
            match state.change_files(refresh).await.and_then(|stored| stored) {
                Ok(()) => last_inputs = inputs,
                Err(error) => {
                    warn!(pod = %state.pod().name, %error, "cannot store what the pod needs while the control plane is down");
                }
            }
        }

        changed(&mut assignment).await;
        has_changed = true;
    }
}
