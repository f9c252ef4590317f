//! Invariant: a client's transaction takes effect once and completely, or not at all. If the client was told that it
//! was not applied, it has no effect. Every written value is unique, and so identifies its request.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Facts, Invariant};
use crate::observation::{Observation, Outcome};

struct Request {
    values: Vec<Bytes>,
    outcome: Option<Outcome>,
}

#[derive(Default)]
pub(super) struct ExactlyOnce {
    requests: BTreeMap<u64, Request>,
    /// For each value, the request that wrote it.
    owners: BTreeMap<Bytes, u64>,
    /// For each value, the revision at which it took effect.
    effects: BTreeMap<Bytes, u64>,
}

impl ExactlyOnce {
    /// Checks that a request has had no effect, if its client was told so.
    fn check_no_effect(&self, request: u64) -> Result<(), String> {
        let Some(asked) = self.requests.get(&request) else { return Ok(()) };
        if !matches!(asked.outcome, Some(Outcome::NotApplied | Outcome::Rejected)) {
            return Ok(());
        }

        match asked.values.iter().find_map(|value| self.effects.get(value)) {
            Some(revision) => {
                let outcome = &asked.outcome;
                Err(format!("request {request} ended as {outcome:?} and took effect at revision {revision}"))
            }
            None => Ok(()),
        }
    }
}

impl Invariant for ExactlyOnce {
    fn name(&self) -> &'static str {
        "exactly one effect"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &Facts) -> Result<(), String> {
        match observation {
            Observation::Requested { request, writes } => {
                let values: Vec<_> = writes.iter().filter_map(|write| write.value.clone()).collect();
                self.owners.extend(values.iter().map(|value| (value.clone(), *request)));
                self.requests.insert(*request, Request { values, outcome: None });
                Ok(())
            }
            Observation::Answered { request, outcome } => {
                if let Some(asked) = self.requests.get_mut(request) {
                    asked.outcome = Some(outcome.clone());
                }
                self.check_no_effect(*request)
            }
            Observation::Applied { changes, .. } => {
                for (revision, changed) in *changes {
                    let Some(value) = &changed.value else { continue };
                    let Some(owner) = self.owners.get(value).copied() else {
                        return Err(format!("revision {revision} has a value that nobody wrote: {value:?}"));
                    };

                    let known = *self.effects.entry(value.clone()).or_insert(*revision);
                    if known != *revision {
                        return Err(format!("request {owner} took effect at revisions {known} and {revision}"));
                    }
                    self.check_no_effect(owner)?;
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn close(&mut self) -> Result<(), String> {
        for (request, asked) in &self.requests {
            let done = asked.values.iter().filter(|value| self.effects.contains_key(*value)).count();
            if done != 0 && done != asked.values.len() {
                let all = asked.values.len();
                return Err(format!("of the {all} writes of request {request} only {done} took effect"));
            }
        }
        Ok(())
    }
}
