//! [`Stopwatch`]: how long a client's request has spent in each [`Stage`].
//!
//! The stopwatch is a task-local of the task that serves the request, so no function has to pass it on. Other tasks
//! measure nothing.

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
    /// The request waits in a queue before it is served.
    Queue,
    /// The body arrives from the client.
    Receive,
    /// The request waits until this replica has the state that it has to see.
    Read,
    /// A write is planned and checked.
    Admission,
    /// The request waits for another service.
    Webhook,
    /// The request waits for a leader, or for the answer to a call that only the leader can serve.
    Forward,
    /// The write has been sent to the leader, and the request waits until a majority has stored it.
    Sync,
    /// This replica applies the write.
    Apply,
    /// The response is streamed.
    Send,
    Other,
}

impl Stage {
    /// Puts the request of this task into this stage until the guard is dropped. Inside another stage this does
    /// nothing: the time counts for the outer stage.
    #[must_use]
    pub fn enter(self) -> Option<StageGuard> {
        Stopwatch::current()?.enter(self)
    }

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

#[derive(Clone)]
pub struct Stopwatch(Arc<Mutex<Laps>>);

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

    /// Attributes the time since the last change of stage to `stage`.
    pub(crate) fn correct(&self, stage: Stage) {
        self.0.lock().stage = stage;
    }
}
