//! [`Attempts`] tracks the Pods whose writes wait for admission webhooks and policies, or were refused by them. The
//! reviews run concurrently, so other Pods do not wait for them.
//!
//! An *attempt* is one try to schedule a Pod, and lasts until its reviews are answered. A *pause* is the backoff of a
//! Pod after a refusal.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use quilt_objects::admission::review::Reviewer;
use quilt_proto::Key;
use quilt_values::timestamp::Timestamp;
use tokio::time::Instant;

use crate::admission::SchedulingAttempt;

/// The number of Pods of one cluster that are reviewed at once. Further Pods stay in the queue.
const IN_REVIEW_MAX: usize = 256;
/// The bounds of the exponential backoff after a refusal, as in Kubernetes.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Attempts {
    /// The reviewer for the current round of decisions, if the cluster has webhooks or policies.
    pub(super) reviewer: Option<Arc<dyn Reviewer>>,
    /// The running reviews. A review hands its attempt back when the answers have arrived, or returns `None` if the
    /// attempt's admission requests kept changing.
    reviews: FuturesUnordered<BoxFuture<'static, (Key, Option<SchedulingAttempt>)>>,
    in_review: HashSet<Key>,
    /// Attempts that have their answers, and continue when the Pod is decided again.
    answered: HashMap<Key, SchedulingAttempt>,
    /// The end and the length of each Pod's last pause. No change in the cluster shortens a pause.
    pauses: HashMap<Key, (Instant, Duration)>,
}

impl Attempts {
    /// Continues the attempt that has got its answers, or begins a new one.
    pub(super) fn take_attempt(&mut self, pod: &Key, now: Timestamp) -> SchedulingAttempt {
        let answered = if self.answered.is_empty() { None } else { self.answered.remove(pod) };
        answered.unwrap_or_else(|| SchedulingAttempt::new(self.reviewer.clone(), now))
    }

    pub(super) fn start_review(&mut self, pod: Key, attempt: SchedulingAttempt) {
        self.in_review.insert(pod.clone());
        self.reviews.push(Box::pin(async move { (pod, attempt.reviews.fetch().await.ok().map(|()| attempt)) }));
    }

    /// Waits until a review has ended, and returns the Pods of all reviews that have ended. It is cancel-safe.
    pub(super) async fn receive_answers(&mut self) -> Vec<Key> {
        let mut pods = Vec::new();
        let mut next = self.reviews.next().await;
        while let Some((pod, attempt)) = next {
            self.in_review.remove(&pod);
            if let Some(attempt) = attempt {
                self.answered.insert(pod.clone(), attempt);
            } else {
                self.begin_pause(&pod, Instant::now());
            }
            pods.push(pod);
            next = self.reviews.next().now_or_never().flatten();
        }
        pods
    }

    pub(super) fn is_in_review(&self, pod: &Key) -> bool {
        self.in_review.contains(pod)
    }

    pub(super) fn has_reviews(&self) -> bool {
        !self.reviews.is_empty()
    }

    /// Returns how many more Pods may be reviewed.
    pub(super) fn count_room(&self) -> usize {
        IN_REVIEW_MAX.saturating_sub(self.reviews.len())
    }

    /// Begins a pause for a Pod, twice as long as its last one, and returns when it ends.
    pub(super) fn begin_pause(&mut self, pod: &Key, now: Instant) -> Instant {
        let length = self.pauses.get(pod).map_or(PAUSE_MIN, |(_, last)| (*last * 2).min(PAUSE_MAX));
        self.pauses.insert(pod.clone(), (now + length, length));
        now + length
    }

    /// Returns the end of the Pod's pause, if that is still to come.
    pub(super) fn find_pause(&self, pod: &Key) -> Option<Instant> {
        self.pauses.get(pod).map(|(until, _)| *until).filter(|until| *until > Instant::now())
    }

    /// Forgets a Pod that is no longer pending.
    pub(super) fn forget_pod(&mut self, pod: &Key) {
        if !self.answered.is_empty() || !self.pauses.is_empty() {
            self.answered.remove(pod);
            self.pauses.remove(pod);
        }
    }
}
