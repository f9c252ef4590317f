//! [`Multiplexed`] delays the poll of an HTTP/2 connection, so that the responses of its streams are written together.
//!
//! tokio runs the most recently woken task first. So a connection would be polled after each of its streams that has
//! data, and would send each response with its own system call and TLS record. Instead, the connection yields until the
//! tasks that were ready before it have run, and then sends what all of them wrote.
//!
//! A connection with a single request has nothing to collect, and does not yield.

use std::pin::{Pin, pin};
use std::task::{Context, Poll};

pub(crate) struct Multiplexed<F, S> {
    connection: Pin<Box<F>>,
    /// Whether the connection has let other tasks run since it was woken.
    has_yielded: bool,
    /// Returns whether the connection has several requests in progress.
    has_several_streams: S,
}

impl<F, S> Multiplexed<F, S> {
    pub(crate) fn new(connection: F, has_several_streams: S) -> Self {
        Self { connection: Box::pin(connection), has_yielded: false, has_several_streams }
    }

    pub(crate) fn connection(&mut self) -> Pin<&mut F> {
        self.connection.as_mut()
    }
}

impl<F: Future, S: Fn() -> bool + Unpin> Future for Multiplexed<F, S> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        if !self.has_yielded && (self.has_several_streams)() {
            self.has_yielded = true;
            // A task that wakes itself is queued last too, but tokio then wakes a second thread to look for work.
            if pin!(tokio::task::yield_now()).poll(context).is_pending() {
                return Poll::Pending;
            }
        }

        self.has_yielded = false;
        self.connection.as_mut().poll(context)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use futures::task::AtomicWaker;
    use tokio::sync::Notify;

    use super::*;

    const STREAMS: u32 = 3;

    #[derive(Default)]
    struct Shared {
        begin: Notify,
        waiting: AtomicU32,
        connection: AtomicWaker,
        /// Streams that have written.
        written: AtomicU32,
        /// How often the connection was polled.
        polls: AtomicU32,
    }

    /// Counts how often a connection is polled when all of its streams write at the same time.
    fn polls(has_several_streams: bool) -> u32 {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().expect("a runtime");
        let shared = Arc::new(Shared::default());

        for _ in 0..STREAMS {
            let shared = Arc::clone(&shared);
            runtime.spawn(async move {
                let mut begin = std::pin::pin!(shared.begin.notified());
                begin.as_mut().enable();
                shared.waiting.fetch_add(1, Ordering::Relaxed);
                begin.await;
                shared.written.fetch_add(1, Ordering::Relaxed);
                shared.connection.wake();
            });
        }

        let polled = Arc::clone(&shared);
        let connection = std::future::poll_fn(move |context| {
            polled.connection.register(context.waker());
            if polled.polls.fetch_add(1, Ordering::Relaxed) == 0 {
                polled.waiting.fetch_add(1, Ordering::Relaxed);
            }
            if polled.written.load(Ordering::Relaxed) == STREAMS { Poll::Ready(()) } else { Poll::Pending }
        });
        let connection = runtime.spawn(Multiplexed::new(connection, move || has_several_streams));

        let started = Arc::clone(&shared);
        runtime.spawn(async move {
            while started.waiting.load(Ordering::Relaxed) <= STREAMS {
                tokio::task::yield_now().await;
            }
            started.begin.notify_waiters();
        });

        runtime.block_on(connection).expect("completes");
        shared.polls.load(Ordering::Relaxed)
    }

    #[test]
    fn http2_responses_are_written_together() {
        assert_eq!(polls(true), 2, "once at the start, and once for all streams");
        assert_eq!(polls(false), 1 + STREAMS);
    }
}
