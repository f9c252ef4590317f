//! The modelled disk of one machine. It outlives the replica, and a crash leaves only what was synced.
//!
//! The Raft log is a file of framed operations in sectors. What was written but not synced survives the death of the
//! process. A power cut leaves a prefix of it, usually cut at a sector, and the last sector may be torn. The *state*,
//! the key-value rows that result from applying the log, has no write-ahead log: what was not flushed is lost with the
//! process. So after a crash either the log or the state may be ahead.
//!
//! A *planted bug* is a deliberate mistake that a test switches on, to check that the simulation catches it.

mod store;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use quilt_proto::state::MachineState;
use quilt_raft_simulated::model::{self, Host, sleep};
use quilt_raft_simulated::{InMemorySnapshot, Parts, Rows, SnapshotSource};
use quilt_state::{Batch, Family, MemoryStore, Store, row};
use quilt_storage::{Bounds, Completion, LogEngine, LogError, LogPosition, LogRecord, Loss, MemoryLog};
use quilt_test_support::Rng;
use tokio::sync::Notify;

pub(crate) use self::store::SimulatedStore;
use crate::bug::Bug;
use crate::checker::Checker;
use crate::observation::{Mark, Observation};
use crate::snapshot::Snapshots;

/// The unit that a disk writes atomically, unless it tears.
const SECTOR_BYTES: usize = 512;
/// One write in this many fills the memtable, which is then flushed. Each disk draws one of these values.
const FLUSH_ONE_IN: [u64; 3] = [15, 100, 300];
/// The text of the error that the disk returns for a sync that it was told to fail.
pub(crate) const FAILED_SYNC: &str = "the modelled disk failed a sync";

#[derive(Clone, Copy, Debug)]
pub(crate) struct SyncModel {
    /// The shortest and the longest duration of a sync.
    pub(crate) sync_us: (u64, u64),
    /// Whether the next sync fails.
    pub(crate) fail_next: bool,
}

/// One operation on the log file.
#[derive(Clone, PartialEq, prost::Message)]
struct Operation {
    #[prost(oneof = "OperationKind", tags = "1, 2, 3, 4, 5")]
    kind: Option<OperationKind>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum OperationKind {
    #[prost(message, tag = "1")]
    Append(StoredRecord),
    #[prost(bytes = "bytes", tag = "2")]
    Vote(Bytes),
    /// The first index that is removed.
    #[prost(uint64, tag = "3")]
    Truncate(u64),
    #[prost(message, tag = "4")]
    Purge(StoredRecord),
    #[prost(bytes = "bytes", tag = "5")]
    Committed(Bytes),
}

#[derive(Clone, PartialEq, prost::Message)]
struct StoredRecord {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    leader: u64,
    #[prost(bytes = "bytes", tag = "4")]
    payload: Bytes,
}

/// The content of the log that a restart finds.
#[derive(Clone, Default)]
struct LogImage {
    records: BTreeMap<u64, LogRecord>,
    purged: Option<LogPosition>,
    vote: Option<Bytes>,
    committed: Option<Bytes>,
}

impl LogImage {
    fn apply(&mut self, kind: OperationKind) {
        match kind {
            OperationKind::Append(StoredRecord { index, term, leader, payload }) => {
                self.records.insert(index, LogRecord { index, term, leader, payload });
            }
            OperationKind::Vote(vote) => self.vote = Some(vote),
            OperationKind::Truncate(end) => {
                self.records.split_off(&end);
            }
            OperationKind::Purge(StoredRecord { index, term, leader, .. }) => {
                let beyond = u64::from(Bug::PurgedTooFar.is_planted());
                self.records = self.records.split_off(&(index + 1 + beyond));
                self.purged = Some(LogPosition { index, term, leader });
            }
            OperationKind::Committed(committed) => self.committed = Some(committed),
        }
    }

    fn last(&self) -> Option<(u64, u64)> {
        let last = self.records.values().next_back().map(LogRecord::position).or(self.purged);
        last.map(|position| (position.index, position.term))
    }
}

/// Encodes an operation with its length and checksum.
fn frame(kind: OperationKind) -> Vec<u8> {
    let body = Operation { kind: Some(kind) }.encode_to_vec();
    let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
    [&length.to_be_bytes()[..], &xxhash_rust::xxh3::xxh3_64(&body).to_be_bytes(), &body].concat()
}

/// Decodes the frame at the front of `bytes`, if it is complete and intact. Returns its operation and the remaining
/// bytes.
fn unframe(bytes: &[u8]) -> Option<(OperationKind, &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<4>()?;
    let (sum, rest) = rest.split_first_chunk::<8>()?;
    let body = rest.get(..usize::try_from(u32::from_be_bytes(*length)).ok()?)?;
    if xxhash_rust::xxh3::xxh3_64(body) != u64::from_be_bytes(*sum) {
        return None;
    }
    Some((Operation::decode(body).ok()?.kind?, &rest[body.len()..]))
}

#[derive(Clone)]
pub(crate) struct DiskState {
    /// Incremented at each start and crash. Handles with an earlier number do nothing any more.
    boot: u64,
    sync_model: SyncModel,
    /// Whether the disk reports that no space is free. It still takes writes, like a disk that has only its reserve
    /// left.
    is_full: bool,
    flush_one_in: u64,
    rng: Rng,
    synced: LogImage,
    /// The frames that were written after `synced`, but not synced.
    written: Vec<u8>,
    flushed: Rows,
    unflushed: Vec<Batch>,
    snapshot: Option<Arc<InMemorySnapshot>>,
    syncs: u64,
    was_reverted: bool,
    /// Why the replica has marked its log as damaged. The next start drops all entries.
    damage: Option<String>,
    loss: Option<Loss>,
}

#[derive(Clone)]
pub(crate) struct Disk {
    replica: u64,
    checker: Arc<Checker>,
    state: Arc<Mutex<DiskState>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CrashKind {
    /// The process ends. What it has written is still in the page cache.
    Process,
    /// The machine loses power.
    Power,
}

fn apply_batch(rows: &mut Rows, batch: &Batch) {
    for write in &batch.writes {
        let family = rows.entry(write.family).or_default();
        match &write.value {
            Some(value) => drop(family.insert(write.key.clone(), value.clone())),
            None => drop(family.remove(&write.key)),
        }
    }
}

fn machine_row(rows: &Rows) -> Option<MachineState> {
    MachineState::decode(rows.get(&Family::Meta)?.get(row::MACHINE)?.clone()).ok()
}

fn mark(state: &MachineState) -> Mark {
    Mark {
        index: state.applied_index,
        term: state.applied_term,
        revision: state.revision,
        cluster_ms: state.cluster_time_ms,
        hash: (state.hash_high, state.hash_low),
    }
}

impl Disk {
    pub(crate) fn new(replica: u64, rng: Rng, checker: Arc<Checker>) -> Self {
        let state = DiskState {
            boot: 0,
            sync_model: SyncModel { sync_us: (100, 1_000), fail_next: false },
            is_full: false,
            flush_one_in: *rng.child(2).pick(&FLUSH_ONE_IN).expect("there are some"),
            rng,
            synced: LogImage::default(),
            written: Vec::new(),
            flushed: Rows::new(),
            unflushed: Vec::new(),
            snapshot: None,
            syncs: 0,
            was_reverted: false,
            damage: None,
            loss: None,
        };
        Self { replica, checker, state: Arc::new(Mutex::new(state)) }
    }

    pub(crate) fn set_sync_model(&self, sync_model: SyncModel) {
        self.state.lock().sync_model = sync_model;
    }

    pub(crate) fn set_full(&self, is_full: bool) {
        self.state.lock().is_full = is_full;
    }

    /// Whether the disk has room, and its syncs succeed in the usual time `sync_us`.
    pub(crate) fn is_sound(&self, sync_us: (u64, u64)) -> bool {
        let state = self.state.lock();
        !state.is_full && !state.sync_model.fail_next && state.sync_model.sync_us == sync_us
    }

    /// Whether every sync takes longer than `limit`.
    pub(crate) fn is_slower_than(&self, limit: Duration) -> bool {
        Duration::from_micros(self.state.lock().sync_model.sync_us.0) > limit
    }

    /// Copies the disk as a VM snapshot does.
    pub(crate) fn copy(&self) -> DiskState {
        self.state.lock().clone()
    }

    /// Puts a copy back, while the replica is stopped.
    pub(crate) fn revert(&self, copy: DiskState) {
        let boot = self.state.lock().boot;
        *self.state.lock() = DiskState { boot, was_reverted: true, ..copy };
        self.crash(CrashKind::Power);
    }

    pub(crate) fn was_reverted(&self) -> bool {
        self.state.lock().was_reverted
    }

    /// Flushes what was applied so far, as a full memtable does.
    pub(crate) fn flush_state(&self) {
        SimulatedStore::flush_all(&mut self.state.lock());
    }

    /// Discards what a crash loses. Must be called before the tasks of the replica are dropped.
    pub(crate) fn crash(&self, end: CrashKind) {
        let mut state = self.state.lock();
        let state = &mut *state;
        state.boot += 1;

        let unflushed = std::mem::take(&mut state.unflushed);
        if Bug::AppliedIndexApart.is_planted() {
            for mut batch in unflushed {
                batch.writes.retain(|write| write.key != row::MACHINE);
                apply_batch(&mut state.flushed, &batch);
            }
        }

        let mut bytes = std::mem::take(&mut state.written);
        if end == CrashKind::Power {
            let kept = usize::try_from(state.rng.between(0, bytes.len() as u64)).unwrap_or(0);
            let kept = if state.rng.percent(50) { kept / SECTOR_BYTES * SECTOR_BYTES } else { kept };
            bytes.truncate(kept);
            // The last sector may have been in flight.
            if state.rng.percent(30) {
                let from = bytes.len().saturating_sub(SECTOR_BYTES);
                let torn = usize::try_from(state.rng.between(from as u64, bytes.len() as u64)).unwrap_or(from);
                bytes[torn..].fill(0);
            }
        }

        // The file system keeps the bytes it has; recovery removes the incomplete frame.
        let mut rest = &bytes[..];
        while let Some((kind, tail)) = unframe(rest) {
            state.synced.apply(kind);
            rest = tail;
        }

        if Bug::TailCutTooFar.is_planted() {
            state.synced.records.pop_last();
        }
    }

    /// Opens the log and the state as a restart finds them, for a replica on `host`.
    pub(crate) fn boot(&self, host: &Host) -> Parts {
        let (log, store, boot) = {
            let mut state = self.state.lock();
            state.boot += 1;
            if state.damage.take().is_some() {
                state.synced = LogImage { vote: state.synced.vote.take(), ..LogImage::default() };
                state.loss = Some(Loss::Unknown);
            }

            let log = MemoryLog::new();
            let no_completion = || -> Completion { Box::new(|_| {}) };
            let image = &state.synced;
            if let Some(vote) = &image.vote {
                log.save_vote(vote.clone(), no_completion());
            }
            if let Some(committed) = &image.committed {
                log.save_committed(committed.clone());
            }
            if let Some(purged) = image.purged {
                log.purge(purged, no_completion());
            }
            log.append(image.records.values().cloned().collect(), no_completion());

            let store = MemoryStore::new();
            store.load(state.flushed.clone());

            let vote = image.vote.as_ref().and_then(|vote| model::vote(vote));
            let found = machine_row(&state.flushed).as_ref().map(mark);
            let held: Vec<_> = image.records.values().map(|record| (record.index, record.term)).collect();
            let replica = self.replica;
            let bounds = log.bounds();
            self.checker.observe(&Observation::Booted { replica, vote, bounds, log: &held, mark: found });
            (log, store, state.boot)
        };

        let log = Arc::new(SimulatedLog {
            disk: self.clone(),
            boot,
            visible: log,
            queue: Mutex::default(),
            wake: Notify::new(),
        });
        drop(host.spawn(Arc::clone(&log).write_behind()));
        let store = Arc::new(SimulatedStore { disk: self.clone(), boot, visible: store });
        Parts { store: Arc::clone(&store) as Arc<dyn Store>, log, snapshots: Arc::new(Snapshots::new(store)) }
    }

    fn is_current(&self, boot: u64) -> bool {
        self.state.lock().boot == boot
    }
}

/// The log as one start of a replica sees it.
struct SimulatedLog {
    disk: Disk,
    boot: u64,
    visible: MemoryLog,
    queue: Mutex<WriteQueue>,
    wake: Notify,
}

#[derive(Default)]
struct WriteQueue {
    bytes: Vec<u8>,
    /// Frames that a planted bug writes only after the next sync.
    late: Vec<u8>,
    waiting: Vec<Completion>,
    stopped: Option<Arc<str>>,
}

impl SimulatedLog {
    /// The log's writer task: writes and syncs what is queued, then calls the completions.
    async fn write_behind(self: Arc<Self>) {
        loop {
            while self.queue.lock().waiting.is_empty() {
                self.wake.notified().await;
            }
            let (bytes, waiting) = {
                let mut queue = self.queue.lock();
                let bytes = std::mem::take(&mut queue.bytes);
                queue.bytes = std::mem::take(&mut queue.late);
                (bytes, std::mem::take(&mut queue.waiting))
            };
            let waiting = if Bug::AckBeforeSync.is_planted() {
                waiting.into_iter().for_each(|done| done(Ok(())));
                Vec::new()
            } else {
                waiting
            };

            let (takes, fails) = {
                let mut state = self.disk.state.lock();
                if state.boot != self.boot {
                    return;
                }
                state.written.extend_from_slice(&bytes);
                let (least, most) = state.sync_model.sync_us;
                (state.rng.between(least, most), std::mem::take(&mut state.sync_model.fail_next))
            };
            sleep(Duration::from_micros(takes)).await;

            if fails && Bug::FailedSyncIgnored.is_planted() {
                // After a failed sync, the page cache marks the pages as clean.
                self.disk.state.lock().written.clear();
            } else if fails {
                let reason: Arc<str> = FAILED_SYNC.into();
                let mut queue = self.queue.lock();
                queue.stopped = Some(Arc::clone(&reason));
                let later = std::mem::take(&mut queue.waiting);
                drop(queue);
                for done in waiting.into_iter().chain(later) {
                    done(Err(LogError::Stopped(Arc::clone(&reason))));
                }
                return;
            }

            let last = {
                let mut state = self.disk.state.lock();
                let state = &mut *state;
                if state.boot != self.boot {
                    return;
                }
                let written = std::mem::take(&mut state.written);
                let mut rest = &written[..];
                while let Some((kind, tail)) = unframe(rest) {
                    state.synced.apply(kind);
                    rest = tail;
                }
                state.syncs += 1;
                state.synced.last()
            };
            self.disk.checker.observe(&Observation::Synced { replica: self.disk.replica, last });

            let mut completed = waiting;
            if Bug::CompletedOutOfOrder.is_planted() {
                completed.append(&mut self.queue.lock().waiting);
            }
            for done in completed {
                done(Ok(()));
            }
        }
    }

    /// Makes a change visible to readers and queues it for the writer. Returns whether the change was accepted.
    fn change(
        &self,
        done: Option<Completion>,
        frames: impl IntoIterator<Item = OperationKind>,
        visible: impl FnOnce(&MemoryLog, Completion),
    ) -> bool {
        if !self.disk.is_current(self.boot) {
            // The replica is gone, so no caller waits for an answer.
            return false;
        }
        if let Some(reason) = self.queue.lock().stopped.clone() {
            if let Some(done) = done {
                done(Err(LogError::Stopped(reason)));
            }
            return false;
        }

        let refused = Arc::new(Mutex::new(None));
        let error = Arc::clone(&refused);
        visible(&self.visible, Box::new(move |result| *error.lock() = result.err()));
        let refused = refused.lock().take();
        if let Some(error) = refused {
            if let Some(done) = done {
                done(Err(error));
            }
            return false;
        }

        let mut queue = self.queue.lock();
        for kind in frames {
            queue.bytes.extend(frame(kind));
        }
        let wakes = done.is_some();
        if let Some(done) = done {
            queue.waiting.push(done);
        }
        drop(queue);
        if wakes {
            self.wake.notify_one();
        }
        true
    }
}

fn to_stored_record(record: &LogRecord) -> StoredRecord {
    let LogRecord { index, term, leader, payload } = record;
    StoredRecord { index: *index, term: *term, leader: *leader, payload: payload.clone() }
}

impl LogEngine for SimulatedLog {
    fn append(&self, records: Vec<LogRecord>, done: Completion) {
        let before = self.visible.bounds().last.map(|last| (last.index, last.term));
        let frames: Vec<_> = records.iter().map(|record| OperationKind::Append(to_stored_record(record))).collect();
        let seen = records.clone();
        let is_accepted = self.change(Some(done), frames, |log, done| log.append(records, done));
        if is_accepted {
            self.disk.checker.observe(&Observation::Appended { replica: self.disk.replica, before, records: &seen });
        }
    }

    fn save_vote(&self, vote: Bytes, done: Completion) {
        let seen = model::vote(&vote);
        let replica = self.disk.replica;
        let checker = Arc::clone(&self.disk.checker);
        let done: Completion = Box::new(move |result| {
            if let (Ok(()), Some((term, candidate, _))) = (&result, seen) {
                checker.observe(&Observation::Promised { replica, term, candidate });
            }
            done(result);
        });

        // Report the vote to the checker before `done` runs, since the replica may send it to a peer right after that.
        let observe_vote = || {
            if let Some((term, candidate, leads)) = seen {
                self.disk.checker.observe(&Observation::Voted { replica, term, candidate, leads });
            }
        };
        let frames = [OperationKind::Vote(vote.clone())];

        if Bug::VoteNotSynced.is_planted() {
            let is_accepted = self.change(None, frames, |log, done| log.save_vote(vote, done));
            if is_accepted {
                observe_vote();
                done(Ok(()));
            }
            return;
        }

        let is_accepted = if Bug::VoteReordered.is_planted() {
            self.queue.lock().late.extend(frame(OperationKind::Vote(vote.clone())));
            self.change(Some(done), [], |log, done| log.save_vote(vote, done))
        } else {
            self.change(Some(done), frames, |log, done| log.save_vote(vote, done))
        };
        if is_accepted {
            observe_vote();
        }
    }

    fn truncate_after(&self, index: Option<u64>, done: Completion) {
        let frames = [OperationKind::Truncate(index.map_or(0, |index| index + 1))];
        let is_accepted = self.change(Some(done), frames, |log, done| log.truncate_after(index, done));
        if is_accepted {
            self.disk.checker.observe(&Observation::Truncated { replica: self.disk.replica, after: index });
        }
    }

    fn purge(&self, upto: LogPosition, done: Completion) {
        let LogPosition { index, term, leader } = match self.visible.bounds().last {
            Some(last) if Bug::PurgePastDurable.is_planted() => last,
            _ => upto,
        };
        let frames = [OperationKind::Purge(StoredRecord { index, term, leader, payload: Bytes::new() })];
        let is_accepted = self.change(Some(done), frames, |log, done| log.purge(upto, done));
        if is_accepted {
            let covered = self.disk.state.lock().snapshot.as_ref().map(|kept| kept.position().index);
            self.disk.checker.observe(&Observation::Purged { replica: self.disk.replica, upto: upto.index, covered });
        }
    }

    fn save_committed(&self, committed: Bytes) {
        self.change(None, [OperationKind::Committed(committed.clone())], |log, _| log.save_committed(committed));
    }

    fn read(&self, range: std::ops::Range<u64>) -> Result<Vec<LogRecord>, LogError> {
        self.visible.read(range)
    }

    fn read_limited(&self, range: std::ops::Range<u64>, max_bytes: u64) -> Result<Vec<LogRecord>, LogError> {
        self.visible.read_limited(range, max_bytes)
    }

    fn bounds(&self) -> Bounds {
        self.visible.bounds()
    }

    fn vote(&self) -> Option<Bytes> {
        self.visible.vote()
    }

    fn committed(&self) -> Option<Bytes> {
        self.visible.committed()
    }

    fn bytes(&self) -> u64 {
        self.visible.bytes()
    }

    fn pending_bytes(&self) -> u64 {
        self.queue.lock().bytes.len() as u64
    }

    fn purgeable(&self, keep_bytes: u64) -> Result<Option<u64>, LogError> {
        self.visible.purgeable(keep_bytes)
    }

    fn syncs(&self) -> u64 {
        self.disk.state.lock().syncs
    }

    fn mark_reverted(&self, what: &str) {
        self.disk.state.lock().damage = Some(what.to_owned());
    }

    fn damage(&self) -> Option<String> {
        self.disk.state.lock().damage.clone()
    }

    fn loss(&self) -> Option<Loss> {
        self.disk.state.lock().loss
    }

    fn resolve_loss(&self, at: LogPosition, done: Completion) {
        let disk = self.disk.clone();
        let resolve = move |result| {
            disk.state.lock().loss = None;
            done(result);
        };
        self.purge(at, Box::new(resolve));
    }
}

/// Runs openraft's log-store suite on the modelled disk.
pub fn suite() -> Result<(), String> {
    let mut world = model::World::new(1);
    world.run(async {
        let checker = Arc::new(Checker::silent());
        let host = Host::new(1);
        let rng = Rng::new(1);
        model::run_storage_suite(move || Disk::new(1, rng.clone(), Arc::clone(&checker)).boot(&host)).await
    })
}
