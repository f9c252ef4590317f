//! Applies the commands of a log entry. Each kind of command has a file of its own. A command reads and changes only
//! [`Facts`], the state that the machine keeps in memory, and [`Pending`], the batch of rows that is not written yet.

mod compact;
mod drop;
mod expire;
mod range;
mod txn;

pub use drop::SweepCursors;
pub use txn::record;

use quilt_proto::state::command::Kind;
use quilt_proto::{Entry, Event, EventKind, Key, Record, Revision};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use quilt_proto::state::{Change, ChangeKind};

use crate::feature::{self, Feature, SUPPORTED};
use crate::machine::{Applied, ApplyError, Facts, RequestOutcome};
use crate::pending::{Head, Pending};
use crate::row;
use crate::store::{Family, Store};

/// Advances the clocks to the times of the entry, and applies its commands in order.
pub(crate) fn entry<S: Store + ?Sized>(
    facts: &mut Facts,
    pending: &mut Pending<'_, S>,
    applied: &mut Applied,
    index: u64,
    entry: &Entry,
) -> Result<(), ApplyError> {
    // Cluster time, the clock by which keys expire, never goes back, even if a leader stamps a lower time on an entry.
    facts.cluster_time_ms = facts.cluster_time_ms.max(entry.at_ms);
    facts.wall_ms = entry.wall_ms;

    for command in &entry.commands {
        match &command.kind {
            Some(Kind::Txn(txn)) => {
                let outcome = txn::apply(facts, pending, txn)?;
                applied.outcomes.push(RequestOutcome { index, request_id: txn.request_id, outcome });
            }
            Some(Kind::RegisterSession(open)) => facts.sessions.register(pending, open.session, open.replica),
            Some(Kind::Acknowledge(ack)) => facts.sessions.acknowledge(pending, ack.session, ack.answered_below),
            Some(Kind::Expire(expire)) => expire::apply(facts, pending, expire.limit)?,
            Some(Kind::Compact(compact)) => compact::apply(facts, pending, compact)?,
            Some(Kind::DropCluster(dropped)) => drop::mark(facts, pending, applied, &dropped.cluster),
            Some(Kind::Sweep(sweep)) => drop::sweep(facts, pending, sweep.limit)?,
            Some(Kind::ForgetClusters(swept)) => drop::forget(facts, pending, &swept.clusters)?,
            Some(Kind::RaiseFeatureLevel(raised)) => {
                feature::check(raised, SUPPORTED)?;
                if raised.level > facts.feature_level.level {
                    facts.feature_level = raised.clone();
                }
            }
            // Cannot happen normally: a leader proposes a new kind of command only once all members support it.
            None => return Err(ApplyError::UnknownCommand { index }),
        }
    }

    Ok(())
}

/// All keys in the compares, puts and deletes of an entry.
pub(crate) fn keys(entry: &Entry) -> impl Iterator<Item = &Bytes> {
    let txns = entry.commands.iter().filter_map(|command| match &command.kind {
        Some(Kind::Txn(txn)) => Some(txn),
        _ => None,
    });
    txns.flat_map(|txn| txn.compares.iter().map(|compare| &compare.key).chain(txn.ops.iter().filter_map(txn::op_key)))
}

/// The transaction that a change is part of.
#[derive(Clone, Copy)]
pub(crate) struct Origin<'a> {
    /// The first revision of the transaction.
    pub(crate) first: Revision,
    /// The last revision of the transaction.
    pub(crate) last: Revision,
    pub(crate) user: &'a str,
}

/// Changes one object at the current revision: writes the version and the history row, and adds the event.
pub(crate) fn change<S: Store + ?Sized>(
    facts: &Facts,
    pending: &mut Pending<'_, S>,
    key: &Key,
    origin: Origin<'_>,
    previous: Option<Head>,
    record: Option<&Record>,
) -> Result<(), ApplyError> {
    let revision = facts.revision;
    let txn_end = origin.last;
    let (kind, stored_kind) = match (&previous, &record) {
        (None, _) => (EventKind::Create, ChangeKind::Create),
        (Some(_), Some(_)) => (EventKind::Update, ChangeKind::Update),
        (Some(_), None) => (EventKind::Delete, ChangeKind::Delete),
    };

    let record = pending.set_head(key.bytes(), revision, previous.as_ref(), record)?;
    let previous = previous.map(|head| head.record);

    let mut row = Change {
        key: key.bytes().clone(),
        kind: stored_kind.into(),
        previous_revision: previous.as_ref().map_or(0, |record| record.mod_revision),
        txn_end: txn_end.get(),
        ..Change::default()
    };
    if Feature::Authors.is_active_at(facts.feature_level.level) {
        row.txn_offset = revision.get() - origin.first.get();
        row.wall_ms = facts.wall_ms;
        origin.user.clone_into(&mut row.user);
    }

    pending.batch.put(Family::Changes, row::change(key.cluster(), revision), Bytes::from(row.encode_to_vec()));
    pending.events.push(Arc::new(Event { revision, txn_end, key: key.clone(), kind, record, previous }));
    Ok(())
}
