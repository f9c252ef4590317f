//! Invariant: a pod is bound to a node only once. Every write that binds a pod must replace a pending version of it.

use super::{Facts, Invariant};
use crate::claim::{Claim, parse_claim};
use crate::observation::Observation;

#[derive(Default)]
pub(super) struct Bindings {
    /// The last revision that was checked.
    seen: u64,
}

impl Invariant for Bindings {
    fn name(&self) -> &'static str {
        "a pod is bound once"
    }

    fn observe(&mut self, observation: &Observation<'_>, facts: &Facts) -> Result<(), String> {
        let Observation::Applied { changes, .. } = observation else { return Ok(()) };

        for (revision, changed) in changes.iter().filter(|(revision, _)| *revision > self.seen) {
            let Some(Claim::Placed(place)) = changed.value.as_ref().and_then(|value| parse_claim(value)) else {
                continue;
            };
            let before = facts.history.changes.get(&changed.previous).and_then(|before| before.value.as_ref());
            match before.and_then(|value| parse_claim(value)) {
                Some(Claim::Waiting) => {}
                other => return Err(format!("revision {revision} binds a pod to {place} that is {other:?} already")),
            }
        }

        self.seen = changes.last().map_or(self.seen, |last| self.seen.max(last.0));
        Ok(())
    }
}
