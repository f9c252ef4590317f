//! The path of every write: plan it on a local view, commit the plan as one compare-and-set transaction, and plan again
//! if another write came first (optimistic concurrency).
//!
//! A *view* is a snapshot of the replicated state, and a *plan* is the transaction that a write builds from it. The
//! local view may lag, so a refusal that depends on the state is returned only after planning on a linearizable view
//! has refused the write too. The *compares* of a transaction are its preconditions.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quilt_proto::state::op;
use quilt_proto::{Compare, Key, Op, Revision, Txn};
use quilt_raft::{Consistency, Decision, ProposeError, Replica, Stage, View};
use tokio::time::Instant;

use crate::http::problem::Refusal;
use crate::http::query::DryRun;

/// What a write does, decided on one view.
pub enum WritePlan<T> {
    /// Commit a change, provided that everything it was planned on still holds.
    Commit(Change<T>),
    /// The state is already as wanted.
    Unchanged(T),
}

impl<T> WritePlan<T> {
    pub const fn commit(compares: Vec<Compare>, ops: Vec<Op>, answer: T) -> Self {
        Self::Commit(Change { compares, ops, answer })
    }

    /// Adds preconditions to a change.
    pub fn with_compares(mut self, compares: Vec<Compare>) -> Self {
        if let Self::Commit(change) = &mut self {
            change.compares.extend(compares);
        }
        self
    }

    /// Adds operations to a change.
    pub fn with_ops(mut self, ops: Vec<Op>) -> Self {
        if let Self::Commit(change) = &mut self {
            change.ops.extend(ops);
        }
        self
    }

    pub fn map<U>(self, answer: impl FnOnce(T) -> U) -> WritePlan<U> {
        match self {
            Self::Commit(change) => WritePlan::commit(change.compares, change.ops, answer(change.answer)),
            Self::Unchanged(old) => WritePlan::Unchanged(answer(old)),
        }
    }
}

/// A transaction, and what to answer once it is committed.
pub struct Change<T> {
    pub compares: Vec<Compare>,
    pub ops: Vec<Op>,
    pub answer: T,
}

/// The compares of a transaction that is planned in parts.
#[derive(Default)]
pub struct Compares {
    by_key: BTreeMap<Bytes, Vec<Compare>>,
    count: usize,
}

impl Compares {
    /// Adds the compares of a change that was planned on `view`. Keys that an earlier part of the transaction writes
    /// are not compared, and no compare is added twice.
    pub fn add(&mut self, view: &View, compares: Vec<Compare>) {
        for compare in compares {
            if Key::from_bytes(compare.key.clone()).is_ok_and(|key| view.is_pending(&key)) {
                continue;
            }

            let known = self.by_key.entry(compare.key.clone()).or_default();
            if !known.contains(&compare) {
                known.push(compare);
                self.count += 1;
            }
        }
    }

    pub const fn count(&self) -> usize {
        self.count
    }

    pub fn into_list(self) -> Vec<Compare> {
        self.by_key.into_values().flatten().collect()
    }
}

/// Returns the number of bytes that an operation stores.
pub fn op_bytes(op: &Op) -> usize {
    match &op.kind {
        Some(op::Kind::Put(put)) => put.count_bytes(),
        _ => 0,
    }
}

/// The result of a write that was not refused.
#[derive(Debug)]
pub struct WriteOutcome<T> {
    /// The answer of the plan that was committed.
    pub answer: T,
    /// Revision of the change's first operation; `None` when nothing was stored.
    pub first: Option<Revision>,
    /// Revision of its last operation: a view at this revision shows the whole change.
    pub last: Option<Revision>,
}

impl<T> WriteOutcome<T> {
    const fn unchanged(answer: T) -> Self {
        Self { answer, first: None, last: None }
    }
}

/// The most plans that are made for one request before it gives up because other writers keep coming first.
const PLANS_MAX: usize = 64;

/// After its deadline has passed, a request may still wait this long for one last read. That read shows the result of
/// the concurrent writes that made the request's transactions fail.
const LAST_READ: Duration = Duration::from_millis(250);

/// Commits what `plan` decides. `plan` may be called several times, each time with a newer view; `contended` is the
/// error when other writers came first every time.
pub async fn plan_and_commit<T, E: Refusal>(
    replica: &Replica,
    until: Instant,
    dry_run: DryRun,
    plan: impl FnMut(&View) -> Result<WritePlan<T>, E>,
    contended: impl FnOnce() -> E,
) -> Result<WriteOutcome<T>, E> {
    plan_and_commit_with(|txn| txn, replica, until, dry_run, plan, contended).await
}

/// Works like [`plan_and_commit`], but `complete` sets the other fields of each planned transaction.
pub(crate) async fn plan_and_commit_with<T, E: Refusal>(
    complete: impl Fn(Txn) -> Txn,
    replica: &Replica,
    until: Instant,
    dry_run: DryRun,
    mut plan: impl FnMut(&View) -> Result<WritePlan<T>, E>,
    contended: impl FnOnce() -> E,
) -> Result<WriteOutcome<T>, E> {
    let time_left = || until.saturating_duration_since(Instant::now());
    let mut view = replica.read(Consistency::Stale, time_left()).await?;
    let mut linearizable = false;
    let mut was_invalid = false;

    for _ in 0..PLANS_MAX {
        match Stage::Admission.measure(|| plan(&view)) {
            Ok(WritePlan::Commit(change)) if dry_run == DryRun::All => {
                // A dry run commits nothing, so no compare would catch a stale view. Its plan therefore counts only on
                // a linearizable view.
                if linearizable {
                    return Ok(WriteOutcome::unchanged(change.answer));
                }
            }
            Ok(WritePlan::Commit(change)) => {
                let txn = complete(Txn::new(change.compares, change.ops));
                match replica.propose(txn, time_left()).await {
                    Ok(Decision::Applied { first, last, .. }) => {
                        return Ok(WriteOutcome { answer: change.answer, first: Some(first), last: Some(last) });
                    }
                    // Another write came first. Planning again decides what that means for this request.
                    Ok(Decision::Rejected { .. }) if time_left().is_zero() => break,
                    Ok(Decision::Rejected { .. }) => {}
                    // Plan once more after an invalid transaction: the cluster may have been deleted in the meantime,
                    // which a newer view shows.
                    Err(ProposeError::Invalid(_)) if !was_invalid => was_invalid = true,
                    Err(error) => return Err(error.into()),
                }
            }
            // Both a refusal and "nothing to change" depend on this view alone, so it has to be linearizable.
            Ok(WritePlan::Unchanged(answer)) if linearizable => return Ok(WriteOutcome::unchanged(answer)),
            Err(refusal) if linearizable || !refusal.rests_on_state() => return Err(refusal),
            Ok(WritePlan::Unchanged(_)) | Err(_) => {}
        }

        view = replica.read(Consistency::Linearizable, time_left()).await?;
        linearizable = true;
    }

    // No time or no attempt is left. The plan is made once more, because what the other writers did may decide this
    // request: the object is deleted, or exists already. Nothing of this request was applied, so any refusal is
    // accurate.
    let Ok(view) = replica.read(Consistency::Linearizable, time_left().max(LAST_READ)).await else {
        return Err(contended());
    };

    match plan(&view) {
        Ok(WritePlan::Commit(_)) => Err(contended()),
        Ok(WritePlan::Unchanged(answer)) => Ok(WriteOutcome::unchanged(answer)),
        Err(refusal) => Err(refusal),
    }
}
