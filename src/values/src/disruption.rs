//! [`Disruption`]: why the control plane terminates a healthy Pod. The reason is recorded in the Pod's condition
//! `DisruptionTarget`, so that a Job's `podFailurePolicy` can distinguish a disruption from a failure.

use serde_json::{Value, json};

use crate::condition;

const CONDITION: &str = "DisruptionTarget";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disruption<'a> {
    /// The Pod's node has a `NoExecute` taint that the Pod does not tolerate, or no longer tolerates.
    Taint,
    /// The Pod was evicted through the API, or because its node is draining.
    Eviction,
    /// A Pod of higher priority needs this Pod's place. Holds the name of the preempting Pod's scheduler.
    Preemption(&'a str),
    /// The Pod's node no longer exists.
    NodeGone,
}

impl Disruption<'_> {
    /// Returns the `reason` of the condition.
    #[must_use]
    pub const fn reason(self) -> &'static str {
        match self {
            Self::Taint => "DeletionByTaintManager",
            Self::Eviction => "EvictionByEvictionAPI",
            Self::Preemption(_) => "PreemptionByScheduler",
            Self::NodeGone => "DeletionByPodGC",
        }
    }

    fn message(self) -> String {
        match self {
            Self::Taint => "Taint manager: deleting due to NoExecute taint".to_owned(),
            Self::Eviction => "Eviction API: evicting".to_owned(),
            Self::Preemption(scheduler) => {
                format!("{scheduler}: preempting to accommodate a higher priority pod")
            }
            Self::NodeGone => "PodGC: node no longer exists".to_owned(),
        }
    }

    /// Sets the condition of `pod`. `now` is an RFC 3339 time.
    pub fn record(self, pod: &mut Value, now: &str) {
        let target = json!({
            "type": CONDITION, "status": "True", "reason": self.reason(), "message": self.message(),
            "lastProbeTime": null, "lastTransitionTime": now,
        });
        condition::set(pod, target);
    }
}
