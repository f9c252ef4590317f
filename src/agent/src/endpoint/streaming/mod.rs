//! Connects clients to containers for `exec`, `attach` and port forwarding, under the paths of a kubelet.
//!
//! ```text
//! request ─► Call ─► wire protocol, by the header `Upgrade` ─► Streams ─► Call::run ─► Outcome
//! ```
//!
//! A wire protocol from `quilt-streams`, SPDY or WebSocket, answers the request and upgrades the connection. Then it
//! passes the client's [`Streams`] to [`Call::run`], and sends the [`Outcome`] to the client. A command keeps running
//! when its client has disconnected. The protocols and the containers know nothing of each other.

mod connect;
mod port_forward;
mod request;

use std::sync::Arc;

use http::{Request, StatusCode};
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use quilt_streams::{Answer, Outcome, Streams, Wanted, refusal, spdy, websocket};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::{Instrument, debug};

use crate::runtime::ClientRequest;
use crate::runtime::Exit;
use crate::supervisor::{PodState, Pods, RunningContainer};
use request::StreamRequest;

/// The limit of parallel connections to containers. Each connection has a few buffers, and usually a process.
const CONNECTIONS_MAX: usize = 256;

/// An accepted request to run a command in a container, or to attach to it.
struct Call {
    wanted: Wanted,
    container: Arc<RunningContainer>,
    /// The command to run. `None` to attach the client to the container.
    arguments: Option<Vec<String>>,
    permit: OwnedSemaphorePermit,
}

impl Call {
    /// Returns when the command has ended, or the client is detached from the container.
    async fn run(self, streams: Streams) -> Outcome {
        // The permit that counts towards `CONNECTIONS_MAX` is released as soon as the client disconnects, because its
        // command may run for ever.
        let client_left = streams.client_left();
        let permit = self.permit;
        tokio::spawn(async move {
            client_left.await;
            drop(permit);
        });

        let exited = match &self.arguments {
            Some(arguments) => self.container.exec(arguments, self.wanted.terminal, streams).await.map(Exit::code),
            None => self.container.attach(streams).await.map(|()| 0),
        };

        match exited {
            Ok(code) => Outcome::Exited { code, command: self.arguments.as_deref().unwrap_or_default().join(" ") },
            Err(error) => Outcome::Failed(error.to_string()),
        }
    }
}

/// Answers requests for connections to containers. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Streaming {
    pods: Arc<Pods>,
    permits: Arc<Semaphore>,
}

impl Streaming {
    pub(crate) fn new(pods: Arc<Pods>) -> Self {
        Self { pods, permits: Arc::new(Semaphore::new(CONNECTIONS_MAX)) }
    }

    /// Answers an authenticated request. After a 101, a task serves the connection.
    pub(crate) fn respond(&self, request: Request<Incoming>) -> Answer {
        self.accept(request).unwrap_or_else(|refusal| refusal)
    }

    /// Answers an authenticated `CONNECT`.
    pub(crate) async fn connect(&self, request: Request<Incoming>) -> Answer {
        let accepted = async {
            self.admit_connection()?;
            connect::accept(self.permit()?, request).await
        };
        accepted.await.unwrap_or_else(|refusal| refusal)
    }

    fn admit_connection(&self) -> Result<(), Answer> {
        let admitted = self.pods.runtime.admit_client(ClientRequest::Connection);
        admitted.map_err(|text| refusal(StatusCode::NOT_IMPLEMENTED, text))
    }

    fn accept(&self, request: Request<Incoming>) -> Result<Answer, Answer> {
        if let Some((namespace, name, uid)) = port_forward::parse(request.uri().path()) {
            let state = self.pod(namespace, name, uid)?;
            let _span = state.pod().create_span().entered();
            return port_forward::accept(state, self.permit()?, request);
        }

        let call = self.parse_call(&request)?;
        let _span = call.container.state.pod().create_span().entered();
        if websocket::is_requested(request.headers()) {
            let answer = websocket::handshake(request.method(), request.headers(), &websocket::COMMANDS)?;
            let dialect = websocket::Dialect::from_answer(&answer);
            switch(request, move |io| async move {
                websocket::serve(io, dialect, call.wanted, |streams| call.run(streams)).await;
            });
            return Ok(answer);
        }

        let (answer, protocol) = spdy::handshake(request.headers(), &spdy::COMMANDS)?;
        switch(request, move |io| async move {
            spdy::serve(io, protocol, call.wanted, |streams| call.run(streams)).await;
        });
        Ok(answer)
    }

    fn parse_call(&self, request: &Request<Incoming>) -> Result<Call, Answer> {
        let uri = request.uri();
        let parsed = StreamRequest::parse(uri.path(), uri.query().unwrap_or_default());
        let parsed = parsed.ok_or_else(|| refusal(StatusCode::NOT_FOUND, "404 page not found"))?;
        let StreamRequest { namespace, pod, uid, container, arguments, wanted } =
            parsed.map_err(|wrong| refusal(StatusCode::BAD_REQUEST, &wrong))?;

        let Some(container) = self.pod(&namespace, &pod, &uid)?.running(&container) else {
            return Err(refusal(StatusCode::NOT_FOUND, &format!("container not found ({container:?})")));
        };
        Ok(Call { wanted, container, arguments, permit: self.permit()? })
    }

    fn pod(&self, namespace: &str, name: &str, uid: &str) -> Result<Arc<PodState>, Answer> {
        // The uid is checked, because another cluster may have a pod of the same name, and a Node with this address.
        let state = self.pods.find(namespace, name).filter(|state| state.pod().uid == uid);
        let state = state.ok_or_else(|| refusal(StatusCode::NOT_FOUND, "pod does not exist"))?;

        self.admit_connection()?;
        Ok(state)
    }

    fn permit(&self) -> Result<OwnedSemaphorePermit, Answer> {
        Arc::clone(&self.permits).try_acquire_owned().map_err(|_full| {
            let text = format!("this node has {CONNECTIONS_MAX} connections to containers, which is the limit");
            refusal(StatusCode::TOO_MANY_REQUESTS, &text)
        })
    }
}

/// Serves the connection in a task, once the HTTP upgrade has completed.
fn switch<F: Future<Output = ()> + Send>(
    request: Request<Incoming>,
    serve: impl FnOnce(TokioIo<Upgraded>) -> F + Send + 'static,
) {
    let connection = async move {
        match hyper::upgrade::on(request).await {
            Ok(io) => serve(TokioIo::new(io)).await,
            Err(error) => debug!(%error, "a client did not switch its protocol"),
        }
    };
    tokio::spawn(connection.in_current_span());
}
