//! Resolves the references of a container: to ConfigMaps, Secrets, fields, variables and volumes.

use crate::pod::Container;
use crate::pods::environment::{self, expand};
use crate::pods::record::PodState;
use crate::pods::volumes;
use crate::runtime::{ContainerConfig, StartError};

/// The reason of a container that waits for the control plane, which is no error.
pub(super) const CREATING: &str = "ContainerCreating";

/// Also creates the volumes of the pod.
pub(super) fn resolve(state: &PodState, container: &Container) -> Result<ContainerConfig, StartError> {
    if !state.runs_programs() {
        return Ok(ContainerConfig::default());
    }
    let assignment = state.assignment.borrow().clone();
    let pod = &assignment.pod;
    let (Some(materials), Some(tokens)) = (&assignment.materials, &assignment.tokens) else {
        return Err(StartError { reason: CREATING, message: "waiting for the control plane".to_owned() });
    };
    if let Some(claim) = volumes::unbound_claim(pod, materials) {
        return Err(StartError {
            reason: CREATING,
            message: format!("persistentvolumeclaim \"{claim}\" is not bound"),
        });
    }
    let node = state.pods.node_fields(pod);
    let volumes = state.volumes.create(pod, materials, tokens, node).map_err(StartError::configuration)?;
    let base = state.sandbox.environment(container, &volumes);
    let environment = environment::build(base, pod, container, materials, node).map_err(StartError::configuration)?;
    let mounts = volumes::mounts(container, &volumes, &environment).map_err(StartError::configuration)?;
    let expand_all = |words: &[String]| words.iter().map(|word| expand(word, &environment)).collect();
    Ok(ContainerConfig {
        command: expand_all(&container.command),
        args: expand_all(&container.args),
        environment,
        mounts,
        ..ContainerConfig::default()
    })
}
