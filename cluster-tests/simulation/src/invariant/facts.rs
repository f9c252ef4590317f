//! [`Facts`] holds the state that several invariants of the simulation need: the history of keys, and the logs of the
//! replicas.

use super::history::History;
use super::logs::Logs;
use crate::observation::Observation;

#[derive(Default)]
pub(crate) struct Facts {
    pub(super) history: History,
    pub(super) logs: Logs,
    /// Virtual time since the start.
    pub(super) now_ms: u64,
}

impl Facts {
    /// Must be called before any invariant sees the observation.
    pub(crate) fn observe(&mut self, now_ms: u64, observation: &Observation<'_>) {
        self.now_ms = now_ms;
        self.history.observe(now_ms, observation);
        self.logs.observe(observation);
    }
}
