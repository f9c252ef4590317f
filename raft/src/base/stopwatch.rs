//! [`Stopwatch`]: how long a client's request has spent in each [`Stage`].
//!
//! It belongs to the task that serves the request, so no function has to pass it on. Other tasks measure nothing.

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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Waits for its turn.
    Queue,
    /// Receives the body from the client.
    Receive,
    /// Waits until this replica has the state that the request has to see.
    Read,
    /// Plans and checks a write.
    Admission,
    /// Waits for another service.
    Webhook,
    /// Waits for a leader, or for the answer of one of its services.
    Forward,
    /// The leader has been sent the write, and a majority stores it.
    Sync,
    /// This replica applies the write.
    Apply,
    /// Streams the response.
    Send,
    Other,
}

impl Stage {
    /// The request of this task is in this stage until the guard is dropped. A stage within another one counts for that.
    #[must_use]
    pub fn enter(self) -> Option<StageGuard> {
        Stopwatch::current()?.enter(self)
    }

    pub fn measure<T>(self, work: impl FnOnce() -> T) -> T {
        let _stage = self.enter();
        work()
    }
}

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
        (self.stage, self.since) = (stage, at.max(self.since));
    }
}

impl Stopwatch {
    #[must_use]
    pub fn start() -> Self {
        Self(Arc::new(Mutex::new(Laps { stage: Stage::Other, since: TypeConfig::now(), spent: Default::default() })))
    }

    /// That of the request which this task serves.
    #[must_use]
    pub fn current() -> Option<Self> {
        CURRENT.try_with(Clone::clone).ok().flatten()
    }

    /// Makes `stopwatch` the current one for `work`.
    pub fn scope<F: Future>(stopwatch: Option<Self>, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(stopwatch, work)
    }

    /// As [`Stage::enter`], in any task.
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

    /// The time since the last switch turns out to belong to another stage.
    pub(crate) fn correct(&self, stage: Stage) {
        self.0.lock().stage = stage;
    }
}
