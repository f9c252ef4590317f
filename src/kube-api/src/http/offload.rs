//! [`Parsers`]: requests that make much work, such as those with large bodies, are parsed and planned on their own
//! threads, so that they do not delay the other requests of the threads that serve connections.
//!
//! Clusters take turns there. Otherwise everybody would wait for all that one client has sent.

use std::collections::HashMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::Poll;

use parking_lot::Mutex;
use quilt_raft::{Stage, Stopwatch, TraceId};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tracing::Instrument;

/// Parsing smaller bodies takes less time than moving them to another thread.
const INLINE_BYTES_MAX: usize = 8 << 10;

/// Tasks of one cluster that may be ready to run, for each thread. With one alone, the thread would wait for the next.
const READY_PER_THREAD: usize = 2;

/// The threads for such requests, if there are any.
pub struct Parsers {
    threads: Option<Handle>,
    /// The turns of the clusters that have requests there.
    turns: Mutex<HashMap<String, Weak<Semaphore>>>,
}

/// Where a request is worked on.
pub enum Place {
    /// On the thread that serves its connection.
    Here,
    Apart {
        threads: Handle,
        turns: Arc<Semaphore>,
    },
}

impl Parsers {
    pub(crate) fn new(threads: Option<Handle>) -> Self {
        Self { threads, turns: Mutex::default() }
    }

    /// The place for work that takes about as long as parsing `bytes`. Without a cluster it waits for nobody's turn.
    pub fn place(&self, cluster: Option<&str>, bytes: usize) -> Place {
        let Some(threads) = self.threads.as_ref().filter(|_| bytes > INLINE_BYTES_MAX) else { return Place::Here };
        let most = threads.metrics().num_workers() * READY_PER_THREAD;
        let turns = cluster.map_or_else(|| Arc::new(Semaphore::new(most)), |cluster| self.turns_of(cluster, most));
        Place::Apart { threads: threads.clone(), turns }
    }

    fn turns_of(&self, cluster: &str, most: usize) -> Arc<Semaphore> {
        let mut known = self.turns.lock();
        if let Some(turns) = known.get(cluster).and_then(Weak::upgrade) {
            return turns;
        }
        known.retain(|_, turns| turns.strong_count() > 0);
        let turns = Arc::new(Semaphore::new(most));
        known.insert(cluster.to_owned(), Arc::downgrade(&turns));
        turns
    }
}

impl Place {
    /// Runs `work` there. Returns `None` when the process is stopping. Dropping the future cancels it.
    pub async fn run<T: Send + 'static>(self, work: impl Future<Output = T> + Send + 'static) -> Option<T> {
        let Self::Apart { threads, turns } = self else { return Some(work.await) };
        // The threads take tasks in the order in which they become ready, so a turn begins before that.
        let queued = Stage::Queue.enter();
        let turn = Arc::clone(&turns).acquire_owned().await.ok()?;
        drop(queued);
        let work = Stopwatch::scope(Stopwatch::current(), work);
        let work = TraceId::scope(TraceId::current(), work).in_current_span();
        let mut tasks = JoinSet::new();
        tasks.spawn_on(in_turns(turns, turn, Box::pin(work)), &threads);
        tasks.join_next().await?.ok()
    }
}

/// Runs `work` with a turn whenever it is ready, and without one while it waits, such as for other replicas.
async fn in_turns<T>(
    turns: Arc<Semaphore>,
    first: OwnedSemaphorePermit,
    mut work: Pin<Box<impl Future<Output = T>>>,
) -> T {
    let mut turn = Some(first);
    loop {
        if let Poll::Ready(output) = futures::poll!(work.as_mut()) {
            return output;
        }
        drop(turn.take());
        // Until `work` is woken.
        futures::pending!();
        turn = Arc::clone(&turns).acquire_owned().await.ok();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures::FutureExt;
    use futures::future::join_all;

    use super::*;

    /// A cluster with many requests does not delay that of another one, which is next after those that are ready.
    #[tokio::test]
    async fn clusters_take_turns() {
        let threads = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().expect("a thread");
        let parsers = Parsers::new(Some(threads.handle().clone()));
        let order = Arc::new(Mutex::new(Vec::new()));
        let (go_on, wait) = mpsc::channel::<()>();
        threads.spawn(async move { wait.recv().is_ok() });
        let request = |cluster: &'static str| {
            let order = Arc::clone(&order);
            parsers.place(Some(cluster), usize::MAX).run(async move {
                order.lock().push(cluster);
                tokio::task::yield_now().await;
            })
        };
        let mut busy = join_all((0..50).map(|_| request("busy")));
        assert!((&mut busy).now_or_never().is_none(), "the thread is occupied");
        let mut other = Box::pin(request("other"));
        assert!((&mut other).now_or_never().is_none(), "the thread is occupied");
        go_on.send(()).expect("waiting");
        assert_eq!(other.await, Some(()));
        assert!(busy.await.iter().all(Option::is_some));
        let order = order.lock().clone();
        assert_eq!(order.len(), 51);
        assert!(order.iter().position(|cluster| *cluster == "other") <= Some(READY_PER_THREAD), "{order:?}");
        assert_eq!(parsers.turns.lock().values().filter(|turns| turns.strong_count() > 0).count(), 0);
        threads.shutdown_background();
    }

    /// Small requests stay where they are, and so does everything without threads for the rest.
    #[tokio::test]
    async fn small_requests_stay() {
        let none = Parsers::new(None);
        assert!(matches!(none.place(Some("c"), usize::MAX), Place::Here));
        let parsers = Parsers::new(Some(Handle::current()));
        assert!(matches!(parsers.place(Some("c"), 100), Place::Here));
        assert_eq!(parsers.place(None, usize::MAX).run(async { 7 }).await, Some(7));
    }
}
