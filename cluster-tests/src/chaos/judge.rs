//! Decides the [`Outcome`] of a chaos run. A run fails if a *promise* (a guarantee that quiltd documents) was broken.
//! It is *void* if it has not exercised the promises that it is meant to test, and passes otherwise.

use serde::Serialize;

use super::run::{FaultReport, Limits};
use super::scenario::{Scenario, Work};
use crate::fault::Void;
use crate::oracle::{Counts, Promise, Violation};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// The faults took effect, there was load, and no promise was broken.
    Pass,
    /// No promise was broken, but the run proves nothing.
    Void,
    /// A promise was broken.
    Fail,
}

impl Outcome {
    /// Returns the exit code of the program for this outcome.
    #[must_use]
    pub fn code(self) -> u8 {
        match self {
            Self::Pass => 0,
            Self::Fail => 1,
            Self::Void => 3,
        }
    }
}

/// Returns the ways in which a run had too little load for a verdict. `before` and `after` are the numbers of requests
/// that were acknowledged before the first fault and after the last.
pub(super) fn doubts(limits: Limits, before: u64, after: u64, counts: &Counts) -> Vec<String> {
    let mut doubts = Vec::new();
    let mut require = |what: &str, was: u64, wanted: u64| {
        if was < wanted {
            doubts.push(format!("{was} {what}, and a verdict needs {wanted}"));
        }
    };

    require("requests acknowledged before the first fault", before, limits.requests);
    require("requests acknowledged after the last fault", after, limits.requests);
    require("requests checked", counts.operations, limits.requests * 2);
    require("events of watches checked", counts.events, limits.requests);

    doubts
}

/// Returns the kinds of faults that took effect, or `none`.
pub(super) fn kinds(faults: &[FaultReport]) -> Vec<&'static str> {
    let took = faults.iter().filter(|fault| fault.missing.is_empty());
    let mut kinds: Vec<&str> = took.map(|fault| fault.kind).collect();
    kinds.sort_unstable();
    kinds.dedup();
    if kinds.is_empty() { vec!["none"] } else { kinds }
}

/// Returns why a run proves nothing about a promise, if nothing happened that could have broken it. `kinds` are the
/// kinds of faults that took effect.
pub(super) fn not_exercised(promise: Promise, counts: &Counts, kinds: &[&str]) -> Option<String> {
    let needs_fault = |wanted: &[&str]| {
        let any = wanted.iter().any(|kind| kinds.contains(kind));
        (!any).then(|| format!("no fault of {} took effect, which {promise} needs", wanted.join(", ")))
    };
    let needs_count =
        |count: u64, what: &str| (count == 0).then(|| format!("no {what} was checked, which {promise} needs"));

    match promise {
        Promise::G6 => needs_count(counts.joins, "registration with a token"),
        Promise::G7 => needs_count(counts.bindings, "binding of a Pod"),
        Promise::G10 => needs_fault(&["upgrade"]),
        Promise::G11 => needs_fault(&["membership"]),
        Promise::G13 => needs_fault(&["rot", "peer links", "client links"]),
        Promise::G15 => {
            needs_fault(&["clock"]).or_else(|| needs_count(counts.lent, "registration with a token that ends"))
        }
        Promise::G16 => needs_fault(&["disk"]),
        Promise::G17 => needs_fault(&["cut", "pause"]),
        Promise::G19 => needs_fault(&["tenant"]),
        _ => None,
    }
}

/// Returns a reason for a void run if its clients should have caused transactions with several changes, and no watch
/// saw one. Such a transaction binds a Pod that replaces another, and terminates the other.
pub(super) fn lacks_transactions(work: Work, counts: &Counts) -> Option<String> {
    let expects_transactions = matches!(work, Work::Quilt | Work::Both | Work::All);
    let is_lacking = expects_transactions && counts.transactions == 0;
    is_lacking
        .then(|| format!("no transaction was seen, but {} is about complete transactions in watches", Promise::G4))
}

/// Returns a reason for a void run if the scenario lasts longer than its join tokens are valid, and no expired token
/// was tried.
pub(super) fn lacks_expired_tokens(scenario: &Scenario, counts: &Counts) -> Option<String> {
    let is_lacking = scenario.outlives_tokens() && counts.outlived == 0;
    is_lacking.then(|| format!("no token was used after its expiry, but {} is about that", Promise::G15))
}

/// Returns the outcome of a run. A broken promise makes it fail even if it is otherwise void.
pub(super) fn outcome(violations: &[Violation], void: &[Void]) -> Outcome {
    match (violations.is_empty(), void.is_empty()) {
        (false, _) => Outcome::Fail,
        (true, false) => Outcome::Void,
        (true, true) => Outcome::Pass,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::scenario::named;
    use crate::fault::Cause;

    fn fault(kind: &'static str, missing: &[&str]) -> FaultReport {
        let missing = missing.iter().map(|why| (*why).to_owned()).collect();
        FaultReport { fault: kind.into(), kind, began_ms: 0, ended_ms: 1, took: Vec::new(), missing }
    }

    /// The fault kinds of a soak (a long run of random faults) are those of the faults that took effect, each once, or
    /// `none`.
    #[test]
    fn kinds_are_those_that_took_effect() {
        let faults = [fault("kill", &[]), fault("disk", &["no writes refused"]), fault("cut", &[]), fault("kill", &[])];
        assert_eq!(kinds(&faults), ["cut", "kill"]);
        assert_eq!(kinds(&faults[1..2]), ["none"]);
        assert_eq!(kinds(&[]), ["none"]);
    }

    /// A promise is not exercised if nothing happened that could break it: no token used, no Pod bound, no fault of the
    /// right kind.
    #[test]
    fn promises_must_be_exercised() {
        let none = Counts::default();
        let all = Counts { joins: 3, bindings: 2, lent: 1, ..Counts::default() };

        for promise in [Promise::G6, Promise::G7] {
            assert!(not_exercised(promise, &none, &["kill"]).is_some_and(|why| why.contains(&promise.to_string())));
            assert_eq!(not_exercised(promise, &all, &["kill"]), None);
        }

        for (promise, kind) in [
            (Promise::G10, "upgrade"),
            (Promise::G11, "membership"),
            (Promise::G13, "rot"),
            (Promise::G15, "clock"),
            (Promise::G16, "disk"),
            (Promise::G17, "cut"),
        ] {
            assert!(not_exercised(promise, &all, &["kill", "none"]).is_some(), "{promise}");
            assert_eq!(not_exercised(promise, &all, &["kill", kind]), None, "{promise}");
        }

        assert_eq!(not_exercised(Promise::G1, &none, &["none"]), None);
        assert!(lacks_transactions(Work::Quilt, &none).is_some());
        assert!(lacks_transactions(Work::All, &none).is_some());

        let expires = named("clock-expiry").expect("there is such a scenario");
        assert!(lacks_expired_tokens(expires, &none).is_some());
        assert!(lacks_expired_tokens(expires, &Counts { outlived: 1, ..none.clone() }).is_none());
        assert_eq!(lacks_expired_tokens(named("clock-jumps").expect("there is one"), &none), None);

        assert_eq!(lacks_transactions(Work::Objects, &none), None);
        assert_eq!(lacks_transactions(Work::Quilt, &Counts { transactions: 1, ..none }), None);
    }

    /// Too little load makes a run void. A broken promise makes it fail in any case.
    #[test]
    fn void_is_not_passed() {
        let limits = Limits::default();
        let counts = Counts { operations: 1_000, events: 1_000, ..Counts::default() };
        assert!(doubts(limits, 1_000, 1_000, &counts).is_empty());
        assert_eq!(doubts(limits, 0, 1_000, &counts).len(), 1);
        assert_eq!(doubts(limits, 1_000, 0, &Counts::default()).len(), 3);

        let violation = vec![Violation::new(Promise::G1, "x", "y")];
        assert_eq!(outcome(&[], &[]), Outcome::Pass);
        assert_eq!(outcome(&[], &[Cause::TooLittleLoad.explain("none")]), Outcome::Void);
        assert_eq!(outcome(&violation, &[Cause::TooLittleLoad.explain("none")]), Outcome::Fail);

        assert_eq!([Outcome::Pass, Outcome::Fail, Outcome::Void].map(Outcome::code), [0, 1, 3]);
    }
}
