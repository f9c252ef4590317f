//! The audit log of the Kubernetes API and the Quilt API: who sent which request, from where, and with which outcome.
//! This module decides what to record and hides secrets; the server writes the events to a file.
//!
//! Requests only put their event into a bounded queue. What happens while events cannot be written is the operator's
//! choice: [`Mode`].

mod event;
mod pending_event;
mod policy;
mod redact;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, RwLock};
use tokio::sync::Notify;

pub use self::event::Event;
pub use self::policy::Policy;
use self::policy::{Action, Decision};
pub(crate) use self::redact::hide_credential;
pub use crate::access::audit::pending_event::PendingEvent;
use crate::http::problem::Problem;

/// The most events in the queue, as in kube-apiserver.
pub const EVENTS_MAX: usize = 10_000;
/// The most memory of the events in the queue.
const BYTES_MAX: usize = 32 << 20;
/// How long a request waits for room in the queue.
const ROOM_TIMEOUT: Duration = Duration::from_secs(10);

/// The behaviour of requests when events cannot be written fast enough, or at all. The names are those of
/// kube-apiserver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// Requests never wait. Events that find the queue full are lost, and counted.
    #[default]
    Batch,
    /// Requests wait for room in the queue. Events are only lost when writing fails.
    Blocking,
    /// Requests wait for room in the queue, and are refused while writing fails.
    BlockingStrict,
}

/// The audit policy, and the queue between requests and the writer, which is the thread that writes the log.
#[derive(Debug)]
pub struct Audit {
    mode: Mode,
    policy: RwLock<Arc<Policy>>,
    queue: Mutex<Queue>,
    /// Wakes the writer.
    filled: Condvar,
    /// Wakes requests that wait for room.
    room: Notify,
}

#[derive(Debug, Default)]
struct Queue {
    events: VecDeque<Box<Event>>,
    bytes: usize,
    is_closed: bool,
    /// The number of events that were lost since the last event that was written.
    lost: u64,
    /// Why the last event could not be written.
    failure: Option<String>,
}

impl Queue {
    fn is_full(&self) -> bool {
        self.events.len() >= EVENTS_MAX || self.bytes >= BYTES_MAX
    }
}

/// The next task of the writer.
#[derive(Debug)]
pub enum Next {
    Write(Box<Event>),
    /// Nothing was recorded for a while.
    Idle,
    /// All events were taken, and there will be no more.
    Closed,
}

impl Audit {
    #[must_use]
    pub fn new(policy: Policy, mode: Mode) -> Arc<Self> {
        Arc::new(Self {
            mode,
            policy: RwLock::new(Arc::new(policy)),
            queue: Mutex::default(),
            filled: Condvar::new(),
            room: Notify::new(),
        })
    }

    #[must_use]
    pub const fn mode(&self) -> Mode {
        self.mode
    }

    /// Replaces the policy. Requests that have begun keep the decision of the old policy.
    pub fn set_policy(&self, policy: Policy) {
        *self.policy.write() = Arc::new(policy);
    }

    fn decide(&self, user: Option<(&str, &[String])>, action: &Action) -> Decision {
        let policy = Arc::clone(&self.policy.read());
        policy.decide(user, action)
    }

    /// Waits for room in the queue, if the mode says so.
    ///
    /// # Errors
    /// 503 when the mode refuses requests that cannot be recorded.
    pub async fn admit(&self) -> Result<(), Problem> {
        if self.mode == Mode::Batch {
            return Ok(());
        }

        loop {
            let room = self.room.notified();
            let is_full = self.queue.lock().is_full();
            if !is_full {
                break;
            }

            let has_timed_out = tokio::time::timeout(ROOM_TIMEOUT, room).await.is_err();
            if has_timed_out {
                break;
            }
        }

        let queue = self.queue.lock();
        if self.mode == Mode::BlockingStrict && (queue.failure.is_some() || queue.is_full()) {
            return Err(Problem::unavailable(
                "the audit log of this replica cannot be written, and its mode blocking-strict refuses requests that it \
                 cannot record; nothing was done",
            ));
        }
        Ok(())
    }

    /// Puts an event into the queue, or counts it as lost.
    pub fn record(&self, event: Event) {
        let mut queue = self.queue.lock();
        // In the blocking modes the queue may exceed its limit. Each request has already waited for room in `admit`, so
        // the excess is bounded.
        if queue.is_closed || self.mode == Mode::Batch && queue.is_full() {
            queue.lost += 1;
            return;
        }

        queue.bytes += event.bytes();
        queue.events.push_back(Box::new(event));
        drop(queue);
        self.filled.notify_one();
    }

    /// Takes the oldest event. Blocks the thread of the writer for at most `timeout`.
    #[must_use]
    pub fn next(&self, timeout: Duration) -> Next {
        let mut queue = self.queue.lock();
        if queue.events.is_empty() && !queue.is_closed {
            self.filled.wait_for(&mut queue, timeout);
        }

        let Some(event) = queue.events.pop_front() else {
            return if queue.is_closed { Next::Closed } else { Next::Idle };
        };

        queue.bytes = queue.bytes.saturating_sub(event.bytes());
        if !queue.is_full() {
            self.room.notify_waiters();
        }
        Next::Write(event)
    }

    /// Notes that the writer has written an event, which reported that `lost` events were lost before it.
    pub fn written(&self, lost: u64) {
        let mut queue = self.queue.lock();
        queue.failure = None;
        queue.lost = queue.lost.saturating_sub(lost);
    }

    /// Notes that the writer could not write an event, and whether that event is lost.
    pub fn failed(&self, problem: String, is_lost: bool) {
        let mut queue = self.queue.lock();
        queue.failure = Some(problem);
        queue.lost += u64::from(is_lost);
    }

    /// Returns how many events were lost since the last event that was written.
    #[must_use]
    pub fn lost(&self) -> u64 {
        self.queue.lock().lost
    }

    /// Returns why events are being lost or requests refused, if they are.
    #[must_use]
    pub fn alarm(&self) -> Option<String> {
        let queue = self.queue.lock();
        let lost = queue.lost;
        match &queue.failure {
            Some(problem) if self.mode == Mode::BlockingStrict => {
                Some(format!("the audit log cannot be written, so requests are refused: {problem}"))
            }
            Some(problem) => Some(format!("the audit log cannot be written, {lost} events are lost: {problem}")),
            None if lost > 0 => {
                Some(format!("the audit log was written too slowly, or not at all: {lost} events are lost"))
            }
            None => None,
        }
    }

    /// Whether the writer has to end.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.queue.lock().is_closed
    }

    /// Ends the writer once it has written all events.
    pub fn close(&self) {
        self.queue.lock().is_closed = true;
        self.filled.notify_all();
    }
}
