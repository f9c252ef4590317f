//! Falsifies correct histories, to test the oracle. A *history* is the record of all requests and watches of clients,
//! and the *oracle* checks it for consistency. Each [`Defect`] edits a history so that it looks as if a server had one
//! particular bug, which the oracle must then detect. A *frame* is one line of a watch's response.

use quilt_test_support::Rng;

use crate::history::{
    Connection, End, EventKind, Freshness, History, Line, Operation, Outcome, Request, Revision, Seen, Selector, Start,
};
use crate::oracle::model::{Run, version};

/// A kind of server bug that can be simulated in a history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Defect {
    /// A watch loses an event in the middle of a connection.
    DropEvent,
    /// A watch that follows a list loses the last event of an object.
    DropBehindList,
    /// All watches lose the same event.
    DropEverywhere,
    /// A watch loses the first event of a connection.
    DropFirstEvent,
    /// A watch loses the event just before a bookmark.
    DropBeforeBookmark,
    /// A watch delivers two events in the wrong order.
    SwapEvents,
    /// A watch delivers an event twice in a row.
    RepeatEvent,
    /// A resumed watch repeats the last event of its previous connection.
    RepeatOnResume,
    /// A bookmark falls between the events of one transaction.
    SplitTransaction,
    /// A watch without a selector confuses ADDED and MODIFIED.
    FlipKind,
    /// A watch with a selector confuses ADDED and MODIFIED.
    FlipTransition,
    /// A watch with a selector loses the DELETED event of an object that leaves the selection.
    LeaveUnsaid,
    /// A watch delivers an event that its selector does not match.
    ForeignEvent,
    /// A DELETED event does not carry the last version of its object.
    OtherPrevious,
    /// Two watches deliver the same event with different bytes.
    OtherBytes,
    /// A watch from a recent revision is refused with 410.
    EarlyExpiry,
    /// The server closes a watch without the bookmark that ends its initial events.
    NoInitialMark,
    /// Initial events show an outdated state.
    StaleInitial,
    /// The next page of a list is refused with 410.
    EarlyExpiryOfPages,
    /// Initial events lack an object.
    InitialLacksOne,
    /// A slow reader never reaches the last revision.
    SilentReader,
    /// A GET returns a version that an acknowledged write had replaced.
    StaleRead,
    /// A GET returns a version that was written only later.
    FutureRead,
    /// A list returns an outdated state.
    StaleList,
    /// A list lacks an object.
    ListLacksOne,
    /// A list has an outdated version of an object.
    ListShowsOlder,
    /// A page has another revision than the page before it.
    PageOfAnotherSnapshot,
    /// A GET of an existing object gets 404.
    FalseNotFound,
    /// An update succeeds although the object does not have the expected revision.
    TwoWinners,
    /// One write takes effect on two objects.
    TwoEffects,
    /// A write that is refused with 503 takes effect.
    RefusedHasEffect,
    /// An acknowledged write has no effect.
    LostAcknowledged,
    /// A write gets a lower revision than a write that was answered before it began.
    LateWrite,
    /// An object gets a value that no client wrote.
    Phantom,
    /// A list has a revision in the middle of a transaction.
    ListWithinTransaction,
}

/// Every defect, with the name of the check that must detect it.
pub(crate) const ALL: [(Defect, &str); 35] = [
    (Defect::DropEvent, "Reliable"),
    (Defect::DropBehindList, "ListThenWatch"),
    (Defect::DropEverywhere, "Reliable"),
    (Defect::DropFirstEvent, "Resumable"),
    (Defect::DropBeforeBookmark, "Bookmarkable"),
    (Defect::SwapEvents, "Ordered"),
    (Defect::RepeatEvent, "Unique"),
    (Defect::RepeatOnResume, "Resumable"),
    (Defect::SplitTransaction, "Atomic"),
    (Defect::FlipKind, "IsCreate"),
    (Defect::FlipTransition, "Transition"),
    (Defect::LeaveUnsaid, "Bookmarkable"),
    (Defect::ForeignEvent, "Filter"),
    (Defect::OtherPrevious, "PrevKV"),
    (Defect::OtherBytes, "SameEverywhere"),
    (Defect::EarlyExpiry, "WindowHonest"),
    (Defect::NoInitialMark, "InitialEvents"),
    (Defect::StaleInitial, "StaleRead"),
    (Defect::EarlyExpiryOfPages, "WindowHonest"),
    (Defect::InitialLacksOne, "InitialEvents"),
    (Defect::SilentReader, "SlowReader"),
    (Defect::StaleRead, "StaleRead"),
    (Defect::FutureRead, "Order"),
    (Defect::StaleList, "StaleRead"),
    (Defect::ListLacksOne, "Snapshot"),
    (Defect::ListShowsOlder, "Acknowledged"),
    (Defect::PageOfAnotherSnapshot, "Snapshot"),
    (Defect::FalseNotFound, "Refusal"),
    (Defect::TwoWinners, "OneWinner"),
    (Defect::TwoEffects, "OneEffect"),
    (Defect::RefusedHasEffect, "RefusedHasEffect"),
    (Defect::LostAcknowledged, "Acknowledged"),
    (Defect::LateWrite, "Order"),
    (Defect::Phantom, "Phantom"),
    (Defect::ListWithinTransaction, "Snapshot"),
];

/// The position of a frame in a history: the indexes of its stream, of its connection and of the frame itself.
type FramePosition = (usize, usize, usize);

/// Returns the positions of all frames that `wanted` accepts. It gets the frame's connection, the selector of the
/// watch, the frame's index and its line.
fn find_frames(
    history: &History,
    wanted: impl Fn(&Connection, Option<&Selector>, usize, &Line) -> bool,
) -> Vec<FramePosition> {
    let mut found = Vec::new();
    for (stream_at, stream) in history.streams.iter().enumerate() {
        for (connection_at, connection) in stream.connections.iter().enumerate() {
            for (frame_at, frame) in connection.frames.iter().enumerate() {
                if wanted(connection, stream.selector.as_ref(), frame_at, &frame.line) {
                    found.push((stream_at, connection_at, frame_at));
                }
            }
        }
    }

    found
}

/// Picks a random element, or returns `None` if there is none.
fn pick<T: Clone>(rng: &mut Rng, all: &[T]) -> Option<T> {
    if all.is_empty() { None } else { Some(rng.one(all).clone()) }
}

/// Whether a frame is an event, and not one of the initial events.
fn is_change(connection: &Connection, index: usize) -> bool {
    let has_initial_events = matches!(connection.start, Start::InitialEvents);
    let earlier = &connection.frames[..index];
    let is_past_initial_events = !has_initial_events
        || earlier.iter().any(|frame| matches!(frame.line, Line::Bookmark { initial_end: true, .. }));
    is_past_initial_events && matches!(connection.frames[index].line, Line::Event { .. })
}

fn change_indexes(connection: &Connection) -> Vec<usize> {
    (0..connection.frames.len()).filter(|index| is_change(connection, *index)).collect()
}

fn has_change_after(connection: &Connection, index: usize) -> bool {
    change_indexes(connection).iter().any(|other| *other > index)
}

fn line(history: &mut History, position: FramePosition) -> &mut Line {
    let (stream_at, connection_at, frame_at) = position;
    &mut history.streams[stream_at].connections[connection_at].frames[frame_at].line
}

fn remove_frame(history: &mut History, position: FramePosition) {
    let (stream_at, connection_at, frame_at) = position;
    history.streams[stream_at].connections[connection_at].frames.remove(frame_at);
}

fn revision_of(line: &Line) -> Revision {
    match line {
        Line::Event { seen, .. } => seen.revision,
        Line::Bookmark { revision, .. } => *revision,
        Line::Error { .. } => 0,
    }
}

/// Returns the indexes of all operations that `wanted` accepts.
fn find_operations(history: &History, wanted: impl Fn(&Operation) -> bool) -> Vec<usize> {
    (0..history.operations.len()).filter(|index| wanted(&history.operations[*index])).collect()
}

/// Applies `change` to every version of an object in all answers and all events.
fn edit_versions(history: &mut History, mut change: impl FnMut(&mut Seen)) {
    for operation in &mut history.operations {
        match &mut operation.outcome {
            Outcome::Object(seen) => change(seen),
            Outcome::Items { items, .. } => items.iter_mut().for_each(&mut change),
            Outcome::Done { .. } | Outcome::Refused { .. } | Outcome::Unknown { .. } => {}
        }
    }

    for connection in history.streams.iter_mut().flat_map(|stream| &mut stream.connections) {
        for frame in &mut connection.frames {
            if let Line::Event { seen, .. } = &mut frame.line {
                change(seen);
            }
        }
    }
}

/// Plants a defect in a run's history. Returns `None` if the history has no suitable place for it.
pub(crate) fn falsify(run: &mut Run, defect: Defect, rng: &mut Rng) -> Option<()> {
    match defect {
        Defect::DropEvent
        | Defect::DropBehindList
        | Defect::DropEverywhere
        | Defect::DropFirstEvent
        | Defect::DropBeforeBookmark
        | Defect::SwapEvents
        | Defect::RepeatEvent
        | Defect::RepeatOnResume
        | Defect::SplitTransaction
        | Defect::FlipKind
        | Defect::FlipTransition
        | Defect::LeaveUnsaid
        | Defect::ForeignEvent
        | Defect::OtherPrevious
        | Defect::OtherBytes
        | Defect::EarlyExpiry
        | Defect::NoInitialMark
        | Defect::StaleInitial
        | Defect::InitialLacksOne
        | Defect::SilentReader => falsify_watches(run, defect, rng),
        _ => falsify_requests(run, defect, rng),
    }
}

fn falsify_watches(run: &mut Run, defect: Defect, rng: &mut Rng) -> Option<()> {
    let history = &mut run.history;

    match defect {
        Defect::DropEvent => {
            let candidates = find_frames(history, |connection, _, frame_at, _| {
                let indexes = change_indexes(connection);
                is_change(connection, frame_at)
                    && indexes.first() != Some(&frame_at)
                    && indexes.last() != Some(&frame_at)
            });
            remove_frame(history, pick(rng, &candidates)?);
        }

        Defect::DropBehindList => {
            let candidates = find_frames(history, |connection, _, frame_at, line| {
                // The event must be the last of its object, so that no later event makes up for it.
                let Line::Event { seen, .. } = line else { return false };
                let later = connection.frames[frame_at + 1..]
                    .iter()
                    .any(|frame| matches!(&frame.line, Line::Event { seen: other, .. } if other.name == seen.name));
                matches!(connection.start, Start::AfterList(..)) && has_change_after(connection, frame_at) && !later
            });
            remove_frame(history, pick(rng, &candidates)?);
        }

        Defect::DropEverywhere => {
            // The lost event is of an acknowledged write that a client has read.
            let read = |revision: Revision| {
                history.operations.iter().any(|one| match (&one.request, &one.outcome) {
                    (Request::Get { .. }, Outcome::Object(seen)) => seen.revision == revision,
                    _ => false,
                })
            };
            let known = history.operations.iter().filter(|one| one.request.writes());
            let known = known.filter_map(|one| match &one.outcome {
                Outcome::Object(seen) if read(seen.revision) => Some(seen.revision),
                _ => None,
            });

            let last = run.log.last()?.revision;
            let gone = pick(rng, &known.filter(|revision| *revision < last).collect::<Vec<_>>())?;

            for connection in history.streams.iter_mut().flat_map(|stream| &mut stream.connections) {
                connection
                    .frames
                    .retain(|frame| !matches!(frame.line, Line::Event { .. }) || revision_of(&frame.line) != gone);
            }
        }

        Defect::DropFirstEvent => {
            let candidates = find_frames(history, |connection, _, frame_at, _| {
                change_indexes(connection).first() == Some(&frame_at) && has_change_after(connection, frame_at)
            });
            remove_frame(history, pick(rng, &candidates)?);
        }

        Defect::DropBeforeBookmark | Defect::LeaveUnsaid => {
            let candidates = find_frames(history, |connection, selector, frame_at, line| {
                let leaves = matches!(line, Line::Event { kind: EventKind::Deleted, .. }) && selector.is_some();
                let marked =
                    matches!(connection.frames.get(frame_at + 1).map(|next| &next.line), Some(Line::Bookmark { .. }));
                is_change(connection, frame_at) && marked && (defect == Defect::DropBeforeBookmark || leaves)
            });
            remove_frame(history, pick(rng, &candidates)?);
        }

        Defect::SwapEvents => {
            let candidates = find_frames(history, |connection, _, frame_at, _| {
                is_change(connection, frame_at)
                    && frame_at + 1 < connection.frames.len()
                    && is_change(connection, frame_at + 1)
            });
            let (stream_at, connection_at, frame_at) = pick(rng, &candidates)?;
            history.streams[stream_at].connections[connection_at].frames.swap(frame_at, frame_at + 1);
        }

        Defect::RepeatEvent => {
            let candidates = find_frames(history, |connection, _, frame_at, _| is_change(connection, frame_at));
            let (stream_at, connection_at, frame_at) = pick(rng, &candidates)?;
            let frames = &mut history.streams[stream_at].connections[connection_at].frames;
            let again = frames[frame_at].clone();
            frames.insert(frame_at + 1, again);
        }

        Defect::RepeatOnResume => {
            let resumes = |(stream_at, connection_at, frame_at): &FramePosition| {
                *connection_at > 0
                    && *frame_at == 0
                    && matches!(history.streams[*stream_at].connections[*connection_at].start, Start::After(_))
            };
            let candidates: Vec<FramePosition> =
                find_frames(history, |_, _, _, _| true).into_iter().filter(resumes).collect();
            let (stream_at, connection_at, _) = pick(rng, &candidates)?;

            let before = &history.streams[stream_at].connections[connection_at - 1];
            let last = *change_indexes(before).last()?;
            let again = before.frames[last].clone();
            history.streams[stream_at].connections[connection_at].frames.insert(0, again);
        }

        Defect::SplitTransaction => {
            let inside: Vec<Revision> =
                history.transactions.iter().filter_map(|transaction| transaction.revisions.first().copied()).collect();
            let candidates = find_frames(history, |connection, _, frame_at, line| {
                is_change(connection, frame_at)
                    && inside.contains(&revision_of(line))
                    && connection
                        .frames
                        .get(frame_at + 1)
                        .is_some_and(|next| revision_of(&next.line) == revision_of(line) + 1)
                    && is_change(connection, frame_at + 1)
            });

            let (stream_at, connection_at, frame_at) = pick(rng, &candidates)?;
            let frames = &mut history.streams[stream_at].connections[connection_at].frames;
            let mut mark = frames[frame_at].clone();
            mark.line = Line::Bookmark { revision: revision_of(&mark.line), initial_end: false };
            frames.insert(frame_at + 1, mark);
        }

        Defect::FlipKind | Defect::FlipTransition => {
            let selects = defect == Defect::FlipTransition;
            let candidates = find_frames(history, |connection, selector, frame_at, line| {
                let put = matches!(line, Line::Event { kind: EventKind::Added | EventKind::Modified, .. });
                is_change(connection, frame_at) && put && selector.is_some() == selects
            });

            if let Line::Event { kind, .. } = line(history, pick(rng, &candidates)?) {
                *kind = if *kind == EventKind::Added { EventKind::Modified } else { EventKind::Added };
            }
        }

        Defect::ForeignEvent => {
            let candidates = find_frames(history, |connection, selector, frame_at, _| {
                selector.is_some() && is_change(connection, frame_at)
            });
            let (stream_at, connection_at, frame_at) = pick(rng, &candidates)?;
            let selector = history.streams[stream_at].selector.clone()?;
            let shown = revision_of(&history.streams[stream_at].connections[connection_at].frames[frame_at].line);

            let foreign = run.log.iter().rev().find(|change| {
                let outside =
                    |seen: &Option<Seen>| seen.as_ref().is_none_or(|seen| !selector.chooses(&seen.name, &seen.group));
                change.revision < shown && change.after.is_some() && outside(&change.before) && outside(&change.after)
            })?;
            let (start, _) = super::replay::claim(&history.streams[stream_at].connections[connection_at])?;
            if foreign.revision <= start {
                return None;
            }

            let seen = foreign.after.clone()?;
            let bytes = seen.print;
            let frames = &mut history.streams[stream_at].connections[connection_at].frames;
            let mut frame = frames[frame_at].clone();
            frame.line = Line::Event { kind: EventKind::Added, seen, bytes };
            frames.insert(frame_at, frame);
        }

        Defect::OtherPrevious => {
            // All watches show the same wrong version, as if the server had read the wrong one.
            let candidates = find_frames(history, |connection, selector, frame_at, line| {
                let deleted = matches!(line, Line::Event { kind: EventKind::Deleted, .. });
                is_change(connection, frame_at) && deleted && selector.is_none()
            });

            let index = pick(rng, &candidates)?;
            let revision = revision_of(line(history, index));
            edit_versions(history, |seen| {
                if seen.revision == revision {
                    *seen = version(&seen.name, &seen.uid, revision, "older", &seen.group);
                }
            });
        }

        Defect::OtherBytes => {
            let candidates = find_frames(history, |connection, _, frame_at, _| is_change(connection, frame_at));
            let index = pick(rng, &candidates)?;
            let shown = revision_of(line(history, index));
            let twice =
                find_frames(history, |_, _, _, line| revision_of(line) == shown && matches!(line, Line::Event { .. }));
            if twice.len() < 2 {
                return None;
            }

            if let Line::Event { bytes, .. } = line(history, index) {
                *bytes ^= 1;
            }
        }

        Defect::EarlyExpiry => {
            let last =
                run.log.iter().rev().find(|change| change.after.as_ref().is_some_and(|seen| !seen.value.is_empty()));
            let newest = last?.revision;
            let connection = history.streams[0].connections.last_mut()?;
            let (_, reached) = super::replay::claim(connection)?;
            if reached < newest {
                return None;
            }

            // The watch is refused although it asks only for the newest change.
            let mut refused = connection.clone();
            refused.start = Start::After(newest - 1);
            refused.frames.clear();
            refused.end = End::Refused { code: 410, message: "too old".into() };
            history.streams[0].connections.push(refused);
        }

        Defect::NoInitialMark => {
            let candidates =
                find_frames(history, |_, _, _, line| matches!(line, Line::Bookmark { initial_end: true, .. }));
            let (stream_at, connection_at, frame_at) = pick(rng, &candidates)?;
            let connection = &mut history.streams[stream_at].connections[connection_at];
            connection.frames.truncate(frame_at);
            connection.end = End::Closed;
        }

        Defect::StaleInitial => {
            // A correct connection is moved to the end of the run, where its initial events are outdated.
            let end = history.operations.iter().map(|operation| operation.returned).max()?;
            let last = run.log.last()?.revision;
            let stream = history.streams.iter_mut().find(|stream| {
                let begun = stream.connections.first();
                begun.is_some_and(|first| {
                    super::replay::claim(first).is_some_and(|(from, _)| from < last)
                        && first.start == Start::InitialEvents
                })
            })?;
            stream.connections.first_mut()?.opened = end + 1;
        }

        Defect::InitialLacksOne => {
            let candidates = find_frames(history, |connection, _, frame_at, line| {
                matches!(line, Line::Event { .. }) && !is_change(connection, frame_at)
            });
            remove_frame(history, pick(rng, &candidates)?);
        }

        Defect::SilentReader => {
            let slow = history.streams.iter_mut().find(|stream| stream.reader == crate::history::Reader::Slow)?;
            let last = run.log.last()?.revision;
            slow.awaited = Some(last + 1);
        }
        _ => return None,
    }

    Some(())
}

fn falsify_requests(run: &mut Run, defect: Defect, rng: &mut Rng) -> Option<()> {
    let log = run.log.clone();
    let history = &mut run.history;
    let is_latest_get =
        |operation: &Operation| matches!(operation.request, Request::Get { freshness: Freshness::Latest, .. });

    match defect {
        Defect::StaleRead => {
            // The read shows the version before a change that was acknowledged before the read began.
            let mut candidates: Vec<(usize, Seen)> = Vec::new();
            for index in find_operations(history, |operation| is_latest_get(operation) && operation.outcome.succeeded())
            {
                let read = &history.operations[index];
                let earlier_writes = history.operations.iter().filter(|write| {
                    write.returned < read.invoked
                        && write.request.writes()
                        && write.request.object() == read.request.object()
                });
                for write in earlier_writes {
                    if let Outcome::Object(seen) = &write.outcome
                        && let Some(change) = log.iter().find(|change| change.revision == seen.revision)
                        && let Some(before) = &change.before
                    {
                        candidates.push((index, before.clone()));
                    }
                }
            }

            let (index, before) = pick(rng, &candidates)?;
            history.operations[index].outcome = Outcome::Object(before);
        }

        Defect::FutureRead => {
            let mut candidates: Vec<(usize, Seen)> = Vec::new();
            for index in find_operations(history, |operation| is_latest_get(operation) && operation.outcome.succeeded())
            {
                let read = &history.operations[index];
                let later_requests = history
                    .operations
                    .iter()
                    .filter(|write| write.invoked > read.returned && write.request.object() == read.request.object());
                for write in later_requests {
                    if write.request.writes()
                        && let Outcome::Object(seen) = &write.outcome
                    {
                        candidates.push((index, seen.clone()));
                    }
                }
            }

            let (index, later) = pick(rng, &candidates)?;
            history.operations[index].outcome = Outcome::Object(later);
        }

        Defect::StaleList => {
            // The last list gets the answer of the first.
            let lists = find_operations(history, |operation| {
                matches!(
                    operation.request,
                    Request::List {
                        selector: None,
                        freshness: Freshness::Latest,
                        page: crate::history::Page::Whole,
                        ..
                    }
                )
            });
            let first = *lists.first()?;
            let last = *lists.last()?;
            history.operations[last].outcome = history.operations[first].outcome.clone();
        }

        Defect::ListLacksOne => {
            let lists = find_operations(history, |operation| match &operation.outcome {
                // The first lists are left alone, since the oracle takes one of them, unchecked, as the initial state.
                Outcome::Items { items, .. } => !items.is_empty() && operation.id > 10,
                _ => false,
            });
            let index = pick(rng, &lists)?;
            if let Outcome::Items { items, more, .. } = &mut history.operations[index].outcome {
                let lacking = usize::try_from(rng.below(items.len() as u64)).unwrap_or(0);
                items.remove(lacking);
                *more = false;
            }
        }

        Defect::ListShowsOlder => {
            // Replace the first item of a list, which an acknowledged write made, with the version before that write.
            let older = |list: &Operation| {
                let Outcome::Items { items, .. } = &list.outcome else { return None };
                if list.id <= 10 {
                    return None;
                }
                let shown = items.first()?;
                let is_acknowledged =
                    |write: &Operation| write.request.value() == Some(&shown.value) && write.outcome.succeeded();
                history.operations.iter().find(|write| is_acknowledged(write))?;
                log.iter().find(|change| change.revision == shown.revision)?.before.clone()
            };

            let index = pick(rng, &find_operations(history, |list| older(list).is_some()))?;
            let older = older(&history.operations[index])?;
            if let Outcome::Items { items, .. } = &mut history.operations[index].outcome {
                items[0] = older;
            }
        }

        Defect::PageOfAnotherSnapshot => {
            let pages = find_operations(history, |operation| {
                matches!(operation.request, Request::List { page: crate::history::Page::After(_), .. })
                    && operation.outcome.succeeded()
            });
            let index = pick(rng, &pages)?;
            if let Outcome::Items { revision, .. } = &mut history.operations[index].outcome {
                *revision += 1;
            }
        }

        Defect::EarlyExpiryOfPages => {
            let pages = find_operations(history, |operation| {
                matches!(operation.request, Request::List { page: crate::history::Page::After(_), .. })
            });
            let index = pick(rng, &pages)?;
            history.operations[index].outcome = Outcome::Refused { code: 410, reason: "Expired".into() };
        }

        Defect::FalseNotFound => {
            // The object must have existed during the whole request.
            let candidates = find_operations(history, |read| {
                if !is_latest_get(read) {
                    return false;
                }
                let Some(object) = read.request.object() else { return false };
                let Outcome::Object(seen) = &read.outcome else { return false };
                let gone = log.iter().any(|change| {
                    change.name == object.name && change.after.is_none() && change.revision >= seen.revision
                });
                let known = history.operations.iter().any(|write| {
                    write.returned < read.invoked
                        && write.request.object() == Some(object)
                        && matches!(&write.outcome, Outcome::Object(known) if known.uid == seen.uid)
                });
                known && !gone
            });

            let index = pick(rng, &candidates)?;
            history.operations[index].outcome = Outcome::Refused { code: 404, reason: "NotFound".into() };
        }

        Defect::TwoWinners => {
            let candidates = find_operations(history, |operation| {
                matches!(operation.request, Request::Update { .. }) && operation.outcome.succeeded()
            });
            let index = pick(rng, &candidates)?;
            if let Request::Update { expected: Some(expected), .. } = &mut history.operations[index].request {
                *expected -= 1;
            }
        }

        Defect::TwoEffects | Defect::Phantom => {
            let candidates = find_operations(history, |operation| {
                operation.request.value().is_some() && matches!(operation.outcome, Outcome::Object(_))
            });
            let one = pick(rng, &candidates)?;
            let two = pick(rng, &candidates)?;
            // Give up if both writes are to the same object, since two of its versions with the same value could pass
            // for a single write.
            if history.operations[one].request.object() == history.operations[two].request.object() {
                return None;
            }

            let from = history.operations[one].request.value()?.to_owned();
            let to = match defect {
                Defect::TwoEffects => history.operations[two].request.value()?.to_owned(),
                _ => "nobody's".to_owned(),
            };
            history.operations[one].outcome = Outcome::Unknown { why: "no answer".into() };
            edit_versions(history, |seen| {
                if seen.value == from {
                    *seen = version(&seen.name, &seen.uid, seen.revision, &to, &seen.group);
                }
            });

            for connection in history.streams.iter_mut().flat_map(|stream| &mut stream.connections) {
                for frame in &mut connection.frames {
                    if let Line::Event { seen, bytes, .. } = &mut frame.line {
                        *bytes = seen.print;
                    }
                }
            }
        }

        Defect::RefusedHasEffect => {
            let candidates = find_operations(history, |operation| {
                operation.request.value().is_some() && matches!(operation.outcome, Outcome::Object(_))
            });
            let index = pick(rng, &candidates)?;
            history.operations[index].outcome = Outcome::Refused { code: 503, reason: "ServiceUnavailable".into() };
        }

        Defect::LostAcknowledged => {
            let candidates = find_operations(history, |operation| {
                let value = operation.request.value();
                value.is_some()
                    && matches!(operation.outcome, Outcome::Unknown { .. })
                    && !log.iter().any(|change| change.after.as_ref().map(|seen| seen.value.as_str()) == value)
            });

            let index = pick(rng, &candidates)?;
            let free = (11..log.last()?.revision).find(|free| log.iter().all(|change| change.revision != *free))?;
            let request = &history.operations[index].request;
            let name = request.object()?.name.clone();
            let value = request.value()?.to_owned();
            history.operations[index].outcome = Outcome::Object(version(&name, "u99", free, &value, "a"));
        }

        Defect::LateWrite => {
            // The first write is moved after the last one in time, and keeps its revision.
            let candidates = find_operations(history, |operation| matches!(operation.outcome, Outcome::Object(_)));
            let writes: Vec<usize> =
                candidates.into_iter().filter(|index| history.operations[*index].request.writes()).collect();
            let first = *writes.first()?;
            let last = *writes.last()?;
            let begins = history.operations[last].returned + 10;
            history.operations[first].invoked = begins;
            history.operations[first].returned = begins + 5;
        }

        Defect::ListWithinTransaction => {
            let inside: Vec<Revision> =
                history.transactions.iter().filter_map(|transaction| transaction.revisions.first().copied()).collect();
            let within = pick(rng, &inside)?;
            let list =
                history.operations.iter_mut().rev().find(|operation| {
                    matches!(operation.request, Request::List { .. }) && operation.outcome.succeeded()
                })?;
            if let Outcome::Items { revision, .. } = &mut list.outcome {
                *revision = within;
            }
        }
        _ => return None,
    }

    Some(())
}
