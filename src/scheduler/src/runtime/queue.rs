//! [`Queue`] holds the pending Pods of a cluster. Pods that may fit now are *ready*, and are ordered by priority and
//! then by age. Pods that no node takes *sleep* until a change may help them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use quilt_proto::{Key, Revision};
use tokio::time::Instant;

/// The bounds of the exponential backoff after a failed binding.
const RETRY_MIN: Duration = Duration::from_millis(5);
const RETRY_MAX: Duration = Duration::from_secs(10);
/// A Pod that no node takes is retried after this time even without a change.
const SLEEP_MAX: Duration = Duration::from_secs(60);

/// When more Pods than this sleep, wake-ups are separated by a pause that grows with the number of Pods. Each wake-up
/// decides all of them again, and a large cluster causes wake-ups all the time, because running Pods end.
const WOKEN_AT_ONCE: usize = 1_000;
/// The length of that pause for each sleeping Pod.
const WAKE_PAUSE_EACH: Duration = Duration::from_micros(20);

/// The capacity that an empty queue keeps allocated.
const KEPT_CAPACITY: usize = 1_000;

/// The sort key of a Pod: higher priority first, then Pods that no earlier Raft leader has marked as unschedulable,
/// then older Pods, then by key.
type Rank = ((Reverse<i64>, bool), Revision, Key);

#[derive(Debug, Default)]
pub(super) struct Queue {
    ready: BTreeMap<Rank, ()>,
    sleeping: BTreeMap<(Instant, Key), Rank>,
    places: HashMap<Key, QueueEntry>,
    /// How often the binding of each Pod has failed.
    failures: HashMap<Key, u32>,
    /// The sleeping Pods whose binding has failed.
    backing_off: HashSet<Key>,
    /// When all sleeping Pods were last woken.
    woken: Option<Instant>,
    /// When all sleeping Pods are to be woken.
    wake_due: Option<Instant>,
}

/// Where in the queue a Pod is.
#[derive(Debug)]
enum QueueEntry {
    Ready(Rank),
    Sleeping(Instant),
}

impl Queue {
    /// Queues a Pod that may fit now.
    pub(super) fn push(&mut self, key: &Key, priority: i64, created: Revision) {
        self.push_inherited(key, priority, created, false);
    }

    /// Queues a Pod for the time when this replica becomes the Raft leader. Pods that are already marked as
    /// unschedulable (`is_refused`) come after new Pods of the same priority.
    pub(super) fn push_inherited(&mut self, key: &Key, priority: i64, created: Revision, is_refused: bool) {
        self.take_out(key);
        let rank = ((Reverse(priority), is_refused), created, key.clone());
        self.ready.insert(rank.clone(), ());
        self.places.insert(key.clone(), QueueEntry::Ready(rank));
    }

    pub(super) fn remove(&mut self, key: &Key) {
        self.take_out(key);
        self.failures.remove(key);
    }

    fn take_out(&mut self, key: &Key) {
        match self.places.remove(key) {
            Some(QueueEntry::Ready(rank)) => {
                self.ready.remove(&rank);
            }
            Some(QueueEntry::Sleeping(until)) => {
                self.sleeping.remove(&(until, key.clone()));
                self.backing_off.remove(key);
            }
            None => {}
        }
    }

    /// Takes out the next Pods, at most `limit`.
    pub(super) fn pop(&mut self, limit: usize, now: Instant) -> Vec<Key> {
        if self.wake_due.is_some_and(|due| due <= now) {
            self.wake_all(now);
        }

        while let Some(entry) = self.sleeping.first_entry() {
            if entry.key().0 > now {
                break;
            }
            let rank = entry.remove();
            self.backing_off.remove(&rank.2);
            self.places.insert(rank.2.clone(), QueueEntry::Ready(rank.clone()));
            self.ready.insert(rank, ());
        }

        let mut keys = Vec::new();
        while keys.len() < limit {
            let Some(((_, _, key), ())) = self.ready.pop_first() else { break };
            self.places.remove(&key);
            keys.push(key);
        }

        if self.places.is_empty() && self.places.capacity() > KEPT_CAPACITY {
            self.places = HashMap::new();
        }
        keys
    }

    /// Queues a Pod that no node takes; it sleeps until [`Queue::wake`], or for `SLEEP_MAX`.
    pub(super) fn sleep(&mut self, key: &Key, priority: i64, created: Revision, now: Instant) {
        self.sleep_until(key, priority, created, now + SLEEP_MAX);
    }

    /// Queues a Pod whose binding failed, after a pause that doubles with every failure.
    pub(super) fn retry(&mut self, key: &Key, priority: i64, created: Revision, now: Instant) {
        let failures = self.failures.entry(key.clone()).or_default();
        let pause = RETRY_MIN.saturating_mul(1 << (*failures).min(12)).min(RETRY_MAX);
        *failures += 1;
        self.back_off(key, priority, created, now + pause);
    }

    /// Queues a Pod whose write has failed, to be tried again at `until`.
    pub(super) fn back_off(&mut self, key: &Key, priority: i64, created: Revision, until: Instant) {
        self.sleep_until(key, priority, created, until);
        self.backing_off.insert(key.clone());
    }

    fn sleep_until(&mut self, key: &Key, priority: i64, created: Revision, until: Instant) {
        self.take_out(key);
        self.sleeping.insert((until, key.clone()), ((Reverse(priority), false), created, key.clone()));
        self.places.insert(key.clone(), QueueEntry::Sleeping(until));
    }

    /// Makes all sleeping Pods ready, at once or soon. Call it after a change that may help them.
    pub(super) fn wake(&mut self, now: Instant) {
        let pause = WAKE_PAUSE_EACH.saturating_mul(u32::try_from(self.sleeping.len()).unwrap_or(u32::MAX));
        let next = self.woken.map(|woken| woken + pause).filter(|next| *next > now);
        match next {
            Some(next) if self.sleeping.len() > WOKEN_AT_ONCE => self.wake_due = Some(next),
            _ => self.wake_all(now),
        }
    }

    pub(super) fn wake_all(&mut self, now: Instant) {
        self.woken = Some(now);
        self.wake_due = None;
        self.backing_off.clear();
        for (_, rank) in std::mem::take(&mut self.sleeping) {
            self.places.insert(rank.2.clone(), QueueEntry::Ready(rank.clone()));
            self.ready.insert(rank, ());
        }
    }

    /// When the next Pod wakes without a change.
    pub(super) fn next_due(&self) -> Option<Instant> {
        let first = self.sleeping.first_key_value().map(|((until, _), _)| *until);
        first.into_iter().chain(self.wake_due).min()
    }

    /// Returns the numbers of Pods that are ready, that back off after a failure, and that no node takes.
    pub(super) fn count_pods(&self) -> [usize; 3] {
        [self.ready.len(), self.backing_off.len(), self.sleeping.len().saturating_sub(self.backing_off.len())]
    }

    /// Whether no Pod is left that may fit now.
    pub(super) fn is_quiet(&self) -> bool {
        self.ready.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Queue {
        pub(in crate::runtime) fn list_ready(&self) -> Vec<&Rank> {
            self.ready.keys().collect()
        }
    }

    /// Pods come by priority, then by age. Sleeping ones return when they are woken or when their time is over.
    #[test]
    fn pods_come_by_priority_and_sleeping_ones_wake() {
        let key = |name: &str| Key::new("c", "", "pods", "default", name).expect("valid");
        let mut queue = Queue::default();
        let now = Instant::now();

        queue.push(&key("late"), 0, Revision::new(9));
        queue.push(&key("early"), 0, Revision::new(3));
        queue.push(&key("vip"), 10, Revision::new(20));
        assert_eq!(queue.pop(2, now), [key("vip"), key("early")]);

        queue.sleep(&key("early"), 0, Revision::new(3), now);
        assert_eq!(queue.pop(9, now), [key("late")]);
        assert!(queue.pop(9, now).is_empty());

        queue.wake(now);
        assert_eq!(queue.pop(9, now), [key("early")]);

        queue.retry(&key("early"), 0, Revision::new(3), now);
        assert!(queue.pop(9, now).is_empty());
        assert_eq!(queue.pop(9, now + RETRY_MIN), [key("early")]);

        queue.push_inherited(&key("early"), 0, Revision::new(3), true);
        queue.push_inherited(&key("vip"), 10, Revision::new(20), true);
        queue.push(&key("late"), 0, Revision::new(9));
        assert_eq!(queue.pop(9, now), [key("vip"), key("late"), key("early")]);
    }

    /// Thousands of Pods that no node takes are not decided again after each change, but soon.
    #[test]
    fn many_pods_wake_together() {
        let mut queue = Queue::default();
        let now = Instant::now();
        let keys: Vec<Key> = (0..1_500)
            .map(|name| Key::new("c", "", "pods", "default", &format!("p{name:04}")).expect("valid"))
            .collect();
        let mut counts = Vec::new();

        for wait in [0, 10, 20, 1_000] {
            for key in &keys {
                queue.sleep(key, 0, Revision::new(1), now);
            }
            let now = now + Duration::from_millis(wait);
            queue.wake(now);
            counts.push(queue.pop(keys.len(), now).len());
        }

        assert_eq!(counts, [1_500, 0, 0, 1_500]);
        queue.sleep(&keys[0], 0, Revision::new(1), now);
        queue.wake(now + Duration::from_millis(1_001));
        assert_eq!(queue.pop(9, now + Duration::from_millis(1_001)), keys[..1], "few ones wake at once");
    }
}
