//! [`Queue`] orders the requests that wait for a part of a pool, which is a limited resource such as memory. The holder
//! (usually a tenant) that has least of the pool is served next (max-min fairness). Holders that have the same amount
//! take turns, however many requests each has. The requests of one holder are served by their [`Precedence`].

use std::collections::BTreeMap;
use std::task::Waker;
use std::time::Duration;

use super::ledger::{Ledger, Units};
use crate::holder::Holder;

/// Identifies a waiting request. Of the requests of one holder, the one with the lowest number is next.
pub(super) type Ticket = u64;

/// This is added to the tickets of new work, which puts it behind all work that has begun.
const NEW_WORK: Ticket = 1 << 63;

/// The order in which the requests of one holder are served. Requests of the same kind are served oldest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Precedence {
    /// A further step of work that has begun. It goes first, because all that the work has cost is lost unless it ends.
    Begun,
    /// Work that can still be refused at no cost.
    New {
        /// The caller's clock, for [`Pool::is_too_slow`](super::Pool::is_too_slow). All callers of a pool use the same.
        now: Duration,
    },
}

impl Precedence {
    /// New work of a caller without a clock. It never seems to have waited.
    pub const UNTIMED: Self = Self::New { now: Duration::MAX };
}

/// How fast the new work of a holder has been served since the oldest of its waiting requests arrived.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    pub(super) time: Duration,
    /// The units that were granted in that time.
    pub(super) served: usize,
    /// The units that are still waited for.
    pub(super) waiting: usize,
}

#[derive(Debug, Default)]
pub(super) struct Queue {
    /// The waiting requests of each holder. A holder without waiting requests has no entry.
    lines: BTreeMap<Holder, HolderLine>,
    /// The units that were granted to requests, and that these have not collected yet.
    granted: BTreeMap<Ticket, Units>,
    last_ticket: Ticket,
}

/// The requests of one holder.
#[derive(Debug)]
struct HolderLine {
    /// The value of `last_ticket` when the holder began to wait, or was last served.
    since: Ticket,
    requests: BTreeMap<Ticket, Request>,
    /// The sum of the amounts in `requests`.
    waiting: usize,
    /// The units that new work in this line has been granted.
    served: usize,
}

#[derive(Debug)]
struct Request {
    amount: usize,
    joined_at: Duration,
    /// The value of the line's `served` when the request joined.
    served_before: usize,
    waker: Option<Waker>,
}

impl Queue {
    pub(super) fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    pub(super) fn count(&self) -> usize {
        self.lines.values().map(|line| line.requests.len()).sum()
    }

    pub(super) fn count_of(&self, holder: &Holder) -> usize {
        self.lines.get(holder).map_or(0, |line| line.requests.len())
    }

    /// Returns the pace of a holder's line, or `None` if no new work waits in it.
    pub(super) fn measure_pace(&self, holder: &Holder, now: Duration) -> Option<Pace> {
        let line = self.lines.get(holder)?;
        let (_, oldest) = line.requests.range(NEW_WORK..).next()?;
        let time = now.saturating_sub(oldest.joined_at);
        Some(Pace { time, served: line.served - oldest.served_before, waiting: line.waiting })
    }

    pub(super) fn join(&mut self, holder: &Holder, amount: usize, precedence: Precedence) -> Ticket {
        self.last_ticket += 1;
        let since = self.last_ticket;
        let (ticket, joined_at) = match precedence {
            Precedence::Begun => (since, Duration::MAX),
            Precedence::New { now } => (NEW_WORK + since, now),
        };

        let begin_line = || HolderLine { since, requests: BTreeMap::new(), waiting: 0, served: 0 };
        let line = self.lines.entry(holder.clone()).or_insert_with(begin_line);
        line.requests.insert(ticket, Request { amount, joined_at, served_before: line.served, waker: None });
        line.waiting += amount;
        ticket
    }

    /// Returns the units that were granted to a request. While the request still waits, stores its waker.
    pub(super) fn collect(&mut self, holder: &Holder, ticket: Ticket, waker: &Waker) -> Option<Units> {
        if let Some(request) = self.lines.get_mut(holder).and_then(|line| line.requests.get_mut(&ticket)) {
            request.waker = Some(waker.clone());
        }
        self.granted.remove(&ticket)
    }

    /// Removes a request, and returns any units that were granted to it meanwhile.
    pub(super) fn leave(&mut self, holder: &Holder, ticket: Ticket) -> Units {
        self.remove(holder, ticket);
        self.granted.remove(&ticket).unwrap_or_default()
    }

    /// Serves all requests for which the pool has room according to `ledger`, its record of what each holder has, and
    /// returns their wakers.
    pub(super) fn serve(&mut self, ledger: &mut Ledger) -> Vec<Waker> {
        let mut wakers = Vec::new();
        while let Some((holder, ticket, units)) = self.find_next(ledger) {
            ledger.add(&holder, units);
            self.granted.insert(ticket, units);
            if let Some(waker) = self.remove(&holder, ticket) {
                wakers.push(waker);
            }

            // The holder goes behind the other holders that have the same amount.
            self.last_ticket += 1;
            if let Some(line) = self.lines.get_mut(&holder) {
                line.since = self.last_ticket;
                if ticket >= NEW_WORK {
                    line.served += units.sum();
                }
            }
        }
        wakers
    }

    /// Finds the next request that `ledger` has room for. Only the oldest request of each holder is considered.
    fn find_next(&self, ledger: &Ledger) -> Option<(Holder, Ticket, Units)> {
        let mut lines = Vec::from_iter(&self.lines);
        lines.sort_by_cached_key(|(holder, line)| (ledger.held_by(holder).sum(), line.since));

        // Remember which limit blocks the earlier requests, such as the size of the whole pool, and let no later
        // request take units that count against that limit. Otherwise small requests could keep taking the units that a
        // large one before them waits for.
        let mut awaited = None;
        for (holder, line) in lines {
            let (ticket, request) = line.requests.first_key_value()?;
            match ledger.find_room(holder, request.amount, awaited) {
                Ok(units) => return Some((holder.clone(), *ticket, units)),
                Err(lack) => awaited = awaited.max(Some(lack)),
            }
        }
        None
    }

    fn remove(&mut self, holder: &Holder, ticket: Ticket) -> Option<Waker> {
        let line = self.lines.get_mut(holder)?;
        let request = line.requests.remove(&ticket)?;
        line.waiting -= request.amount;
        if line.requests.is_empty() {
            self.lines.remove(holder);
        }
        request.waker
    }
}
