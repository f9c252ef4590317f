//! [`Spec`]: the fields of a Job's spec that decide how many Pods run and when the Job ends, with their defaults.

use crate::cache::object::{Object, Phase};
use crate::typed;

pub(super) struct Spec {
    /// The maximum number of Pods that run at the same time.
    pub(super) parallelism: usize,
    /// The number of successful Pods that completes the Job. If this is `None`, the Job is complete once one Pod has
    /// succeeded and all other Pods have ended.
    pub(super) completions: Option<i64>,
    pub(super) backoff_limit: i64,
    pub(super) backoff_limit_per_index: Option<i64>,
    pub(super) max_failed_indexes: Option<i64>,
    pub(super) is_indexed: bool,
    pub(super) is_suspended: bool,
    /// Whether a Pod that is being deleted has to reach the phase `Failed` before it counts as failed and is replaced.
    /// Otherwise both happen as soon as its deletion begins.
    pub(super) replaces_only_failed: bool,
}

impl Spec {
    pub(super) fn read(job: typed::Job<'_>) -> Self {
        let is_indexed = job.completion_mode() == Some("Indexed");
        Self {
            parallelism: usize::try_from(job.parallelism().unwrap_or(1)).unwrap_or_default(),
            completions: job.completions(),
            backoff_limit: job.backoff_limit().unwrap_or(6),
            backoff_limit_per_index: if is_indexed { job.backoff_limit_per_index() } else { None },
            max_failed_indexes: job.max_failed_indexes(),
            is_indexed,
            is_suspended: job.suspend(),
            replaces_only_failed: job.pod_replacement_policy() == Some("Failed") || job.pod_failure_policy().is_some(),
        }
    }

    /// Whether the Pod counts as failed: it has the phase `Failed`, or it is being deleted without having succeeded.
    ///
    /// The second case exists because a deleted Pod may never reach a final phase. It does not apply if
    /// `replaces_only_failed` is set.
    pub(super) fn has_failed(&self, pod: &Object) -> bool {
        let phase = pod.pod().map(|facts| facts.phase).unwrap_or_default();
        phase == Phase::Failed || (!self.replaces_only_failed && pod.deletion.is_some() && phase != Phase::Succeeded)
    }

    /// Returns the Pod's completion index, if the Job is indexed and the index is valid.
    pub(super) fn index_of(&self, pod: &Object) -> Option<i64> {
        let index = pod.labels.get(super::INDEX)?.parse().ok()?;
        (self.is_indexed && (0..self.completions?).contains(&index)).then_some(index)
    }
}
