//! The watch check `Bookmarkable`: a bookmark at revision r means that every event up to r has been delivered, and that
//! r is not in the middle of a transaction.

use std::collections::BTreeSet;

use super::Observed;
use crate::history::{Line, Revision};
use crate::oracle::{Findings, Promise};

pub(super) fn check(observed: &Observed<'_>, findings: &mut Findings) {
    let mut delivered: BTreeSet<Revision> = BTreeSet::new();
    let mut highest_bookmark: Option<Revision> = None;
    let mut unchecked_from = 0;

    for frame in observed.frames() {
        match &frame.line {
            Line::Event { seen, .. } => {
                if let Some(mark) = highest_bookmark.filter(|mark| seen.revision <= *mark) {
                    let explanation = format!("shows revision {} after a bookmark at {mark}", seen.revision);
                    findings.add(observed.violation(Promise::G4, "Bookmarkable", &explanation).at(seen.revision));
                }
                delivered.insert(seen.revision);
            }
            Line::Bookmark { revision: mark, .. } => {
                for (revision, expected) in observed.expected.range(unchecked_from..=(*mark).max(unchecked_from)) {
                    if revision <= mark && !delivered.contains(revision) {
                        let explanation = format!(
                            "has a bookmark at {mark} before it has shown revision {revision} ({:?} of {})",
                            expected.kind, expected.name
                        );
                        findings.add(observed.violation(Promise::G4, "Bookmarkable", &explanation).at(*revision));
                    }
                }

                unchecked_from = unchecked_from.max(mark.saturating_add(1));
                check_not_within_transaction(observed, *mark, findings);
                highest_bookmark = Some(highest_bookmark.map_or(*mark, |before| before.max(*mark)));
            }
            Line::Error { .. } => {}
        }
    }
}

fn check_not_within_transaction(observed: &Observed<'_>, mark: Revision, findings: &mut Findings) {
    for transaction in observed.replay.transactions() {
        if let (Some(first), Some(last)) = (transaction.revisions.first(), transaction.revisions.last())
            && *first <= mark
            && mark < *last
        {
            let explanation = format!("has a bookmark at {mark}, within the transaction {first}..={last}");
            findings.add(
                observed.violation(Promise::G4, "Bookmarkable", &explanation).of_all(transaction.operation).at(mark),
            );
        }
    }
}
