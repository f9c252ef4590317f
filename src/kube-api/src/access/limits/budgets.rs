//! [`RequestBudgets`]: spends the request budgets of users on this replica, and keeps the leader informed.
//!
//! A budget allows a number of requests in each window of time, over all replicas. The leader grants parts of it to
//! replicas as *tokens*, one for each request. While this replica holds tokens of a budget, a request takes one without
//! asking the leader.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quilt_proto::leader_service::{BudgetGrant, BudgetReply, BudgetReport, BudgetRequest};
use quilt_raft::{LeaderId, Replica};

use super::ledger::Ledger;
use super::share::{Balance, Limit, Share, TokenOutcome};

/// The number of locks that the budgets are spread over.
const SHARDS: usize = 64;
/// How long to wait for the leader before a request is served without it.
const ASK_TIMEOUT: Duration = Duration::from_millis(500);
/// After the leader has failed to answer, requests are served for this long without asking it for tokens.
const LEADERLESS_MS: u64 = 1_000;
/// The pause before the leader is asked again for tokens that other replicas may give back.
const RETRY: Duration = Duration::from_millis(100);
/// The most such retries of one request. Together they take longer than two periods of `RENEW_EVERY`, within which the
/// leader has asked all other replicas to return their tokens.
const RETRIES_MAX: u32 = 12;
/// How long a user is refused after the retries have run out.
const PAUSE_MS: u64 = 1_000;
/// How often spent tokens are reported.
pub(super) const RENEW_EVERY: Duration = Duration::from_millis(500);
/// The most reports in one message.
const REPORTS_MAX: usize = 2_000;
/// How long an ended window is remembered.
pub(super) const KEEP_MS: u64 = 10_000;

pub(super) struct RequestBudgets {
    replica: Replica,
    /// Identifies this process to the leader.
    process: u64,
    hasher: RandomState,
    shards: [Mutex<HashMap<String, Budget>>; SHARDS],
    /// Until when the leader is not asked, by the clock of the replicated state.
    leaderless_until_ms: AtomicU64,
    /// The term of the leader that has answered last.
    leader: AtomicU64,
}

struct Budget {
    share: Share,
    window_ms: u64,
    /// Held by the request that asks the leader for tokens. Other requests of the budget wait for this lock.
    asking: Arc<tokio::sync::Mutex<()>>,
}

impl RequestBudgets {
    pub(super) fn new(replica: Replica) -> Self {
        serve_ledger(&replica);
        let hasher = RandomState::new();
        Self {
            replica,
            // `RandomState` is seeded differently in every process, so this is a random id. It has 53 bits, which every
            // JSON parser reads exactly.
            process: hasher.hash_one("process") >> 11,
            hasher,
            shards: std::array::from_fn(|_| Mutex::default()),
            leaderless_until_ms: AtomicU64::new(0),
            leader: AtomicU64::new(0),
        }
    }

    /// Counts a request against a budget. Returns the balance, as an error if the budget is exhausted.
    pub(super) async fn spend(&self, budget: &str, limit: Limit) -> Result<Balance, Balance> {
        match self.take(budget, limit) {
            TokenOutcome::Served(balance) => return Ok(balance),
            TokenOutcome::Refused(balance) => return Err(balance),
            TokenOutcome::Ask => {}
        }

        let asking = Arc::clone(&self.entry(&mut self.shard(budget).lock(), budget, limit).asking);
        let _asking = asking.lock().await;

        let mut retries = 0;
        loop {
            // Try again before asking the leader: the request that held `asking` before may have got enough tokens for
            // this request too.
            match self.take(budget, limit) {
                TokenOutcome::Served(balance) => return Ok(balance),
                TokenOutcome::Refused(balance) => return Err(balance),
                TokenOutcome::Ask => {}
            }

            let now_ms = self.replica.cluster_time_ms();
            if now_ms < self.leaderless_until_ms.load(Ordering::Relaxed) {
                return Ok(self.with_share(budget, limit, |share| share.pass(limit, now_ms)));
            }

            let report = self.with_share(budget, limit, |share| share.report(budget, limit.window_ms, true));
            let Some(grant) = self.ask(vec![report.clone()]).await.and_then(|grants| grants.into_iter().next()) else {
                return Ok(self.with_share(budget, limit, |share| share.pass(limit, self.replica.cluster_time_ms())));
            };

            let now_ms = self.replica.cluster_time_ms();
            self.with_share(budget, limit, |share| share.settle(&report, &grant, now_ms));

            // Retry after a pause if other replicas may still give tokens back (`wait`), or if the leader has granted
            // nothing because the window has ended by this replica's clock, but not yet by the leader's.
            if grant.granted == 0 && (grant.wait || grant.ends_ms <= now_ms) {
                retries += 1;
                if retries > RETRIES_MAX {
                    return Err(self.with_share(budget, limit, |share| share.refuse_for(PAUSE_MS, now_ms)));
                }
                tokio::time::sleep(RETRY).await;
            }
        }
    }

    fn shard(&self, budget: &str) -> &Mutex<HashMap<String, Budget>> {
        let index = usize::try_from(self.hasher.hash_one(budget) % SHARDS as u64).unwrap_or_default();
        &self.shards[index]
    }

    fn entry<'a>(&self, shard: &'a mut HashMap<String, Budget>, budget: &str, limit: Limit) -> &'a mut Budget {
        if !shard.contains_key(budget) {
            let share = Share::new(self.replica.cluster_time_ms());
            shard.insert(budget.to_owned(), Budget { share, window_ms: limit.window_ms, asking: Arc::default() });
        }

        let entry = shard.get_mut(budget).expect("it was just added");
        entry.window_ms = limit.window_ms;
        entry
    }

    fn take(&self, budget: &str, limit: Limit) -> TokenOutcome {
        let now_ms = self.replica.cluster_time_ms();
        self.with_share(budget, limit, |share| share.take(limit, now_ms))
    }

    fn with_share<T>(&self, budget: &str, limit: Limit, work: impl FnOnce(&mut Share) -> T) -> T {
        work(&mut self.entry(&mut self.shard(budget).lock(), budget, limit).share)
    }

    /// Sends reports to the leader, and returns its grants. Returns `None` if the leader does not answer.
    async fn ask(&self, reports: Vec<BudgetReport>) -> Option<Vec<BudgetGrant>> {
        let count = reports.len();
        let request = BudgetRequest { process: self.process, reports };
        match self.replica.request_leader(&request, ASK_TIMEOUT).await {
            Ok(BudgetReply { leader, grants }) if grants.len() == count => {
                let former_leader = self.leader.swap(leader, Ordering::Relaxed);
                if former_leader != leader {
                    self.report_again();
                }
                Some(grants)
            }
            answer => {
                if let Err(error) = answer {
                    tracing::debug!(%error, "requests are not limited until a leader answers");
                }
                let until_ms = self.replica.cluster_time_ms().saturating_add(LEADERLESS_MS);
                self.leaderless_until_ms.store(until_ms, Ordering::Relaxed);
                None
            }
        }
    }

    /// Marks all budgets to be reported again, because a new leader knows nothing of them yet.
    fn report_again(&self) {
        for shard in &self.shards {
            for entry in shard.lock().values_mut() {
                entry.share.report_again();
            }
        }
    }

    /// Reports the spent tokens to the leader, and gives back tokens that other replicas need. After an election, these
    /// reports tell the new leader what was spent. Has to be called every [`RENEW_EVERY`].
    pub(super) async fn renew(&self) {
        let (reports, is_counting) = self.collect_reports(Share::has_news);
        if !is_counting {
            return;
        }

        // An empty list is sent too: the reply shows whether the leader has changed.
        self.send(reports).await;

        // The replies can show a new leader, or that tokens have to be given back: both need another report.
        let (urgent, _) = self.collect_reports(Share::has_urgent_news);
        if !urgent.is_empty() {
            self.send(urgent).await;
        }
    }

    async fn send(&self, mut reports: Vec<BudgetReport>) {
        loop {
            let rest = reports.split_off(reports.len().min(REPORTS_MAX));
            let Some(grants) = self.ask(reports.clone()).await else { return };

            let now_ms = self.replica.cluster_time_ms();
            for (report, grant) in reports.iter().zip(&grants) {
                if let Some(entry) = self.shard(&report.budget).lock().get_mut(&report.budget) {
                    entry.share.settle(report, grant, now_ms);
                }
            }

            if rest.is_empty() {
                return;
            }
            reports = rest;
        }
    }

    /// Returns a report for each budget for which `has_news` finds something to tell the leader, and whether any budget
    /// is in use.
    ///
    /// Forgets the budgets whose window ended more than `KEEP_MS` ago.
    fn collect_reports(&self, has_news: fn(&Share, u64) -> bool) -> (Vec<BudgetReport>, bool) {
        let now_ms = self.replica.cluster_time_ms();
        let mut reports = Vec::new();
        let mut is_counting = false;

        for shard in &self.shards {
            shard.lock().retain(|budget, entry| {
                // Make no report for a budget while a request asks the leader for tokens of that budget, because that
                // request sends a report itself.
                let is_asking = Arc::strong_count(&entry.asking) > 1;
                if !is_asking && has_news(&entry.share, now_ms) {
                    reports.push(entry.share.report(budget, entry.window_ms, false));
                }
                let is_kept = is_asking || !entry.share.ended_before(KEEP_MS, now_ms);
                is_counting |= is_kept;
                is_kept
            });
        }

        (reports, is_counting)
    }
}

/// Registers the service that answers reports while this replica is the leader.
fn serve_ledger(replica: &Replica) {
    let own = replica.clone();
    // The `Ledger` is the leader's account of all budgets. It starts empty each time this replica becomes the leader.
    let current: Arc<Mutex<Option<(LeaderId, Ledger)>>> = Arc::default();
    replica.serve_requests(move |BudgetRequest { process, reports }| {
        let leader = own.leadership().borrow().held();
        let answer = leader.map(|leader| {
            let now_ms = own.cluster_time_ms();
            let mut current = current.lock();
            if current.as_ref().is_some_and(|(former, _)| *former != leader) {
                *current = None;
            }

            let (_, ledger) = current.get_or_insert_with(|| (leader, Ledger::new(now_ms)));
            let grants = reports.iter().map(|report| ledger.report(process, report, now_ms)).collect();
            BudgetReply { leader: leader.term, grants }
        });
        std::future::ready(answer.ok_or_else(|| "this replica does not lead".to_owned()))
    });
}
