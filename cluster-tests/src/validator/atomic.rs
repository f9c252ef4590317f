//! The watch check `Atomic`: the changes of one transaction arrive together. They may be split into several packets, so
//! the check is that no other event, no bookmark and no normal end of the connection falls between them.

use super::Observed;
use crate::history::{End, Line, Revision, Transaction};
use crate::oracle::replay::{Life, Version};
use crate::oracle::{Findings, Promise};

pub(super) fn check(observed: &Observed<'_>, findings: &mut Findings) {
    if observed.from.is_none() {
        return;
    }

    for transaction in observed.replay.transactions() {
        check_transaction(observed, transaction, findings);
    }
}

fn check_transaction(observed: &Observed<'_>, transaction: &Transaction, findings: &mut Findings) {
    // A watch that has a selector, or that starts within the transaction, may have to show only some of the changes.
    let wanted: Vec<Revision> =
        transaction.revisions.iter().copied().filter(|revision| must_show(observed, *revision)).collect();
    let delivered = observed.changes.iter().filter(|delivered| wanted.contains(&delivered.seen.revision));
    let frame_indexes: Vec<usize> = delivered.map(|delivered| delivered.frame_index).collect();
    let (Some(first), Some(last)) = (frame_indexes.first(), frame_indexes.last()) else { return };
    let (Some(oldest), Some(newest)) = (wanted.first(), wanted.last()) else { return };

    let mut report = |explanation: String| {
        let violation = observed.violation(Promise::G4, "Atomic", &explanation);
        findings.add(violation.of_all(transaction.operation).at(*newest));
    };

    let mut between = Vec::new();
    for index in (*first..=*last).filter(|index| !frame_indexes.contains(index)) {
        match &observed.frames()[index].line {
            // Not all revisions of a transaction may be known, so those in between may belong to it.
            Line::Event { seen, .. } if (*oldest..=*newest).contains(&seen.revision) => {}
            Line::Event { seen, .. } => between.push(format!("an event of revision {}", seen.revision)),
            Line::Bookmark { revision, .. } => between.push(format!("a bookmark at {revision}")),
            Line::Error { code, .. } => between.push(format!("an error {code}")),
        }
    }
    if !between.is_empty() {
        report(format!("shows the transaction {wanted:?} with {} within it", between.join(", ")));
    }

    let ended_within = observed.connection.end == End::Closed && observed.frames().len() == last + 1;
    if ended_within && frame_indexes.len() < wanted.len() {
        report(format!("was ended within the transaction {wanted:?}, of which it showed {}", frame_indexes.len()));
    }
}

/// Whether this watch must show the change at `revision`.
fn must_show(observed: &Observed<'_>, revision: Revision) -> bool {
    let timeline = observed.timeline;
    let (Some(from), Some((name, _))) = (observed.from, timeline.change(revision)) else { return false };

    let is_selected = |version: Option<&Version>| {
        version.is_some_and(|version| version.life == Life::There && observed.chooses(name, version))
    };
    revision > from && (is_selected(timeline.at(name, revision)) || is_selected(timeline.before(name, revision)))
}
