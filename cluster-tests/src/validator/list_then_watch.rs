//! The watch check `ListThenWatch`: a list at revision r and a watch from r have neither a gap nor an overlap. A cache
//! that is filled by the list and updated by the watch, as an informer's is, must equal the state at the revision that
//! the watch has reached.

use std::collections::BTreeMap;

use super::Observed;
use crate::history::{EventKind, Outcome, Revision, Start};
use crate::oracle::{Findings, Promise};

pub(super) fn check(observed: &Observed<'_>, findings: &mut Findings) {
    let Start::AfterList(list, from) = observed.connection.start else { return };
    if !observed.knows(from, observed.upto) {
        return;
    }

    let Some(Outcome::Items { revision, items, .. }) =
        observed.history.operation(list).map(|operation| &operation.outcome)
    else {
        return;
    };
    if *revision != from {
        let explanation = format!("begins after {from}, and its list is of {revision}");
        findings.add(observed.violation(Promise::G4, "ListThenWatch", &explanation).of(list).at(from));
    }

    let mut cache: BTreeMap<&str, Revision> = items.iter().map(|seen| (seen.name.as_str(), seen.revision)).collect();
    for delivered in &observed.changes {
        match delivered.kind {
            EventKind::Deleted => drop(cache.remove(delivered.seen.name.as_str())),
            EventKind::Added | EventKind::Modified => {
                cache.insert(&delivered.seen.name, delivered.seen.revision);
            }
        }
    }

    let state = observed.timeline.state(observed.upto);
    let state: BTreeMap<&str, Revision> = state
        .into_iter()
        .filter(|(name, version)| observed.chooses(name, version))
        .map(|(name, version)| (name, version.revision))
        .collect();
    if cache != state {
        let more: Vec<_> = cache.iter().filter(|(name, revision)| state.get(*name) != Some(revision)).take(3).collect();
        let lacking: Vec<_> =
            state.iter().filter(|(name, revision)| cache.get(*name) != Some(revision)).take(3).collect();
        let explanation =
            format!("leaves a cache at revision {} that has {more:?}, where the state has {lacking:?}", observed.upto);
        findings.add(observed.violation(Promise::G4, "ListThenWatch", &explanation).of(list).at(observed.upto));
    }
}
