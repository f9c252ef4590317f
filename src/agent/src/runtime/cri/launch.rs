//! Starts a container exactly once, wherever an earlier try was interrupted.

use tonic::Status;

use crate::runtime::StartError;
use crate::runtime::cri::api::{self, ContainerState};
use crate::runtime::cri::client::{self, Client};
use crate::runtime::cri::config::UID_LABEL;
use crate::runtime::cri::run::Inspection;

/// The reason of a container whose program has never run.
const START_ERROR: &str = "StartError";

/// Returns the id and the state of the container, which may have exited already. Its earlier attempts are removed.
pub(super) async fn start(
    client: &Client,
    uid: &str,
    request: &api::CreateContainerRequest,
) -> Result<(String, Inspection), StartError> {
    let (id, found) = client::settle(|| try_start(client, uid, request))
        .await
        .map_err(|status| StartError { reason: "CreateContainerError", message: status.message().to_owned() })?;
    if found.status.reason == START_ERROR {
        return Err(StartError::run(found.status.message));
    }
    Ok((id, found))
}

async fn try_start(
    client: &Client,
    uid: &str,
    request: &api::CreateContainerRequest,
) -> Result<(String, Inspection), Status> {
    let wanted = request.config.as_ref().and_then(|config| config.metadata.as_ref());
    let name = |metadata: Option<&api::ContainerMetadata>| metadata.map(|metadata| metadata.name.clone());
    let mut created = None;
    for other in client.containers(Some((UID_LABEL, uid))).await? {
        if name(other.metadata.as_ref()) != name(wanted) {
            continue;
        }
        if other.metadata.as_ref() == wanted {
            let found = Inspection::take(client, &other.id, true).await?;
            match found.status.state() {
                ContainerState::ContainerCreated if other.pod_sandbox_id == request.pod_sandbox_id => {
                    created = Some(other.id);
                    continue;
                }
                ContainerState::ContainerCreated => {}
                // An interrupted start ends like this too. If the cause is another, it comes again.
                _ if found.status.reason == START_ERROR => {}
                _ => return Ok((other.id, found)),
            }
        }
        client.remove_container(&other.id).await?;
    }
    let id = match created {
        Some(id) => id,
        None => client::once(Box::pin(client.runtime().create_container(request.clone()))).await?.id,
    };
    let started = client::once(client.runtime().start_container(api::ContainerId { id: id.clone() })).await;
    let found = Inspection::take(client, &id, true).await?;
    match started {
        Err(status) if client::is_unavailable(&status) || found.status.state() == ContainerState::ContainerCreated => {
            Err(status)
        }
        _ => Ok((id, found)),
    }
}
