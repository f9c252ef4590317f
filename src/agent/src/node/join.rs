//! Makes this host a node: with its stored identity, or by registering with a join token.
//!
//! A registration uses up the token and takes the node's name, so its response must not be lost. The request is
//! therefore written to disk with its `Idempotency-Key` before it is sent. A retry, even by a restarted agent, sends
//! the same request and gets the same response.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use quilt_api_types::agents::{self, GpuReport, NodeNetwork, NodeReport, Registered, SystemInfo};
use quilt_api_types::{Strings, request_body};
use quilt_values::well_known;
use serde::Deserialize;
use serde_json::json;
use tracing::{info, warn};

use crate::control_plane::client::{ApiRequest, ApiResponse, ControlPlane, Doubt, RetryBackoff};
use crate::control_plane::session::{Session, SessionError};
use crate::error::AgentError;
use crate::host::facts;
use crate::host::identity::{DataDirectory, Identity, Registration, new_key};
use crate::options::{AgentOptions, RuntimeKind};
use crate::plugins::gpus;

/// How long a node that has joined before waits for the control plane at its start.
const RESUME_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the Pods of a node may be left without their agent while it tries to join again.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// This host as the control plane sees it.
#[derive(Debug, Clone)]
pub(crate) struct NodeInfo {
    name: String,
    pub(crate) address: IpAddr,
    pub(crate) kubelet_port: u16,
    kubelet_cert_sha256: String,
    version: String,
    labels: Strings,
    taints_json: String,
    external_address: Option<IpAddr>,
    pub(crate) capacity: Strings,
    /// The amounts that Pods may request, if they are less than the capacity.
    pub(crate) allocatable: Option<Strings>,
    system: SystemInfo,
    network: NodeNetwork,
    /// Whether the node runs containers from images. Only then does it have a network for pods, and GPUs to give them.
    runs_images: bool,
}

impl NodeInfo {
    pub(crate) fn new(
        options: &AgentOptions,
        name: String,
        address: IpAddr,
        kubelet_port: u16,
        kubelet_cert_sha256: String,
    ) -> Self {
        let containers = &options.containers;
        let mut labels = options.labels.clone();
        labels.entry(well_known::ARCH.to_owned()).or_insert_with(|| well_known::architecture().to_owned());

        Self {
            name,
            address,
            kubelet_port,
            kubelet_cert_sha256,
            version: options.version.clone(),
            labels,
            taints_json: json!(options.taints).to_string(),
            external_address: options.external_address,
            capacity: facts::capacity(&options.data_dir, options.pods_max),
            allocatable: None,
            system: facts::system(),
            network: NodeNetwork {
                bridge_name: containers.bridge_name.clone(),
                dns_port: containers.dns_port.into(),
                egress_limit_mbit: containers.egress_limit_mbit.into(),
            },
            runs_images: options.runtime == RuntimeKind::Cri,
        }
    }

    /// Returns the fields that registrations and heartbeats have in common. Replicas ignore fields that they do not
    /// know.
    pub(crate) fn report(&self, container_runtime_version: String) -> NodeReport {
        let find_gpus = || gpus::inventory().into_iter().map(|gpu| GpuReport { gpu }).collect();

        NodeReport {
            system: Some(SystemInfo { container_runtime_version, ..self.system.clone() }),
            network: self.runs_images.then(|| self.network.clone()),
            gpu_devices: if self.runs_images { Some(find_gpus()) } else { None },
            private_ip: Some(self.address.to_string()),
            public_ip: Some(self.external_address.map(|address| address.to_string()).unwrap_or_default()),
            labels: Some(self.labels.clone()),
            taints_json: Some(self.taints_json.clone()),
            agent_version: Some(self.version.clone()),
            capacity: Some(self.capacity.clone()),
            allocatable: self.allocatable.clone(),
            kubelet_port: Some(self.kubelet_port.into()),
            kubelet_cert_sha256: Some(self.kubelet_cert_sha256.clone()),
            ..NodeReport::default()
        }
    }
}

/// Resumes as the node in the data directory, or joins as a new node. Joining retries while no server responds. If the
/// stored node was removed, the returned session says so.
pub(crate) async fn join(
    options: &AgentOptions,
    data: &DataDirectory,
    control: &ControlPlane,
    node: &NodeInfo,
) -> Result<Session, AgentError> {
    if let Some(identity) = data.identity()? {
        if identity.cluster != options.cluster {
            return Err(AgentError::OtherCluster {
                path: options.data_dir.clone(),
                cluster: identity.cluster,
                name: identity.name,
            });
        }

        let session = Session::new(control.clone(), &identity);
        let standing = ask_for_standing(&session).await;
        if standing != Standing::Removed {
            identity.check_name(options.name.as_deref())?;
        }

        // A new registration uses the stored name. Node names are unique, so its success then proves that the old node
        // is gone.
        let node = NodeInfo { name: identity.name, ..node.clone() };
        if standing == Standing::Refused
            && let Some(new) = try_to_rejoin(options, data, control, &node).await
        {
            data.store_identity(&new)?;
            return Ok(Session::new(control.clone(), &new));
        }
        return Ok(session);
    }

    if let Some(identity) = data.retired_identity().filter(|retired| retired.cluster == options.cluster) {
        // The agent sets the identity file aside ("retires" it) when its node is removed, for example by the deletion
        // of the cluster. If that deletion was undone, the identity's token is valid again.
        let session = Session::new(control.clone(), &identity);
        if session.allocation().await.is_ok() {
            info!(node = %identity.name, "the node is in its cluster again: resuming as that node");
            data.store_identity(&identity)?;
            return Ok(session);
        }
    }

    let Some(token_file) = &options.join_token_file else {
        return Err(AgentError::JoinTokenMissing);
    };
    let token = read_token(token_file)?;
    let identity = register(options, data, control, node, &token).await?;
    data.store_identity(&identity)?;
    Ok(Session::new(control.clone(), &identity))
}

/// What the control plane says about a stored node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// The node exists. This is also assumed while the control plane does not respond, because the Pods need their
    /// agent.
    Registered,
    /// The token is refused, but not in a way that proves a removal.
    Refused,
    Removed,
}

async fn ask_for_standing(session: &Session) -> Standing {
    let is_refusal = |doubt: &Doubt| !matches!(doubt, Doubt::Foreign(_));
    match tokio::time::timeout(RESUME_TIMEOUT, session.allocation()).await {
        Ok(Ok(_)) => Standing::Registered,
        Ok(Err(SessionError::Removed)) => Standing::Removed,
        Ok(Err(SessionError::Unavailable(reason))) if reason.doubts.iter().any(is_refusal) => Standing::Refused,
        Ok(Err(_)) | Err(_) => {
            warn!("cannot reach the control plane: resuming as the stored node");
            Standing::Registered
        }
    }
}

/// Registers in place of a node whose token is refused. If that fails, the stored node is left unchanged.
async fn try_to_rejoin(
    options: &AgentOptions,
    data: &DataDirectory,
    control: &ControlPlane,
    node: &NodeInfo,
) -> Option<Identity> {
    let token = read_token(options.join_token_file.as_ref()?).ok()?;
    let registered = tokio::time::timeout(REJOIN_TIMEOUT, register(options, data, control, node, &token)).await.ok()?;
    registered.inspect_err(|error| warn!(%error, "cannot join as a new node: resuming as the stored node")).ok()
}

/// Registers the node, or repeats a pending registration. Retries while no server responds.
async fn register(
    options: &AgentOptions,
    data: &DataDirectory,
    control: &ControlPlane,
    node: &NodeInfo,
    token: &str,
) -> Result<Identity, AgentError> {
    let mut registration = match data.registration()? {
        Some(pending) if pending.cluster == options.cluster => pending,
        _ => {
            let new = Registration {
                cluster: options.cluster.clone(),
                idempotency_key: new_key()?,
                body: request_body(&build_registration(node)),
                answer_was_lost: false,
            };
            data.store_registration(&new)?;
            new
        }
    };

    let path = format!("/api/agent/clusters/{}/nodes/register", options.cluster);
    let request = ApiRequest::post(path, &registration.body)
        .header("x-quilt-join-token", token)
        .header("idempotency-key", registration.idempotency_key.clone());

    let mut backoff = RetryBackoff::default();
    loop {
        match control.send(&request).await {
            Ok(response) if response.is_success() => return read_identity(options, response),
            Ok(response) => {
                // Delete the stored request, so that the next attempt has a new idempotency key. With this key it would
                // get the same refusal.
                data.delete_registration()?;
                return Err(explain_refusal(options, &registration, &response));
            }
            Err(unavailable) => {
                if unavailable.may_have_applied && !registration.answer_was_lost {
                    registration.answer_was_lost = true;
                    data.store_registration(&registration)?;
                }
                warn!(reason = %unavailable, "cannot register yet: retrying");
                backoff.wait().await;
            }
        }
    }
}

fn build_registration(node: &NodeInfo) -> agents::Registration {
    let NodeNetwork { bridge_name, dns_port, egress_limit_mbit } = node.network.clone();
    // The runtime's version is still unknown: the runtime is opened later, since it needs the subnet of the node.
    let mut report = node.report(String::new());
    report.gpu_devices.get_or_insert_default();
    agents::Registration {
        name: node.name.clone(),
        bridge_name,
        dns_port,
        egress_limit_mbit,
        pod_agent: Some(true),
        report,
    }
}

fn read_identity(options: &AgentOptions, response: ApiResponse<Registered>) -> Result<Identity, AgentError> {
    let Registered { node, allocation, node_token: token } = response.body;
    if [&node.id, &node.name, &token].iter().any(|text| text.is_empty()) {
        let message = "the response has no node.id, node.name or node_token".to_owned();
        return Err(AgentError::RegistrationRefused { status: response.status, message });
    }

    info!(node = %node.name, pod_cidr = allocation.pod_cidr, "registered");
    let cluster = options.cluster.clone();
    let allocation = json!(allocation);
    Ok(Identity { cluster, node_id: node.id, name: node.name, token, allocation })
}

fn explain_refusal(
    options: &AgentOptions,
    registration: &Registration,
    response: &ApiResponse<Registered>,
) -> AgentError {
    match (response.status, response.refusal.error_code.as_str()) {
        (401, _) => AgentError::JoinTokenRefused { cluster: options.cluster.clone() },
        (409, "NAME_TAKEN") => AgentError::NameTaken {
            name: agents::Registration::deserialize(&registration.body).unwrap_or_default().name,
            answer_was_lost: registration.answer_was_lost,
        },
        (status, _) => AgentError::RegistrationRefused { status, message: response.error() },
    }
}

fn read_token(path: &Path) -> Result<String, AgentError> {
    let text = std::fs::read_to_string(path).map_err(AgentError::file(path))?;
    let token = text.trim();
    if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(AgentError::Content {
            path: path.to_owned(),
            reason: "expected a join token on a single line".to_owned(),
        });
    }

    Ok(token.to_owned())
}
