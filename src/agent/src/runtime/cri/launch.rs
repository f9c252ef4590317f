//! Creates and starts a container exactly once, even if an earlier attempt was interrupted at any step.

use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::process::Stdio;
use std::task::{Context, Poll};

use futures::future::{Ready, ready};
use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tokio::process::Command;
use tonic::Status;
use tonic::codegen::Service;
use tonic::transport::Endpoint;

use crate::runtime::cri::api::runtime_service_client::RuntimeServiceClient;
use crate::runtime::cri::api::{self, ContainerState};
use crate::runtime::cri::client::{self, Client};
use crate::runtime::cri::config::UID_LABEL;
use crate::runtime::cri::run::Inspection;
use crate::runtime::{StartError, StartReason};

/// The reason in the status of a container whose program has never run.
const START_ERROR: &str = "StartError";
/// How many seconds the connection that starts a container stays open after the agent has ended.
const HOLD_SECS: &str = "20";

/// Starts a container, and removes the containers that are left from before its restarts. Returns the ID and the state
/// of the container, which may have exited already.
pub(super) async fn start(
    client: &Client,
    uid: &str,
    request: &api::CreateContainerRequest,
) -> Result<(String, Inspection), StartError> {
    let (id, found) = client::settle(|| try_start(client, uid, request)).await.map_err(|status| StartError {
        reason: StartReason::Other("CreateContainerError"),
        message: status.message().to_owned(),
    })?;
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
                // A start that was cancelled also leaves the reason `StartError`, so the container is removed and
                // created again. If the error was real, the new container fails in the same way.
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

    let started = Box::pin(start_container(&client.socket, &id)).await;
    let found = Inspection::take(client, &id, true).await?;
    match started {
        Err(status) if client::is_unavailable(&status) || found.status.state() == ContainerState::ContainerCreated => {
            Err(status)
        }
        _ => Ok((id, found)),
    }
}

/// Starts a created container.
///
/// If the connection of this call closes, containerd kills the container's program and reports that it has never run,
/// even if it has begun to run. So the call has a connection of its own, which a `sleep` process keeps open if the
/// agent ends.
async fn start_container(socket: &Path, id: &str) -> Result<(), Status> {
    let stream = UnixStream::connect(socket).await.map_err(|error| Status::unavailable(error.to_string()))?;
    let holder = stream.as_fd().try_clone_to_owned().and_then(|copy| {
        let mut command = Command::new("sleep");
        command.arg(HOLD_SECS).stdin(copy).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0).spawn()
    });

    let channel = Endpoint::from_static("http://localhost").connect_with_connector_lazy(Connected(Some(stream)));
    let request = api::ContainerId { id: id.to_owned() };
    let started = client::once(RuntimeServiceClient::new(channel).start_container(request)).await;

    if let Ok(mut holder) = holder {
        let _has_ended = holder.kill().await;
    }
    started.map(drop)
}

/// A connector that hands one existing connection to a gRPC channel, and fails afterwards.
struct Connected(Option<UnixStream>);

impl Service<Uri> for Connected {
    type Response = TokioIo<UnixStream>;
    type Error = io::Error;
    type Future = Ready<io::Result<Self::Response>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _uri: Uri) -> Self::Future {
        ready(self.0.take().map(TokioIo::new).ok_or_else(|| io::ErrorKind::NotConnected.into()))
    }
}
