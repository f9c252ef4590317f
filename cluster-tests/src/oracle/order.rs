//! Checks linearizability: that there is an order of all requests which agrees with real time and with every answer.
//!
//! Revisions order all changes, so the answer to a request limits its possible *places* in that order: for a write its
//! own revision, for a read every revision at which the returned state was current, for a refusal every revision at
//! which it was correct. The *floor* of a request is the latest place of any request that was answered before it began.
//!
//! The algorithm is greedy. It takes the requests in the order in which they began, and gives each the first possible
//! place that is not below its floor. That is always the best choice, since it keeps the floors of later requests low.
//! If a request has no place left, the history is not linearizable. Only answers to clients raise the floor, and not
//! the events of watches (see etcd's issue 19998).
//!
//! The *replay* is the sequence of all changes, reconstructed from a first list and from the watches that follow it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use super::replay::{Life, Replay, Timeline, claim};
use super::{Findings, OracleBug, Promise, Violation};
use crate::history::{
    Freshness, History, Line, Micros, Operation, OperationId, Outcome, Page, Request, Revision, Start,
};

/// The possible places of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Places {
    /// The request is the write that made the change at this revision.
    Made(Revision),
    /// Any revision in these inclusive ranges, which are sorted.
    Within(Vec<(Revision, Revision)>),
    /// The answer does not depend on the order.
    Anywhere,
    /// The answer is never correct, for this reason.
    Nowhere(String),
}

/// A place that limits other requests, and the request that has it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Floor {
    revision: Revision,
    by: OperationId,
}

pub(super) fn check(history: &History, replay: &Replay, bug: OracleBug, findings: &mut Findings) {
    let mut order: Vec<&Operation> = history.operations.iter().collect();
    order.sort_by_key(|operation| (operation.invoked, operation.id));
    let deletions = Deletions::assign(history, replay, findings);

    let mut all = FloorTracker::default();
    // A stale read only has to respect earlier reads through the same replica.
    let mut replicas: BTreeMap<u16, FloorTracker> = BTreeMap::new();
    // Attempts with the same idempotency key are one request, which began with the first of them.
    let mut keyed: BTreeMap<&str, Floor> = BTreeMap::new();
    let ceilings = Ceilings::from_history(history);
    let mut answers: Vec<(Micros, Floor)> = Vec::new();

    for operation in order {
        let floor = all.floor_at(operation.invoked);
        let own = replicas.entry(operation.replica).or_default();
        let own_floor = own.floor_at(operation.invoked);
        let Some(mut least) = find_lowest_place(&operation.request, floor, own_floor) else { continue };
        if let Request::Create { key: Some(key), .. } = &operation.request {
            least = *keyed.entry(key).or_insert(least);
        }

        let places = find_places(replay, operation, &deletions, findings);
        let Some(taken) = choose_place(operation, &places, least, &ceilings, findings) else { continue };

        if bug == OracleBug::WatchEndsRequests
            && matches!(operation.outcome, Outcome::Unknown { .. })
            && let Some(shown) = next_shown(history, operation)
        {
            all.arriving.push(Reverse((shown, Floor { revision: taken, by: operation.id })));
        }

        // A request without an answer orders nothing.
        if !matches!(operation.outcome, Outcome::Unknown { .. }) {
            all.answered(operation, taken);
            answers.push((operation.returned, Floor { revision: taken, by: operation.id }));
            // Only reads raise the replica's own floor, since a write may be answered before its replica has applied
            // it.
            if !operation.request.writes() {
                own.answered(operation, taken);
            }
        }
    }

    check_initial_events(history, answers, findings);
}

/// Returns the first of a request's possible `places` that is not below `least`, and reports a violation if there is
/// none. Returns `None` if the request limits no other request.
fn choose_place(
    operation: &Operation,
    places: &Places,
    least: Floor,
    ceilings: &Ceilings,
    findings: &mut Findings,
) -> Option<Revision> {
    match places {
        Places::Anywhere => None,
        Places::Nowhere(why) => {
            findings.add(violation(operation, Promise::G2, "Refusal", why.clone(), None));
            None
        }
        Places::Made(revision) if *revision > least.revision => Some(*revision),
        Places::Made(revision) => {
            let explanation = format!(
                "operation {} ({}) took effect at revision {revision}, though operation {} had been answered at \
                 revision {} before it began",
                operation.id,
                describe(operation),
                least.by,
                least.revision
            );
            findings.add(violation(operation, Promise::G1, "Order", explanation, Some(least)).at(*revision));
            Some(*revision)
        }
        Places::Within(spans) => {
            let Some((first, _)) = spans.iter().find(|(_, last)| *last >= least.revision) else {
                let last = spans.last().map_or(0, |(_, last)| *last);
                report_stale_answer(operation, least, last, findings);
                return None;
            };

            let taken = least.revision.max(*first);
            if let Some(later) = ceilings.find_contradiction(operation.returned, taken) {
                report_future_read(operation, taken, later, findings);
                return None;
            }

            Some(taken)
        }
    }
}

/// Returns when a watch first showed a change of the request's object after the request began.
fn next_shown(history: &History, operation: &Operation) -> Option<Micros> {
    let object = operation.request.object()?;
    let streams = history.streams.iter().filter(|stream| stream.collection == object.collection);
    let frames = streams.flat_map(|stream| &stream.connections).flat_map(|connection| &connection.frames);
    let changes = frames.filter(|frame| match &frame.line {
        Line::Event { seen, .. } => seen.name == object.name && frame.at > operation.invoked,
        Line::Bookmark { .. } | Line::Error { .. } => false,
    });
    changes.map(|frame| frame.at).min()
}

/// Checks the initial events of watches, which count as a read at the revision of the bookmark that ends them.
/// `answers` has the time and the place of every answer.
fn check_initial_events(history: &History, mut answers: Vec<(Micros, Floor)>, findings: &mut Findings) {
    // Turns the places into a running maximum, which is the floor at each time.
    answers.sort_unstable();
    let mut floor = Floor::default();
    for (_, answered) in &mut answers {
        floor = floor.max(*answered);
        *answered = floor;
    }

    for stream in &history.streams {
        for connection in stream.connections.iter().filter(|connection| connection.start == Start::InitialEvents) {
            let Some((shown, _)) = claim(connection) else { continue };
            let known = answers.partition_point(|(returned, _)| *returned < connection.opened);
            let Some((_, floor)) = known.checked_sub(1).and_then(|last| answers.get(last)) else { continue };

            if shown < floor.revision {
                let explanation = format!(
                    "watch {} through replica {} shows initial events of revision {shown}, though operation {} had been \
                     answered at revision {} before it began",
                    stream.id, connection.replica, floor.by, floor.revision
                );
                let violation = Violation::new(Promise::G2, "StaleRead", explanation).of(floor.by).on(stream.id);
                findings.add(violation.through(connection.replica).at(shown));
            }
        }
    }
}

/// Reports an answer that only became correct through a write that had not been sent yet.
fn report_future_read(operation: &Operation, taken: Revision, later: Floor, findings: &mut Findings) {
    let check = match operation.outcome {
        Outcome::Refused { .. } => "Refusal",
        _ => "Order",
    };
    let explanation = format!(
        "operation {} ({}) was answered what is right from revision {taken} on, though operation {}, which made revision {}, \
         began after that",
        operation.id,
        describe(operation),
        later.by,
        later.revision
    );
    findings.add(violation(operation, Promise::G1, check, explanation, Some(later)).at(taken));
}

/// The upper limits of places: a request must come before every write that began after it was answered.
#[derive(Debug)]
struct Ceilings {
    /// The start time of each write, with the lowest revision among that write and all writes that began later. The
    /// list is sorted by time.
    lowest: Vec<(Micros, Floor)>,
}

impl Ceilings {
    fn from_history(history: &History) -> Self {
        let writes = history.operations.iter().filter(|operation| operation.request.writes());
        // Leave out creates with an idempotency key, since a retry may return what an earlier attempt has created.
        let writes = writes.filter(|operation| !matches!(operation.request, Request::Create { key: Some(_), .. }));
        let made = writes.filter_map(|operation| match &operation.outcome {
            Outcome::Object(seen) if seen.revision > 0 => {
                Some((operation.invoked, Floor { revision: seen.revision, by: operation.id }))
            }
            _ => None,
        });

        let mut lowest: Vec<_> = made.collect();
        lowest.sort_unstable();
        let mut least: Option<Floor> = None;
        for (_, made) in lowest.iter_mut().rev() {
            let lower = least.map_or(*made, |least| least.min(*made));
            *made = lower;
            least = Some(lower);
        }
        Self { lowest }
    }

    /// Returns the write that rules out the place `taken` for a request that was answered at the time `returned`.
    fn find_contradiction(&self, returned: Micros, taken: Revision) -> Option<Floor> {
        let first_later = self.lowest.partition_point(|(invoked, _)| *invoked <= returned);
        self.lowest.get(first_later).map(|(_, lowest)| *lowest).filter(|lowest| lowest.revision <= taken)
    }
}

/// Reports an answer that was correct only up to revision `last`, which is below the request's floor `least`.
fn report_stale_answer(operation: &Operation, least: Floor, last: Revision, findings: &mut Findings) {
    let what = match &operation.outcome {
        Outcome::Refused { code, reason } => format!("was refused with {code} {reason}, which was right"),
        _ => "was shown what stood".to_owned(),
    };
    let explanation = format!(
        "operation {} ({}) {what} up to revision {last} at most, though operation {} had been answered at revision {} before it began",
        operation.id,
        describe(operation),
        least.by,
        least.revision
    );

    let check = match operation.outcome {
        Outcome::Refused { .. } => "Refusal",
        _ => "StaleRead",
    };
    findings.add(violation(operation, Promise::G2, check, explanation, Some(least)).at(last));
}

fn violation(
    operation: &Operation,
    promise: Promise,
    check: &str,
    explanation: String,
    least: Option<Floor>,
) -> Violation {
    let violation = Violation::new(promise, check, explanation).of(operation.id).through(operation.replica);
    match least {
        Some(least) => violation.of(least.by),
        None => violation,
    }
}

/// Describes a request briefly, for the explanation of a violation.
pub(super) fn describe(operation: &Operation) -> String {
    let what = match &operation.request {
        Request::Create { object, .. } => format!("create {}", object.name),
        Request::Update { object, expected: Some(expected), .. } => format!("update {} at {expected}", object.name),
        Request::Update { object, expected: None, .. } => format!("update {}", object.name),
        Request::Patch { object, .. } => format!("patch {}", object.name),
        Request::Delete { object, .. } => format!("delete {}", object.name),
        Request::Get { object, .. } => format!("get {}", object.name),
        Request::List { page, .. } => format!("list, {page:?}"),
        Request::IssueToken { token, .. } => format!("issue token {token}"),
        Request::Join { node, .. } => format!("join {node}"),
    };
    format!("{what} through replica {}", operation.replica)
}

/// Returns the lowest place that a request may have, or `None` if it has no such limit. `floor` comes from all answers,
/// and `own` from the reads through the request's own replica.
fn find_lowest_place(request: &Request, floor: Floor, own: Floor) -> Option<Floor> {
    let freshness = match request {
        // A later page has the revision of the first page, so it may be older than its floor.
        Request::List { page: Page::After(_), .. } => return None,
        Request::Get { freshness, .. } | Request::List { freshness, .. } => *freshness,
        Request::IssueToken { .. } | Request::Join { .. } => return None,
        _ => Freshness::Latest,
    };
    match freshness {
        Freshness::Latest => Some(floor),
        Freshness::Any => Some(own),
        Freshness::AtLeast(revision) => Some(own.max(Floor { revision, by: own.by })),
        // A list at a chosen revision is only checked for its content.
        Freshness::Exactly(_) => None,
    }
}

/// Computes the floor at a given time from the answers before that time. The given times must not decrease.
#[derive(Debug, Default)]
struct FloorTracker {
    /// The answers that arrive too late for the last computed floor, earliest first.
    arriving: BinaryHeap<Reverse<(Micros, Floor)>>,
    floor: Floor,
}

impl FloorTracker {
    fn answered(&mut self, operation: &Operation, revision: Revision) {
        self.arriving.push(Reverse((operation.returned, Floor { revision, by: operation.id })));
    }

    /// Returns the latest place of any request that was answered before `now`.
    fn floor_at(&mut self, now: Micros) -> Floor {
        while let Some(Reverse((returned, floor))) = self.arriving.peek() {
            if *returned >= now {
                break;
            }
            self.floor = self.floor.max(*floor);
            self.arriving.pop();
        }
        self.floor
    }
}

/// The revision of the deletion that each acknowledged DELETE made.
#[derive(Debug, Default)]
struct Deletions {
    by_operation: BTreeMap<OperationId, Revision>,
}

impl Deletions {
    /// Finds the deletion of each DELETE by the uid in its answer, or by the name if the answer has no uid. Reports a
    /// DELETE without a deletion, and two DELETEs with the same deletion.
    fn assign(history: &History, replay: &Replay, findings: &mut Findings) -> Self {
        let mut assigned = Self::default();
        let mut made: BTreeMap<(u16, Revision), OperationId> = BTreeMap::new();
        let mut known_until: BTreeMap<u16, Micros> = BTreeMap::new();
        for operation in &history.operations {
            let (Request::Delete { object, .. }, Outcome::Done { uid }) = (&operation.request, &operation.outcome)
            else {
                continue;
            };

            let timeline = replay.timeline(object.collection);
            let mut gone = timeline.track(&object.name).iter().filter(|version| version.life == Life::Gone);
            let own = gone.find(|version| uid.is_empty() || version.uid == *uid);
            let Some(own) = own else {
                let there = timeline.at(&object.name, timeline.base).filter(|version| version.life == Life::There);
                if operation.invoked < timeline.base_read && there.is_none_or(|version| version.uid != *uid) {
                    findings.unjudged("a deletion from before the first watched revision");
                    continue;
                }

                // No watch shows the deletion. That is a violation only if the watches are known to have passed the
                // time of the answer.
                let watched_until = *known_until
                    .entry(object.collection)
                    .or_insert_with(|| replay.known_until(history, object.collection));
                if operation.returned < watched_until {
                    let explanation = format!(
                        "operation {} ({}) was acknowledged, and {} was never deleted",
                        operation.id,
                        describe(operation),
                        object.name
                    );
                    findings.add(violation(operation, Promise::G3, "Acknowledged", explanation, None));
                } else {
                    findings.unjudged("a deletion after the last watched revision");
                }
                continue;
            };

            if let Some(other) = made.insert((object.collection, own.revision), operation.id) {
                let explanation = format!(
                    "operations {other} and {} were both answered as the deletion of {}, which was deleted once, at revision {}",
                    operation.id, object.name, own.revision
                );
                findings
                    .add(violation(operation, Promise::G1, "OneWinner", explanation, None).of(other).at(own.revision));
            }
            assigned.by_operation.insert(operation.id, own.revision);
        }
        assigned
    }
}

/// Returns the possible places of a request, given its answer.
fn find_places(replay: &Replay, operation: &Operation, deletions: &Deletions, findings: &mut Findings) -> Places {
    match (&operation.request, &operation.outcome) {
        (Request::List { collection, .. }, Outcome::Items { revision, .. }) => {
            if *revision < replay.timeline(*collection).base {
                return Places::Anywhere;
            }
            Places::Within(vec![(*revision, *revision)])
        }
        (Request::Get { object, .. }, Outcome::Object(seen)) => {
            let timeline = replay.timeline(object.collection);
            if seen.revision > 0 {
                let span = timeline.span(&object.name, seen.revision);
                // A version from before the replay's first list has no known range of revisions if that list does not
                // show it. Such a read is not checked.
                return span.map_or(Places::Anywhere, |span| Places::Within(vec![span]));
            }
            find_places_with_value(timeline, &object.name, |value| value == seen.value)
        }
        (Request::Delete { object, expected }, Outcome::Done { .. }) => {
            match deletions.by_operation.get(&operation.id) {
                Some(revision) => {
                    let timeline = replay.timeline(object.collection);
                    check_precondition(timeline, operation, &object.name, *revision, *expected, findings);
                    Places::Made(*revision)
                }
                None => Places::Anywhere,
            }
        }
        (
            Request::Create { object, value, .. }
            | Request::Update { object, value, .. }
            | Request::Patch { object, value },
            outcome @ (Outcome::Object(_) | Outcome::Unknown { .. }),
        ) => {
            let timeline = replay.timeline(object.collection);
            let effects = timeline.effects(&object.name, value);
            let shown = match outcome {
                Outcome::Object(seen) if seen.revision > 0 => Some(seen.revision),
                _ => effects.first().copied(),
            };

            // If the replay has no change for this write, the module `effects` checks it.
            let Some(revision) = shown.filter(|revision| timeline.changes.contains_key(revision)) else {
                return Places::Anywhere;
            };

            if let Request::Update { expected: Some(expected), .. } = &operation.request {
                check_precondition(timeline, operation, &object.name, revision, Some(*expected), findings);
            }
            check_presence(timeline, operation, &object.name, revision, findings);
            // Attempts with the same idempotency key share one change, and only the first attempt must have begun
            // before that change.
            Places::Made(revision)
        }
        (request, Outcome::Refused { code, reason }) => find_places_of_refusal(replay, request, *code, reason),
        _ => Places::Anywhere,
    }
}

/// Checks that a compare-and-set which took effect at `revision` replaced the expected version.
fn check_precondition(
    timeline: &Timeline,
    operation: &Operation,
    name: &str,
    revision: Revision,
    expected: Option<Revision>,
    findings: &mut Findings,
) {
    let Some(expected) = expected else { return };
    let before = timeline.before(name, revision).map(|version| version.revision);
    if before != Some(expected) {
        let explanation = format!(
            "operation {} ({}) took effect at revision {revision}, where {name} stood at revision {}",
            operation.id,
            describe(operation),
            before.map_or_else(|| "none".to_owned(), |before| before.to_string()),
        );
        findings.add(violation(operation, Promise::G1, "OneWinner", explanation, None).at(revision));
    }
}

/// Checks that a create found no object, and that an update or a patch found one.
fn check_presence(timeline: &Timeline, operation: &Operation, name: &str, revision: Revision, findings: &mut Findings) {
    let was_there = timeline.before(name, revision).is_some_and(|version| version.life == Life::There);
    let creates = matches!(operation.request, Request::Create { .. });
    if was_there == creates {
        let found = if was_there { "something was there" } else { "nothing was there" };
        let explanation = format!(
            "operation {} ({}) took effect at revision {revision}, where {found} before",
            operation.id,
            describe(operation)
        );
        findings.add(violation(operation, Promise::G1, "OneWinner", explanation, None).at(revision));
    }
}

/// Returns the revisions at which a refusal is correct.
fn find_places_of_refusal(replay: &Replay, request: &Request, code: u16, reason: &str) -> Places {
    let Some(object) = request.object() else {
        return match code {
            401 | 403 | 404 | 422 => Places::Nowhere(format!("a well-formed list was refused with {code} {reason}")),
            _ => Places::Anywhere,
        };
    };

    let timeline = replay.timeline(object.collection);
    match (code, request) {
        (404, Request::Create { .. }) => Places::Nowhere(format!("a create was refused with 404 {reason}")),
        (404, _) => {
            let mut absent = find_spans(timeline, &object.name, |life, _, _| life == Life::Gone);
            add_span_before_creation(timeline, &object.name, &mut absent);
            Places::Within(absent)
        }
        (409, Request::Create { key: Some(_), .. }) => Places::Anywhere,
        (409, Request::Create { .. }) => find_places_with_value(timeline, &object.name, |_| true),
        // A conflict is also correct while the object does not exist: a request that lost against a deletion, and has
        // no time left for a retry, gets 409.
        (409, Request::Update { expected: Some(expected), .. } | Request::Delete { expected: Some(expected), .. }) => {
            let mut other =
                find_spans(timeline, &object.name, |life, _, revision| life == Life::Gone || revision != *expected);
            add_span_before_creation(timeline, &object.name, &mut other);
            Places::Within(other)
        }
        (400 | 401 | 403 | 422, _) => {
            Places::Nowhere(format!("a valid request for {} was refused with {code} {reason}", object.name))
        }
        _ => Places::Anywhere,
    }
}

/// Adds the revisions before an object's first known version, at which it may have been absent.
fn add_span_before_creation(timeline: &Timeline, name: &str, spans: &mut Vec<(Revision, Revision)>) {
    let first = timeline.track(name).first().map_or(Revision::MAX, |first| first.revision);
    if first > 0 {
        spans.insert(0, (0, first - 1));
    }
}

/// Returns the places at which an object existed with a value that `wanted` accepts.
///
/// All revisions before the replay count too, since the object may have had versions that the replay's first list no
/// longer shows. Only requests that began before that list was answered can have found them.
fn find_places_with_value(timeline: &Timeline, name: &str, wanted: impl Fn(&str) -> bool) -> Places {
    let mut places = find_spans(timeline, name, |life, value, _| life == Life::There && wanted(value));
    let first = timeline.track(name).first().map_or(Revision::MAX, |first| first.revision);
    if let Some(last) = first.min(timeline.base).checked_sub(1) {
        places.insert(0, (0, last));
    }
    Places::Within(places)
}

/// Returns the ranges of revisions in which `wanted` accepts the object's version. Adjacent ranges are merged.
fn find_spans(
    timeline: &Timeline,
    name: &str,
    wanted: impl Fn(Life, &str, Revision) -> bool,
) -> Vec<(Revision, Revision)> {
    let track = timeline.track(name);
    let mut spans: Vec<(Revision, Revision)> = Vec::new();
    for (index, version) in track.iter().enumerate() {
        if wanted(version.life, &version.value, version.revision) {
            let last = track.get(index + 1).map_or(Revision::MAX, |next| next.revision - 1);
            match spans.last_mut() {
                Some((_, end)) if *end + 1 == version.revision => *end = last,
                _ => spans.push((version.revision, last)),
            }
        }
    }
    spans
}
