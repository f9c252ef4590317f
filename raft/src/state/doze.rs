//! Lets a watcher *doze*: while events come often that it does not need at once, only *urgent* events wake its thread.
//! A dozing watcher still receives every event, in order and at most [`DOZE`] late.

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

const DOZE: Duration = Duration::from_millis(500);
/// A watcher is also woken after events of this size, so that it finds them in memory.
const UNREAD_BYTES_MAX: usize = 1 << 20;

/// The dozing watchers of one filter.
#[derive(Default)]
pub(super) struct Dozers(Mutex<Vec<Dozer>>);

struct Dozer {
    is_urgent: IsUrgent,
    unread_bytes: usize,
    /// Dropping it wakes the watcher.
    wake: oneshot::Sender<()>,
}

impl Dozers {
    /// Wakes the watchers that need to read now that `event`, which takes `bytes` of memory, is published.
    pub(super) fn note_event(&self, event: &Event, bytes: usize) {
        self.0.lock().retain_mut(|dozer| {
            dozer.unread_bytes += bytes;
            dozer.unread_bytes < UNREAD_BYTES_MAX && !(dozer.is_urgent)(event)
        });
    }
}

/// Decides when one watcher dozes.
pub(super) struct Doze {
    is_urgent: IsUrgent,
    /// When the watcher last received a batch, if none of its events was urgent.
    disturbed_at: Option<Instant>,
    until: Option<Instant>,
}

impl Doze {
    pub(super) const fn new(is_urgent: IsUrgent) -> Self {
        Self { is_urgent, disturbed_at: None, until: None }
    }

    /// Notes a batch that the watcher receives. A single batch without urgent events begins no doze, whose end would only
    /// wake the watcher once more.
    pub(super) fn note_batch<'a>(&mut self, mut events: impl Iterator<Item = &'a Event>) {
        if events.any(self.is_urgent) {
            *self = Self::new(self.is_urgent);
            return;
        }

        let now = TypeConfig::now();
        let is_frequent = self.until.is_some() || self.disturbed_at.is_some_and(|at| now < at + DOZE);
        self.until = is_frequent.then(|| now + DOZE);
        self.disturbed_at = Some(now);
    }

    /// Notes that the watcher has found no event and waits for any.
    pub(super) const fn end(&mut self) {
        self.until = None;
    }

    /// Returns what the watcher waits for if it dozes. Events count from this call on.
    pub(super) fn begin(&self, dozers: &Dozers) -> Option<BoxFuture<'static, ()>> {
        let until = self.until?;
        if until <= TypeConfig::now() {
            return None;
        }

        let (wake, woken) = oneshot::channel();
        let mut dozers = dozers.0.lock();
        dozers.retain(|dozer| !dozer.wake.is_closed());
        dozers.push(Dozer { is_urgent: self.is_urgent, unread_bytes: 0, wake });
        Some(Box::pin(async move { drop(TypeConfig::timeout_at(until, woken).await) }))
    }
}
