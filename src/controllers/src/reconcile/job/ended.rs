//! [`Ended`]: a Pod of a Job that has ended, and that the Job's status does not count yet.

use std::sync::Arc;

use super::policy::{self, Action};
use super::spec::Spec;
use crate::cache::object::{Object, Phase};
use crate::typed::{self, kind};
use crate::view::{LoadError, View};

/// The annotation of a Pod with the number of earlier failures of its index.
pub(super) const FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
/// The annotation with the number of earlier failures that `podFailurePolicy` has ignored.
pub(super) const IGNORED_FAILURES: &str = "batch.kubernetes.io/job-index-ignored-failure-count";

pub(super) struct Ended {
    pub(super) pod: Arc<Object>,
    pub(super) index: Option<i64>,
    pub(super) end: End,
}

/// How a Pod has ended, for its Job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum End {
    Success,
    Failure(Action),
    /// The Pod was stopped because its Job has failed. It counts as a failure, but not towards `backoffLimitPerIndex`.
    Stopped,
    /// The Job has no use for the Pod, and does not count it.
    Dismissed,
}

impl Ended {
    pub(super) fn new(spec: &Spec, pod: &Arc<Object>, end: End) -> Self {
        let index = spec.index_of(pod);
        // A Pod without a valid index is not one that the Job has asked for.
        let end = if spec.is_indexed && index.is_none() { End::Dismissed } else { end };
        Self { pod: Arc::clone(pod), index, end }
    }

    /// Reads how `pod` has ended, if it has. Also returns `None` if the stored Pod differs from the cached `pod`, since
    /// that change causes another reconcile.
    pub(super) fn read(
        view: &View<'_>,
        job: typed::Job<'_>,
        spec: &Spec,
        pod: &Arc<Object>,
    ) -> Result<Option<Self>, LoadError> {
        let end = if pod.pod().is_some_and(|facts| facts.phase == Phase::Succeeded) {
            End::Success
        } else if !spec.has_failed(pod) {
            return Ok(None);
        } else if let Some(policy) = job.pod_failure_policy() {
            let Some(loaded) = view.load_current_as::<kind::Pod>(pod)? else { return Ok(None) };
            End::Failure(policy::on_failure(policy, loaded.fields()))
        } else {
            End::Failure(Action::Count)
        };
        Ok(Some(Self::new(spec, pod, end)))
    }

    pub(super) fn counts_as_failure(&self) -> bool {
        !matches!(self.end, End::Success | End::Dismissed | End::Failure(Action::Ignore))
    }

    /// Returns the failures of the Pod's index, including this Pod's: those that count, and those that are ignored.
    pub(super) fn failures_of_index(&self) -> (i64, i64) {
        let before = |name| self.pod.annotation(name).and_then(|count| count.parse().ok()).unwrap_or(0_i64).max(0);
        let counted = before(FAILURES);
        let ignored = before(IGNORED_FAILURES);
        match self.end {
            End::Success | End::Stopped | End::Dismissed => (counted, ignored),
            End::Failure(Action::Ignore) => (counted, ignored.saturating_add(1)),
            End::Failure(_) => (counted.saturating_add(1), ignored),
        }
    }

    /// Whether the Pod's index has failed for good, so that no further Pod is created for that index.
    pub(super) fn fails_index(&self, spec: &Spec) -> bool {
        spec.backoff_limit_per_index.is_some_and(|limit| {
            self.end == End::Failure(Action::FailIndex)
                || (self.counts_as_failure() && self.failures_of_index().0 > limit)
        })
    }
}
