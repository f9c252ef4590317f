//! [`IoWaker`]: wakes a task of an idle runtime through the runtime's I/O driver (decision 90 in `docs/decisions`).
//!
//! When another thread wakes a task, tokio wakes a worker, and that worker wakes a second one to look for further tasks.
//! A task that is woken by I/O costs only the first wake-up. So while all workers sleep, the Raft thread queues the
//! task's waker and writes to an eventfd, and a task of the runtime calls the queued wakers.

use std::cell::{OnceCell, RefCell};
use std::future::poll_fn;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, Ordering};
use std::task::{Context, Wake, Waker};

use futures::FutureExt;
use openraft::async_runtime::AsyncRuntime;
use parking_lot::Mutex;
use rustix::event::{EventfdFlags, eventfd};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::{Builder, Runtime};

thread_local! {
    /// Set on the threads of a runtime from [`build_api_runtime`].
    static CURRENT: OnceCell<Arc<IoWaker>> = const { OnceCell::new() };
    /// The wake-ups that [`wake_together`] holds back on this thread.
    static HELD: RefCell<Option<Vec<Arc<TaskWaker>>>> = const { RefCell::new(None) };
}

struct IoWaker {
    event: OwnedFd,
    queued: Mutex<Vec<Waker>>,
    /// The number of workers that do not sleep.
    awake: AtomicIsize,
    /// See [`call_when_idle`].
    when_idle: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

/// Builds a runtime in which a call that waits for the Raft thread wakes only one worker. `builder` must enable I/O.
///
/// # Errors
/// The process has no threads or file descriptors left.
pub fn build_api_runtime(builder: &mut Builder) -> io::Result<Runtime> {
    let event = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
    let io_waker =
        Arc::new(IoWaker { event, queued: Mutex::default(), awake: AtomicIsize::new(0), when_idle: Mutex::default() });

    let [started, parked, unparked] = [(); 3].map(|()| Arc::clone(&io_waker));
    builder.on_thread_start(move || CURRENT.with(|current| drop(current.set(Arc::clone(&started)))));
    builder.on_thread_park(move || parked.fall_asleep());
    builder.on_thread_unpark(move || unparked.count_awake(1));
    let runtime = builder.build()?;
    io_waker.count_awake(runtime.metrics().num_workers().cast_signed());

    let entered = runtime.enter();
    #[expect(deprecated, reason = "the safe constructor is sound for an owned descriptor")]
    let event = AsyncFd::with_interest(io_waker.event.try_clone()?, Interest::READABLE)?;
    super::Runtime::spawn(io_waker.call_queued(event));
    drop(entered);
    Ok(runtime)
}

/// Awaits what the Raft thread completes. In a runtime from [`build_api_runtime`], the wake-up goes through the I/O driver.
pub(crate) fn wait_for_raft<F: Future + Unpin>(mut future: F) -> impl Future<Output = F::Output> {
    poll_fn(move |context| {
        let Some(io_waker) = CURRENT.with(|current| current.get().cloned()) else { return future.poll_unpin(context) };

        let waker = Waker::from(Arc::new(TaskWaker { io_waker, task: context.waker().clone() }));
        future.poll_unpin(&mut Context::from_waker(&waker))
    })
}

/// Runs `work`, and only then wakes the tasks in [`wait_for_raft`] whose wait it has ended.
///
/// A woken worker often preempts the Raft thread. If the tasks were woken one by one, it would run one of them, send its
/// response, and fall asleep again each time.
pub(crate) fn wake_together<T>(work: impl FnOnce() -> T) -> T {
    let outer = HELD.replace(Some(Vec::new()));
    let result = work();
    let mut held = HELD.replace(outer).unwrap_or_default();

    held.retain(|waker| waker.io_waker.queue(&waker.task));
    for waker in held {
        waker.io_waker.signal();
    }
    result
}

/// Calls `action` when a worker of the current runtime next runs out of tasks, unless another action replaces it first.
/// Outside of a runtime from [`build_api_runtime`], calls it at once.
pub(crate) fn call_when_idle(action: impl FnOnce() + Send + 'static) {
    match CURRENT.with(|current| current.get().cloned()) {
        Some(io_waker) => *io_waker.when_idle.lock() = Some(Box::new(action)),
        None => action(),
    }
}

impl IoWaker {
    fn fall_asleep(&self) {
        self.count_awake(-1);

        let action = self.when_idle.lock().take();
        if let Some(action) = action {
            action();
        }
    }

    fn count_awake(&self, change: isize) {
        self.awake.fetch_add(change, Ordering::Relaxed);
    }

    /// Queues or wakes a task. Returns whether the caller has to call [`IoWaker::signal`].
    fn queue(&self, task: &Waker) -> bool {
        // While a worker is busy, it may be that none waits in the I/O driver.
        if self.awake.load(Ordering::Relaxed) > 0 {
            task.wake_by_ref();
            return false;
        }

        let mut queued = self.queued.lock();
        queued.push(task.clone());
        queued.len() == 1
    }

    fn signal(&self) {
        if rustix::io::write(&self.event, &1_u64.to_ne_bytes()).is_err() {
            self.wake_queued();
        }
    }

    fn wake_queued(&self) {
        let queued = std::mem::take(&mut *self.queued.lock());
        queued.into_iter().for_each(Waker::wake);
    }

    /// Runs until the runtime ends. The eventfd is never read: each write is a new edge, and its counter has 64 bits.
    async fn call_queued(self: Arc<Self>, event: AsyncFd<OwnedFd>) {
        while let Ok(mut ready) = event.readable().await {
            ready.clear_ready();
            self.wake_queued();
        }
    }
}

struct TaskWaker {
    io_waker: Arc<IoWaker>,
    task: Waker,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        // A thread that ends may wake tasks after its own variables are gone.
        let held = HELD.try_with(|held| held.borrow_mut().as_mut().map(|held| held.push(Arc::clone(&self))));
        let is_held = matches!(held, Ok(Some(())));

        if !is_held && self.io_waker.queue(&self.task) {
            self.io_waker.signal();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use tokio::sync::oneshot;

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(60);
    const WORKERS: usize = 3;

    fn build_runtime() -> Runtime {
        build_api_runtime(Builder::new_multi_thread().worker_threads(WORKERS).enable_io()).expect("a runtime")
    }

    /// Starts a task that waits for the returned sender, and then reports to `done`.
    fn start_waiting(runtime: &Runtime, done: &mpsc::Sender<()>) -> oneshot::Sender<()> {
        let (sender, receiver) = oneshot::channel();
        let done = done.clone();
        runtime.spawn(async move {
            wait_for_raft(receiver).await.expect("sent");
            done.send(()).expect("awaited");
        });
        sender
    }

    /// Waits until all workers sleep, and returns how often they have fallen asleep and woken.
    fn wait_until_idle(runtime: &Runtime) -> u64 {
        let metrics = runtime.metrics();
        let read_counts = || (0..WORKERS).map(|worker| metrics.worker_park_unpark_count(worker)).collect::<Vec<_>>();
        loop {
            let counts = read_counts();
            std::thread::yield_now();
            let is_idle = counts.iter().all(|count| count % 2 == 1) && metrics.global_queue_depth() == 0;
            if is_idle && counts == read_counts() {
                return counts.iter().sum();
            }
        }
    }

    /// A worker that was told to wake counts as asleep until it runs, so single rounds may count too many or too few.
    #[test]
    fn an_idle_runtime_wakes_one_worker() {
        const ROUNDS: u64 = 200;
        let runtime = build_runtime();
        let (done, finished) = mpsc::channel();
        let senders: Vec<_> = (0..ROUNDS).map(|_| start_waiting(&runtime, &done)).collect();

        let before = wait_until_idle(&runtime);
        for sender in senders {
            sender.send(()).expect("awaited");
            finished.recv_timeout(DEADLINE).expect("woken");
            wait_until_idle(&runtime);
        }

        let wake_ups = (wait_until_idle(&runtime) - before) / 2;
        assert!(wake_ups <= ROUNDS + ROUNDS / 10, "{wake_ups} wake-ups in {ROUNDS} rounds");
    }

    #[test]
    fn no_wake_up_is_lost_while_workers_fall_asleep() {
        let runtime = build_runtime();
        let (done, finished) = mpsc::channel();

        for round in 0..2_000 {
            let count = 1 + round % 4;
            let senders: Vec<_> = (0..count).map(|_| start_waiting(&runtime, &done)).collect();
            if round % 3 == 0 {
                wait_until_idle(&runtime);
            }

            let send_all = || senders.into_iter().for_each(|sender| sender.send(()).expect("awaited"));
            if round % 5 < 2 {
                wake_together(send_all);
            } else {
                send_all();
            }
            for _ in 0..count {
                finished.recv_timeout(DEADLINE).expect("woken");
            }
        }
    }

    #[test]
    fn tasks_that_are_woken_together_wait_for_the_last() {
        let runtime = build_runtime();
        let (done, finished) = mpsc::channel();
        let senders = [(); 3].map(|()| start_waiting(&runtime, &done));
        wait_until_idle(&runtime);

        wake_together(|| {
            for sender in senders {
                sender.send(()).expect("awaited");
                wait_until_idle(&runtime);
            }
            assert_eq!(HELD.with_borrow(|held| held.as_ref().map(Vec::len)), Some(3));
            assert!(finished.try_recv().is_err());
        });

        for _ in 0..3 {
            finished.recv_timeout(DEADLINE).expect("woken");
        }
    }

    #[test]
    fn an_action_waits_until_a_worker_has_no_task() {
        let runtime = build_api_runtime(Builder::new_multi_thread().worker_threads(1).enable_io()).expect("a runtime");
        let (done, finished) = mpsc::channel();

        runtime.spawn(async move {
            let idle = done.clone();
            call_when_idle(move || idle.send("idle").expect("awaited"));
            crate::base::host::yield_now().await;
            done.send("task").expect("awaited");
        });

        let order = [(); 2].map(|()| finished.recv_timeout(DEADLINE).expect("called"));
        assert_eq!(order, ["task", "idle"]);
    }

    #[test]
    fn a_busy_worker_delays_no_other_task() {
        let runtime = build_runtime();
        let (done, finished) = mpsc::channel();
        let other = start_waiting(&runtime, &done);

        // The worker that leaves the I/O driver for this task blocks, and the others sleep elsewhere.
        let (begin, begun) = oneshot::channel::<()>();
        let (release, released) = mpsc::channel::<()>();
        runtime.spawn(async move {
            wait_for_raft(begun).await.expect("sent");
            done.send(()).expect("awaited");
            released.recv().ok()
        });
        wait_until_idle(&runtime);
        begin.send(()).expect("awaited");
        finished.recv_timeout(DEADLINE).expect("begun");

        other.send(()).expect("awaited");
        finished.recv_timeout(DEADLINE).expect("woken beside the busy worker");
        drop(release);
    }
}
