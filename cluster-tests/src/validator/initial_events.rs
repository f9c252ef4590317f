//! The watch check `InitialEvents`: with `sendInitialEvents`, the current state comes first, complete and of one
//! revision, and ends with a bookmark that has the annotation `k8s.io/initial-events-end`.

use super::Observed;
use crate::history::{End, EventKind, Line, Micros, Revision, Start};
use crate::oracle::{Findings, Promise};

/// How long a client must have waited before a missing bookmark counts against the server.
const TIMEOUT: Micros = 30_000_000;

pub(super) fn check(observed: &Observed<'_>, findings: &mut Findings) {
    let asked = matches!(observed.connection.start, Start::InitialEvents);
    let marks = observed.frames().iter().filter(|frame| matches!(frame.line, Line::Bookmark { initial_end: true, .. }));
    let marks = marks.count();

    let mut report = |explanation: &str, revision: Revision| {
        findings.add(observed.violation(Promise::G4, "InitialEvents", explanation).at(revision));
    };

    if marks > usize::from(asked) {
        report(&format!("has {marks} bookmarks that end initial events"), observed.upto);
    }
    if !asked {
        return;
    }

    let Some(mark) = observed.from else {
        let waited = observed.connection.ended.saturating_sub(observed.connection.opened);
        let closed_normally = observed.connection.end == End::Closed
            && !observed.frames().iter().any(|frame| matches!(frame.line, Line::Error { .. }));
        // A connection that never ended has the end time `Micros::MAX`.
        let waited_in_vain = observed.connection.end == End::Left && waited > TIMEOUT && waited < Micros::MAX / 2;
        if closed_normally || waited_in_vain {
            report("never had the bookmark that ends its initial events", 0);
        }
        return;
    };

    for delivered in observed.initial.iter().filter(|delivered| delivered.kind != EventKind::Added) {
        report(&format!("shows {} as {:?} initially", delivered.seen.name, delivered.kind), delivered.seen.revision);
    }

    if mark < observed.timeline.base || mark > observed.timeline.covered {
        return;
    }

    let shown: Vec<(&str, Revision)> =
        observed.initial.iter().map(|delivered| (delivered.seen.name.as_str(), delivered.seen.revision)).collect();
    let state = observed.timeline.state(mark);
    let state: Vec<(&str, Revision)> = state
        .into_iter()
        .filter(|(name, version)| observed.chooses(name, version))
        .map(|(name, version)| (name, version.revision))
        .collect();

    if shown != state {
        let difference = shown.iter().zip(&state).take_while(|(shown, state)| shown == state).count();
        let explanation = format!(
            "shows {} objects up to its mark at {mark}, of {}; the first difference is {:?} where there is {:?}",
            shown.len(),
            state.len(),
            shown.get(difference),
            state.get(difference)
        );
        report(&explanation, mark);
    }
}
