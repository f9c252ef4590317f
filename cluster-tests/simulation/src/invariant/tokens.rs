//! Invariant: a join token with k uses admits at most k identities, that is, lets them join. The simulated clients in
//! `claim.rs` compete for the tokens.

use std::collections::BTreeMap;

use super::{Facts, Invariant};
use crate::claim::{Claim, parse_claim};
use crate::observation::Observation;

#[derive(Default)]
pub(super) struct Tokens {
    /// The last revision that was checked.
    seen: u64,
    /// How many identities each token may admit, keyed by its serial number.
    admits: BTreeMap<String, u64>,
    /// How many identities each token has admitted, keyed by its serial number.
    admitted: BTreeMap<String, u64>,
}

impl Invariant for Tokens {
    fn name(&self) -> &'static str {
        "a token admits as many as it says"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &Facts) -> Result<(), String> {
        let Observation::Applied { changes, .. } = observation else { return Ok(()) };

        for (revision, changed) in changes.iter().filter(|(revision, _)| *revision > self.seen) {
            match changed.value.as_ref().and_then(|value| parse_claim(value)) {
                Some(Claim::Token(serial, uses_max, _)) => drop(self.admits.insert(serial.to_owned(), uses_max)),
                Some(Claim::Admitted(serial)) => {
                    let admitted = self.admitted.entry(serial.to_owned()).or_default();
                    *admitted += 1;
                    let most = self.admits.get(serial).copied().unwrap_or(0);
                    if *admitted > most {
                        return Err(format!(
                            "token {serial} admits {most}, and revision {revision} is number {admitted}"
                        ));
                    }
                }
                _ => {}
            }
        }

        self.seen = changes.last().map_or(self.seen, |last| self.seen.max(last.0));
        Ok(())
    }
}
