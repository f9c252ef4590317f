//! Checks histories with several epochs. A *history* is the record of all requests and watches of clients. An operator
//! begins a new *epoch* by recovering a control plane that has lost its quorum.
//!
//! The parts of the history before and after the recovery are checked separately, since no watch shows what happened in
//! between. What was acknowledged in one part must not be missing in the next.
//!
//! In general, a recovery may give up writes that only the lost replicas had. The harness makes sure that an intact
//! replica has all writes, so here none may be lost.

use std::collections::BTreeMap;

use super::effects::may_have_effect;
use super::order::describe;
use super::{Findings, Promise, Violation};
use crate::history::{
    Connection, Epoch, Freshness, History, Micros, Object, Operation, Outcome, Page, Request, Seen, Stream,
};

/// Splits a history into one part for each epoch.
pub(super) fn split(history: &History) -> Vec<History> {
    let mut epochs = history.epochs.clone();
    epochs.sort_by_key(|epoch| epoch.begun);

    let mut parts = Vec::new();
    let mut rest = History { epochs: Vec::new(), ..history.clone() };
    for epoch in epochs {
        let (before, after) = split_at(rest, epoch);
        parts.push(before);
        rest = after;
    }

    parts.push(rest);
    parts
}

/// Returns the parts of a history before and after the start of `epoch`.
fn split_at(history: History, epoch: Epoch) -> (History, History) {
    let mut before = History { streams: Vec::new(), ..history.clone() };
    before.operations = history.operations.iter().filter_map(|operation| as_known_at(operation, epoch.begun)).collect();
    before.transactions.retain(|transaction| transaction.revisions.iter().all(|revision| *revision < epoch.revision));

    let mut after = History { streams: Vec::new(), ..history };
    after.operations.retain(|operation| operation.returned >= epoch.begun);
    after.transactions.retain(|transaction| transaction.revisions.iter().all(|revision| *revision >= epoch.revision));
    after.notes.clear();
    after.epochs.push(epoch);

    for stream in history.streams {
        let (first, second) =
            stream.connections.into_iter().partition(|connection| first_response_time(connection) < epoch.begun);
        before.streams.push(Stream { connections: first, selector: stream.selector.clone(), awaited: None, ..stream });
        after.streams.push(Stream { connections: second, selector: stream.selector, ..stream });
    }

    (before, after)
}

/// Returns a request as it was known at `moment`. An unfinished write has an unknown outcome, and an unfinished read is
/// left out.
fn as_known_at(operation: &Operation, moment: Micros) -> Option<Operation> {
    if operation.returned < moment {
        return Some(operation.clone());
    }

    let is_unfinished_write = operation.invoked < moment && operation.request.writes();
    is_unfinished_write.then(|| Operation {
        returned: moment,
        outcome: Outcome::Unknown { why: "an operator began a new epoch before an answer".into() },
        ..operation.clone()
    })
}

/// Returns when a connection delivered its first line, or when it ended without one.
fn first_response_time(connection: &Connection) -> Micros {
    connection.frames.first().map_or(connection.ended, |frame| frame.at)
}

/// The latest known version of an object at the end of an epoch, and the request that showed it.
struct Known<'a> {
    seen: &'a Seen,
    by: &'a Operation,
}

/// Compares the first full list of each collection `after` a new epoch with what clients knew `before` it.
pub(super) fn check(before: &History, after: &History, findings: &mut Findings) {
    for collection in (0_u16..).take(after.collections.len()) {
        let lists =
            after.operations.iter().filter_map(|operation| Some((operation, full_list_items(operation, collection)?)));
        let Some((list, items)) = lists.min_by_key(|(operation, _)| operation.invoked) else {
            findings.unjudged("an epoch without a list");
            continue;
        };

        let shown: BTreeMap<&str, &Seen> = items.iter().map(|seen| (seen.name.as_str(), seen)).collect();
        let first_list = FirstList { collection, operation: list, shown };
        first_list.check_nothing_lost(before, after, findings);
        first_list.check_nothing_resurrected(before, findings);
    }
}

/// The first full list of a collection in a new epoch.
struct FirstList<'a> {
    collection: u16,
    operation: &'a Operation,
    /// The list's items, keyed by name.
    shown: BTreeMap<&'a str, &'a Seen>,
}

impl FirstList<'_> {
    /// Checks that every object known before the epoch is listed in that or a later version, unless a request may have
    /// deleted it.
    fn check_nothing_lost(&self, before: &History, after: &History, findings: &mut Findings) {
        let list = self.operation;
        for (name, known) in latest_versions(before, self.collection) {
            let how = match self.shown.get(name) {
                Some(seen) if seen.revision >= known.seen.revision => continue,
                Some(seen) => format!("at revision {}", seen.revision),
                None => {
                    let object = Object { collection: self.collection, name: name.to_owned() };
                    let may_be_deleted = before.operations.iter().chain(&after.operations).any(|operation| {
                        may_delete(operation, &object)
                            && operation.returned >= known.by.invoked
                            && operation.invoked <= list.returned
                    });
                    if may_be_deleted {
                        continue;
                    }
                    "not at all".to_owned()
                }
            };

            let explanation = format!(
                "operation {} ({}) showed {name} at revision {}; after the new epoch operation {} shows it {how}",
                known.by.id,
                describe(known.by),
                known.seen.revision,
                list.id
            );
            findings.add(violation(known.by, list, explanation));
        }
    }

    /// Checks that no object is listed whose deletion was acknowledged before the epoch.
    fn check_nothing_resurrected(&self, before: &History, findings: &mut Findings) {
        let list = self.operation;
        for operation in &before.operations {
            let (Request::Delete { object, .. }, Outcome::Done { uid }) = (&operation.request, &operation.outcome)
            else {
                continue;
            };

            let is_back = self.shown.get(object.name.as_str()).is_some_and(|seen| !uid.is_empty() && seen.uid == *uid);
            if object.collection == self.collection && is_back {
                let explanation = format!(
                    "operation {} ({}) was acknowledged; after the new epoch operation {} shows {} again",
                    operation.id,
                    describe(operation),
                    list.id,
                    object.name
                );
                findings.add(violation(operation, list, explanation));
            }
        }
    }
}

fn violation(operation: &Operation, list: &Operation, explanation: String) -> Violation {
    Violation::new(Promise::G3, "AcrossEpochs", explanation).of(operation.id).of(list.id).through(list.replica)
}

/// Returns the items if the operation is a successful, linearizable list of the whole collection `wanted`.
fn full_list_items(operation: &Operation, wanted: u16) -> Option<&[Seen]> {
    let Request::List { collection, selector: None, freshness: Freshness::Latest, page: Page::Whole } =
        &operation.request
    else {
        return None;
    };
    match &operation.outcome {
        Outcome::Items { items, more: false, .. } if *collection == wanted => Some(items),
        _ => None,
    }
}

/// Returns the latest version of each object of the collection `wanted` that any answer showed.
fn latest_versions(history: &History, wanted: u16) -> BTreeMap<&str, Known<'_>> {
    let mut latest_versions: BTreeMap<&str, Known<'_>> = BTreeMap::new();
    for by in &history.operations {
        let collection = match &by.request {
            Request::List { collection, .. } => Some(*collection),
            request => request.object().map(|object| object.collection),
        };
        if collection != Some(wanted) {
            continue;
        }

        let seen = match &by.outcome {
            Outcome::Object(seen) => std::slice::from_ref(seen),
            Outcome::Items { items, .. } => items,
            _ => &[],
        };
        for seen in seen {
            let known = latest_versions.entry(&seen.name).or_insert(Known { seen, by });
            if known.seen.revision < seen.revision {
                *known = Known { seen, by };
            }
        }
    }

    latest_versions
}

/// Whether the operation is a DELETE of `object` that was not definitely refused.
fn may_delete(operation: &Operation, object: &Object) -> bool {
    let is_deletion = matches!(&operation.request, Request::Delete { object: deleted, .. } if deleted == object);
    is_deletion && may_have_effect(&operation.outcome)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Collection, Writers};
    use crate::oracle;

    fn seen(name: &str, revision: u64) -> Seen {
        Seen {
            name: name.into(),
            uid: format!("uid-{name}"),
            revision,
            value: format!("value-{name}"),
            group: String::new(),
            print: 1,
            facts: None,
        }
    }

    fn operation(id: u64, times: (Micros, Micros), request: Request, outcome: Outcome) -> Operation {
        Operation { id, client: 0, replica: 1, invoked: times.0, returned: times.1, request, outcome }
    }

    fn object(name: &str) -> Object {
        Object { collection: 0, name: name.into() }
    }

    fn listed(items: Vec<Seen>) -> Operation {
        let request = Request::List { collection: 0, selector: None, freshness: Freshness::Latest, page: Page::Whole };
        operation(9, (210, 220), request, Outcome::Items { revision: 1_000, items, more: false })
    }

    /// Returns a history in which an object is created, a new epoch begins at time 200, and then a list returns
    /// `items`.
    fn history(more: Vec<Operation>, items: Vec<Seen>) -> History {
        let create = Request::Create { object: object("a"), value: "value-a".into(), key: None };
        let mut operations = vec![operation(0, (10, 20), create, Outcome::Object(seen("a", 5)))];
        operations.extend(more);
        operations.push(listed(items));
        let collections = vec![Collection { path: "/x".into(), writers: Writers::Ours }];
        let epochs = vec![Epoch { begun: 200, revision: 1_000 }];
        History { collections, operations, epochs, ..History::default() }
    }

    fn deletion(times: (Micros, Micros), outcome: Outcome) -> Vec<Operation> {
        vec![operation(1, times, Request::Delete { object: object("a"), expected: None }, outcome)]
    }

    fn is_violated(history: &History) -> bool {
        oracle::check(history).found.contains_key("AcrossEpochs")
    }

    /// In the next epoch every acknowledged object is there in its last version, unless a request may have deleted it.
    #[test]
    fn acknowledged_objects_survive_an_epoch() {
        assert!(!is_violated(&history(vec![], vec![seen("a", 5)])));
        assert!(!is_violated(&history(vec![], vec![seen("a", 7)])), "an answer that was lost");
        assert!(is_violated(&history(vec![], vec![])), "it is gone");
        assert!(is_violated(&history(vec![], vec![seen("a", 4)])), "it is older");

        let unknown = || Outcome::Unknown { why: String::new() };
        assert!(!is_violated(&history(deletion((30, 40), unknown()), vec![])));
        assert!(!is_violated(&history(deletion((205, 208), unknown()), vec![])), "deleted in the new one");
        assert!(is_violated(&history(deletion((1, 2), unknown()), vec![])), "deleted before it was there");

        let refused = Outcome::Refused { code: 409, reason: String::new() };
        assert!(is_violated(&history(deletion((30, 40), refused), vec![])));

        let done = || Outcome::Done { uid: "uid-a".into() };
        assert!(!is_violated(&history(deletion((30, 40), done()), vec![])));
        assert!(is_violated(&history(deletion((30, 40), done()), vec![seen("a", 5)])), "a deletion is lost");
    }

    /// A request that was unfinished when the epoch began is in both parts, in the first one without an answer.
    #[test]
    fn unfinished_requests_are_in_both_parts() {
        let history = history(deletion((190, 205), Outcome::Done { uid: "uid-a".into() }), vec![]);
        let parts = split(&history);

        let ids = |part: &History| part.operations.iter().map(|operation| operation.id).collect::<Vec<_>>();
        assert_eq!(parts.iter().map(ids).collect::<Vec<_>>(), [vec![0, 1], vec![1, 9]]);
        assert!(matches!(parts[0].operations[1].outcome, Outcome::Unknown { .. }));
        assert!(parts[0].epochs.is_empty());
        assert_eq!(parts[1].epochs.len(), 1);
    }
}
