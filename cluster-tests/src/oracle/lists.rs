//! Lists: each returns the replayed state at its revision, completely and in order, and all its pages are of one
//! revision.

use std::collections::{BTreeMap, BTreeSet};

use super::order::named;
use super::replay::{Life, Replay, Version};
use super::{Findings, Promise, Violation};
use crate::history::{Freshness, History, Object, Operation, OperationId, Outcome, Page, Request, Revision, Selector};

/// Where a page continues: the revision, and the last name before it.
#[derive(Clone, Debug)]
struct Cursor {
    revision: Revision,
    last: Option<String>,
}

pub(super) fn check(history: &History, replay: &Replay, findings: &mut Findings) {
    let mut cursors: BTreeMap<OperationId, Cursor> = BTreeMap::new();
    let mut ends: BTreeSet<OperationId> = BTreeSet::new();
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
                        named(operation),
                        cursor.revision
                    );
                    findings.add(violation(Promise::G2, operation, explanation, *revision).of(*before));
                }
                cursor.last.clone()
            }
        };
        let last = items.last().map(|seen| seen.name.clone()).or_else(|| from.clone());
        cursors.insert(operation.id, Cursor { revision: *revision, last });
        if !more {
            ends.insert(operation.id);
        }
        if let Freshness::Exactly(wanted) = freshness
            && wanted != revision
        {
            let explanation =
                format!("operation {} asked for revision {wanted} exactly and got {revision}", operation.id);
            findings.add(violation(Promise::G2, operation, explanation, *revision));
        }
        inside(replay, operation, *revision, findings);
        let timeline = replay.timeline(*collection);
        if *revision < timeline.base || *revision > timeline.covered {
            findings.unjudged("a list outside of the watched revisions");
            continue;
        }
        findings.counts().lists += 1;
        findings.counts().items += items.len() as u64;
        let state = timeline.state(*revision);
        let after =
            |name: &str| from.as_deref().is_none_or(|from| super::replay::place(name) > super::replay::place(from));
        let chosen = |name: &str, version: &Version| {
            selector.as_ref().is_none_or(|selector: &Selector| selector.chooses(name, &version.group))
        };
        let wanted: Vec<_> = state.into_iter().filter(|(name, version)| after(name) && chosen(name, version)).collect();
        let shown: Vec<(&str, Revision)> = items.iter().map(|seen| (seen.name.as_str(), seen.revision)).collect();
        let expected: Vec<(&str, Revision)> =
            wanted.iter().take(items.len()).map(|(name, version)| (*name, version.revision)).collect();
        if shown != expected {
            differs(history, replay, operation, *revision, &shown, &wanted, findings);
        } else if (!*more && wanted.len() > items.len()) || (*more && selector.is_none() && wanted.len() == items.len())
        {
            // With a selector, the last page may claim that there are more.
            missing(history, operation, *collection, *revision, &wanted[items.len()..], findings);
        }
    }
}

fn violation(promise: Promise, operation: &Operation, explanation: String, revision: Revision) -> Violation {
    Violation::new(promise, "Snapshot", explanation).of(operation.id).through(operation.replica).at(revision)
}

/// A list must not return the state within a transaction.
fn inside(replay: &Replay, operation: &Operation, revision: Revision, findings: &mut Findings) {
    for transaction in replay.transactions() {
        if let (Some(first), Some(last)) = (transaction.revisions.first(), transaction.revisions.last())
            && *first <= revision
            && revision < *last
        {
            let explanation = format!(
                "operation {} ({}) shows revision {revision}, which is within the transaction {first}..={last}",
                operation.id,
                named(operation)
            );
            findings.add(violation(Promise::G2, operation, explanation, revision).of_all(transaction.operation));
        }
    }
}

/// Reports the first difference.
fn differs(
    history: &History,
    replay: &Replay,
    operation: &Operation,
    revision: Revision,
    shown: &[(&str, Revision)],
    wanted: &[(&str, &Version)],
    findings: &mut Findings,
) {
    let Request::List { collection, .. } = &operation.request else { return };
    let place =
        shown.iter().zip(wanted).take_while(|(shown, wanted)| shown.0 == wanted.0 && shown.1 == wanted.1.revision);
    let place = place.count();
    let is = shown.get(place);
    let should = wanted.get(place);
    if let Some((name, version)) = should
        && !shown.iter().any(|(other, _)| other == name)
    {
        return missing(history, operation, *collection, revision, &[(*name, version)], findings);
    }
    // An older version in place of an acknowledged one is a lost write too.
    if let (Some(is), Some((name, version))) = (is, should)
        && is.0 == *name
        && is.1 < version.revision
        && let Some(write) = find_acknowledged(history, *collection, name, version)
    {
        let explanation = format!(
            "operation {} ({}) at revision {revision} shows {name} of revision {}, not that of revision {}, \
             acknowledged by operation {}",
            operation.id,
            named(operation),
            is.1,
            version.revision,
            write.id
        );
        let lost = Violation::new(Promise::G3, "Acknowledged", explanation);
        findings.add(lost.of(operation.id).of(write.id).through(operation.replica).at(revision));
    }
    let timeline = replay.timeline(*collection);
    let known = is.and_then(|(name, _)| timeline.at(name, revision));
    let known = known.map(|known| (known.life == Life::There, known.revision));
    let explanation = format!(
        "operation {} ({}) at revision {revision} shows {is:?}, where the state has {:?}; of what is shown it knows \
         (there, revision) {known:?}",
        operation.id,
        named(operation),
        should.map(|(name, version)| (*name, version.revision)),
    );
    findings.add(violation(Promise::G2, operation, explanation, revision));
}

/// The successful write that made this version.
fn find_acknowledged<'a>(
    history: &'a History,
    collection: u16,
    name: &str,
    version: &Version,
) -> Option<&'a Operation> {
    let object = Object { collection, name: name.to_owned() };
    history.operations.iter().find(|one| {
        one.request.object() == Some(&object) && one.request.value() == Some(&version.value) && one.outcome.succeeded()
    })
}

/// An item that is missing in a list is a lost write if a client knew that it exists.
fn missing(
    history: &History,
    operation: &Operation,
    collection: u16,
    revision: Revision,
    wanted: &[(&str, &Version)],
    findings: &mut Findings,
) {
    let Some((name, version)) = wanted.first() else {
        let explanation =
            format!("operation {} ({}) reports more pages, but there are none", operation.id, named(operation));
        return findings.add(violation(Promise::G2, operation, explanation, revision));
    };
    let (promise, by) = match find_acknowledged(history, collection, name, version) {
        Some(one) => (Promise::G3, format!("acknowledged by operation {}", one.id)),
        None => (Promise::G2, "shown by watches".to_owned()),
    };
    let explanation = format!(
        "operation {} ({}) at revision {revision} lacks {name} = \"{}\" of revision {}, {by}",
        operation.id,
        named(operation),
        version.value,
        version.revision
    );
    findings.add(violation(promise, operation, explanation, revision));
}
