//! The watch check `Filter`: a watch shows only events that its selector matches, each with the object that really
//! changed at that revision. Other checks find missing events.

use super::Observed;
use crate::history::EventKind;
use crate::oracle::{Findings, Promise};

pub(super) fn check(observed: &Observed<'_>, findings: &mut Findings) {
    let Some(from) = observed.from else { return };

    for delivered in &observed.changes {
        let revision = delivered.seen.revision;
        if revision <= from || !observed.knows(from, revision) {
            continue;
        }

        let Some(expected) = observed.expected.get(&revision) else {
            let what = match observed.timeline.change(revision) {
                Some((name, change)) => {
                    format!("where {name} of group \"{}\" was changed, which it does not choose", change.group)
                }
                None => "where nothing of this collection was changed".to_owned(),
            };
            let explanation = format!("shows {} at revision {revision}, {what}", delivered.seen.name);
            findings.add(observed.violation(Promise::G4, "Filter", &explanation).at(revision));
            continue;
        };

        // The check `PrevKV` compares the content of a DELETED event.
        let is_deletion = delivered.kind == EventKind::Deleted;
        let has_same_content =
            delivered.seen.value == expected.change.value && delivered.seen.uid == expected.change.uid;
        let is_correct = delivered.seen.name == expected.name && (is_deletion || has_same_content);
        if !is_correct {
            let explanation = format!(
                "shows {} = \"{}\" at revision {revision}, where {} became \"{}\"",
                delivered.seen.name, delivered.seen.value, expected.name, expected.change.value
            );
            findings.add(observed.violation(Promise::G4, "Filter", &explanation).at(revision));
        }
    }
}
