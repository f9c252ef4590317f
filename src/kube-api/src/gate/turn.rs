//! [`Turn`]: the right of a step, which is one poll of a request's future, to use its thread.
//!
//! Long work runs on *worker* threads, of which only a limited number may run at once. Long work takes turns even
//! though it is not asynchronous: its thread sleeps while another thread has the turn. A *claim* is one slot of a
//! limited number, such as the number of running workers.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::{Duration, Instant};

use quilt_shares::{Claim, Holder};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;

use super::Gate;

/// Work that has given up its turn goes on after this time even if it has not got a turn again, because it may hold a
/// lock that the running work waits for.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long to block in `block_in_place`, so that another thread has time to take over this thread's tasks. If the call
/// returns before that, Tokio gives the tasks back to this thread.
const HANDOVER: Duration = Duration::from_micros(500);

/// The kinds of threads that a step can run on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lane {
    /// The thread that serves the request's connection.
    #[default]
    Serving,
    /// A worker for requests that are probably short, but whose tenant has much long work. These workers are separate,
    /// so that such requests do not wait for the long work.
    Quick,
    /// A worker for long work.
    Long,
}

/// The claims of a step on its thread. The default is for a step on a thread that serves connections.
#[derive(Default)]
pub(super) struct Turn {
    worker: Option<Claim>,
    /// Where the step began.
    pub(super) lane: Lane,
    /// A claim that lets the step keep its thread while another thread takes over that thread's other work.
    spare_thread: Option<Claim>,
}

impl Turn {
    pub(super) const fn for_worker(worker: Claim, lane: Lane) -> Self {
        Self { worker: Some(worker), lane, spare_thread: None }
    }

    /// Gives the other tasks of a thread that serves connections to a new thread. The current thread then counts as a
    /// worker.
    pub(super) fn free_serving_thread(&mut self, gate: &Gate, holder: &Holder) {
        if self.lane != Lane::Serving || gate.threads.is_none() {
            return;
        }

        let flavor = Handle::try_current().map(|runtime| runtime.runtime_flavor());
        if !matches!(flavor, Ok(RuntimeFlavor::MultiThread)) {
            return;
        }
        let has_spare_thread = self.take_spare_thread(gate, holder);
        if !has_spare_thread {
            return;
        }

        block_in_place(|| std::thread::sleep(HANDOVER));
        self.worker.get_or_insert_with(|| overdraw_worker(gate, holder));
    }

    /// Goes to the end of the queue for long work, if other work may need the turn.
    pub(super) fn let_others_go_first(&mut self, gate: &Gate, holder: &Holder) {
        let is_awaited = gate.workers.is_awaited() || self.lane == Lane::Quick;
        if self.worker.is_none() || !is_awaited {
            return;
        }
        let has_spare_thread = self.take_spare_thread(gate, holder);
        if !has_spare_thread {
            return;
        }

        self.worker = None;
        let worker = block_in_place(|| block_on(gate.workers.take(holder, 1), PAUSE_MAX));
        self.worker = Some(worker.unwrap_or_else(|| overdraw_worker(gate, holder)));
    }

    /// Sleeps for `time` and returns true. Returns false at once if sleeping would keep the requests of other tenants
    /// waiting.
    pub(super) fn try_sleep(&mut self, gate: &Gate, holder: &Holder, time: Duration) -> bool {
        self.free_serving_thread(gate, holder);
        if self.worker.is_none() {
            return false;
        }

        block_in_place(|| std::thread::sleep(time));
        true
    }

    fn take_spare_thread(&mut self, gate: &Gate, holder: &Holder) -> bool {
        if self.spare_thread.is_none() {
            self.spare_thread = gate.paused.take_if_free(holder, 1);
        }
        self.spare_thread.is_some()
    }
}

/// Claims a worker even if none is free.
fn overdraw_worker(gate: &Gate, holder: &Holder) -> Claim {
    let mut worker = gate.workers.begin_claim(holder);
    worker.overdraw(1);
    worker
}

/// Waits for a future that needs no runtime. Returns `None` if the future is not ready within `timeout`.
fn block_on<T>(future: impl Future<Output = T>, timeout: Duration) -> Option<T> {
    let until = Instant::now() + timeout;
    let waker = Waker::from(Arc::new(Unparker(std::thread::current())));
    let mut future = pin!(future);

    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Some(output);
        }
        std::thread::park_timeout(until.checked_duration_since(Instant::now())?);
    }
}

struct Unparker(Thread);

impl Wake for Unparker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
