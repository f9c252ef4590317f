//! [`Promise`]: the leader's record of a follower's *lease*, the time after a heartbeat in which the follower votes for
//! no other replica.

use std::time::Duration;

use crate::base::types::TypeConfig;

type Instant = openraft::alias::InstantOf<TypeConfig>;

/// A follower's promise to the leader of a term not to vote for another replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Promise {
    pub(crate) term: u64,
    /// When the leader sent the heartbeat that the follower answered with this promise.
    pub(crate) sent: Instant,
    /// How long the promise holds, counted from `sent`. The follower counts from the arrival of the heartbeat, which is
    /// later, so the leader never counts on the promise for longer than the follower keeps it.
    pub(crate) lease: Duration,
}

impl Promise {
    pub(crate) fn until(&self) -> Instant {
        self.sent + self.lease
    }

    /// Combines this promise with the one in a later answer.
    pub(crate) fn and(self, next: Self) -> Self {
        if self.term == next.term && self.until() > next.until() { self } else { next }
    }
}
