//! [`Logs`] mirrors the Raft logs of all simulated replicas, with only what invariants compare: indexes and terms.

use std::collections::BTreeMap;

use crate::observation::Observation;

#[derive(Default)]
pub(super) struct Log {
    /// The term of each entry, keyed by its index.
    pub(super) entries: BTreeMap<u64, u64>,
    /// The index of the last applied entry.
    pub(super) applied: u64,
    /// Index and term of the last durable entry.
    pub(super) durable: Option<(u64, u64)>,
}

#[derive(Default)]
pub(super) struct Logs {
    pub(super) by_replica: BTreeMap<u64, Log>,
}

impl Logs {
    pub(super) fn observe(&mut self, observation: &Observation<'_>) {
        match observation {
            Observation::Booted { replica, bounds, log, mark, .. } => {
                let durable = bounds.last.map(|last| (last.index, last.term));
                let applied = mark.map_or(0, |mark| mark.index);
                let own_log = Log { entries: log.iter().copied().collect(), applied, durable };
                self.by_replica.insert(*replica, own_log);
            }
            Observation::Appended { replica, records, .. } => {
                let own_log = self.by_replica.entry(*replica).or_default();
                own_log.entries.extend(records.iter().map(|record| (record.index, record.term)));
            }
            Observation::Truncated { replica, after } => {
                let own_log = self.by_replica.entry(*replica).or_default();
                own_log.entries.split_off(&after.map_or(0, |after| after + 1));
            }
            Observation::Synced { replica, last } => self.by_replica.entry(*replica).or_default().durable = *last,
            Observation::Applied { replica, mark, .. } | Observation::Installed { replica, mark } => {
                self.by_replica.entry(*replica).or_default().applied = mark.index;
            }
            _ => {}
        }
    }
}
