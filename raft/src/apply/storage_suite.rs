//! openraft's own test suite for a log and a state machine: with the log in memory, on RocksDB, and in the simulation
//! on its modelled disk.
//!
//! The log is the real one. The state machine is the real one inside [`SuiteMachine`], which does what the transport
//! does between replicas, and fills in where the suite asks for something that never happens to a replica; each case is
//! explained there.

use std::io;
use std::sync::Arc;

use futures::{Stream, StreamExt, stream};
use openraft::entry::RaftEntry;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
#[cfg(test)]
use openraft::type_config::TypeConfigExt;
use openraft::{OptionalSend, RaftSnapshotBuilder, StorageError};
use quilt_state::{Machine, Store};
#[cfg(all(test, not(simulated)))]
use quilt_storage::{Home, Identity};
#[cfg(all(test, not(simulated)))]
use tempfile::TempDir;

use crate::apply::requests::Requests;
use crate::apply::state_machine::{Builder, Listeners, SnapshotData, StateMachine};
use crate::base::types::{Entry, LogId, SnapshotMeta, StoredMembership, TypeConfig, log_id};
use crate::disk::log_store::LogStore;
use crate::disk::parts::Parts;
use crate::disk::snapshot::{SnapshotHome, SnapshotSink, SnapshotSource};
use crate::state::applied::Applied;
use crate::state::clock::Clock;
use crate::state::hub::Hub;

/// Smaller than a snapshot, so that a transfer takes several chunks.
const CHUNK_BYTES: usize = 512;

/// The real state machine, adapted to three assumptions of the suite.
///
/// The data of a snapshot is `None` if the state is empty.
struct SuiteMachine {
    machine: StateMachine,
    home: Arc<dyn SnapshotHome>,
}

type Snapshot = openraft::alias::SnapshotOf<TypeConfig, Option<SnapshotData>>;

/// Transfers a snapshot to another replica's storage as the transport does: first the manifest, which lists the
/// snapshot's files, then the chunks that the receiver asks for.
pub(crate) fn transfer(source: &dyn SnapshotSource, home: &dyn SnapshotHome) -> io::Result<Box<dyn SnapshotSink>> {
    let mut sink = home.receive(&source.manifest()).map_err(io::Error::other)?;
    for wanted in sink.wanted().map_err(io::Error::other)? {
        let mut offset = wanted.offset;
        loop {
            let chunk = source.read(wanted.file, offset, CHUNK_BYTES).map_err(io::Error::other)?;
            if chunk.is_empty() {
                break;
            }
            sink.write(wanted.file, offset, &chunk).map_err(io::Error::other)?;
            offset += chunk.len() as u64;
        }
    }

    Ok(sink)
}

impl RaftStateMachine<TypeConfig> for SuiteMachine {
    type SnapshotData = Option<SnapshotData>;
    type SnapshotBuilder = SuiteBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        self.machine.applied_state().await
    }

    /// One test case of the suite skips a log index. A real log never does, so the real state machine would take the
    /// gap for a lost entry. This method fills the gap with blank entries, which every leader may append.
    async fn apply<S>(&mut self, entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut last = self.machine.applied_state().await?.0.map(|id| id.index);
        let mut filled: Vec<Result<EntryResponder<TypeConfig>, io::Error>> = Vec::new();

        let entries = entries.collect::<Vec<_>>().await.into_iter().collect::<Result<Vec<_>, _>>()?;
        for (entry, responder) in entries {
            let id = entry.log_id();
            let missing = last.map_or(id.index, |last| last + 1)..id.index;
            filled.extend(missing.map(|index| Ok((Entry::new_blank(log_id(id.leader_id.term, index)), None))));
            last = Some(id.index);
            filled.push(Ok((entry, responder)));
        }

        self.machine.apply(stream::iter(filled)).await
    }

    async fn get_snapshot_builder(&mut self) -> SuiteBuilder {
        let applied = self.machine.applied_state().await.expect("the applied state is known").0;
        SuiteBuilder { applied, builder: self.machine.get_snapshot_builder().await }
    }

    /// The suite passes the sender's snapshot directly to the receiver. Between replicas it is transferred first.
    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Option<SnapshotData>) -> Result<(), io::Error> {
        let received = match snapshot.expect("the suite installs no empty snapshot") {
            SnapshotData::Own(source) => SnapshotData::Received(transfer(&*source, &*self.home)?),
            received @ SnapshotData::Received(_) => received,
        };
        self.machine.install_snapshot(meta, received).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let newest = self.machine.get_current_snapshot().await?;
        Ok(newest.map(|own| Snapshot { meta: own.meta, snapshot: Some(own.snapshot) }))
    }
}

struct SuiteBuilder {
    applied: Option<LogId>,
    builder: Builder,
}

impl RaftSnapshotBuilder<TypeConfig> for SuiteBuilder {
    type SnapshotData = Option<SnapshotData>;

    /// One case asks for a snapshot of a state that has applied nothing but a blank entry 0. A replica's entry 0 is its
    /// membership, so such a state reads as empty. An empty snapshot would hide a lost state and be sent to others, so
    /// the real builder refuses. The case expects an empty snapshot, which this builder returns.
    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let own = match self.builder.build_snapshot().await {
            Err(refusal) if self.applied == Some(log_id(0, 0)) => {
                assert!(refusal.to_string().contains("nothing has been applied yet"), "{refusal}");
                let meta = SnapshotMeta { last_log_id: self.applied, ..SnapshotMeta::default() };
                return Ok(Snapshot { meta, snapshot: None });
            }
            built => built?,
        };
        Ok(Snapshot { meta: own.meta, snapshot: Some(own.snapshot) })
    }
}

fn stores(parts: Parts) -> (LogStore, SuiteMachine) {
    let machine: Machine<dyn Store> = Machine::open(parts.store.clone()).expect("an empty state opens");
    let applied = Arc::new(Applied::new(parts.store, machine.horizon(), 0, (0, 0)));
    let listeners = Listeners {
        hub: Arc::new(Hub::new(Arc::clone(&applied), 1 << 20)),
        requests: Arc::new(Requests::new(applied.mark())),
        waiters: Arc::default(),
        clock: Arc::new(Clock::new(0)),
        applied,
        written: Arc::default(),
    };

    let home = Arc::clone(&parts.snapshots);
    let machine = StateMachine::new(machine, parts.snapshots, listeners);
    (LogStore::new(parts.log, Arc::default()), SuiteMachine { machine, home })
}

#[cfg(simulated)]
struct OnParts<F>(F);

#[cfg(simulated)]
impl<F: Fn() -> Parts + Send + Sync> StoreBuilder<TypeConfig, LogStore, SuiteMachine> for OnParts<F> {
    async fn build(&self) -> Result<((), LogStore, SuiteMachine), StorageError<TypeConfig>> {
        let (log, state) = stores((self.0)());
        Ok(((), log, state))
    }
}

/// Runs the suite, with new stores for every case.
///
/// # Errors
/// The message of the first case that fails.
#[cfg(simulated)]
pub async fn run_storage_suite(parts: impl Fn() -> Parts + Send + Sync) -> Result<(), String> {
    Suite::test_all(OnParts(parts)).await.map_err(|error| error.to_string())
}

#[cfg(test)]
struct OnMemory;

#[cfg(test)]
impl StoreBuilder<TypeConfig, LogStore, SuiteMachine> for OnMemory {
    async fn build(&self) -> Result<((), LogStore, SuiteMachine), StorageError<TypeConfig>> {
        let (log, state) = stores(Parts::memory());
        Ok(((), log, state))
    }
}

#[cfg(all(test, not(simulated)))]
struct OnDisk;

#[cfg(all(test, not(simulated)))]
impl StoreBuilder<TypeConfig, LogStore, SuiteMachine, (TempDir, Home)> for OnDisk {
    async fn build(&self) -> Result<((TempDir, Home), LogStore, SuiteMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let identity = Identity { cluster: "suite".into(), replica: 1 };
        let home = Home::open(&dir.path().join("data"), identity).expect("a fresh directory opens");
        let (log, state) = stores(Parts::from_home(&home));
        Ok(((dir, home), log, state))
    }
}

/// A replica purges only entries that its state holds. So if openraft asks for a snapshot and the state is empty, the
/// state has lost those entries.
#[cfg(all(test, not(simulated)))]
#[tokio::test]
async fn an_empty_state_gets_no_snapshot() {
    let memory = stores(Parts::memory()).1;
    let (_kept, _, disk) = OnDisk.build().await.expect("new stores");
    for mut stores in [memory, disk] {
        let refusal = stores.get_snapshot_builder().await.build_snapshot().await.err();
        assert!(refusal.is_some_and(|error| error.to_string().contains("nothing has been applied yet")));
    }
}

/// The suite passes with the log in memory. One of its test cases starts Raft with a state that contradicts the log
/// (openraft #1892).
#[test]
fn openraft_suite_on_memory() {
    TypeConfig::run(async { Suite::test_all(OnMemory).await }).expect("the suite passes");
}

/// The suite passes on RocksDB, including the case of openraft #1892.
#[cfg(not(simulated))]
#[test]
fn openraft_suite_on_rocksdb() {
    TypeConfig::run(async { Suite::test_all(OnDisk).await }).expect("the suite passes");
}
