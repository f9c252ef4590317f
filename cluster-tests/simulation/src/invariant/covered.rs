//! Invariant: the entries that a replica purges from its log are covered by its newest snapshot. Otherwise, as leader,
//! it could not bring another replica up to date.

use super::{Facts, Invariant};
use crate::observation::Observation;

pub(super) struct Covered;

impl Invariant for Covered {
    fn name(&self) -> &'static str {
        "what a log lets go of is in a snapshot"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &Facts) -> Result<(), String> {
        match *observation {
            Observation::Purged { replica, upto, covered } if covered.is_none_or(|covered| covered < upto) => Err(
                format!("replica {replica} purges its log up to {upto}, and its newest snapshot ends at {covered:?}"),
            ),
            _ => Ok(()),
        }
    }
}
