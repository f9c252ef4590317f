//! Builds and receives snapshots on the modelled disk. A snapshot has all rows of the flushed state, and survives every
//! crash once it is complete.

use std::sync::Arc;

use bytes::Bytes;
use quilt_raft_simulated::{InMemorySnapshot, SnapshotFailed, SnapshotHome, SnapshotSink, SnapshotSource};
use quilt_state::{Family, Position};

use crate::bug::Bug;
use crate::disk::SimulatedStore;

/// The snapshots as one start of a replica sees them.
pub(crate) struct Snapshots {
    store: Arc<SimulatedStore>,
}

impl Snapshots {
    pub(crate) const fn new(store: Arc<SimulatedStore>) -> Self {
        Self { store }
    }
}

impl SnapshotHome for Snapshots {
    fn build(&self) -> Result<Arc<dyn SnapshotSource>, SnapshotFailed> {
        let nothing = || SnapshotFailed("nothing has been applied yet".into());
        let (mut rows, machine) = self.store.checkpoint().ok_or_else(nothing)?;

        if Bug::SessionsNotInSnapshot.is_planted() {
            rows.remove(&Family::Sessions);
        }
        let membership = if Bug::MembershipNotInSnapshot.is_planted() { Bytes::new() } else { machine.membership };

        let position = Position { index: machine.applied_index, term: machine.applied_term, leader: 0 };
        let kept = Arc::new(InMemorySnapshot::new(rows, position, membership));
        self.store.keep(Arc::clone(&kept));
        Ok(kept)
    }

    fn space(&self) -> Option<(u64, u64)> {
        const TOTAL: u64 = 1 << 40;
        Some((if self.store.is_full() { 0 } else { TOTAL }, TOTAL))
    }

    fn newest(&self) -> Option<Arc<dyn SnapshotSource>> {
        Some(self.store.kept()?)
    }

    fn receive(&self, manifest: &[u8]) -> Result<Box<dyn SnapshotSink>, SnapshotFailed> {
        let store = Arc::clone(&self.store);
        InMemorySnapshot::receive(manifest, move |snapshot, rows| store.replace(&rows, Arc::new(snapshot)))
    }
}
