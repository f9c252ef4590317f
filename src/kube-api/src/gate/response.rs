//! Counts the memory of a response against its tenant until the client has read it. A streamed response, such as a list
//! or a watch, stays under an *allowance*, which limits its memory and CPU time, and pauses while its tenant has too
//! many unread bytes.
//!
//! The unread bytes of all tenants come from one limited *pool*. A *claim* is an amount reserved in it, and *room* is
//! what a tenant can still claim.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt};
use http::{Extensions, Response};
use http_body::{Body as _, Frame, SizeHint};
use quilt_shares::allowance::Meter;
use quilt_shares::{Claim, Full, Precedence};
use tokio::time::Instant;

use super::drive::drive;
use super::meter::{Allowance, Effect};
use super::unread::UnreadChunks;
use super::{Entry, Lasting, PAUSE_MAX, PausesItself};
use crate::http::observed_body::Polled;
use crate::http::problem::Problem;

/// A chunk up to this size takes less memory than the stream that sends it, and is not counted.
const SHORT_BYTES: usize = 4 << 10;
/// The room that a stream needs for its next chunk. It is more than a page of a list, so that streams leave some room
/// to other requests.
const ROOM_BYTES: usize = 4 << 20;
/// A response above this size is *large*. It takes its room before it is rendered.
pub(crate) const LARGE_RESPONSE_BYTES: usize = 64 << 10;
/// The room that large responses leave to smaller ones.
const SPARE_BYTES: usize = 1 << 20;
/// How often a request that waits for room looks for clients that have stopped reading.
const CLOSE_STALLED_EVERY: Duration = Duration::from_secs(1);
/// This much of the memory that a request keeps for its response is not counted. The allocator's counters also include
/// what the request has added to shared caches, so they are too imprecise for smaller amounts.
const KEPT_BYTES_MIN: usize = 64 << 10;

/// What a request is about to add to the unread responses.
#[derive(Clone, Copy, Debug)]
pub(super) enum Output {
    /// A whole response.
    Response,
    /// A stream that has not begun.
    NewStream,
    /// A chunk of a stream that has yet to be produced.
    NewChunk,
    /// A chunk that is in memory and is counted already.
    KeptChunk,
}

/// Whether the tenant's unread responses leave room for the next output of the request.
pub(super) fn has_room(allowance: &Allowance) -> bool {
    let usage = allowance.usage.lock();
    let bytes = match usage.output {
        Output::Response => 1,
        Output::NewStream | Output::NewChunk => ROOM_BYTES,
        Output::KeptChunk => return true,
    };

    let pool = &allowance.gate.responses;
    let holder = usage.memory.holder();
    pool.held_by(holder) < pool.spec().size.share / 2 || pool.has_room(holder, bytes)
}

/// Waits for the room for a large response of about `bytes`, and keeps it for that response.
pub(super) async fn take_room(allowance: Arc<Allowance>, bytes: usize, until: Instant) -> Result<(), Full> {
    let mut room = wait_for(&allowance, bytes + SPARE_BYTES, Precedence::UNTIMED, until).await?;
    room.shrink_to(bytes);
    allowance.usage.lock().entry.room = Some(room);
    Ok(())
}

/// Waits for room in the pool of responses. The room stays claimed until the result is dropped, so that the waiting
/// requests do not all go on at once.
pub(super) async fn wait_for_room(allowance: Arc<Allowance>, until: Instant) -> Result<Claim, Full> {
    let output = allowance.usage.lock().output;
    let (bytes, precedence) = match output {
        Output::Response => (1, Precedence::UNTIMED),
        Output::NewStream => (ROOM_BYTES, Precedence::UNTIMED),
        Output::NewChunk | Output::KeptChunk => (ROOM_BYTES, Precedence::Begun),
    };
    wait_for(&allowance, bytes, precedence, until).await
}

async fn wait_for(allowance: &Allowance, bytes: usize, precedence: Precedence, until: Instant) -> Result<Claim, Full> {
    let gate = &allowance.gate;
    let holder = allowance.holder();

    let timeout = async {
        while Instant::now() < until {
            gate.close_stalled_connections();
            tokio::time::sleep_until(until.min(Instant::now() + CLOSE_STALLED_EVERY)).await;
        }
    };
    tokio::select! {
        biased;
        room = gate.responses.take_in_order(&holder, bytes, precedence) => Ok(room),
        () = timeout => Err(gate.responses.refuse(&holder)),
    }
}

/// Takes over the response that the handler of a request has returned, and counts its body against the tenant.
///
/// # Errors
/// The tenant has no room for the response, and the request has changed nothing.
pub(super) fn count(request: &Allowance, response: Response<Body>) -> Result<Response<Body>, Full> {
    let (parts, body) = response.into_parts();
    if parts.extensions.get::<Lasting>().is_some() {
        keep_memory(request)?;
    }

    let body =
        count_body(request, body, &parts.extensions).inspect_err(|_| request.gate.close_stalled_connections())?;
    Ok(Response::from_parts(parts, body))
}

/// Counts the memory that a request still has allocated against its tenant until the response ends. This is for
/// responses such as watches, which keep that memory.
fn keep_memory(request: &Allowance) -> Result<(), Full> {
    let mut usage = request.usage.lock();
    let bytes = std::mem::take(&mut usage.bytes).saturating_sub(KEPT_BYTES_MIN);
    usage.memory.shrink_to(0);

    if bytes > 0 {
        usage.entry.memory = Some(request.gate.watch_state.try_take(usage.memory.holder(), bytes)?);
    }
    Ok(())
}

fn count_body(request: &Allowance, body: Body, extensions: &Extensions) -> Result<Body, Full> {
    let length = body.size_hint().exact().map(|length| usize::try_from(length).unwrap_or(usize::MAX));
    if length.is_some_and(|length| length <= SHORT_BYTES) {
        return Ok(body);
    }

    let gate = &request.gate;
    let mut usage = request.usage.lock();
    let holder = usage.memory.holder().clone();
    let kept_bytes = length.unwrap_or_else(|| usage.bytes.saturating_sub(KEPT_BYTES_MIN));

    let mut kept = usage.entry.room.take().unwrap_or_else(|| gate.responses.begin_claim(&holder));
    kept.shrink_to(kept_bytes);
    let lacking = kept_bytes.min(gate.responses.spec().size.common).saturating_sub(kept.amount());
    if lacking > 0 && usage.effect == Effect::None {
        kept.grow(lacking)?;
    }
    kept.overdraw(kept_bytes - kept.amount());

    let allowance = Allowance::new(gate, &holder, usage.bounds);
    allowance.usage.lock().is_long_lived = true;
    let counted = CountedBody {
        body,
        allowance: Arc::clone(&allowance),
        kept,
        is_stream: length.is_none(),
        pauses_itself: extensions
            .get::<PausesItself>()
            .map(|PausesItself(owner)| Weak::clone(owner))
            .unwrap_or_default(),
        pause: None,
        entry: std::mem::take(&mut usage.entry),
    };

    if length.is_some() {
        return Ok(Body::new(counted));
    }
    Ok(Body::from_stream(produce_chunks(allowance, Body::new(counted))))
}

/// Produces each chunk of a streamed body under `allowance`.
fn produce_chunks(allowance: Arc<Allowance>, body: Body) -> impl Stream<Item = Result<Bytes, axum::Error>> {
    futures::stream::try_unfold((allowance, body.into_data_stream()), |(allowance, chunks)| async move {
        let next = drive(&allowance, chunks.into_future()).await;
        allowance.settle().map_err(axum::Error::new)?;

        let (chunk, chunks) = next.ok_or_else(|| axum::Error::new(Problem::unavailable("this replica is stopping")))?;
        Ok(chunk.transpose()?.map(|chunk| (chunk, (allowance, chunks))))
    })
}

/// A response body whose unread chunks count against its tenant.
struct CountedBody {
    body: Body,
    allowance: Arc<Allowance>,
    /// The claim for the bytes that the body had in memory when the handler returned it, and has not passed on yet.
    kept: Claim,
    is_stream: bool,
    /// See [`PausesItself`].
    pauses_itself: Weak<()>,
    pause: Option<BoxFuture<'static, Result<Claim, Full>>>,
    entry: Entry,
}

impl CountedBody {
    /// Waits until the tenant has room for another chunk.
    fn poll_room(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Claim>, Full>> {
        self.allowance.usage.lock().output = if self.kept.amount() > 0 { Output::KeptChunk } else { Output::NewChunk };
        let may_pause = self.is_stream && self.pauses_itself.strong_count() == 0;
        if self.pause.is_none() && (!may_pause || has_room(&self.allowance)) {
            return Poll::Ready(Ok(None));
        }

        let begin_pause = || wait_for_room(Arc::clone(&self.allowance), Instant::now() + PAUSE_MAX).boxed();
        let pause = self.pause.get_or_insert_with(begin_pause);
        let waited = ready!(pause.poll_unpin(context));
        self.pause = None;
        Poll::Ready(waited.map(Some))
    }

    fn count_chunk(&mut self, chunk: Bytes) -> Bytes {
        if chunk.len() <= SHORT_BYTES {
            self.kept.shrink_to(self.kept.amount().saturating_sub(chunk.len()));
            return chunk;
        }

        let claim = self.kept.split_off(chunk.len());
        UnreadChunks::follow(&self.allowance.gate.unread, chunk, claim, self.entry.disconnect.clone())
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
