//! Lets a watcher *pause*: while events come often that it does not need at once, only *urgent* events wake its thread.
//! A paused watcher still receives every event, in order and at most [`PAUSE`] late.

use std::time::Duration;

use futures::future::BoxFuture;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use quilt_proto::Event;
use tokio::sync::oneshot;

use crate::base::types::TypeConfig;

type Instant = openraft::alias::InstantOf<TypeConfig>;

/// Whether a watcher needs an event at once. It runs while entries are applied, so it must be fast.
pub(crate) type IsUrgent = fn(&Event) -> bool;

const PAUSE: Duration = Duration::from_millis(500);
/// A watcher is also woken after events of this size, so that it finds them in memory.
const UNREAD_BYTES_MAX: usize = 1 << 20;

/// The paused watchers of one filter.
#[derive(Default)]
pub(super) struct PausedWatchers(Mutex<Vec<PausedWatcher>>);

struct PausedWatcher {
    is_urgent: IsUrgent,
    unread_bytes: usize,
    /// Dropping it wakes the watcher.
    wake: oneshot::Sender<()>,
}

impl PausedWatchers {
    /// Wakes the watchers that need to read now that `event`, which takes `bytes` of memory, is published.
    pub(super) fn note_event(&self, event: &Event, bytes: usize) {
        self.0.lock().retain_mut(|watcher| {
            watcher.unread_bytes += bytes;
            watcher.unread_bytes < UNREAD_BYTES_MAX && !(watcher.is_urgent)(event)
        });
    }
}

/// Decides when one watcher pauses.
pub(super) struct Pause {
    is_urgent: IsUrgent,
    /// When the watcher last received a batch, if none of its events was urgent.
    disturbed_at: Option<Instant>,
    until: Option<Instant>,
}

impl Pause {
    pub(super) const fn new(is_urgent: IsUrgent) -> Self {
        Self { is_urgent, disturbed_at: None, until: None }
    }

    /// Notes a batch that the watcher receives. A single batch without urgent events begins no pause, whose end would only
    /// wake the watcher once more.
    pub(super) fn note_batch<'a>(&mut self, mut events: impl Iterator<Item = &'a Event>) {
        if events.any(self.is_urgent) {
            *self = Self::new(self.is_urgent);
            return;
        }

        let now = TypeConfig::now();
        let is_frequent = self.until.is_some() || self.disturbed_at.is_some_and(|at| now < at + PAUSE);
        self.until = is_frequent.then(|| now + PAUSE);
        self.disturbed_at = Some(now);
    }

    /// Notes that the watcher has found no event and waits for any.
    pub(super) const fn end(&mut self) {
        self.until = None;
    }

    /// Returns what the watcher waits for if it pauses. Events count from this call on.
    pub(super) fn begin(&self, paused: &PausedWatchers) -> Option<BoxFuture<'static, ()>> {
        let until = self.until?;
        if until <= TypeConfig::now() {
            return None;
        }

        let (wake, woken) = oneshot::channel();
        let mut paused = paused.0.lock();
        paused.retain(|watcher| !watcher.wake.is_closed());
        paused.push(PausedWatcher { is_urgent: self.is_urgent, unread_bytes: 0, wake });
        Some(Box::pin(async move { drop(TypeConfig::timeout_at(until, woken).await) }))
    }
}
