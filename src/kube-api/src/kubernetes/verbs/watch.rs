//! The verb `watch`: sends the current objects if the client asks for them, and then every change. Each event is a line
//! of JSON or a frame of protobuf.
//!
//! A *watcher* reads the replica's history of changes with a cursor. Watchers that have caught up share one *feed* for
//! each key prefix: a task that matches each event against their selectors once, and passes it on as a [`Delivery`].
//! These watchers share the event's encoding too. No event is ever dropped: a slow watcher continues with its own
//! cursor, from the history on disk if need be, and gets a 410 in the stream if the events that it needs have been
//! compacted.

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
use quilt_proto::{Event, Key, KeyPrefix, Record, Revision};
use quilt_raft::{EventStream, ReadError, View, WatchError};
use quilt_shares::allowance;
use quilt_values::canonical;
use quilt_values::status::Status;
use ring::rand::{SecureRandom, SystemRandom};
use serde_json::{Value, json};
use tokio::time::{Instant, Sleep};

pub(crate) use self::backlog::WATCH_EVENTS;
use self::change::{Change, Delivery, EncodingStyle, EventType};
pub(crate) use self::feed::Feeds;
use self::routes::Interest;
use self::source::{ChangeSource, NewChanges};
use crate::access::limits::ListSeats;
use crate::gate;
use crate::http::negotiate::{Encoding, Shape, Shapes, accept};
use crate::http::problem::Problem;
use crate::http::query::{ReadAt, WatchOptions, WatchStart};
use crate::kubernetes::permission;
use crate::kubernetes::render::{Renderer, include};
use crate::kubernetes::request::KubeRequest;
use crate::kubernetes::verbs::list::{FIRST_PAGE, PAGE};
use crate::store::candidates::{Candidates, Listing};
use crate::write::conversion::Hook;

const BOOKMARK_EVERY: Duration = Duration::from_secs(60);
/// How long before its timeout a watch sends its last bookmark.
const BOOKMARK_BEFORE_END: Duration = Duration::from_secs(2);
/// How often a watch checks whether it has sent all events, once its kind is no longer served.
const REMOVED_EVERY: Duration = Duration::from_millis(20);
/// Without `timeoutSeconds`, a watch lasts a random time between this and twice this, as in upstream.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Events that are ready are joined into chunks of about this size, since each chunk is an HTTP frame of its own.
const CHUNK_BYTES: usize = 64 << 10;
/// The most bytes of queued events that are sent at once before a bookmark. If more are queued, that bookmark is
/// skipped.
const SETTLED_BYTES_MAX: usize = 2 * mailbox::BYTES_MAX;

pub(crate) async fn watch(request: &KubeRequest) -> Result<Response<Body>, Problem> {
    let form = accept(&request.headers, Shapes::All)?;
    if form.encoding != Encoding::Json {
        return Err(Status::not_acceptable(&["application/json", "application/json;stream=watch"]).into());
    }

    gate::check_spare_requests()?;
    let include_object = include(request.query.get("includeObject"))?;
    let options = WatchOptions::parse(&request.query)?;
    let interest = Interest::parse(&request.kind, &options.list)?;
    interest.selection.agrees_with_name(&request.name)?;
    let prefix = interest.selection.prefix(request)?;
    if matches!(options.start, WatchStart::State { .. }) {
        interest.selection.check_may_list(request)?;
    }

    let ((view, authorized), initial) = match options.start {
        WatchStart::State { at, .. } => (request.authorized_view(at).await?, true),
        // Revision 0 means "from now on", not "from the beginning of the history".
        WatchStart::After(0) => (request.authorized_view(ReadAt::Latest).await?, false),
        // If the history was compacted beyond this version, the 410 is the first event of the stream, as in upstream.
        // Clients that resume a watch expect the 410 as an event, and some of them retry for ever on any other error.
        WatchStart::After(version) => match request.authorized_view(ReadAt::Exact(version)).await {
            Err(expired) if expired.code() == 410 => {
                let renderer = Renderer::new(request, form, include_object).streaming(request);
                return Ok(respond_with_error_event(&renderer, &expired));
            }
            found => (found?, false),
        },
    };

    if !request.api.replica.has_contact() {
        return Err(ReadError::NoLeader.into());
    }

    let seats = Box::pin(admit(request, initial.then_some((&view, &prefix)))).await?;
    let pauses_itself = seats.as_ref().map(ListSeats::mark);

    let from = view.revision();
    let now = Instant::now();
    let end = now + options.timeout.unwrap_or_else(default_timeout);
    let replica = &request.api.replica;
    let feed = request.api.feeds.open(replica, &prefix, &interest, &authorized.cluster.tenant_id);
    let candidates = initial.then(|| interest.selection.candidates(request, view, prefix));
    let mut source = ChangeSource::new(feed, interest, from);

    let hook = request.conversion_hook();
    // With a conversion webhook, the selectors apply to the converted objects. The feed sees only the stored objects
    // and cannot match the events, so this watcher reads with its own cursor.
    if hook.is_some() {
        source.leave_feed();
    }

    let renderer = Renderer::new(request, form, include_object).streaming(request);
    let form = renderer.form();
    let media_type = renderer.watch_media_type();
    let watcher = Watcher {
        source,
        ready: VecDeque::new(),
        definition: request.definition.as_ref().map(|definition| definition.changes(replica, from)),
        request: (request.definition.is_some() || form.shape == Shape::Table).then(|| Box::new(request.clone())),
        removed_at: None,
        initial: candidates.map(|candidates| Box::new(InitialState { candidates, after: None, seats })),
        renderer,
        style: EncodingStyle {
            kind: Arc::clone(&request.kind),
            form,
            include: include_object,
            columns: Definitions::Shown,
        },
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
    response.extensions_mut().insert(gate::Lasting);
    if let Some(mark) = pauses_itself {
        response.extensions_mut().insert(mark);
    }
    Ok(response)
}

/// Waits until the watch may begin. `initial` is the state that it sends first, if any. A watch with a large initial
/// state is a long list until that state is sent, and gets the seats of one.
async fn admit(request: &KubeRequest, initial: Option<(&View, &KeyPrefix)>) -> Result<Option<ListSeats>, Problem> {
    // The read is exempt, because what it adds to the store's cache would count as memory that the watch keeps. If it
    // fails, the stream reports the error.
    let is_long = |(view, prefix): (&View, &KeyPrefix)| {
        allowance::exempt(|| view.scan(prefix, None, FIRST_PAGE).is_ok_and(|page| page.more))
    };
    if !initial.is_some_and(is_long) {
        gate::wait_to_begin_stream(Instant::now() + request.deadline / 2).await?;
        return Ok(None);
    }

    let mut seats = request.take_list_seats(Listing::New).await?;
    if let Some(seats) = &mut seats {
        seats.wait_for_client(0);
    }
    Ok(seats)
}

/// Returns a watch whose only event is an error.
fn respond_with_error_event(renderer: &Renderer, problem: &Problem) -> Response<Body> {
    let mut event = BytesMut::new();
    renderer.frame_json("ERROR", problem.to_json().as_bytes(), &mut event);

    let mut response = Response::new(Body::from(event.freeze()));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(renderer.watch_media_type()));
    response
}

fn default_timeout() -> Duration {
    let mut byte = [0];
    // Without randomness every watch lasts equally long, which is harmless.
    let _ = SystemRandom::new().fill(&mut byte);
    DEFAULT_TIMEOUT + DEFAULT_TIMEOUT * u32::from(byte[0]) / 256
}

/// Returns when the next bookmark is due. There is one every minute, and a last one shortly before the end.
fn next_bookmark(now: Instant, end: Instant) -> Instant {
    let last = end.checked_sub(BOOKMARK_BEFORE_END).unwrap_or(end);
    let next = now + BOOKMARK_EVERY;
    if last > now { next.min(last) } else { next }
}

/// The existing objects that are still to be sent before the first change.
struct InitialState {
    candidates: Candidates,
    after: Option<Key>,
    seats: Option<ListSeats>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StreamState {
    Open,
    Ended,
}

/// The reason why a waiting watch wakes up.
enum Wakeup {
    Changes(Result<NewChanges, WatchError>),
    Timer,
    Unavailable,
    /// The client may not watch any more.
    Refused(Problem),
    /// The CRD of the custom kind was changed or deleted at this revision.
    Redefined(Revision),
}

/// Waits for a change of a custom kind's CRD, and returns its revision. Never completes for a built-in kind.
async fn wait_for_redefinition(definition: &mut Option<EventStream>) -> Revision {
    match definition {
        Some(changes) => match changes.next().await {
            Ok(batch) => batch.upto,
            Err(_) => std::future::pending().await,
        },
        None => std::future::pending().await,
    }
}

/// The state of one watch, which produces the body of its response.
struct Watcher {
    source: ChangeSource,
    /// The changes that the source has returned and that are not sent yet.
    ready: VecDeque<Delivery>,
    /// The changes of a custom kind's CRD.
    definition: Option<EventStream>,
    /// The request. It is kept only to look up a custom kind again, and to get the current time for Tables.
    request: Option<Box<KubeRequest>>,
    /// The revision at which the kind ceased to be served. The watch ends after the events up to it.
    removed_at: Option<Revision>,
    initial: Option<Box<InitialState>>,
    renderer: Renderer,
    /// Identifies the output of `renderer`, so that watchers with the same style can share encodings.
    style: EncodingStyle,
    hook: Option<Hook>,
    mark_initial_end: bool,
    bookmark_at: Option<Instant>,
    end: Instant,
    /// The timer for the next bookmark or the end. It is reused, so that it stays registered from one event to the
    /// next.
    timer: Pin<Box<Sleep>>,
    /// Completes when this replica shuts down or loses contact with the majority.
    unavailable: Pin<Box<dyn Future<Output = ()> + Send>>,
    /// Completes when the client loses its permission to watch.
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

    /// Returns the next bytes of the stream, or `None` when the watch has ended.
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

    /// Takes one step: adds to `out` what is ready to be sent, or else waits for the next [`Wakeup`] and handles it.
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
            revision = wait_for_redefinition(&mut self.definition) => Wakeup::Redefined(revision),
        };

        match wakeup {
            Wakeup::Changes(Ok(NewChanges::Events(events))) => self.send_events(events, out).await?,
            Wakeup::Changes(Ok(NewChanges::Deliveries(deliveries))) => self.receive(deliveries, out).await?,
            Wakeup::Changes(Err(WatchError::Compacted { floor })) => {
                return Err(Status::too_old(self.source.position().get(), floor.get()).into());
            }
            Wakeup::Changes(Err(WatchError::Storage(why))) => return Err(Problem::internal(&why)),
            Wakeup::Refused(refusal) if refusal.code() != 404 => return Err(refusal),
            // The cluster was deleted, or the replica is stopping. End the stream without an error: the client learns
            // the reason from its next request.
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
                // A completed future must not be polled again.
                self.unavailable = Box::pin(std::future::ready(()));
                if self.bookmark_at.is_some() {
                    Box::pin(self.send_position(out)).await?;
                }
                self.state = StreamState::Ended;
            }
        }
        Ok(())
    }

    /// Looks up the custom kind again, after its CRD has changed at `revision`.
    async fn renew_kind(&mut self, revision: Revision) {
        let Some(request) = &mut self.request else { return };
        match request.renew_kind().await {
            Ok(()) => {
                self.renderer = self.renderer.renewed(request);
                self.hook = request.conversion_hook();
                self.style.kind = Arc::clone(&request.kind);
            }
            Err(problem) if problem.code() == 404 => {
                self.removed_at = Some(revision);
                self.definition = None;
            }
            // After any other error, the watch continues with the kind that it has.
            Err(_) => {}
        }

        if self.hook.is_some() || self.removed_at.is_some() {
            self.source.leave_feed();
        }
    }

    /// Queues the changes that the feed has matched for this watch.
    async fn receive(&mut self, deliveries: VecDeque<Delivery>, out: &mut Chunk) -> Result<(), Problem> {
        if self.hook.is_none() {
            self.ready = deliveries;
            return Ok(());
        }
        // The feed queued these changes before the kind got a conversion webhook, so convert them and match them again.
        let events = deliveries.iter().map(|delivery| Arc::clone(&delivery.change.event)).collect();
        Box::pin(self.send_events(events, out)).await
    }

    /// Sends queued changes until the chunk has `bytes`.
    fn send_ready(&mut self, bytes: usize, out: &mut Chunk) -> Result<(), Problem> {
        while out.bytes < bytes
            && let Some(delivery) = self.ready.pop_front()
        {
            out.push(delivery.encode_once(&self.style, |event, event_type| self.encode(event, event_type))?);
            self.omit_columns();
        }

        // Free the queue, so that an idle watcher does not keep the memory of its largest burst.
        if self.ready.is_empty() {
            self.ready = VecDeque::new();
        }
        Ok(())
    }

    /// Matches events from the watcher's own cursor against its selectors, and sends or queues them.
    async fn send_events(&mut self, events: Vec<Arc<Event>>, out: &mut Chunk) -> Result<(), Problem> {
        let Some(events) = self.convert_events(events).await? else {
            self.state = StreamState::Ended;
            return Ok(());
        };
        // Encode events only until the chunk is full, and queue the rest, because defaults can make an object far
        // larger than its record.
        for event in events {
            let Some(event_type) = EventType::classify(&event, &self.source.interest.selection)? else { continue };
            if out.bytes < CHUNK_BYTES {
                self.ready.push_back(Delivery { change: Change::new(event, None), event_type });
                self.send_ready(CHUNK_BYTES, out)?;
                continue;
            }

            // If the tenant has used up its memory for unsent events, move the cursor back, so that the watcher reads
            // this event again later.
            let Some(change) = self.source.feed.backlog.keep(&event) else {
                self.source.rewind_to(&event);
                break;
            };
            self.ready.push_back(Delivery { change, event_type });
        }
        Ok(())
    }

    /// Converts the events to the API version of the request. Returns `None` if the watch has to end before the
    /// conversion webhook has answered.
    async fn convert_events(&mut self, events: Vec<Arc<Event>>) -> Result<Option<Vec<Arc<Event>>>, Problem> {
        let Some(hook) = &self.hook else { return Ok(Some(events)) };
        let is_everything = self.source.interest.selection.is_everything();
        let needs_previous = |event: &Event| event.record.is_none() || !is_everything;
        tokio::select! {
            converted = Box::pin(hook.events(&events, needs_previous)) => converted.map(Some),
            () = &mut self.unavailable => Ok(None),
        }
    }

    /// Sends one page of the initial state. After the last page, sends the bookmark that marks the end of the initial
    /// state, if the client has asked for it.
    async fn send_initial(&mut self, mut initial: Box<InitialState>, out: &mut Chunk) -> Result<(), Problem> {
        let InitialState { candidates, after, seats } = &mut *initial;
        let _room = match seats {
            Some(seats) => seats.resume().await?,
            None => None,
        };

        let mut page = candidates.page(after.as_ref(), PAGE).await?;
        if let Some(hook) = &self.hook {
            Box::pin(hook.records(&mut page.records)).await?;
        }

        for (key, record) in &page.records {
            if self.source.interest.selection.matches(key, record)? {
                out.push(render(&self.renderer, EventType::Added, record, self.style.columns)?);
                self.omit_columns();
            }
            // Stop early if the rendered page is full, because defaults can make objects larger than they are stored.
            if out.bytes > PAGE.bytes {
                self.continue_initial(initial, key, out);
                return Ok(());
            }
        }

        match page.records.last() {
            Some((key, _)) if page.more => self.continue_initial(initial, key, out),
            _ if self.mark_initial_end => out.push(self.bookmark(Some(&json!({"k8s.io/initial-events-end": "true"})))),
            _ => {}
        }
        Ok(())
    }

    /// Notes that the initial state goes on behind `after`, once the client has taken `out`.
    fn continue_initial(&mut self, mut initial: Box<InitialState>, after: &Key, out: &Chunk) {
        initial.after = Some(after.clone());
        if let Some(seats) = &mut initial.seats {
            seats.wait_for_client(out.bytes);
        }
        self.initial = Some(initial);
    }

    fn encode(&self, event: &Event, event_type: EventType) -> Result<Bytes, Problem> {
        // The ages in a Table's row are relative to the time of the event, not to the start of the watch.
        let renewed = match &self.request {
            Some(request) if self.style.form.shape == Shape::Table => Some(self.renderer.renewed(request)),
            _ => None,
        };
        let renderer = renewed.as_ref().unwrap_or(&self.renderer);

        match (event_type, &event.previous, &event.record) {
            (EventType::Deleted, Some(previous), _) => {
                render(renderer, event_type, &with_deletion_revision(previous, event.revision)?, self.style.columns)
            }
            (EventType::Added | EventType::Modified, _, Some(record)) => {
                render(renderer, event_type, record, self.style.columns)
            }
            _ => Err(Problem::internal("an event lacks its object")),
        }
    }

    /// Leaves the column definitions out from now on. Only the first event of a Table has them.
    fn omit_columns(&mut self) {
        if self.style.form.shape == Shape::Table {
            self.style.columns = Definitions::Omitted;
        }
    }

    /// Sends all changes that the feed has for this watch, and then a bookmark with the revision that the watch has
    /// reached.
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

/// Returns the last version of an object, with the resourceVersion of its deletion. The record keeps its own
/// `mod_revision`, which shows under which schema it was written.
fn with_deletion_revision(previous: &Record, revision: Revision) -> Result<Record, Problem> {
    let value = canonical::resplice(&previous.value, previous.splice_at, previous.mod_revision, revision.get())
        .map_err(|error| Problem::internal(&error.to_string()))?;
    Ok(Record { value, ..previous.clone() })
}
