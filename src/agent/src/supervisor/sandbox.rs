//! The life of a pod's *sandbox*, the environment that its containers share. It is prepared before each start of a
//! container, may be lost, and is released when the pod has ended.

use std::sync::Arc;

use tracing::warn;

use crate::control_plane::events::EventType;
use crate::pod::Refusal;
use crate::runtime::{StartError, StartReason};
use crate::supervisor::backoff::Retry;
use crate::supervisor::observation::Eviction;
use crate::supervisor::record::PodState;
use crate::supervisor::stored;
use crate::supervisor::volumes::remote;

/// What the supervisor knows about the sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SandboxState {
    Unknown,
    /// A container that the previous run of the agent has started runs in the sandbox.
    Adopted,
    Ready,
    /// The sandbox is not the one in which the init containers have run.
    Replaced,
}

/// Prepares the sandbox, and records its ID and address. Returns whether a container may start in it. If not, the pod's
/// containers are about to be told to stop.
pub(super) async fn prepare(state: &PodState) -> Result<bool, StartError> {
    let _only_one = state.preparing.lock().await;
    if *state.sandbox_state.borrow() == SandboxState::Replaced {
        return Ok(false);
    }

    // The agent periodically removes the sandboxes of pods that it does not know. Wait until a running removal has
    // ended: if it began before this pod existed, it would remove the new sandbox.
    drop(state.pods.cleaning.read().await);
    let address = match state.sandbox.prepare().await {
        Ok(address) => address,
        Err(StartError { reason: StartReason::Creating, message }) => {
            let message = format!("Failed to create pod sandbox: {message}");
            state.report_event(EventType::Warning, "FailedCreatePodSandBox", &message);
            return Err(StartError { reason: StartReason::Creating, message });
        }
        Err(StartError { reason, message }) => {
            state.fail(Eviction::rejecting(Refusal { reason: reason.as_str().to_owned(), message }));
            return Ok(false);
        }
    };

    let id = state.sandbox.id();
    let mut is_same = true;
    state.change(|seen| {
        seen.address = address;
        is_same = seen.sandbox.is_none() || seen.sandbox == id;
        if is_same {
            seen.sandbox = id;
        }
    });

    state.sandbox_state.send_replace(if is_same { SandboxState::Ready } else { SandboxState::Replaced });
    Ok(is_same)
}

/// Completes when the sandbox is broken, or another one has taken its place.
pub(super) async fn lost(state: &PodState) {
    let mut known = state.sandbox_state.subscribe();
    let _never_closed = known.wait_for(|known| *known != SandboxState::Unknown).await.is_ok();

    // If the sandbox is `Adopted`, prepare it here. A restarted agent that has found the containers running starts no
    // container, so nothing else would prepare it.
    let mut retry = Retry::from(state.profile().retry);
    while *known.borrow() == SandboxState::Adopted && Box::pin(prepare(state)).await.is_err() {
        tokio::time::sleep(retry.next_delay()).await;
    }

    tokio::select! {
        biased;
        _ = known.wait_for(|known| *known == SandboxState::Replaced) => {}
        () = state.sandbox.lost() => {}
    }
}

/// Unmounts and deletes the volumes of a pod whose containers have ended for good, and the stored copy of its Secrets.
/// Its logs stay.
///
/// Does nothing if the container runtime uses no mounts. The volumes are then deleted with the directory of the pod.
pub(super) async fn release_volumes(state: &Arc<PodState>) {
    let Some(mounter) = state.mounter() else { return };

    let release = move |state: &PodState| {
        stored::remove(state.directory())?;
        mounter.release_volumes(state.directory())
    };
    if let Err(error) = state.change_files(release).await.and_then(|released| released) {
        warn!(pod = %state.pod().name, %error, "cannot delete the volumes of a pod");
    }

    // The CSI drivers unmount their volumes last, because each `subPath` was a mount of its own on top of them.
    Box::pin(remote::unmount_all(state)).await;
}
