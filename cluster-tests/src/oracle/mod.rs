//! The oracle is the consistency checker. It reads a [`History`], the record of clients' requests and watches.
//!
//! It reports which [promises](Promise) of quiltd were broken, by which requests, through which replica and at which
//! revision. It knows only what clients saw, and nothing about the implementation.
//!
//! - **Replay.** Every change that any watch without a selector showed, on any replica, goes into one timeline per
//!   collection. So a watch that loses an event is detected by the other watches, and a write that was acknowledged or
//!   read but never watched is a violation.
//! - **Order.** Revisions order all writes, so that linearizability can be checked in O(n log n), see `order`.
//! - **Unknown outcomes.** A request without an answer may have taken effect, may do so later, or never, but at most
//!   once.
//! - **Counts.** An empty history has no violations, so a verdict also says how much was checked, and what could not
//!   be.
//!
//! A failed run keeps its history as `history.jsonl`. To check it again, run
//! `cargo run -p cluster-tests --example oracle -- history.jsonl`. The oracle itself is tested with histories that a
//! model makes correct by construction, and with falsified ones (`falsify`).

mod effects;
mod epochs;
#[cfg(test)]
mod falsify;
mod lists;
pub(crate) mod model;
mod order;
mod product;
pub mod replay;
#[cfg(test)]
mod tests;
mod tokens;
mod verdict;

pub use verdict::{Counts, Findings, Promise, Verdict, Violation};

use crate::history::History;
use crate::validator;
use replay::Replay;

/// A bug that is planted into the oracle itself. The module [mutants](crate::mutants) checks that tests catch it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OracleBug {
    None,
    /// A write without an answer counts as one that never took effect.
    UnknownIsAbsent,
    /// A write without an answer counts as answered when a watch next shows any change of its object.
    WatchEndsRequests,
}

/// Runs all checks on a history.
#[must_use]
pub fn check(history: &History) -> Verdict {
    check_with(OracleBug::None, history)
}

/// Checks a history with a planted bug.
pub(crate) fn check_with(bug: OracleBug, history: &History) -> Verdict {
    if history.epochs.is_empty() {
        return check_epoch(bug, history, Findings::default());
    }

    // An operator begins a new epoch by recovering the control plane. Each epoch is checked on its own, and against the
    // epoch before it.
    let mut verdict = Verdict::default();
    let mut before: Option<History> = None;
    for after in epochs::split(history) {
        let mut findings = Findings::default();
        if let Some(before) = &before {
            epochs::check(before, &after, &mut findings);
        }
        verdict.merge(check_epoch(bug, &after, findings));
        before = Some(after);
    }

    verdict
}

/// Runs all checks on the history of one epoch, and adds what they find to `findings`.
fn check_epoch(bug: OracleBug, history: &History, mut findings: Findings) -> Verdict {
    let replay = Replay::build(history, &mut findings);

    effects::check(history, &replay, bug, &mut findings);
    order::check(history, &replay, bug, &mut findings);
    lists::check(history, &replay, &mut findings);
    tokens::check(history, &replay, &mut findings);
    product::check(history, &replay, &mut findings);
    validator::check(history, &replay, &mut findings);

    findings.verdict(history, &replay)
}
