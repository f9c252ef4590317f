//! Supervises a pod: runs its init containers one after the other, keeps sidecars running, and then runs the main
//! containers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;

use crate::clock;
use crate::events::EventType;
use crate::pod::{Container, Pod, RestartPolicy};
use crate::supervisor::backoff::Backoff;
use crate::supervisor::container::{ContainerSupervisor, Outcome};
use crate::supervisor::record::{PodState, Slot};
use crate::supervisor::sandbox::{self, SandboxState};
use crate::supervisor::status::{ContainerRecord, ContainerState, DEADLINE_EXCEEDED, EVICTED, Eviction, Progress};
use crate::supervisor::stop::{self, Stop, StopCause};
use crate::supervisor::{changed, stored};

/// Runs until the pod was stopped and all of its processes have exited. If it is dropped, the processes keep running.
pub(super) async fn run(state: Arc<PodState>, stop: watch::Receiver<Option<Stop>>) {
    if state.seen().borrow().progress == Progress::Stopped {
        return;
    }
    tokio::select! {
        biased;
        () = refresh_volumes(&state) => {}
        () = state.pods.volumes.record_found(state.assignment.clone()) => {}
        () = run_containers(&state, &stop) => {}
    }
    if state.profile().has_sandboxes && state.seen().borrow().progress != Progress::Active {
        // What an evicted pod has written must leave the disk.
        let is_evicted = state.seen().borrow().eviction.is_some();
        if is_evicted { state.sandbox.remove() } else { state.sandbox.stop() }.await;
        state.change(|seen| seen.sandbox = None);
        sandbox::release_volumes(&state).await;
    }
    stop::requested(&stop).await;
    state.sandbox.remove().await;
    if stop.borrow().is_some_and(|stop| stop.cause == StopCause::Removed) {
        if state.profile().has_mounts {
            sandbox::release_volumes(&state).await;
        }
        state.set_progress(Progress::Stopped);
    }
}

/// Why the containers of a pod were stopped without a stop request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Interruption {
    Deadline,
    Eviction,
    SandboxLost,
}

/// Runs the containers until all have exited or were stopped for good.
async fn run_containers(state: &Arc<PodState>, stop: &watch::Receiver<Option<Stop>>) {
    let mut backoff = Backoff::new(state.pods.backoff);
    loop {
        let since = Instant::now();
        match run_in_sandbox(state, stop.clone()).await {
            None => return,
            Some(Interruption::Deadline) => return state.set_progress(Progress::DeadlineExceeded),
            Some(Interruption::Eviction) => return state.set_progress(Progress::Done),
            Some(Interruption::SandboxLost) => start_over(state),
        }
        tokio::select! {
            biased;
            () = stop::requested(stop) => return,
            () = sleep(backoff.after(since.elapsed())) => {}
        }
    }
}

/// Runs the containers until all have exited or were stopped.
async fn run_in_sandbox(state: &Arc<PodState>, mut stop: watch::Receiver<Option<Stop>>) -> Option<Interruption> {
    let is_active = state.seen().borrow().progress == Progress::Active;
    let (stopping, stop_containers) = watch::channel(*stop.borrow_and_update());
    let mut interrupted = std::pin::pin!(interruption(state, stop.clone()));
    let supervisor = PodSupervisor { state: state.clone(), stop: stop_containers };
    let mut running = std::pin::pin!(supervisor.run());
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
            () = &mut running => return cause,
        }
    }
}

/// Completes, with an Event, when the containers have to be stopped.
async fn interruption(state: &PodState, stop: watch::Receiver<Option<Stop>>) -> (Interruption, Stop) {
    let eviction = async {
        let mut seen = state.seen();
        loop {
            if let Some(eviction) = &seen.borrow_and_update().eviction {
                return eviction.clone();
            }
            changed(&mut seen).await;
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
        Eviction { reason, message } = eviction => {
            state.report_event(EventType::Warning, if reason == EVICTED { EVICTED } else { "Failed" }, &message);
            (Interruption::Eviction, Stop::now(Duration::ZERO, StopCause::Removed))
        }
        () = deadline(state) => {
            state.report_event(EventType::Normal, "DeadlineExceeded", DEADLINE_EXCEEDED);
            (Interruption::Deadline, Stop::now(state.pod().grace(), StopCause::Removed))
        }
        () = lost => {
            let message = "Pod sandbox changed, it will be killed and re-created.";
            state.report_event(EventType::Normal, "SandboxChanged", message);
            (Interruption::SandboxLost, Stop::now(state.pod().grace(), StopCause::SandboxLost))
        }
    }
}

/// Forgets a sandbox whose containers have exited. The init containers run again in the next, if anything restarts.
fn start_over(state: &PodState) {
    let pod = state.pod();
    let restarts = pod.spec.restart_policy != RestartPolicy::Never && !is_done(state, &pod);
    state.change(|seen| {
        seen.sandbox = None;
        for record in seen.init.iter_mut().filter(|_| restarts) {
            record.enter(ContainerState::Waiting { reason: "PodInitializing".to_owned(), message: None });
        }
    });
    state.sandbox_state.send_replace(SandboxState::Unknown);
}

/// Whether all main containers have exited and will not be restarted.
fn is_done(state: &PodState, pod: &Pod) -> bool {
    let seen = state.seen();
    let seen = seen.borrow();
    let policy = pod.spec.restart_policy;
    let is_done = |record: &ContainerRecord| matches!(&record.state, ContainerState::Terminated(end) if !policy.restarts(end.exit_code));
    seen.progress.has_finished() || seen.containers.iter().all(is_done)
}

/// Completes when the pod has been active for its `activeDeadlineSeconds`, which may be set or shortened while it runs.
async fn deadline(state: &PodState) {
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

#[derive(Clone)]
struct PodSupervisor {
    state: Arc<PodState>,
    stop: watch::Receiver<Option<Stop>>,
}

/// Sidecars are stopped after the main containers, and each after the later ones. So each has its own stop channel.
struct Sidecar {
    stop: watch::Sender<Option<Stop>>,
    /// A set, so that the task ends with its owner.
    task: JoinSet<Outcome>,
}

impl PodSupervisor {
    async fn run(&self) {
        let pod = self.state.pod();
        let mut sidecars = Vec::new();
        let mut all_exited = true;
        let is_done = is_done(&self.state, &pod);
        // The previous run of the agent may have left sidecars and ephemeral containers running. They are adopted to
        // stop them.
        let first_stop = is_done.then(|| Stop::now(pod.grace(), StopCause::Removed));
        // They help to find out why a pod does not start, so they wait for nothing.
        let (stop_ephemeral, mut ephemeral) = (watch::Sender::new(first_stop), JoinSet::new());
        ephemeral.spawn(self.clone().run_ephemeral(stop_ephemeral.subscribe()));
        if is_done {
            let init = pod.spec.init_containers.iter().enumerate().filter(|(_, container)| Pod::is_sidecar(container));
            sidecars.extend(init.map(|(index, container)| self.sidecar(index, container, first_stop)));
        } else if self.initialize(&pod, &mut sidecars).await {
            let mut containers = JoinSet::new();
            // Containers that run are adopted without waiting.
            let has_running = self.state.seen().borrow().containers.iter().any(ContainerRecord::is_running);
            for (index, container) in pod.spec.containers.iter().enumerate() {
                let (slot, policy) = (Slot::Main(index), pod.spec.restart_policy);
                let (turn, turn_ended) = oneshot::channel();
                let turn = Some(turn);
                containers
                    .spawn(ContainerSupervisor { turn, ..self.supervisor(slot, container, policy, &self.stop) }.run());
                // As with a kubelet, the hook holds the later containers back. Proxies of service meshes rely on it.
                if self.state.profile().keeps_order && !has_running && container.lifecycle.post_start.is_some() {
                    let _dropped = turn_ended.await;
                }
            }
            while let Some(outcome) = containers.join_next().await {
                all_exited &= matches!(outcome, Ok(Outcome::Exited { .. }));
            }
        }
        let stop = (*self.stop.borrow()).unwrap_or_else(|| Stop::now(pod.grace(), StopCause::Removed));
        stop_ephemeral.send_replace(Some(stop));
        self.stop_sidecars(sidecars, stop).await;
        while ephemeral.join_next().await.is_some() {}
        let was_overdue = self.state.seen().borrow().progress == Progress::DeadlineExceeded;
        if all_exited && !was_overdue && self.stop.borrow().is_none() {
            self.state.set_progress(Progress::Done);
        }
    }

    fn sidecar(&self, index: usize, container: &Container, stop: Option<Stop>) -> Sidecar {
        let (stop, mut task) = (watch::Sender::new(stop), JoinSet::new());
        task.spawn(self.supervisor(Slot::Init(index), container, RestartPolicy::Always, &stop.subscribe()).run());
        Sidecar { stop, task }
    }

    /// Stops the last one first, and all that are left at the end of the grace period.
    async fn stop_sidecars(&self, mut sidecars: Vec<Sidecar>, mut stop: Stop) {
        let mut requests = self.stop.clone();
        let mut is_in_order = self.state.profile().keeps_order;
        while let Some((last, earlier)) = sidecars.split_last_mut() {
            let others = earlier.iter().filter(|_| !is_in_order).map(|sidecar| &sidecar.stop);
            for sender in others.chain([&last.stop]) {
                sender.send_replace(Some(stop));
            }
            tokio::select! {
                _ = last.task.join_next() => drop(sidecars.pop()),
                () = sleep_until(stop.deadline()), if is_in_order => is_in_order = false,
                () = changed(&mut requests) => {
                    stop = requests.borrow().filter(|new| new.deadline() < stop.deadline()).unwrap_or(stop);
                }
            }
        }
    }

    /// Runs the containers that users add to the pod, until the other containers have ended.
    async fn run_ephemeral(self, mut stop: watch::Receiver<Option<Stop>>) {
        let mut assignment = self.state.assignment.clone();
        let (mut containers, mut started) = (JoinSet::new(), BTreeSet::new());
        loop {
            let pod = assignment.borrow_and_update().pod.clone();
            for container in &pod.spec.ephemeral_containers {
                if started.insert(container.name.clone()) {
                    let slot = self.state.ephemeral(container);
                    containers.spawn(self.supervisor(slot, container, RestartPolicy::Never, &stop).run());
                }
            }
            tokio::select! {
                _ = stop.wait_for(Option::is_some) => break,
                () = changed(&mut assignment) => {}
            }
        }
        while containers.join_next().await.is_some() {}
    }

    /// Runs the init containers. Returns whether all have succeeded.
    async fn initialize(&self, pod: &Pod, sidecars: &mut Vec<Sidecar>) -> bool {
        let seen = self.state.seen().borrow().clone();
        for (index, container) in pod.spec.init_containers.iter().enumerate() {
            let slot = Slot::Init(index);
            // A later container that the previous run of the agent has left running must be adopted without waiting.
            let is_passed = seen.init.iter().skip(index + 1).chain(&seen.containers).any(ContainerRecord::is_running);
            if Pod::is_sidecar(container) {
                // One that does not run is not started for a pod that stops.
                let stop = self.stop.borrow().filter(|_| !seen.init[index].is_running());
                sidecars.push(self.sidecar(index, container, stop));
                if !is_passed && !self.wait_until_started(index).await {
                    return false;
                }
                continue;
            }
            // An init container that has succeeded is never restarted.
            let policy = match pod.spec.restart_policy {
                RestartPolicy::Never => RestartPolicy::Never,
                RestartPolicy::Always | RestartPolicy::OnFailure => RestartPolicy::OnFailure,
            };
            let supervisor = self.supervisor(slot, container, policy, &self.stop);
            if !is_passed && supervisor.run().await != (Outcome::Exited { exit_code: 0 }) {
                return false;
            }
        }
        true
    }

    async fn wait_until_started(&self, index: usize) -> bool {
        let mut seen = self.state.seen();
        let mut stop = self.stop.clone();
        tokio::select! {
            started = seen.wait_for(|seen| seen.init[index].started) => started.is_ok(),
            _ = stop.wait_for(Option::is_some) => false,
        }
    }

    fn supervisor(
        &self,
        slot: Slot,
        container: &Container,
        policy: RestartPolicy,
        stop: &watch::Receiver<Option<Stop>>,
    ) -> ContainerSupervisor {
        let container = if self.state.profile().runs_programs {
            container.clone()
        } else {
            // No program would answer probes and hooks.
            Container { name: container.name.clone(), image: container.image.clone(), ..Container::default() }
        };
        ContainerSupervisor { state: self.state.clone(), slot, container, policy, stop: stop.clone(), turn: None }
    }
}

/// Updates the files of volumes when their ConfigMaps, Secrets or tokens change. Never completes.
async fn refresh_volumes(state: &Arc<PodState>) {
    if !state.profile().runs_programs || state.seen().borrow().progress != Progress::Active {
        return std::future::pending().await;
    }
    let mut assignment = state.assignment.clone();
    // The first start of a container creates them.
    let mut has_changed = assignment.has_changed().unwrap_or(false);
    let mut last = None;
    loop {
        let now = assignment.borrow_and_update().clone();
        let known = now.references.clone().filter(|references| references.error.is_none()).zip(now.tokens);
        // The status of a Pod changes far more often than what its files are made of.
        let inputs = Some((known.clone(), now.pod.metadata.clone()));
        if let Some((references, tokens)) = known.filter(|_| inputs != last) {
            let refresh = move |state: &PodState| {
                if has_changed {
                    // An error is reported at the next start of a container. Running ones keep the old files.
                    let _ignored = state.volumes.create(&now.pod, &references, &tokens, state.node_fields(&now.pod));
                }
                state
                    .profile()
                    .control_plane_timeout
                    .map_or(Ok(()), |_| stored::write(state.directory(), &references, &tokens))
            };
            match state.change_files(refresh).await.and_then(|stored| stored) {
                Ok(()) => last = inputs,
                Err(error) => {
                    warn!(pod = %state.pod().name, %error, "cannot store what the pod needs while the control plane is down");
                }
            }
        }
        changed(&mut assignment).await;
        has_changed = true;
    }
}
