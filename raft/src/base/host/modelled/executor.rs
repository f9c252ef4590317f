//! [`Executor`]: runs the tasks of a simulation on one thread, in virtual time.
//!
//! Tasks run in the order in which they were woken. When none can run, the clock jumps to the next timer, and timers
//! with the same deadline fire in the order of their creation.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

/// More polls than this at one virtual instant are a busy loop.
const POLLS_PER_INSTANT_MAX: u32 = 100_000;

pub(super) type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

thread_local! {
    static NOW_NS: Cell<u64> = const { Cell::new(0) };
    /// The counter that numbers tasks and timers. It is never reset, so that a waker or timer of an earlier simulation
    /// matches nothing.
    static LAST_NUMBER: Cell<u64> = const { Cell::new(0) };
    static RUNNABLE: RefCell<VecDeque<Arc<Task>>> = const { RefCell::new(VecDeque::new()) };
    /// The work of each task. It is `None` while the task is polled.
    static WORK: RefCell<BTreeMap<u64, Option<Work>>> = const { RefCell::new(BTreeMap::new()) };
    /// The waker of each timer, keyed by the timer's deadline and number.
    static TIMERS: RefCell<BTreeMap<(u64, u64), Waker>> = const { RefCell::new(BTreeMap::new()) };
}

fn take_number() -> u64 {
    LAST_NUMBER.replace(LAST_NUMBER.get() + 1)
}

struct Task {
    number: u64,
    is_runnable: AtomicBool,
}

impl Task {
    fn start() -> Arc<Self> {
        let task = Arc::new(Self { number: take_number(), is_runnable: AtomicBool::new(false) });
        task.wake_by_ref();
        task
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_runnable.swap(true, Ordering::Relaxed) {
            // Ignore the error: the thread-local queue is already destroyed if the thread is ending.
            let _ = RUNNABLE.try_with(|runnable| runnable.borrow_mut().push_back(Arc::clone(self)));
        }
    }
}

/// Owns the tasks and timers of this thread. A thread can have one at a time.
#[derive(Debug)]
pub(super) struct Executor(());

impl Executor {
    pub(super) fn new() -> Self {
        NOW_NS.set(0);
        Self(())
    }

    /// Runs all tasks until `main` has finished. Panics on a deadlock or a busy loop.
    pub(super) fn block_on<T>(&mut self, main: impl Future<Output = T>) -> T {
        let mut main = pin!(main);
        let main_number = Task::start().number;
        let mut polls = 0;

        loop {
            let Some(task) = RUNNABLE.with_borrow_mut(VecDeque::pop_front) else {
                fire_next_timers();
                polls = 0;
                continue;
            };

            polls += 1;
            assert!(polls <= POLLS_PER_INSTANT_MAX, "a task is in a busy loop at {} ns", now_ns());

            task.is_runnable.store(false, Ordering::Relaxed);
            let number = task.number;
            let waker = Waker::from(task);
            let context = &mut Context::from_waker(&waker);
            if number != main_number {
                poll_task(number, context);
            } else if let Poll::Ready(output) = main.as_mut().poll(context) {
                return output;
            }
        }
    }
}

impl Drop for Executor {
    fn drop(&mut self) {
        // A task may start another one when it is dropped.
        while let Some(work) = WORK.with_borrow_mut(BTreeMap::pop_first) {
            drop(work);
        }

        drop(TIMERS.take());
        drop(RUNNABLE.take());
    }
}

fn poll_task(number: u64, context: &mut Context<'_>) {
    // A waker may outlive its task.
    let Some(mut work) = WORK.with_borrow_mut(|all| all.get_mut(&number)?.take()) else { return };
    match work.as_mut().poll(context) {
        Poll::Ready(()) => WORK.with_borrow_mut(|all| all.remove(&number)),
        Poll::Pending => WORK.with_borrow_mut(|all| all.insert(number, Some(work))),
    };
}

fn fire_next_timers() {
    TIMERS.with_borrow_mut(|timers| {
        let Some(&(deadline, _)) = timers.keys().next() else {
            panic!("deadlock at {} ns: no task can run, and no timer is set", now_ns());
        };
        NOW_NS.set(deadline);

        while let Some(timer) = timers.first_entry().filter(|timer| timer.key().0 == deadline) {
            timer.remove().wake();
        }
    });
}

pub(super) fn spawn(work: Work) {
    WORK.with_borrow_mut(|all| all.insert(Task::start().number, Some(work)));
}

/// Virtual nanoseconds since the simulation began, without the drift of any host's clock.
#[must_use]
pub fn now_ns() -> u64 {
    NOW_NS.get()
}

/// Sleeps for `span` of virtual time, counted from this call and without the drift of any host's clock.
pub fn sleep(span: Duration) -> Sleep {
    let deadline = now_ns().saturating_add(u64::try_from(span.as_nanos()).unwrap_or(u64::MAX));
    Sleep { key: (deadline, take_number()), waker: None }
}

/// The future of [`sleep`].
#[derive(Debug)]
#[must_use]
pub struct Sleep {
    /// The deadline and the number of the timer.
    key: (u64, u64),
    /// The waker that is registered with the timer, if the timer is set.
    waker: Option<Waker>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if now_ns() >= self.key.0 {
            self.waker = None;
            return Poll::Ready(());
        }

        if !self.waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
            self.waker = Some(context.waker().clone());
            TIMERS.with_borrow_mut(|timers| timers.insert(self.key, context.waker().clone()));
        }

        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if self.waker.is_some() {
            // Ignore the error: the thread-local timers are already destroyed if the thread is ending.
            let _ = TIMERS.try_with(|timers| timers.borrow_mut().remove(&self.key));
        }
    }
}
