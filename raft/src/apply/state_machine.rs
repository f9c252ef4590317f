//! openraft's state machine on top of [`quilt_state::Machine`]: applies committed entries in batches.
//!
//! Each batch is first written to the store. Then the meter and the horizon are updated, and then watchers, this
//! replica's requests and forwarded requests are notified, always in this order. The *meter* counts what each tenant
//! stores. The *horizon* tells readers which revisions can be read.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::{Stream, StreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use openraft::type_config::TypeConfigExt;
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use quilt_proto::Outcome;
use quilt_state::{Input, Machine, Payload, Position, Store, feature};

use crate::apply::outcome_waiters::OutcomeWaiters;
use crate::apply::requests::Requests;
use crate::base::codec;
use crate::base::host;
use crate::base::types::{LogId, Reply, SnapshotMeta, StoredMembership, TypeConfig, log_id};
use crate::disk::snapshot::{SnapshotHome, SnapshotSink, SnapshotSource};
use crate::state::applied::{Applied, Mark};
use crate::state::clock::Clock;
use crate::state::hash_consensus::MILESTONE;
use crate::state::history::Written;
use crate::state::hub::Hub;

/// The handle of openraft.
pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// Maximum number of entries applied as one batch; bounds how long readers of the newest state wait for it.
const BATCH_ENTRIES: usize = 64;

/// A snapshot as openraft passes it around: this replica's own, to be sent, or a received one, to be installed.
pub(crate) enum SnapshotData {
    Own(Arc<dyn SnapshotSource>),
    Received(Box<dyn SnapshotSink>),
}

/// The parts of the replica that are notified after entries have been applied.
pub(crate) struct Listeners {
    pub(crate) applied: Arc<Applied>,
    pub(crate) hub: Arc<Hub>,
    pub(crate) requests: Arc<Requests>,
    pub(crate) waiters: Arc<OutcomeWaiters>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) written: Arc<Written>,
}

/// Maximum size of entries that are applied on the Raft thread. A larger batch would delay heartbeats there, so it is
/// applied on a blocking thread.
const INLINE_BYTES_MAX: usize = 64 << 10;

/// The replicated state machine of one replica.
pub(crate) struct StateMachine {
    /// Taken while a batch is applied; stays `None` if that panicked.
    applier: Option<Box<Applier>>,
    home: Arc<dyn SnapshotHome>,
}

/// The `Machine` that applies entries, and the parts that are notified afterwards.
struct Applier {
    machine: Machine<dyn Store>,
    listeners: Listeners,
}

fn failed(error: impl std::fmt::Display) -> io::Error {
    io::Error::other(error.to_string())
}

fn unfinished() -> io::Error {
    failed("an earlier apply did not finish")
}

fn stored_membership(bytes: &[u8]) -> Result<StoredMembership, io::Error> {
    if bytes.is_empty() {
        return Ok(StoredMembership::default());
    }
    let (id, membership) = codec::decode_membership_at(bytes)?;
    Ok(StoredMembership::new(Some(id), membership))
}

/// openraft's description of a snapshot.
pub(crate) fn meta(position: Position, membership: &[u8]) -> Result<SnapshotMeta, io::Error> {
    Ok(SnapshotMeta {
        last_log_id: Some(log_id(position.term, position.index)),
        last_membership: stored_membership(membership)?,
    })
}

impl StateMachine {
    pub(crate) fn new(machine: Machine<dyn Store>, home: Arc<dyn SnapshotHome>, listeners: Listeners) -> Self {
        Self { applier: Some(Box::new(Applier { machine, listeners })), home }
    }

    fn applier(&mut self) -> Result<&mut Applier, io::Error> {
        self.applier.as_deref_mut().ok_or_else(unfinished)
    }

    async fn apply_batch(&mut self, batch: Vec<EntryResponder<TypeConfig>>) -> Result<(), io::Error> {
        let bytes = |(entry, _): &EntryResponder<TypeConfig>| match &entry.payload {
            EntryPayload::Normal(bytes) => codec::count_plain_bytes(bytes),
            EntryPayload::Blank | EntryPayload::Membership(_) => 0,
        };

        if batch.iter().map(bytes).sum::<usize>() > INLINE_BYTES_MAX {
            return self.apply_blocking(move || DecodedBatch::decode(batch)).await;
        }

        let batch = DecodedBatch::decode(batch)?;
        // Recording a new feature level (the version of the replicated behaviour and data format) waits for the disk.
        if feature::raised(&batch.inputs).is_some() {
            return self.apply_blocking(move || Ok(batch)).await;
        }

        self.applier()?.apply(batch)
    }

    async fn apply_blocking(
        &mut self,
        batch: impl FnOnce() -> Result<DecodedBatch, io::Error> + Send + 'static,
    ) -> Result<(), io::Error> {
        let home = Arc::clone(&self.home);
        self.blocking(move |applier| {
            let batch = batch()?;
            if let Some(level) = feature::raised(&batch.inputs) {
                // The level is recorded first, so that an older release never opens data that it cannot read.
                home.raise_level(level).map_err(failed)?;
            }
            applier.apply(batch)
        })
        .await
    }

    /// Runs work with the applier on a blocking thread.
    async fn blocking(
        &mut self,
        work: impl FnOnce(&mut Applier) -> Result<(), io::Error> + Send + 'static,
    ) -> Result<(), io::Error> {
        let mut applier = self.applier.take().ok_or_else(unfinished)?;
        let working = host::blocking(move || {
            let result = work(&mut applier);
            (applier, result)
        });

        let (applier, result) = working.await?;
        self.applier = Some(applier);
        result
    }
}

/// Entries as the machine's input, and the responder of each by its index.
struct DecodedBatch {
    inputs: Vec<Input>,
    responders: Vec<(u64, Option<ApplyResponder<TypeConfig>>)>,
}

impl DecodedBatch {
    fn decode(batch: Vec<EntryResponder<TypeConfig>>) -> Result<Self, io::Error> {
        let mut inputs = Vec::with_capacity(batch.len());
        let mut responders = Vec::with_capacity(batch.len());
        for (entry, responder) in batch {
            inputs.push(codec::input(&entry)?);
            responders.push((entry.log_id.index, responder));
        }

        Ok(Self { inputs, responders })
    }
}

impl Applier {
    fn mark(&self) -> Mark {
        self.listeners.applied.mark()
    }

    fn apply(&mut self, batch: DecodedBatch) -> Result<(), io::Error> {
        let DecodedBatch { inputs, responders } = batch;
        let Some(term) = inputs.last().map(|input| input.position.term) else { return Ok(()) };

        let listeners = &self.listeners;
        let entries = inputs.iter().filter_map(|input| match &input.payload {
            Payload::Entry(entry) => Some(entry),
            Payload::Blank | Payload::Membership(_) => None,
        });

        let began = TypeConfig::now();
        // These entries may remove old versions that a concurrent read at an earlier revision needs. Announce that
        // first, so that such a read fails instead of returning an incomplete result.
        let changing = listeners.applied.metering().changing();
        listeners.applied.announce_removals(entries.clone());

        let mut done = self.machine.apply(&inputs).map_err(failed)?;
        let horizon = self.machine.horizon();
        changing.applied(entries, &done.events, &horizon);

        listeners.clock.applied(horizon.cluster_time_ms);
        let revision = horizon.revision;
        listeners.applied.recent().note(&done.events);
        listeners.applied.publish(horizon, term, self.machine.hash().halves());

        listeners.written.note(&done.events);
        host::wake_together(|| {
            listeners.hub.publish(std::mem::take(&mut done.events), &done.dropped, revision);
            listeners.requests.applied(&done.outcomes, self.mark(), &self.machine, began);
        });
        listeners.waiters.applied(&done.outcomes);

        listeners.applied.statistics.apply.observe_since(began);
        listeners.applied.statistics.head_cache_bytes.store(self.machine.head_cache_bytes() as u64, Ordering::Relaxed);

        // Answer openraft for each entry with the outcomes of its transactions.
        let mut outcomes = done.outcomes.into_iter().peekable();
        for (index, responder) in responders {
            let mut own: Vec<Outcome> = Vec::new();
            while let Some(outcome) = outcomes.next_if(|outcome| outcome.index == index) {
                own.push(outcome.outcome);
            }
            if let Some(responder) = responder {
                responder.send(Reply { outcomes: Arc::new(own) });
            }
        }
        Ok(())
    }

    /// Replaces the state with a snapshot.
    fn install(&mut self, sink: Box<dyn SnapshotSink>, last: Option<LogId>) -> Result<(), io::Error> {
        let listeners = &self.listeners;
        let changing = listeners.applied.metering().changing();
        let revision = {
            let _replacing = listeners.applied.replacing();
            sink.install().map_err(failed)?;
            let store = Arc::clone(self.machine.store());
            let audit = Arc::clone(self.machine.audit());
            self.machine = Machine::open(Arc::clone(&store)).map_err(failed)?.with_audit(audit);
            let horizon = self.machine.horizon();
            let term = self.machine.position().unwrap_or_default().term;
            listeners.clock.applied(horizon.cluster_time_ms);
            let revision = horizon.revision;
            listeners.applied.replace(store, horizon, term, self.machine.hash().halves());
            revision
        };

        changing.replaced();
        tracing::info!(?last, %revision, "installed a snapshot");
        listeners.hub.reset(revision);
        listeners.requests.installed(self.mark(), &self.machine);
        Ok(())
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        // openraft calls this while opening, before anything is applied, so the position is durable.
        let machine = &self.applier()?.machine;
        let applied = machine.position().map(|position| log_id(position.term, position.index));
        Ok((applied, stored_membership(machine.membership())?))
    }

    async fn apply<S>(&mut self, entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut batches = entries.ready_chunks(BATCH_ENTRIES);
        while let Some(batch) = batches.next().await {
            let mut batch = batch.into_iter().collect::<Result<Vec<_>, _>>()?;

            // End a batch at each log index that is a multiple of `MILESTONE`, so that all replicas record the hash of
            // their state at the same indexes and can compare the hashes.
            while let Some(at) = batch.iter().position(|(entry, _)| entry.log_id.index.is_multiple_of(MILESTONE)) {
                let rest = batch.split_off(at + 1);
                self.apply_batch(std::mem::replace(&mut batch, rest)).await?;
            }
            if !batch.is_empty() {
                self.apply_batch(batch).await?;
            }
        }
        Ok(())
    }

    /// Postpones a snapshot of an empty state. Building it would fail, and openraft would take that error for a broken
    /// store and stop. A forced snapshot is tried, and fails, because the state that openraft expects is missing.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder> {
        let empty = self.applier.as_ref().is_some_and(|applier| applier.machine.position().is_none());
        if empty && !force {
            return None;
        }

        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder { home: Arc::clone(&self.home) }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> Result<(), io::Error> {
        let SnapshotData::Received(sink) = snapshot else {
            // A stored snapshot is a flushed checkpoint, so the state cannot be older than it.
            return Err(failed("the state is older than its own snapshot: the data directory is incomplete"));
        };
        let last = meta.last_log_id;
        self.blocking(move |applier| applier.install(sink, last)).await
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<openraft::alias::SnapshotOf<TypeConfig, SnapshotData>>, io::Error> {
        let Some(source) = self.home.newest() else { return Ok(None) };
        let meta = meta(source.position(), &source.membership())?;
        Ok(Some(openraft::Snapshot { meta, snapshot: SnapshotData::Own(source) }))
    }
}

/// Builds a snapshot while apply continues.
pub(crate) struct Builder {
    home: Arc<dyn SnapshotHome>,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<openraft::alias::SnapshotOf<TypeConfig, SnapshotData>, io::Error> {
        let home = Arc::clone(&self.home);
        let source = TypeConfig::spawn_blocking(move || home.build()).await?.map_err(failed)?;
        let meta = meta(source.position(), &source.membership())?;
        Ok(openraft::Snapshot { meta, snapshot: SnapshotData::Own(source) })
    }
}
