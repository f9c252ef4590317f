//! Invariant: no two nodes have the same subnet, at any revision. The simulated clients in `claim.rs` compete for the
//! subnets.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Facts, Invariant};
use crate::claim::{Claim, parse_claim};
use crate::observation::Observation;

#[derive(Default)]
pub(super) struct Subnets {
    /// The last revision that was checked.
    seen: u64,
    /// The subnet of each node, keyed by the node's key.
    holds: BTreeMap<Bytes, u64>,
}

impl Invariant for Subnets {
    fn name(&self) -> &'static str {
        "subnets do not overlap"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &Facts) -> Result<(), String> {
        let Observation::Applied { changes, .. } = observation else { return Ok(()) };

        for (revision, changed) in changes.iter().filter(|(revision, _)| *revision > self.seen) {
            self.holds.remove(&changed.key);
            let Some(Claim::Holds(subnet)) = changed.value.as_ref().and_then(|value| parse_claim(value)) else {
                continue;
            };
            if let Some((other, _)) = self.holds.iter().find(|(_, held)| **held == subnet) {
                return Err(format!(
                    "revision {revision} gives {:?} subnet {subnet}, which {other:?} holds",
                    changed.key
                ));
            }
            self.holds.insert(changed.key.clone(), subnet);
        }

        self.seen = changes.last().map_or(self.seen, |last| self.seen.max(last.0));
        Ok(())
    }
}
