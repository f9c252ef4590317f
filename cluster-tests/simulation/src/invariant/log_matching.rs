//! Invariant: two log entries with the same index and term are equal and follow the same entry (Raft paper, figure 3).
//! The log that a restart finds has no gap, and its terms never decrease.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64;

use super::{Facts, Invariant};
use crate::observation::Observation;

#[derive(Default)]
pub(super) struct LogMatching {
    /// The hash of each entry and the term of the previous entry, keyed by index and term.
    entries: BTreeMap<(u64, u64), (u64, Option<u64>)>,
}

impl Invariant for LogMatching {
    fn name(&self) -> &'static str {
        "log matching"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &Facts) -> Result<(), String> {
        if let Observation::Booted { replica, log, .. } = observation
            && let Some(odd) = log.windows(2).find(|pair| pair[1].0 != pair[0].0 + 1 || pair[1].1 < pair[0].1)
        {
            return Err(format!(
                "replica {replica} starts with a log in which {:?} is followed by {:?}",
                odd[0], odd[1]
            ));
        }

        if let Observation::Booted { replica, log, bounds, .. } = observation
            && let (Some(purged), Some(first)) = (bounds.purged, log.first())
            && first.0 > purged.index + 1
        {
            let last = purged.index;
            return Err(format!(
                "replica {replica} starts with a log that was purged up to {last} and begins at {first:?}"
            ));
        }

        let Observation::Appended { replica, before, records } = observation else { return Ok(()) };
        let mut before = before.map(|(_, term)| term);
        for record in *records {
            let found = (xxh3_64(&record.payload), before);
            let known = *self.entries.entry((record.index, record.term)).or_insert(found);
            if known != found {
                let index = record.index;
                let term = record.term;
                return Err(format!(
                    "replica {replica} appends another entry {index} of term {term}: {found:?}, {known:?}"
                ));
            }
            before = Some(record.term);
        }
        Ok(())
    }
}
