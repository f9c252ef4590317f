//! [`Changes`]: the watch that feeds one cluster's runner. `Changes` also knows whether the cluster is idle, and when
//! the runner may do work that is not urgent.
//!
//! A *runner* is the controllers or the scheduler of one cluster, and its *index* is its in-memory view of that
//! cluster's objects. The runner of an idle cluster is dropped to save memory.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::type_config::TypeConfigExt;
use quilt_proto::{Event, Key, KeyPrefix, Record, Revision};
use quilt_shares::{Claim, Holder, Pool};

use super::task::{Cause, Common, Wake};
use super::{ClusterRunner, Instant, READ_DEADLINE, RunnerError};
use crate::base::error::WatchError;
use crate::base::host;
use crate::base::types::TypeConfig;
use crate::state::hub::{Batch, EventStream};
use crate::state::view::Consistency;

/// A cluster whose stored objects have more bytes than this is never idle, because its index takes too long to load
/// again.
const IDLE_BYTES_MAX: u64 = 2 << 20;

/// `catch_up` stops adding events to a batch once the batch has this many.
const MERGED_MAX: usize = 2_048;

pub struct Changes {
    pub(super) events: EventStream,
    listed: Vec<KeyPrefix>,
    /// The size of the stored objects under `listed`.
    bytes: u64,
    is_woken_by: fn(&Key) -> bool,
    idle_after: Duration,
    /// `None` once the cluster has not changed for `idle_after`.
    active_until: Option<Instant>,
    /// Until this time all work counts as urgent and needs no [`Turn`], because that work includes the reaction to the
    /// change for which the runner was loaded.
    urgent_until: Instant,
    /// The pool from which each `Turn` is taken.
    turns: Arc<Pool>,
    /// The tenant of the cluster, in whose name turns are taken.
    holder: Holder,
}

/// A permit for a few milliseconds of work that is not urgent. Only one cluster of a tenant holds such a permit at a
/// time.
pub struct Turn {
    _claim: Option<Claim>,
}

fn count_bytes(record: Option<&Record>) -> u64 {
    record.map_or(0, |record| record.value.len() as u64)
}

/// Merges consecutive writes of a key into one event, so that a Pod is not parsed for its creation and again for its
/// binding.
fn merge_versions(events: &[Arc<Event>]) -> Vec<Arc<Event>> {
    let mut merged: Vec<Arc<Event>> = Vec::with_capacity(events.len());
    let mut places: HashMap<&Key, usize> = HashMap::with_capacity(events.len());
    for event in events {
        let earlier = places.get(&event.key).and_then(|place| merged.get_mut(*place));
        if let Some(earlier) = earlier.filter(|earlier| earlier.record.is_some() && event.record.is_some()) {
            *earlier =
                Arc::new(Event { kind: earlier.kind, previous: earlier.previous.clone(), ..Event::clone(event) });
        } else {
            places.insert(&event.key, merged.len());
            merged.push(Arc::clone(event));
        }
    }

    merged
}

impl Changes {
    /// Fills the index of a new runner from a list of the cluster's objects, and starts to watch at the revision of
    /// that list.
    pub(super) async fn load<R: ClusterRunner>(
        common: &Common<R>,
        cluster: &str,
        runner: &mut R,
        wake: &Wake,
    ) -> Result<Self, RunnerError> {
        let Wake { cause, from, .. } = wake;
        let listed = R::list_prefixes(cluster)?;
        let mut bytes = 0;
        let add = |key: &Key, record: &Record| {
            bytes += count_bytes(Some(record));
            runner.add_record(key, record);
        };

        let watched = KeyPrefix::cluster(cluster)?;
        let newest = common.replica.read(Consistency::Stale, READ_DEADLINE).await?;
        let view = from.map(|revision| newest.at(revision)).transpose()?.unwrap_or(newest);
        let mut events = common.replica.list_view_then_watch(view, &listed, watched, add).await?;
        events.allow_pauses(R::is_urgent);
        runner.follow(&Batch { events: Vec::new(), upto: events.position() });

        let idle_after = common.idle_after;
        let turns = Arc::clone(&common.replica.runner_pools().resync_steps);
        let holder = runner.inbox().holder.clone();
        let active_until = (*cause == Cause::Change).then(|| TypeConfig::now() + idle_after);
        let urgent_until = active_until.unwrap_or_else(TypeConfig::now);
        Ok(Self {
            events,
            listed,
            bytes,
            is_woken_by: R::is_woken_by,
            idle_after,
            active_until,
            urgent_until,
            turns,
            holder,
        })
    }

    /// Like [`EventStream::next`], but returns one empty batch when the cluster has not changed for `idle_after`.
    ///
    /// # Errors
    /// See [`WatchError`].
    pub async fn next(&mut self) -> Result<Batch, WatchError> {
        let batch = match self.active_until {
            None => self.events.next().await?,
            Some(until) => match TypeConfig::timeout_at(until, self.events.next()).await {
                Ok(batch) => batch?,
                Err(_) => {
                    self.active_until = None;
                    Batch::default()
                }
            },
        };

        for event in batch.events.iter().filter(|event| self.listed.iter().any(|prefix| prefix.contains(&event.key))) {
            let before = count_bytes(event.previous.as_deref());
            let after = count_bytes(event.record.as_deref());
            self.bytes = (self.bytes + after).saturating_sub(before);
        }

        if batch.events.iter().any(|event| (self.is_woken_by)(&event.key)) {
            self.active_until = Some(TypeConfig::now() + self.idle_after);
        }

        Ok(batch)
    }

    /// Feeds the runner all changes up to `revision`, with consecutive writes of a key merged.
    pub(super) async fn catch_up(
        &mut self,
        runner: &mut impl ClusterRunner,
        revision: Revision,
    ) -> Result<(), WatchError> {
        while self.position() < revision {
            let mut all = Batch::default();
            while all.events.len() < MERGED_MAX
                && let Some(batch) = self.next().now_or_never().transpose()?
            {
                all.events.extend(batch.events);
                all.upto = all.upto.max(batch.upto);
            }

            runner.follow(&Batch { events: merge_versions(&all.events), ..all });
            host::yield_now().await;
        }

        Ok(())
    }

    /// The revision up to which all changes have been delivered. See [`EventStream::position`].
    #[must_use]
    pub fn position(&self) -> Revision {
        self.events.position()
    }

    /// The newest revision that this replica has made available to watches. See [`EventStream::head`].
    #[must_use]
    pub fn head(&self) -> Revision {
        self.events.head()
    }

    /// Whether the cluster has changed lately.
    pub(super) const fn is_active(&self) -> bool {
        self.active_until.is_some()
    }

    /// Ends the time in which all work counts as urgent. Called for a runner that a change caused to be loaded while
    /// this replica was a follower: the replica that led then has already reacted to that change.
    pub(super) fn end_urgency(&mut self) {
        self.urgent_until = TypeConfig::now();
    }

    /// Whether the cluster is small, and has not changed lately.
    #[must_use]
    pub const fn is_idle(&self) -> bool {
        !self.is_active() && self.bytes <= IDLE_BYTES_MAX
    }

    /// Waits for a `Turn`. The future holds a place in the queue of waiters, so it has to be polled until it completes.
    pub fn take_turn(&self) -> BoxFuture<'static, Turn> {
        let turns = (TypeConfig::now() >= self.urgent_until).then(|| Arc::clone(&self.turns));
        let holder = self.holder.clone();
        Box::pin(async move {
            let Some(turns) = turns else { return Turn { _claim: None } };
            Turn { _claim: Some(turns.take(&holder, 1).await) }
        })
    }
}
