//! Invariant: a committed log entry never changes. No replica applies another entry at its index, and no replica that
//! has applied it removes it from its log.

use std::collections::BTreeMap;

use super::{Facts, Invariant};
use crate::observation::Observation;

#[derive(Default)]
pub(super) struct CommittedImmutable {
    /// The term of each applied entry, keyed by its index.
    terms: BTreeMap<u64, u64>,
}

impl Invariant for CommittedImmutable {
    fn name(&self) -> &'static str {
        "committed entries are immutable"
    }

    fn observe(&mut self, observation: &Observation<'_>, facts: &Facts) -> Result<(), String> {
        match *observation {
            Observation::Applied { replica, mark, .. } | Observation::Installed { replica, mark } => {
                let known = *self.terms.entry(mark.index).or_insert(mark.term);
                if known != mark.term {
                    let index = mark.index;
                    let term = mark.term;
                    return Err(format!(
                        "replica {replica} applies entry {index} of term {term}, another one applied it with term {known}"
                    ));
                }
            }
            Observation::Truncated { replica, after } => {
                let end = after.map_or(0, |after| after + 1);
                // The first removed entry that was applied anywhere.
                let (index, term) = match self.terms.range(end..).next() {
                    Some((index, term)) => (*index, *term),
                    None => return Ok(()),
                };

                // Only a replica that has applied the entry must keep it.
                if facts.logs.by_replica.get(&replica).is_some_and(|log| log.applied >= index) {
                    return Err(format!(
                        "replica {replica} truncates its log after {after:?} and has applied {index} of term {term}"
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
