//! Invariant: a watch delivers the history after its position: in order, every event once and complete, with the
//! previous version. A bookmark skips nothing. A watch is refused only below the *floor*, the oldest revision that
//! compaction has left.

use std::sync::Arc;

use quilt_proto::state::ChangeKind;
use quilt_proto::{Event, EventKind};

use super::{Facts, Invariant};
use crate::observation::{Changed, Observation};

pub(super) struct Watches;

/// The changes that a watch of a prefix must deliver between two revisions.
fn due<'a>(facts: &'a Facts, prefix: &[u8], from: u64, upto: u64) -> impl Iterator<Item = (u64, &'a Changed)> {
    // The range must not end before it begins.
    let within = facts.history.changes.range(from + 1..(upto + 1).max(from + 1));
    within.filter(move |(_, changed)| changed.key.starts_with(prefix)).map(|(revision, changed)| (*revision, changed))
}

/// Whether a delivered event equals the change that the history has at `revision`.
fn is_same_change(facts: &Facts, event: &Event, revision: u64, changed: &Changed) -> bool {
    let kind = match changed.kind {
        ChangeKind::Create => EventKind::Create,
        ChangeKind::Delete => EventKind::Delete,
        _ => EventKind::Update,
    };
    let previous = facts.history.changes.get(&changed.previous).and_then(|before| before.value.clone());

    event.revision.get() == revision
        && event.txn_end.get() == changed.txn_end
        && *event.key.bytes() == changed.key
        && event.kind == kind
        && event.record.as_ref().map(|record| &record.value) == changed.value.as_ref()
        && event.previous.as_ref().map(|record| &record.value) == previous.as_ref()
}

/// Checks that `events` are exactly the changes under `prefix` after `from`, up to `upto`.
fn check_delivery(facts: &Facts, prefix: &[u8], from: u64, events: &[Arc<Event>], upto: u64) -> Result<(), String> {
    let mut due = due(facts, prefix, from, upto);
    for event in events {
        match due.next() {
            Some((revision, changed)) if is_same_change(facts, event, revision, changed) => {}
            Some((revision, changed)) => return Err(format!("{event:?} instead of {changed:?} at {revision}")),
            None => return Err(format!("{event:?}, and there is no such change")),
        }
    }

    if let Some((revision, changed)) = due.next() {
        return Err(format!("everything up to {upto} is reported as delivered, but {changed:?} at {revision} was not"));
    }

    // A delivery must end at the end of a transaction. A delivery without progress is exempt, since a client may have
    // started to watch from a revision inside a transaction.
    if upto > from && !facts.history.is_boundary(upto) {
        return Err(format!("a delivery ends at {upto}, within a transaction"));
    }
    Ok(())
}

impl Invariant for Watches {
    fn name(&self) -> &'static str {
        "watches"
    }

    fn observe(&mut self, observation: &Observation<'_>, facts: &Facts) -> Result<(), String> {
        match *observation {
            Observation::Delivered { prefix, replica, from, events, upto } => {
                check_delivery(facts, prefix, from, events, upto)
                    .map_err(|what| format!("a watch from {from} on replica {replica}: {what}"))
            }
            Observation::Idle { prefix, replica, from, upto } => check_delivery(facts, prefix, from, &[], upto)
                .map_err(|what| format!("a bookmark of a watch at {from} on replica {replica}: {what}")),
            Observation::Refused { replica, from, floor } if from >= floor => {
                Err(format!("replica {replica} refuses a watch from {from} though history begins at {floor}"))
            }
            _ => Ok(()),
        }
    }
}
