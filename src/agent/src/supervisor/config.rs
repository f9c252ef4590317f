//! Builds the configuration of a container for its start: creates its volumes, pulls its images, and resolves its
//! references to ConfigMaps, Secrets, fields and variables.
//!
//! Below, the *references* of a pod are the data that it takes from other objects, and its *tokens* are service account
//! tokens. The control plane sends both, and the agent may keep a copy of them on disk.

use std::fs;
use std::io::{self, Read};
use std::sync::Arc;

use tracing::debug;

use crate::control_plane::events::EventType;
use crate::host::mounts;
use crate::pod::Container;
use crate::pod::assignment::Tokens;
use crate::pod::expansion;
use crate::pod::references::References;
use crate::runtime::{ContainerConfig, PulledImage, StartError, StartReason, VolumePaths};
use crate::supervisor::record::PodState;
use crate::supervisor::volumes::remote;
use crate::supervisor::{environment, stored, volumes};

/// The inputs from which all containers of a pod are started.
#[derive(Debug, Default)]
pub(super) struct Sources {
    /// The contents of the ConfigMaps, Secrets and claims that the Pod refers to.
    pub(super) references: Arc<References>,
    volumes: VolumePaths,
}

pub(super) enum SourceError {
    /// The control plane has not sent the pod's files and tokens yet.
    NotSent,
    Other(StartError),
}

impl From<StartError> for SourceError {
    fn from(error: StartError) -> Self {
        Self::Other(error)
    }
}

impl From<SourceError> for StartError {
    fn from(error: SourceError) -> Self {
        match error {
            SourceError::NotSent => {
                Self { reason: StartReason::Creating, message: "waiting for the control plane".to_owned() }
            }
            SourceError::Other(error) => error,
        }
    }
}

fn report_failed_mount(state: &PodState, message: String) -> StartError {
    state.report_event(EventType::Warning, "FailedMount", &message);
    StartError { reason: state.profile().texts.failed_mount, message }
}

/// Creates a directory on this node for each PersistentVolumeClaim (*claim*) of the Pod that has never had one.
pub(super) async fn create_directories(state: &PodState) -> Result<(), StartError> {
    let Some(layout) = state.volume_layout() else { return Ok(()) };
    let references = state.references().unwrap_or_default();

    for directory in references.directories() {
        let created = state.pods.volumes.create_once(directory, layout).await;
        if let Err(error) = created {
            let message = format!("cannot create the directory of PersistentVolume \"{}\": {error}", directory.volume);
            return Err(report_failed_mount(state, message));
        }
    }

    if references.directories().next().is_some() {
        let assignment = state.assignment.borrow().clone();
        state.pods.volumes.label(&assignment);
    }
    Ok(())
}

/// Mounts the volumes of CSI drivers and NFS servers.
pub(super) async fn mount_remote(state: &PodState, container: &Container) -> Result<(), StartError> {
    let Some(mounter) = state.mounter() else { return Ok(()) };
    if !mounter.may_mount_remote(&state.pod().spec.volumes) {
        return Ok(());
    }

    let Some(references) = state.references().or_else(|| Some(Arc::new(read_stored(state)?.0))) else { return Ok(()) };
    if let Some((volume, why)) = mounter.find_wrong_mode(container, &references) {
        return Err(report_failed_mount(state, (state.profile().texts.volume_error)(volume, why)));
    }

    let mounted = Box::pin(remote::mount_all(state, mounter, &references)).await;
    mounted.map_err(|message| report_failed_mount(state, message))
}

/// Reads the references and tokens that the previous run of the agent has stored for the pod.
///
/// Returns `None` if nothing is stored. Also returns `None` until the agent has run for `control_plane_timeout`,
/// because the control plane may still send current references and tokens.
fn read_stored(state: &PodState) -> Option<(References, Tokens)> {
    let timeout = state.profile().control_plane_timeout?;
    if state.pods.started.elapsed() < timeout {
        return None;
    }

    stored::read(state.directory())
}

/// Creates or updates the volumes of the pod, and returns the inputs for a start.
pub(super) fn prepare_sources(state: &PodState) -> Result<Sources, SourceError> {
    let Some(layout) = state.volume_layout() else { return Ok(Sources::default()) };
    let assignment = state.assignment.borrow().clone();
    let pod = &assignment.pod;

    let known = match (assignment.complete_references(), assignment.tokens) {
        (Some(references), Some(tokens)) => Some((references, tokens)),
        // Do not fall back to the stored references: they lack the variables of an ephemeral container that was added
        // since they were stored.
        (None, _) if assignment.references.is_some() && !pod.spec.ephemeral_containers.is_empty() => None,
        (references, _) => {
            read_stored(state).map(|(stored, tokens)| (references.unwrap_or_else(|| Arc::new(stored)), tokens))
        }
    };
    let Some((references, tokens)) = known else {
        return Err(SourceError::NotSent);
    };

    if let Some(claim) = volumes::find_unbound_claim(pod, &references, layout) {
        return Err(StartError {
            reason: StartReason::Creating,
            message: format!("persistentvolumeclaim \"{claim}\" is not bound"),
        }
        .into());
    }

    let created = state.volumes.create(pod, &references, &tokens, state.node_fields(pod, layout));
    let volumes = created.map_err(|message| report_failed_mount(state, message))?;
    state.show_volumes(&references, &volumes);
    for message in volumes::describe_ignored_options(&references, layout) {
        state.report_event(EventType::Warning, "FailedMount", &message);
    }

    Ok(Sources { references, volumes })
}

/// Warns about restrictions in `mountOptions` that a started container lacks. CRI has no field for them, and runc
/// clears them whenever it remounts a volume. It remounts read-only volumes, and since runc 1.2 all volumes.
pub(super) fn report_lost_options(state: &Arc<PodState>, container: &Container, sources: &Sources, pid: i32) {
    const RESTRICTIONS: [&str; 3] = ["noexec", "nosuid", "nodev"];
    // Read at most this much of the container's mount table, because a container may be able to add mounts of its own.
    const TABLE_BYTES_MAX: u64 = 1 << 20;

    let mut restricted = Vec::new();
    for (name, path) in &sources.volumes {
        let is_mounted = container.volume_mounts.iter().any(|mount| mount.name == *name);
        let options = sources.references.mount_options(name);
        let restrictions: Vec<_> =
            RESTRICTIONS.into_iter().filter(|known| options.iter().any(|option| option == known)).collect();
        if is_mounted && !restrictions.is_empty() {
            restricted.push((name.clone(), path.clone(), restrictions));
        }
    }
    if restricted.is_empty() {
        return;
    }

    let state = Arc::clone(state);
    let container = container.clone();
    let report = move || -> io::Result<()> {
        let own = fs::read("/proc/self/mountinfo")?;
        let mut other = Vec::new();
        fs::File::open(format!("/proc/{pid}/mountinfo"))?.take(TABLE_BYTES_MAX).read_to_end(&mut other)?;

        for (name, path, options) in restricted {
            let lost = mounts::find_lost_options(&own, &other, &path.canonicalize()?, &options).join(",");
            if !lost.is_empty() {
                let message = format!(
                    "the mount options {lost} of volume \"{name}\" have no effect: the container runtime clears them"
                );
                state.report_for(&container, EventType::Warning, "FailedMount", &message);
            }
        }
        Ok(())
    };

    // An error is only logged: the container may have exited already.
    let span = tracing::Span::current();
    tokio::task::spawn_blocking(|| {
        let _span = span.entered();
        report().inspect_err(|error| debug!(%error, "cannot read the mounts of a container"))
    });
}

/// Mounts the `image` volumes of a container, and pulls its own image. The sandbox must have been prepared.
pub(super) async fn pull_images(
    state: &PodState,
    container: &Container,
    sources: &Sources,
) -> Result<Option<PulledImage>, StartError> {
    let Sources { references, volumes } = sources;
    let pod = state.pod();

    let mounted =
        pod.spec.volumes.iter().filter(|volume| container.volume_mounts.iter().any(|it| it.name == volume.name));
    for volume in mounted {
        if let Some((source, target)) = volume.image.as_ref().zip(volumes.get(&volume.name)) {
            let image = source.reference.clone();
            let image_pull_policy = source.pull_policy.clone();
            let wanted = Container { name: container.name.clone(), image, image_pull_policy, ..Container::default() };
            let failed = |why| report_failed_mount(state, (state.profile().texts.volume_error)(&volume.name, why));
            state.sandbox.mount_image(&wanted, references, target).await?.map_err(failed)?;
        }
    }

    state.sandbox.pull(container, references).await
}

/// Resolves the variables, mounts, command and devices of a container. The sandbox must have been prepared, because
/// variables may refer to its address.
pub(super) fn resolve(
    state: &PodState,
    container: &Container,
    sources: &Sources,
) -> Result<ContainerConfig, StartError> {
    let Sources { references, volumes } = sources;
    let Some(layout) = state.volume_layout() else { return Ok(ContainerConfig::default()) };
    let pod = state.pod();
    let node = state.node_fields(&pod, layout);

    // Refuse a pod with `spec.resourceClaims`, because dynamic resource allocation is not supported. A pod in which an
    // earlier release of quiltd has already started a container is not refused.
    if !pod.spec.resource_claims.is_empty() && state.seen().borrow().records().all(|it| it.container_id.is_none()) {
        let message = "this node cannot allocate the devices of spec.resourceClaims: ask a device plugin for them";
        return Err(StartError::configuration(message.to_owned()));
    }

    let base = state.sandbox.environment(container, volumes);
    let environment =
        environment::build(base, &pod, container, references, volumes, node).map_err(StartError::configuration)?;

    let mut mounts =
        state.volumes.mounts(&pod, container, volumes, &environment, node).map_err(StartError::configuration)?;
    for (mount, wanted) in mounts.iter_mut().zip(&container.volume_mounts) {
        mount.read_only |= references.mount_options(&wanted.name).iter().any(|option| option == "ro");
    }

    let expand_all = |words| expansion::expand_all(words, &environment).map_err(StartError::configuration);
    let mut config = ContainerConfig {
        command: expand_all(&container.command)?,
        args: expand_all(&container.args)?,
        environment,
        mounts,
        volume_groups: volumes.keys().filter_map(|volume| references.groups.get(volume)).copied().collect(),
        ..ContainerConfig::default()
    };

    if let Some(mounter) = layout.mounter() {
        config.devices =
            mounter.list_devices(&pod, container, references, volumes).map_err(StartError::configuration)?;
    }

    if let Some(name) = state.rules().find_target_container(container) {
        let Some(target) = state.running(name) else {
            return Err(StartError::configuration(format!("target container \"{name}\" is not running")));
        };
        config.target = Some(target.run.id().container_id);
    }

    Ok(config)
}
