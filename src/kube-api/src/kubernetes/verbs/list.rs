//! The verb `list`: a GET of a collection.
//!
//! All pages of a list show one snapshot of the state. If that snapshot has expired, the client gets a 410 with a token
//! that continues on the latest state. The response is streamed from the stored bytes, one read at a time, so a list in
//! JSON is never in memory as a whole. A list that needs more than one read is *long*, and takes [`ListSeats`].

mod protobuf;

use std::pin::pin;

use axum::body::Body;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Bytes, BytesMut};
use futures::{FutureExt, StreamExt, TryStreamExt};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use quilt_proto::{Key, KeyPrefix, Record};
use quilt_raft::{Limit, Page, ReadError, View};
use quilt_values::status::Status;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::access::limits::ListSeats;
use crate::http::compress::{LARGE_BYTES, Large, accepts_gzip};
use crate::http::negotiate::{Encoding, Shapes, accept};
use crate::http::problem::Problem;
use crate::http::query::{ListOptions, ReadAt};
use crate::kubernetes::render::{Renderer, include, respond};
use crate::kubernetes::request::KubeRequest;
use crate::kubernetes::selection::Selection;
use crate::store::candidates::{Candidates, Listing};
use crate::write::conversion::Hook;

/// The most records and bytes of one read from the state. They are limited because a read blocks its thread, and its
/// result stays in memory until the client has received it.
pub(crate) const PAGE: Limit = Limit { records: 500, bytes: 64 << 10 };

/// The first read of a list is shorter, so that the response begins soon.
pub(super) const FIRST_PAGE: Limit = Limit { records: 50, ..PAGE };

/// Room for the end of a list in its last chunk, unless that has a `continue` token.
const TAIL_BYTES: usize = 64;

/// The most bytes that are read to compute `remainingItemCount`. That field is optional, so it is left out if the
/// remaining objects are larger.
const COUNT_BYTES_MAX: usize = 16 << 20;

/// A list as YAML has to be in memory as a whole; larger ones are served as JSON only.
const YAML_BYTES_MAX: usize = 32 << 20;

/// How long a `continue` token is valid after the request that returned it. This is the same time as in Kubernetes,
/// although a replica keeps old revisions for longer.
const TOKEN_MS: u64 = 300_000;

/// The `continue` token: where the next page starts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Token {
    /// Version of the format.
    v: u32,
    /// The revision of the snapshot that all pages show. 0 stands for the latest state, in a token that is issued after
    /// the snapshot has expired.
    rv: u64,
    /// Namespace and name of the last object sent.
    start: (String, String),
    /// How many objects follow. The first page counts them, so that later ones need not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    left: Option<u64>,
    /// When the snapshot expires, in *cluster time*, the clock of the replicated state. Wall clocks are not used, since
    /// those of replicas may differ or jump.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    until: Option<u64>,
}

impl Token {
    const VERSION: u32 = 1;

    fn encode(&self) -> String {
        let text = serde_json::to_string(self).expect("numbers and texts always serialize");
        URL_SAFE_NO_PAD.encode(text)
    }

    fn decode(text: &str) -> Result<Self, Problem> {
        let bad = || Problem::bad_request("continue key is not valid: it was not given by this control plane");
        let bytes = URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).map_err(|_| bad())?;
        let token: Self = serde_json::from_slice(&bytes).map_err(|_| bad())?;
        if token.v == Self::VERSION { Ok(token) } else { Err(bad()) }
    }
}

/// Reads and renders the objects of one response, a chunk at a time.
#[derive(Clone)]
struct ListReader {
    view: View,
    prefix: KeyPrefix,
    candidates: Candidates,
    /// The first page, once it has been read to find out whether the list is long.
    read_ahead: Option<Page>,
    selection: Selection,
    renderer: Renderer,
    hook: Option<Hook>,
    /// The key of the last object that was read.
    after: Option<Key>,
    /// How many objects follow in the whole collection.
    remaining: Remaining,
    /// How many more objects the request's `limit` allows. `None` if there is no limit.
    left: Option<u64>,
    /// Whether an item was written already, so that the next one needs a comma.
    has_items: bool,
    state: ReadState,
    /// The cluster time at which the token for the next page expires.
    until: u64,
}

/// How many objects follow the last one read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Remaining {
    Known(u64),
    /// Not counted yet: this is the first page.
    Uncounted,
    /// Too many to be counted by the first page.
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadState {
    /// There may be more to read.
    More,
    /// The end of the collection was reached.
    End,
    /// The limit was reached, and there are more objects.
    Full,
}

pub(crate) async fn list(request: &KubeRequest) -> Result<Response<Body>, Problem> {
    let form = accept(&request.headers, Shapes::All)?;
    let include_object = include(request.query.get("includeObject"))?;
    let options = ListOptions::for_list(&request.query)?;
    let selection = Selection::parse(&request.kind, &options)?;
    if options.continue_token.is_none() {
        selection.check_may_list(request)?;
    }

    let start = start(request, &options).await?;
    respond_with_list(request, Renderer::new(request, form, include_object), selection, start, options.limit).await
}

/// Streams the selected objects of a snapshot, at most `limit` unless that is 0.
pub(super) async fn respond_with_list(
    request: &KubeRequest,
    renderer: Renderer,
    selection: Selection,
    start: ListStart,
    limit: u64,
) -> Result<Response<Body>, Problem> {
    let prefix = selection.prefix(request)?;
    let ListStart { view, after, remaining } = start;
    let renderer = renderer.streaming(request);
    let left = (limit > 0).then_some(limit);
    let hook = request.conversion_hook();

    let listing = if after.is_some() { Listing::Continued } else { Listing::New };
    let candidates = selection.candidates(request, view.clone(), prefix.clone()).with_cache(listing);
    let until = request.api.replica.cluster_time_ms() + TOKEN_MS;
    let mut pages = ListReader {
        view,
        prefix,
        candidates,
        read_ahead: None,
        selection,
        renderer,
        hook,
        after,
        remaining,
        left,
        has_items: false,
        state: ReadState::More,
        until,
    };

    let seats = pages.take_seats_if_long(request, listing).await?;
    let response = begin_response(request, pages).await?;
    Ok(match seats {
        Some(seats) => seats.send(response),
        None => response,
    })
}

async fn begin_response(request: &KubeRequest, mut pages: ListReader) -> Result<Response<Body>, Problem> {
    let encoding = pages.renderer.form().encoding;
    if encoding == Encoding::Protobuf {
        return Box::pin(protobuf::respond(pages, &request.api.gate)).await;
    }

    // The first read happens before the response begins, so that its errors can still become the status code.
    let mut first = BytesMut::from(pages.read_chunk(FIRST_PAGE).await?);
    // Only large responses are compressed, so more is read if it is not clear yet whether this one is large.
    if pages.state == ReadState::More && first.len() <= LARGE_BYTES && accepts_gzip(&request.headers) {
        first.extend_from_slice(&pages.read_chunk(Limit { bytes: LARGE_BYTES, ..PAGE }).await?);
    }
    let is_large = first.len() > LARGE_BYTES || pages.state == ReadState::More;

    let body = stream_body(pages, first.freeze());
    if encoding == Encoding::Yaml {
        let json = collect(body).await?;
        return respond(StatusCode::OK, encoding, json);
    }

    let mut response = Response::new(Body::from_stream(body));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(encoding.media_type()));
    if is_large {
        response.extensions_mut().insert(Large);
    }
    Ok(response)
}

/// The snapshot to list, and where to start in it.
#[derive(Clone)]
pub(super) struct ListStart {
    pub(super) view: View,
    /// Objects up to this key were on earlier pages.
    pub(super) after: Option<Key>,
    remaining: Remaining,
}

/// Authorizes the request, and finds its snapshot: the one in its `continue` token, or else the one that `options` ask
/// for.
pub(super) async fn start(request: &KubeRequest, options: &ListOptions) -> Result<ListStart, Problem> {
    let Some(text) = &options.continue_token else {
        let view = request.view(options.read_at).await?;
        return Ok(ListStart { view, after: None, remaining: Remaining::Uncounted });
    };

    let token = Token::decode(text)?;
    let (namespace, name) = &token.start;
    if !request.namespace.is_empty() && *namespace != request.namespace {
        return Err(Problem::bad_request("continue key is not valid: it belongs to another collection"));
    }

    let after = Some(request.key_of(&request.kind, namespace, name)?);
    let remaining = token.left.map_or(Remaining::Unknown, Remaining::Known);
    if token.rv == 0 {
        return Ok(ListStart { view: request.view(ReadAt::Latest).await?, after, remaining });
    }

    if token.until.is_some_and(|until| until < request.api.replica.cluster_time_ms()) {
        return Err(Status::list_expired(Token { rv: 0, until: None, ..token }.encode()).into());
    }
    Ok(ListStart { view: request.view(ReadAt::Exact(token.rv)).await?, after, remaining })
}

/// Returns the token of a page that starts after the key `after`.
fn continue_after(after: &Key, rv: u64, left: Option<u64>) -> Token {
    let parts = after.parts();
    Token { v: Token::VERSION, rv, start: (parts.namespace.to_owned(), parts.name.to_owned()), left, until: None }
}

impl ListReader {
    /// Reads the first page, and waits for the seats of a long list if more follows.
    async fn take_seats_if_long(
        &mut self,
        request: &KubeRequest,
        listing: Listing,
    ) -> Result<Option<ListSeats>, Problem> {
        let unread = self.candidates.clone();
        let page = self.candidates.page(self.after.as_ref(), FIRST_PAGE).await;
        let page = page.map_err(|error| self.read_error(error))?;
        if !page.more {
            self.read_ahead = Some(page);
            return Ok(None);
        }

        let mut taking = pin!(request.take_list_seats(listing));
        if let Some(seats) = taking.as_mut().now_or_never() {
            self.read_ahead = Some(page);
            return seats;
        }

        // The page is read again later, since a thousand lists may be waiting, and one object can have a megabyte.
        drop(page);
        self.candidates = unread;
        taking.await
    }

    /// Reads the next objects and renders them as JSON. `limit` applies both to the stored and to the rendered bytes,
    /// since defaults can make objects larger.
    async fn read_chunk(&mut self, limit: Limit) -> Result<Bytes, Problem> {
        let page = self.read_page(limit).await?;

        // The buffer is allocated at once, because growing it would copy the page several times.
        let stored_bytes: usize = page.records.iter().map(|(_, record)| record.count_bytes() + 1).sum();
        let mut out = BytesMut::with_capacity(stored_bytes + TAIL_BYTES);
        self.select(&page, limit, |reader, _, record| {
            if reader.has_items {
                out.extend_from_slice(b",");
            }
            reader.renderer.item(record, &mut out)?;
            Ok(out.len())
        })?;
        Ok(out.freeze())
    }

    /// Reads the next records that the selectors may match, in the API version of the request.
    async fn read_page(&mut self, limit: Limit) -> Result<Page, Problem> {
        let page = match self.read_ahead.take() {
            Some(page) => Ok(page),
            None => self.candidates.page(self.after.as_ref(), limit).await,
        };
        let mut page = page.map_err(|error| self.read_error(error))?;
        let last = page.records.len();

        if let Some(hook) = &self.hook {
            // Without selectors the first records are the ones that are sent, so only those are converted.
            let left = if self.selection.is_everything() { self.left } else { None };
            let count = left.and_then(|left| usize::try_from(left).ok()).map_or(last, |left| left.min(last));
            Box::pin(hook.records(&mut page.records[..count])).await?;
        }
        Ok(page)
    }

    /// Passes the selected records of a page to `write`, and moves on behind them. `write` returns the bytes that it
    /// has written so far. Once they exceed `limit`, the rest of the page is left to the next read.
    fn select(
        &mut self,
        page: &Page,
        limit: Limit,
        mut write: impl FnMut(&Self, &Key, &Record) -> Result<usize, Problem>,
    ) -> Result<(), Problem> {
        let mut written = 0;
        for (at, (key, record)) in page.records.iter().enumerate() {
            if self.selection.matches(key, record)? {
                written = write(self, key, record)?;
                self.has_items = true;
                self.left = self.left.map(|left| left - 1);
            }

            if let Remaining::Known(count) = &mut self.remaining {
                // Saturate, because a list that continues on a later state may find more objects than were counted.
                *count = count.saturating_sub(1);
            }

            let is_last = at + 1 == page.records.len();
            if is_last || self.left == Some(0) || written > limit.bytes {
                self.after = Some(key.clone());
            }

            if self.left == Some(0) {
                // Ask whether any record follows, whether the selectors match it or not. Only some replicas have an
                // index for these selectors, and all replicas must give the same answer.
                let more = if is_last { self.candidates.has_records_after(key) } else { Ok(true) };
                let more = more.map_err(|error| self.read_error(error))?;
                self.state = if more { ReadState::Full } else { ReadState::End };
                return Ok(());
            }
            if written > limit.bytes {
                return Ok(());
            }
        }

        if !page.more {
            self.state = ReadState::End;
        }
        Ok(())
    }

    /// Converts the error of a read. If the snapshot was compacted in the middle of a list, the 410 has a token that
    /// continues on the latest state.
    fn read_error(&self, error: ReadError) -> Problem {
        match (error, &self.after) {
            (ReadError::Compacted { .. }, Some(after)) => {
                let left = if let Remaining::Known(count) = self.remaining { Some(count) } else { None };
                Status::list_expired(continue_after(after, 0, left).encode()).into()
            }
            (ReadError::Compacted { .. }, None) => {
                Problem::expired("The resourceVersion for the provided list is too old.")
            }
            (error, _) => error.into(),
        }
    }

    fn metadata(&self) -> Result<Value, Problem> {
        let revision = self.view.revision().get();
        let mut metadata = json!({"resourceVersion": revision.to_string()});

        if let (ReadState::Full, Some(after), Some(map)) = (self.state, &self.after, metadata.as_object_mut()) {
            let left = self.count_remaining()?;
            let token = Token { until: Some(self.until), ..continue_after(after, revision, left) };
            map.insert("continue".into(), token.encode().into());
            if let Some(count) = left.filter(|count| *count > 0) {
                map.insert("remainingItemCount".into(), count.into());
            }
        }
        Ok(metadata)
    }

    /// Returns the value of `remainingItemCount`. Only the first page reads the rest of the collection for it. As in
    /// upstream, a list with selectors has none.
    fn count_remaining(&self) -> Result<Option<u64>, Problem> {
        if !self.selection.is_everything() {
            return Ok(None);
        }

        match self.remaining {
            Remaining::Known(count) => return Ok(Some(count)),
            Remaining::Unknown => return Ok(None),
            Remaining::Uncounted => {}
        }

        let mut count = 0;
        let mut bytes = 0;
        let mut after = self.after.clone();
        loop {
            let page = self.view.scan(&self.prefix, after.as_ref(), PAGE)?;
            count += page.records.len() as u64;
            bytes += page.records.iter().map(|(_, record)| record.count_bytes()).sum::<usize>();
            match page.records.last() {
                Some(_) if page.more && bytes > COUNT_BYTES_MAX => return Ok(None),
                Some((key, _)) if page.more => after = Some(key.clone()),
                _ => return Ok(Some(count)),
            }
        }
    }
}

/// The part of the response that is sent next.
enum NextChunk {
    Head(Box<ListReader>, Bytes),
    Items(Box<ListReader>),
    Done,
}

/// Returns the JSON of the response as a stream. The list's metadata comes before the items, unless the request has a
/// `limit`: then it may need a `continue` token, which is known only after the items.
fn stream_body(
    pages: ListReader,
    first: Bytes,
) -> impl futures::Stream<Item = Result<Bytes, Problem>> + Send + 'static {
    futures::stream::unfold(NextChunk::Head(Box::new(pages), first), |next| async move {
        let rendered = match next {
            NextChunk::Head(pages, first) => render_head(pages, &first),
            NextChunk::Items(pages) => render_items(pages).await,
            NextChunk::Done => return None,
        };
        Some(match rendered {
            Ok((chunk, next)) => (Ok(chunk), next),
            Err(problem) => (Err(problem), NextChunk::Done),
        })
    })
    .filter(|chunk| std::future::ready(!matches!(chunk, Ok(bytes) if bytes.is_empty())))
}

fn render_head(pages: Box<ListReader>, first: &Bytes) -> Result<(Bytes, NextChunk), Problem> {
    let metadata = if pages.left.is_none() { Some(pages.metadata()?) } else { None };
    let head = pages.renderer.list_head(metadata.as_ref());

    let mut chunk = BytesMut::with_capacity(head.len() + first.len() + TAIL_BYTES);
    chunk.extend_from_slice(head.as_bytes());
    chunk.extend_from_slice(first);
    finish(pages, chunk)
}

async fn render_items(mut pages: Box<ListReader>) -> Result<(Bytes, NextChunk), Problem> {
    // Yield, because the connection sends its buffered bytes only while the body has nothing ready. This also lets the
    // other requests on this thread run.
    tokio::task::yield_now().await;
    let chunk = BytesMut::from(pages.read_chunk(PAGE).await?);
    finish(pages, chunk)
}

/// Appends the end of the list to `chunk` if there is nothing more to read.
fn finish(pages: Box<ListReader>, mut chunk: BytesMut) -> Result<(Bytes, NextChunk), Problem> {
    if pages.state == ReadState::More {
        return Ok((chunk.freeze(), NextChunk::Items(pages)));
    }

    let metadata = if pages.left.is_some() { Some(pages.metadata()?) } else { None };
    chunk.extend_from_slice(Renderer::list_tail(metadata.as_ref()).as_bytes());
    Ok((chunk.freeze(), NextChunk::Done))
}

async fn collect(body: impl futures::Stream<Item = Result<Bytes, Problem>> + Send) -> Result<Bytes, Problem> {
    let json = body
        .try_fold(BytesMut::new(), |mut all, chunk| async move {
            if all.len() + chunk.len() > YAML_BYTES_MAX {
                return Err(Problem::too_large("a list as YAML", YAML_BYTES_MAX));
            }
            all.extend_from_slice(&chunk);
            Ok(all)
        })
        .await?;
    Ok(json.freeze())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A token survives encoding, tokens of earlier releases are still read, and anything else is refused.
    #[test]
    fn continue_tokens() {
        let token = Token { v: 1, rv: 42, start: ("ns".into(), "name".into()), left: Some(7), until: Some(9) };
        assert_eq!(Token::decode(&token.encode()).expect("a token"), token);

        let older = URL_SAFE_NO_PAD.encode(r#"{"v":1,"rv":42,"start":["ns","name"]}"#);
        assert_eq!(Token::decode(&older).expect("a token"), Token { left: None, until: None, ..token });

        for bad in [
            "",
            "xyz",
            "!!!",
            &URL_SAFE_NO_PAD.encode("{}"),
            &URL_SAFE_NO_PAD.encode(r#"{"v":9,"rv":1,"start":["",""]}"#),
        ] {
            assert_eq!(Token::decode(bad).expect_err("refused").code(), 400, "{bad}");
        }
    }
}
