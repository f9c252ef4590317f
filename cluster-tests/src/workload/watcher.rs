//! [`Watcher`]: a client with one watch. It lists or requests the initial events, follows the changes, and resumes
//! through the same or another replica when a connection ends. Every line is recorded.
//!
//! The *position* of a watch is the highest revision that its connection has reached, by an event or a bookmark.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quilt_test_support::Rng;
use reqwest::Method;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;
use tokio::sync::watch;
use xxhash_rust::xxh3::xxh3_64;

use super::session::{As, Call, Session};
use super::shape::{Shape, revision};
use crate::cluster::{items, text};
use crate::history::{
    End, EventKind, Freshness, Line, Outcome, Page, Reader, Recorder, Recording, Request, Revision, Selector, Start,
};

/// The pause before a retry.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The number of earlier positions that a watcher remembers, to resume from one of them.
const EARLIER_MAX: usize = 64;

/// How long a connection may exceed its timeout.
const GRACE: Duration = Duration::from_secs(10);

/// The settings of a watch.
#[derive(Debug, Clone)]
pub(super) struct WatchPlan {
    pub(super) path: String,
    pub(super) collection: u16,
    pub(super) shape: Shape,
    pub(super) who: As,
    pub(super) selector: Option<Selector>,
    pub(super) reader: Reader,
    /// The index of the replica, if the watch always uses the same one (`Reader::Pinned`).
    pub(super) replica_index: usize,
    /// Whether each connection starts with the initial events.
    pub(super) initial: bool,
    /// The longest time of a connection, in seconds.
    pub(super) seconds: Option<u64>,
}

impl WatchPlan {
    /// Returns the query parameter for a selector.
    pub(super) fn query(selector: Option<&Selector>) -> String {
        match selector {
            Some(Selector::Group(group)) => format!("labelSelector=group%3D{group}"),
            Some(Selector::Name(name)) => format!("fieldSelector=metadata.name%3D{name}"),
            None => String::new(),
        }
    }
}

#[derive(Debug)]
pub(super) struct Watcher {
    session: Session,
    recorder: Recorder,
    recording: Recording,
    plan: WatchPlan,
    rng: Rng,
    /// The highest revision that the watch has reached. The code that ends the recording reads it, to wait until the
    /// watch has caught up.
    position: Arc<AtomicU64>,
    /// True once the writes have ended. A watcher that reads slowly on purpose must then stop pausing and catch up.
    hurry: watch::Receiver<bool>,
    /// The revisions of the last events.
    earlier: VecDeque<Revision>,
}

/// How a watch can continue after a connection has ended.
enum Resumption {
    /// It can resume after this revision.
    At(Revision),
    /// It must start again with a list or with initial events.
    Expired,
}

#[derive(Deserialize)]
struct WatchEvent<'a> {
    #[serde(rename = "type")]
    kind: &'a str,
    #[serde(borrow)]
    object: &'a RawValue,
}

impl Watcher {
    pub(super) fn new(
        session: Session,
        recorder: &Recorder,
        plan: WatchPlan,
        rng: Rng,
        hurry: watch::Receiver<bool>,
    ) -> Self {
        let recording = recorder.stream(plan.collection, plan.selector.clone(), plan.reader);
        let recorder = recorder.clone();
        let position = Arc::default();
        Self { session, recorder, recording, plan, rng, position, hurry, earlier: VecDeque::new() }
    }

    pub(super) fn position(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.position)
    }

    pub(super) fn recording(&self) -> Recording {
        self.recording.clone()
    }

    pub(super) fn plan(&self) -> &WatchPlan {
        &self.plan
    }

    /// Runs until it is aborted.
    pub(super) async fn run(mut self) {
        let mut start = None;
        loop {
            let replica_index = match self.plan.reader {
                Reader::Pinned => self.plan.replica_index,
                Reader::Roaming | Reader::Slow => self.session.any(&mut self.rng),
            };
            let from = match start {
                Some(revision) => Start::After(revision),
                None if self.plan.initial => Start::InitialEvents,
                None => match self.list(replica_index).await {
                    Some(start) => start,
                    None => {
                        tokio::time::sleep(RETRY_PAUSE).await;
                        continue;
                    }
                },
            };

            start = match self.connect(replica_index, from).await {
                Resumption::Expired => None,
                // A client that asks for initial events does not resume, but asks for them on every connection.
                Resumption::At(_) if self.plan.initial => None,
                Resumption::At(position) => Some(self.go_back(position)),
            };
        }
    }

    /// Sometimes resumes from an older position, like a client that did not save the last one.
    fn go_back(&mut self, position: Revision) -> Revision {
        let roams = self.plan.reader == Reader::Roaming;
        if roams && !self.earlier.is_empty() && self.rng.percent(20) && !*self.hurry.borrow() {
            let index = self.rng.below(self.earlier.len() as u64);
            return self.earlier[usize::try_from(index).unwrap_or(0)].min(position);
        }
        position
    }

    /// Lists the collection, and returns the start of a watch that follows this list.
    async fn list(&self, replica_index: usize) -> Option<Start> {
        let query = WatchPlan::query(self.plan.selector.as_ref());
        let path = format!("{}?{query}", self.plan.path);
        let request = Request::List {
            collection: self.plan.collection,
            selector: self.plan.selector.clone(),
            freshness: Freshness::Latest,
            page: Page::Whole,
        };

        let shape = self.plan.shape;
        let call = Call::new(self.plan.who.clone(), Method::GET, &path);
        let answer = self.session.ask(&self.recorder, replica_index, call, request, |body| listed(shape, body)).await;

        match answer.outcome {
            Outcome::Items { revision, .. } => Some(Start::AfterList(answer.id, revision)),
            _ => None,
        }
    }

    /// Makes one connection and records it until it ends.
    async fn connect(&mut self, replica_index: usize, start: Start) -> Resumption {
        let mut query = WatchPlan::query(self.plan.selector.as_ref());
        query.push_str("&watch=true&allowWatchBookmarks=true");
        let mut position = match start {
            Start::After(revision) | Start::AfterList(_, revision) => {
                query.push_str(&format!("&resourceVersion={revision}"));
                revision
            }
            Start::InitialEvents => {
                query.push_str("&sendInitialEvents=true&resourceVersionMatch=NotOlderThan");
                0
            }
        };

        // A watch that starts at a revision has reached it, even if no event follows.
        self.position.fetch_max(position, Ordering::Relaxed);

        let mut limit = Duration::from_secs(24 * 3600);
        if let Some(longest) = self.plan.seconds {
            let seconds = 3 + self.rng.below(longest.saturating_sub(2));
            query.push_str(&format!("&timeoutSeconds={seconds}"));
            limit = Duration::from_secs(seconds) + GRACE;
        } else {
            query.push_str("&timeoutSeconds=7200");
        }

        let path = format!("{}?{query}", self.plan.path);
        let request = self.session.request(replica_index, &Call::new(self.plan.who.clone(), Method::GET, &path));
        self.recording.connect(self.session.replica(replica_index), start);
        let end = match tokio::time::timeout(limit, self.follow(request, &mut position)).await {
            Ok(end) => end,
            Err(_elapsed) => End::Broken("silent past its time".into()),
        };

        let expired = matches!(end, End::Refused { code: 410, .. }) || position == Revision::MAX;
        let broken = !matches!(end, End::Closed);
        self.recording.end(end);
        if broken {
            tokio::time::sleep(RETRY_PAUSE).await;
        }

        match start {
            _ if expired => Resumption::Expired,
            // Incomplete initial events are requested again.
            Start::InitialEvents if position == 0 => Resumption::Expired,
            _ => Resumption::At(position),
        }
    }

    /// Sends a watch request and records its lines. Advances `position`, and sets it to `Revision::MAX` if the server
    /// reports it as too old.
    async fn follow(&mut self, request: reqwest::RequestBuilder, position: &mut Revision) -> End {
        let mut response = match request.send().await {
            Ok(response) => response,
            Err(error) => return End::Broken(format!("{error:?}")),
        };
        if !response.status().is_success() {
            let code = response.status().as_u16();
            let message = response.text().await.unwrap_or_default();
            return End::Refused { code, message: message.chars().take(300).collect() };
        }

        let mut unparsed = Vec::new();
        let mut initial = self.plan.initial;
        loop {
            match response.chunk().await {
                Ok(Some(bytes)) => unparsed.extend_from_slice(&bytes),
                // An incomplete last line does not count as delivered.
                Ok(None) => return End::Closed,
                Err(error) => return End::Broken(format!("{error:?}")),
            }

            let mut begin = 0;
            while let Some(length) = unparsed[begin..].iter().position(|byte| *byte == b'\n') {
                let parsed = self.parse_line(&unparsed[begin..begin + length]);
                begin += length + 1;
                let line = match parsed {
                    Ok(line) => line,
                    Err(error) => return End::Broken(format!("a line is no event: {error}")),
                };

                match &line {
                    Line::Event { seen, .. } if !initial => {
                        *position = (*position).max(seen.revision);
                        self.remember_position(seen.revision);
                    }
                    Line::Bookmark { revision, initial_end } => {
                        *position = (*position).max(*revision);
                        initial &= !initial_end;
                    }
                    // The position is too old.
                    Line::Error { code: 410, .. } => *position = Revision::MAX,
                    Line::Event { .. } | Line::Error { .. } => {}
                }

                self.recording.line(line);
                if *position != Revision::MAX {
                    self.position.fetch_max(*position, Ordering::Relaxed);
                }
            }
            unparsed.drain(..begin);

            if self.plan.reader == Reader::Slow && !*self.hurry.borrow() {
                let pause = Duration::from_millis(500 + self.rng.below(2500));
                let _hurried = tokio::time::timeout(pause, self.hurry.wait_for(|hurry| *hurry)).await;
            }
        }
    }

    fn remember_position(&mut self, revision: Revision) {
        if self.earlier.len() == EARLIER_MAX {
            self.earlier.pop_front();
        }
        self.earlier.push_back(revision);
    }

    fn parse_line(&self, line: &[u8]) -> Result<Line, serde_json::Error> {
        let event: WatchEvent<'_> = serde_json::from_slice(line)?;
        let object: Value = serde_json::from_str(event.object.get())?;
        let kind = match event.kind {
            "ADDED" => EventKind::Added,
            "MODIFIED" => EventKind::Modified,
            "DELETED" => EventKind::Deleted,
            "BOOKMARK" => {
                let metadata = &object["metadata"];
                return Ok(Line::Bookmark {
                    revision: revision(&metadata["resourceVersion"]),
                    initial_end: metadata["annotations"]["k8s.io/initial-events-end"] == "true",
                });
            }
            _ => {
                let code = object["code"].as_u64().and_then(|code| u16::try_from(code).ok()).unwrap_or(0);
                return Ok(Line::Error { code, message: text(&object["message"]) });
            }
        };
        Ok(Line::Event { kind, seen: self.plan.shape.seen(&object), bytes: xxh3_64(event.object.get().as_bytes()) })
    }
}

/// Converts the body of a list into its outcome in the history.
pub(super) fn listed(shape: Shape, body: &Value) -> Outcome {
    let metadata = &body["metadata"];
    Outcome::Items {
        revision: revision(&metadata["resourceVersion"]),
        items: items(body).map(|item| shape.seen(item)).collect(),
        more: metadata["continue"].as_str().is_some_and(|token| !token.is_empty()),
    }
}
