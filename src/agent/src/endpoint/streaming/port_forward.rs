//! Forwards connections of a client to ports of a pod.
//!
//! Each connection is a pair of SPDY streams: one for its data, and one for the text of an error. The SPDY connection
//! may be inside a WebSocket. Clients without SPDY name their ports in the request, and get one connection to each.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, StatusCode};
use hyper::body::Incoming;
use quilt_streams::spdy::{self, Connection, Stream};
use quilt_streams::{Answer, refusal, websocket};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::Instrument;

use crate::endpoint::streaming::switch;
use crate::supervisor::PodState;

/// How long a client may take to open the second stream of a pair.
const PAIR_TIMEOUT: Duration = Duration::from_secs(30);

/// Answers the request, and serves the connection in a task. The error is the response that refuses the request.
pub(super) fn accept(
    pod: Arc<PodState>,
    permit: OwnedSemaphorePermit,
    request: Request<Incoming>,
) -> Result<Answer, Answer> {
    let is_websocket = websocket::is_requested(request.headers());
    if is_websocket && websocket::offered(request.headers()).all(|offered| offered != websocket::PORT_FORWARD) {
        let known = [&[websocket::PORT_FORWARD][..], &websocket::PORTS[..]].concat();
        let answer = websocket::handshake(request.method(), request.headers(), &known)?;
        let dialect = websocket::Dialect::from_answer(&answer);
        let ports = ports(request.uri().query().unwrap_or_default()).ok_or_else(|| {
            let text = format!("the parameter ports must name 1 to {} ports from 1 to 65535", websocket::PORTS_MAX);
            refusal(StatusCode::BAD_REQUEST, &text)
        })?;

        switch(request, move |io| async move {
            websocket::serve_ports(io, dialect, &ports, |port| dial(&pod, None, port)).await;
            drop(permit);
        });
        return Ok(answer);
    }

    let answer = if is_websocket {
        websocket::handshake(request.method(), request.headers(), &[websocket::PORT_FORWARD])?
    } else {
        spdy::handshake(request.headers(), &[spdy::PORT_FORWARD])?.0
    };
    switch(request, move |io| async move {
        if is_websocket {
            let (inner, carry) = websocket::tunnel(io);
            tokio::join!(carry, serve(inner, &pod));
        } else {
            serve(io, &pod).await;
        }
        drop(permit);
    });
    Ok(answer)
}

/// Splits the path `/portForward/{namespace}/{pod}/{uid}` into its three parts.
pub(super) fn parse(path: &str) -> Option<(&str, &str, &str)> {
    let mut parts = path.strip_prefix("/portForward/")?.split('/');
    let place = (parts.next()?, parts.next()?, parts.next()?);
    parts.next().is_none().then_some(place)
}

/// The ports in a query such as `port=80,443`; `None` if it names none, too many, or an invalid one.
fn ports(query: &str) -> Option<Vec<u16>> {
    let mut ports = Vec::new();
    for (_, list) in form_urlencoded::parse(query.as_bytes()).filter(|(name, _)| name == "port") {
        for port in list.split(',') {
            ports.push(port.parse().ok().filter(|port| *port > 0)?);
        }
    }
    (1..=websocket::PORTS_MAX).contains(&ports.len()).then_some(ports)
}

/// The purpose of a stream, as the client states it in the stream's headers.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Purpose {
    /// An ID that both streams of a pair share.
    pair: String,
    port: u16,
    is_data: bool,
}

impl Purpose {
    fn from_stream(stream: &Stream) -> Option<Self> {
        let port = stream.headers.get("port")?.parse::<u16>().ok().filter(|port| *port > 0)?;
        let is_data = match stream.headers.get("streamtype")? {
            "data" => true,
            "error" => false,
            _ => return None,
        };

        // Old clients send no ID for the pair. They open the error stream just before the data stream, so the error
        // stream's ID can identify the pair.
        let id = stream.writer.id();
        let first = if is_data { id.saturating_sub(2) } else { id };
        let pair = stream.headers.get("requestid").map_or_else(|| first.to_string(), str::to_owned);
        Some(Self { pair, port, is_data })
    }
}

async fn serve(io: impl AsyncRead + AsyncWrite + Send + 'static, pod: &Arc<PodState>) {
    let mut connection = Connection::start(io);
    let mut forwards = JoinSet::new();
    // Streams that wait for the other one of their pair.
    let mut waiting: HashMap<String, oneshot::Sender<(Stream, Purpose)>> = HashMap::new();

    loop {
        let stream = tokio::select! {
            stream = connection.next() => stream,
            Some(_ended) = forwards.join_next() => continue,
        };
        let Some(stream) = stream else { break };
        let Some(purpose) = Purpose::from_stream(&stream) else {
            let _gone = stream.writer.reset().await;
            continue;
        };

        let _gone = stream.writer.accept().await;
        match waiting.remove(&purpose.pair) {
            Some(first) => {
                if let Err((stream, _purpose)) = first.send((stream, purpose)) {
                    let _gone = stream.writer.reset().await;
                }
            }
            None => {
                waiting.retain(|_pair, first| !first.is_closed());
                let (sender, second) = oneshot::channel();
                waiting.insert(purpose.pair.clone(), sender);
                forwards.spawn(forward(pod.clone(), (stream, purpose), second).in_current_span());
            }
        }
    }

    // Wait for the forwarding tasks to finish, so that the ports still get what the client has sent.
    drop(connection);
    while forwards.join_next().await.is_some() {}
}

/// Serves a pair of streams.
async fn forward(pod: Arc<PodState>, first: (Stream, Purpose), second: oneshot::Receiver<(Stream, Purpose)>) {
    let (stream, purpose) = first;
    let second = tokio::select! {
        biased;
        second = timeout(PAIR_TIMEOUT, second) => second,
        () = stream.gone.wait() => return,
    };

    let (data, errors) = match second {
        Ok(Ok((second, other))) if other.port == purpose.port && other.is_data != purpose.is_data => {
            if purpose.is_data { (stream, second) } else { (second, stream) }
        }
        Ok(Ok((second, _no_pair))) => {
            let _gone = (stream.writer.reset().await, second.writer.reset().await);
            return;
        }
        _ => {
            let _gone = stream.writer.reset().await;
            return;
        }
    };

    let address = data.headers.get(spdy::POD_ADDRESS).map(|_| pod.address());
    match dial(&pod, address, purpose.port).await {
        Ok(port) => spdy::forward(port, data, &errors.writer).await,
        Err(text) => {
            let _gone = errors.writer.write(text.into()).await;
            // Close both streams, because the client waits for the end of both.
            let _gone = (data.writer.finish().await, errors.writer.finish().await);
        }
    }
}

/// Connects to a port of the pod. The error is a text for the client.
async fn dial(pod: &PodState, address: Option<IpAddr>, port: u16) -> Result<TcpStream, String> {
    let stream = pod.dial(address, port).await.and_then(|stream| stream.set_nodelay(true).map(|()| stream));
    stream.map_err(|error| {
        let host = address.map_or_else(|| "localhost".to_owned(), |address| address.to_string());
        format!(
            "error forwarding port {port} to pod {}: failed to connect to {host}:{port} inside the pod: {}",
            pod.pod().uid,
            describe_error(&error)
        )
    })
}

/// Describes a connection error. For the common errors, the text leaves out the operating system's error number.
pub(super) fn describe_error(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
        io::ErrorKind::TimedOut => "connection timed out".to_owned(),
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_name_their_ports() {
        assert_eq!(ports("port=80%2C443&other=1&port=8080"), Some(vec![80, 443, 8080]));
        for wrong in ["", "port=", "port=0", "port=65536", "port=80,web", &"port=1&".repeat(129)] {
            assert_eq!(ports(wrong), None, "{wrong}");
        }
    }
}
