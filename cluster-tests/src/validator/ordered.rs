//! The watch check `Ordered`: revisions never decrease within a connection.

use super::Observed;
use crate::history::{Line, Revision};
use crate::oracle::{Findings, Promise};

pub(super) fn check(observed: &Observed<'_>, findings: &mut Findings) {
    let Some(from) = observed.from else { return };

    let mut last: Revision = from;
    let first_change = observed.changes.first().map_or(usize::MAX, |first| first.frame_index);
    for (frame_index, frame) in observed.frames().iter().enumerate() {
        let revision = match &frame.line {
            Line::Event { seen, .. } if frame_index >= first_change => seen.revision,
            Line::Bookmark { revision, .. } => *revision,
            // Initial events are ordered by name, not by revision.
            Line::Event { .. } | Line::Error { .. } => continue,
        };

        // An event at or before the start is left to the check `Resumable`.
        if revision < last && last > from {
            let explanation = format!("shows revision {revision} after revision {last}");
            findings.add(observed.violation(Promise::G4, "Ordered", &explanation).at(revision));
        }
        last = last.max(revision);
    }
}
