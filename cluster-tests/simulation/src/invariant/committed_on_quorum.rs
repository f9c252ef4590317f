//! Invariant: every log entry that any replica applies is durable on a majority of the voters.

use std::collections::BTreeMap;

use quilt_raft_simulated::model;

use super::{Facts, Invariant};
use crate::observation::Observation;

#[derive(Default)]
pub(super) struct CommittedOnQuorum {
    /// The highest index that has been checked.
    committed: u64,
    /// The voters of each membership in any log, keyed by the index and term of its entry.
    proposed: BTreeMap<(u64, u64), Vec<Vec<u64>>>,
}

impl Invariant for CommittedOnQuorum {
    fn name(&self) -> &'static str {
        "committed on a quorum"
    }

    fn observe(&mut self, observation: &Observation<'_>, facts: &Facts) -> Result<(), String> {
        if let Observation::Appended { records, .. } = observation {
            for record in *records {
                let Some(sets) = model::proposed_membership(record) else { continue };
                self.proposed.insert((record.index, record.term), sets.into_iter().map(Vec::from_iter).collect());
            }
        }

        let Observation::Applied { replica, mark, voters, .. } = observation else { return Ok(()) };
        if mark.index <= self.committed {
            return Ok(());
        }
        self.committed = mark.index;

        let holds = |voter: &u64| {
            let log = facts.logs.by_replica.get(voter);
            // A replica's state may include entries that its log lost in a crash, so only the log counts.
            log.and_then(|log| log.durable).is_some_and(|(index, term)| index >= mark.index && term >= mark.term)
        };
        // During a change of voters, the log may already have the next membership while the state still has the joint
        // one. So a majority of one set of voters is enough.
        let majority = |set: &Vec<u64>| set.iter().filter(|voter| holds(voter)).count() > set.len() / 2;

        // A later membership takes effect as soon as it is in a log, so its majorities may have committed this entry.
        let mut later = self.proposed.range((mark.index + 1, 0)..).filter(|((_, term), _)| *term >= mark.term);
        let is_committed_later = later.any(|(_, sets)| sets.iter().all(majority));
        if voters.is_empty() || voters.iter().any(majority) || is_committed_later {
            return Ok(());
        }

        Err(format!(
            "replica {replica} applies entry {} of term {}, which no majority of {voters:?} holds",
            mark.index, mark.term
        ))
    }
}
