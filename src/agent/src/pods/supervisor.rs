//! Supervises a pod: runs its init containers one after the other, keeps sidecars running, and then runs the main
//! containers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::clock;
use crate::events::EventType;
use crate::pod::{Container, Pod, RestartPolicy};
use crate::pods::changed;
use crate::pods::container::{ContainerSupervisor, Outcome};
use crate::pods::record::{PodState, Slot};
use crate::pods::status::{ContainerRecord, ContainerState, DEADLINE_EXCEEDED, Progress};
use crate::pods::stop::{Stop, StopCause};

/// Runs until the pod was stopped and all of its processes have exited. If it is dropped, the processes keep running.
pub(super) async fn run(state: Arc<PodState>, mut stop: watch::Receiver<Option<Stop>>) {
    let refresh = tokio::spawn(refresh_volumes(state.clone()));
    if run_until_deadline(&state, stop.clone()).await {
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
async fn run_until_deadline(state: &Arc<PodState>, mut stop: watch::Receiver<Option<Stop>>) -> bool {
    let is_active = state.seen().borrow().progress == Progress::Active;
    let (stopping, stop_containers) = watch::channel(*stop.borrow_and_update());
    let mut deadline = std::pin::pin!(deadline(state));
    let supervisor = PodSupervisor { state: state.clone(), stop: stop_containers };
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
                state.report_event(EventType::Normal, "DeadlineExceeded", DEADLINE_EXCEEDED);
                stopping.send_replace(Some(Stop::now(state.pod().grace(), StopCause::Removed)));
            }
        }
    }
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
                    let sidecar = self.supervisor(Slot::Init(index), container, RestartPolicy::Always, &sidecar_stop);
                    sidecars.spawn(sidecar.run());
                }
            }
        } else if self.initialize(&pod, &mut sidecars, &sidecar_stop).await {
            let mut containers = JoinSet::new();
            for (index, container) in pod.spec.containers.iter().enumerate() {
                let policy = pod.spec.restart_policy;
                containers.spawn(self.supervisor(Slot::Main(index), container, policy, &self.stop).run());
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

    /// Whether all main containers have exited and will not be restarted.
    fn is_done(&self, pod: &Pod) -> bool {
        let seen = self.state.seen();
        let seen = seen.borrow();
        let policy = pod.spec.restart_policy;
        let is_done = |record: &ContainerRecord| matches!(&record.state, ContainerState::Terminated(end) if !policy.restarts(end.exit_code));
        matches!(seen.progress, Progress::Done | Progress::DeadlineExceeded) || seen.containers.iter().all(is_done)
    }

    /// Runs the init containers. Returns whether all have succeeded.
    async fn initialize(
        &self,
        pod: &Pod,
        sidecars: &mut JoinSet<Outcome>,
        sidecar_stop: &watch::Receiver<Option<Stop>>,
    ) -> bool {
        let seen = self.state.seen().borrow().clone();
        for (index, container) in pod.spec.init_containers.iter().enumerate() {
            let slot = Slot::Init(index);
            // A later container that the previous run of the agent has left running must be adopted without waiting.
            let is_passed = seen.init.iter().skip(index + 1).chain(&seen.containers).any(ContainerRecord::is_running);
            if Pod::is_sidecar(container) {
                sidecars.spawn(self.supervisor(slot, container, RestartPolicy::Always, sidecar_stop).run());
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
        let container = if self.state.runs_programs() {
            container.clone()
        } else {
            // No program would answer probes and hooks.
            Container { name: container.name.clone(), ..Container::default() }
        };
        ContainerSupervisor { state: self.state.clone(), slot, container, policy, stop: stop.clone() }
    }
}

/// Updates the files of volumes when their ConfigMaps, Secrets or tokens change.
async fn refresh_volumes(state: Arc<PodState>) {
    let mut assignment = state.assignment.clone();
    while state.runs_programs() && assignment.changed().await.is_ok() {
        let now = assignment.borrow_and_update().clone();
        if let (Some(materials), Some(tokens)) = (&now.materials, &now.tokens) {
            let node = state.pods.node_fields(&now.pod);
            // An error is reported at the next start of a container. Running ones keep the old files.
            let _ignored = state.volumes.create(&now.pod, materials, tokens, node);
        }
    }
}
