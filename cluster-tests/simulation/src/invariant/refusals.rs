//! Invariant: a transaction is rejected only for a reason. One of its preconditions (compares) did not hold at some
//! revision between the request and its answer.

use std::collections::BTreeMap;

use super::{Facts, Invariant};
use crate::observation::{Observation, Outcome, Write};

#[derive(Default)]
pub(super) struct Refusals {
    /// The newest revision that any client has seen.
    seen: u64,
    /// For each running request, the value of `seen` when it began, and its compares.
    requests: BTreeMap<u64, (u64, Vec<Write>)>,
}

/// Whether a key was ever at another revision than expected between two revisions.
fn differed(facts: &Facts, write: &Write, from: u64, to: u64) -> bool {
    let Some(expected) = write.expected else { return false };
    let held = facts.history.at(&write.key, from);
    let held = held.filter(|(_, changed)| changed.value.is_some()).map_or(0, |(revision, _)| revision);
    let mut later = facts.history.changes_of(&write.key, from, to);
    held != expected || later.any(|(revision, changed)| expected != changed.value.as_ref().map_or(0, |_| revision))
}

impl Invariant for Refusals {
    fn name(&self) -> &'static str {
        "refusals are true"
    }

    fn observe(&mut self, observation: &Observation<'_>, facts: &Facts) -> Result<(), String> {
        match observation {
            Observation::Requested { request, writes } => {
                let compares: Vec<_> = writes.iter().filter(|write| write.expected.is_some()).cloned().collect();
                if !compares.is_empty() {
                    self.requests.insert(*request, (self.seen, compares));
                }
                Ok(())
            }
            Observation::Answered { request, outcome } => {
                if let Outcome::Applied(_, last) = outcome {
                    self.seen = self.seen.max(*last);
                }

                let Some((floor, compares)) = self.requests.remove(request) else { return Ok(()) };
                let newest = facts.history.newest;
                if *outcome == Outcome::Rejected && !compares.iter().any(|write| differed(facts, write, floor, newest))
                {
                    return Err(format!(
                        "request {request} is refused, and all its compares held from {floor} to {newest}: {compares:?}"
                    ));
                }
                Ok(())
            }
            Observation::ReadEnded { read: Some(_), revision, .. } => {
                self.seen = self.seen.max(*revision);
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
