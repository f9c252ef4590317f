//! The checks of watches in the oracle (the consistency checker), with one validator in each file. Each compares
//! recorded connections with the *replay*, which is the oracle's reconstruction of all changes.
//!
//! A *stream* is one client's watch, which resumes with a new connection whenever one ends. A *frame* is one line that
//! a connection delivered: an event, a bookmark or an error.
//!
//! A connection is reduced to an [`Observed`]: where it started, what it delivered in order, and which revision it
//! claims to have reached. An [`Expected`] is the event that the watch's selector makes of a replayed change. Each
//! validator checks one aspect only, so that its name says what is wrong.

mod atomic;
mod bookmarkable;
mod filter;
mod initial_events;
mod is_create;
mod list_then_watch;
mod ordered;
mod previous;
mod reliable;
mod resumable;
mod same_everywhere;
mod slow_reader;
mod transition;
mod unique;
mod window_honest;

use std::collections::BTreeMap;

use crate::history::{Connection, EventKind, Frame, History, Line, Revision, Seen, Selector, Start, Stream};
use crate::oracle::replay::{Life, Replay, Timeline, Version};
use crate::oracle::{Findings, Promise, Violation};

/// Runs all validators on all watches of a history.
pub(crate) fn check(history: &History, replay: &Replay, findings: &mut Findings) {
    for stream in &history.streams {
        let connections: Vec<Observed<'_>> = stream
            .connections
            .iter()
            .enumerate()
            .map(|(number, connection)| Observed::new(history, replay, stream, number, connection))
            .collect();

        for observed in &connections {
            ordered::check(observed, findings);
            atomic::check(observed, findings);
            reliable::check(observed, findings);
            resumable::check(observed, findings);
            bookmarkable::check(observed, findings);
            filter::check(observed, findings);
            previous::check(observed, findings);
            is_create::check(observed, findings);
            list_then_watch::check(observed, findings);
            initial_events::check(observed, findings);
            transition::check(observed, findings);
            window_honest::check(observed, findings);
        }

        unique::check(&connections, findings);
        slow_reader::check(stream, &connections, findings);
    }

    same_everywhere::check(history, findings);
    window_honest::check_lists(history, findings);
}

/// The event that a selector makes of one change.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Expected<'a> {
    pub(crate) name: &'a str,
    pub(crate) kind: EventKind,
    /// The version before the change, if the object existed.
    pub(crate) before: Option<&'a Version>,
    pub(crate) change: &'a Version,
}

/// An event that a connection delivered.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Delivered<'a> {
    pub(crate) kind: EventKind,
    pub(crate) seen: &'a Seen,
    /// The index of its frame in the connection.
    pub(crate) frame_index: usize,
}

/// One connection of a watch, with the expected events.
#[derive(Debug)]
pub(crate) struct Observed<'a> {
    pub(crate) history: &'a History,
    pub(crate) replay: &'a Replay,
    pub(crate) stream: &'a Stream,
    /// The connection's index in the stream.
    pub(crate) number: usize,
    pub(crate) connection: &'a Connection,
    pub(crate) timeline: &'a Timeline,
    /// The revision after which the connection's changes begin: the revision that it asked for, or that of the bookmark
    /// which ends its initial events. `None` if the initial events never ended.
    pub(crate) from: Option<Revision>,
    /// The highest revision that the connection claims to have reached, by an event or a bookmark.
    pub(crate) upto: Revision,
    /// The initial events.
    pub(crate) initial: Vec<Delivered<'a>>,
    /// The events after the initial ones, in the order of delivery.
    pub(crate) changes: Vec<Delivered<'a>>,
    /// The expected events between `from` and `upto`, keyed by revision. Empty if the connection starts before the
    /// replay.
    pub(crate) expected: BTreeMap<Revision, Expected<'a>>,
}

impl<'a> Observed<'a> {
    fn new(
        history: &'a History,
        replay: &'a Replay,
        stream: &'a Stream,
        number: usize,
        connection: &'a Connection,
    ) -> Self {
        let timeline = replay.timeline(stream.collection);
        let mut from = match connection.start {
            Start::After(revision) | Start::AfterList(_, revision) => Some(revision),
            Start::InitialEvents => None,
        };

        let mut upto = from.unwrap_or(0);
        let mut initial = Vec::new();
        let mut changes = Vec::new();
        for (frame_index, frame) in connection.frames.iter().enumerate() {
            match &frame.line {
                Line::Event { kind, seen, .. } => {
                    let delivered = Delivered { kind: *kind, seen, frame_index };
                    if from.is_none() {
                        initial.push(delivered);
                    } else {
                        changes.push(delivered);
                        upto = upto.max(seen.revision);
                    }
                }
                Line::Bookmark { revision, initial_end } => {
                    if *initial_end && from.is_none() {
                        from = Some(*revision);
                    }
                    upto = upto.max(*revision);
                }
                Line::Error { .. } => {}
            }
        }

        let mut observed = Self {
            history,
            replay,
            stream,
            number,
            connection,
            timeline,
            from,
            upto,
            initial,
            changes,
            expected: BTreeMap::new(),
        };

        if let Some(from) = from
            && from >= timeline.base
            && upto > from
        {
            let changes = timeline.changes.range(from + 1..=upto);
            observed.expected = changes
                .filter_map(|(revision, name)| Some((*revision, observed.expected_at(*revision, name)?)))
                .collect();
        }
        observed
    }

    /// Returns the event that this watch must deliver for a change, or `None` if its selector matches the object
    /// neither before nor after.
    fn expected_at(&self, revision: Revision, name: &'a str) -> Option<Expected<'a>> {
        let timeline = self.timeline;
        let (_, change) = timeline.change(revision)?;
        let before = timeline.before(name, revision).filter(|before| before.life == Life::There);

        let was_selected = before.is_some_and(|before| self.chooses(name, before));
        let is_selected = change.life == Life::There && self.chooses(name, change);
        let kind = match (was_selected, is_selected) {
            (false, true) => EventKind::Added,
            (true, true) => EventKind::Modified,
            (true, false) => EventKind::Deleted,
            (false, false) => return None,
        };
        Some(Expected { name, kind, before, change })
    }

    /// Whether the selector matches a version.
    pub(crate) fn chooses(&self, name: &str, version: &Version) -> bool {
        self.selector().is_none_or(|selector| selector.chooses(name, &version.group))
    }

    pub(crate) fn selector(&self) -> Option<&'a Selector> {
        self.stream.selector.as_ref()
    }

    /// Whether the replay knows every change in this range.
    pub(crate) fn knows(&self, from: Revision, upto: Revision) -> bool {
        from >= self.timeline.base && upto <= self.timeline.covered
    }

    pub(crate) fn frames(&self) -> &'a [Frame] {
        &self.connection.frames
    }

    /// Describes the connection, for the explanation of a violation.
    pub(crate) fn describe(&self) -> String {
        let selector = match self.selector() {
            Some(selector) => format!(" with {selector:?}"),
            None => String::new(),
        };
        format!(
            "watch {} (connection {} through replica {}, {:?}{selector})",
            self.stream.id, self.number, self.connection.replica, self.connection.start
        )
    }

    pub(crate) fn violation(&self, promise: Promise, check: &str, explanation: &str) -> Violation {
        Violation::new(promise, check, format!("{} {explanation}", self.describe()))
            .on(self.stream.id)
            .through(self.connection.replica)
    }
}
