//! [`Session`]: the requests that a registered node sends to the control plane, one method for each route.
//!
//! A *placement* is a Pod that is bound to this node. A parameter `placement` is the control plane's ID of a placement.

mod backups;

pub(crate) use backups::RepositoryClient;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quilt_api_types::agents::{
    Events, Heartbeat, NodeObjects, ObjectRevisions, PlacementReport, PodTokens, VolumeCreation, VolumeDirectory,
    WAIT_SECS_MAX,
};
use quilt_api_types::network::ClusterNetwork;
use quilt_api_types::nodes::{AccessDecision, AccessReview, Allocation};
use quilt_api_types::service::Success;
use quilt_api_types::storage::{CsiVolume, MeasuredClaim, NodeStorage, PodVolume, StorageAccepted, VolumeSize};
use thiserror::Error;

use crate::control_plane::client::{Answer, ApiRequest, ApiResponse, CA_HEADER, ControlPlane, Unavailable};
use crate::host::identity::Identity;

/// How long a long poll may wait. It can be this long because it shares its connection with the heartbeats, which show
/// whether the replica is alive.
const POLL_TIMEOUT_SECS: u64 = 300;

#[derive(Debug, Error)]
pub(crate) enum SessionError {
    /// A retry may succeed.
    #[error("{0}")]
    Unavailable(#[from] Unavailable),
    #[error("the node was removed")]
    Removed,
    /// A retry would be refused as well.
    #[error("refused ({status}): {message}")]
    Refused { status: u16, message: String },
}

/// The client of one node, with its token. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Session {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    control: ControlPlane,
    base: String,
    identity: Arc<Identity>,
    removed: AtomicBool,
    is_copy: AtomicBool,
}

impl Session {
    pub(crate) fn new(control: ControlPlane, identity: &Identity) -> Self {
        Self {
            inner: Arc::new(Inner {
                control,
                base: format!("/api/agent/clusters/{}/nodes/{}", identity.cluster, identity.node_id),
                identity: Arc::new(identity.clone()),
                removed: AtomicBool::new(false),
                is_copy: AtomicBool::new(false),
            }),
        }
    }

    pub(crate) fn node_id(&self) -> &str {
        &self.inner.identity.node_id
    }

    pub(crate) fn node_name(&self) -> &str {
        &self.inner.identity.name
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.inner.removed.load(Ordering::Acquire)
    }

    /// Whether a heartbeat was refused because another host runs the node, so that this host counts as a copy of it.
    pub(crate) fn is_copy(&self) -> bool {
        self.inner.is_copy.load(Ordering::Acquire)
    }

    /// Counts how often a replica has not responded. Callers watch this count, because during any such interruption the
    /// control plane may have been restored from a backup.
    pub(crate) fn interruptions(&self) -> u64 {
        self.inner.control.interruptions()
    }

    pub(crate) async fn allocation(&self) -> Result<Allocation, SessionError> {
        Ok(self.send(ApiRequest::get(self.path("/allocation"))).await?.body)
    }

    /// Sends a heartbeat. `ca_sha256` is the hash of the agent's CA file. `restart` is the outcome of the control
    /// plane's last request that the agent restart.
    pub(crate) async fn heartbeat(
        &self,
        body: &Heartbeat,
        ca_sha256: &str,
        restart: Option<&str>,
    ) -> Result<ApiResponse<Success>, SessionError> {
        let mut request = ApiRequest::post(self.path("/heartbeat"), body).header(CA_HEADER, ca_sha256);
        if let Some(restart) = restart {
            request = request.header(quilt_api_types::restart::HEADER, restart);
        }
        self.send(request).await
    }

    /// Requests the revisions of the objects that this node needs, such as its Pods and their Secrets, or the changes
    /// since `etag`. With `waits`, the response arrives once there are changes, or after some minutes.
    pub(crate) async fn revisions(
        &self,
        etag: Option<&str>,
        waits: bool,
    ) -> Result<ApiResponse<ObjectRevisions>, SessionError> {
        self.send(self.long_poll("revisions", etag, waits).on_new_route()).await
    }

    /// Downloads objects. `ids` are separated by commas.
    pub(crate) async fn objects(&self, ids: &str) -> Result<NodeObjects, SessionError> {
        Ok(self.send(ApiRequest::get(self.path(&format!("/objects?ids={ids}"))).on_new_route()).await?.body)
    }

    /// Downloads the first of these objects, and as many further ones as fit into `max_bytes`.
    pub(crate) async fn objects_within(&self, ids: &str, max_bytes: usize) -> Result<NodeObjects, SessionError> {
        let path = self.path(&format!("/objects?ids={ids}&max_bytes={max_bytes}"));
        Ok(self.send(ApiRequest::get(path).on_new_route()).await?.body)
    }

    /// Long-polls the data from which the node sets up its networking, such as the cluster's nodes, Services and
    /// endpoints. The response may contain only the changes since `etag`.
    pub(crate) async fn network(&self, etag: Option<&str>) -> Result<ApiResponse<ClusterNetwork>, SessionError> {
        self.send(self.long_poll("network?wireguard=supported", etag, true)).await
    }

    fn long_poll(&self, route: &str, etag: Option<&str>, waits: bool) -> ApiRequest {
        // Send `wait_secs` too, because a replica that runs `quiltd` 0.3.0 ignores `timeout_secs`. Without `wait_secs`
        // it would respond at once, and the agent would poll it in a busy loop.
        let (wait_secs, timeout_secs) = if waits { (WAIT_SECS_MAX, POLL_TIMEOUT_SECS) } else { (0, 0) };
        let separator = if route.contains('?') { '&' } else { '?' };
        let path = format!("/{route}{separator}wait_secs={wait_secs}&timeout_secs={timeout_secs}");
        let request = ApiRequest::get(self.path(&path));
        let request = request.long_poll(Duration::from_secs(timeout_secs));

        match etag {
            Some(etag) => request.header("if-none-match", etag),
            None => request,
        }
    }

    pub(crate) async fn record_volume(
        &self,
        volume: &str,
        body: &VolumeCreation,
    ) -> Result<VolumeDirectory, SessionError> {
        let request = ApiRequest::post(self.path(&format!("/volumes/{volume}/creation")), body);
        Ok(self.send(request.on_new_route()).await?.body)
    }

    /// Asks the control plane whether the node may delete the data of a volume now. Success means that it may.
    pub(crate) async fn delete_volume(&self, volume: &str) -> Result<VolumeDirectory, SessionError> {
        let request = ApiRequest::post(self.path(&format!("/volumes/{volume}/deletion")), &());
        Ok(self.send(request).await?.body)
    }

    pub(crate) async fn report_storage(&self, body: &NodeStorage) -> Result<StorageAccepted, SessionError> {
        Ok(self.send(ApiRequest::post(self.path("/storage"), body)).await?.body)
    }

    pub(crate) async fn describe_volume(&self, placement: &str, volume: &str) -> Result<CsiVolume, SessionError> {
        let body = PodVolume { volume: volume.to_owned() };
        let request = ApiRequest::post(self.path(&format!("/placements/{placement}/csi-volume")), &body);
        Ok(self.send(request).await?.body)
    }

    pub(crate) async fn record_expansion(&self, placement: &str, body: &VolumeSize) -> Result<(), SessionError> {
        let request = ApiRequest::post(self.path(&format!("/placements/{placement}/expansion")), body);
        self.send::<Success>(request).await.map(drop)
    }

    pub(crate) async fn record_usage(&self, placement: &str, body: &VolumeSize) -> Result<MeasuredClaim, SessionError> {
        let request = ApiRequest::post(self.path(&format!("/placements/{placement}/claim-usage")), body);
        Ok(self.send(request).await?.body)
    }

    pub(crate) async fn report(&self, placement: &str, body: &PlacementReport) -> Result<(), SessionError> {
        let path = self.path(&format!("/placements/{placement}/report"));
        self.send::<Success>(ApiRequest::post(path, body)).await?;
        Ok(())
    }

    /// Requests new service account tokens for the volumes of a pod.
    pub(crate) async fn tokens(&self, placement: &str) -> Result<PodTokens, SessionError> {
        let path = self.path(&format!("/placements/{placement}/tokens"));
        Ok(self.send(ApiRequest::post(path, &())).await?.body)
    }

    pub(crate) async fn report_events(&self, body: &Events) -> Result<(), SessionError> {
        self.send::<Success>(ApiRequest::post(self.path("/events"), body)).await?;
        Ok(())
    }

    pub(crate) async fn review_access(&self, body: &AccessReview) -> Result<AccessDecision, SessionError> {
        Ok(self.send(ApiRequest::post(self.path("/access-reviews"), body)).await?.body)
    }

    /// Begins the request for a tunnel to the replica at `url`. It does not fail over, because it upgrades its connection.
    pub(crate) fn request_tunnel(&self, client: &reqwest::Client, url: &str) -> reqwest::RequestBuilder {
        client.get(format!("{url}{}", self.path("/tunnel"))).header("x-quilt-node-token", &self.inner.identity.token)
    }

    fn path(&self, tail: &str) -> String {
        format!("{}{tail}", self.inner.base)
    }

    async fn send<T: Answer>(&self, request: ApiRequest) -> Result<ApiResponse<T>, SessionError> {
        let request = request.with_node_token(&self.inner.identity);
        let response = self.inner.control.send(&request).await?;

        match response.status {
            200..300 | 304 => Ok(response),
            401 => Err(self.confirm_removal().await),
            409 if response.refusal.error_code == "NAME_TAKEN" => {
                self.inner.is_copy.store(true, Ordering::Release);
                Err(SessionError::Refused { status: 409, message: response.error() })
            }
            status => Err(SessionError::Refused { status, message: response.error() }),
        }
    }

    /// Checks a 401 by asking a second time, with a linearizable read. The removal of the node stops all of its pods,
    /// so it has to be certain.
    async fn confirm_removal(&self) -> SessionError {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let request = ApiRequest::get(self.path("/allocation")).with_node_token(&self.inner.identity);
        match self.inner.control.send::<Allocation>(&request).await {
            Ok(response) if response.status == 401 => {
                self.inner.removed.store(true, Ordering::Release);
                SessionError::Removed
            }
            Ok(response) => SessionError::Refused {
                status: 401,
                message: format!("the token was refused once, but the next request returned {}", response.status),
            },
            Err(unavailable) => unavailable.into(),
        }
    }
}
