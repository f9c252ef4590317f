//! [`Stage`]: one part of a load, with its own objects and its own history. All its objects are watched, and at its end
//! everything is listed once more. A long run is a sequence of stages, so that its memory does not grow.
//!
//! The *history* records all requests and watches for the *oracle*, the consistency checker. A *step* is one action of
//! a client. A *collection* is a set of objects of one kind. A *pinned* watch always uses the same replica, and a
//! *roaming* watch picks a random replica for each connection.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::future::join_all;
use quilt_test_support::Rng;
use reqwest::Method;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::session::{As, Call, Session};
use super::shape::Shape;
use super::watcher::{WatchPlan, Watcher, listed};
use crate::history::{
    Collection, Freshness, History, Outcome, Page, Reader, Recorder, Recording, Request, Revision, Seen, Selector,
    Writers,
};

/// The longest time for watches to catch up after the last write.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(45);

/// The time limit of a request that deletes a finished stage's objects.
const CLEAR_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest wait for a bookmark after the final lists.
const BOOKMARK_TIMEOUT: Duration = Duration::from_secs(12);

/// The last list of a collection through one replica.
#[derive(Debug)]
struct FinalList {
    revision: Revision,
    items: Vec<Seen>,
}

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A collection that the stage watches.
#[derive(Debug, Clone)]
pub(super) struct Watched {
    pub(super) id: u16,
    pub(super) path: String,
    pub(super) shape: Shape,
    pub(super) who: As,
}

/// A watcher's task, and what the stage needs to wait for it.
#[derive(Debug)]
struct RunningWatch {
    plan: WatchPlan,
    recording: Recording,
    /// The highest revision that the watch has reached.
    position: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

impl RunningWatch {
    fn has_reached(&self, revision: Revision) -> bool {
        self.position.load(Ordering::Relaxed) >= revision
    }
}

#[derive(Debug)]
pub(super) struct Stage {
    /// The part of its objects' names that makes them unique.
    pub(super) tag: String,
    pub(super) recorder: Recorder,
    /// The number of values that have been given out.
    values: AtomicU64,
    /// The number of unfinished steps.
    under_way: AtomicUsize,
    /// What the clients remember between steps, such as the last revision or the id of an object, keyed by name.
    known: Mutex<BTreeMap<String, String>>,
    collections: Mutex<Vec<Watched>>,
    watches: Mutex<Vec<RunningWatch>>,
    /// Set at the end of the stage, when the watchers that read slowly on purpose must stop pausing and catch up.
    hurry: watch::Sender<bool>,
}

/// Keeps a stage open while one of its steps runs.
#[derive(Debug)]
pub(super) struct StepGuard(Arc<Stage>);

impl Drop for StepGuard {
    fn drop(&mut self) {
        self.0.under_way.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Stage {
    pub(super) fn new(tag: String, seed: u64) -> Self {
        Self {
            tag,
            recorder: Recorder::new(seed),
            values: AtomicU64::new(0),
            under_way: AtomicUsize::new(0),
            known: Mutex::default(),
            collections: Mutex::default(),
            watches: Mutex::default(),
            hurry: watch::Sender::new(false),
        }
    }

    pub(super) fn step(self: &Arc<Self>) -> StepGuard {
        self.under_way.fetch_add(1, Ordering::Relaxed);
        StepGuard(Arc::clone(self))
    }

    /// Returns a value that no other write of the run has.
    pub(super) fn value(&self) -> String {
        format!("{}-v{}", self.tag, self.values.fetch_add(1, Ordering::Relaxed))
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn learn(&self, name: &str, what: String) {
        self.known().insert(name.to_owned(), what);
    }

    pub(super) fn forget(&self, name: &str) {
        self.known().remove(name);
    }

    pub(super) fn recall(&self, name: &str) -> Option<String> {
        self.known().get(name).cloned()
    }

    /// Returns the number of remembered keys with this prefix.
    pub(super) fn count(&self, prefix: &str) -> usize {
        self.known().keys().filter(|name| name.starts_with(prefix)).count()
    }

    /// Returns a random remembered key with this prefix, and its value.
    pub(super) fn pick(&self, prefix: &str, rng: &mut Rng) -> Option<(String, String)> {
        let known = self.known();
        let all: Vec<_> = known.iter().filter(|(name, _)| name.starts_with(prefix)).collect();
        let index = usize::try_from(rng.below(all.len() as u64)).ok()?;
        all.get(index).map(|(name, what)| ((*name).clone(), (*what).clone()))
    }

    /// Adds a collection and returns its index. It gets one pinned watch through each replica, and one that roams
    /// between replicas.
    pub(super) fn collection(
        &self,
        sessions: &[Session],
        path: &str,
        shape: Shape,
        writers: Writers,
        who: &As,
        rng: &mut Rng,
    ) -> u16 {
        let id = self.recorder.collection(Collection { path: path.to_owned(), writers });
        let watched = Watched { id, path: path.to_owned(), shape, who: who.clone() };
        self.collections.lock().unwrap_or_else(PoisonError::into_inner).push(watched.clone());

        let replica_indexes = sessions.first().map_or(0..0, Session::replica_indexes);
        for replica_index in replica_indexes {
            self.watch(rng.one(sessions), &watched, WatchSettings { replica_index, ..WatchSettings::PINNED }, rng);
        }
        self.watch(rng.one(sessions), &watched, WatchSettings::ROAMING, rng);
        id
    }

    /// Watches a collection with these settings.
    pub(super) fn watch(&self, session: &Session, watched: &Watched, settings: WatchSettings, rng: &mut Rng) {
        let plan = WatchPlan {
            path: watched.path.clone(),
            collection: watched.id,
            shape: watched.shape,
            who: watched.who.clone(),
            selector: settings.selector,
            reader: settings.reader,
            replica_index: settings.replica_index,
            initial: settings.initial,
            seconds: settings.seconds,
        };

        let rng = Rng::new(rng.draw());
        let watcher = Watcher::new(session.clone(), &self.recorder, plan, rng, self.hurry.subscribe());

        let plan = watcher.plan().clone();
        let recording = watcher.recording();
        let position = watcher.position();
        let task = tokio::spawn(watcher.run());
        let watches = RunningWatch { plan, recording, position, task };
        self.watches.lock().unwrap_or_else(PoisonError::into_inner).push(watches);
    }

    pub(super) fn watched(&self) -> Vec<Watched> {
        self.collections.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Waits until no step is unfinished, or for `timeout`.
    pub(super) async fn quiet(&self, timeout: Duration) {
        let started = Instant::now();
        while self.under_way.load(Ordering::Relaxed) > 0 && started.elapsed() < timeout {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Lists everything through every replica, waits for all watches to catch up, and returns the history.
    pub(super) async fn close(&self, sessions: &[Session]) -> History {
        self.hurry.send_replace(true);
        let (lists, silent) = self.list_everything(sessions).await;

        let watches = std::mem::take(&mut *self.watches.lock().unwrap_or_else(PoisonError::into_inner));
        wait_for_watches(&watches, &lists, &silent).await;

        for running in watches {
            running.task.abort();
            let _aborted = running.task.await;
            running.recording.leave();
        }
        self.recorder.finish()
    }

    /// Lists every collection through every replica. Returns the list with the lowest revision of each collection, and
    /// the indexes of the replicas that did not answer.
    async fn list_everything(&self, sessions: &[Session]) -> (BTreeMap<u16, FinalList>, BTreeSet<usize>) {
        let mut oldest: BTreeMap<u16, FinalList> = BTreeMap::new();
        let mut silent = BTreeSet::new();
        let Some(session) = sessions.first() else { return (oldest, silent) };

        let collections = self.watched();
        let asked = collections
            .iter()
            .flat_map(|watched| session.replica_indexes().map(move |replica_index| (watched, replica_index)));
        let asking = asked.map(async |(watched, replica_index)| {
            (watched, replica_index, self.list_until_answered(session, watched, replica_index).await)
        });

        for (watched, replica_index, list) in join_all(asking).await {
            let Some(list) = list else {
                silent.insert(replica_index);
                let about =
                    format!("final list of {} through replica {}", watched.path, session.replica(replica_index));
                self.recorder.note(&about, "not answered".into());
                continue;
            };
            if oldest.get(&watched.id).is_none_or(|known| list.revision < known.revision) {
                oldest.insert(watched.id, list);
            }
        }

        (oldest, silent)
    }

    /// Deletes the objects of a finished stage at these paths, as far as possible.
    pub(super) async fn clear(&self, session: &Session, paths: &[(As, String)]) {
        for (who, path) in paths {
            for replica_index in session.replica_indexes() {
                let call = Call::new(who.clone(), Method::DELETE, path);
                let answer = session.request(replica_index, &call).timeout(CLEAR_TIMEOUT).send().await;
                if answer.is_ok_and(|answer| answer.status().is_success() || answer.status().as_u16() == 404) {
                    break;
                }
            }
        }
    }

    /// Lists a collection through one replica, with retries. Returns `None` if the replica never answers.
    async fn list_until_answered(
        &self,
        session: &Session,
        watched: &Watched,
        replica_index: usize,
    ) -> Option<FinalList> {
        let started = Instant::now();
        while started.elapsed() < CATCH_UP_TIMEOUT {
            let request = Request::List {
                collection: watched.id,
                selector: None,
                freshness: Freshness::Latest,
                page: Page::Whole,
            };
            let call = Call::new(watched.who.clone(), Method::GET, &watched.path);
            let shape = watched.shape;
            let answer = session.ask(&self.recorder, replica_index, call, request, |body| listed(shape, body)).await;
            if let Outcome::Items { revision, items, .. } = answer.outcome {
                return Some(FinalList { revision, items });
            }
            tokio::time::sleep(POLL_INTERVAL * 4).await;
        }
        None
    }
}

/// Waits until the watches have caught up with the final `lists`, or for a time limit. `silent` has the indexes of the
/// replicas that do not answer.
async fn wait_for_watches(watches: &[RunningWatch], lists: &BTreeMap<u16, FinalList>, silent: &BTreeSet<usize>) {
    // Each watch must reach the newest listed object that it selects.
    let mut targets = Vec::new();
    for running in watches {
        let plan = &running.plan;
        // A watch through a replica that does not answer cannot catch up.
        let excused = match plan.reader {
            Reader::Pinned => silent.contains(&plan.replica_index),
            Reader::Roaming | Reader::Slow => !silent.is_empty(),
        };
        if excused {
            continue;
        }

        let Some(list) = lists.get(&plan.collection) else { continue };
        let selected = list
            .items
            .iter()
            .filter(|seen| plan.selector.as_ref().is_none_or(|selector| selector.chooses(&seen.name, &seen.group)));
        if let Some(awaited) = selected.map(|seen| seen.revision).max() {
            running.recording.awaits(awaited);
            targets.push((running, awaited));
        }
    }

    // The oracle can check a list only if a watch has reached the list's revision. So wait until one unfiltered watch
    // of each collection has. If no event has that revision, the watch gets there with its next bookmark.
    let is_covered = |collection: u16, list: &FinalList| {
        let mut unfiltered =
            watches.iter().filter(|running| running.plan.collection == collection && running.plan.selector.is_none());
        unfiltered.any(|running| running.has_reached(list.revision))
    };
    let started = Instant::now();
    while !lists.iter().all(|(collection, list)| is_covered(*collection, list)) && started.elapsed() < BOOKMARK_TIMEOUT
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    while targets.iter().any(|(running, awaited)| !running.has_reached(*awaited))
        && started.elapsed() < CATCH_UP_TIMEOUT
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// How a collection is watched.
#[derive(Debug, Clone)]
pub(super) struct WatchSettings {
    pub(super) selector: Option<Selector>,
    pub(super) reader: Reader,
    /// The replica of a pinned watch.
    pub(super) replica_index: usize,
    /// Whether each connection starts with the initial events.
    pub(super) initial: bool,
    /// The longest time of a connection, in seconds.
    pub(super) seconds: Option<u64>,
}

impl WatchSettings {
    /// One connection for as long as possible.
    pub(super) const PINNED: Self =
        Self { selector: None, reader: Reader::Pinned, replica_index: 0, initial: false, seconds: None };
    /// Many short connections through changing replicas.
    pub(super) const ROAMING: Self =
        Self { selector: None, reader: Reader::Roaming, replica_index: 0, initial: false, seconds: Some(8) };
}
