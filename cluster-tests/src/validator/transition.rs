//! The watch check `Transition`: in a watch with a selector, an object that no longer matches is DELETED, and an object
//! that begins to match is ADDED, whatever happened to the object itself.

use super::Observed;
use crate::oracle::replay::Version;
use crate::oracle::{Findings, Promise};

pub(super) fn check(observed: &Observed<'_>, findings: &mut Findings) {
    if observed.selector().is_none() {
        return;
    }

    for delivered in &observed.changes {
        let revision = delivered.seen.revision;
        if let Some(expected) = observed.expected.get(&revision)
            && expected.kind != delivered.kind
        {
            let group = |version: Option<&Version>| {
                version.map_or_else(|| "nothing".to_owned(), |version| format!("group \"{}\"", version.group))
            };
            let explanation = format!(
                "shows {} at revision {revision} as {:?}, where it went from {} to {} ({:?})",
                delivered.seen.name,
                delivered.kind,
                group(expected.before),
                group(Some(expected.change)),
                expected.change.life
            );
            findings.add(observed.violation(Promise::G4, "Transition", &explanation).at(revision));
        }
    }
}
