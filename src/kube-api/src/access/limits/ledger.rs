//! [`Ledger`]: the request budgets of all users, in the memory of the leader. A budget allows a number of requests in
//! each window of time. Replicas report what they have spent, and get *tokens*, each of which allows one request. The
//! ledger reads no clock: the time comes with each call.
//!
//! The sum of the tokens that replicas have spent and those that they still hold never exceeds the limit. There are
//! four exceptions:
//! - requests that were served without a leader;
//! - tokens that are granted before all replicas have reported to a new leader;
//! - requests that a former leader has served itself, if that replica is gone and cannot report them to the new leader;
//! - the tokens of a replica that is cut off, which count as unspent after a while.

use std::collections::HashMap;

use quilt_proto::leader_service::{BudgetGrant, BudgetReport};

/// How long granted tokens are valid. After this time the replica drops its unspent tokens, and has to ask again.
pub(super) const LEASE_MS: u64 = 5_000;
/// The tokens of a replica that no longer reports are given to other replicas this long after its last report.
const LOST_AFTER_MS: u64 = LEASE_MS + 1_000;
/// How long a new leader grants only one token at a time, because not all replicas have reported to it yet.
const LEARNING_MS: u64 = 1_000;
/// One grant to a replica is at most the remaining tokens divided by this number.
const BLOCK_DIVISOR: u32 = 8;
/// Once less than the limit divided by this number is left, tokens are granted one at a time.
const LOW_DIVISOR: u32 = 5;
/// The most budgets that are kept. Beyond this number, users whose budget is not kept are not limited.
const BUDGETS_MAX: usize = 500_000;
/// How often ended windows are removed.
const CLEAN_EVERY_MS: u64 = 10_000;

#[derive(Debug)]
pub(super) struct Ledger {
    windows: HashMap<String, Window>,
    /// The time from which all replicas are assumed to have reported to this leader.
    learned_ms: u64,
    cleaned_ms: u64,
}

#[derive(Debug, Default)]
struct Window {
    ends_ms: u64,
    /// The tokens of each replica process that has reported.
    shares: Vec<ReplicaShare>,
}

#[derive(Debug, Default)]
struct ReplicaShare {
    process: u64,
    sequence: u64,
    spent: u32,
    held: u32,
    reported_ms: u64,
}

impl ReplicaShare {
    const fn held_at(&self, now_ms: u64) -> u32 {
        if self.reported_ms.saturating_add(LOST_AFTER_MS) > now_ms { self.held } else { 0 }
    }
}

impl Ledger {
    /// Returns the ledger of a leader that begins at `now_ms`.
    pub(super) fn new(now_ms: u64) -> Self {
        Self { windows: HashMap::new(), learned_ms: now_ms.saturating_add(LEARNING_MS), cleaned_ms: now_ms }
    }

    /// Records a report, and grants tokens if it asks for some.
    pub(super) fn report(&mut self, process: u64, report: &BudgetReport, now_ms: u64) -> BudgetGrant {
        if now_ms >= self.cleaned_ms.saturating_add(CLEAN_EVERY_MS) {
            // Keep a window for a while after its end, so that late reports for it are still recognized.
            self.windows.retain(|_, window| window.ends_ms.saturating_add(CLEAN_EVERY_MS) > now_ms);
            self.cleaned_ms = now_ms;
        }

        let longest = now_ms.saturating_add(report.window_ms);
        if self.windows.len() >= BUDGETS_MAX && !self.windows.contains_key(&report.budget) {
            return BudgetGrant { ends_ms: longest, granted: 1, left: report.limit, ..BudgetGrant::default() };
        }

        let is_running = report.ends_ms > now_ms;
        if !is_running && !report.wants {
            // The report's window has ended, and it asks for no tokens. Do not begin a new window for it.
            return BudgetGrant { ends_ms: report.ends_ms, spent: report.spent, ..BudgetGrant::default() };
        }

        let window = self.windows.entry(report.budget.clone()).or_default();
        if window.ends_ms <= now_ms {
            // Begin a window. If the replica reports a running window that was begun under an earlier leader, or
            // without a leader, continue that window instead.
            window.ends_ms = if is_running { report.ends_ms.min(longest) } else { longest };
            for share in &mut window.shares {
                share.spent = 0;
                share.held = 0;
            }
        } else if is_running {
            // Replicas that had no leader have begun windows of their own. The earliest end of these windows applies to
            // all replicas.
            window.ends_ms = window.ends_ms.min(report.ends_ms);
        }

        let share = window.share(process);
        if report.sequence > share.sequence {
            let (spent, held) = if is_running { (report.spent, report.held) } else { (0, 0) };
            *share = ReplicaShare { process, sequence: report.sequence, spent, held, reported_ms: now_ms };
            return window.grant(process, report, now_ms, now_ms >= self.learned_ms);
        }

        // A newer report has overtaken this one, or it was sent twice. Grant nothing and repeat the report's own
        // values, so that the reply changes nothing on the replica. `wait` makes the replica ask again.
        BudgetGrant { ends_ms: report.ends_ms, spent: report.spent, wait: report.wants, ..BudgetGrant::default() }
    }
}

impl Window {
    fn share(&mut self, process: u64) -> &mut ReplicaShare {
        let known = self.shares.iter().position(|share| share.process == process);
        if known.is_none() {
            self.shares.push(ReplicaShare { process, ..ReplicaShare::default() });
        }

        let at = known.unwrap_or(self.shares.len() - 1);
        &mut self.shares[at]
    }

    fn grant(&mut self, process: u64, report: &BudgetReport, now_ms: u64, has_learned: bool) -> BudgetGrant {
        let used = self.shares.iter().map(|share| share.spent.saturating_add(share.held_at(now_ms)));
        let left = report.limit.saturating_sub(used.fold(0, u32::saturating_add));
        let is_low = left < report.limit.div_ceil(LOW_DIVISOR);

        let granted = match left {
            _ if !report.wants => 0,
            0 => 0,
            _ if is_low || !has_learned => 1,
            left => (left / BLOCK_DIVISOR).max(1),
        };

        let others_hold = self.shares.iter().any(|share| share.process != process && share.held_at(now_ms) > 0);
        let ends_ms = self.ends_ms;
        let share = self.share(process);
        let give_back = is_low && !report.wants && share.held > 0;
        share.held = share.held.saturating_add(granted);

        BudgetGrant {
            ends_ms,
            spent: share.spent,
            granted,
            left: left - granted,
            wait: report.wants && left == 0 && others_hold,
            give_back,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ask(spent: u32, held: u32, sequence: u64, ends_ms: u64) -> BudgetReport {
        BudgetReport { budget: "u".into(), limit: 50, window_ms: 60_000, ends_ms, spent, held, sequence, wants: true }
    }

    /// A grant is an eighth of the remaining tokens, or a single token once less than a fifth of the limit remains.
    ///
    /// A replica that asks for the last tokens waits for those that other replicas hold.
    #[test]
    fn blocks_become_smaller() {
        let mut ledger = Ledger::new(0);
        let start = LEARNING_MS;
        let first = ledger.report(1, &ask(0, 0, 1, 0), start);
        assert_eq!(first.granted, 6);
        assert_eq!(first.left, 44);
        assert_eq!(first.ends_ms, start + 60_000);

        let second = ledger.report(2, &ask(0, 0, 1, 0), start);
        assert_eq!(second.granted, 5);
        assert_eq!(second.left, 39);

        let low = ledger.report(2, &ask(37, 0, 2, first.ends_ms), start);
        assert_eq!(low.granted, 1);
        assert_eq!(low.left, 6);

        let none = ledger.report(2, &ask(44, 0, 3, first.ends_ms), start);
        assert!(none.granted == 0, "{none:?}");
        assert!(none.wait, "{none:?}");

        let holder = BudgetReport { wants: false, ..ask(2, 4, 2, first.ends_ms) };
        assert!(ledger.report(1, &holder, start).give_back);
        ledger.report(1, &BudgetReport { wants: false, ..ask(2, 0, 3, first.ends_ms) }, start);
        assert_eq!(ledger.report(2, &ask(44, 0, 4, first.ends_ms), start).granted, 1);

        let last = ledger.report(2, &ask(48, 0, 5, first.ends_ms), start);
        assert!(last.granted == 0, "{last:?}");
        assert!(!last.wait, "{last:?}");

        let next = ledger.report(2, &ask(48, 0, 6, first.ends_ms), first.ends_ms);
        assert_eq!(next.granted, 6, "a new window");
        assert_eq!(next.spent, 0, "a new window");
    }

    /// A late report changes nothing.
    #[test]
    fn late_reports_are_ignored() {
        let mut ledger = Ledger::new(0);
        let ends_ms = ledger.report(1, &ask(0, 0, 1, 0), LEARNING_MS).ends_ms;
        ledger.report(1, &ask(30, 0, 3, ends_ms), LEARNING_MS);

        let late = ledger.report(1, &ask(6, 0, 2, ends_ms), LEARNING_MS);
        assert_eq!(late.granted, 0);
        assert_eq!(late.spent, 6);
        assert!(late.wait);

        let other = ledger.report(2, &ask(0, 0, 1, 0), LEARNING_MS);
        assert_eq!(other.granted + other.left, 18, "30 are spent, and 2 held");
    }
}
