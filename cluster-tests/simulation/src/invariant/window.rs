//! Invariant: the history of changes is kept for the promised 75 s, unless an operator compacts it earlier. So no watch
//! from a more recent revision is refused.

use super::{Facts, Invariant};
use crate::observation::Observation;

/// The promised 75 s, as measured by the monotonic clock of the leader's host, which may be 10 % too fast.
const WINDOW_MS: u64 = 75_000 * 1_000 / 1_101;

#[derive(Default)]
pub(super) struct Window {
    /// The highest revision up to which an operator has asked to compact.
    asked: u64,
}

impl Invariant for Window {
    fn name(&self) -> &'static str {
        "history is kept for its window"
    }

    fn observe(&mut self, observation: &Observation<'_>, facts: &Facts) -> Result<(), String> {
        match *observation {
            Observation::Compacting { floor } => {
                self.asked = self.asked.max(floor);
                Ok(())
            }
            Observation::Refused { replica, from, floor } if floor > self.asked => match facts.history.age_ms(floor) {
                Some(age) if age < WINDOW_MS => Err(format!(
                    "replica {replica} refuses a watch from {from}: history begins at {floor}, which is {age} ms old"
                )),
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }
}
