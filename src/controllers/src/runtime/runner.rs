//! [`Runner`]: runs the controllers of one cluster while this replica leads. Its loop applies the changes of the watch
//! to the cache, reconciles the keys that they queue, and proposes the resulting plans.
//!
//! A *plan* is the writes of one reconcile, and *work* is a controller with a key to reconcile. A *turn* is a bounded
//! run of reconciles between two reads of the watch; its plans share one log entry. The *resync* queues every object once
//! under a new leader. A *pause* is the time for which a key may create no objects after its plan was refused as a
//! whole. A cluster is *idle* if it is small and has not changed lately. Its runner ends when nothing is left to do, and
//! a later change starts a new one.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, OptionFuture};
use futures::stream::{FuturesUnordered, StreamExt};
use quilt_objects::admission::pod_security::Level;
use quilt_objects::admission::review::Unanswered;
use quilt_objects::rules::system_objects;
use quilt_objects::rules::validate::Rules;
use quilt_proto::{Event, Key, KeyPrefix, Record, Txn};
use quilt_raft::{
    Changes, Consistency, DISK_RESERVE, Decision, Feature, LeaderId, Limit, Proposals, ProposeError, Replica,
    RunnerError, RunnerInbox, Turn,
};
use quilt_values::event::Recorder;
use quilt_values::timestamp::Timestamp;
use serde::Deserialize;
use tokio::time::Instant;
use tracing::Span;

use crate::memory::adapters::MetricReader;
use crate::memory::heartbeats::Heartbeats;
use crate::memory::scaling::{HistoryChange, ScalingHistory};
use crate::plan::admission::FAILED_ADMISSION;
use crate::plan::pace::WritePaces;
use crate::plan::runaway::Runaways;
use crate::plan::{EventType, PendingEvent, Plan};
use crate::reconcile::deployment::follow_up;
use crate::runtime::charges::Charges;
use crate::runtime::index::{Cache, Index, Noted, RECENT};
use crate::runtime::large_plans::LargePlans;
use crate::runtime::metrics::{Counter, Metrics};
use crate::runtime::queue::Queue;
use crate::runtime::refusals::Refusals;
use crate::runtime::resync::Resync;
use crate::runtime::retries::Retries;
use crate::view::brake::Brake;
use crate::view::entropy::Entropy;
use crate::view::reviews::{AccountReviews, Reviewers};
use crate::view::work::{Controller, Work};
use crate::view::{LoadError, ReconcileContext, Settings, Source, Urgency, View};

/// Most transactions of one cluster in flight at once.
const IN_FLIGHT_MAX: usize = 16;
/// Most bytes that are read at a time from one prefix.
const PAGE_BYTES: usize = 1 << 20;
/// Most reconciles between two reads of the watch.
const STEPS_MAX: usize = 64;
/// A turn ends after this time, so that the runners of other clusters get the thread.
const TURN_MAX: Duration = Duration::from_millis(5);
/// The `reason` of the Events that report a tenant's exceeded storage budget. Such Events are stored although the
/// budget is exceeded, if their transaction has no other Events.
const BUDGET_EXCEEDED: &str = "BudgetExceeded";
/// A plan with Events but no writes reports a lasting problem. After such a plan, the runner of an idle cluster keeps
/// running for this time, which is how long an Event is kept. A new runner would not know the Event, and would report
/// the problem in a second one.
const REPORTING: Duration = Duration::from_secs(3_600);
const READ_DEADLINE: Duration = Duration::from_secs(5);
/// The previous leader has probably not seen changes that are younger than this, so a new runner queues their work at
/// once. The work of older changes is queued just before the resync.
pub(super) const UNSEEN: Duration = Duration::from_millis(250);

/// The state that the runners of all clusters share.
pub(super) struct Shared {
    pub(super) replica: Replica,
    pub(super) enabled: &'static [Controller],
    pub(super) paces: WritePaces,
    pub(super) heartbeats: Arc<Heartbeats>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) metric_reader: Option<MetricReader>,
    pub(super) reviewers: Reviewers,
    pub(super) propose: super::Propose,
    pub(super) root_ca: super::RootCa,
    pub(super) finished_pods_share: super::FinishedPodsShare,
    pub(super) history_window: Option<Duration>,
}

/// What is kept when a reconcile has to wait for admission webhooks, and is repeated with their answers: the time, the
/// random numbers for names and uids, and the answers so far.
struct Attempt {
    context: ReconcileContext,
    reviews: AccountReviews,
}

/// The parts of a plan that are kept while its transaction is in flight.
struct Proposed {
    work: Work,
    events: Vec<PendingEvent>,
    scaling: Option<HistoryChange>,
    more: bool,
    /// Whether the plan creates large objects.
    is_large: bool,
    /// The number of the plan's new objects that have passed admission; `None` if it was made in a pause after a
    /// refusal.
    admitted: Option<usize>,
    /// The span of the reconcile that has made the plan.
    span: Span,
}

/// The outcome of a transaction that was in flight.
enum Done {
    Plan(Proposed, Result<Decision, ProposeError>),
    Events(Result<(), ProposeError>),
}

/// The state that is kept for a whole leadership, also when the runner is restarted after an error.
pub(super) struct Memory {
    brake: Brake,
    runaways: Runaways,
    scaling: ScalingHistory,
    recorder: Recorder,
    /// Events that nodes report.
    node_recorder: Recorder,
    /// Events about plans that were refused as a whole. They have their own queue, so they do not wait behind others.
    refusal_recorder: Recorder,
    /// Events about writes that admission has refused. They have their own queue, because each retry repeats them, and
    /// they would fill the queue of the other Events.
    admission_recorder: Recorder,
}

impl Memory {
    fn new(shared: &Shared, cluster: &str) -> Self {
        Self {
            brake: Brake::default(),
            runaways: Runaways::default(),
            scaling: ScalingHistory::new(shared.metric_reader.clone()),
            recorder: Recorder::new(cluster),
            node_recorder: Recorder::new(cluster),
            refusal_recorder: Recorder::new(cluster),
            admission_recorder: Recorder::new(cluster),
        }
    }
}

pub(super) struct Runner<'a> {
    shared: &'a Shared,
    leader: LeaderId,
    inbox: &'a mut RunnerInbox<Box<PendingEvent>>,
    cache: &'a mut Cache,
    memory: &'a mut Memory,
    settings: Settings,
    queue: Queue,
    /// Recent changes whose work the previous leader may not have finished. The `Index`, which keeps the cache current
    /// on followers too, owns them. Each stays there until its work is queued, which happens before the resync.
    recent: &'a mut VecDeque<(Instant, Noted)>,
    /// The resync of all objects; `None` once every object has been queued.
    resync: Option<Resync>,
    /// See [`REPORTING`].
    reporting_until: Option<Instant>,
    writing_events: bool,
    charges: Charges,
    refusals: Refusals,
    retries: Retries,
    /// Nothing is reconciled before this time, which limits the tenant's rate of writes: see
    /// [`WritePaces::count_plan`].
    resume_at: Instant,
    large_plans: LargePlans,
    /// The plans of the present turn, which are proposed at its end.
    planned: Vec<(Proposed, Txn)>,
    in_flight: FuturesUnordered<BoxFuture<'static, Done>>,
    /// The keys that wait for a webhook. They do not keep other keys from writing.
    in_review: FuturesUnordered<BoxFuture<'static, (Work, Result<Attempt, Unanswered>)>>,
    reviewed: HashMap<Work, Attempt>,
}

impl<'a> Runner<'a> {
    pub(super) fn new(index: &'a mut Index, leader: LeaderId) -> Self {
        let Index { shared, inbox, cache, recent, memory, .. } = index;
        let settings = read_settings(shared, &inbox.record.borrow_and_update());
        let mut queue = Queue::new(shared.metrics.queues.clone());

        recent.retain(|(at, noted)| {
            let age = at.elapsed();
            if age < UNSEEN {
                for work in cache.find_remaining_work(noted, &shared.replica) {
                    queue.push(work);
                }
            }
            (UNSEEN..RECENT).contains(&age)
        });

        Self {
            leader,
            settings,
            queue,
            memory: memory.get_or_insert_with(|| Box::new(Memory::new(shared, cache.cluster.id()))),
            shared,
            inbox,
            cache,
            recent,
            resync: Some(Resync::default()),
            reporting_until: None,
            writing_events: false,
            charges: Charges::default(),
            refusals: Refusals::default(),
            retries: Retries::default(),
            resume_at: Instant::now(),
            large_plans: LargePlans::default(),
            planned: Vec::new(),
            in_flight: FuturesUnordered::new(),
            in_review: FuturesUnordered::new(),
            reviewed: HashMap::new(),
        }
    }

    /// Runs the loop. Returns when nothing is left to do in an idle cluster.
    pub(super) async fn run(&mut self, changes: &mut Changes) -> Result<(), RunnerError> {
        // Each step of the resync needs a `Turn`: a permit for a few milliseconds of work that is not urgent, which
        // only one cluster of a tenant holds at a time. Despite its name, it is not the turn of reconciles that the top
        // of this file defines.
        let mut awaited_turn = None::<BoxFuture<'static, Turn>>;
        let mut turn = None;
        loop {
            self.reconcile_ready(changes).await?;
            drop(turn.take());

            if self.queue.is_quiet() && self.large_plans.is_empty() {
                self.inbox.run_requests.answer(self.cache.cluster.revision());
            }
            if awaited_turn.is_none() && self.resync.as_ref().is_some_and(|resync| resync.is_due(&self.queue)) {
                awaited_turn = Some(changes.take_turn());
            }

            let wake = self.find_wake_time();
            if wake.is_none() && changes.is_idle() && self.has_finished() {
                return Ok(());
            }

            tokio::select! {
                batch = changes.next() => {
                    let batch = batch?;
                    for event in &batch.events {
                        self.take(event);
                    }
                    self.cache.cluster.advance_to(batch.upto);
                }
                Some(done) = self.in_flight.next(), if !self.in_flight.is_empty() => self.settle(done)?,
                Some((work, attempt)) = self.in_review.next(), if !self.in_review.is_empty() => self.resume(work, attempt),
                () = sleep_until(wake), if wake.is_some() => {}
                Some(granted) = OptionFuture::from(awaited_turn.as_mut()) => {
                    awaited_turn = None;
                    turn = Some(granted);
                    self.advance_resync();
                    self.queue_recent();
                }
                Some(request) = self.inbox.run_requests.recv() => {
                    self.inbox.run_requests.accept(request, changes.head());
                    self.queue.hurry();
                    self.resync = None;
                    self.queue_recent();
                    Resync::queue_everything(&self.cache.cluster, &mut self.queue);
                }
                Some(event) = self.inbox.messages.recv() => self.memory.node_recorder.add("quilt-agent", *event),
                Ok(()) = self.inbox.record.changed() => self.update_settings(),
            }
        }
    }

    /// Returns when the loop has something to do even if nothing changes.
    fn find_wake_time(&mut self) -> Option<Instant> {
        // Wake at once if work is ready. One turn does only a limited amount, and the rest follows the next read of the
        // watch.
        let queued = if self.queue.has_ready() { Some(Instant::now()) } else { self.queue.next_due() };
        let work_due = queued.into_iter().chain(self.large_plans.next_due(Instant::now())).min();
        let due = match work_due {
            Some(due) if self.in_flight.len() < IN_FLIGHT_MAX => Some(due.max(self.resume_at)),
            // Wake at `resume_at` even without work. That keeps the runner from ending earlier: a new runner would not
            // know `resume_at`, and would exceed the tenant's rate of writes.
            _ => (self.resume_at > Instant::now()).then_some(self.resume_at),
        };

        self.reporting_until.take_if(|until| *until <= Instant::now());
        [due, self.events_due(), self.reporting_until].into_iter().flatten().min()
    }

    /// Does one step of the resync, unless recent changes have to be queued first.
    fn advance_resync(&mut self) {
        if !self.recent.is_empty() {
            return;
        }
        let Some(resync) = &mut self.resync else { return };

        let is_finished = resync.advance(&self.cache.cluster, &mut self.queue);
        if is_finished {
            self.resync = None;
        }
    }

    fn queue_recent(&mut self) {
        for (_, noted) in std::mem::take(self.recent) {
            for work in self.cache.find_remaining_work(&noted, &self.shared.replica) {
                self.queue.push(work);
            }
        }
    }

    /// Whether nothing is left to do, now or at a later time.
    fn has_finished(&self) -> bool {
        let is_busy = self.resync.is_some() || !self.in_flight.is_empty() || self.inbox.run_requests.is_waiting();
        !is_busy && self.queue.is_quiet() && self.queue.next_due().is_none() && !self.cache.has_timed_objects()
    }

    /// Reads the settings again, and starts a resync if they have changed.
    fn update_settings(&mut self) {
        let settings = read_settings(self.shared, &self.inbox.record.borrow_and_update());
        if settings != self.settings {
            self.settings = settings;
            self.resync = Some(Resync::default());
        }
    }

    /// Returns the settings for a reconcile of `controller`. For the controller that deletes finished Pods, the number
    /// of such Pods that are kept is lowered to what the tenant's storage budget allows at present, but not below
    /// `KEPT_MIN`.
    fn complete_settings(&self, controller: Controller) -> Settings {
        let mut settings = self.settings;
        if controller == Controller::Termination
            && let Some(share) = (self.shared.finished_pods_share)(self.cache.cluster.id())
        {
            settings.finished_pods_max =
                settings.finished_pods_max.map(|max| max.min(share.max(crate::reconcile::finished_pods::KEPT_MIN)));
        }
        settings
    }

    /// Applies one change to the cache and queues the work that it makes.
    fn take(&mut self, event: &Event) {
        let Some(noted) = self.cache.take(event, self.shared, &mut self.inbox.cache_size) else { return };
        for work in self.cache.find_work(&noted) {
            self.queue.push(work);
        }
        if let Some(change) = &noted.change {
            self.memory.runaways.note_change(&self.cache.cluster, change, || self.shared.replica.cluster_time_ms());
        }

        let parts = event.key.parts();
        if event.record.is_none() && (parts.group, parts.resource) == ("", "nodes") {
            self.memory.brake.forget(parts.name);
        }
    }

    /// Reconciles the work that is ready, up to the limits of one turn.
    async fn reconcile_ready(&mut self, changes: &Changes) -> Result<(), RunnerError> {
        self.cache.cluster.advance_to(changes.position());
        let newest = self.shared.replica.read(Consistency::Stale, READ_DEADLINE).await?;
        // Whole objects are read at the revision of the cache, so that nothing is decided on two different states.
        let view = newest.at(self.cache.cluster.revision())?;
        let source = Applied(view, (self.shared.root_ca)());

        let turn = Instant::now();
        for _ in 0..STEPS_MAX {
            let is_over = turn.elapsed() > TURN_MAX || self.resume_at > Instant::now();
            if is_over || self.in_flight.len() + self.planned.len() >= IN_FLIGHT_MAX {
                break;
            }
            if let Some(work) = self.large_plans.begin_turn(Instant::now()) {
                self.queue.push(work);
            }

            let Some(work) = self.queue.pop(Instant::now(), self.cache.cluster.revision()) else { break };
            let find_owner = || self.cache.cluster.get(&work.1).map(|owner| owner.revision);
            if !self.shared.enabled.contains(&work.0) || self.large_plans.is_deferred(&work, find_owner) {
                self.queue.done(&work);
                continue;
            }

            let begun = Instant::now();
            let done = work.clone();
            let can_wait = create_span(&work).in_scope(|| self.step(work, &source));
            self.shared.metrics.queues.observe_work(done.0, begun);
            if can_wait && !self.inbox.run_requests.is_waiting() {
                self.queue.rest(done, begun.elapsed(), Instant::now());
            }
        }

        self.propose_planned();
        self.write_events();
        // Yield to other tasks, so that the watch can deliver changes before the next turn, even if more work is ready.
        tokio::task::yield_now().await;
        Ok(())
    }

    /// Reconciles one key. Returns whether the next reconcile of that key may be delayed, which it may if the plan
    /// creates nothing and leaves nothing more to do.
    fn step(&mut self, work: Work, source: &Applied) -> bool {
        let Shared { replica, heartbeats, metrics, reviewers, .. } = self.shared;
        metrics.count(work.0, Counter::Reconciles);
        let mut attempt = self.reviewed.remove(&work).unwrap_or_else(|| Attempt {
            context: ReconcileContext {
                now: Timestamp(replica.wall_ms()),
                cluster_ms: replica.cluster_time_ms(),
                entropy: Entropy::new(uuid::Uuid::new_v4().as_u128()),
            },
            reviews: AccountReviews::new(work.clone(), Arc::clone(reviewers)),
        });
        attempt.reviews.refused_elsewhere = self.retries.count_others(&work);

        let mut context = attempt.context.clone();
        let now = Instant::now();
        let view = View {
            cluster: &self.cache.cluster,
            source,
            settings: self.complete_settings(work.0),
            heartbeats,
            brake: &self.memory.brake,
            scaling: &self.memory.scaling,
            urgency: if self.inbox.run_requests.is_waiting() { Urgency::Now } else { Urgency::Normal },
            reviews: &attempt.reviews,
            allowance: self.refusals.allowance(&work, now),
            pause: self.memory.runaways.find_pause(&work, context.cluster_ms),
        };

        let plan = match self.make_plan(&work, &view, &mut context) {
            Ok(plan) => plan,
            Err(error) => {
                tracing::warn!(controller = work.0.name(), key = ?work.1, %error, "reconcile failed");
                metrics.count(work.0, Counter::Failed);
                self.retry_planning(&work);
                return false;
            }
        };

        if plan.lacks_answers() {
            self.in_review.push(Box::pin(async move { (work, attempt.reviews.fetch().await.map(|()| attempt)) }));
            return false;
        }

        let refused_writes = if attempt.reviews.has_asked() { plan.decisions.refused_writes } else { 0 };
        self.retries.note_refused(&work, refused_writes);

        let may_rest = !plan.more && !plan.creates_objects();
        tracing::debug!(controller = work.0.name(), key = ?work.1, %plan, "reconciled");
        if let Some(again) = plan.requeue_at {
            let pause = Duration::from_millis(again.0.saturating_sub(context.now.0));
            self.queue.push_at(work.clone(), Instant::now() + pause);
        }

        self.carry_out(work, plan, now);
        may_rest
    }

    fn make_plan(&self, work: &Work, view: &View<'_>, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
        let mut plan = work.0.reconcile(view, &work.1, context)?;

        // After a failure the plan stays alone. Otherwise a Deployment that changes all the time would get no Pods.
        let may_follow_up = self.shared.enabled.contains(&Controller::Deployment) && !self.queue.has_failed(work);
        if may_follow_up && !plan.lacks_answers() {
            follow_up::add_status(&mut plan, view, work, context)?;
        }
        Ok(plan)
    }

    fn retry_planning(&mut self, work: &Work) {
        self.large_plans.end_turn(work);
        self.queue.failed(work, Instant::now());
    }

    /// Proposes a plan that was made at `now`. If the plan has to wait, it is dropped, and its key is reconciled again
    /// later.
    fn carry_out(&mut self, work: Work, plan: Plan, now: Instant) {
        if !plan.size.pause.is_zero() && !self.large_plans.may_write(&work, Instant::now()) {
            self.queue.done(&work);
            return self.large_plans.defer_work(work, self.cache.cluster.revision());
        }
        self.large_plans.end_turn(&work);

        let paused_until = self.refusals.pause(&work, now).map(|pause| pause.until);
        if let Some(until) = paused_until {
            self.queue.push_at(work.clone(), until);
        }
        let admitted = paused_until.is_none().then_some(plan.size.admitted);

        let requested = self.inbox.run_requests.is_waiting();
        if plan.can_linger() && !requested && self.queue.linger(&work, now) {
            return;
        }
        self.queue.end_lingering(&work);

        if plan.writes.is_empty() {
            if admitted.is_some() {
                self.refusals.accept(&work, 0);
            }
            if !plan.events.is_empty() {
                self.reporting_until = Some(now + REPORTING);
            }
            self.record(work.0, plan.events);
            self.memory.scaling.apply_change(plan.scaling);
            self.queue.done(&work);
            if plan.more {
                self.queue.push(work);
            }
            return;
        }

        if plan.can_wait && !requested && !self.queue.is_due(&work, Instant::now()) {
            return;
        }

        if plan.creates_objects()
            && let Some(why) = self.inbox.cache_size.refuse_growth()
        {
            return self.refuse(work, admitted.map(|_| 1), "FailedWrite", why);
        }

        if let Some(at) = self.charges.begin(&work, &plan, self.cache.cluster.revision()) {
            self.queue.release(&work);
            return self.queue.push_at(work, at);
        }

        self.add_to_turn(work, plan, admitted);
    }

    /// Handles a plan that was refused as a whole. Its key is reconciled again, either to create fewer objects or to
    /// write the refusal into a condition of its status. If a pause begins, an Event reports it.
    fn refuse(&mut self, work: Work, admitted: Option<usize>, reason: &'static str, why: String) {
        self.shared.metrics.count(work.0, Counter::Failed);
        self.queue.done(&work);

        // If the plan was made in a pause, do nothing more: the key is already queued for the end of that pause.
        let Some(admitted) = admitted else { return };
        // Begin the pause no earlier than `resume_at`, before which nothing is reconciled. The condition that reports
        // the refusal is written by a reconcile during the pause, so the pause must not run out before then.
        let pause_from = self.resume_at.max(Instant::now());
        if let Some(pause) = self.refusals.refuse(&work, admitted, why, pause_from) {
            if pause.count == 1 {
                tracing::warn!(controller = work.0.name(), key = ?work.1, reason = pause.why, "plan refused");
            }
            if let Some(regarding) = self.cache.cluster.refer_to(&work.1) {
                let event = PendingEvent { regarding, kind: EventType::Warning, reason, message: pause.why.clone() };
                self.memory.refusal_recorder.add(work.0.component(&event), event);
            }
        }

        self.queue.push(work);
    }

    /// Queues a key again, now that the webhooks' answers that its reconcile has waited for have arrived.
    fn resume(&mut self, work: Work, attempt: Result<Attempt, Unanswered>) {
        let Ok(attempt) = attempt else { return self.retry_planning(&work) };
        self.reviewed.insert(work.clone(), attempt);
        self.queue.release(&work);
        self.queue.push(work);
    }

    fn add_to_turn(&mut self, work: Work, plan: Plan, admitted: Option<usize>) {
        self.memory.runaways.note_proposal(&self.cache.cluster, &work, &plan, self.shared.replica.cluster_time_ms());

        let txn = plan.txn().by(format!("system:controller:{}", work.0.name()));
        let resumption = self.shared.paces.count_plan(&self.inbox.holder, &plan, Instant::now());
        self.resume_at = resumption.any_plan;
        if let Some(until) = resumption.large_plan {
            self.large_plans.pause_until(until);
        }

        let is_large = !plan.size.pause.is_zero();
        let proposed = Proposed {
            work,
            events: plan.events,
            scaling: plan.scaling,
            more: plan.more,
            is_large,
            admitted,
            span: Span::current(),
        };
        self.planned.push((proposed, txn));
    }

    fn propose_planned(&mut self) {
        // After a refusal the next one is likely, and the bindings of refused Pods would take a log entry for nothing.
        let follows_refusal = self.planned.iter().any(|(proposed, _)| self.refusals.limits(&proposed.work));

        let mut proposals = Proposals::new(self.shared.replica.clone(), self.leader);
        for (proposed, txn) in self.planned.drain(..) {
            let outcome = proposals.add(txn);
            self.in_flight.push(Box::pin(async move { Done::Plan(proposed, outcome.await) }));
        }

        if follows_refusal {
            proposals.propose();
        } else {
            (self.shared.propose)(self.cache.cluster.id(), proposals);
        }
    }

    /// Returns the recorders of Events, the most urgent first.
    const fn recorders(&mut self) -> [&mut Recorder; 4] {
        let Memory { refusal_recorder, recorder, node_recorder, admission_recorder, .. } = &mut *self.memory;
        [refusal_recorder, recorder, node_recorder, admission_recorder]
    }

    fn record(&mut self, controller: Controller, events: Vec<PendingEvent>) {
        let Memory { recorder, admission_recorder, .. } = &mut *self.memory;
        for event in events {
            let recorder = if event.reason == FAILED_ADMISSION { &mut *admission_recorder } else { &mut *recorder };
            let dropped = recorder.dropped();
            recorder.add(controller.component(&event), event);
            self.shared.metrics.dropped(recorder.dropped() - dropped);
        }
    }

    /// Returns when Events are to be written, unless some are being written.
    fn events_due(&mut self) -> Option<Instant> {
        if self.writing_events {
            return None;
        }

        let now = self.shared.replica.cluster_time_ms();
        let due = self.recorders().into_iter().filter_map(|recorder| recorder.due_ms(now)).min()?;
        Some(Instant::now() + Duration::from_millis(due.saturating_sub(now)))
    }

    /// Writes the next batch of Events as a background proposal, which has a lower priority than other writes.
    fn write_events(&mut self) {
        if self.writing_events {
            return;
        }

        let replica = self.shared.replica.clone();
        let leader = self.leader;
        let mut draw = || uuid::Uuid::new_v4().as_u128();
        let now = replica.cluster_time_ms();
        let wall = replica.wall_ms();
        let batch = self.recorders().into_iter().find_map(|recorder| recorder.batch(now, wall, &mut draw));
        let Some(txn) = batch else { return };

        self.writing_events = true;
        self.in_flight.push(Box::pin(async move { Done::Events(replica.propose_background(leader, txn).await) }));
    }

    /// Handles the outcome of a transaction.
    fn settle(&mut self, done: Done) -> Result<(), RunnerError> {
        let (Proposed { work, events, scaling, more, is_large, admitted, span }, result) = match done {
            Done::Events(result) => {
                self.writing_events = false;
                // A lost Event is not worth a retry, but the end of the leadership must be noticed.
                return match result {
                    Err(ProposeError::NotLeader | ProposeError::Stopped) => Err(RunnerError::NotLeader),
                    _ => Ok(()),
                };
            }
            Done::Plan(proposed, result) => (proposed, result),
        };

        let _entered = span.enter();
        let metrics = Arc::clone(&self.shared.metrics);
        self.charges.end(&work, &result);
        match result {
            Ok(Decision::Applied { last, .. }) => {
                tracing::debug!(revision = last.get(), "plan applied");
                metrics.count(work.0, Counter::Applied);
                self.queue.wrote(&work, last);
                self.memory.runaways.note_success(&work, self.shared.replica.cluster_time_ms());
                if let Some(admitted) = admitted {
                    self.refusals.accept(&work, admitted);
                }
                self.inbox.run_requests.raise_barrier(last);
                self.record(work.0, events);
                self.memory.scaling.apply_change(scaling);
                if more && is_large {
                    self.large_plans.defer_work(work, last);
                } else if more {
                    self.queue.push(work);
                }
            }
            Ok(Decision::Rejected { .. }) => {
                tracing::debug!("plan rejected, because an object has changed");
                metrics.count(work.0, Counter::Rejected);
                self.queue.failed(&work, Instant::now());
            }
            Err(ProposeError::NotLeader | ProposeError::Stopped) => return Err(RunnerError::NotLeader),
            Err(ProposeError::Unknown) => return Err(RunnerError::OutcomeUnknown),
            Err(ProposeError::OverBudget(over)) => self.refuse(work, admitted, BUDGET_EXCEEDED, over.message),
            Err(ProposeError::Invalid(why)) => {
                self.refuse(work, admitted, "FailedWrite", format!("cannot be stored: {why}"));
            }
            Err(ProposeError::Overloaded { limit: DISK_RESERVE }) => {
                self.refuse(work, admitted, "FailedWrite", "the disk of the control plane is nearly full".to_owned());
            }
            Err(error) => {
                tracing::warn!(controller = work.0.name(), key = ?work.1, %error, "plan not applied");
                metrics.count(work.0, Counter::Failed);
                self.queue.failed(&work, Instant::now());
            }
        }
        Ok(())
    }
}

/// Creates the span of one reconcile. Its id distinguishes it from the other reconciles of this process.
fn create_span(work: &Work) -> Span {
    static NEXT_ID: AtomicU64 = AtomicU64::new(1);

    let (controller, key) = work;
    let parts = key.parts();
    tracing::error_span!(
        "reconcile",
        id = NEXT_ID.fetch_add(1, Ordering::Relaxed),
        controller = controller.name(),
        cluster = parts.cluster,
        resource = parts.resource,
        namespace = parts.namespace,
        object = parts.name,
    )
}

/// Reads the settings from the cluster's stored record and from the *feature level*, which says which features all
/// replicas support. Uses defaults for what the record omits.
fn read_settings(shared: &Shared, record: &[u8]) -> Settings {
    #[derive(Default, Deserialize)]
    struct ClusterRecord {
        node_timeout_secs: Option<u64>,
        placement_grace_secs: Option<u64>,
        pod_toleration_secs: Option<u64>,
        service_cidr: Option<String>,
        pod_security_floor: Option<String>,
        #[serde(default)]
        wireguard: bool,
    }

    let Shared { replica, history_window, .. } = shared;
    let record: ClusterRecord = serde_json::from_slice(record).unwrap_or_default();
    let defaults = Settings::default();
    Settings {
        node_timeout_secs: record.node_timeout_secs.unwrap_or(defaults.node_timeout_secs),
        placement_grace_secs: record.placement_grace_secs.unwrap_or(defaults.placement_grace_secs),
        pod_toleration_secs: record
            .pod_toleration_secs
            .or(record.placement_grace_secs)
            .unwrap_or(defaults.pod_toleration_secs),
        api_address: record.service_cidr.as_deref().and_then(system_objects::api_address),
        service_range: record.service_cidr.as_deref().and_then(crate::view::ip_range::Range::parse),
        rules: Rules::at(replica.feature_level()),
        written_conditions: replica.is_active(Feature::WrittenConditions),
        k3s_conventions: replica.is_active(Feature::K3sConventions),
        wireguard: record.wireguard,
        pod_security_floor: record.pod_security_floor.as_deref().and_then(Level::parse).unwrap_or_default(),
        history_window_secs: history_window.map_or(defaults.history_window_secs, |window| window.as_secs()),
        epoch: replica.status().epoch,
        finished_pods_max: if replica.is_active(Feature::FinishedPods) { defaults.finished_pods_max } else { None },
    }
}

/// Sleeps until `time`. Without a time it completes at once.
async fn sleep_until(time: Option<Instant>) {
    // Do not sleep for a time that has already come, because the timer would round it up to its next millisecond.
    if let Some(time) = time.filter(|time| *time > Instant::now()) {
        tokio::time::sleep_until(time).await;
    }
}

/// The replica's state at the revision of the cache, and the CAs with which Pods verify the API.
struct Applied(quilt_raft::View, Option<Arc<str>>);

impl Source for Applied {
    fn root_ca(&self) -> Option<Arc<str>> {
        self.1.clone()
    }

    fn record(&self, key: &Key) -> Result<Option<Record>, LoadError> {
        self.0.get(key).map_err(|error| LoadError::Read { key: key.bytes().clone(), reason: error.to_string() })
    }

    fn page(&self, prefix: &KeyPrefix, after: Option<&Key>, limit: u32) -> Result<Vec<(Key, Record)>, LoadError> {
        let limit = Limit { records: usize::try_from(limit).unwrap_or(usize::MAX), bytes: PAGE_BYTES };
        let page = self.0.scan(prefix, after, limit);
        let page = page.map_err(|error| LoadError::Read { key: prefix.bytes().clone(), reason: error.to_string() })?;
        Ok(page.records)
    }
}
