//! [`Disruption`]: why the control plane ends a Pod that has done nothing wrong. The condition `DisruptionTarget` says it,
//! so that a `podFailurePolicy` can tell such an end from a failure.

use serde_json::{Value, json};

use crate::condition;

const CONDITION: &str = "DisruptionTarget";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disruption<'a> {
    /// Its node has a taint of effect `NoExecute` that it does not tolerate, or no longer.
    Taint,
    /// It was evicted through the API, or because its node is draining.
    Eviction,
    /// A Pod of higher priority needs its place. With the name of that Pod's scheduler.
    Preemption(&'a str),
    /// Its node does not exist any more.
    NodeGone,
}

impl Disruption<'_> {
    /// `reason` of the condition.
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
