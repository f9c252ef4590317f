//! The watch check `PrevKV`, named after etcd's: a DELETED event carries the object as it was before that revision.
//! Other events do not show the previous object.

use super::Observed;
use crate::history::EventKind;
use crate::oracle::{Findings, Promise};

pub(super) fn check(observed: &Observed<'_>, findings: &mut Findings) {
    for delivered in observed.changes.iter().filter(|delivered| delivered.kind == EventKind::Deleted) {
        let revision = delivered.seen.revision;
        let Some(before) = observed.expected.get(&revision).and_then(|expected| expected.before) else { continue };

        let seen = delivered.seen;
        if seen.value != before.value || seen.group != before.group || seen.uid != before.uid {
            let explanation = format!(
                "shows {} deleted at revision {revision} with \"{}\" of group \"{}\", and \"{}\" of group \"{}\" stood there",
                seen.name, seen.value, seen.group, before.value, before.group
            );
            findings.add(observed.violation(Promise::G4, "PrevKV", &explanation).at(revision));
        }
    }
}
