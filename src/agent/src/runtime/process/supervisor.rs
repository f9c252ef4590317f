//! Supervises a pod: runs its init containers one after the other, keeps sidecars running, and then runs the main
//! containers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::warn;

use crate::assignment::Assignment;
use crate::clock;
use crate::events::EventType;
use crate::pod::{Container, Pod, RestartPolicy};
use crate::runtime::process::container::{ContainerSupervisor, Outcome, changed};
use crate::runtime::process::record::{PodState, Slot};
use crate::runtime::{Stop, StopCause};
use crate::status::{ContainerRecord, ContainerState, DEADLINE_EXCEEDED, Progress};

/// Runs until the pod was stopped and all of its processes have exited. If it is dropped, the processes keep running.
pub(super) async fn run(
    state: Arc<PodState>,
    assignment: watch::Receiver<Assignment>,
    mut stop: watch::Receiver<Option<Stop>>,
) {
    let refresh = tokio::spawn(refresh_volumes(state.clone(), assignment.clone()));
    if run_until_deadline(&state, assignment, stop.clone()).await {
        state.set_progress(Progress::DeadlineExceeded);
    }
    let stop = match stop.wait_for(Option::is_some).await {
        Ok(stop) => *stop,
        Err(_agent_stops) => None,
    };
    refresh.abort();
    if stop.is_some_and(|stop| stop.cause == StopCause::Removed) {
        state.set_progress(Progress::Stopped);
    }
}

/// Runs the containers until all have exited or were stopped. Returns whether that was because the pod has exceeded its
/// `activeDeadlineSeconds`.
async fn run_until_deadline(
    state: &Arc<PodState>,
    assignment: watch::Receiver<Assignment>,
    mut stop: watch::Receiver<Option<Stop>>,
) -> bool {
    let is_active = state.seen().borrow().progress == Progress::Active;
    let (stopping, stop_containers) = watch::channel(*stop.borrow_and_update());
    let mut deadline = std::pin::pin!(deadline(state, assignment.clone()));
    let supervisor = PodSupervisor { state: state.clone(), assignment, stop: stop_containers };
    let mut running = std::pin::pin!(supervisor.run());
    let mut is_overdue = false;
    loop {
        tokio::select! {
            biased;
            () = &mut running => return is_overdue,
            () = changed(&mut stop) => {
                stopping.send_replace(*stop.borrow_and_update());
            }
            () = &mut deadline, if is_active && !is_overdue => {
                is_overdue = true;
                let pod = state.pod();
                state.config.events.report(&pod, EventType::Normal, "DeadlineExceeded", DEADLINE_EXCEEDED);
                stopping.send_replace(Some(Stop::now(pod.grace(), StopCause::Removed)));
            }
        }
    }
}

/// Completes when the pod has been active for its `activeDeadlineSeconds`, which may be set or shortened while it runs.
async fn deadline(state: &PodState, mut assignment: watch::Receiver<Assignment>) {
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
    assignment: watch::Receiver<Assignment>,
    stop: watch::Receiver<Option<Stop>>,
}

impl PodSupervisor {
    async fn run(&self) {
        let pod = self.state.pod();
        // Sidecars are stopped after the main containers, so they have their own stop channel.
        let (stop_sidecars, sidecar_stop) = watch::channel(None::<Stop>);
        let mut sidecars = JoinSet::new();
        let mut all_exited = true;
        let is_done = self.is_done(&pod);
        if is_done {
            // The previous run of the agent may have left sidecars running. Adopt them to stop them.
            stop_sidecars.send_replace(Some(Stop::now(pod.grace(), StopCause::Removed)));
        }
        // They help to find out why a pod does not start, so they wait for nothing.
        let mut ephemeral = JoinSet::new();
        ephemeral.spawn(self.clone().run_ephemeral(sidecar_stop.clone()));
        if is_done {
            for (index, container) in pod.spec.init_containers.iter().enumerate() {
                if Pod::is_sidecar(container) {
                    self.start_sidecar(index, container, &mut sidecars, &sidecar_stop);
                }
            }
        } else if self.initialize(&pod, &mut sidecars, &sidecar_stop).await {
            let mut containers = JoinSet::new();
            for (index, container) in pod.spec.containers.iter().enumerate() {
                let policy = pod.spec.restart_policy;
                if let Some(supervisor) = self.supervisor(Slot::Main(index), container, policy, self.stop.clone()) {
                    containers.spawn(supervisor.run());
                }
            }
            while let Some(outcome) = containers.join_next().await {
                all_exited &= matches!(outcome, Ok(Outcome::Exited { .. }));
            }
        }
        let stop = (*self.stop.borrow()).unwrap_or_else(|| Stop::now(pod.grace(), StopCause::Removed));
        stop_sidecars.send_replace(Some(stop));
        while sidecars.join_next().await.is_some() {}
        while ephemeral.join_next().await.is_some() {}
        let was_overdue = self.state.seen().borrow().progress == Progress::DeadlineExceeded;
        if all_exited && !was_overdue && self.stop.borrow().is_none() {
            self.state.set_progress(Progress::Done);
        }
    }

    /// Runs the containers that users add to the pod, until the other containers have ended.
    async fn run_ephemeral(self, mut stop: watch::Receiver<Option<Stop>>) {
        let mut assignment = self.assignment.clone();
        let (mut containers, mut started) = (JoinSet::new(), BTreeSet::new());
        loop {
            let pod = assignment.borrow_and_update().pod.clone();
            for container in &pod.spec.ephemeral_containers {
                if !started.insert(container.name.clone()) {
                    continue;
                }
                if let Err(error) = self.state.logs.add(&self.state.directory, container) {
                    warn!(container = %container.name, %error, "cannot create the log of an ephemeral container");
                    continue;
                }
                let slot = self.state.ephemeral(container);
                if let Some(supervisor) = self.supervisor(slot, container, RestartPolicy::Never, stop.clone()) {
                    containers.spawn(supervisor.run());
                }
            }
            tokio::select! {
                _ = stop.wait_for(Option::is_some) => break,
                () = changed(&mut assignment) => {}
            }
        }
        while containers.join_next().await.is_some() {}
    }

    /// Whether all main containers have exited and will not be restarted.
    fn is_done(&self, pod: &Pod) -> bool {
        let seen = self.state.seen();
        let seen = seen.borrow();
        let policy = pod.spec.restart_policy;
        let is_done = |record: &ContainerRecord| matches!(&record.state, ContainerState::Terminated(end) if !policy.restarts(end.exit_code));
        matches!(seen.progress, Progress::Done | Progress::DeadlineExceeded) || seen.containers.iter().all(is_done)
    }

    fn start_sidecar(
        &self,
        index: usize,
        container: &Container,
        sidecars: &mut JoinSet<Outcome>,
        stop: &watch::Receiver<Option<Stop>>,
    ) {
        if let Some(supervisor) = self.supervisor(Slot::Init(index), container, RestartPolicy::Always, stop.clone()) {
            sidecars.spawn(supervisor.run());
        }
    }

    /// Runs the init containers. Returns whether all have succeeded.
    async fn initialize(
        &self,
        pod: &Pod,
        sidecars: &mut JoinSet<Outcome>,
        sidecar_stop: &watch::Receiver<Option<Stop>>,
    ) -> bool {
        for (index, container) in pod.spec.init_containers.iter().enumerate() {
            let slot = Slot::Init(index);
            if Pod::is_sidecar(container) {
                self.start_sidecar(index, container, sidecars, sidecar_stop);
                if !self.wait_until_started(index).await {
                    return false;
                }
                continue;
            }
            // An init container that has succeeded is never restarted.
            let policy = match pod.spec.restart_policy {
                RestartPolicy::Never => RestartPolicy::Never,
                RestartPolicy::Always | RestartPolicy::OnFailure => RestartPolicy::OnFailure,
            };
            let Some(supervisor) = self.supervisor(slot, container, policy, self.stop.clone()) else {
                return false;
            };
            if supervisor.run().await != (Outcome::Exited { exit_code: 0 }) {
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
        stop: watch::Receiver<Option<Stop>>,
    ) -> Option<ContainerSupervisor> {
        Some(ContainerSupervisor {
            state: self.state.clone(),
            slot,
            container: container.clone(),
            log: self.state.logs.container(&container.name)?,
            policy,
            assignment: self.assignment.clone(),
            stop,
        })
    }
}

/// Updates the files of volumes when their ConfigMaps, Secrets or tokens change.
async fn refresh_volumes(state: Arc<PodState>, mut assignment: watch::Receiver<Assignment>) {
    while assignment.changed().await.is_ok() {
        let now = assignment.borrow_and_update().clone();
        if let (Some(materials), Some(tokens)) = (&now.materials, &now.tokens) {
            let node = state.config.node_fields();
            // An error is reported at the next start of a container. Running ones keep the old files.
            let _ignored = state.volumes.create(&now.pod, materials, tokens, node);
        }
    }
}
