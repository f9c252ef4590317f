//! The watch check `Reliable`: no event is missing between two delivered ones.

use std::collections::BTreeSet;

use super::Observed;
use crate::history::Revision;
use crate::oracle::{Findings, Promise};

pub(super) fn check(observed: &Observed<'_>, findings: &mut Findings) {
    let delivered: BTreeSet<Revision> = observed.changes.iter().map(|delivered| delivered.seen.revision).collect();
    let (Some(first), Some(last)) = (delivered.first(), delivered.last()) else { return };

    for (revision, expected) in observed.expected.range(*first..*last) {
        if !delivered.contains(revision) {
            let explanation = format!(
                "lacks revision {revision} ({:?} of {}), though it shows {first} and {last}",
                expected.kind, expected.name
            );
            findings.add(observed.violation(Promise::G4, "Reliable", &explanation).at(*revision));
        }
    }
}
