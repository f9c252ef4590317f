//! [`Stopper`]: stops a replica and records the reason.

use std::sync::Arc;

use crate::apply::requests::Requests;
use crate::base::error::StopReason;
use crate::base::host::watch;
use crate::request::read::ReadIndex;
use crate::state::hub::Hub;

/// Fails everything that waits on a replica, and keeps the reason. Clones stop the same replica.
#[derive(Clone)]
pub(crate) struct Stopper {
    reason: Arc<watch::Sender<Option<StopReason>>>,
    requests: Arc<Requests>,
    hub: Arc<Hub>,
    reads: Arc<ReadIndex>,
}

impl Stopper {
    pub(crate) fn new(requests: &Arc<Requests>, hub: &Arc<Hub>, reads: &Arc<ReadIndex>) -> Self {
        let requests = Arc::clone(requests);
        let hub = Arc::clone(hub);
        let reads = Arc::clone(reads);
        Self { reason: Arc::new(watch::Sender::new(None)), requests, hub, reads }
    }

    /// Stops the replica. Only the first reason is kept.
    pub(crate) fn stop(&self, reason: StopReason) {
        self.reason.send_if_modified(|known| {
            let first = known.is_none();
            if first {
                *known = Some(reason);
            }
            first
        });

        self.requests.stop();
        self.hub.stop();
        self.reads.stop();
    }

    /// Why the replica has stopped, if it has.
    pub(crate) fn reason(&self) -> Option<StopReason> {
        self.reason.borrow().clone()
    }

    /// Receives the reason when the replica stops.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<StopReason>> {
        self.reason.subscribe()
    }
}
