//! Exponential backoff: between restarts of a container that keeps exiting, and between attempts to start one.

use std::time::Duration;

use crate::options::RestartBackoff;

const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// The delays between attempts of a failing step. Holds the next delay, which doubles each time, up to
/// `RETRY_INTERVAL_MAX`.
#[derive(Debug)]
pub(super) struct Retry(Duration);

impl From<Duration> for Retry {
    fn from(first: Duration) -> Self {
        Self(first)
    }
}

impl Retry {
    pub(super) fn next_delay(&mut self) -> Duration {
        let delay = self.0;
        self.0 = (delay * 2).min(RETRY_INTERVAL_MAX);
        delay
    }
}

/// The delays between restarts of a container. The first restart is immediate.
#[derive(Debug, Clone)]
pub(super) struct Backoff {
    rule: RestartBackoff,
    next: Duration,
}

impl Backoff {
    pub(super) fn new(rule: RestartBackoff) -> Self {
        Self { rule, next: Duration::ZERO }
    }

    /// Returns the delay before the next restart, after a container has run for `uptime`.
    pub(super) fn after(&mut self, uptime: Duration) -> Duration {
        if uptime >= self.rule.reset_after {
            self.next = Duration::ZERO;
        }

        let delay = self.next;
        self.next = if delay.is_zero() { self.rule.initial } else { (delay * 2).min(self.rule.max) };
        delay
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::Backoff;
    use crate::options::RestartBackoff;

    #[test]
    fn delays_double_up_to_a_limit_and_are_reset_by_a_long_run() {
        let mut backoff = Backoff::new(RestartBackoff::default());
        let short = Duration::from_secs(1);

        let delays: Vec<u64> = (0..8).map(|_| backoff.after(short).as_secs()).collect();
        assert_eq!(delays, [0, 10, 20, 40, 80, 160, 300, 300]);

        assert_eq!(backoff.after(Duration::from_secs(600)), Duration::ZERO);
        assert_eq!(backoff.after(short).as_secs(), 10);
    }
}
