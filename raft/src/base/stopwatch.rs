//! [`Stopwatch`]: measures how long a client's API request spends in each [`Stage`], so that the log can say where the
//! time of a request went.
//!
//! The stopwatch is a task-local of the task that serves the request, so no function has to pass it on. In a task
//! without a stopwatch, entering a stage does nothing. A request is in exactly one stage at a time.

use std::sync::Arc;
use std::time::Duration;

use openraft::Instant as _;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;

use crate::base::types::TypeConfig;

type Instant = openraft::alias::InstantOf<TypeConfig>;

tokio::task_local! {
    static CURRENT: Option<Stopwatch>;
}

/// What a request is doing or waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The request waits until this replica has capacity or a thread for it.
    Queue,
    /// The body arrives from the client.
    Receive,
    /// The request waits until the state on this replica is new enough for the read.
    Read,
    /// The changes of a write are computed from the current state, and validated.
    Admission,
    /// The request waits for an admission or conversion webhook, or for an external login service.
    Webhook,
    /// The request waits for a leader, or for the answer to a call that only the leader can serve.
    Forward,
    /// The write has been sent to the leader, and the request waits until a majority has stored it.
    Sync,
    /// This replica applies the committed write to its state.
    Apply,
    /// The response is streamed to the client.
    Send,
    /// The request is in none of the stages above. It starts in this stage, and returns to it when another stage ends.
    Other,
}

impl Stage {
    /// Puts the request that the current task serves into this stage until the guard is dropped.
    ///
    /// Returns `None` if the task has no stopwatch, or if the request is already in a stage other than `Other`. The
    /// time then keeps counting for that stage.
    #[must_use]
    pub fn enter(self) -> Option<StageGuard> {
        Stopwatch::current()?.enter(self)
    }

    /// Runs `work`, and counts its time for this stage.
    pub fn measure<T>(self, work: impl FnOnce() -> T) -> T {
        let _stage = self.enter();
        work()
    }
}

/// Ends a stage when dropped.
pub struct StageGuard(pub(crate) Stopwatch);

impl Drop for StageGuard {
    fn drop(&mut self) {
        self.0.switch(Stage::Other, TypeConfig::now());
    }
}

/// The times of one request. Clones share them.
#[derive(Clone)]
pub struct Stopwatch(Arc<Mutex<Laps>>);

/// The current stage, when it began, and the time that has been counted for each stage before that.
struct Laps {
    stage: Stage,
    since: Instant,
    spent: [Duration; Stage::Other as usize + 1],
}

impl Laps {
    fn switch(&mut self, stage: Stage, at: Instant) {
        self.spent[self.stage as usize] += at.saturating_duration_since(self.since);
        self.stage = stage;
        self.since = at.max(self.since);
    }
}

impl Stopwatch {
    #[must_use]
    pub fn start() -> Self {
        Self(Arc::new(Mutex::new(Laps { stage: Stage::Other, since: TypeConfig::now(), spent: Default::default() })))
    }

    /// The stopwatch of the request that this task serves.
    #[must_use]
    pub fn current() -> Option<Self> {
        CURRENT.try_with(Clone::clone).ok().flatten()
    }

    /// Makes `stopwatch` the current one for `work`.
    pub fn scope<F: Future>(stopwatch: Option<Self>, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(stopwatch, work)
    }

    /// Like [`Stage::enter`], but for this stopwatch, so that any task can call it.
    #[must_use]
    pub fn enter(self, stage: Stage) -> Option<StageGuard> {
        let mut laps = self.0.lock();
        if laps.stage != Stage::Other {
            return None;
        }

        laps.switch(stage, TypeConfig::now());
        drop(laps);
        Some(StageGuard(self))
    }

    /// Ends the current stage, and returns the time since the start.
    pub fn stop(&self) -> Duration {
        let mut laps = self.0.lock();
        laps.switch(Stage::Other, TypeConfig::now());
        laps.spent.iter().sum()
    }

    #[must_use]
    pub fn spent(&self, stage: Stage) -> Duration {
        self.0.lock().spent[stage as usize]
    }

    pub(crate) fn switch(&self, stage: Stage, at: Instant) {
        self.0.lock().switch(stage, at);
    }

    /// Replaces the current stage by `stage` retroactively: the time since the current stage began counts for `stage`.
    pub(crate) fn correct(&self, stage: Stage) {
        self.0.lock().stage = stage;
    }
}
