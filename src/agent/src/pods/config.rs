//! Resolves the references of a container: to ConfigMaps, Secrets, fields, variables and volumes.

use std::time::Duration;

use crate::assignment::Materials;
use crate::events::EventType;
use crate::gpus;
use crate::pod::Container;
use crate::pods::environment::{self, expand};
use crate::pods::record::PodState;
use crate::pods::{stored, volumes};
use crate::runtime::{ContainerConfig, StartError, VolumePaths};

/// The reason of a container that waits for the control plane, its volumes or its sandbox.
pub(super) const CREATING: &str = "ContainerCreating";
/// Its message until the control plane has sent the pod's files and tokens.
pub(super) const NO_SOURCES: &str = "waiting for the control plane";
/// How long a restarted agent waits for the control plane before it starts containers from what it has stored. Their pod
/// may have been deleted meanwhile.
const CONTROL_PLANE_TIMEOUT: Duration = Duration::from_secs(3);

/// What all containers of a pod are started from.
#[derive(Debug, Default)]
pub(super) struct Sources {
    pub(super) materials: Materials,
    volumes: VolumePaths,
}

/// Also creates the volumes of the pod.
pub(super) fn sources(state: &PodState) -> Result<Sources, StartError> {
    if !state.runs_programs() {
        return Ok(Sources::default());
    }
    let assignment = state.assignment.borrow().clone();
    let pod = &assignment.pod;
    let is_alone = state.isolates() && state.pods.started.elapsed() >= CONTROL_PLANE_TIMEOUT;
    let stored = || is_alone.then(|| stored::read(state.directory())).flatten();
    let known = match (assignment.materials, assignment.tokens) {
        (Some(materials), Some(tokens)) => Some((materials, tokens)),
        (materials, _) => stored().map(|(stored, tokens)| (materials.unwrap_or(stored), tokens)),
    };
    let Some((materials, tokens)) = known else {
        return Err(StartError { reason: CREATING, message: NO_SOURCES.to_owned() });
    };
    if let Some(claim) = volumes::unbound_claim(pod, &materials) {
        return Err(StartError {
            reason: CREATING,
            message: format!("persistentvolumeclaim \"{claim}\" is not bound"),
        });
    }
    let volumes = state.volumes.create(pod, &materials, &tokens, state.node_fields(pod)).map_err(|message| {
        if !state.isolates() {
            return StartError::configuration(message);
        }
        state.report_event(EventType::Warning, "FailedMount", &message);
        StartError { reason: CREATING, message }
    })?;
    Ok(Sources { materials, volumes })
}

/// The sandbox must have been prepared: variables may refer to its address.
pub(super) fn resolve(
    state: &PodState,
    container: &Container,
    Sources { materials, volumes }: &Sources,
) -> Result<ContainerConfig, StartError> {
    if !state.runs_programs() {
        return Ok(ContainerConfig::default());
    }
    let pod = state.pod();
    let node = state.node_fields(&pod);
    let base = state.sandbox.environment(container, volumes);
    let environment = environment::build(base, &pod, container, materials, node).map_err(StartError::configuration)?;
    let mounts =
        state.volumes.mounts(&pod, container, volumes, &environment, node).map_err(StartError::configuration)?;
    let expand_all = |words: &[String]| words.iter().map(|word| expand(word, &environment)).collect();
    let mut config = ContainerConfig {
        command: expand_all(&container.command),
        args: expand_all(&container.args),
        environment,
        mounts,
        ..ContainerConfig::default()
    };
    if state.isolates() {
        config.devices = gpus::devices(&pod, container).map_err(StartError::configuration)?;
        config.target = target(state, &container.target_container_name)?;
    }
    Ok(config)
}

/// The id of the container whose processes an ephemeral one is to see.
fn target(state: &PodState, name: &str) -> Result<Option<String>, StartError> {
    if name.is_empty() {
        return Ok(None);
    }
    let missing = || StartError::configuration(format!("target container \"{name}\" is not running"));
    Ok(Some(state.running(name).ok_or_else(missing)?.run.id().container_id))
}
