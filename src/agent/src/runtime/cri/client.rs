//! [`Client`]: the gRPC connection to the socket of a container runtime, and functions that time out and retry its
//! calls.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http::uri::PathAndQuery;
use tokio::time::{Instant, sleep, timeout};
use tonic::client::Grpc;
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status};
use tonic_prost::ProstCodec;

use crate::runtime::cri::api::image_service_client::ImageServiceClient;
use crate::runtime::cri::api::runtime_service_client::RuntimeServiceClient;

/// The largest response. A kubelet has the same limit.
const MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The time limit for a call. A kubelet has the same.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Phrases of containerd's errors about an object that another call is changing. These errors have only the code
/// `Unknown`.
const BUSY: [&str; 3] = ["is reserved", "in starting state", "in removing state"];

/// A client that connects at its first call, and again after the runtime has restarted. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Client {
    channel: Channel,
    pub(super) socket: Arc<Path>,
}

impl Client {
    pub(crate) fn new(socket: &Path) -> Self {
        let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display()));
        Self { channel: endpoint.expect("the path of a socket is not parsed").connect_lazy(), socket: socket.into() }
    }

    pub(crate) fn runtime(&self) -> RuntimeServiceClient<Channel> {
        RuntimeServiceClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Makes a call of containerd's own API, in the containerd namespace `k8s.io`, which holds all that was created
    /// through CRI.
    pub(super) async fn call_containerd<Q, A>(&self, path: &'static str, message: Q) -> Result<A, Status>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        let mut grpc = Grpc::new(self.channel.clone());
        let mut request = Request::new(message);
        request.metadata_mut().insert("containerd-namespace", MetadataValue::from_static("k8s.io"));

        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        once(grpc.unary(request, PathAndQuery::from_static(path), ProstCodec::default())).await
    }

    pub(crate) fn images(&self) -> ImageServiceClient<Channel> {
        ImageServiceClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }
}

/// Whether a call has failed because the runtime is down or starting. The call may have had its effect nevertheless.
pub(crate) fn is_unavailable(status: &Status) -> bool {
    // `Error::source` is set only for an error of the connection, and not for an error that the runtime has returned.
    std::error::Error::source(status).is_some()
        || matches!(status.code(), Code::Unavailable | Code::Cancelled)
        || status.message().contains("server is not initialized yet")
}

/// Makes a call once, with a timeout.
pub(super) async fn once<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
    let answer = timeout(CALL_TIMEOUT, call).await;
    answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("the runtime does not answer"))).map(Response::into_inner)
}

/// Makes an idempotent call, and repeats it while the runtime is unavailable, until the timeout.
pub(super) async fn repeated<T, F>(call: impl Fn() -> F) -> Result<T, Status>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    once(Box::pin(async move {
        loop {
            match call().await {
                Err(status) if is_unavailable(&status) => {}
                answer => return answer,
            }
            sleep(RETRY_INTERVAL).await;
        }
    }))
    .await
}

/// Runs `steps`, which must begin by listing what exists, and repeats them while the runtime is unavailable or busy.
/// The runtime may be busy with a call of an agent that was killed: the object of that call is not listed yet, but its
/// name is taken.
pub(super) async fn settle<T, F>(steps: impl Fn() -> F) -> Result<T, Status>
where
    F: Future<Output = Result<T, Status>>,
{
    let is_busy = |status: &Status| BUSY.iter().any(|words| status.message().contains(words));
    let deadline = Instant::now() + SETTLE_TIMEOUT;

    loop {
        match Box::pin(steps()).await {
            Err(status) if (is_unavailable(&status) || is_busy(&status)) && Instant::now() < deadline => {}
            result => return result,
        }
        sleep(RETRY_INTERVAL).await;
    }
}
