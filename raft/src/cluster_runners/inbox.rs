//! [`RunnerInbox`]: what the controllers or the scheduler of one cluster (its *runner*) receive besides the cluster's
//! changes.

use bytes::Bytes;
use quilt_proto::Revision;
use quilt_shares::Holder;
use tokio::sync::{mpsc, oneshot, watch};

use crate::cluster_runners::cluster_memory::CacheSize;

/// The channels to a cluster's runner. The inbox outlives the runner, which is dropped while the cluster is idle.
pub struct RunnerInbox<M> {
    /// The tenant of the cluster.
    pub holder: Holder,
    /// The stored object that describes the cluster. It is empty for the built-in cluster `default` as long as no such
    /// object is stored. The channel also signals a change when the feature level (the version of behaviour that all
    /// replicas support) has risen.
    pub record: watch::Receiver<Bytes>,
    pub messages: mpsc::Receiver<M>,
    pub run_requests: RunRequests,
    /// The runner reports every change of its cache here.
    pub cache_size: CacheSize,
}

impl<M> RunnerInbox<M> {
    /// Drops the requests and messages, which only a leader can answer.
    pub(super) fn discard_requests(&mut self) {
        self.run_requests.open.clear();
        while self.run_requests.incoming.try_recv().is_ok() || self.messages.try_recv().is_ok() {}
    }
}

/// Requests to do all work now. Each is answered when the runner has nothing left to do and its view of the cluster has
/// reached a revision called the *barrier*. The view is fed by a watch and lags. Without the barrier, the view could
/// lack changes that the requester has already seen, or the runner's own last write, which may still bring work.
pub struct RunRequests {
    incoming: mpsc::Receiver<oneshot::Sender<()>>,
    open: Vec<oneshot::Sender<()>>,
    barrier: Revision,
}

impl RunRequests {
    pub(super) fn new(incoming: mpsc::Receiver<oneshot::Sender<()>>) -> Self {
        Self { incoming, open: Vec::new(), barrier: Revision::ZERO }
    }

    /// The next request; pass it to [`RunRequests::accept`].
    pub async fn recv(&mut self) -> Option<oneshot::Sender<()>> {
        self.incoming.recv().await
    }

    /// Accepts a request that came when `head` was the newest revision on this replica.
    pub fn accept(&mut self, request: oneshot::Sender<()>, head: Revision) {
        self.open.push(request);
        self.raise_barrier(head);
    }

    /// Raises the barrier. The runner must call this with the revision of each of its writes.
    pub fn raise_barrier(&mut self, revision: Revision) {
        self.barrier = self.barrier.max(revision);
    }

    /// Whether a view at `reached` shows everything up to the barrier.
    #[must_use]
    pub fn is_reached(&self, reached: Revision) -> bool {
        self.barrier <= reached
    }

    /// Whether a requester is waiting.
    #[must_use]
    pub const fn is_waiting(&self) -> bool {
        !self.open.is_empty()
    }

    /// Answers the requests because nothing is left to do on a view at `reached`, unless the barrier is ahead of that
    /// view.
    pub fn answer(&mut self, reached: Revision) {
        if self.is_reached(reached) {
            for request in self.open.drain(..) {
                // The requester may have stopped waiting.
                let _ = request.send(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A request is answered only on a view that shows the runner's own last write and everything that had happened
    /// when the request came. A lower revision does not lower the barrier.
    #[test]
    fn answers_wait_for_the_barrier() {
        let (_sender, incoming) = mpsc::channel(1);
        let mut requests = RunRequests::new(incoming);
        assert!(requests.is_reached(Revision::ZERO));

        let (request, mut done) = oneshot::channel();
        requests.accept(request, Revision::new(7));
        requests.raise_barrier(Revision::new(9));
        requests.answer(Revision::new(8));
        assert!(requests.is_waiting(), "its own write may make work");
        assert!(done.try_recv().is_err(), "its own write may make work");

        requests.raise_barrier(Revision::new(3));
        requests.answer(Revision::new(8));
        assert!(requests.is_waiting(), "a lower revision takes nothing back");

        requests.answer(Revision::new(9));
        assert!(!requests.is_waiting());
        assert!(done.try_recv().is_ok());

        let (request, mut done) = oneshot::channel();
        requests.accept(request, Revision::new(11));
        requests.answer(Revision::new(10));
        assert!(done.try_recv().is_err(), "the requester has seen more than the view");
        requests.answer(Revision::new(11));
        assert!(done.try_recv().is_ok());
    }
}
