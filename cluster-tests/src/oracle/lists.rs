//! Checks the answers to lists. Each list must return the state at its revision, completely and in order. All pages of
//! a list must have the same revision.
//!
//! The correct state comes from the *replay*: the sequence of all changes, reconstructed from what watches showed.

use std::collections::BTreeMap;

use super::order::describe;
use super::replay::{Life, Replay, Version};
use super::{Findings, Promise, Violation};
use crate::history::{Freshness, History, Object, Operation, OperationId, Outcome, Page, Request, Revision, Selector};

/// Where the next page of a list continues: the list's revision, and the last name that it has returned.
#[derive(Clone, Debug)]
struct Cursor {
    revision: Revision,
    last: Option<String>,
}

pub(super) fn check(history: &History, replay: &Replay, findings: &mut Findings) {
    let mut cursors: BTreeMap<OperationId, Cursor> = BTreeMap::new();
    for operation in &history.operations {
        let Request::List { collection, selector, freshness, page } = &operation.request else { continue };
        let Outcome::Items { revision, items, more } = &operation.outcome else { continue };

        let from = match page {
            Page::Whole | Page::First => None,
            Page::After(before) => {
                let Some(cursor) = cursors.get(before) else {
                    findings.unjudged("a page after one that is unknown");
                    continue;
                };
                if cursor.revision != *revision {
                    let explanation = format!(
                        "operation {} ({}) shows revision {revision}, the page before it revision {}",
                        operation.id,
                        describe(operation),
                        cursor.revision
                    );
                    findings.add(violation(Promise::G2, operation, explanation, *revision).of(*before));
                }
                cursor.last.clone()
            }
        };

        let last = items.last().map(|seen| seen.name.clone()).or_else(|| from.clone());
        cursors.insert(operation.id, Cursor { revision: *revision, last });

        if let Freshness::Exactly(wanted) = freshness
            && wanted != revision
        {
            let explanation =
                format!("operation {} asked for revision {wanted} exactly and got {revision}", operation.id);
            findings.add(violation(Promise::G2, operation, explanation, *revision));
        }
        check_not_within_transaction(replay, operation, *revision, findings);

        let timeline = replay.timeline(*collection);
        if *revision < timeline.base || *revision > timeline.covered {
            findings.unjudged("a list outside of the watched revisions");
            continue;
        }

        findings.counts().lists += 1;
        findings.counts().items += items.len() as u64;

        let state = timeline.state(*revision);
        let is_on_this_page_or_later =
            |name: &str| from.as_deref().is_none_or(|from| super::replay::place(name) > super::replay::place(from));
        let is_selected = |name: &str, version: &Version| {
            selector.as_ref().is_none_or(|selector: &Selector| selector.chooses(name, &version.group))
        };
        let wanted: Vec<_> = state
            .into_iter()
            .filter(|(name, version)| is_on_this_page_or_later(name) && is_selected(name, version))
            .collect();

        let shown: Vec<(&str, Revision)> = items.iter().map(|seen| (seen.name.as_str(), seen.revision)).collect();
        let expected: Vec<(&str, Revision)> =
            wanted.iter().take(items.len()).map(|(name, version)| (*name, version.revision)).collect();
        if shown != expected {
            report_difference(history, replay, operation, *revision, &shown, &wanted, findings);
            continue;
        }

        let ends_early = !*more && wanted.len() > items.len();
        // With a selector, a page may announce another page although no further object matches.
        let promises_too_much = *more && selector.is_none() && wanted.len() == items.len();
        if ends_early || promises_too_much {
            report_missing(history, operation, *collection, *revision, &wanted[items.len()..], findings);
        }
    }
}

fn violation(promise: Promise, operation: &Operation, explanation: String, revision: Revision) -> Violation {
    Violation::new(promise, "Snapshot", explanation).of(operation.id).through(operation.replica).at(revision)
}

/// Checks that a list does not show the state between two changes of one transaction.
fn check_not_within_transaction(replay: &Replay, operation: &Operation, revision: Revision, findings: &mut Findings) {
    for transaction in replay.transactions() {
        if let (Some(first), Some(last)) = (transaction.revisions.first(), transaction.revisions.last())
            && *first <= revision
            && revision < *last
        {
            let explanation = format!(
                "operation {} ({}) shows revision {revision}, which is within the transaction {first}..={last}",
                operation.id,
                describe(operation)
            );
            findings.add(violation(Promise::G2, operation, explanation, revision).of_all(transaction.operation));
        }
    }
}

/// Reports the first difference between the names and revisions that a list has `shown` and the `wanted` state.
fn report_difference(
    history: &History,
    replay: &Replay,
    operation: &Operation,
    revision: Revision,
    shown: &[(&str, Revision)],
    wanted: &[(&str, &Version)],
    findings: &mut Findings,
) {
    let Request::List { collection, .. } = &operation.request else { return };

    let matching = shown.iter().zip(wanted).take_while(|((shown_name, shown_revision), (name, version))| {
        shown_name == name && *shown_revision == version.revision
    });
    let first_difference = matching.count();
    let actual = shown.get(first_difference);
    let correct = wanted.get(first_difference);

    if let Some((name, version)) = correct
        && !shown.iter().any(|(other, _)| other == name)
    {
        return report_missing(history, operation, *collection, revision, &[(*name, version)], findings);
    }

    // An older version in place of an acknowledged one is a lost write too.
    if let (Some(actual), Some((name, version))) = (actual, correct)
        && actual.0 == *name
        && actual.1 < version.revision
        && let Some(write) = find_acknowledged(history, *collection, name, version)
    {
        let explanation = format!(
            "operation {} ({}) at revision {revision} shows {name} of revision {}, not that of revision {}, \
             acknowledged by operation {}",
            operation.id,
            describe(operation),
            actual.1,
            version.revision,
            write.id
        );
        let lost = Violation::new(Promise::G3, "Acknowledged", explanation);
        findings.add(lost.of(operation.id).of(write.id).through(operation.replica).at(revision));
    }

    let timeline = replay.timeline(*collection);
    let known = actual.and_then(|(name, _)| timeline.at(name, revision));
    let known = known.map(|known| (known.life == Life::There, known.revision));
    let explanation = format!(
        "operation {} ({}) at revision {revision} shows {actual:?}, where the state has {:?}; of what is shown it knows \
         (there, revision) {known:?}",
        operation.id,
        describe(operation),
        correct.map(|(name, version)| (*name, version.revision)),
    );
    findings.add(violation(Promise::G2, operation, explanation, revision));
}

/// Returns the successful write that made this version.
fn find_acknowledged<'a>(
    history: &'a History,
    collection: u16,
    name: &str,
    version: &Version,
) -> Option<&'a Operation> {
    let object = Object { collection, name: name.to_owned() };
    history.operations.iter().find(|write| {
        write.request.object() == Some(&object)
            && write.request.value() == Some(&version.value)
            && write.outcome.succeeded()
    })
}

/// Reports the first of the `wanted` items that a list lacks. It counts as a lost write if its write was acknowledged.
/// If `wanted` is empty, reports that the list announced a page too many.
fn report_missing(
    history: &History,
    operation: &Operation,
    collection: u16,
    revision: Revision,
    wanted: &[(&str, &Version)],
    findings: &mut Findings,
) {
    let Some((name, version)) = wanted.first() else {
        let explanation =
            format!("operation {} ({}) reports more pages, but there are none", operation.id, describe(operation));
        return findings.add(violation(Promise::G2, operation, explanation, revision));
    };

    let (promise, by) = match find_acknowledged(history, collection, name, version) {
        Some(write) => (Promise::G3, format!("acknowledged by operation {}", write.id)),
        None => (Promise::G2, "shown by watches".to_owned()),
    };
    let explanation = format!(
        "operation {} ({}) at revision {revision} lacks {name} = \"{}\" of revision {}, {by}",
        operation.id,
        describe(operation),
        version.value,
        version.revision
    );
    findings.add(violation(promise, operation, explanation, revision));
}
