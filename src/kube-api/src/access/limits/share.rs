//! [`Share`]: one replica's part of the request budget of a user.
//!
//! A budget allows a number of requests in each window of time, over all replicas. The leader grants *tokens*, each of
//! which allows one request, and the replica reports how many it has spent. A share reads no clock: the time comes with
//! each call.

use quilt_proto::leader_service::{BudgetGrant, BudgetReport};

use super::ledger::LEASE_MS;

/// A budget counts as low once no more than its limit divided by this number is left.
const LOW_DIVISOR: u32 = 5;

/// The limit of a budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limit {
    /// The number of requests in one window.
    pub requests: u32,
    pub window_ms: u64,
}

/// The state of a budget after a request, as the client is shown it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Balance {
    pub(super) limit: u32,
    pub(super) remaining: u32,
    /// The time until the window ends.
    pub(super) resets_in_ms: u64,
    /// The time until a refused request can succeed.
    pub(super) retry_in_ms: u64,
    /// Whether this is the first request of the window on this replica that finds the budget low.
    pub(super) has_become_low: bool,
}

/// The outcome of trying to spend a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TokenOutcome {
    Served(Balance),
    Refused(Balance),
    /// The leader has to be asked for tokens.
    Ask,
}

#[derive(Debug, Default)]
pub(super) struct Share {
    limit: u32,
    /// The end of the current window.
    ends_ms: u64,
    spent: u32,
    /// The tokens that this replica holds and has not spent.
    held: u32,
    held_until_ms: u64,
    /// The tokens that the leader had left to grant when it last answered.
    left: u32,
    refused_until_ms: u64,
    /// The end of the last window in which the budget was low.
    low_until_ms: u64,
    /// The sequence number of the last report.
    sequence: u64,
    /// The sequence number of the newest report whose reply was applied.
    settled: u64,
    /// The value of `spent` in the last report.
    reported: u32,
    must_report: bool,
}

impl Share {
    /// Returns the share of a user whom this replica does not know, or has forgotten. The leader may still know the
    /// sequence number of an earlier report, and ignores reports with lower numbers. So the sequence starts at the
    /// current time in microseconds. That is higher than any earlier number, because far fewer than one report is sent
    /// per microsecond.
    pub(super) fn new(now_ms: u64) -> Self {
        Self { sequence: now_ms.saturating_mul(1_000), ..Self::default() }
    }

    /// Spends a token, if there is one.
    pub(super) const fn take(&mut self, limit: Limit, now_ms: u64) -> TokenOutcome {
        if self.limit != limit.requests {
            self.limit = limit.requests;
            self.refused_until_ms = 0;
            self.drop_tokens();
        }
        if now_ms >= self.held_until_ms || now_ms >= self.ends_ms {
            self.drop_tokens();
        }

        if now_ms < self.refused_until_ms && now_ms < self.ends_ms {
            return TokenOutcome::Refused(self.balance(now_ms));
        }
        if self.held == 0 {
            return TokenOutcome::Ask;
        }

        self.held -= 1;
        self.spent = self.spent.saturating_add(1);

        let balance = self.balance(now_ms);
        let has_become_low = balance.remaining <= self.limit / LOW_DIVISOR && now_ms >= self.low_until_ms;
        if has_become_low {
            self.low_until_ms = self.ends_ms;
        }
        TokenOutcome::Served(Balance { has_become_low, ..balance })
    }

    /// Counts a request that is served without a token, because no leader answers.
    pub(super) fn pass(&mut self, limit: Limit, now_ms: u64) -> Balance {
        if self.ends_ms <= now_ms {
            self.ends_ms = now_ms.saturating_add(limit.window_ms);
            self.spent = 0;
        }

        self.spent = self.spent.saturating_add(1);
        self.left = limit.requests.saturating_sub(self.spent);
        self.must_report = true;
        self.balance(now_ms)
    }

    /// Refuses the user's requests for a moment, because other replicas hold the last tokens and do not give them back.
    pub(super) fn refuse_for(&mut self, ms: u64, now_ms: u64) -> Balance {
        self.refused_until_ms = now_ms.saturating_add(ms);
        self.balance(now_ms)
    }

    /// Returns the next report to the leader. `wants` asks for more tokens.
    pub(super) fn report(&mut self, budget: &str, window_ms: u64, wants: bool) -> BudgetReport {
        self.sequence += 1;
        self.reported = self.spent;
        self.must_report = false;

        BudgetReport {
            budget: budget.to_owned(),
            limit: self.limit,
            window_ms,
            ends_ms: self.ends_ms,
            spent: self.spent,
            held: self.held,
            sequence: self.sequence,
            wants,
        }
    }

    /// Applies the leader's reply to `sent`.
    pub(super) fn settle(&mut self, sent: &BudgetReport, grant: &BudgetGrant, now_ms: u64) {
        if sent.sequence < self.settled {
            return;
        }

        self.settled = sent.sequence;
        if grant.ends_ms != self.ends_ms || grant.give_back {
            self.drop_tokens();
        }

        // The grant counts only what was spent up to the report, so add the tokens that were spent since.
        let since = self.spent.saturating_sub(sent.spent);
        self.spent = grant.spent.saturating_add(since);
        self.reported = grant.spent;
        self.ends_ms = grant.ends_ms;
        self.left = grant.left;

        if grant.granted > 0 {
            self.held = self.held.saturating_add(grant.granted);
            self.held_until_ms = now_ms.saturating_add(LEASE_MS);
        } else if sent.wants && !grant.wait {
            self.refused_until_ms = grant.ends_ms;
        }
    }

    /// Whether this budget should be reported to the leader.
    pub(super) const fn has_news(&self, now_ms: u64) -> bool {
        self.ends_ms > now_ms && (self.must_report || self.held > 0 || self.spent != self.reported)
    }

    /// Whether the leader waits for a report: the replica has given tokens back, or the leader is new.
    pub(super) const fn has_urgent_news(&self, now_ms: u64) -> bool {
        self.ends_ms > now_ms && self.must_report
    }

    /// Marks this budget to be reported to a new leader.
    pub(super) const fn report_again(&mut self) {
        self.must_report = true;
    }

    /// Whether the window ended more than `ms` ago.
    pub(super) const fn ended_before(&self, ms: u64, now_ms: u64) -> bool {
        self.ends_ms.saturating_add(ms) < now_ms
    }

    const fn drop_tokens(&mut self) {
        if self.held > 0 {
            self.held = 0;
            self.must_report = true;
        }
    }

    const fn balance(&self, now_ms: u64) -> Balance {
        let resets_in_ms = self.ends_ms.saturating_sub(now_ms);
        let retry_in_ms = self.refused_until_ms.saturating_sub(now_ms);
        let known = self.left.saturating_add(self.held);
        let most = self.limit.saturating_sub(self.spent);
        let remaining = if known < most { known } else { most };

        Balance {
            limit: self.limit,
            remaining,
            resets_in_ms,
            retry_in_ms: if retry_in_ms < resets_in_ms { retry_in_ms } else { resets_in_ms },
            has_become_low: false,
        }
    }
}
