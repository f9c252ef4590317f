//! The leader's loop that finishes staged restores.
//!
//! A *restore* writes earlier versions of Kubernetes objects, from the history of a cluster or from a backup, into a
//! cluster. A restore that is too large for one transaction is *staged*: its steps, one for each object, are stored in
//! records called *pieces*. Each transaction here writes a batch of steps together with the progress, so any later
//! leader can continue.
//!
//! The steps have passed admission already. If another client has written an object since, that write stays and the
//! step is skipped.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quilt_api_types::restore::{Action, State};
use quilt_objects::admission::dynamic;
use quilt_proto::{Compare, Key, Op, Revision, Txn};
use quilt_raft::{Consistency, TXN_OPS_MAX, View};
use quilt_values::field;
use tokio::time::Instant;

use super::draft::Draft;
use super::note::Note;
use super::rules::{self, CLAIMS, DEFINITIONS, FINALIZERS, SERVICES, UID, resource_of};
use super::select::is_gone;
use super::staged::{Running, Step, fingerprint, pieces_prefix, staged_at_ms};
use super::turns::BatchTurns;
use super::{adapt, add_incomplete, conflict, count_of};
use crate::access::authn::secret::fresh_id;
use crate::http::problem::Problem;
use crate::store::directory::{self, Cluster};
use crate::write::admission::configured;
use crate::write::{Attempts, ObjectWrite, Writer, metadata};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Pieces count as abandoned, and are deleted, if their staging began this long ago and no restore is running in their
/// cluster.
const STAGING_MS: u64 = 300_000;
const NOTES_MAX: usize = 50;
/// The planning of a batch yields its thread to other tasks after this time.
const TIME_SLICE: Duration = Duration::from_millis(20);

/// Finishes staged restores whenever this replica leads, until `stop` completes.
pub async fn run(writer: Arc<Writer>, stop: impl Future<Output = ()> + Send) {
    let writer = &writer;
    let replica = &writer.store.replica;

    let lead = |_| async move {
        Box::pin(Finisher::default().finish_restores(writer)).await;
    };
    replica.while_leading(stop, lead).await;
}

/// Finds and advances staged restores. It remembers which clusters have no pieces, so that it need not read them again
/// while no restore runs.
#[derive(Default)]
pub struct Finisher {
    /// The revision at which `clusters` was listed.
    listed: Option<Revision>,
    clusters: Vec<Cluster>,
    /// For each cluster, the revision at which it was last seen without pieces.
    idle: HashMap<String, Revision>,
    /// The status code of each cluster's last error, so that a repeated error is logged once.
    errors: HashMap<String, u16>,
}

impl Finisher {
    /// Writes batches for ever. The batches of several tenants are written at the same time, up to the limit of
    /// `BatchTurns`, so that one slow batch does not hold up the other tenants.
    async fn finish_restores(&mut self, writer: &Arc<Writer>) {
        let mut turns = BatchTurns::default();
        let mut batches = FuturesUnordered::new();
        // Delay the first check for staged restores: it reads every cluster, and would compete with the requests that
        // have waited for this leader's election.
        let mut next_check = Instant::now() + CHECK_INTERVAL;

        loop {
            while let Some((tenant, id)) = turns.begin_turn() {
                let Some(cluster) = self.clusters.iter().find(|cluster| cluster.id == id).cloned() else {
                    turns.end_turn(&tenant);
                    continue;
                };
                let now_ms = writer.store.replica.cluster_time_ms();
                batches.push(async move { (tenant, id, write_batch(writer, cluster, now_ms).await) });
            }

            tokio::select! {
                () = tokio::time::sleep_until(next_check) => {
                    for cluster in self.find_staged_clusters(writer).await.unwrap_or_default() {
                        turns.add_cluster(&cluster.tenant_id, &cluster.id);
                    }
                    next_check = Instant::now() + CHECK_INTERVAL;
                }
                Some((tenant, id, outcome)) = batches.next() => {
                    turns.end_turn(&tenant);
                    // Queue the cluster's next batch. If this batch failed or proposed nothing, the cluster waits for
                    // the next check instead.
                    let has_proposed = self.note_outcome(&id, outcome);
                    if has_proposed {
                        turns.add_cluster(&tenant, &id);
                    }
                }
            }
        }
    }

    /// Proposes one transaction for each cluster that needs one, and returns whether any was proposed. `now_ms` is the
    /// time by the clock that is part of the replicated state.
    ///
    /// # Errors
    /// The state cannot be read.
    pub async fn advance(&mut self, writer: &Arc<Writer>, now_ms: u64) -> Result<bool, Problem> {
        let mut has_proposed = false;
        for cluster in self.find_staged_clusters(writer).await? {
            let outcome = write_batch(writer, cluster.clone(), now_ms).await;
            has_proposed |= self.note_outcome(&cluster.id, outcome);
        }
        Ok(has_proposed)
    }

    /// Returns the clusters that have pieces.
    async fn find_staged_clusters(&mut self, writer: &Writer) -> Result<Vec<Cluster>, Problem> {
        let view = writer.store.replica.read(Consistency::Stale, writer.store.deadline).await?;
        let is_list_current =
            directory::prefix().zip(self.listed).is_some_and(|(prefix, since)| view.is_unchanged(&prefix, since));
        if !is_list_current {
            self.clusters = directory::all(&view)?;
            self.listed = Some(view.revision());
            let mut known = std::mem::take(&mut self.idle);
            self.idle = self.clusters.iter().filter_map(|cluster| known.remove_entry(&cluster.id)).collect();
            self.errors.retain(|id, _| self.clusters.iter().any(|cluster| cluster.id == *id));
        }

        let mut staged = Vec::new();
        for cluster in &self.clusters {
            let prefix = pieces_prefix(&cluster.id)?;
            if self.idle.get(&cluster.id).is_some_and(|since| view.is_unchanged(&prefix, *since)) {
                continue;
            }
            if view.revisions(&prefix).is_ok_and(|pieces| pieces.is_empty()) {
                self.idle.insert(cluster.id.clone(), view.revision());
                self.errors.remove(&cluster.id);
                continue;
            }
            staged.push(cluster.clone());
        }

        Ok(staged)
    }

    /// Logs a new error. Returns whether a transaction was proposed.
    fn note_outcome(&mut self, cluster: &str, outcome: Result<bool, Problem>) -> bool {
        outcome.unwrap_or_else(|cause| {
            let previous = self.errors.insert(cluster.to_owned(), cause.code());
            if previous != Some(cause.code()) {
                tracing::warn!(cluster, %cause, "a restore cannot go on and is retried");
            }
            false
        })
    }
}

/// Runs [`advance_cluster`] on a thread for long work, which counts against the cluster's tenant.
async fn write_batch(writer: &Arc<Writer>, cluster: Cluster, now_ms: u64) -> Result<bool, Problem> {
    let place = writer.store.parsers.place(Some(&cluster.id), usize::MAX);
    place.run(Box::pin(advance_cluster(Arc::clone(writer), cluster, now_ms))).await.unwrap_or(Ok(false))
}

/// Proposes the next batch of the cluster's restore, or else the deletion of abandoned pieces. Returns whether it has
/// proposed anything.
async fn advance_cluster(writer: Arc<Writer>, cluster: Cluster, now_ms: u64) -> Result<bool, Problem> {
    let replica = &writer.store.replica;
    let deadline = writer.store.deadline;
    let view = replica.read(Consistency::Linearizable, deadline).await?;

    let txn = match Running::read(&view, &cluster.id)? {
        Some(running) => plan_batch(&writer, &view, &cluster, running).await?,
        None => {
            let pieces = view.revisions(&pieces_prefix(&cluster.id)?)?;
            let abandoned = pieces.iter().map(|(key, _)| key).filter(|key| staged_at_ms(key) + STAGING_MS <= now_ms);
            Txn::new(
                vec![Compare::absent(&Running::key(&cluster.id)?)],
                abandoned.take(TXN_OPS_MAX).map(Op::delete).collect(),
            )
        }
    };

    if txn.ops.is_empty() {
        return Ok(false);
    }

    // If a concurrent write makes the transaction fail, the next call plans the batch again.
    replica.propose(txn, deadline).await?;
    Ok(true)
}

async fn plan_batch(
    writer: &Arc<Writer>,
    view: &View,
    cluster: &Cluster,
    mut running: Running,
) -> Result<Txn, Problem> {
    let (steps, pieces) = running.read_batch(view, &writer.store.root_key, &cluster.id)?;
    let attempts = Attempts::new(writer);
    let mut draft = Draft::new(&writer.store, view);
    let count = steps.len();
    draft.rely_on(&Running::key(&cluster.id)?)?;

    let report = &mut running.receipt.report;
    let mut slice_began = Instant::now();
    for step in steps.into_iter().skip(running.offset) {
        if slice_began.elapsed() > TIME_SLICE {
            tokio::task::yield_now().await;
            slice_began = Instant::now();
        }

        let key = step.key(&cluster.id)?;
        let action = step.action;
        let mut notes = Vec::new();
        if let Err(problem) = plan_step(&mut draft, &attempts, cluster, step, &mut notes) {
            // A step is skipped only for a problem of its own object. So read the key again: if the state cannot be
            // read, the whole batch fails here.
            view.get(&key)?;
            let counted = match action {
                Some(action) => count_of(&mut report.counts, action),
                None => &mut report.counts.unchanged,
            };
            *counted = counted.saturating_sub(1);
            report.counts.skip += 1;
            notes = vec![Note::StepSkipped { cause: problem.to_string() }];
        }

        for loss in notes.iter().filter(|note| matches!(note, Note::StepSkipped { .. } | Note::GetsEmptyVolume)) {
            add_incomplete(&mut report.incomplete, &rules::describe(&key), &loss.to_string());
        }
        report.notes.extend(notes.iter().map(|note| format!("{}: {note}", rules::describe(&key))));
        report.notes.truncate(NOTES_MAX);

        running.offset += 1;
        if !draft.is_within(40) {
            break;
        }
    }

    let mut ops = Vec::new();
    if running.offset >= count {
        running.batch += 1;
        running.offset = 0;
        ops.extend(pieces.iter().map(Op::delete));
    }
    if running.batch < running.batches {
        ops.push(running.put(&cluster.id)?);
    } else {
        running.receipt.report.state = State::Done;
        ops.extend([Op::delete(&Running::key(&cluster.id)?), running.receipt.put(&cluster.id)?]);
    }

    draft.add(Vec::new(), ops)?;
    Ok(draft.into_txn(&running.receipt.author))
}

/// Adds one step to the transaction `draft`, after checking that the step's object is still as it was when the restore
/// was planned.
fn plan_step(
    draft: &mut Draft,
    attempts: &Attempts,
    cluster: &Cluster,
    step: Step,
    notes: &mut Vec<Note>,
) -> Result<(), Problem> {
    let key = step.key(&cluster.id)?;
    let mut object = step.parse_object()?;
    let Step { action, seen, is_endangered, sets_finalizers, .. } = step;

    if action == Some(Action::Delete) && is_gone(&draft.view, &key)? {
        return Ok(());
    }

    let (kind, _) = draft.kind(&key, &object)?;
    let write = ObjectWrite::own(attempts, cluster, &kind, key.parts().namespace, key.parts().name);
    let current = draft.get(&key, &kind)?;
    let live = current.as_ref().filter(|current| !metadata::is_deleting(current));

    let old = match (live, action) {
        (Some(_), None) => return draft.rely_on(&key),
        (Some(live), _) if seen != Some(fingerprint(&kind, live)) => {
            return Err(conflict("it was written during the restore"));
        }
        (None, _) if seen.is_some() && !is_endangered => return Err(conflict("it was deleted during the restore")),
        (Some(live), Some(Action::Delete)) => return draft.delete(&write, field::text_or_empty(live, &UID)),
        (Some(live), Some(Action::Update)) => {
            let finalizers = field::get(&object, &FINALIZERS).cloned();
            adapt::to_existing(&key, &mut object, live);
            if sets_finalizers {
                field::set_or_remove(&mut object, &FINALIZERS, finalizers);
            }
            // Keep the live status, except for a CustomResourceDefinition, whose update adds to
            // `status.storedVersions`.
            if adapt::has_status(&kind) && resource_of(&key) != DEFINITIONS {
                field::keep(&mut object, live, &["status"]);
            }
            Some(live)
        }
        _ => {
            require_parents(draft, &key)?;
            if let Some(current) = &current {
                draft.remove(&write, current)?;
            } else if resource_of(&key) == CLAIMS && (action != Some(Action::Create) || adapt::is_bound(&object)) {
                // The volume of a PersistentVolumeClaim may have been deleted since the restore was planned.
                let note = adapt::to_new(draft, cluster, &key, &kind, &mut object, None)?;
                if let Some(note) = note
                    && !matches!(note, Note::DataIsKept | Note::DataIsAway)
                {
                    notes.push(note);
                }
                field::fill(&mut object["metadata"], "uid", fresh_id());
                field::fill(&mut object, "status", serde_json::json!({"phase": "Pending"}));
            }
            if resource_of(&key) == SERVICES && !adapt::has_free_balancer(&draft.view, cluster, &object)? {
                field::remove(&mut object, &["status", "loadBalancer", "ingress"]);
            }
            None
        }
    };

    adapt::with_free_addresses(&key, &mut object, notes, |object| draft.put(&write, old, object.clone()))?;

    if kind.group == dynamic::GROUP
        && let Some(marker) = configured::mark_change(&cluster.id)
    {
        return draft.add(Vec::new(), vec![marker]);
    }
    Ok(())
}

/// Fails if the object's Namespace or CustomResourceDefinition is gone, and requires that both stay unchanged until the
/// commit.
fn require_parents(draft: &mut Draft, key: &Key) -> Result<(), Problem> {
    for parent in rules::parents(key) {
        if is_gone(&draft.view, &parent)? {
            return Err(conflict(&format!("{} was deleted during the restore", rules::describe(&parent))));
        }
        draft.rely_on(&parent)?;
    }
    Ok(())
}
