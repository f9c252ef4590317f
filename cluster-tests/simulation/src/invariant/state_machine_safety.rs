//! Invariant: all replicas make the same change at the same revision (state machine safety in the Raft paper).

use super::{Facts, Invariant};
use crate::observation::Observation;

pub(super) struct StateMachineSafety;

impl Invariant for StateMachineSafety {
    fn name(&self) -> &'static str {
        "state machine safety"
    }

    fn observe(&mut self, observation: &Observation<'_>, facts: &Facts) -> Result<(), String> {
        if let Observation::Applied { replica, changes, .. } = observation {
            for (revision, changed) in *changes {
                if let Some(known) = facts.history.changes.get(revision)
                    && known != changed
                {
                    return Err(format!("replica {replica} has {changed:?} at revision {revision}, others {known:?}"));
                }
            }
        }
        Ok(())
    }
}
