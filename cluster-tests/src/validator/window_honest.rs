//! The watch check `WindowHonest`: a watch gets 410 Gone only for a revision that replicas need not keep, and gets no
//! other permanent refusal.
//!
//! Replicas must keep a revision for the time `WINDOW` after the next change, unless it belongs to an older *epoch*. An
//! operator begins a new epoch by recovering the control plane. If a watch silently starts too late instead of getting
//! 410, events are missing, which other checks find.

use super::Observed;
use crate::history::{End, History, Line, Micros, Operation, Outcome, Page, Request, Revision, Start};
use crate::oracle::{Findings, Promise, Violation};

/// Replicas keep past changes for watches at least this long, however many there are.
const WINDOW: Micros = 75_000_000;

pub(super) fn check(observed: &Observed<'_>, findings: &mut Findings) {
    let refused = match &observed.connection.end {
        End::Refused { code, message } => Some((*code, message)),
        End::Closed | End::Broken(_) | End::Left => None,
    };
    let error_event = observed.frames().iter().find_map(|frame| match &frame.line {
        Line::Error { code, message } => Some((*code, message)),
        Line::Event { .. } | Line::Bookmark { .. } => None,
    });
    let Some((code, message)) = refused.or(error_event) else { return };

    // Without a leader, while it starts, or under load, a replica may ask for a retry.
    if matches!(code, 408 | 429 | 500 | 503 | 504) {
        return;
    }

    let start = match observed.connection.start {
        Start::After(revision) | Start::AfterList(_, revision) => revision,
        Start::InitialEvents => observed.upto,
    };
    let from = start.max(observed.upto);

    if code == 410 {
        if observed.history.is_of_an_epoch_before(from, observed.connection.ended) {
            return;
        }
        let age = outdated_for(observed, from);
        if let Some(age) = age
            && age < WINDOW
        {
            let seconds = age / 1_000_000;
            let explanation = format!("got 410 at revision {from}, which was the newest {seconds} s before: {message}");
            findings.add(observed.violation(Promise::G5, "WindowHonest", &explanation).at(from));
        }
    } else {
        let explanation = format!("was refused with {code}: {message}");
        findings.add(observed.violation(Promise::G5, "WindowHonest", &explanation).at(from));
    }
}

/// Checks that the next page of a list is not refused with 410 if the list began less than `WINDOW` ago, in the same
/// epoch.
pub(super) fn check_lists(history: &History, findings: &mut Findings) {
    for operation in &history.operations {
        let (Request::List { page: Page::After(before), .. }, Outcome::Refused { code: 410, reason }) =
            (&operation.request, &operation.outcome)
        else {
            continue;
        };

        let first = find_first_page(history, *before);
        let snapshot = first.and_then(|first| match first.outcome {
            Outcome::Items { revision, .. } => Some(revision),
            _ => None,
        });
        let expired = match snapshot {
            Some(revision) => history.is_of_an_epoch_before(revision, operation.returned),
            // `history` has the requests of one epoch only, and the first page is not among them. So that page belongs
            // to an older epoch, if there was one.
            None => !history.epochs.is_empty(),
        };
        if expired {
            continue;
        }

        let age = first.map_or(0, |first| operation.returned.saturating_sub(first.invoked));
        if age < WINDOW {
            let explanation = format!(
                "operation {} got 410 {reason} through replica {} for a list that began {} s before",
                operation.id,
                operation.replica,
                age / 1_000_000
            );
            let violation = Violation::new(Promise::G5, "WindowHonest", explanation);
            findings.add(violation.of(operation.id).of_all(first.map(|first| first.id)).through(operation.replica));
        }
    }
}

/// Returns the request for the first page of the list that `page` belongs to.
fn find_first_page(history: &History, mut page: u64) -> Option<&Operation> {
    loop {
        let operation = history.operation(page)?;
        match operation.request {
            // The guard prevents a cycle: the request for the previous page must have a lower id.
            Request::List { page: Page::After(before), .. } if before < page => page = before,
            _ => return Some(operation),
        }
    }
}

/// Returns the longest time for which revision `from` may have been outdated when the connection ended, which is the
/// age of the next change. Returns `None` if that is unknown.
fn outdated_for(observed: &Observed<'_>, from: Revision) -> Option<Micros> {
    let ended = observed.connection.ended;
    let (revision, name) = observed.timeline.changes.range(from.checked_add(1)?..).next()?;
    let value = &observed.timeline.at(name, *revision)?.value;
    let mut writers = observed.history.operations.iter().filter(|operation| operation.request.value() == Some(value));
    writers.next().map(|operation| ended.saturating_sub(operation.invoked))
}
