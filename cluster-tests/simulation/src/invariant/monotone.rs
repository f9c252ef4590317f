//! Invariant: terms, revisions, cluster time and the applied index never decrease while a replica runs. After a
//! restart, the vote is not older than at the previous start or than a vote that the replica may have sent, and the log
//! has no entry of a later term than the vote.
//!
//! *Cluster time* is the clock that leaders stamp on log entries.

use std::collections::BTreeMap;

use super::{Facts, Invariant};
use crate::observation::{Mark, Observation};

#[derive(Default)]
pub(super) struct Monotone {
    /// The last applied state of each replica.
    applied: BTreeMap<u64, Mark>,
    /// The term of each replica's last vote.
    terms: BTreeMap<u64, u64>,
    /// The term that each replica found at its last start.
    found: BTreeMap<u64, u64>,
    /// The newest vote that a replica may have sent: its term and candidate.
    promised: BTreeMap<u64, (u64, u64)>,
}

fn must_not_go_back(replica: u64, now: &Mark, before: &Mark) -> Result<(), String> {
    let follows = now.index > before.index
        && now.term >= before.term
        && now.revision >= before.revision
        && now.cluster_ms >= before.cluster_ms;
    if follows { Ok(()) } else { Err(format!("replica {replica} goes from {before:?} to {now:?}")) }
}

impl Monotone {
    /// Checks that a vote that was sent to a candidate is still stored after a restart. A vote for the elected leader
    /// of the same term may have replaced it: a majority has voted for that leader, so every replica that learns of the
    /// leader stores a vote for it.
    fn promises_kept(&self, replica: u64, vote: Option<(u64, u64, bool)>) -> Result<(), String> {
        let Some(promised) = self.promised.get(&replica) else { return Ok(()) };
        let (found, leads) = vote.map_or(((0, 0), false), |(term, candidate, leads)| ((term, candidate), leads));
        if found.0 < promised.0 || found.0 == promised.0 && found.1 != promised.1 && !leads {
            return Err(format!("replica {replica} starts with vote {found:?} and may have sent {promised:?}"));
        }
        Ok(())
    }
}

impl Invariant for Monotone {
    fn name(&self) -> &'static str {
        "monotone"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &Facts) -> Result<(), String> {
        match *observation {
            Observation::Booted { replica, vote, mark, bounds, .. } => {
                match mark {
                    Some(mark) => drop(self.applied.insert(replica, mark)),
                    None => drop(self.applied.remove(&replica)),
                }

                let term = vote.map_or(0, |(term, _, _)| term);
                self.terms.insert(replica, term);
                let before = self.found.insert(replica, term).unwrap_or(0);
                if term < before {
                    return Err(format!("replica {replica} starts in term {term}, and in {before} the time before"));
                }

                self.promises_kept(replica, vote)?;
                let last = bounds.last.map_or(0, |last| last.term);
                if last > term {
                    return Err(format!("replica {replica} starts in term {term} with a log of term {last}"));
                }
                Ok(())
            }
            Observation::Promised { replica, term, candidate } => {
                let newest = self.promised.entry(replica).or_default();
                if term >= newest.0 {
                    *newest = (term, candidate);
                }
                Ok(())
            }
            Observation::Voted { replica, term, .. } => {
                let before = self.terms.insert(replica, term).unwrap_or(0);
                if term < before {
                    Err(format!("replica {replica} votes in term {term} after {before}"))
                } else {
                    Ok(())
                }
            }
            Observation::Applied { replica, ref mark, .. } | Observation::Installed { replica, ref mark } => {
                match self.applied.insert(replica, *mark) {
                    Some(before) => must_not_go_back(replica, mark, &before),
                    None => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }
}
