//! Counts a response against its tenant until the client has read it. A response that is made while it is sent, such as a
//! list or a watch, stays under an allowance, and pauses while its tenant has too much that is unread.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt};
use http::Response;
use http_body::{Body as _, Frame, SizeHint};
use quilt_shares::{Claim, Full};

use super::drive::drive;
use super::meter::{Allowance, Effect};
use super::unread::UnreadChunks;
use super::{Entry, Gate, Lasting};
use crate::http::observed_body::Polled;
use crate::http::problem::Problem;

/// A shorter chunk takes less memory than its stream, and is not counted.
const SHORT_BYTES: usize = 4 << 10;
/// The room that a stream needs for its next chunk. It is more than a page, so that streams leave some to other requests.
const ROOM_BYTES: usize = 4 << 20;
/// A paused stream notices neither its timeout nor a revocation, so it ends after so many waits of [`super::WAIT_MAX`].
const WAITS_MAX: usize = 6;
/// An allocator's counters cannot tell so little from what the request has left in caches.
const KEPT_BYTES_MIN: usize = 64 << 10;

/// Takes over the body of a request that has ended.
///
/// # Errors
/// The tenant has no room for it, and the request has changed nothing.
pub(super) fn count(request: &Allowance, response: Response<Body>) -> Result<Response<Body>, Full> {
    let (parts, body) = response.into_parts();
    if parts.extensions.get::<Lasting>().is_some() {
        keep_memory(request)?;
    }

    let body = count_body(request, body).inspect_err(|_| request.gate.close_stalled_connections())?;
    Ok(Response::from_parts(parts, body))
}

/// Lets the memory of a request count until its response ends.
fn keep_memory(request: &Allowance) -> Result<(), Full> {
    let mut usage = request.usage.lock();
    let bytes = std::mem::take(&mut usage.bytes).saturating_sub(KEPT_BYTES_MIN);
    usage.memory.shrink_to(0);

    if bytes > 0 {
        usage.entry.memory = Some(request.gate.watch_state.try_take(usage.memory.holder(), bytes)?);
    }
    Ok(())
}

fn count_body(request: &Allowance, body: Body) -> Result<Body, Full> {
    let length = body.size_hint().exact().map(|length| usize::try_from(length).unwrap_or(usize::MAX));
    if length.is_some_and(|length| length <= SHORT_BYTES) {
        return Ok(body);
    }

    let gate = &request.gate;
    let mut usage = request.usage.lock();
    let holder = usage.memory.holder().clone();
    let kept_bytes = length.unwrap_or_else(|| usage.bytes.saturating_sub(KEPT_BYTES_MIN));
    let mut kept = gate.responses.begin_claim(&holder);
    if kept_bytes > 0 && usage.effect == Effect::None {
        kept.grow(kept_bytes.min(gate.responses.spec().size.common))?;
    }
    kept.overdraw(kept_bytes - kept.amount());

    let entry = std::mem::take(&mut usage.entry);
    let counted = CountedBody { body, gate: Arc::clone(gate), kept, room: None, entry };
    if length.is_some() {
        return Ok(Body::new(counted));
    }

    let allowance = Allowance::new(gate, &holder, usage.bounds);
    allowance.usage.lock().is_long_lived = true;
    Ok(Body::from_stream(produce_chunks(allowance, Body::new(counted))))
}

fn produce_chunks(allowance: Arc<Allowance>, body: Body) -> impl Stream<Item = Result<Bytes, axum::Error>> {
    futures::stream::try_unfold((allowance, body.into_data_stream()), |(allowance, chunks)| async move {
        let next = drive(&allowance, chunks.into_future()).await;
        allowance.settle().map_err(axum::Error::new)?;

        let (chunk, chunks) = next.ok_or_else(|| axum::Error::new(Problem::unavailable("this replica is stopping")))?;
        Ok(chunk.transpose()?.map(|chunk| (chunk, (allowance, chunks))))
    })
}

struct CountedBody {
    body: Body,
    gate: Arc<Gate>,
    /// What the body had in memory when its request ended, and has not passed on yet.
    kept: Claim,
    /// Set while the body is paused.
    room: Option<BoxFuture<'static, Result<Claim, Full>>>,
    entry: Entry,
}

impl CountedBody {
    /// Waits until the tenant has room for another chunk.
    fn poll_room(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Claim>, Full>> {
        if self.room.is_none() && (self.kept.amount() > 0 || self.gate.has_room_for_responses(self.kept.holder())) {
            return Poll::Ready(Ok(None));
        }

        let room = self.room.get_or_insert_with(|| {
            let gate = Arc::clone(&self.gate);
            let holder = self.kept.holder().clone();
            Box::pin(async move {
                for _ in 1..WAITS_MAX {
                    if let Ok(room) = gate.wait_for_room(&holder, ROOM_BYTES).await {
                        return Ok(room);
                    }
                }
                gate.wait_for_room(&holder, ROOM_BYTES).await
            })
        });
        let room = ready!(room.poll_unpin(context));
        self.room = None;
        Poll::Ready(room.map(Some))
    }

    fn count_chunk(&mut self, chunk: Bytes) -> Bytes {
        let left = self.kept.amount().saturating_sub(chunk.len());
        let counted = if chunk.len() > SHORT_BYTES {
            let claim = self.gate.responses.begin_claim(self.kept.holder());
            UnreadChunks::follow(&self.gate.unread, chunk, claim, self.entry.disconnect.clone())
        } else {
            chunk
        };

        self.kept.shrink_to(left);
        counted
    }
}

impl http_body::Body for CountedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        if self.body.is_end_stream() {
            return Poll::Ready(None);
        }
        let _room = ready!(self.poll_room(context)).map_err(axum::Error::new)?;

        let polled = Pin::new(&mut self.body).poll_frame(context);
        polled.map_ok(|frame: Frame<Bytes>| frame.map_data(|chunk| self.count_chunk(chunk)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
