//! `GET /api/admin/snapshot`: streams a backup from disk.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use quilt_api::roster::{KeyMatch, Roster};
use quilt_api::seal;
use quilt_storage::Snapshot;

use super::Operator;
use super::refusal::Refusal;

/// Chunks read ahead of a slow client.
const CHUNKS_BUFFERED: usize = 4;

pub(super) fn routes() -> axum::Router<Operator> {
    axum::Router::new().route("/api/admin/snapshot", axum::routing::get(snapshot))
}

/// The backup contains every write that was acknowledged before the request.
async fn snapshot(State(operator): State<Operator>, headers: HeaderMap) -> Result<Response, Refusal> {
    let view = operator.admin(&headers).await?;
    let key = &operator.api.options.root_key;
    let root_key = (Roster::match_root_key(&view, key)? == KeyMatch::Same).then(|| seal::fingerprint(key));
    operator.api.replica.admin().snapshot().await.map_err(|error| Refusal::unavailable(&error))?;
    let newest = operator
        .snapshots
        .newest()
        .ok_or_else(|| Refusal::unavailable(&"the state is empty: there is nothing to back up"))?;
    Ok(backup(newest, root_key))
}

fn backup(snapshot: Arc<Snapshot>, root_key: Option<String>) -> Response {
    let revision = snapshot.manifest().revision;
    let (length, chunks) = quilt_storage::backup(snapshot, root_key);
    let (sender, receiver) = tokio::sync::mpsc::channel(CHUNKS_BUFFERED);
    tokio::task::spawn_blocking(move || {
        for chunk in chunks {
            // An error means that the client has disconnected.
            if sender.blocking_send(chunk).is_err() {
                return;
            }
        }
    });
    let mut response = Body::from_stream(tokio_stream::wrappers::ReceiverStream::new(receiver)).into_response();
    let fields = response.headers_mut();
    fields.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    fields.insert(header::CONTENT_LENGTH, HeaderValue::from(length));
    fields.insert("x-quilt-revision", HeaderValue::from(revision));
    response
}
