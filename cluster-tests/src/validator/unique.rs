//! The watch check `Unique`: no event is delivered twice, neither by one connection nor by the connection that resumes
//! it.

use std::collections::BTreeSet;

use super::Observed;
use crate::history::Revision;
use crate::oracle::{Findings, Promise};

pub(super) fn check(connections: &[Observed<'_>], findings: &mut Findings) {
    let mut before: BTreeSet<Revision> = BTreeSet::new();
    for observed in connections {
        let mut own: BTreeSet<Revision> = BTreeSet::new();
        let from = observed.from.unwrap_or(0);
        for delivered in &observed.changes {
            let revision = delivered.seen.revision;
            // An event that an earlier connection delivered is no duplicate if the client resumed from before that
            // event.
            let repeats_earlier_connection = revision <= from && before.contains(&revision);
            let is_new = own.insert(revision);
            if !is_new || repeats_earlier_connection {
                let explanation = format!("shows {} at revision {revision} a second time", delivered.seen.name);
                findings.add(observed.violation(Promise::G4, "Unique", &explanation).at(revision));
            }
        }

        let mut names: BTreeSet<&str> = BTreeSet::new();
        for delivered in &observed.initial {
            if !names.insert(&delivered.seen.name) {
                let explanation = format!("shows {} twice among its initial events", delivered.seen.name);
                findings.add(observed.violation(Promise::G4, "Unique", &explanation).at(delivered.seen.revision));
            }
        }

        before.extend(own);
    }
}
