//! Probes by gRPC's health protocol, `grpc.health.v1`, without TLS.

use std::time::Duration;

use http::uri::PathAndQuery;
use quilt_values::well_known::KUBERNETES_VERSION;
use tokio::time::{Instant, timeout_at};
use tonic::client::Grpc;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use crate::supervisor::probe::action::describe;

/// The names of the protocol's `ServingStatus` values, indexed by their numbers.
const STATES: [&str; 4] = ["UNKNOWN", "SERVING", "NOT_SERVING", "SERVICE_UNKNOWN"];

/// Asks the server at `address` for the health of a service. An empty `service` means the whole server.
pub(super) async fn check(address: &str, service: &str, limit: Duration) -> Result<(), String> {
    let deadline = Instant::now() + limit;
    let seconds = limit.as_secs();

    let (major, minor) = KUBERNETES_VERSION;
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .and_then(|endpoint| endpoint.user_agent(format!("kube-probe/{major}.{minor}")))
        .map_err(|error| describe(&error))?;
    let channel = match timeout_at(deadline, endpoint.connect()).await {
        Ok(connected) => connected
            .map_err(|error| format!("error: failed to connect service at {address:?}: {}", describe(&error)))?,
        Err(_elapsed) => return Err(format!("timeout: failed to connect service {address:?} within {seconds}s")),
    };

    let call = async {
        let mut client = Grpc::new(channel);
        client.ready().await.map_err(|error| Status::unavailable(describe(&error)))?;
        // The request and the response each have one field with the number 1. So prost's wrapper messages for a string
        // and for a number can stand in for them.
        let codec = ProstCodec::<String, u32>::default();
        let path = PathAndQuery::from_static("/grpc.health.v1.Health/Check");
        client.unary(Request::new(service.to_owned()), path, codec).await
    };

    match timeout_at(deadline, call).await {
        Ok(Ok(response)) => match STATES.get(response.into_inner() as usize).unwrap_or(&STATES[0]) {
            &"SERVING" => Ok(()),
            state => Err(format!("service unhealthy (responded with {state:?})")),
        },
        Ok(Err(status)) if status.code() == Code::Unimplemented => Err(format!(
            "error: this server does not implement the grpc health protocol (grpc.health.v1.Health): {}",
            status.message()
        )),
        Ok(Err(status)) => Err(format!(
            "error: health rpc probe failed: rpc error: code = {:?} desc = {}",
            status.code(),
            status.message()
        )),
        Err(_elapsed) => Err(format!("timeout: health rpc did not complete within {seconds}s")),
    }
}
