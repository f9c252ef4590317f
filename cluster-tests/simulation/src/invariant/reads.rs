//! Invariant: a linearizable read sees every write that was acknowledged before it began, and everything that an
//! earlier read saw. Any read returns the state at its revision. Only expired keys differ: the latest state no longer
//! has them, while a view at a revision has them until they are deleted.

use std::collections::BTreeMap;

use super::{Facts, Invariant};
use crate::observation::{Observation, Outcome};

#[derive(Default)]
pub(super) struct LinearizableReads {
    /// The newest revision that any client has seen.
    seen: u64,
    /// For each running read, the value of `seen` when it began.
    floors: BTreeMap<u64, u64>,
    /// The newest cluster time (the clock that leaders stamp on log entries, by which keys expire) applied anywhere.
    cluster_ms: u64,
}

impl Invariant for LinearizableReads {
    fn name(&self) -> &'static str {
        "linearizable reads"
    }

    fn observe(&mut self, observation: &Observation<'_>, facts: &Facts) -> Result<(), String> {
        match observation {
            Observation::Answered { outcome: Outcome::Applied(_, last), .. } => {
                self.seen = self.seen.max(*last);
                Ok(())
            }
            Observation::Applied { mark, .. } => {
                self.cluster_ms = self.cluster_ms.max(mark.cluster_ms);
                Ok(())
            }
            Observation::ReadBegan { read } => {
                self.floors.insert(*read, self.seen);
                Ok(())
            }
            Observation::ReadEnded { read, replica, revision, found, written } => {
                if let Some(read) = read {
                    let floor = self.floors.remove(read).unwrap_or(0);
                    if *revision < floor {
                        return Err(format!(
                            "a read on replica {replica} is at {revision}; {floor} was acknowledged before it began"
                        ));
                    }
                    self.seen = self.seen.max(*revision);
                }

                let of_latest_state = found.iter().map(|one| (true, one));
                let at_revision = written.iter().map(|one| (false, one));
                for (is_latest_state, (key, value)) in of_latest_state.chain(at_revision) {
                    let last = facts.history.at(key, *revision).map(|(_, changed)| changed);
                    let at = last.and_then(|changed| changed.value.clone());
                    let has_expired = |ms: u64| ms != 0 && ms <= self.cluster_ms;
                    let is_hidden = is_latest_state
                        && value.is_none()
                        && last.is_some_and(|changed| has_expired(changed.expires_ms));
                    if at != *value && !is_hidden {
                        return Err(format!(
                            "a read of {key:?} on replica {replica} at {revision} gives {value:?}; it was {at:?}"
                        ));
                    }
                }

                if !facts.history.is_boundary(*revision) {
                    return Err(format!("a view of replica {replica} is at {revision}, within a transaction"));
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
