//! Invariant: replicas that have applied the same log index have the same state: revision, cluster time (the clock that
//! leaders stamp on log entries) and the hash of all live rows.

use std::collections::BTreeMap;

use super::{Facts, Invariant};
use crate::observation::{Mark, Observation};

#[derive(Default)]
pub(super) struct OneHash {
    /// The first state that was seen at each log index.
    marks: BTreeMap<u64, Mark>,
}

impl Invariant for OneHash {
    fn name(&self) -> &'static str {
        "one hash per revision"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &Facts) -> Result<(), String> {
        let (replica, mark) = match *observation {
            Observation::Applied { replica, mark, .. } | Observation::Installed { replica, mark } => (replica, mark),
            Observation::Booted { replica, mark: Some(mark), .. } => (replica, mark),
            _ => return Ok(()),
        };

        let known = *self.marks.entry(mark.index).or_insert(mark);
        if known == mark { Ok(()) } else { Err(format!("replica {replica} is at {mark:?}, others at {known:?}")) }
    }
}
