//! [`OutcomeWaiters`]: on the leader, hands the outcomes of applied transactions to the calls in which followers have
//! forwarded them.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quilt_proto::{Outcome, RequestId};
use quilt_state::RequestOutcome;
use tokio::sync::mpsc;

/// Identifies a request: the session (one process lifetime) of the replica that sent it, and its sequence number there.
type Key = (u64, u64);

/// Forwarded requests whose outcome is awaited on this leader.
#[derive(Default)]
pub(crate) struct OutcomeWaiters {
    waiting: Mutex<HashMap<Key, mpsc::UnboundedSender<(u64, Outcome)>>>,
}

/// The outcomes of one forwarded batch. Dropping it cancels the wait.
pub(crate) struct Waiting {
    waiters: Arc<OutcomeWaiters>,
    keys: Vec<Key>,
    outcomes: mpsc::UnboundedReceiver<(u64, Outcome)>,
}

const fn key(id: RequestId) -> Key {
    (id.session, id.sequence)
}

impl OutcomeWaiters {
    /// Waits for these requests. A later wait for the same request replaces an earlier one: the client has resent it.
    pub(crate) fn expect(self: &Arc<Self>, ids: impl Iterator<Item = RequestId>) -> Waiting {
        // Carries at most one message per key, so the channel needs no bound of its own.
        let (sender, outcomes) = mpsc::unbounded_channel();
        let keys: Vec<Key> = ids.map(key).collect();

        let mut waiting = self.waiting.lock();
        for key in &keys {
            waiting.insert(*key, sender.clone());
        }
        drop(waiting);

        Waiting { waiters: Arc::clone(self), keys, outcomes }
    }

    #[cfg(all(test, not(simulated)))]
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.lock().len()
    }

    /// Delivers the outcomes of one apply to the batches that wait for them.
    pub(crate) fn applied(&self, outcomes: &[RequestOutcome]) {
        let mut waiting = self.waiting.lock();
        if waiting.is_empty() {
            return;
        }

        for RequestOutcome { request_id, outcome, .. } in outcomes {
            if let Some(id) = request_id
                && let Some(sender) = waiting.remove(&key(*id))
            {
                // The batch may have given up waiting.
                let _ = sender.send((id.sequence, outcome.clone()));
            }
        }
    }
}

impl Waiting {
    /// The next outcome of the batch; `None` once all have arrived or a later wait has taken them over.
    pub(crate) async fn next(&mut self) -> Option<(u64, Outcome)> {
        self.outcomes.recv().await
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.outcomes.close();
        // An entry whose channel is still open belongs to a later wait for the same request.
        let mut waiting = self.waiters.waiting.lock();
        for key in &self.keys {
            if waiting.get(key).is_some_and(mpsc::UnboundedSender::is_closed) {
                waiting.remove(key);
            }
        }
    }
}
