//! Resolves the references of a container: to ConfigMaps, Secrets, fields, variables and volumes.

use std::sync::Arc;
use std::time::Duration;

use crate::events::EventType;
use crate::gpus;
use crate::materials::Materials;
use crate::pod::Container;
use crate::pods::environment;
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
    pub(super) materials: Arc<Materials>,
    volumes: VolumePaths,
}

fn report_failed_mount(state: &PodState, message: String) -> StartError {
    state.report_event(EventType::Warning, "FailedMount", &message);
    if state.isolates() { StartError { reason: CREATING, message } } else { StartError::configuration(message) }
}

/// Creates the directories of claims that have never had one.
pub(super) async fn create_directories(state: &PodState) -> Result<(), StartError> {
    let materials = state.assignment.borrow().materials.clone().filter(|_| state.runs_programs()).unwrap_or_default();
    for directory in materials.directories() {
        let created = state.pods.volumes.create_once(directory, state.isolates()).await;
        let failed =
            |error| format!("cannot create the directory of PersistentVolume \"{}\": {error}", directory.volume);
        created.map_err(|error| report_failed_mount(state, failed(error)))?;
    }
    Ok(())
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
        (materials, _) => stored().map(|(stored, tokens)| (materials.unwrap_or_else(|| Arc::new(stored)), tokens)),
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
    let created = state.volumes.create(pod, &materials, &tokens, state.node_fields(pod));
    let volumes = created.map_err(|message| report_failed_mount(state, message))?;
    for message in volumes::ignored_options(&materials, state.isolates()) {
        state.report_event(EventType::Warning, "FailedMount", &message);
    }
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
    let mut mounts =
        state.volumes.mounts(&pod, container, volumes, &environment, node).map_err(StartError::configuration)?;
    for (mount, wanted) in mounts.iter_mut().zip(&container.volume_mounts) {
        mount.read_only |= materials.mount_options(&wanted.name).iter().any(|option| option == "ro");
    }
    let expand_all = |words| environment::expand_all(words, &environment).map_err(StartError::configuration);
    let mut config = ContainerConfig {
        command: expand_all(&container.command)?,
        args: expand_all(&container.args)?,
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
