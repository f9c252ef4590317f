//! Invariant: there is at most one leader in a term, and no replica votes for two candidates in one term (Raft paper,
//! figure 3).

use std::collections::BTreeMap;

use super::{Facts, Invariant};
use crate::observation::Observation;

#[derive(Default)]
pub(super) struct ElectionSafety {
    /// The leader of each term.
    leaders: BTreeMap<u64, u64>,
    /// The candidate that a replica voted for in a term. A crash removes a vote that was not durable, since it was
    /// never sent.
    votes: BTreeMap<(u64, u64), u64>,
    /// The newest term in which a replica may have sent its vote.
    answered: BTreeMap<u64, u64>,
}

impl ElectionSafety {
    fn check_leader(&mut self, replica: u64, term: u64, leader: u64) -> Result<(), String> {
        let known = *self.leaders.entry(term).or_insert(leader);
        if known == leader {
            return Ok(());
        }
        Err(format!("replica {replica} follows {leader} in term {term}, which {known} leads"))
    }
}

impl Invariant for ElectionSafety {
    fn name(&self) -> &'static str {
        "election safety"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &Facts) -> Result<(), String> {
        match *observation {
            Observation::Voted { replica, term, candidate, leads: true } => self.check_leader(replica, term, candidate),
            Observation::Voted { replica, term, candidate, leads: false } => {
                let known = *self.votes.entry((replica, term)).or_insert(candidate);
                if known == candidate {
                    return Ok(());
                }
                Err(format!("replica {replica} votes for {candidate} in term {term} and has voted for {known}"))
            }
            Observation::Booted { replica, vote, .. } => {
                let found = vote.map_or(0, |(term, _, _)| term);
                let newest = found.max(self.answered.get(&replica).copied().unwrap_or(0));
                self.votes.retain(|(voter, term), _| *voter != replica || *term <= newest);
                Ok(())
            }
            Observation::Promised { replica, term, .. } => {
                let newest = self.answered.entry(replica).or_default();
                *newest = term.max(*newest);
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
