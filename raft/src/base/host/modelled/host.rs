//! [`Host`]: a simulated machine that runs one replica. The host's tasks end together when the host is killed, do not
//! run while it is paused, and read the host's own clocks.
//!
//! *True time* is the virtual time of the simulation, from which a host's clocks may deviate. A host is *starved* while
//! its tasks have to wait for a CPU.

use std::any::Any;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::executor::{self, Sleep, Work, now_ns, sleep};
use super::world::draw;

thread_local! {
    static CURRENT: RefCell<Option<Host>> = const { RefCell::new(None) };
}

/// One machine from start to end; a restarted machine is a new `Host`.
#[derive(Clone)]
pub struct Host {
    state: Arc<HostState>,
}

struct HostState {
    id: u64,
    dead: AtomicBool,
    paused: AtomicBool,
    /// Whether the disk hangs: every thread that uses the disk waits for ever.
    hangs: AtomicBool,
    /// Whether writes stall: a large write to the state never ends.
    stalls: AtomicBool,
    /// How fast the host's monotonic clock runs, in parts per million above true time.
    drift_ppm: AtomicI64,
    /// How far the host's wall clock is ahead.
    wall_offset_ms: AtomicI64,
    /// The longest that a task waits for a CPU, in microseconds; 0 on a host with idle CPUs.
    starved_us: AtomicU64,
    time_slice: Mutex<TimeSlice>,
    tasks: Mutex<Tasks>,
}

/// The thread that a task would run on. Only the thread of the watchdog, which detects a stuck replica, keeps running
/// while the disk hangs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Thread {
    Any,
    Watchdog,
}

/// The next time slice of the replica's thread, in virtual nanoseconds.
#[derive(Clone, Copy, Default)]
struct TimeSlice {
    from: u64,
    to: u64,
}

/// How long a thread keeps a CPU that others wait for.
const SLICE_NS: u64 = 3_000_000;

#[derive(Default)]
struct Tasks {
    next: u64,
    slots: BTreeMap<u64, Arc<Slot>>,
}

#[derive(Default)]
struct Slot {
    work: Mutex<Option<Work>>,
    waker: Mutex<Option<Waker>>,
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "host {}", self.state.id)
    }
}

impl PartialEq for Host {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.state, &other.state)
    }
}

/// Makes a host the current one until dropped.
struct Entered(Option<Host>);

fn enter(host: &Host) -> Entered {
    Entered(CURRENT.with(|current| current.borrow_mut().replace(host.clone())))
}

impl Drop for Entered {
    fn drop(&mut self) {
        CURRENT.with(|current| *current.borrow_mut() = self.0.take());
    }
}

impl Host {
    /// A running machine with correct clocks.
    #[must_use]
    pub fn new(id: u64) -> Self {
        let state = HostState {
            id,
            dead: AtomicBool::new(false),
            paused: AtomicBool::new(false),
            hangs: AtomicBool::new(false),
            stalls: AtomicBool::new(false),
            drift_ppm: AtomicI64::new(0),
            wall_offset_ms: AtomicI64::new(0),
            starved_us: AtomicU64::new(0),
            time_slice: Mutex::default(),
            tasks: Mutex::default(),
        };
        Self { state: Arc::new(state) }
    }

    /// The host whose task is running; `None` in the simulation's own tasks.
    #[must_use]
    pub fn current() -> Option<Self> {
        CURRENT.with(|current| current.borrow().clone())
    }

    /// The id of the replica on this host.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.state.id
    }

    #[must_use]
    pub fn is_dead(&self) -> bool {
        self.state.dead.load(Ordering::Relaxed)
    }

    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.is_blocked(Thread::Any)
    }

    fn is_blocked(&self, thread: Thread) -> bool {
        self.state.paused.load(Ordering::Relaxed) || thread == Thread::Any && self.state.hangs.load(Ordering::Relaxed)
    }

    /// Stops all tasks except the watchdog permanently, as a disk does whose reads hang.
    pub fn hang(&self) {
        self.state.hangs.store(true, Ordering::Relaxed);
    }

    /// Makes every apply on a blocking thread wait for ever, as in a write stall of RocksDB. The Raft thread keeps
    /// running.
    pub fn stall(&self) {
        self.state.stalls.store(true, Ordering::Relaxed);
    }

    #[must_use]
    pub fn is_stalled(&self) -> bool {
        self.state.stalls.load(Ordering::Relaxed)
    }

    /// Sets the drift of the host's monotonic clock. Must be called before anything runs on the host, because a
    /// monotonic clock never jumps.
    pub fn set_drift_ppm(&self, ppm: i64) {
        self.state.drift_ppm.store(ppm, Ordering::Relaxed);
    }

    /// Sets how far the host's wall clock is ahead. On a running host the clock jumps.
    pub fn set_wall_offset_ms(&self, ms: i64) {
        self.state.wall_offset_ms.store(ms, Ordering::Relaxed);
    }

    pub(super) fn wall_offset_ms(&self) -> i64 {
        self.state.wall_offset_ms.load(Ordering::Relaxed)
    }

    fn rate(&self) -> i128 {
        1_000_000 + i128::from(self.state.drift_ppm.load(Ordering::Relaxed))
    }

    /// Converts true time to the reading of the host's monotonic clock.
    pub(super) fn local_ns(&self, true_ns: u64) -> u64 {
        u64::try_from(i128::from(true_ns) * self.rate() / 1_000_000).unwrap_or(u64::MAX)
    }

    /// Converts a duration by the host's clock to true time, rounded up.
    pub(super) fn true_span_ns(&self, local_ns: u64) -> u64 {
        let rate = self.rate();
        u64::try_from((i128::from(local_ns) * 1_000_000 + rate - 1) / rate).unwrap_or(u64::MAX)
    }

    /// A handle to start tasks on this host from elsewhere.
    #[must_use]
    pub fn handle(&self) -> Handle {
        Handle { host: self.clone(), thread: Thread::Any }
    }

    pub(super) fn watchdog_handle(&self) -> Handle {
        Handle { host: self.clone(), thread: Thread::Watchdog }
    }

    /// Starts a task on this host. On a dead host the task is dropped.
    pub fn spawn<F>(&self, work: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.spawn_on(Thread::Any, work)
    }

    fn spawn_on<F>(&self, thread: Thread, work: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        let (done, output) = oneshot::channel();
        if self.is_dead() {
            return JoinHandle { output };
        }

        let slot = Arc::new(Slot::default());
        let number = {
            let mut tasks = self.state.tasks.lock();
            tasks.next += 1;
            let number = tasks.next;
            tasks.slots.insert(number, Arc::clone(&slot));
            number
        };

        *slot.work.lock() = Some(Box::pin(async move {
            // Ignore the error: the `JoinHandle` may have been dropped.
            let _ = done.send(work.await);
        }));
        executor::spawn(Box::pin(HostedTask { host: self.clone(), thread, number, slot, waiting: None }));

        JoinHandle { output }
    }

    /// Ends all tasks at their current await points. Only their destructors still run.
    pub fn kill(&self) {
        self.state.dead.store(true, Ordering::Relaxed);
        let slots = std::mem::take(&mut self.state.tasks.lock().slots);

        let _entered = enter(self);
        for slot in slots.into_values() {
            let work = slot.work.lock().take();
            drop(work);
            if let Some(waker) = slot.waker.lock().take() {
                waker.wake(); // so that the executor drops it
            }
        }
    }

    /// Suspends all tasks; wake-ups meanwhile are remembered.
    pub fn pause(&self) {
        self.state.paused.store(true, Ordering::Relaxed);
    }

    /// Resumes all tasks.
    pub fn resume(&self) {
        self.state.paused.store(false, Ordering::Relaxed);

        let slots: Vec<_> = self.state.tasks.lock().slots.values().cloned().collect();
        for slot in slots {
            let waker = slot.waker.lock().clone();
            if let Some(waker) = waker {
                waker.wake();
            }
        }
    }

    /// Makes tasks wait for a CPU before each time slice: usually up to a tenth of `most`, and one time in ten up to
    /// `most`. Zero ends the starvation.
    pub fn starve(&self, most: Duration) {
        self.state.starved_us.store(u64::try_from(most.as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    #[must_use]
    pub fn is_starved(&self) -> bool {
        self.state.starved_us.load(Ordering::Relaxed) > 0
    }

    /// Returns how long a runnable task still waits for a CPU. Draws the next time slice if the last one is over.
    fn cpu_wait(&self) -> Duration {
        let most_us = self.state.starved_us.load(Ordering::Relaxed);
        if most_us == 0 {
            return Duration::ZERO;
        }

        let now = now_ns();
        let mut slice = self.state.time_slice.lock();
        if now >= slice.to {
            let most_us = if draw(|rng| rng.below(10)) == 0 { most_us } else { most_us / 10 };
            let from = now + draw(|rng| rng.between(0, most_us)) * 1_000;
            *slice = TimeSlice { from, to: from + SLICE_NS };
        }

        Duration::from_nanos(slice.from.saturating_sub(now))
    }

    fn forget(&self, number: u64) {
        self.state.tasks.lock().slots.remove(&number);
    }
}

/// Starts tasks on a host.
#[derive(Clone, Debug)]
pub struct Handle {
    host: Host,
    thread: Thread,
}

impl Handle {
    #[must_use]
    pub const fn host(&self) -> &Host {
        &self.host
    }

    pub(crate) fn spawn<F>(&self, work: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.host.spawn_on(self.thread, work)
    }
}

/// A task on a host, as the executor sees it.
struct HostedTask {
    host: Host,
    thread: Thread,
    number: u64,
    slot: Arc<Slot>,
    /// The timer that runs while the task waits for a CPU.
    waiting: Option<Sleep>,
}

impl Future for HostedTask {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.host.is_dead() {
            return Poll::Ready(());
        }

        self.slot.waker.lock().get_or_insert_with(|| cx.waker().clone());
        if self.host.is_blocked(self.thread) {
            return Poll::Pending;
        }

        // On a starved host, wait for the next time slice.
        loop {
            if let Some(waiting) = &mut self.waiting {
                if Pin::new(waiting).poll(cx).is_pending() {
                    return Poll::Pending;
                }
                self.waiting = None;
            }
            let cpu_wait = self.host.cpu_wait();
            if cpu_wait.is_zero() {
                break;
            }
            self.waiting = Some(sleep(cpu_wait));
        }

        let Some(mut work) = self.slot.work.lock().take() else { return Poll::Ready(()) };
        let _entered = enter(&self.host);
        match catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(cx))) {
            Ok(Poll::Pending) => {
                if !self.host.is_dead() {
                    *self.slot.work.lock() = Some(work);
                }
                Poll::Pending
            }
            Ok(Poll::Ready(())) => {
                self.host.forget(self.number);
                Poll::Ready(())
            }
            Err(panic) => {
                self.host.forget(self.number);
                super::panicked(self.host.id(), &panic_message(&*panic));
                Poll::Ready(())
            }
        }
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "a panic without a message".to_owned())
}

/// The task has no result.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the task ended without a result: its host was killed, or it panicked")]
pub struct Ended;

/// Waits for a task's output. Dropping it does not stop the task.
#[derive(Debug)]
pub struct JoinHandle<T> {
    output: oneshot::Receiver<T>,
}

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, Ended>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.output).poll(cx).map(|output| output.map_err(|_| Ended))
    }
}
