//! The watch check `IsCreate`: an event is ADDED if the object did not exist before, MODIFIED if it did, and DELETED
//! only for a deletion. For watches with a selector, the check `Transition` does this instead.

use super::Observed;
use crate::oracle::{Findings, Promise};

pub(super) fn check(observed: &Observed<'_>, findings: &mut Findings) {
    if observed.selector().is_some() {
        return;
    }

    for delivered in &observed.changes {
        let revision = delivered.seen.revision;
        if let Some(expected) = observed.expected.get(&revision)
            && expected.kind != delivered.kind
        {
            let explanation = format!(
                "shows {} at revision {revision} as {:?}, and it was {:?}",
                delivered.seen.name, delivered.kind, expected.kind
            );
            findings.add(observed.violation(Promise::G4, "IsCreate", &explanation).at(revision));
        }
    }
}
