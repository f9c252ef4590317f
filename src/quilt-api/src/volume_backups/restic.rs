//! `.../nodes/{n}/volumes/{v}/restic/{own|source}/FILE`: version 2 of restic's REST protocol, and the file `password`.
//!
//! A node writes only the repository of a claim that it keeps and that asks for backups. It reads another one only while
//! a new directory waits to be filled from it.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt;
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode, header};
use parking_lot::Mutex;
use quilt_api_types::volume_backups::VolumeSource;
use quilt_kube_api::access::audit::PendingEvent;
use quilt_kube_api::access::authn::{PresentedKeys, Role};
use quilt_kube_api::http::problem::{Code, Problem};
use quilt_kube_api::write::Attempts;
use quilt_kube_api::write::admission::reviews::Sent;
use quilt_raft::View;
use serde_json::{Value, json};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, timeout, timeout_at};

use super::tasks::read_policy;
use super::{BackupStore, StoredFile, conflict, find_claim, is_segment, open_store, read_source};
use crate::agent::volumes::find;
use crate::call::Call;
use crate::{Quilt, refuse};

const KINDS: [&str; 5] = ["data", "index", "keys", "locks", "snapshots"];
const LIST_TYPE: &str = "application/vnd.x.restic.rest.v2";
/// A pack has 16 MiB and one more blob, which is larger than 8 MiB only for a directory with very many files.
const FILE_BYTES_MAX: usize = 64 << 20;
/// Each transfer has its file in memory. One tenant cannot take all places.
const TRANSFERS_MAX: usize = 8;
const TRANSFERS_OF_TENANT_MAX: usize = 4;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(120);
/// A transfer ends when one step takes longer than this. Single bytes are no progress: they would keep a place for ever.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
const STEP_BYTES: usize = 256 << 10;

/// The parts of a path.
pub(crate) struct Address<'a> {
    cluster: &'a str,
    node: &'a str,
    volume: &'a str,
    is_source: bool,
    file: &'a str,
}

impl<'a> Address<'a> {
    pub(crate) fn parse(path: &'a str) -> Option<Self> {
        let (start, rest) = path.strip_prefix("/api/agent/clusters/")?.split_once("/restic/")?;
        let [cluster, "nodes", node, "volumes", volume] = start.split('/').collect::<Vec<_>>()[..] else { return None };
        let (side, file) = rest.split_once('/').filter(|(side, _)| ["own", "source"].contains(side))?;
        Some(Self { cluster, node, volume, is_source: side == "source", file })
    }
}

/// Limits the transfers of a replica.
pub(crate) struct Transfers {
    all: Arc<Semaphore>,
    by_tenant: Mutex<BTreeMap<String, Weak<Semaphore>>>,
}

impl Default for Transfers {
    fn default() -> Self {
        Self { all: Arc::new(Semaphore::new(TRANSFERS_MAX)), by_tenant: Mutex::default() }
    }
}

impl Transfers {
    pub(super) async fn wait_for_turn(&self, tenant: &str) -> Result<Turn, Problem> {
        let own = {
            let mut known = self.by_tenant.lock();
            known.retain(|_, places| places.strong_count() > 0);
            let own = known.get(tenant).and_then(Weak::upgrade);
            let own = own.unwrap_or_else(|| Arc::new(Semaphore::new(TRANSFERS_OF_TENANT_MAX)));
            known.insert(tenant.to_owned(), Arc::downgrade(&own));
            own
        };
        let both = async { Some([own.acquire_owned().await.ok()?, Arc::clone(&self.all).acquire_owned().await.ok()?]) };
        let turn = timeout(QUEUE_TIMEOUT, both).await.ok().flatten();
        turn.ok_or_else(|| Problem::unavailable("this replica is busy with other backups of volumes"))
    }
}

type Turn = [OwnedSemaphorePermit; 2];

/// Keeps the content and the place of its transfer until it is sent. A client that stops reading loses both.
fn send_content(status: StatusCode, content: Bytes, turn: Turn) -> Response<Body> {
    let ((sender, mut chunks), length) = (mpsc::channel(1), (header::CONTENT_LENGTH, content.len().into()));
    tokio::spawn(async move {
        let _turn = turn;
        for chunk in content.chunks(STEP_BYTES) {
            if sender.send_timeout(Ok::<_, Infallible>(Bytes::copy_from_slice(chunk)), STEP_TIMEOUT).await.is_err() {
                return;
            }
        }
    });
    respond(status, length, Body::from_stream(futures::stream::poll_fn(move |context| chunks.poll_recv(context))))
}

struct Repository {
    /// Of the node.
    tenant: String,
    cluster: String,
    path: String,
    grant: String,
}

fn find_repository(view: &View, call: &Call<'_>, address: &Address<'_>) -> Result<Repository, Problem> {
    let agent = call.agent(view, address.cluster, address.node)?;
    let (volume, directory) = find(view, &agent, address.volume)?;
    let claim = find_claim(view, &volume)?.ok_or_else(|| conflict("the volume has no claim any more"))?;
    let source = if address.is_source {
        read_source(&volume)
            .filter(|_| directory.mark.is_none())
            .ok_or_else(|| conflict("the volume waits for no backup"))?
    } else if read_policy(view, &claim)?.is_wanted() {
        VolumeSource { claim: Some(claim.name().to_owned()), ..VolumeSource::default() }
    } else {
        return Err(conflict("the claim asks for no backups"));
    };
    let cluster = source.cluster.unwrap_or_else(|| address.cluster.to_owned());
    let segments = [&cluster, claim.namespace(), source.claim.as_deref().unwrap_or_default()];
    if !segments.into_iter().all(is_segment) {
        return Err(conflict("the source of the volume has an invalid name of a cluster or a claim"));
    }
    let tenant = agent.entry.cluster.tenant_id;
    Ok(Repository { tenant, path: segments.join("/"), cluster, grant: source.grant.unwrap_or_default() })
}

pub(crate) async fn serve(
    quilt: &Quilt,
    address: Address<'_>,
    parts: &Parts,
    body: Body,
) -> Result<Response<Body>, Problem> {
    let audit_event = PendingEvent::of(&parts.extensions);
    let call = Call {
        api: &quilt.api,
        headers: &parts.headers,
        tenant_keys: &PresentedKeys::default(),
        deadline: Instant::now() + quilt.api.options.deadline,
        stale: false,
        idempotency: None,
        attempts: &Arc::new(Attempts::of_request(&quilt.api.writer, audit_event.clone(), Sent::default())),
        audit_event: &audit_event,
        role: Role::View,
    };
    let repository = call.read(|view| find_repository(view, &call, &address)).await?;
    let (store, keys) = open_store(quilt, &call).await?;
    if repository.cluster != address.cluster && !keys.is_grant(&repository.path, address.cluster, &repository.grant) {
        return Err(refuse::with(Code::Forbidden, "the backup is of another cluster, and its grant is not valid"));
    }
    if address.is_source && ![Method::GET, Method::HEAD].contains(&parts.method) {
        return Err(refuse::with(Code::Forbidden, "the source of a volume can only be read"));
    }
    match (parts.method.as_str(), address.file) {
        ("GET", "password") => return Ok(Response::new(keys.derive_password(&repository.cluster).into())),
        // A bucket has no directories to create.
        ("POST", "") => return Ok(Response::default()),
        _ => {}
    }
    let turn = quilt.transfers.wait_for_turn(&repository.tenant).await?;
    if let Some(kind) =
        address.file.strip_suffix('/').filter(|kind| KINDS.contains(kind) && parts.method == Method::GET)
    {
        let files = store.list(format!("{}/{kind}", repository.path)).await?;
        let describe = |file: StoredFile| json!({"name": file.path.rsplit('/').next(), "size": file.bytes}).to_string();
        let listed = format!("[{}]", Vec::from_iter(files.into_iter().map(describe)).join(","));
        let mut response = send_content(StatusCode::OK, listed.into(), turn);
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(LIST_TYPE));
        return Ok(response);
    }
    let place = find_place(address.file).ok_or_else(|| refuse::not_found("route"))?;
    transfer(store, format!("{}/{place}", repository.path), address.file, (parts, body), turn).await
}

/// Where restic's own client for S3 looks for a file.
fn find_place(file: &str) -> Option<String> {
    let Some((kind, name)) = file.split_once('/') else { return (file == "config").then(|| file.to_owned()) };
    let is_hash = name.len() == 64 && name.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    (is_hash && KINDS.contains(&kind))
        .then(|| if kind == "data" { format!("data/{}/{name}", &name[..2]) } else { file.to_owned() })
}

async fn transfer(
    store: &dyn BackupStore,
    path: String,
    file: &str,
    (parts, body): (&Parts, Body),
    turn: Turn,
) -> Result<Response<Body>, Problem> {
    let missing = || refuse::not_found("file");
    match parts.method.as_str() {
        "HEAD" => {
            let bytes = store.measure(path).await?.ok_or_else(missing)?;
            Ok(respond(StatusCode::OK, (header::CONTENT_LENGTH, bytes.into()), Body::empty()))
        }
        "GET" => {
            let range = parts.headers.get(header::RANGE).map(parse_range).transpose()?.flatten();
            let status = if range.is_some() { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK };
            let content = store.read(path, range).await?.ok_or_else(missing)?;
            Ok(send_content(status, content, turn))
        }
        "POST" => {
            let content = receive(body, STEP_TIMEOUT).await?;
            // All other files have the hash of their content as their name, so none is replaced by another.
            let content = match file.split_once('/') {
                Some((_, name)) => check_hash(content, name).await?,
                None if store.measure(path.clone()).await?.is_some() => return Err(conflict("the repository exists")),
                None => content,
            };
            store.write(path, content).await.map(|()| Response::default())
        }
        "DELETE" if file != "config" => store.delete(path).await.map(|()| Response::default()),
        other => Err(refuse::method_not_allowed(&crate::fields::clip(other), "GET, HEAD, POST".into())),
    }
}

fn respond(status: StatusCode, (name, value): (header::HeaderName, HeaderValue), body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(name, value);
    response
}

/// `None` for the whole file.
fn parse_range(header: &HeaderValue) -> Result<Option<Range<u64>>, Problem> {
    let parse = || match header.to_str().ok()?.strip_prefix("bytes=")?.split_once('-')? {
        ("0", "") => Some(None),
        (first, last) => {
            let end = if last.is_empty() { FILE_BYTES_MAX as u64 } else { last.parse::<u64>().ok()?.checked_add(1)? };
            Some(first.parse().ok()?..end).filter(|range| !range.is_empty()).map(Some)
        }
    };
    parse().ok_or_else(|| refuse::with(Code::BadRequest, "Range must be bytes=FIRST-LAST or bytes=FIRST-"))
}

/// Does not use the memory for the bodies of other requests, which a few packs would take.
async fn receive(body: Body, step_timeout: Duration) -> Result<Bytes, Problem> {
    let mut until = Instant::now() + step_timeout;
    let mut chunks = body.into_data_stream();
    let mut content = Vec::new();
    let late = |_| refuse::with(Code::BodyTimeout, "the file did not arrive in time");
    while let Some(chunk) = timeout_at(until, chunks.next()).await.map_err(late)? {
        let chunk =
            chunk.map_err(|error| refuse::with(Code::BadRequest, format!("the file is incomplete: {error}")))?;
        if content.len() + chunk.len() > FILE_BYTES_MAX {
            return Err(refuse::too_large("the file", "body", FILE_BYTES_MAX, Value::Null));
        }

        let steps = content.len() / STEP_BYTES;
        content.extend_from_slice(&chunk);
        if content.len() / STEP_BYTES > steps {
            until = Instant::now() + step_timeout;
        }
    }
    Ok(content.into())
}

async fn check_hash(content: Bytes, name: &str) -> Result<Bytes, Problem> {
    let hashed = content.clone();
    let hash = tokio::task::spawn_blocking(move || hex::encode(ring::digest::digest(&ring::digest::SHA256, &hashed)));
    if hash.await.map_err(refuse::internal)? != name {
        return Err(refuse::with(Code::BadRequest, "the name of the file is not the SHA-256 of its content"));
    }
    Ok(content)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uploads chunks for twice the time limit of a step.
    async fn upload_slowly(chunk_bytes: usize) -> Result<Bytes, Problem> {
        let limit = Duration::from_millis(500);
        let chunks = futures::stream::iter(0..40).then(move |_| async move {
            tokio::time::sleep(limit / 20).await;
            Ok::<_, Infallible>(vec![0_u8; chunk_bytes])
        });
        receive(Body::from_stream(chunks), limit).await
    }

    #[tokio::test]
    async fn a_slow_upload_arrives() {
        assert!(upload_slowly(STEP_BYTES).await.is_ok());
    }

    #[tokio::test]
    async fn single_bytes_do_not_keep_a_place() {
        assert!(upload_slowly(1).await.is_err());
    }
}
