//! [`SimulatedStore`]: the key-value state of a replica on the modelled disk. A write is visible at once, but survives a
//! crash only after a flush. The store reports each write to the checker of the simulation's invariants.
//!
//! A *planted bug* is a deliberate mistake that a test switches on, to check that the simulation catches it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use quilt_proto::state::{Change, MachineState, Record};
use quilt_raft_simulated::{InMemorySnapshot, Rows, model};
use quilt_state::{Batch, Family, MemoryStore, Step, Store, StoreError, row};

use super::{Disk, DiskState, apply_batch, machine_row, mark};
use crate::bug::Bug;
use crate::observation::{Changed, Observation};

/// The state as one start of a replica sees it.
pub(crate) struct SimulatedStore {
    pub(super) disk: Disk,
    pub(super) boot: u64,
    pub(super) visible: MemoryStore,
}

impl SimulatedStore {
    pub(crate) fn is_full(&self) -> bool {
        self.disk.state.lock().is_full
    }

    pub(super) fn flush_all(state: &mut DiskState) {
        for batch in std::mem::take(&mut state.unflushed) {
            apply_batch(&mut state.flushed, &batch);
        }
    }

    /// Flushes the state, and returns all its rows and the decoded row of the state machine.
    pub(crate) fn checkpoint(&self) -> Option<(Rows, MachineState)> {
        let mut state = self.disk.state.lock();
        if state.boot != self.boot {
            return None;
        }

        Self::flush_all(&mut state);
        let machine = machine_row(&state.flushed)?;
        Some((state.flushed.clone(), machine))
    }

    /// The newest snapshot on the disk.
    pub(crate) fn kept(&self) -> Option<Arc<InMemorySnapshot>> {
        self.disk.state.lock().snapshot.clone()
    }

    pub(crate) fn keep(&self, snapshot: Arc<InMemorySnapshot>) {
        let mut state = self.disk.state.lock();
        if state.boot == self.boot {
            state.snapshot = Some(snapshot);
        }
    }

    /// Replaces all rows at once.
    pub(crate) fn replace(&self, rows: &Rows, snapshot: Arc<InMemorySnapshot>) {
        {
            let mut state = self.disk.state.lock();
            if state.boot != self.boot {
                return;
            }
            state.unflushed.clear();
            state.flushed.clone_from(rows);
            if Bug::HalfInstalled.is_planted() {
                state.flushed.remove(&Family::Changes);
                state.flushed.remove(&Family::Versions);
            }
            state.snapshot = Some(snapshot);
        }

        self.visible.load(rows.clone());
        if let Some(machine) = machine_row(rows) {
            self.disk.checker.observe(&Observation::Installed { replica: self.disk.replica, mark: mark(&machine) });
        }
    }

    /// Reports the changes of a written batch to the checker of the simulation's invariants.
    fn observe_batch(&self, batch: &Batch) {
        let mut machine = None;
        let mut records = BTreeMap::new();
        let mut changes = BTreeMap::new();
        for write in &batch.writes {
            let Some(value) = &write.value else { continue };
            match write.family {
                Family::Meta if write.key == row::MACHINE => machine = MachineState::decode(value.clone()).ok(),
                Family::Versions => {
                    if let Some((_, revision)) = row::split_version(&write.key) {
                        let record = if value.is_empty() { None } else { Record::decode(value.clone()).ok() };
                        records.insert(revision.get(), record);
                    }
                }
                Family::Changes => {
                    if let (Some((_, revision)), Ok(change)) =
                        (row::split_change(&write.key), Change::decode(value.clone()))
                    {
                        changes.insert(revision.get(), change);
                    }
                }
                _ => {}
            }
        }

        let Some(machine) = machine else { return };
        let changes: Vec<_> = changes
            .into_iter()
            .map(|(revision, change)| {
                let record = records.get(&revision).cloned().flatten();
                let expires_ms = record.as_ref().map_or(0, |record| record.expires_at_ms);
                let value = record.map(|record| record.value);
                let kind = change.kind();
                let txn_end = change.txn_end;
                let previous = change.previous_revision;
                (revision, Changed { key: change.key, value, expires_ms, kind, previous, txn_end })
            })
            .collect();

        let voters = model::membership(&machine.membership).unwrap_or_default();
        let voters: Vec<Vec<u64>> = voters.into_iter().map(|set| set.into_iter().collect()).collect();
        let replica = self.disk.replica;
        let mark = mark(&machine);
        self.disk.checker.observe(&Observation::Applied { replica, mark, changes: &changes, voters: &voters });
    }
}

impl Store for SimulatedStore {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.visible.get(family, key)
    }

    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> Step,
    ) -> Result<(), StoreError> {
        self.visible.scan(family, from, to, visit)
    }

    fn first_version(&self, places: &[Bytes], visit: &mut dyn FnMut(usize, &[u8]) -> Step) -> Result<(), StoreError> {
        self.visible.first_version(places, visit)
    }

    fn write(&self, batch: &Batch) -> Result<(), StoreError> {
        let lost;
        let batch = if Bug::WriteSkipped.is_planted() && self.disk.state.lock().rng.below(200) == 0 {
            let kept = batch.writes.iter().filter(|write| write.family == Family::Meta).cloned().collect();
            lost = Batch { writes: kept };
            &lost
        } else {
            batch
        };
        {
            let mut state = self.disk.state.lock();
            if state.boot != self.boot {
                return Err(StoreError("the machine is gone".into()));
            }
            state.unflushed.push(batch.clone());
            let one_in = state.flush_one_in;
            if state.rng.below(one_in) == 0 {
                Self::flush_all(&mut state);
            }
        }

        self.visible.write(batch)?;
        self.observe_batch(batch);
        Ok(())
    }

    fn flush(&self) -> Result<(), StoreError> {
        let mut state = self.disk.state.lock();
        if state.boot == self.boot {
            Self::flush_all(&mut state);
        }
        Ok(())
    }

    fn persisted(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let state = self.disk.state.lock();
        Ok(state.flushed.get(&family).and_then(|rows| rows.get(key)).cloned())
    }
}
