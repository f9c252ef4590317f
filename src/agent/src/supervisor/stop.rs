//! [`Stop`]: a request to stop a pod, with its grace period.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::supervisor::changed;

/// The longest grace period. A Pod can name one that is so long that an `Instant` would overflow.
const GRACE_MAX: Duration = Duration::from_secs(10 * 365 * 86_400);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stop {
    pub(crate) grace: Duration,
    pub(crate) cause: StopCause,
    /// Time of the first request, when the grace period begins.
    pub(super) since: Instant,
}

impl Stop {
    pub(crate) fn now(grace: Duration, cause: StopCause) -> Self {
        Self { grace, cause, since: Instant::now() }
    }

    /// The end of the grace period.
    pub(crate) fn deadline(&self) -> Instant {
        self.since + self.grace.min(GRACE_MAX)
    }

    /// Combines a new request with an earlier one. Returns `None` if the new request has no effect, because its grace
    /// period is not shorter.
    pub(super) fn shortened(earlier: Option<Self>, grace: Duration, cause: StopCause) -> Option<Self> {
        match earlier {
            None => Some(Self::now(grace, cause)),
            Some(earlier) => (grace < earlier.grace).then_some(Self { grace, cause, ..earlier }),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopCause {
    /// The pod was deleted or moved to another node. This is also the cause when the agent ends a pod or a container on
    /// its own, as after an eviction or a failed probe.
    Removed,
    /// The agent stops its pods at shutdown, and starts them again at its next start.
    AgentShutdown,
    /// The pod's sandbox is broken or was replaced. The containers start again in a new one.
    SandboxLost,
    /// The containers start again, as a restart rule of one of them demands.
    Restart,
}

/// Completes once there is a stop request.
pub(super) async fn requested(stop: &watch::Receiver<Option<Stop>>) {
    let mut stop = stop.clone();
    while stop.borrow_and_update().is_none() {
        changed(&mut stop).await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{GRACE_MAX, Stop, StopCause};

    /// A second stop request has an effect only if its grace period is shorter. That period still counts from the first
    /// request.
    #[test]
    fn a_grace_period_can_only_be_shortened() {
        let secs = Duration::from_secs;
        let first = Stop::shortened(None, secs(60), StopCause::Removed).expect("the first request");

        for same_or_longer in [60, 90] {
            assert_eq!(Stop::shortened(Some(first), secs(same_or_longer), StopCause::Removed), None);
        }

        let second = Stop::shortened(Some(first), secs(10), StopCause::Removed).expect("a shorter grace period");
        assert_eq!(second.deadline() + secs(50), first.deadline());
    }

    #[test]
    fn every_grace_period_has_an_end() {
        let stop = Stop::now(Duration::MAX, StopCause::Removed);
        assert_eq!(stop.deadline(), stop.since + GRACE_MAX);
    }
}
