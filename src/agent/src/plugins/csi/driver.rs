//! [`Driver`]: the gRPC connection to the node service of a CSI driver, and the driver's capabilities.

use std::path::Path;
use std::time::Duration;

use quilt_api_types::storage::{CsiDriver, CsiVolume};
use tokio::time::{Instant, timeout};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status};

use super::api::node_client::NodeClient;
use super::api::volume_capability::AccessType;
use super::api::{self, Capability, Mode};

/// The time limit for a call to a driver. A kubelet has the same.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Clone)]
pub(super) struct Driver {
    pub(super) info: CsiDriver,
    pub(super) client: NodeClient<Channel>,
    capabilities: Vec<Capability>,
    /// The time of the registration. During an upgrade two drivers may have the same name, and the newer one is used.
    pub(super) since: Instant,
}

impl Driver {
    pub(super) async fn connect(name: String, socket: &Path) -> Result<Self, Status> {
        let mut client = NodeClient::new(open_channel(socket)?);
        let node = call(client.node_get_info(api::Empty {})).await?;
        let capabilities = call(client.node_get_capabilities(api::Empty {})).await?.capabilities;

        let info = CsiDriver {
            name,
            node_id: node.node_id,
            topology: node.accessible_topology.map(|topology| topology.segments),
            volumes_max: Some(node.max_volumes_per_node),
        };
        let capabilities = capabilities.into_iter().filter_map(|entry| Some(entry.rpc?.r#type())).collect();
        Ok(Self { info, client, capabilities, since: Instant::now() })
    }

    pub(super) fn can(&self, capability: Capability) -> bool {
        self.capabilities.contains(&capability)
    }

    /// Describes how a volume is going to be used. `group` is the `fsGroup` of its Pod.
    pub(super) fn describe_use(&self, volume: &CsiVolume, group: Option<u32>) -> api::VolumeCapability {
        let mode = match (volume.access_mode.as_str(), self.can(Capability::SingleNodeModes)) {
            ("ReadOnlyMany", _) => Mode::MultiNodeReaderOnly,
            ("ReadWriteMany", _) => Mode::MultiNodeMultiWriter,
            ("ReadWriteOncePod", true) => Mode::SingleNodeSingleWriter,
            (_, true) => Mode::SingleNodeMultiWriter,
            (_, false) => Mode::SingleNodeWriter,
        };

        let group = if self.can(Capability::VolumeMountGroup) { group } else { None };
        let mount = api::MountVolume {
            fs_type: volume.fs_type.clone(),
            mount_flags: volume.mount_options.clone(),
            volume_mount_group: group.map(|group| group.to_string()).unwrap_or_default(),
        };
        api::VolumeCapability {
            access_type: Some(if volume.is_block {
                AccessType::Block(api::Empty {})
            } else {
                AccessType::Mount(mount)
            }),
            access_mode: Some(api::AccessMode { mode: mode.into() }),
        }
    }
}

/// Opens a channel to a Unix socket. It connects when it is first used, and again after the other side has restarted.
pub(super) fn open_channel(socket: &Path) -> Result<Channel, Status> {
    let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display()));
    Ok(endpoint.map_err(|error| Status::invalid_argument(error.to_string()))?.connect_lazy())
}

/// Wraps a message in a request with a gRPC deadline, by which the driver knows when its answer is no longer awaited.
pub(super) fn with_deadline<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(CALL_TIMEOUT);
    request
}

pub(super) async fn call<T>(request: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
    let answer = timeout(CALL_TIMEOUT, request).await.map_err(|_| Status::deadline_exceeded("it does not answer"))?;
    answer.map(Response::into_inner)
}

/// Whether an error means that the driver has stopped trying. After other errors it may still do what it was asked.
pub(super) fn is_final(status: &Status) -> bool {
    use Code::{Aborted, Cancelled, DeadlineExceeded, ResourceExhausted, Unavailable};
    // `Error::source` is set only for an error of the connection, and not for an error that the driver has returned.
    std::error::Error::source(status).is_none()
        && !matches!(status.code(), Aborted | Cancelled | DeadlineExceeded | ResourceExhausted | Unavailable)
}

/// Describes an error in the words of a kubelet, because users search for those.
pub(super) fn describe_error(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}
