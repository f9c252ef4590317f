//! `CONNECT IP:PORT`: connects the control plane to an address in the node's network, such as the endpoint of a Service
//! without a selector. The control plane has checked that a host can have the address.

use std::net::SocketAddr;
use std::time::Duration;

use http::{Request, StatusCode};
use hyper::body::Incoming;
use quilt_streams::{Answer, IDLE_TIMEOUT, refusal, relay};
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use super::port_forward::describe_error;
use super::switch;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Answers the request, and serves the connection in a task. The error is the response that refuses the request.
pub(super) async fn accept(permit: OwnedSemaphorePermit, request: Request<Incoming>) -> Result<Answer, Answer> {
    let address = request.uri().authority().and_then(|authority| authority.as_str().parse::<SocketAddr>().ok());
    let address = address.ok_or_else(|| refusal(StatusCode::BAD_REQUEST, "expected CONNECT IP:PORT"))?;

    let dialled = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await.unwrap_or_else(|late| Err(late.into()));
    let server = dialled.and_then(|server| server.set_nodelay(true).map(|()| server));
    let server = server.map_err(|error| {
        refusal(StatusCode::BAD_GATEWAY, &format!("dial tcp {address}: {}", describe_error(&error)))
    })?;

    switch(request, move |io| async move {
        relay(io, server, IDLE_TIMEOUT, |_| ()).await;
        drop(permit);
    });
    Ok(Answer::default())
}
