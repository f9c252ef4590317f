//! Connections of clients to containers, under the paths of a kubelet.
//!
//! ```text
//! request ─► Call ─► wire protocol, by the header `Upgrade` ─► Streams ─► Call::run ─► Outcome
//! ```
//!
//! A wire protocol answers the request and switches the connection. Then it passes the client's [`Streams`] to
//! [`Call::run`], and sends the [`Outcome`] to the client. When the client is gone, it drops the future, which ends the
//! command. It knows nothing of containers, and they know nothing of it.

mod outcome;
mod port_forward;
mod request;
mod spdy;
mod websocket;

use std::sync::Arc;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, UPGRADE};
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::runtime::process::PodCommands;
use crate::status::ContainerState;
use crate::sync::{PodEntry, PodTable};

pub(crate) use outcome::Outcome;
use request::StreamRequest;

/// Connections to containers at a time. Each has a few buffers, and mostly a process.
const CONNECTIONS_MAX: usize = 256;
/// Bytes that wait in each stream.
pub(crate) const BUFFER_BYTES: usize = 64 << 10;

pub(crate) type Input = Box<dyn AsyncRead + Send + Unpin>;
pub(crate) type Output = Box<dyn AsyncWrite + Send + Unpin>;
pub(crate) type Answer = Response<Full<Bytes>>;

/// The client's side of a command. A stream that it did not ask for is `None`.
pub(crate) struct Streams {
    /// Its end is the end of the command's standard input.
    pub(crate) stdin: Option<Input>,
    pub(crate) stdout: Option<Output>,
    /// Always `None` with a terminal.
    pub(crate) stderr: Option<Output>,
    /// The size of the client's terminal, whenever it changes.
    pub(crate) size: watch::Receiver<TerminalSize>,
}

/// In characters; 0 if it is not known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
pub(crate) struct TerminalSize {
    #[serde(rename = "Width")]
    pub(crate) columns: u16,
    #[serde(rename = "Height")]
    pub(crate) rows: u16,
}

impl TerminalSize {
    /// Longest message with a size.
    const MESSAGE_MAX: usize = 1 << 10;

    /// The size in a message of a client.
    fn parse(message: &[u8]) -> Option<Self> {
        serde_json::from_slice(message).ok()
    }
}

/// Which streams a client asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Wanted {
    pub(crate) stdin: bool,
    pub(crate) stdout: bool,
    pub(crate) stderr: bool,
    pub(crate) terminal: bool,
}

/// A command that a client may run in a container, or the container itself.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) wanted: Wanted,
    container: String,
    /// `None` to attach the client to the container.
    arguments: Option<Vec<String>>,
    commands: PodCommands,
    _permit: OwnedSemaphorePermit,
}

impl Call {
    /// Returns when the command or the container has ended. Dropping the future kills the command, or detaches the client.
    pub(crate) async fn run(&self, streams: Streams) -> Outcome {
        match &self.arguments {
            Some(arguments) => self.commands.exec(&self.container, arguments, self.wanted.terminal, streams).await,
            None => self.commands.attach(&self.container, streams).await,
        }
    }
}

/// Answers requests for connections to containers. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Streaming {
    pods: PodTable,
    permits: Arc<Semaphore>,
}

impl Streaming {
    pub(crate) fn new(pods: PodTable) -> Self {
        Self { pods, permits: Arc::new(Semaphore::new(CONNECTIONS_MAX)) }
    }

    /// Answers an authenticated request. After a 101, a task serves the connection.
    pub(crate) fn respond(&self, request: Request<Incoming>) -> Answer {
        if let Some((namespace, name, uid)) = port_forward::parse(request.uri().path()) {
            let accepted = self.pod(namespace, name, uid).and_then(|(pod, _)| Ok((pod, self.permit()?)));
            return match accepted {
                Ok((pod, permit)) => port_forward::accept(pod, permit, request),
                Err(refusal) => refusal,
            };
        }
        let call = match self.call(&request) {
            Ok(call) => call,
            Err(refusal) => return refusal,
        };
        let protocol = request.headers().get(UPGRADE).and_then(|value| value.to_str().ok()).unwrap_or_default();
        if protocol.eq_ignore_ascii_case("websocket") {
            return websocket::accept(call, request);
        }
        spdy::accept(call, request)
    }

    fn call(&self, request: &Request<Incoming>) -> Result<Call, Answer> {
        let uri = request.uri();
        let parsed = StreamRequest::parse(uri.path(), uri.query().unwrap_or_default());
        let parsed = parsed.ok_or_else(|| refusal(StatusCode::NOT_FOUND, "404 page not found"))?;
        let StreamRequest { namespace, pod, uid, container, arguments, wanted } =
            parsed.map_err(|wrong| refusal(StatusCode::BAD_REQUEST, &wrong))?;
        let (entry, commands) = self.pod(&namespace, &pod, &uid)?;
        let is_running = {
            let seen = entry.observed.borrow();
            seen.records().any(|it| it.name == container && matches!(it.state, ContainerState::Running { .. }))
        };
        if !is_running {
            return Err(refusal(StatusCode::NOT_FOUND, &format!("container not found ({container:?})")));
        }
        Ok(Call { wanted, container, arguments, commands, _permit: self.permit()? })
    }

    fn pod(&self, namespace: &str, name: &str, uid: &str) -> Result<(PodEntry, PodCommands), Answer> {
        // Another cluster may have a pod of the same name, and a Node with the address of this one.
        let entry = self.pods.find(namespace, name).filter(|entry| entry.uid == uid);
        let entry = entry.ok_or_else(|| refusal(StatusCode::NOT_FOUND, "pod does not exist"))?;
        let commands = entry.commands.clone().ok_or_else(|| {
            refusal(
                StatusCode::NOT_IMPLEMENTED,
                "this node only simulates its pods: there is no container to connect to",
            )
        })?;
        Ok((entry, commands))
    }

    fn permit(&self) -> Result<OwnedSemaphorePermit, Answer> {
        Arc::clone(&self.permits).try_acquire_owned().map_err(|_full| {
            let text = format!("this node has {CONNECTIONS_MAX} connections to containers, which is the limit");
            refusal(StatusCode::TOO_MANY_REQUESTS, &text)
        })
    }
}

/// Clients show the text to their user.
pub(crate) fn refusal(status: StatusCode, text: &str) -> Answer {
    let mut answer = Response::new(Full::new(Bytes::copy_from_slice(text.as_bytes())));
    *answer.status_mut() = status;
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    answer
}
