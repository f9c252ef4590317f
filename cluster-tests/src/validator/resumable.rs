//! The watch check `Resumable`: a watch from revision r starts with the first event after r, on any replica.

use super::Observed;
use crate::oracle::{Findings, Promise};

pub(super) fn check(observed: &Observed<'_>, findings: &mut Findings) {
    let Some(from) = observed.from else { return };

    for delivered in observed.changes.iter().filter(|delivered| delivered.seen.revision <= from) {
        let explanation = format!("begins after {from} and shows revision {}", delivered.seen.revision);
        findings.add(observed.violation(Promise::G5, "Resumable", &explanation).at(delivered.seen.revision));
    }

    let revisions = observed.changes.iter().map(|delivered| delivered.seen.revision);
    let Some(first) = revisions.filter(|shown| *shown > from).min() else { return };
    for (revision, expected) in observed.expected.range(..first) {
        let explanation = format!(
            "begins with revision {first} and lacks revision {revision} ({:?} of {})",
            expected.kind, expected.name
        );
        findings.add(observed.violation(Promise::G5, "Resumable", &explanation).at(*revision));
    }
}
