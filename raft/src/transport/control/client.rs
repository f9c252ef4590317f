//! The client side of a control connection, which carries votes, heartbeats and pings between two replicas. The client
//! connects at once, reconnects whenever the connection is lost, and is shared by all callers.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use futures::future::{AbortHandle, Either, abortable, select};
use openraft::Instant as _;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::{mpsc, oneshot};

use super::frame::{self, Reader};
use crate::base::host::watch;
use crate::base::peer::control_frame::Body;
use crate::base::peer::{ControlFrame, Hello};
use crate::base::types::TypeConfig;
use crate::transport::SILENCE_MAX;
use crate::transport::dials::Dials;
use crate::transport::wire::{self, PeerStream, Tls};

/// The bounds of the exponential backoff between attempts: short at first, since a peer that restarts is back within a
/// second.
const RETRY_MIN: Duration = Duration::from_millis(20);
const RETRY_MAX: Duration = Duration::from_secs(1);
/// The first pause after a connection was lost, while it is not known whether the peer's process has ended. The pause
/// is short because the listener of an ending process may close only a moment after that process's connections.
const RETRY_UNDECIDED: Duration = Duration::from_millis(1);
/// Maximum number of requests queued for sending.
const OUTGOING_MAX: usize = 256;
/// Maximum number of requests awaiting an answer.
const PENDING_MAX: usize = 4_096;

/// Why a request failed.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum CallError {
    /// There is no connection, or it was lost.
    #[error("not connected")]
    NotConnected,
    /// [`PENDING_MAX`] or [`OUTGOING_MAX`] is reached.
    #[error("too many requests are pending: limit {0} is reached")]
    Overloaded(&'static str),
    /// The peer could not carry out the request, for this reason.
    #[error("{0}")]
    Failed(String),
}

/// What a client needs to connect.
pub(crate) struct Dial {
    pub(crate) address: String,
    pub(crate) hello: Hello,
    pub(crate) tls: Arc<Tls>,
    pub(crate) dials: Dials,
    /// Receives the peer's id when the peer closes or resets an open connection.
    pub(crate) resets: mpsc::UnboundedSender<u64>,
}

/// The callers that wait for an answer, by the id of their request.
type Pending = Arc<Mutex<HashMap<u64, oneshot::Sender<Body>>>>;

/// An open connection.
#[derive(Clone)]
struct Session {
    outgoing: mpsc::Sender<ControlFrame>,
    pending: Pending,
}

/// One peer's control connection.
pub(crate) struct Client {
    session: watch::Receiver<Option<Session>>,
    next: AtomicU64,
    is_refused: Arc<AtomicBool>,
    /// Aborts the task that keeps the connection open.
    connection_task: AbortHandle,
}

/// Removes a pending request when its caller stops waiting.
struct PendingGuard<'a> {
    pending: &'a Pending,
    id: u64,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.pending.lock().remove(&self.id);
    }
}

impl Client {
    /// Keeps a connection open until the client is dropped. Must be called on the runtime of the Raft thread.
    pub(crate) fn new(dial: Dial) -> Self {
        let (sender, session) = watch::channel(None);
        let is_refused = Arc::new(AtomicBool::new(false));
        let (dialled, connection_task) = abortable(keep_connected(dial, sender, Arc::clone(&is_refused)));
        TypeConfig::spawn(dialled);
        Self { session, next: AtomicU64::new(1), is_refused, connection_task }
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.session.borrow().is_some()
    }

    /// Whether the peer's host refused the last attempt to connect: nothing listens there.
    pub(crate) fn is_refused(&self) -> bool {
        self.is_refused.load(Ordering::Relaxed)
    }

    pub(crate) async fn wait_for_connection(&self) {
        // The sender lives as long as this client.
        let _ = self.session.clone().wait_for(Option::is_some).await;
    }

    /// Sends a request and awaits the answer; if there is no connection, awaits a connection first. Dropping the future
    /// cancels the request.
    pub(crate) async fn call(&self, body: Body) -> Result<Body, CallError> {
        let mut sessions = self.session.clone();
        let session = sessions.wait_for(Option::is_some).await.map_err(|_| CallError::NotConnected)?.clone();
        let session = session.ok_or(CallError::NotConnected)?;

        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let (answer, answered) = oneshot::channel();
        {
            let mut pending = session.pending.lock();
            if pending.len() >= PENDING_MAX {
                return Err(CallError::Overloaded("PENDING_MAX"));
            }
            pending.insert(id, answer);
        }
        let _pending = PendingGuard { pending: &session.pending, id };

        session.outgoing.try_send(ControlFrame { id, body: Some(body) }).map_err(|refused| match refused {
            mpsc::error::TrySendError::Full(_) => CallError::Overloaded("OUTGOING_MAX"),
            mpsc::error::TrySendError::Closed(_) => CallError::NotConnected,
        })?;

        match answered.await {
            Ok(Body::Failed(text)) => Err(CallError::Failed(text)),
            Ok(body) => Ok(body),
            Err(_) => Err(CallError::NotConnected),
        }
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.connection_task.abort();
    }
}

async fn keep_connected(dial: Dial, session: watch::Sender<Option<Session>>, is_refused: Arc<AtomicBool>) {
    let mut pause = RETRY_MIN;
    loop {
        let attempt = TypeConfig::timeout(SILENCE_MAX, dial.dials.attempt(connect(&dial))).await;
        let refused = matches!(&attempt, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused);
        is_refused.store(refused, Ordering::Relaxed);
        if refused {
            pause = pause.max(RETRY_MIN);
        }

        match attempt {
            Ok(Ok(stream)) => {
                let opened = TypeConfig::now();
                tracing::info!(peer = dial.hello.to, "control connection open");
                let why = run_session(stream, &session).await;
                session.send_replace(None);
                tracing::info!(peer = dial.hello.to, %why, "control connection closed");

                // Report every end but a timeout as a reset: either a read or a write may be the first to find that the
                // peer has closed the connection. A timeout is not reported, because silence does not show that the
                // peer's process has ended.
                if why.kind() != io::ErrorKind::TimedOut {
                    // The receiver is dropped when this replica stops.
                    let _ = dial.resets.send(dial.hello.to);
                }

                if opened.elapsed() >= RETRY_MIN {
                    // Reconnect at once: the attempt shows whether the peer's process has ended, and an election may be
                    // waiting for that proof.
                    pause = RETRY_UNDECIDED;
                    continue;
                }
                pause = RETRY_MIN;
            }
            Ok(Err(error)) => tracing::debug!(peer = dial.hello.to, %error, "cannot open a control connection"),
            Err(_) => {
                tracing::debug!(peer = dial.hello.to, "opening a control connection timed out");
                continue;
            }
        }

        TypeConfig::sleep(pause).await;
        pause = (pause * 2).min(RETRY_MAX);
    }
}

async fn connect(dial: &Dial) -> io::Result<PeerStream> {
    let stream = wire::control(&dial.tls, &dial.address, dial.hello.to).await?;
    introduce(stream, &dial.hello).await
}

/// Introduces this replica on a new connection, and returns the connection if the peer accepts.
pub(crate) async fn introduce(mut stream: PeerStream, hello: &Hello) -> io::Result<PeerStream> {
    let mut hello_frame = BytesMut::new();
    frame::put(&mut hello_frame, &ControlFrame { id: 0, body: Some(Body::Hello(hello.clone())) });
    stream.write_all(&hello_frame).await?;
    stream.flush().await?;

    // This temporary reader may buffer more than one frame, but loses none: no request has been sent yet, so the peer
    // sends nothing after its `Welcome`.
    match Reader::new(&mut stream).next().await?.body {
        Some(Body::Welcome(welcome)) if welcome.refused.is_empty() => Ok(stream),
        Some(Body::Welcome(welcome)) => Err(io::Error::new(io::ErrorKind::PermissionDenied, welcome.refused)),
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "the peer did not answer the introduction")),
    }
}

/// Exchanges requests and answers until the connection ends, and returns the reason.
async fn run_session(stream: PeerStream, session: &watch::Sender<Option<Session>>) -> io::Error {
    let (reading, writing) = tokio::io::split(stream);
    let (outgoing, requests) = mpsc::channel(OUTGOING_MAX);
    let pending = Pending::default();
    session.send_replace(Some(Session { outgoing, pending: Arc::clone(&pending) }));

    let reading = async {
        let mut reader = Reader::new(reading);
        loop {
            let frame = match TypeConfig::timeout(SILENCE_MAX, reader.next()).await {
                Ok(Ok(frame)) => frame,
                Ok(Err(error)) => return error,
                Err(_) => return io::Error::new(io::ErrorKind::TimedOut, "the peer sent nothing for too long"),
            };
            if let Some(body) = frame.body
                && let Some(asked) = pending.lock().remove(&frame.id)
            {
                // The caller may have stopped waiting.
                let _ = asked.send(body);
            }
        }
    };

    let reading = std::pin::pin!(reading);
    let writing = std::pin::pin!(write(writing, requests));
    let why = match select(reading, writing).await {
        Either::Left((why, _)) | Either::Right((why, _)) => why,
    };

    // Dropping the senders notifies the callers.
    pending.lock().clear();
    why
}

async fn write(mut stream: impl AsyncWrite + Unpin, mut requests: mpsc::Receiver<ControlFrame>) -> io::Error {
    let mut buffer = BytesMut::new();
    while let Some(request) = requests.recv().await {
        frame::put(&mut buffer, &request);
        while let Ok(request) = requests.try_recv() {
            frame::put(&mut buffer, &request);
        }

        let written = async {
            stream.write_all(&buffer).await?;
            stream.flush().await
        };
        if let Err(error) = written.await {
            return error;
        }
        buffer.clear();
    }
    io::ErrorKind::ConnectionAborted.into()
}
