//! Finds, stops and removes sandboxes and containers. Only the container runtime knows which exist: the agent stores no
//! list.

use std::collections::HashMap;

use tonic::{Code, Status};

use crate::runtime::cri::api;
use crate::runtime::cri::client::{Client, repeated};

/// The name and the value of a label to filter by. `None` selects everything.
pub(super) type Label<'a> = Option<(&'a str, &'a str)>;

fn selector(label: Label<'_>) -> HashMap<String, String> {
    label.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Treats `NotFound` as a success, because an object that is gone needs no stop or removal.
fn unless_gone(answer: Result<api::Empty, Status>) -> Result<(), Status> {
    match answer {
        Err(status) if status.code() != Code::NotFound => Err(status),
        _ => Ok(()),
    }
}

/// All these calls wait while the runtime is unavailable.
impl Client {
    pub(super) async fn sandboxes(&self, label: Label<'_>) -> Result<Vec<api::PodSandbox>, Status> {
        let request = api::ListRequest { filter: Some(api::PodSandboxFilter { label_selector: selector(label) }) };
        let call = || async { self.runtime().list_pod_sandbox(request.clone()).await };
        Ok(repeated(call).await?.items)
    }

    pub(super) async fn containers(&self, label: Label<'_>) -> Result<Vec<api::Container>, Status> {
        let filter = api::ContainerFilter { label_selector: selector(label), pod_sandbox_id: String::new() };
        let request = api::ListContainersRequest { filter: Some(filter) };
        let call = || async { self.runtime().list_containers(request.clone()).await };
        Ok(repeated(call).await?.containers)
    }

    pub(super) async fn inspect_sandbox(
        &self,
        id: &str,
        verbose: bool,
    ) -> Result<api::PodSandboxStatusResponse, Status> {
        let request = api::StatusRequest { id: id.to_owned(), verbose };
        repeated(|| async { self.runtime().pod_sandbox_status(request.clone()).await }).await
    }

    /// Kills the containers of a sandbox, and frees its address.
    pub(super) async fn stop_sandbox(&self, id: &str) -> Result<(), Status> {
        let call = || async { self.runtime().stop_pod_sandbox(api::SandboxId { id: id.to_owned() }).await };
        unless_gone(repeated(call).await)
    }

    /// Removes a sandbox with its containers. Stops it first if necessary.
    pub(super) async fn remove_sandbox(&self, id: &str) -> Result<(), Status> {
        let call = || async { self.runtime().remove_pod_sandbox(api::SandboxId { id: id.to_owned() }).await };
        unless_gone(repeated(call).await)
    }

    pub(super) async fn remove_container(&self, id: &str) -> Result<(), Status> {
        let call = || async { self.runtime().remove_container(api::ContainerId { id: id.to_owned() }).await };
        unless_gone(repeated(call).await)
    }
}

impl api::PodSandbox {
    pub(super) fn uid(&self) -> &str {
        self.metadata.as_ref().map_or("", |metadata| &metadata.uid)
    }
}

impl api::PodSandboxStatusResponse {
    pub(super) fn is_ready(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.state() == api::PodSandboxState::SandboxReady)
    }
}
