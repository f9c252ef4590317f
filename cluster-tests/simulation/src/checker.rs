//! [`Checker`] passes every event observed in a simulated control plane to all invariants, adds it to the trace (the
//! log of the run), and keeps the first violation.

use std::io::Write as _;

use crate::invariant::{self, Facts, Invariant};
use crate::observation::Observation;
use crate::tally::Tally;
use crate::trace::{Trace, line};
use parking_lot::Mutex;
use quilt_raft_simulated::model::{now_ns, watch};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub invariant: &'static str,
    /// Virtual time since the start.
    pub at_ms: u64,
    pub what: String,
}

struct CheckerState {
    invariants: Vec<Box<dyn Invariant>>,
    facts: Facts,
    violation: Option<Violation>,
    tally: Tally,
    trace: Trace,
    dump: Option<std::fs::File>,
}

pub(crate) struct Checker {
    state: Mutex<CheckerState>,
    /// How many votes were granted to other replicas, and which replica granted the last one.
    votes: watch::Sender<(u64, u64)>,
}

impl Checker {
    /// Creates a checker with all invariants. Every line of the trace is also written to `dump`.
    pub(crate) fn new(dump: Option<std::fs::File>) -> Self {
        Self::with_invariants(invariant::all(), dump)
    }

    /// Creates a checker without invariants.
    pub(crate) fn silent() -> Self {
        Self::with_invariants(Vec::new(), None)
    }

    fn with_invariants(invariants: Vec<Box<dyn Invariant>>, dump: Option<std::fs::File>) -> Self {
        let state = CheckerState {
            invariants,
            facts: Facts::default(),
            violation: None,
            tally: Tally::default(),
            trace: Trace::default(),
            dump,
        };
        Self { state: Mutex::new(state), votes: watch::Sender::new((0, 0)) }
    }

    pub(crate) fn observe(&self, observation: &Observation<'_>) {
        if let Observation::Promised { replica, candidate, .. } = observation
            && replica != candidate
        {
            self.votes.send_modify(|votes| *votes = (votes.0 + 1, *replica));
        }

        let mut state = self.state.lock();
        let state = &mut *state;
        state.trace.observe(now_ns(), observation);
        state.tally.observe(observation);
        if state.dump.is_some() {
            state.write(&line(observation));
        }

        if state.violation.is_some() {
            return;
        }
        state.facts.observe(now_ns() / 1_000_000, observation);
        for invariant in &mut state.invariants {
            if let Err(what) = invariant.observe(observation, &state.facts) {
                let violation = Violation { invariant: invariant.name(), at_ms: now_ns() / 1_000_000, what };
                state.violation = Some(violation);
                break;
            }
        }

        if let Some(violation) = state.violation.clone() {
            state.note(&format!("VIOLATION {violation:?}"));
        }
    }

    /// Adds a line to the trace that no invariant checks, such as an injected fault or the start of a phase of the run.
    pub(crate) fn note(&self, what: &str) {
        self.state.lock().note(what);
    }

    /// Subscribes to the number of votes granted to other replicas, and the replica that granted the last one.
    pub(crate) fn votes(&self) -> watch::Receiver<(u64, u64)> {
        self.votes.subscribe()
    }

    pub(crate) fn count(&self, count: impl FnOnce(&mut Tally)) {
        count(&mut self.state.lock().tally);
    }

    pub(crate) fn tally(&self) -> Tally {
        self.state.lock().tally
    }

    /// Records a violation that no invariant found.
    pub(crate) fn fail(&self, rule: &'static str, what: impl Into<String>) {
        let mut state = self.state.lock();
        let violation = Violation { invariant: rule, at_ms: now_ns() / 1_000_000, what: what.into() };
        state.note(&format!("VIOLATION {violation:?}"));
        state.violation.get_or_insert(violation);
    }

    pub(crate) fn is_clean(&self) -> bool {
        self.state.lock().violation.is_none()
    }

    pub(crate) fn violation(&self) -> Option<Violation> {
        self.state.lock().violation.clone()
    }

    /// Lets all invariants check what they can only check at the end.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        if state.violation.is_some() {
            return;
        }

        let found =
            state.invariants.iter_mut().find_map(|invariant| Some((invariant.name(), invariant.close().err()?)));
        if let Some((invariant, what)) = found {
            state.violation = Some(Violation { invariant, at_ms: now_ns() / 1_000_000, what });
        }
    }

    /// The hash of the trace, and its number of lines.
    pub(crate) fn trace(&self) -> (u64, u64) {
        let state = self.state.lock();
        (state.trace.hash(), state.trace.lines())
    }
}

impl CheckerState {
    fn note(&mut self, what: &str) {
        self.trace.note(now_ns(), what);
        self.write(what);
    }

    fn write(&mut self, what: &str) {
        if let Some(dump) = &mut self.dump {
            // A failed write only shortens the dump, so the error is ignored.
            let _ = writeln!(dump, "{:>12} {what}", now_ns() / 1_000);
        }
    }
}
