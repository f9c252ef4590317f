//! [`Queue`]: the work queue of one cluster, which decides which key is reconciled next. Work is queued once however
//! often it is pushed, is never done twice at the same time, backs off exponentially after failures, and waits until
//! the view shows its own last write.
//!
//! A unit of *work* is a controller with a key. The *view* is the cached state that reconciles read. A write *can wait*
//! if it only updates counts in a status. A write *lingers* while it waits for a later one that makes it unnecessary.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use quilt_proto::Revision;
use tokio::time::Instant;

use crate::runtime::metrics::{QueueMetrics, Queued};
use crate::view::work::Work;

const RETRY_MIN: Duration = Duration::from_millis(5);
const RETRY_MAX: Duration = Duration::from_secs(30);
/// After a slow reconcile, the work *rests*: it is not repeated for this many times the duration of that reconcile.
/// Otherwise a Service would count its thousand Pods a thousand times while they start.
const REST: u32 = 20;
/// A rest that would be shorter than this is omitted.
const REST_MIN: Duration = Duration::from_millis(10);
const REST_MAX: Duration = Duration::from_secs(1);
/// Work is delayed only once its rests add up to more than this. So the few reconciles that one change causes follow
/// their causes at once, and their writes share log entries with those of other controllers.
const REST_CREDIT: Duration = Duration::from_millis(250);
/// Once this many rests are remembered, the ended ones are removed.
const RESTING: usize = 1_000;
/// The least time between two writes of one key, if the writes can wait.
const PACE: Duration = Duration::from_secs(1);
/// Once `paced` has this many entries, those that no longer delay a write are removed.
const PACED: usize = 1_000;
/// How long a write lingers.
const LINGER: Duration = Duration::from_millis(100);
/// Once `written` has this many entries, the writes that the view already shows are removed.
const WRITTEN: usize = 1_000;
/// The capacity that an empty queue keeps.
const KEPT_CAPACITY: usize = 1_000;

#[derive(Debug, Default)]
pub(super) struct Queue {
    ready: VecDeque<Work>,
    queued: HashMap<Work, Queued>,
    /// The work that is being done, with whether it was pushed again meanwhile.
    busy: HashMap<Work, bool>,
    /// The revision of the last write of each work.
    written: HashMap<Work, Revision>,
    /// The work that is ready, but whose own last write the view does not show yet.
    unseen: BTreeMap<(Revision, u64), Work>,
    later: BTreeMap<(Instant, u64), Work>,
    due: HashMap<Work, (Instant, u64)>,
    failures: HashMap<Work, u32>,
    /// When the rests of each work would end without [`REST_CREDIT`].
    resting: HashMap<Work, Instant>,
    /// The time at which each work has last made a write that can wait.
    paced: HashMap<Work, Instant>,
    /// The work whose write lingers, and until when.
    lingering: HashMap<Work, Instant>,
    sequence: u64,
    /// The number of entries that have left `ready`.
    taken: u64,
    metrics: QueueMetrics,
}

impl Queue {
    pub(super) fn new(metrics: QueueMetrics) -> Self {
        Self { metrics, ..Self::default() }
    }

    pub(super) fn push(&mut self, work: Work) {
        if let Some(again) = self.busy.get_mut(&work) {
            *again = true;
            return;
        }

        if let Entry::Vacant(entry) = self.queued.entry(work.clone()) {
            entry.insert(self.metrics.count_add(work.0));
            self.ready.push_back(work);
        }
    }

    /// Queues work at the time `at`. If the same work is given several times, only the earliest time counts.
    pub(super) fn push_at(&mut self, work: Work, at: Instant) {
        if let Some(known) = self.due.get(&work) {
            if known.0 <= at {
                return;
            }
            self.later.remove(known);
        }

        self.sequence += 1;
        self.later.insert((at, self.sequence), work.clone());
        self.due.insert(work, (at, self.sequence));
    }

    /// Returns the next work that may be done on a view at the revision `reached`. The caller then calls
    /// [`Queue::done`], [`Queue::wrote`] or [`Queue::failed`].
    pub(super) fn pop(&mut self, now: Instant, reached: Revision) -> Option<Work> {
        // Forget the writes that the view shows. Otherwise the entry of work that has deleted its object, and is never
        // queued again, would stay forever.
        if self.written.len() >= WRITTEN {
            self.written.retain(|_, written| *written > reached);
        }

        while let Some(entry) = self.later.first_entry() {
            if entry.key().0 > now {
                break;
            }
            let work = entry.remove();
            self.due.remove(&work);
            self.push(work);
        }

        while let Some(entry) = self.unseen.first_entry() {
            if entry.key().0 > reached {
                break;
            }
            let work = entry.remove();
            self.ready.push_back(work);
        }

        while let Some(work) = self.ready.pop_front() {
            self.taken += 1;
            let owed = self.resting.get(&work).map(|until| until.duration_since(now)).unwrap_or_default();
            if owed > REST_CREDIT {
                self.queued.remove(&work);
                self.push_at(work, now + owed.saturating_sub(REST_CREDIT));
                continue;
            }

            if owed.is_zero() {
                self.resting.remove(&work);
            }
            match self.written.get(&work) {
                Some(written) if *written > reached => {
                    self.sequence += 1;
                    self.unseen.insert((*written, self.sequence), work);
                }
                _ => {
                    self.written.remove(&work);
                    if let Some(queued) = self.queued.remove(&work) {
                        self.metrics.observe_wait(work.0, &queued);
                    }
                    self.cancel_linger_timer(&work);
                    self.busy.insert(work.clone(), false);
                    return Some(work);
                }
            }
        }

        // Free the memory of an empty queue, which has grown large because every key is queued once after a start.
        if self.queued.is_empty() && self.queued.capacity() > KEPT_CAPACITY {
            self.ready = VecDeque::new();
            self.queued = HashMap::new();
        }
        None
    }

    /// Adds to the rest of work whose reconcile has lasted for `took`.
    pub(super) fn rest(&mut self, work: Work, took: Duration, now: Instant) {
        let pause = took.saturating_mul(REST).min(REST_MAX);
        if pause < REST_MIN {
            return;
        }

        if self.resting.len() >= RESTING {
            self.resting.retain(|_, until| *until > now);
        }
        let until = self.resting.entry(work).or_insert(now);
        *until = now.max(*until) + pause;
    }

    /// Ends all rests, and queues the work that has waited for their end.
    pub(super) fn hurry(&mut self) {
        for (work, _) in std::mem::take(&mut self.resting) {
            if self.due.contains_key(&work) {
                self.push(work);
            }
        }
    }

    /// Ends work that has to wait before it can write. Its failures are kept.
    pub(super) fn release(&mut self, work: &Work) {
        if self.busy.remove(work) == Some(true) {
            self.push(work.clone());
        }
    }

    pub(super) fn done(&mut self, work: &Work) {
        self.failures.remove(work);
        self.release(work);
    }

    /// Ends work that has written up to `revision`. The same work then waits until the view shows these writes.
    pub(super) fn wrote(&mut self, work: &Work, revision: Revision) {
        self.failures.remove(work);
        self.written.insert(work.clone(), revision);
        self.release(work);
    }

    /// Returns whether a write that can wait may be made now. If not, this ends the work, and queues it for the time at
    /// which the write is due.
    pub(super) fn is_due(&mut self, work: &Work, now: Instant) -> bool {
        if let Some(due) = self.paced.get(work).map(|last| *last + PACE).filter(|due| *due > now) {
            self.done(work);
            self.push_at(work.clone(), due);
            return false;
        }

        if self.paced.len() >= PACED {
            self.paced.retain(|_, last| *last + PACE > now);
        }
        self.paced.insert(work.clone(), now);
        true
    }

    /// Returns whether a write that can linger still has to. If so, this ends the work, and queues it for the time at which
    /// the write is due. If not, the caller calls [`Queue::end_lingering`].
    pub(super) fn linger(&mut self, work: &Work, now: Instant) -> bool {
        // A retry has waited already, and ending its work here would forget its failures.
        if self.has_failed(work) {
            return false;
        }

        let due = *self.lingering.entry(work.clone()).or_insert(now + LINGER);
        if due <= now {
            return false;
        }

        self.done(work);
        self.push_at(work.clone(), due);
        true
    }

    /// Cancels the timer of a write that lingers, because its work is done now. That sets the timer again if it is needed.
    fn cancel_linger_timer(&mut self, work: &Work) {
        let Some(lingers_until) = self.lingering.get(work) else { return };
        if let Some(timer) = self.due.get(work).filter(|(at, _)| at == lingers_until) {
            self.later.remove(timer);
            self.due.remove(work);
        }
    }

    /// Notes that the write that has lingered is made now, or is not needed any more.
    pub(super) fn end_lingering(&mut self, work: &Work) {
        self.lingering.remove(work);
    }

    /// Whether the last attempt of this work has failed.
    pub(super) fn has_failed(&self, work: &Work) -> bool {
        self.failures.contains_key(work)
    }

    /// Queues the work again after a pause that doubles with every failure.
    pub(super) fn failed(&mut self, work: &Work, now: Instant) {
        let failures = self.failures.entry(work.clone()).or_default();
        let pause = RETRY_MIN.saturating_mul(1 << (*failures).min(13)).min(RETRY_MAX);
        *failures += 1;

        self.metrics.count_retry(work.0);
        self.busy.remove(work);
        self.push_at(work.clone(), now + pause);
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.later.first_key_value().map(|((at, _), _)| *at)
    }

    pub(super) const fn count_taken(&self) -> u64 {
        self.taken
    }

    pub(super) fn count_ready(&self) -> usize {
        self.ready.len()
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Whether no work is ready, being done, or waiting for the view or for a retry. Other work that is queued for a
    /// later time does not count. More work may still come if the view is not up to date.
    pub(super) fn is_quiet(&self) -> bool {
        self.ready.is_empty() && self.busy.is_empty() && self.unseen.is_empty() && self.failures.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::work::Controller;
    use quilt_proto::Key;

    fn work(name: &str) -> Work {
        (Controller::Node, Key::new("c", "", "nodes", "", name).expect("valid"))
    }

    /// Work that is pushed twice is done once; work that is pushed while it is being done is done again.
    #[test]
    fn work_is_neither_duplicated_nor_lost() {
        let mut queue = Queue::default();
        let now = Instant::now();
        queue.push(work("a"));
        queue.push(work("a"));
        assert_eq!(queue.pop(now, Revision::ZERO), Some(work("a")));
        assert_eq!(queue.pop(now, Revision::ZERO), None);

        queue.push(work("a"));
        assert_eq!(queue.pop(now, Revision::ZERO), None, "not while it is being done");

        queue.done(&work("a"));
        assert_eq!(queue.pop(now, Revision::ZERO), Some(work("a")), "but afterwards");
    }

    /// A key waits until the view shows its own last write; other keys do not.
    #[test]
    fn a_key_reads_its_own_writes() {
        let mut queue = Queue::default();
        let now = Instant::now();
        queue.push(work("a"));
        assert!(queue.pop(now, Revision::new(4)).is_some());
        queue.wrote(&work("a"), Revision::new(9));

        queue.push(work("a"));
        queue.push(work("b"));

        assert_eq!(queue.pop(now, Revision::new(8)), Some(work("b")));
        assert_eq!(queue.pop(now, Revision::new(8)), None);
        assert_eq!(queue.pop(now, Revision::new(9)), Some(work("a")));
    }

    /// The queue is quiet when no work is ready, waits for the view, or is being done.
    #[test]
    fn a_queue_is_quiet_when_no_work_is_left() {
        let mut queue = Queue::default();
        let now = Instant::now();
        assert!(queue.is_quiet());

        queue.push(work("a"));
        assert!(!queue.is_quiet(), "ready");

        assert!(queue.pop(now, Revision::new(4)).is_some());
        assert!(!queue.is_quiet(), "being done");

        queue.wrote(&work("a"), Revision::new(9));
        assert!(queue.is_quiet());

        queue.push(work("a"));
        assert_eq!(queue.pop(now, Revision::new(8)), None);
        assert!(!queue.is_quiet(), "waits for the view");
    }

    /// The first of several writes that can wait is made at once, and the next after a pause.
    #[test]
    fn writes_that_can_wait_are_paced() {
        let mut queue = Queue::default();
        let now = Instant::now();
        queue.push(work("a"));
        assert!(queue.pop(now, Revision::ZERO).is_some());
        assert!(queue.is_due(&work("a"), now));

        queue.wrote(&work("a"), Revision::ZERO);
        queue.push(work("a"));
        assert!(queue.pop(now, Revision::ZERO).is_some());
        assert!(!queue.is_due(&work("a"), now));
        assert_eq!(queue.pop(now, Revision::ZERO), None);

        assert_eq!(queue.pop(now + PACE, Revision::ZERO), Some(work("a")));
        assert!(queue.is_due(&work("a"), now + PACE));
    }

    /// Further reconciles do not prolong the time for which a write lingers.
    #[test]
    fn a_write_lingers_for_a_limited_time() {
        let mut queue = Queue::default();
        let now = Instant::now();
        assert!(queue.linger(&work("a"), now));
        assert!(queue.linger(&work("a"), now + LINGER / 2));
        assert_eq!(queue.next_due(), Some(now + LINGER));
        assert!(!queue.linger(&work("a"), now + LINGER));

        queue.end_lingering(&work("a"));
        assert!(queue.linger(&work("a"), now + LINGER), "the next write lingers again");
    }

    #[test]
    fn a_write_that_has_stopped_lingering_leaves_no_timer() {
        let mut queue = Queue::default();
        let now = Instant::now();
        assert!(queue.linger(&work("a"), now));

        queue.push(work("a"));
        assert_eq!(queue.pop(now, Revision::ZERO), Some(work("a")));
        assert_eq!(queue.next_due(), None);

        assert!(queue.linger(&work("a"), now + LINGER / 2));
        assert_eq!(queue.next_due(), Some(now + LINGER), "a write that still lingers keeps its time");
    }

    #[test]
    fn a_retry_does_not_linger_and_keeps_its_failures() {
        let mut queue = Queue::default();
        let now = Instant::now();
        queue.failed(&work("a"), now);

        assert!(!queue.linger(&work("a"), now));
        assert!(queue.has_failed(&work("a")));
    }

    #[test]
    fn a_retry_that_waits_for_a_webhook_keeps_its_failures() {
        let mut queue = Queue::default();
        let now = Instant::now();
        queue.failed(&work("a"), now);
        assert_eq!(queue.pop(now + RETRY_MIN, Revision::ZERO), Some(work("a")));

        queue.release(&work("a"));
        queue.push(work("a"));

        assert_eq!(queue.pop(now + RETRY_MIN, Revision::ZERO), Some(work("a")));
        assert!(queue.has_failed(&work("a")));
    }

    /// A few reconciles follow each other at once, but a long series takes only its share of the time.
    #[test]
    fn rests_add_up() {
        let mut queue = Queue::default();
        let start = Instant::now();
        let mut now = start;
        let mut begun_ms = Vec::new();
        while begun_ms.len() < 6 {
            queue.push(work("a"));
            if queue.pop(now, Revision::ZERO).is_none() {
                now = queue.next_due().expect("it rests");
                continue;
            }
            begun_ms.push((now - start).as_millis());
            queue.rest(work("a"), Duration::from_millis(5), now);
            queue.done(&work("a"));
        }

        assert_eq!(begun_ms, [0, 0, 0, 50, 150, 250]);
    }

    /// Work that took long is repeated later, however often it is pushed, unless `hurry` is called. Short work is not
    /// delayed.
    #[test]
    fn long_work_rests() {
        let mut queue = Queue::default();
        let now = Instant::now();
        for (took, is_delayed) in [(Duration::from_micros(400), false), (Duration::from_millis(20), true)] {
            queue.push(work("a"));
            assert!(queue.pop(now, Revision::ZERO).is_some());
            queue.rest(work("a"), took, now);
            queue.done(&work("a"));
            queue.push(work("a"));
            assert_eq!(queue.pop(now, Revision::ZERO).is_none(), is_delayed);
            queue.done(&work("a"));
        }

        queue.push(work("a"));
        assert_eq!(queue.pop(now, Revision::ZERO), None);
        assert_eq!(queue.next_due(), Some(now + Duration::from_millis(400) - REST_CREDIT));

        queue.hurry();
        assert_eq!(queue.pop(now, Revision::ZERO), Some(work("a")));
    }

    /// Failures back off, and an earlier time replaces a later one.
    #[test]
    fn failures_back_off() {
        let mut queue = Queue::default();
        let now = Instant::now();
        queue.push(work("a"));
        assert!(queue.pop(now, Revision::ZERO).is_some());
        queue.failed(&work("a"), now);

        assert_eq!(queue.pop(now, Revision::ZERO), None);
        assert_eq!(queue.next_due(), Some(now + RETRY_MIN));
        assert_eq!(queue.pop(now + RETRY_MIN, Revision::ZERO), Some(work("a")));

        queue.done(&work("a"));
        queue.push_at(work("a"), now + RETRY_MAX);
        queue.push_at(work("a"), now + RETRY_MIN);
        assert_eq!(queue.next_due(), Some(now + RETRY_MIN));
    }

    #[test]
    fn work_that_never_returns_is_forgotten() {
        let mut queue = Queue::default();
        for number in 0..3 * WRITTEN as u64 {
            queue.push(work(&format!("n{number}")));
            let taken = queue.pop(Instant::now(), Revision::new(number)).expect("ready");
            queue.wrote(&taken, Revision::new(number + 1));
        }

        assert!(queue.written.len() <= WRITTEN, "{}", queue.written.len());
    }
}
