//! The times in which a missing heartbeat does not count towards a node's timeout.
//!
//! These are the times in which the control plane did not serve ([`Uptime`]), and those in which it heard no node of a
//! cluster at all ([`Silences`]).
//!
//! All times are cluster time, the clock that leaders stamp on log entries.

use std::collections::VecDeque;
use std::ops::Range;

use serde::{Deserialize, Serialize};

/// Most periods that an `Uptime` or a `Silences` remembers.
const PERIODS_MAX: usize = 64;

/// The times in which a leader could have received heartbeats. That is only while it runs and a majority confirms it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Uptime {
    /// The start of the uptime.
    pub(crate) since_ms: u64,
    /// The end of the uptime, until the next confirmation extends it.
    until_ms: u64,
    /// The time of the last confirmation.
    confirmed_ms: u64,
    gaps: VecDeque<Range<u64>>,
}

impl Uptime {
    pub(crate) const fn new(now_ms: u64) -> Self {
        Self { since_ms: now_ms, until_ms: now_ms, confirmed_ms: now_ms, gaps: VecDeque::new() }
    }

    /// Notes that the leader serves now, and assumes that it does so for `valid_ms`.
    pub(crate) fn confirm(&mut self, now_ms: u64, valid_ms: u64) {
        if now_ms > self.until_ms {
            self.gaps.push_back(self.until_ms..now_ms);
        }

        if self.gaps.len() > PERIODS_MAX
            && let Some(oldest) = self.gaps.pop_front()
            && let Some(next) = self.gaps.front_mut()
        {
            // There are too many gaps, so drop the oldest, and move the start of the next one back by its length. The
            // sum of the gaps stays the same, and the uptime between any earlier time and now does not grow.
            next.start -= oldest.end - oldest.start;
        }

        self.confirmed_ms = self.confirmed_ms.max(now_ms);
        self.until_ms = self.until_ms.max(now_ms.saturating_add(valid_ms));
    }

    /// Notes that the leadership has ended, at an unknown time after its last confirmation.
    pub(crate) const fn end(&mut self) {
        self.until_ms = self.confirmed_ms;
    }

    /// Returns for how long leaders have served between two times.
    pub(crate) fn served_ms(&self, from_ms: u64, to_ms: u64) -> u64 {
        let from_ms = from_ms.max(self.since_ms);
        let to_ms = to_ms.min(self.until_ms);
        let missed = self.gaps.iter().map(|gap| gap.end.min(to_ms).saturating_sub(gap.start.max(from_ms)));
        to_ms.saturating_sub(from_ms).saturating_sub(missed.sum())
    }
}

/// The *silences* of one cluster: the periods between two consecutive heartbeats, whichever nodes have sent them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Silences {
    heard_ms: u64,
    /// A monotonic queue: each period is longer than all later ones. That is enough to find, for any length, the latest
    /// silence that has lasted at least so long.
    periods: VecDeque<Range<u64>>,
}

impl Silences {
    pub(crate) const fn new(since_ms: u64) -> Self {
        Self { heard_ms: since_ms, periods: VecDeque::new() }
    }

    pub(crate) fn hear(&mut self, now_ms: u64) {
        let Some(length) = now_ms.checked_sub(self.heard_ms) else { return };
        while self.periods.back().is_some_and(|period| period.end - period.start <= length) {
            self.periods.pop_back();
        }

        // If the queue is full, the new period is left out, because it is the shortest and so the least important.
        if self.periods.len() < PERIODS_MAX {
            self.periods.push_back(self.heard_ms..now_ms);
        }
        self.heard_ms = now_ms;
    }

    /// Returns the time from which a node's silence counts as its own fault. That is its last heartbeat, `alive_ms`, or
    /// the end of a later silence of all nodes.
    ///
    /// A silence of all nodes counts if it has lasted for `timeout_ms`, the time after which a silent node is
    /// considered lost. Half of the timeout is enough if that silence began at most half a timeout after `alive_ms`.
    /// Other short silences do not count, because in a cluster of two nodes they could be the usual time between the
    /// heartbeats of the other node.
    pub(crate) fn own_since_ms(&self, alive_ms: u64, timeout_ms: u64, now_ms: u64) -> u64 {
        let counts = |period: &&Range<u64>| {
            let began_together = period.start <= alive_ms + timeout_ms / 2;
            period.end - period.start >= if began_together { timeout_ms / 2 } else { timeout_ms }
        };

        // No node has been heard for a whole timeout, so a silence of all nodes is still going on, and none of it is
        // this node's fault. After an outage of the control plane, the first heartbeat may still be to come.
        if now_ms >= self.heard_ms + timeout_ms {
            return now_ms;
        }
        self.periods.iter().rev().find(counts).map_or(alive_ms, |period| period.end.max(alive_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_confirmed_time_counts() {
        let mut uptime = Uptime::new(100);
        uptime.confirm(100, 20);
        uptime.confirm(110, 20);
        assert_eq!([115, 130, 500].map(|now| uptime.served_ms(0, now)), [15, 30, 30]);

        uptime.confirm(500, 20);
        assert_eq!([0, 120, 300, 505].map(|from| uptime.served_ms(from, 510)), [40, 20, 10, 5]);

        for now in (600..).step_by(100).take(2 * PERIODS_MAX) {
            uptime.confirm(now, 20);
        }
        assert_eq!(uptime.served_ms(0, u64::MAX), 50 + 20 * 2 * PERIODS_MAX as u64, "however many gaps there are");
    }

    #[test]
    fn a_silence_of_all_nodes_is_that_of_none() {
        let own_since = |heartbeats: &[u64]| {
            let mut silences = Silences::new(0);
            for at in heartbeats {
                silences.hear(*at);
            }
            silences.own_since_ms(0, 40, silences.heard_ms)
        };

        assert_eq!(own_since(&[10, 20, 30, 40, 50]), 0);
        assert_eq!(own_since(&[5, 38, 48]), 38, "an outage that ended just before the timeout");
        assert_eq!(own_since(&[10, 20, 30, 60, 70]), 0, "the node was lost before a short one");
        assert_eq!(own_since(&[10, 20, 30, 300, 310, 350, 360]), 350);
    }
}
