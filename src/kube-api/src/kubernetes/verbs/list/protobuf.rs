//! Streams a list in protobuf.
//!
//! Protobuf has the length of the whole list before its items, so all items are rendered before the response begins.
//! The first items are kept in memory, up to a limit, to which items that the cache of lists has add next to nothing.
//! Of the remaining items only the length is kept, and they are rendered again from the same snapshot of the state
//! while they are sent.

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt, stream};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response};
use quilt_proto::{Key, Record};

use super::{ListReader, PAGE, ReadState};
use crate::gate::Gate;
use crate::http::compress::{LARGE_BYTES, Large};
use crate::http::negotiate::Encoding;
use crate::http::problem::Problem;

/// The memory that each list may keep: enough for the pages of 500 objects that client-go asks for.
const OWN_BYTES_MAX: usize = 4 << 20;
/// The memory that a list may keep while the replica has memory to spare.
const SPARE_BYTES_MAX: usize = 32 << 20;

/// The items of one read. They are joined only when they are sent, so all chunks of a list can use the same memory.
#[derive(Default)]
struct Chunk {
    items: Vec<Bytes>,
    length: usize,
    /// The memory of the chunk, without the items that belong to the cache.
    own_bytes: usize,
}

impl Chunk {
    /// Adds a record from the cache, or else renders it. Returns the length of the chunk.
    fn add(&mut self, pages: &ListReader, key: &Key, record: &Record) -> Result<usize, Problem> {
        let cache = pages.candidates.cache();
        let style = pages.renderer.style();

        let item = match cache.and_then(|cache| cache.find_protobuf(key, record, style)) {
            Some(cached) => cached,
            None => {
                let mut rendered = BytesMut::new();
                pages.renderer.item(record, &mut rendered)?;
                let kept = cache.and_then(|cache| cache.keep_protobuf(key, record, style, &rendered));
                if kept.is_none() {
                    self.own_bytes += rendered.len();
                }
                kept.unwrap_or_else(|| rendered.freeze())
            }
        };

        self.own_bytes += size_of::<Bytes>();
        self.length += item.len();
        self.items.push(item);
        Ok(self.length)
    }

    fn join(self) -> Bytes {
        self.items.concat().into()
    }
}

pub(super) async fn respond(mut pages: ListReader, gate: &Gate) -> Result<Response<Body>, Problem> {
    let mut kept = Vec::new();
    let mut kept_length = 0;
    let mut own_bytes = 0;
    let mut has_room = true;
    while pages.state == ReadState::More && has_room {
        let chunk = render_next(&mut pages).await?;
        kept_length += chunk.length as u64;
        own_bytes += chunk.own_bytes;
        has_room = own_bytes <= OWN_BYTES_MAX || (own_bytes <= SPARE_BYTES_MAX && gate.has_spare_memory());
        if chunk.length > 0 {
            kept.push(chunk);
        }
    }

    let rest = Box::new(pages.clone());
    let mut rest_length = 0;
    while pages.state == ReadState::More {
        rest_length += render_next(&mut pages).await?.length as u64;
    }

    let head = pages.renderer.protobuf_list_head(&pages.metadata()?, kept_length + rest_length)?;
    let first = stream::iter(std::iter::once(head).chain(kept.into_iter().map(Chunk::join))).map(Ok);
    let mut response = Response::new(Body::from_stream(first.chain(render_again(rest, rest_length))));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(Encoding::Protobuf.media_type()));
    if kept_length > LARGE_BYTES as u64 {
        response.extensions_mut().insert(Large);
    }
    Ok(response)
}

async fn render_next(pages: &mut ListReader) -> Result<Chunk, Problem> {
    let page = pages.read_page(PAGE).await?;
    let mut chunk = Chunk::default();
    pages.select(&page, PAGE, |pages, key, record| chunk.add(pages, key, record))?;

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
            if chunk.length > 0 {
                let left = left.checked_sub(chunk.length as u64).ok_or_else(changed)?;
                return Ok(Some((chunk.join(), (pages, left))));
            }
        }
        if left == 0 { Ok(None) } else { Err(changed()) }
    })
}
