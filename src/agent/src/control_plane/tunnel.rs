//! Keeps the node's *tunnel* open: a connection to one replica, in which all replicas open streams to the node.
//!
//! The tunnel is a connection of its own, so its transfers hold up no heartbeat. It follows the heartbeats to another
//! replica, because they are the first to notice that a replica hangs. The old tunnel stays until its streams have ended.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use quilt_api_types::service::ErrorBody;
use quilt_streams::tunnel::{self, PROTOCOL, Stream};
use reqwest::header::SEC_WEBSOCKET_PROTOCOL;
use reqwest::{Client, Response, StatusCode, Upgraded};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info, warn};

use crate::control_plane::client::{ControlPlane, RetryBackoff};
use crate::control_plane::replicas::{PROBE_TIMEOUT, Replica, root_cause};
use crate::control_plane::session::Session;

/// How long attempts must have failed before the node reports a problem. It is far longer than an election.
const PROBLEM_DELAY: Duration = Duration::from_secs(10);
/// A tunnel that ends sooner counts as a failed attempt. So a proxy that cuts each tunnel causes no busy loop.
const LIFETIME_MIN: Duration = Duration::from_secs(1);
/// The pause after a round in which every replica lacked tunnels.
const OUTDATED_PAUSE: Duration = Duration::from_secs(10);

/// Why a replica has no tunnel to this node.
#[derive(Debug, thiserror::Error)]
enum TunnelError {
    #[error("{0}")]
    Unreachable(String),
    #[error("it runs an earlier release, which has no tunnels")]
    Outdated,
    #[error("it answered {status}{detail}")]
    Refused { status: StatusCode, detail: String },
    #[error("the connection was closed at once")]
    Closed,
}

impl From<reqwest::Error> for TunnelError {
    fn from(error: reqwest::Error) -> Self {
        Self::Unreachable(root_cause(&error))
    }
}

type Failures = Vec<(Arc<Replica>, TunnelError)>;

pub(crate) struct TunnelKeeper {
    pub(crate) control: ControlPlane,
    pub(crate) session: Session,
    /// Gets the reason for which the tunnel cannot be opened, and `None` once it is open.
    pub(crate) problem: watch::Sender<Option<String>>,
}

impl TunnelKeeper {
    /// Passes the streams that replicas open to `accept`. Never completes.
    pub(crate) async fn run(self, accept: impl Fn(Stream) + Clone + Send + 'static) {
        let mut in_use = self.control.replicas.watch_in_use();
        let mut tunnels = JoinSet::new();
        let mut backoff = RetryBackoff::default();
        let mut failing_since = None;

        loop {
            while tunnels.try_join_next().is_some() {}
            in_use.mark_unchanged();

            let opened = tokio::select! {
                opened = self.open_first() => opened,
                // The replica that is being tried may hang, and the heartbeats have found one that works.
                Ok(()) = in_use.changed() => continue,
            };
            let failures = match opened {
                Ok((replica, connection)) => {
                    match self.keep(&replica, connection, accept.clone(), &mut tunnels, &mut in_use).await {
                        Ok(()) => {
                            backoff.reset();
                            failing_since = None;
                            continue;
                        }
                        Err(error) => vec![(replica, error)],
                    }
                }
                Err(failures) => failures,
            };

            // Replicas without tunnels dial the node, as they always have.
            if failures.iter().all(|(_, error)| matches!(error, TunnelError::Outdated)) {
                let _has_changed = timeout(OUTDATED_PAUSE, in_use.changed()).await;
                continue;
            }

            if failing_since.get_or_insert_with(Instant::now).elapsed() >= PROBLEM_DELAY {
                self.report_problem(&failures);
            }
            tokio::select! {
                () = backoff.wait() => {}
                Ok(()) = in_use.changed() => {}
            }
        }
    }

    /// Serves a tunnel in a task of `tunnels`. Returns when it has ended, or when the heartbeats have gone to another
    /// replica.
    async fn keep(
        &self,
        replica: &Replica,
        connection: Upgraded,
        accept: impl Fn(Stream) + Send + 'static,
        tunnels: &mut JoinSet<()>,
        in_use: &mut watch::Receiver<Option<String>>,
    ) -> Result<(), TunnelError> {
        debug!(replica = %replica.url, "the tunnel is open");
        let opened_at = Instant::now();
        // When this function returns, the dropped sender retires the tunnel.
        let (_current, retired) = oneshot::channel::<()>();
        let (end, ended) = oneshot::channel();
        tunnels.spawn(async move { drop(end.send(tunnel::serve(connection, accept, retired.map(drop)).await)) });

        let moved = async { while in_use.changed().await.is_ok() && in_use.borrow().as_ref() == Some(&replica.url) {} };
        let succeeded = async {
            sleep(LIFETIME_MIN).await;
            if self.problem.send_if_modified(|problem| problem.take().is_some()) {
                info!(replica = %replica.url, "the tunnel is open again");
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            ended = ended => debug!(replica = %replica.url, ?ended, "the tunnel has ended"),
            () = moved => return Ok(()),
            () = succeeded => {}
        }

        if opened_at.elapsed() < LIFETIME_MIN { Err(TunnelError::Closed) } else { Ok(()) }
    }

    /// Tries the replicas in turn, beginning with that of the heartbeats.
    async fn open_first(&self) -> Result<(Arc<Replica>, Upgraded), Failures> {
        let client = self.control.build_bulk_client();
        let mut failures = Vec::new();

        for replica in self.control.replicas.by_preference(&[]) {
            let attempt = async { self.open(&client.clone().map_err(TunnelError::Unreachable)?, &replica).await };
            match timeout(replica.scale_timeout(PROBE_TIMEOUT), attempt).await {
                Ok(Ok(connection)) => return Ok((replica, connection)),
                Ok(Err(error)) => failures.push((replica, error)),
                Err(_elapsed) => failures.push((replica, TunnelError::Unreachable("timeout".into()))),
            }
        }

        Err(failures)
    }

    async fn open(&self, client: &Client, replica: &Replica) -> Result<Upgraded, TunnelError> {
        let mut request = self.session.request_tunnel(client, &replica.url);
        let headers = tunnel::list_request_headers().map_err(|error| TunnelError::Unreachable(error.to_string()))?;
        for (name, value) in headers {
            request = request.header(name, value);
        }

        let response = request.send().await?;
        let is_tunnel = response.headers().get(SEC_WEBSOCKET_PROTOCOL).is_some_and(|chosen| chosen == PROTOCOL);
        if response.status() != StatusCode::SWITCHING_PROTOCOLS || !is_tunnel {
            return Err(read_refusal(response).await);
        }
        Ok(response.upgrade().await?)
    }

    /// Reports the first failure of a replica that has answered, or else the first failure. Learned addresses are often
    /// unreachable, and say little.
    fn report_problem(&self, failures: &Failures) {
        let answered = failures.iter().find(|(_, error)| matches!(error, TunnelError::Refused { .. }));
        let Some((replica, error)) = answered.or_else(|| failures.first()) else { return };
        let text = format!(
            "logs, exec and webhooks work only if the replicas can dial this node, because it has no tunnel to {}: {error}",
            replica.url
        );

        // The first reason stays, so that changing reasons do not make each heartbeat a write.
        if self.problem.borrow().is_none() {
            warn!("{text}");
            self.problem.send_replace(Some(text));
        }
    }
}

/// Describes a response that is not the upgrade. Only the first part of its body is read, which has all of an error of
/// the control plane.
async fn read_refusal(mut response: Response) -> TunnelError {
    let status = response.status();
    let body = response.chunk().await.ok().flatten().unwrap_or_default();
    let refusal = serde_json::from_slice::<ErrorBody>(&body).ok().filter(|refusal| !refusal.error.is_empty());

    let detail = match refusal {
        Some(_) if status == StatusCode::NOT_FOUND => return TunnelError::Outdated,
        Some(ErrorBody { error, hint: Some(hint), .. }) => format!(": {error} ({hint})"),
        Some(ErrorBody { error, .. }) => format!(": {error}"),
        None => "; a proxy on the way must pass on WebSockets".to_owned(),
    };
    TunnelError::Refused { status, detail }
}
