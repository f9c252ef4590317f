//! [`Leader`]: the simulated controllers of one leader, from its election until it is replaced. They use the real work
//! queue, and a cache that lags. A *plan* is the transaction that one reconcile returns.

use std::ops::Range;
use std::time::Duration;

use quilt_proto::Revision;
use quilt_values::timestamp::Timestamp;
use tokio::time::Instant;

use super::Random;
use super::invariants::Violation;
use super::outage::Outages;
use crate::plan::Plan;
use crate::runtime::queue::Queue;
use crate::view::work::Work;
use crate::world::{START, World};

pub(super) struct Leader {
    pub(super) cache: World,
    /// The number of transactions that the cache has applied.
    seen: usize,
    queue: Queue,
    proposals: Vec<(Work, Plan)>,
    /// The `Instant` that corresponds to the simulated time [`START`]. The queue measures time in `Instant`s.
    start: Instant,
}

impl Leader {
    /// Creates a leader whose cache is loaded from `state`, which includes the first `seen` transactions.
    pub(super) fn new(state: &World, seen: usize) -> Self {
        Self { cache: state.listed(), seen, queue: Queue::default(), proposals: Vec::new(), start: Instant::now() }
    }

    fn instant(&self, at: Timestamp) -> Instant {
        self.start + Duration::from_millis(at.0.saturating_sub(START.0))
    }

    /// Lets time pass, with heartbeats of these nodes.
    pub(super) fn pass(&mut self, seconds: u64, nodes: &[&str]) {
        self.cache.pass_time(seconds, nodes);
    }

    /// Applies up to `most` further transactions of `log` to the cache, as a watch would.
    pub(super) fn watch(&mut self, state: &World, log: &[Range<usize>], most: usize) {
        for revisions in log[self.seen..].iter().take(most) {
            self.cache.replay(&state.history[revisions.clone()]);
            self.seen += 1;
        }
    }

    /// Reconciles the next key, and proposes the plan if it writes. Returns how many Pods the plan evicts.
    pub(super) fn reconcile(&mut self, random: &mut Random, outages: &Outages) -> Result<u32, Violation> {
        for work in std::mem::take(&mut self.cache.work) {
            self.queue.push(work);
        }

        let Some(work) = self.queue.pop(self.instant(self.cache.now), self.cache.cluster.revision()) else {
            return Ok(0);
        };

        let entropy = random.entropy();
        let mut plan = self.cache.plan_under(self.cache.webhook.clone(), &work, &entropy);
        if self.cache.webhook.is_none()
            && !plan.writes.is_empty()
            && let Some(detail) = self.cache.find_effect_of_review(&plan, &work, &entropy)
        {
            return Err(Violation { rule: "a reviewer that allows everything changes no result", detail });
        }

        if !self.queue.has_failed(&work) {
            self.cache.follow_up(&mut plan, &work, &entropy);
        }

        let evicted = outages.check(&self.cache, &plan)?;
        if let Some(at) = plan.requeue_at {
            self.queue.push_at(work.clone(), self.instant(at));
        }

        if plan.writes.is_empty() {
            self.settle(work, &plan, Some(self.cache.cluster.revision()));
        } else {
            self.cache.runaways.note_proposal(&self.cache.cluster, &work, &plan, self.cache.cluster_ms);
            self.proposals.push((work, plan));
        }
        Ok(evicted)
    }

    /// Removes a random plan from the proposed ones. The caller commits it, and then calls [`Leader::settle`].
    pub(super) fn take_proposal(&mut self, random: &mut Random) -> Option<(Work, Plan)> {
        if self.proposals.is_empty() {
            return None;
        }
        Some(self.proposals.swap_remove(random.below(self.proposals.len())))
    }

    /// Notes the outcome of a plan. `applied` is the revision after the plan, or `None` if it was rejected.
    pub(super) fn settle(&mut self, work: Work, plan: &Plan, applied: Option<Revision>) {
        let Some(revision) = applied else { return self.queue.failed(&work, self.instant(self.cache.now)) };
        self.queue.wrote(&work, revision);
        if !plan.writes.is_empty() {
            self.cache.runaways.note_success(&work, self.cache.cluster_ms);
        }
        if plan.more {
            self.queue.push(work);
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.proposals.is_empty() && !self.queue.has_ready()
    }

    pub(super) fn into_proposals(self) -> impl Iterator<Item = Plan> {
        self.proposals.into_iter().map(|(_, plan)| plan)
    }
}
