//! [`Applied`]: how far the state has been applied, shared between the state machine (the only writer) and all readers.
//!
//! The *horizon* says what can be read: the newest revision, each cluster's oldest readable revision (its *floor*), and
//! the deleted clusters.
//!
//! A *milestone* is a log index, at fixed intervals, at which every replica records the hash of its state for
//! comparison.
//!
//! A *row* is one key with its value in the database that stores the state.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use quilt_proto::state::command::Kind;
use quilt_proto::{Entry, Revision};
use quilt_state::{Horizon, Store};

use crate::base::host::watch;
use crate::base::latency::Latency;
use crate::base::wall::WallTime;
use crate::state::hash_consensus::{Hash, MILESTONE};
use crate::state::meter::Metering;
use crate::state::recent::Recent;

/// The number of milestones kept; on a busy control plane they cover the last seconds.
const MILESTONES_KEPT: usize = 16;

/// The position of the last applied entry, and values that describe the state after that entry. Published after the
/// entry's rows are written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mark {
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) revision: Revision,
    pub(crate) cluster_time_ms: u64,
    /// The feature level (the version of commands and formats) in force.
    pub(crate) feature_level: u32,
    /// Hash of all live rows, as two halves.
    pub(crate) hash: (u64, u64),
}

#[derive(Clone)]
struct Current {
    store: Arc<dyn Store>,
    horizon: Horizon,
}

/// The applied state: its store, what readers must know about it, and a signal when it advances.
pub(crate) struct Applied {
    current: RwLock<Current>,
    mark: watch::Sender<Mark>,
    /// Log index and hash at the last milestones; see [`MILESTONE`].
    milestones: Mutex<VecDeque<(u64, Hash)>>,
    /// Readers hold this lock shared; installing a snapshot holds it exclusively. The rows of the old state must not be
    /// read with the horizon of the new state, or the reverse.
    gate: RwLock<()>,
    recent: Recent,
    metering: Metering,
    /// The wall clock for readers that check whether something stored in the state has expired.
    pub(crate) wall_time: WallTime,
    pub(crate) statistics: Statistics,
}

/// Measurements for the metrics, since the replica was opened.
#[derive(Default)]
pub(crate) struct Statistics {
    /// The time of a transaction from its proposal on this replica to its outcome.
    pub(crate) commit: Latency,
    /// The time to apply a batch of entries.
    pub(crate) apply: Latency,
    pub(crate) leader_changes: AtomicU64,
    pub(crate) head_cache_bytes: AtomicU64,
}

impl Applied {
    pub(crate) fn new(store: Arc<dyn Store>, horizon: Horizon, term: u64, hash: (u64, u64)) -> Self {
        let mark = watch::Sender::new(mark(&horizon, term, hash));
        let milestones = Mutex::default();
        let recent = Recent::new(horizon.revision);
        let current = RwLock::new(Current { store, horizon });
        Self {
            current,
            mark,
            milestones,
            gate: RwLock::new(()),
            recent,
            metering: Metering::new(),
            wall_time: WallTime::new(),
            statistics: Statistics::default(),
        }
    }

    /// Log index and state hash at the last milestones, newest last.
    pub(crate) fn milestones(&self) -> Vec<(u64, Hash)> {
        self.milestones.lock().iter().copied().collect()
    }

    /// Keeps the state from being replaced during a read.
    pub(crate) fn reading(&self) -> RwLockReadGuard<'_, ()> {
        self.gate.read()
    }

    /// Blocks readers while the state is replaced.
    pub(crate) fn replacing(&self) -> RwLockWriteGuard<'_, ()> {
        self.gate.write()
    }

    /// A store together with the horizon that belongs to it.
    pub(crate) fn state(&self) -> (Arc<dyn Store>, Horizon) {
        let current = self.current.read().clone();
        (current.store, current.horizon)
    }

    pub(crate) fn horizon(&self) -> Horizon {
        self.current.read().horizon.clone()
    }

    pub(crate) fn is_dropped(&self, cluster: &str) -> bool {
        self.current.read().horizon.dropped.contains(cluster)
    }

    /// The index of recent writes and the cache of small records.
    pub(crate) const fn recent(&self) -> &Recent {
        &self.recent
    }

    pub(crate) const fn metering(&self) -> &Metering {
        &self.metering
    }

    pub(crate) fn mark(&self) -> Mark {
        *self.mark.borrow()
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Mark> {
        self.mark.subscribe()
    }

    /// Publishes which rows the next entries will remove, before they are removed.
    ///
    /// A reader that misses rows then sees the raised floor when it checks again after reading, and does not mistake
    /// the incomplete result for the real state.
    pub(crate) fn announce_removals<'a>(&self, entries: impl Iterator<Item = &'a Entry>) {
        let mut raised: BTreeMap<&str, u64> = BTreeMap::new();
        let mut deleted: BTreeSet<&str> = BTreeSet::new();
        for command in entries.flat_map(|entry| &entry.commands) {
            match &command.kind {
                Some(Kind::Compact(compact)) => {
                    let floor = raised.entry(&compact.cluster).or_default();
                    *floor = (*floor).max(compact.floor);
                }
                Some(Kind::DropCluster(drop)) if !drop.cluster.is_empty() => {
                    deleted.insert(&drop.cluster);
                }
                Some(Kind::ForgetClusters(swept)) => self.recent.forget_records(&swept.clusters),
                _ => {}
            }
        }
        if raised.is_empty() && deleted.is_empty() {
            return;
        }

        let mut current = self.current.write();
        let newest = current.horizon.revision.get();
        let floors = Arc::make_mut(&mut current.horizon.floors);
        for (cluster, floor) in raised {
            let held = floors.entry(cluster.to_owned()).or_default();
            *held = (*held).max(floor.min(newest));
        }

        let dropped = Arc::make_mut(&mut current.horizon.dropped);
        dropped.extend(deleted.into_iter().map(str::to_owned));
    }

    /// Publishes that all entries up to `horizon` are written.
    pub(crate) fn publish(&self, horizon: Horizon, term: u64, hash: (u64, u64)) {
        let mark = mark(&horizon, term, hash);
        let before = self.mark();
        assert!(mark.index >= before.index, "the applied index falls from {before:?} to {mark:?}");
        assert!(mark.revision >= before.revision, "the revision falls from {before:?} to {mark:?}");
        assert!(mark.cluster_time_ms >= before.cluster_time_ms, "cluster time falls from {before:?} to {mark:?}");

        if mark.index.is_multiple_of(MILESTONE) {
            let mut milestones = self.milestones.lock();
            milestones.push_back((mark.index, hash));
            if milestones.len() > MILESTONES_KEPT {
                milestones.pop_front();
            }
        }

        self.current.write().horizon = horizon;
        self.mark.send_replace(mark);
    }

    /// Publishes that a snapshot has replaced the whole state.
    pub(crate) fn replace(&self, store: Arc<dyn Store>, horizon: Horizon, term: u64, hash: (u64, u64)) {
        let mark = mark(&horizon, term, hash);

        self.milestones.lock().clear();
        self.recent.reset(horizon.revision);
        *self.current.write() = Current { store, horizon };
        self.mark.send_replace(mark);
    }
}

const fn mark(horizon: &Horizon, term: u64, hash: (u64, u64)) -> Mark {
    Mark {
        index: horizon.applied_index,
        term,
        revision: horizon.revision,
        cluster_time_ms: horizon.cluster_time_ms,
        feature_level: horizon.feature_level,
        hash,
    }
}
