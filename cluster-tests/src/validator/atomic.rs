//! Atomic: the changes of one transaction arrive together. They may be split into several packets, so the checks are
//! that nothing else arrives in between, that no bookmark is within a transaction, and that an orderly end is not
//! either.

use super::Observed;
use crate::history::{End, Line, Revision};
use crate::oracle::{Findings, Promise};

pub(super) fn check(observed: &Observed<'_>, findings: &mut Findings) {
    if observed.from.is_none() {
        return;
    }
    for transaction in observed.replay.transactions() {
        // The part that this watch must show. It may start within the transaction.
        let wanted: Vec<Revision> = transaction
            .revisions
            .iter()
            .copied()
            .filter(|revision| {
                observed.timeline.change(*revision).is_some_and(|(name, _)| seen(observed, *revision, name))
            })
            .collect();
        let places: Vec<usize> = observed
            .changes
            .iter()
            .filter(|delivered| wanted.contains(&delivered.seen.revision))
            .map(|delivered| delivered.place)
            .collect();
        let (Some(first), Some(last), Some(newest)) = (places.first(), places.last(), wanted.last()) else { continue };
        // Not all revisions of a transaction may be known, so those in between may belong to it.
        let oldest = wanted.first().unwrap_or(newest);
        let newest = newest;
        let between: Vec<String> = (*first..=*last)
            .filter(|place| !places.contains(place))
            .filter_map(|place| observed.frames().get(place))
            .filter(|frame| match &frame.line {
                Line::Event { seen, .. } => !(*oldest..=*newest).contains(&seen.revision),
                Line::Bookmark { .. } | Line::Error { .. } => true,
            })
            .map(|frame| match &frame.line {
                Line::Event { seen, .. } => format!("an event of revision {}", seen.revision),
                Line::Bookmark { revision, .. } => format!("a bookmark at {revision}"),
                Line::Error { code, .. } => format!("an error {code}"),
            })
            .collect();
        if !between.is_empty() {
            let explanation = format!("shows the transaction {wanted:?} with {} within it", between.join(", "));
            findings
                .add(observed.violation(Promise::G4, "Atomic", &explanation).of_all(transaction.operation).at(*newest));
        }
        let ended_within = observed.connection.end == End::Closed && observed.frames().len() == last + 1;
        if ended_within && places.len() < wanted.len() {
            let explanation =
                format!("was ended within the transaction {wanted:?}, of which it showed {}", places.len());
            findings
                .add(observed.violation(Promise::G4, "Atomic", &explanation).of_all(transaction.operation).at(*newest));
        }
    }
}

/// Whether this watch must show a change.
fn seen(observed: &Observed<'_>, revision: Revision, name: &str) -> bool {
    let Some(from) = observed.from else { return false };
    let timeline = observed.timeline;
    let chosen = |version: Option<&crate::oracle::replay::Version>| {
        version.is_some_and(|version| {
            version.life == crate::oracle::replay::Life::There && observed.chooses(name, version)
        })
    };
    revision > from && (chosen(timeline.at(name, revision)) || chosen(timeline.before(name, revision)))
}
