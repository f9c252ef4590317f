//! [`Relay`]: the HTTP server on loopback that the backup program restic uses as its REST repository.
//!
//! It adds the node's token to each request, and forwards the request to a replica of the control plane, which accesses
//! the repository in an object store. The relay ends with the agent, so a restic that outlives the agent cannot change
//! the repository.

use std::convert::Infallible;
use std::io;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, RANGE};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use quilt_api_types::service::ErrorBody;
use quilt_api_types::volume_backups::Consistency;
use reqwest::Body;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::error::{RelayError, TaskError};
use super::stall::StallWatch;
use crate::control_plane::client::RetryBackoff;
use crate::control_plane::session::RepositoryClient;
use crate::host::identity;

const SNAPSHOT_BYTES_MAX: usize = 1 << 20;
/// The limit of open connections. Any user of the host can connect, and restic needs only a few.
const CONNECTIONS_MAX: usize = 64;
const ATTEMPTS: usize = 6;
const LIST_TYPE: &str = "application/vnd.x.restic.rest.v2";

/// A file in a directory listing of the repository.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct ListedFile {
    pub(super) name: String,
    pub(super) size: u64,
    /// The time of the last write, in Unix seconds by the clock of the object store. Replicas of quiltd 0.4.0 do not
    /// send it.
    pub(super) written_at: Option<u64>,
}

pub(super) struct Relay {
    client: RepositoryClient,
    /// A random text that must be the first segment of each request's path. It keeps out other users of the host.
    secret: String,
    /// The name and content of the snapshot file that restic has written. It is held back until the backup is complete.
    held: Mutex<Option<(String, Bytes)>>,
    /// The IDs of the snapshots that are left out when restic lists them.
    hidden: Mutex<Vec<String>>,
    pub(super) stalls: Arc<StallWatch>,
    /// The error of the last request that the relay has answered with a failure.
    pub(super) failure: watch::Sender<Option<RelayError>>,
    /// Whether a file was refused because the tenant has used up the space that its backups may take.
    pub(super) has_met_budget: AtomicBool,
    pub(super) downloaded_bytes: AtomicU64,
    pub(super) uploaded_bytes: AtomicU64,
}

impl Relay {
    /// Starts a relay, which serves until `tasks` is dropped. Also returns the repository URL for restic.
    pub(super) async fn start(client: RepositoryClient, tasks: &mut JoinSet<()>) -> io::Result<(Arc<Self>, String)> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let secret = identity::new_key().map_err(io::Error::other)?;
        let url = format!("rest:http://{}/{secret}/", listener.local_addr()?);

        let relay = Arc::new(Self {
            client,
            secret,
            held: Mutex::default(),
            hidden: Mutex::default(),
            stalls: Arc::default(),
            failure: watch::Sender::new(None),
            has_met_budget: AtomicBool::new(false),
            downloaded_bytes: AtomicU64::new(0),
            uploaded_bytes: AtomicU64::new(0),
        });

        tasks.spawn(Arc::clone(&relay).serve(listener));
        Ok((relay, url))
    }

    async fn serve(self: Arc<Self>, listener: TcpListener) {
        let mut connections = JoinSet::new();

        loop {
            tokio::select! {
                Some(_) = connections.join_next() => {}
                accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                    let Ok((stream, _)) = accepted else {
                        sleep(Duration::from_millis(100)).await;
                        continue;
                    };
                    let _only_slower = stream.set_nodelay(true);

                    let relay = Arc::clone(&self);
                    let service = service_fn(move |request| Arc::clone(&relay).answer(request));
                    let server = hyper::server::conn::http1::Builder::new();
                    connections.spawn(server.serve_connection(TokioIo::new(stream), service));
                }
            }
        }
    }

    async fn answer(self: Arc<Self>, request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
        let (parts, body) = request.into_parts();
        let (secret, file) = parts.uri.path().trim_start_matches('/').split_once('/').unwrap_or_default();

        let hash = |text: &str| ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
        // Hashes are compared, so that the duration of the comparison reveals nothing about the secret.
        if hash(secret).as_ref() != hash(&self.secret).as_ref() || file.contains(['.', '%', '\\']) {
            return Ok(respond(StatusCode::FORBIDDEN));
        }

        if parts.method == Method::POST && file.starts_with("snapshots/") {
            let Ok(content) = Limited::new(body, SNAPSHOT_BYTES_MAX).collect().await else {
                return Ok(respond(StatusCode::BAD_REQUEST));
            };
            *self.held() = Some((file.to_owned(), content.to_bytes()));
            return Ok(respond(StatusCode::OK));
        }

        let request = self.stalls.open_request();
        if parts.method == Method::GET && file == "snapshots/" {
            return Ok(self.list_visible_snapshots().await);
        }

        let headers = select_headers(&parts.headers);
        let sent_bytes = read_length(&headers);
        let stalls = Arc::clone(&self.stalls);
        let body = Body::wrap(body.map_frame(move |frame| {
            stalls.note_bytes();
            frame
        }));

        let mut answer = match self.send(parts.method, file, headers, body).await {
            Ok(Some(response)) => Response::<Body>::from(response),
            Ok(None) => return Ok(respond(StatusCode::NOT_FOUND)),
            Err(failure) => {
                self.failure.send_replace(Some(failure));
                return Ok(respond(StatusCode::BAD_GATEWAY));
            }
        };

        *answer.headers_mut() = select_headers(answer.headers());
        self.uploaded_bytes.fetch_add(sent_bytes, Ordering::Relaxed);
        self.downloaded_bytes.fetch_add(read_length(answer.headers()), Ordering::Relaxed);
        Ok(answer.map(|body| {
            Body::wrap(body.map_frame(move |frame| {
                request.note_bytes();
                frame
            }))
        }))
    }

    async fn list_visible_snapshots(&self) -> Response<Body> {
        let mut files = match self.list("snapshots").await {
            Ok(files) => files,
            Err(error) => {
                self.failure.send_replace(Some(RelayError::SnapshotsNotListed(Box::new(error))));
                return respond(StatusCode::BAD_GATEWAY);
            }
        };
        let hidden = self.hidden.lock().unwrap_or_else(PoisonError::into_inner);
        files.retain(|file| !hidden.contains(&file.name));

        let mut response = Response::new(serde_json::json!(files).to_string().into());
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(LIST_TYPE));
        response
    }

    /// Hides these snapshots from restic, and shows all others.
    pub(super) fn hide_snapshots(&self, ids: Vec<String>) {
        *self.hidden.lock().unwrap_or_else(PoisonError::into_inner) = ids;
    }

    /// Lists the files of one kind, such as `data`, `index` or `snapshots`.
    pub(super) async fn list(&self, kind: &str) -> Result<Vec<ListedFile>, RelayError> {
        let listed = self.request(Method::GET, &format!("{kind}/"), Bytes::new()).await?.unwrap_or_default();
        serde_json::from_slice(&listed)
            .map_err(|error| RelayError::InvalidList { kind: kind.to_owned(), reason: error.to_string() })
    }

    /// Sends one request, and tells `stalls` the outcome, so that it can detect an object store that fails or hangs.
    /// Returns `None` if the file does not exist.
    async fn send(
        &self,
        method: Method,
        file: &str,
        headers: HeaderMap,
        body: Body,
    ) -> Result<Option<reqwest::Response>, RelayError> {
        let answer = self.ask_replica(method, file, headers, body).await;
        self.stalls.note_answer(&answer);
        answer
    }

    async fn ask_replica(
        &self,
        method: Method,
        file: &str,
        headers: HeaderMap,
        body: Body,
    ) -> Result<Option<reqwest::Response>, RelayError> {
        let response = self.client.send(method, file, headers, body).await.map_err(RelayError::Transport)?;

        let status = response.status();
        if status.is_success() || status == StatusCode::NOT_FOUND {
            return Ok(status.is_success().then_some(response));
        }

        let refusal = response.json::<ErrorBody>().await;
        if refusal.as_ref().is_ok_and(|refusal| refusal.error_code == "BUDGET_EXCEEDED") {
            self.has_met_budget.store(true, Ordering::Relaxed);
        }
        let message = match refusal {
            Ok(ErrorBody { error, hint: Some(hint), .. }) => format!("{error} ({hint})"),
            Ok(ErrorBody { error, .. }) => error,
            Err(_) => format!("HTTP status {status}"),
        };
        Err(RelayError::Refused { status, message })
    }

    /// Sends a request that comes from the agent and not from restic, and retries while that may help. Returns `None`
    /// if the file does not exist.
    pub(super) async fn request(&self, method: Method, file: &str, body: Bytes) -> Result<Option<Bytes>, RelayError> {
        let mut backoff = RetryBackoff::default();
        let mut attempt = 1;

        loop {
            match self.send(method.clone(), file, HeaderMap::new(), body.clone().into()).await {
                Ok(Some(response)) => {
                    let content = response.bytes().await.map_err(|error| RelayError::Transport(error.to_string()))?;
                    return Ok(Some(content));
                }
                Ok(None) => return Ok(None),
                Err(error) if error.is_final() || attempt == ATTEMPTS => return Err(error),
                Err(_) => backoff.wait().await,
            }
            attempt += 1;
        }
    }

    fn held(&self) -> MutexGuard<'_, Option<(String, Bytes)>> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Uploads the snapshot file that was held back, which makes the backup exist. Returns the ID of the backup.
    pub(super) async fn upload_snapshot(&self, bytes: u64, consistency: Consistency) -> Result<String, TaskError> {
        let (file, content) = self.held().take().ok_or(TaskError::NoSnapshot)?;
        let described = format!("{file}?bytes={bytes}&moment={consistency}");
        self.request(Method::POST, &described, content).await?.ok_or(TaskError::SnapshotRefused)?;
        Ok(file.trim_start_matches("snapshots/").to_owned())
    }

    pub(super) fn hide_secret(&self, text: &str) -> String {
        text.replace(&self.secret, "...")
    }
}

fn select_headers(all: &HeaderMap) -> HeaderMap {
    let find = |name| all.get(&name).cloned().map(|value| (name, value));
    [CONTENT_LENGTH, CONTENT_TYPE, RANGE].into_iter().filter_map(find).collect()
}

fn read_length(headers: &HeaderMap) -> u64 {
    headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok()).unwrap_or(0)
}

fn respond(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::default());
    *response.status_mut() = status;
    response
}
