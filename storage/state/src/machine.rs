//! [`Machine`]: applies log entries in order, and keeps in memory the few facts that every entry needs.
//!
//! A deleted cluster is first *dropped* (marked as unreadable), then *swept* (its rows are removed in steps), and
//! finally *forgotten* (no longer tracked in memory). The *feature level* is the version of commands and formats in
//! use. The *audit* recomputes the hash of the stored rows in the background, to find damage.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use quilt_proto::state::MachineState;
use quilt_proto::{Entry, Event, FeatureLevel, Outcome, RequestId, Revision};

use crate::apply;
use crate::audit::Audit;
use crate::feature::Unsupported;
use crate::hash::StateHash;
use crate::head_cache::HeadCache;
use crate::horizon::Horizon;
use crate::pending::Pending;
use crate::row;
use crate::session::Sessions;
use crate::store::{Family, Step, Store, StoreError, Write};

/// Capacity of the reused write buffer; larger batches are rare.
const WRITE_BUFFER_MAX: usize = 8_192;

/// Position of an entry in the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub index: u64,
    pub term: u64,
    /// Leader of that term.
    pub leader: u64,
}

/// The content of a log entry.
#[derive(Clone, Debug)]
pub enum Payload {
    /// The first entry of a new leader.
    Blank,
    Entry(Entry),
    /// Raft membership, encoded by the Raft layer. Stored with the state because snapshots must contain it.
    Membership(Bytes),
}

/// One committed log entry.
#[derive(Clone, Debug)]
pub struct Input {
    pub position: Position,
    pub payload: Payload,
}

impl Input {
    const fn entry(&self) -> Option<&Entry> {
        match &self.payload {
            Payload::Entry(entry) => Some(entry),
            Payload::Blank | Payload::Membership(_) => None,
        }
    }
}

/// The outcome of one transaction.
#[derive(Clone, Debug, PartialEq)]
pub struct RequestOutcome {
    /// Log index of the entry that contained the transaction.
    pub index: u64,
    pub request_id: Option<RequestId>,
    pub outcome: Outcome,
}

/// The result of one call of [`Machine::apply`]. The rows have been written.
#[derive(Debug, Default)]
pub struct Applied {
    /// One element per transaction, in log order.
    pub outcomes: Vec<RequestOutcome>,
    /// Object changes in revision order.
    pub events: Vec<Arc<Event>>,
    /// Clusters dropped by these entries.
    pub dropped: Vec<String>,
}

/// Why an entry could not be applied. The replica has to stop, because an entry must never be skipped.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("cannot decode a stored message: {0}")]
    Decode(#[from] prost::DecodeError),
    #[error("the state is inconsistent: {0}")]
    Broken(&'static str),
    #[error(
        "log entry {index} has a command that this release does not know: start the newer quiltd release that the \
         other replicas run"
    )]
    UnknownCommand { index: u64 },
    /// The feature level was raised beyond what this release supports.
    #[error(transparent)]
    Unsupported(#[from] Unsupported),
    #[error("log entry {got} does not follow the last applied entry {last}")]
    Order { last: u64, got: u64 },
}

/// Stops apply unless an invariant holds. Only a bug or a damaged store may break such an invariant, never the content
/// of the log: every replica would stop at that entry for ever.
pub(crate) const fn ensure(holds: bool, violation: &'static str) -> Result<(), ApplyError> {
    if holds { Ok(()) } else { Err(ApplyError::Broken(violation)) }
}

/// State that every command may read and change: the rows of the column families `Meta` and `Sessions`, decoded.
///
/// A *session* is one process lifetime of a replica, and holds the outcomes of its recent requests.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Facts {
    pub(crate) revision: Revision,
    pub(crate) cluster_time_ms: u64,
    pub(crate) wall_ms: u64,
    pub(crate) feature_level: FeatureLevel,
    pub(crate) sessions: Sessions,
    /// The oldest readable revision of each cluster.
    pub(crate) floors: Arc<BTreeMap<String, u64>>,
    /// Clusters that are deleted, but may still have rows.
    pub(crate) dropped: Arc<BTreeSet<String>>,
    /// In memory only: where the sweep of each dropped cluster continues.
    pub(crate) sweep_cursors: apply::SweepCursors,
    /// In memory only: clusters that are known to be neither dropped nor forgotten, so that a write can check this
    /// without reading the store.
    pub(crate) writable: BTreeSet<String>,
    /// In memory only: no cluster was forgotten after this revision. See [`Horizon::forgotten_upto`].
    pub(crate) forgotten_upto: Revision,
}

/// The replicated state machine over a store.
#[derive(Debug)]
pub struct Machine<S: ?Sized> {
    facts: Facts,
    hash: StateHash,
    live_keys: u64,
    position: Option<Position>,
    membership: Bytes,
    head_cache: HeadCache,
    /// Reused by every batch, to avoid growing a new vector each time.
    write_buffer: Vec<Write>,
    audit: Arc<Audit>,
    store: Arc<S>,
}

impl<S: Store + ?Sized> Machine<S> {
    /// Opens the state in `store`, which may be empty.
    ///
    /// # Errors
    /// The store cannot be read, or its rows cannot be decoded.
    pub fn open(store: Arc<S>) -> Result<Self, ApplyError> {
        let row = match store.get(Family::Meta, row::MACHINE)? {
            Some(bytes) => MachineState::decode(bytes)?,
            None => MachineState::default(),
        };

        let mut floors = BTreeMap::new();
        let mut dropped = BTreeSet::new();
        store.scan(Family::Meta, &[], row::SWEPT, &mut |key, value| {
            if let (Some(cluster), Ok(floor)) = (row::split_floor(key), value.try_into()) {
                floors.insert(cluster.to_owned(), u64::from_be_bytes(floor));
            } else if let Some(cluster) = row::split_dropped(key) {
                dropped.insert(cluster.to_owned());
            }
            Step::Next
        })?;

        let facts = Facts {
            revision: Revision::new(row.revision),
            cluster_time_ms: row.cluster_time_ms,
            wall_ms: row.wall_ms,
            feature_level: row.feature_level.unwrap_or_default(),
            sessions: Sessions::load(&*store)?,
            floors: Arc::new(floors),
            dropped: Arc::new(dropped),
            sweep_cursors: apply::SweepCursors::default(),
            writable: BTreeSet::new(),
            forgotten_upto: Revision::new(row.revision),
        };
        let has_applied = row.applied_index != 0 || row.applied_term != 0 || !row.membership.is_empty();
        let position = has_applied.then_some(Position {
            index: row.applied_index,
            term: row.applied_term,
            leader: row.applied_leader,
        });
        let hash = StateHash::from_halves(row.hash_high, row.hash_low);
        Ok(Self {
            facts,
            hash,
            live_keys: row.live_keys,
            position,
            membership: row.membership,
            head_cache: HeadCache::default(),
            write_buffer: Vec::new(),
            audit: Arc::default(),
            store,
        })
    }

    /// Takes over the audit of the machine that this one replaces.
    #[must_use]
    pub fn with_audit(mut self, audit: Arc<Audit>) -> Self {
        audit.state_replaced();
        self.audit = audit;
        self
    }

    #[must_use]
    pub const fn audit(&self) -> &Arc<Audit> {
        &self.audit
    }

    /// Limits the memory for cached latest versions. Affects only performance.
    #[must_use]
    pub fn with_head_cache_bytes(mut self, bytes_max: usize) -> Self {
        self.head_cache.set_limit(bytes_max);
        self
    }

    /// The memory that cached latest versions take now.
    #[must_use]
    pub const fn head_cache_bytes(&self) -> usize {
        self.head_cache.bytes()
    }

    /// Applies committed entries, in order, as one atomic batch.
    ///
    /// # Errors
    /// Nothing was written. The replica has to stop, and must not use the machine again.
    pub fn apply(&mut self, inputs: &[Input]) -> Result<Applied, ApplyError> {
        let before = self.to_stored_state();
        let store = Arc::clone(&self.store);
        let audit = Arc::clone(&self.audit);
        // Locked until the rows are written, so that the audit never reads rows that its sum does not reflect.
        let mut audit_progress = audit.progress();

        let mut pending = Pending::new(&*store, &self.head_cache, self.hash, self.live_keys);
        pending.batch.writes = std::mem::take(&mut self.write_buffer);
        pending.hash_changes = audit_progress.is_reading().then(Vec::new);
        let mut applied = Applied::default();

        pending.prefetch(inputs.iter().filter_map(Input::entry).flat_map(apply::keys).collect())?;
        for input in inputs {
            if let Some(last) = self.position
                && input.position.index != last.index + 1
            {
                return Err(ApplyError::Order { last: last.index, got: input.position.index });
            }

            self.position = Some(input.position);
            match &input.payload {
                Payload::Blank => {}
                Payload::Membership(bytes) => self.membership = bytes.clone(),
                Payload::Entry(entry) => {
                    apply::entry(&mut self.facts, &mut pending, &mut applied, input.position.index, entry)?;
                }
            }
        }

        self.facts.sessions.write(&mut pending);
        let Pending { mut batch, events, hash, live_keys, heads, hash_changes, .. } = pending;
        for (key, old, new) in hash_changes.unwrap_or_default() {
            audit_progress.record_change(&key, old, new);
        }
        self.hash = hash;
        self.live_keys = live_keys;

        let after = self.to_stored_state();
        check_progress(&before, &after, &events)?;
        batch.put(Family::Meta, row::MACHINE, after.encode_to_vec());
        store.write(&batch)?;
        drop(audit_progress);

        self.head_cache.update(heads);
        batch.writes.clear();
        batch.writes.shrink_to(WRITE_BUFFER_MAX);
        self.write_buffer = batch.writes;

        applied.events = events;
        Ok(applied)
    }

    /// Returns the message that is stored in the machine's own row.
    fn to_stored_state(&self) -> MachineState {
        let (hash_high, hash_low) = self.hash.halves();
        let position = self.position.unwrap_or_default();
        MachineState {
            revision: self.facts.revision.get(),
            cluster_time_ms: self.facts.cluster_time_ms,
            wall_ms: self.facts.wall_ms,
            hash_high,
            hash_low,
            applied_index: position.index,
            applied_term: position.term,
            applied_leader: position.leader,
            membership: self.membership.clone(),
            live_keys: self.live_keys,
            feature_level: Some(self.facts.feature_level.clone()).filter(|stored| stored.level > 0),
        }
    }

    /// Position of the last applied entry; `None` before the first.
    #[must_use]
    pub const fn position(&self) -> Option<Position> {
        self.position
    }

    /// The last applied Raft membership; empty before the first.
    #[must_use]
    pub const fn membership(&self) -> &Bytes {
        &self.membership
    }

    /// The current feature level.
    #[must_use]
    pub const fn feature_level(&self) -> &FeatureLevel {
        &self.facts.feature_level
    }

    #[must_use]
    pub const fn hash(&self) -> StateHash {
        self.hash
    }

    /// Number of keys, including expired keys that have not been deleted yet.
    #[must_use]
    pub const fn live_keys(&self) -> u64 {
        self.live_keys
    }

    #[must_use]
    pub fn horizon(&self) -> Horizon {
        Horizon {
            revision: self.facts.revision,
            cluster_time_ms: self.facts.cluster_time_ms,
            wall_ms: self.facts.wall_ms,
            applied_index: self.position.unwrap_or_default().index,
            feature_level: self.facts.feature_level.level,
            floors: Arc::clone(&self.facts.floors),
            dropped: Arc::clone(&self.facts.dropped),
            forgotten_upto: self.facts.forgotten_upto,
            replicas: Arc::clone(self.facts.sessions.replicas()),
        }
    }

    /// The stored outcome of a request. A replica needs it if it has installed a snapshot instead of applying the entry
    /// that contained the request.
    #[must_use]
    pub fn outcome(&self, request_id: RequestId) -> Option<Outcome> {
        self.facts.sessions.outcome(request_id.session, request_id.sequence).cloned()
    }

    #[must_use]
    pub fn session_is_open(&self, session: u64) -> bool {
        self.facts.sessions.is_open(session)
    }

    #[must_use]
    pub const fn store(&self) -> &Arc<S> {
        &self.store
    }
}

/// Checks, before a batch is written, that revisions, time and level only advance. Readers and watches rely on that.
fn check_progress(before: &MachineState, after: &MachineState, events: &[Arc<Event>]) -> Result<(), ApplyError> {
    let level = |state: &MachineState| state.feature_level.as_ref().map_or(0, |stored| stored.level);
    ensure(after.revision >= before.revision, "the revision has fallen")?;
    ensure(after.cluster_time_ms >= before.cluster_time_ms, "cluster time has fallen")?;
    ensure(level(after) >= level(before), "the feature level has fallen")?;

    let mut last = Revision::new(before.revision);
    for event in events {
        ensure(event.revision > last, "the revisions of changes do not rise")?;
        ensure(event.revision <= event.txn_end, "a change comes after the end of its transaction")?;
        ensure(event.txn_end.get() <= after.revision, "a batch ends within a transaction")?;
        last = event.revision;
    }
    Ok(())
}

/// Position of the last durably applied entry. The log must keep all later entries, since a crash loses their effect on
/// the store.
///
/// # Errors
/// The store cannot be read, or its row is malformed.
pub fn persisted_position<S: Store + ?Sized>(store: &S) -> Result<Option<Position>, ApplyError> {
    match store.persisted(Family::Meta, row::MACHINE)? {
        Some(bytes) => {
            let row = MachineState::decode(bytes)?;
            Ok(Some(Position { index: row.applied_index, term: row.applied_term, leader: row.applied_leader }))
        }
        None => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use quilt_proto::{EventKind, Key};

    use super::*;

    fn state(revision: u64, cluster_time_ms: u64, level: u32) -> MachineState {
        let feature_level = Some(FeatureLevel { level, release: String::new() });
        MachineState { revision, cluster_time_ms, feature_level, ..MachineState::default() }
    }

    fn event(revision: u64, txn_end: u64) -> Arc<Event> {
        let key = Key::new("c", "", "things", "", "a").expect("valid");
        let kind = EventKind::Delete;
        Arc::new(Event { revision: revision.into(), txn_end: txn_end.into(), key, kind, record: None, previous: None })
    }

    #[test]
    fn a_batch_that_goes_back_is_refused() {
        let before = state(5, 5, 2);
        for (after, events, violation) in [
            (state(4, 5, 2), vec![], "the revision has fallen"),
            (state(5, 4, 2), vec![], "cluster time has fallen"),
            (state(5, 5, 1), vec![], "the feature level has fallen"),
            (state(7, 5, 2), vec![event(6, 7), event(6, 7)], "do not rise"),
            (state(7, 5, 2), vec![event(7, 6)], "after the end of its transaction"),
            (state(7, 5, 2), vec![event(7, 8)], "within a transaction"),
        ] {
            let error = check_progress(&before, &after, &events).expect_err(violation).to_string();
            assert!(error.ends_with(violation), "{error}");
        }
    }
}
