//! A runtime that runs nothing, for scale tests: containers are reported as running at once, and as exited at a stop
//! request.

use tokio::sync::watch;

use crate::assignment::Assignment;
use crate::clock;
use crate::logs::PodLogs;
use crate::runtime::{PodHandle, Stop, StopCause};
use crate::status::{ContainerRecord, ContainerState, Observation, Progress, Termination};

pub(crate) fn start(assignment: Assignment) -> PodHandle {
    let pod = assignment.pod.clone();
    let now = clock::to_seconds(clock::now());
    let set_id = |record: &mut ContainerRecord| {
        record.container_id = Some(format!("simulated://{}-{}", pod.uid, record.name));
    };
    let init = pod.spec.init_containers.iter().map(|container| {
        let mut record = ContainerRecord::waiting(container, "PodInitializing");
        set_id(&mut record);
        record.started = true;
        record.state = exited(&record, &now);
        record
    });
    let containers = pod.spec.containers.iter().map(|container| {
        let mut record = ContainerRecord::waiting(container, "ContainerCreating");
        set_id(&mut record);
        record.started = true;
        record.ready = true;
        record.state = ContainerState::Running { started_at: now.clone(), process: None };
        record
    });
    let seen = Observation {
        init: init.collect(),
        containers: containers.collect(),
        ephemeral: Vec::new(),
        started_at: now.clone(),
        progress: Progress::Active,
    };
    let (sender, observed) = watch::channel(seen);
    let (stop, mut stopping) = watch::channel(None::<Stop>);
    let task = tokio::spawn(async move {
        let stop = match stopping.wait_for(Option::is_some).await {
            Ok(stop) => *stop,
            Err(_handle_dropped) => return,
        };
        if stop.is_none_or(|stop| stop.cause == StopCause::AgentShutdown) {
            return;
        }
        sender.send_modify(|seen| {
            let now = clock::to_seconds(clock::now());
            for record in &mut seen.containers {
                record.ready = false;
                record.state = exited(record, &now);
            }
            seen.progress = Progress::Stopped;
        });
    });
    PodHandle { assignment: watch::channel(assignment).0, stop, observed, logs: PodLogs::none(), commands: None, task }
}

fn exited(record: &ContainerRecord, now: &str) -> ContainerState {
    let started_at = match &record.state {
        ContainerState::Running { started_at, .. } => started_at.clone(),
        _ => now.to_owned(),
    };
    ContainerState::Terminated(Termination {
        exit_code: 0,
        signal: None,
        reason: "Completed".to_owned(),
        message: None,
        started_at,
        finished_at: now.to_owned(),
        container_id: record.container_id.clone(),
    })
}
