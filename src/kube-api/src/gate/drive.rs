//! Polls the future of a request under its [`Allowance`], which measures and limits its memory and CPU time. Each poll
//! runs either on the thread that serves the connection or on a worker thread, so a request can move between the two at
//! any `await`.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Wake, Waker};

use futures::FutureExt;
use quilt_raft::Stage;
use quilt_shares::allowance::Meter;
use tokio::runtime::Handle;
use tokio::sync::Notify;

use super::meter::Allowance;
use super::turn::{Lane, Turn};

/// Runs `work` to its end. Returns `None` if the request was refused between two polls, or if the process is stopping.
pub(super) async fn drive<F>(allowance: &Arc<Allowance>, mut work: F) -> Option<F::Output>
where
    F: Future<Output: Send> + Send + Unpin + 'static,
{
    loop {
        let lane = allowance.choose_lane();
        let woken = if lane == Lane::Serving { None } else { Some(Arc::<StoredWakeUp>::default()) };
        let polled = if let Some(woken) = &woken {
            let (returned, polled) = Box::pin(poll_on_worker(allowance, lane, work, Arc::clone(woken).into())).await?;
            work = returned;
            polled
        } else {
            poll_fn(|context| Poll::Ready(allowance.measure(Turn::default(), || work.poll_unpin(context)))).await
        };
        if let Poll::Ready(output) = polled {
            return Some(output);
        }

        allowance.settle().ok()?;
        match woken {
            Some(woken) => woken.0.notified().await,
            None => futures::pending!(),
        }
    }
}

/// Waits for a free worker and polls `work` once there. Returns the future with the result of the poll, or `None` if
/// the client has left, the process is stopping, or the poll has panicked.
async fn poll_on_worker<F>(
    allowance: &Arc<Allowance>,
    lane: Lane,
    mut work: F,
    waker: Waker,
) -> Option<(F, Poll<F::Output>)>
where
    F: Future<Output: Send> + Send + Unpin + 'static,
{
    let gate = &allowance.gate;
    let workers = if lane == Lane::Quick { &gate.quick_workers } else { &gate.workers };
    let worker = workers.take(&allowance.holder(), 1).await;

    let own = Arc::clone(allowance);
    let serving = Handle::current();
    let polling = gate.threads.as_ref()?.spawn_blocking(move || {
        if own.is_abandoned() {
            return None;
        }

        // The tasks and timers that the request creates belong to the runtime of its connection.
        let _entered = serving.enter();
        let polled = own.measure(Turn::for_worker(worker, lane), || work.poll_unpin(&mut Context::from_waker(&waker)));
        Some((work, polled))
    });

    let mut departure = DepartureGuard(Some(allowance));
    let polled = polling.await;
    departure.0 = None;
    polled.ok()?
}

/// Yields once if the request now needs a worker thread, so that [`drive`] polls it there next.
pub(super) async fn move_if_needed(allowance: &Allowance) {
    if allowance.choose_lane() <= allowance.find_lane() {
        return;
    }

    let _stage = Stage::Queue.enter();
    let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
    waker.wake();
    futures::pending!();
}

/// A guard that sets `has_client_left` if the request's task is dropped while it waits for a worker's result. The
/// worker sees the flag at its next check of the allowance, and stops.
struct DepartureGuard<'a>(Option<&'a Allowance>);

impl Drop for DepartureGuard<'_> {
    fn drop(&mut self) {
        if let Some(allowance) = self.0 {
            allowance.has_client_left.store(true, Ordering::Relaxed);
        }
    }
}

/// A waker that stores a wake-up until `drive` waits for it. The wake-up may come while a worker is still polling the
/// future.
#[derive(Default)]
struct StoredWakeUp(Notify);

impl Wake for StoredWakeUp {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}
