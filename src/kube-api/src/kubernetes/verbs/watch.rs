//! Watches: the current state if the client asks for it, then every change, each a line of JSON or a frame
//! of protobuf.
//!
//! A watcher is a cursor over the replica's history. Watchers of one prefix that are current share a feed, which matches
//! and encodes each event once. Nothing can be dropped: a slow watcher reads on with its cursor, from history if need be,
//! and gets a 410 in the stream once that was compacted.

mod backlog;
mod change;
mod feed;
mod mailbox;
mod routes;
mod source;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use futures::Stream;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response};
use quilt_objects::views::table::Definitions;
use quilt_proto::{Event, Key, Record, Revision};
use quilt_raft::{EventStream, ReadError, WatchError};
use quilt_values::canonical;
use quilt_values::status::Status;
use ring::rand::{SecureRandom, SystemRandom};
use serde_json::{Value, json};
use tokio::time::{Instant, Sleep};

pub(crate) use self::backlog::WATCH_EVENTS;
use self::change::{Change, Delivery, EventType, Style};
pub(crate) use self::feed::Feeds;
use self::routes::Interest;
use self::source::{Found, Source};
use crate::http::negotiate::{Encoding, Shape, Shapes, accept};
use crate::http::problem::Problem;
use crate::http::query::{ReadAt, WatchOptions, WatchStart};
use crate::kubernetes::permission;
use crate::kubernetes::render::{Renderer, include};
use crate::kubernetes::request::KubeRequest;
use crate::kubernetes::verbs::list::PAGE;
use crate::store::candidates::Candidates;
use crate::write::conversion::Hook;

const BOOKMARK_EVERY: Duration = Duration::from_secs(60);
/// How long before its timeout a watch sends its last bookmark.
const BOOKMARK_BEFORE_END: Duration = Duration::from_secs(2);
/// How often a watch checks whether it has sent all events, once its kind is no longer served.
const REMOVED_EVERY: Duration = Duration::from_millis(20);
/// Without `timeoutSeconds` a watch lasts a random time between this and twice this, as upstream.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Shared events that are ready are joined into chunks of about this size, since each chunk is a frame of its own.
const CHUNK_BYTES: usize = 64 << 10;
/// A bookmark is left out if the events before it take more than this.
const SETTLED_BYTES_MAX: usize = 2 * mailbox::BYTES_MAX;

pub(crate) async fn watch(request: &KubeRequest) -> Result<Response<Body>, Problem> {
    let form = accept(&request.headers, Shapes::All)?;
    if form.encoding != Encoding::Json {
        return Err(Status::not_acceptable(&["application/json", "application/json;stream=watch"]).into());
    }
    let include_object = include(request.query.get("includeObject"))?;
    let options = WatchOptions::parse(&request.query)?;
    let interest = Interest::parse(&request.kind, &options.list)?;
    interest.selection.agrees_with_name(&request.name)?;
    let prefix = interest.selection.prefix(request)?;
    let ((view, authorized), initial) = match options.start {
        WatchStart::State { at, .. } => (request.authorized_view(at).await?, true),
        WatchStart::After(0) => (request.authorized_view(ReadAt::Latest).await?, false),
        // When history was compacted beyond this version, the 410 is the first event of the stream, as in upstream.
        // Clients that resume a watch look for it there, and some of them retry for ever on any other error.
        WatchStart::After(version) => match request.authorized_view(ReadAt::Exact(version)).await {
            Err(expired) if expired.code() == 410 => {
                let renderer = Renderer::new(request, form, include_object).streaming(request);
                let mut event = BytesMut::new();
                renderer.frame_json("ERROR", expired.to_json().as_bytes(), &mut event);
                let mut response = Response::new(Body::from(event.freeze()));
                response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(renderer.watch_media_type()));
                return Ok(response);
            }
            found => (found?, false),
        },
    };
    if !request.api.replica.has_contact() {
        return Err(ReadError::NoLeader.into());
    }
    let from = view.revision();
    let now = Instant::now();
    let end = now + options.timeout.unwrap_or_else(default_timeout);
    let replica = &request.api.replica;
    let feed = request.api.feeds.open(replica, &prefix, &request.kind, &authorized.cluster.tenant_id);
    let candidates = initial.then(|| interest.selection.candidates(request, view, prefix));
    let mut source = Source::new(feed, interest, from);
    let hook = request.conversion_hook();
    // Selectors apply to what the webhook returns.
    if hook.is_some() {
        source.leave_feed();
    }
    let renderer = Renderer::new(request, form, include_object).streaming(request);
    let form = renderer.form();
    let media_type = renderer.watch_media_type();
    let watcher = Watcher {
        source,
        ready: VecDeque::new(),
        definition: request.definition.as_ref().map(|of| of.changes(replica, from)),
        request: (request.definition.is_some() || form.shape == Shape::Table).then(|| Box::new(request.clone())),
        removed_at: None,
        initial: candidates.map(|candidates| Box::new(Initial { candidates, after: None })),
        renderer,
        style: Style { kind: Arc::clone(&request.kind), form, include: include_object, columns: Definitions::Shown },
        hook,
        mark_initial_end: matches!(options.start, WatchStart::State { mark_end: true, .. }),
        bookmark_at: options.bookmarks.then(|| next_bookmark(now, end)),
        end,
        timer: Box::pin(tokio::time::sleep_until(end)),
        unavailable: request.api.unavailable(),
        refused: Box::pin(permission::lost(request.common.clone(), authorized, from)),
        state: StreamState::Open,
    };
    let mut response = Response::new(Body::from_stream(watcher.stream()));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
    response.extensions_mut().insert(crate::gate::Lasting);
    Ok(response)
}

fn default_timeout() -> Duration {
    let mut byte = [0];
    // Without randomness every watch lasts equally long, which is harmless.
    let _ = SystemRandom::new().fill(&mut byte);
    DEFAULT_TIMEOUT + DEFAULT_TIMEOUT * u32::from(byte[0]) / 256
}

/// One bookmark every minute, and a last one shortly before the end.
fn next_bookmark(now: Instant, end: Instant) -> Instant {
    let last = end.checked_sub(BOOKMARK_BEFORE_END).unwrap_or(end);
    let next = now + BOOKMARK_EVERY;
    if last > now { next.min(last) } else { next }
}

/// What is left to send of the initial state.
struct Initial {
    candidates: Candidates,
    after: Option<Key>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StreamState {
    Open,
    Ended,
}

/// What a watch waits for.
enum Wakeup {
    Changes(Result<Found, WatchError>),
    Timer,
    Unavailable,
    /// The client may not watch any more.
    Refused(Problem),
    /// The definition of the custom kind was changed or deleted at this revision.
    Redefined(Revision),
}

/// Returns when the definition of a custom kind has changed. Never returns for a built-in kind.
async fn redefined(definition: &mut Option<EventStream>) -> Revision {
    match definition {
        Some(changes) => match changes.next().await {
            Ok(batch) => batch.upto,
            Err(_) => std::future::pending().await,
        },
        None => std::future::pending().await,
    }
}

struct Watcher {
    source: Source,
    /// What the source has returned and is not sent yet.
    ready: VecDeque<Delivery>,
    /// The changes of a custom kind's definition.
    definition: Option<EventStream>,
    /// Only kept to find a custom kind again, and for the present time in Tables.
    request: Option<Box<KubeRequest>>,
    /// The revision at which the kind ceased to be served. The watch ends after the events up to it.
    removed_at: Option<Revision>,
    initial: Option<Box<Initial>>,
    renderer: Renderer,
    /// What `renderer` makes.
    style: Style,
    hook: Option<Hook>,
    mark_initial_end: bool,
    bookmark_at: Option<Instant>,
    end: Instant,
    /// It stays registered from one event to the next.
    timer: Pin<Box<Sleep>>,
    unavailable: Pin<Box<dyn Future<Output = ()> + Send>>,
    refused: Pin<Box<dyn Future<Output = Problem> + Send>>,
    state: StreamState,
}

/// The next bytes of the stream. A single event is sent without copying it.
#[derive(Default)]
struct Chunk {
    parts: Vec<Bytes>,
    bytes: usize,
}

impl Chunk {
    fn push(&mut self, part: Bytes) {
        self.bytes += part.len();
        self.parts.push(part);
    }

    fn join(mut self) -> Option<Bytes> {
        if self.parts.len() > 1 { Some(self.parts.concat().into()) } else { self.parts.pop() }
    }
}

impl Watcher {
    fn stream(self) -> impl Stream<Item = Result<Bytes, std::convert::Infallible>> + Send + 'static {
        futures::stream::unfold(Box::new(self), |mut watcher| async move {
            let chunk = watcher.next().await?;
            Some((Ok(chunk), watcher))
        })
    }

    /// The next lines; `None` when the watch has ended.
    async fn next(&mut self) -> Option<Bytes> {
        if self.state == StreamState::Ended {
            return None;
        }
        let mut out = Chunk::default();
        while out.bytes == 0 && self.state == StreamState::Open {
            if let Err(problem) = self.advance(&mut out).await {
                out.push(self.frame_json("ERROR", &problem.to_json()));
                self.state = StreamState::Ended;
            }
        }
        out.join()
    }

    async fn advance(&mut self, out: &mut Chunk) -> Result<(), Problem> {
        if let Some(initial) = self.initial.take() {
            return Box::pin(self.send_initial(initial, out)).await;
        }
        if !self.ready.is_empty() {
            return self.send_ready(CHUNK_BYTES, out);
        }
        let mut wake = self.bookmark_at.map_or(self.end, |at| at.min(self.end));
        if let Some(removed_at) = self.removed_at {
            if self.source.position() >= removed_at {
                self.state = StreamState::Ended;
                return Ok(());
            }
            wake = wake.min(Instant::now() + REMOVED_EVERY);
        }
        if self.timer.deadline() != wake {
            self.timer.as_mut().reset(wake);
        }
        let wakeup = tokio::select! {
            found = self.source.next() => Wakeup::Changes(found),
            () = &mut self.timer => Wakeup::Timer,
            () = &mut self.unavailable => Wakeup::Unavailable,
            refusal = &mut self.refused => Wakeup::Refused(refusal),
            revision = redefined(&mut self.definition) => Wakeup::Redefined(revision),
        };
        match wakeup {
            Wakeup::Changes(Ok(Found::Events(events))) => self.send_events(events, out).await?,
            Wakeup::Changes(Ok(Found::Deliveries(deliveries))) => self.receive(deliveries, out).await?,
            Wakeup::Changes(Err(WatchError::Compacted { floor })) => {
                return Err(Status::too_old(self.source.position().get(), floor.get()).into());
            }
            Wakeup::Changes(Err(WatchError::Storage(why))) => return Err(Problem::internal(&why)),
            Wakeup::Refused(refusal) if refusal.code() != 404 => return Err(refusal),
            // The cluster was deleted, or the replica stops. The client learns which by its next request.
            Wakeup::Refused(_) | Wakeup::Changes(Err(WatchError::Dropped | WatchError::Stopped)) => {
                self.state = StreamState::Ended;
            }
            Wakeup::Redefined(revision) => Box::pin(self.renew_kind(revision)).await,
            Wakeup::Timer => {
                let now = Instant::now();
                if self.bookmark_at.is_some_and(|at| at <= now) {
                    Box::pin(self.send_position(out)).await?;
                    self.bookmark_at = Some(next_bookmark(now, self.end));
                }
                if now >= self.end {
                    self.state = StreamState::Ended;
                }
            }
            Wakeup::Unavailable => {
                // Its future must not be polled again.
                self.unavailable = Box::pin(std::future::ready(()));
                if self.bookmark_at.is_some() {
                    Box::pin(self.send_position(out)).await?;
                }
                self.state = StreamState::Ended;
            }
        }
        Ok(())
    }

    /// Follows a change of the definition at `revision`.
    async fn renew_kind(&mut self, revision: Revision) {
        let Some(request) = &mut self.request else { return };
        match request.renew_kind().await {
            Ok(()) => {
                (self.renderer, self.hook) = (self.renderer.renewed(request), request.conversion_hook());
                self.style.kind = Arc::clone(&request.kind);
            }
            Err(problem) if problem.code() == 404 => (self.removed_at, self.definition) = (Some(revision), None),
            // Continues with the kind that the watch began with.
            Err(_) => {}
        }
        if self.hook.is_some() || self.removed_at.is_some() {
            self.source.leave_feed();
        }
    }

    /// Takes over what the feed has matched.
    async fn receive(&mut self, deliveries: VecDeque<Delivery>, out: &mut Chunk) -> Result<(), Problem> {
        if self.hook.is_none() {
            self.ready = deliveries;
            return Ok(());
        }
        // They were on their way when the kind got a webhook.
        let events = deliveries.iter().map(|delivery| Arc::clone(&delivery.change.event)).collect();
        Box::pin(self.send_events(events, out)).await
    }

    /// Sends deliveries until the chunk has `bytes`.
    fn send_ready(&mut self, bytes: usize, out: &mut Chunk) -> Result<(), Problem> {
        while out.bytes < bytes
            && let Some(delivery) = self.ready.pop_front()
        {
            out.push(delivery.encode_once(&self.style, |event, event_type| self.encode(event, event_type))?);
            self.omit_columns();
        }
        // An idle watcher does not keep the room of its largest burst.
        if self.ready.is_empty() {
            self.ready = VecDeque::new();
        }
        Ok(())
    }

    /// Sends changes that no feed has matched, as the selectors see them.
    async fn send_events(&mut self, events: Vec<Arc<Event>>, out: &mut Chunk) -> Result<(), Problem> {
        let Some(events) = self.converted(events).await? else {
            self.state = StreamState::Ended;
            return Ok(());
        };
        // Defaults can make an object far larger than its record, so a batch is not encoded at once.
        for event in events {
            let Some(event_type) = EventType::of(&event, &self.source.interest.selection)? else { continue };
            if out.bytes < CHUNK_BYTES {
                self.ready.push_back(Delivery { change: Change::new(event, None), event_type });
                self.send_ready(CHUNK_BYTES, out)?;
                continue;
            }

            let Some(change) = self.source.feed.backlog.keep(&event) else {
                self.source.rewind_to(&event);
                break;
            };
            self.ready.push_back(Delivery { change, event_type });
        }
        Ok(())
    }

    /// The events in the version of the request. `None` if the watch ends before the webhook has answered.
    async fn converted(&mut self, events: Vec<Arc<Event>>) -> Result<Option<Vec<Arc<Event>>>, Problem> {
        let Some(hook) = &self.hook else { return Ok(Some(events)) };
        let is_everything = self.source.interest.selection.is_everything();
        let needs_previous = |event: &Event| event.record.is_none() || !is_everything;
        tokio::select! {
            converted = Box::pin(hook.events(&events, needs_previous)) => converted.map(Some),
            () = &mut self.unavailable => Ok(None),
        }
    }

    /// Sends one page of the initial state, and after the last one the bookmark that ends it.
    async fn send_initial(&mut self, mut initial: Box<Initial>, out: &mut Chunk) -> Result<(), Problem> {
        let Initial { candidates, after } = &mut *initial;
        let mut page = candidates.page(after.as_ref(), PAGE).await?;
        if let Some(hook) = &self.hook {
            Box::pin(hook.records(&mut page.records)).await?;
        }
        for (key, record) in &page.records {
            if self.source.interest.selection.matches(key, record)? {
                out.push(render(&self.renderer, EventType::Added, record, self.style.columns)?);
                self.omit_columns();
            }
            // Defaults can make objects larger than they are stored.
            if out.bytes > PAGE.bytes {
                initial.after = Some(key.clone());
                self.initial = Some(initial);
                return Ok(());
            }
        }
        match page.records.last() {
            Some((key, _)) if page.more => {
                initial.after = Some(key.clone());
                self.initial = Some(initial);
            }
            _ if self.mark_initial_end => out.push(self.bookmark(Some(&json!({"k8s.io/initial-events-end": "true"})))),
            _ => {}
        }
        Ok(())
    }

    fn encode(&self, event: &Event, event_type: EventType) -> Result<Bytes, Problem> {
        // Ages in a row are those at the time of the event, whenever the watch began.
        let request = self.request.as_ref().filter(|_| self.style.form.shape == Shape::Table);
        let renewed = request.map(|request| self.renderer.renewed(request));
        let renderer = renewed.as_ref().unwrap_or(&self.renderer);
        match (event_type, &event.previous, &event.record) {
            (EventType::Deleted, Some(previous), _) => {
                render(renderer, event_type, &at_revision(previous, event.revision)?, self.style.columns)
            }
            (EventType::Added | EventType::Modified, _, Some(record)) => {
                render(renderer, event_type, record, self.style.columns)
            }
            _ => Err(Problem::internal("an event lacks its object")),
        }
    }

    /// Only the first event of a Table has column definitions.
    fn omit_columns(&mut self) {
        if self.style.form.shape == Shape::Table {
            self.style.columns = Definitions::Omitted;
        }
    }

    /// Sends all that the feed has for this watch, and then the revision that it has reached.
    async fn send_position(&mut self, out: &mut Chunk) -> Result<(), Problem> {
        let deliveries = self.source.settle().await;
        if !deliveries.is_empty() {
            self.receive(deliveries, out).await?;
            self.send_ready(SETTLED_BYTES_MAX, out)?;
        }
        if self.state == StreamState::Open && self.ready.is_empty() {
            out.push(self.bookmark(None));
        }
        Ok(())
    }

    fn bookmark(&self, annotations: Option<&Value>) -> Bytes {
        let object = self.renderer.bookmark(self.source.position().get(), annotations);
        self.frame_json("BOOKMARK", &object.to_string())
    }

    fn frame_json(&self, event_type: &str, json: &str) -> Bytes {
        let mut frame = BytesMut::new();
        self.renderer.frame_json(event_type, json.as_bytes(), &mut frame);
        frame.freeze()
    }
}

fn render(renderer: &Renderer, event_type: EventType, record: &Record, columns: Definitions) -> Result<Bytes, Problem> {
    let mut object = BytesMut::with_capacity(record.value.len() + 64);
    renderer.event(record, columns, &mut object)?;
    let mut frame = BytesMut::with_capacity(object.len() + 64);
    renderer.frame(event_type.name(), &object, &mut frame);
    Ok(frame.freeze())
}

/// The last version of an object, with the resourceVersion of its deletion. The record keeps its own revision, which shows
/// under which schema it was written.
fn at_revision(previous: &Record, revision: Revision) -> Result<Record, Problem> {
    let value = canonical::resplice(&previous.value, previous.splice_at, previous.mod_revision, revision.get())
        .map_err(|error| Problem::internal(&error.to_string()))?;
    Ok(Record { value, ..previous.clone() })
}
