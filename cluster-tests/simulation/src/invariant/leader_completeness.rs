//! Invariant: a leader holds every entry that was committed before its term (Raft paper, figure 3).

use super::{Facts, Invariant};
use crate::observation::Observation;

#[derive(Default)]
pub(super) struct LeaderCompleteness {
    /// Index and term of the last entry known to be committed.
    committed: (u64, u64),
}

impl Invariant for LeaderCompleteness {
    fn name(&self) -> &'static str {
        "leader completeness"
    }

    fn observe(&mut self, observation: &Observation<'_>, facts: &Facts) -> Result<(), String> {
        match *observation {
            Observation::Applied { mark, .. } => self.committed = self.committed.max((mark.index, mark.term)),
            Observation::Voted { replica, term, candidate, leads: true } if replica == candidate => {
                let (index, committed_term) = self.committed;
                let log = facts.logs.by_replica.get(&replica);
                let holds = match log.and_then(|log| log.entries.get(&index)) {
                    Some(held) => *held == committed_term,
                    None => log.map_or(0, |log| log.applied) >= index,
                };
                if committed_term < term && !holds {
                    let held = log.and_then(|log| log.entries.last_key_value());
                    return Err(format!(
                        "replica {replica} leads term {term} without entry {index} of term {committed_term}; its last is {held:?}"
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
