//! Bugs are planted into a copy of `quilt-raft` to test that the simulation catches them. This file has the switch that
//! turns one of them on, and the code of the bugs that take more than an expression.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use quilt_proto::state::Entry;
use quilt_proto::state::compare::Condition;
use quilt_proto::{Key, Revision, Txn, command, op};
use quilt_state::{Input, Payload};

use crate::apply::state_machine::Raft;
use crate::base::host::{random_u64, wall_ms};
use crate::replica::Decision;
use crate::state::applied::Applied;
use crate::state::view::View;

thread_local! {
    static ON: Cell<Option<&'static str>> = const { Cell::new(None) };
}

/// Switches one planted bug on in everything that runs on this thread, or all off.
pub fn switch_on(name: Option<&'static str>) {
    ON.set(name);
}

pub(crate) fn is_on(name: &str) -> bool {
    ON.get() == Some(name)
}

pub(crate) fn last_applied(raft: &Raft) -> u64 {
    raft.metrics().borrow_watched().last_applied.map_or(0, |id| id.index)
}

/// The index that a leader answers from if a quorum acknowledged it within the last 250 ms.
pub(crate) fn lease_read(raft: &Raft) -> Option<u64> {
    let acked = raft.metrics().borrow_watched().last_quorum_acked;
    acked.is_some_and(|at| at.elapsed() < Duration::from_millis(250)).then(|| last_applied(raft))
}

/// Checks a transaction's preconditions (compares) against this replica's own state, however old that is.
pub(crate) fn refused_by_own_state(txn: &Txn, applied: &Arc<Applied>) -> Option<Decision> {
    let view = View::newest(applied);
    txn.compares.iter().enumerate().find_map(|(compare, wanted)| {
        let Some(Condition::ModRevision(expected)) = wanted.condition else { return None };
        let key = Key::from_bytes(wanted.key.clone()).ok()?;
        let held = view.get(&key).ok()?.map_or(0, |record| record.mod_revision);
        (held != expected).then(|| Decision::Rejected { compare, mod_revision: Revision::new(held) })
    })
}

pub(crate) fn without_expiry(txn: &Txn) -> Arc<Txn> {
    Arc::new(Txn { expires_at_ms: 0, ..txn.clone() })
}

/// Gives each resend a request id of its own.
pub(crate) fn under_another_id(txn: &Txn, sends: u32) -> Arc<Txn> {
    let mut txn = txn.clone();
    if let Some(id) = &mut txn.request_id {
        id.sequence += u64::from(sends - 1) << 40;
    }
    Arc::new(txn)
}

/// Stamps the entry with this host's clock.
pub(crate) fn clock_in_apply(mut input: Input) -> Input {
    if let Payload::Entry(entry) = &mut input.payload {
        entry.at_ms = wall_ms();
    }
    input
}

/// Reverses the operations of a transaction, or not, by chance.
pub(crate) fn any_order_in_apply(mut input: Input) -> Input {
    if random_u64().is_multiple_of(2) {
        each_txn(&mut input, |txn| txn.ops.reverse());
    }
    input
}

/// Appends random bytes to every value that a transaction writes.
pub(crate) fn random_id_in_apply(mut input: Input) -> Input {
    each_txn(&mut input, |txn| {
        for op in &mut txn.ops {
            if let Some(op::Kind::Put(put)) = &mut op.kind {
                put.value = [&put.value[..], &random_u64().to_be_bytes()].concat().into();
            }
        }
    });
    input
}

fn each_txn(input: &mut Input, mut change: impl FnMut(&mut Txn)) {
    let Payload::Entry(Entry { commands, .. }) = &mut input.payload else { return };
    for command in commands {
        if let Some(command::Kind::Txn(txn)) = &mut command.kind {
            change(txn);
        }
    }
}
