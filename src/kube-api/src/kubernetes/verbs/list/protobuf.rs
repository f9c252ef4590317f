//! Streams a list in protobuf.
//!
//! Protobuf has the length of the whole list before its items, so all items are rendered before the response begins.
//! The first items are kept in memory, up to a limit. Of the remaining items only the length is kept, and they are
//! rendered again from the same snapshot of the state while they are sent.

use axum::body::Body;
use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response};

use super::{ListReader, PAGE, ReadState};
use crate::gate::Gate;
use crate::http::compress::{LARGE_BYTES, Large};
use crate::http::negotiate::Encoding;
use crate::http::problem::Problem;

/// The rendered bytes that each list may keep: enough for the pages of 500 objects that client-go asks for.
const OWN_BYTES_MAX: u64 = 4 << 20;
/// The rendered bytes that a list may keep while the replica has memory to spare.
const SPARE_BYTES_MAX: u64 = 32 << 20;

pub(super) async fn respond(mut pages: ListReader, gate: &Gate) -> Result<Response<Body>, Problem> {
    let mut kept = Vec::new();
    let mut kept_bytes = 0;
    let mut has_room = true;
    while pages.state == ReadState::More && has_room {
        let chunk = render_next(&mut pages).await?;
        kept_bytes += chunk.len() as u64;
        has_room = kept_bytes <= OWN_BYTES_MAX || (kept_bytes <= SPARE_BYTES_MAX && gate.has_spare_memory());
        if !chunk.is_empty() {
            kept.push(chunk);
        }
    }

    let rest = Box::new(pages.clone());
    let mut rest_bytes = 0;
    while pages.state == ReadState::More {
        rest_bytes += render_next(&mut pages).await?.len() as u64;
    }

    let head = pages.renderer.protobuf_list_head(&pages.metadata()?, kept_bytes + rest_bytes)?;
    let first = stream::iter(std::iter::once(head).chain(kept)).map(Ok);
    let mut response = Response::new(Body::from_stream(first.chain(render_again(rest, rest_bytes))));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(Encoding::Protobuf.media_type()));
    if kept_bytes > LARGE_BYTES as u64 {
        response.extensions_mut().insert(Large);
    }
    Ok(response)
}

async fn render_next(pages: &mut ListReader) -> Result<Bytes, Problem> {
    let chunk = pages.read_chunk(PAGE).await?;
    if pages.state == ReadState::More {
        // Yield, so that the other requests on this thread can run.
        tokio::task::yield_now().await;
    }
    Ok(chunk)
}

/// Streams the items that were only measured. Fails unless they take exactly `bytes` again.
fn render_again(pages: Box<ListReader>, bytes: u64) -> impl Stream<Item = Result<Bytes, Problem>> + Send + 'static {
    stream::try_unfold((pages, bytes), |(mut pages, left)| async move {
        let changed = || Problem::internal("a list has changed while it was sent");
        while pages.state == ReadState::More {
            let chunk = render_next(&mut pages).await?;
            if !chunk.is_empty() {
                let left = left.checked_sub(chunk.len() as u64).ok_or_else(changed)?;
                return Ok(Some((chunk, (pages, left))));
            }
        }
        if left == 0 { Ok(None) } else { Err(changed()) }
    })
}
