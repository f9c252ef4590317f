//! The exponential backoff of a Job. The Pod that replaces a failed one is created 10 seconds after the first failure,
//! twice as long after each further one, and after 10 minutes at most.

use std::collections::HashMap;
use std::sync::Arc;

use quilt_values::condition;
use quilt_values::timestamp::Timestamp;

use crate::cache::object::{Object, Phase};
use crate::typed;
use crate::view::{LoadError, View};

const FIRST_SECS: u64 = 10;
pub(crate) const MAX_SECS: u64 = 600;

/// Returns when the delay after a number of `failures` ends, if the last of them was at `last`.
pub(super) fn end(failures: usize, last: Timestamp) -> Timestamp {
    let doublings = u32::try_from(failures.saturating_sub(1)).unwrap_or(u32::MAX).min(10);
    last.plus_secs(if failures == 0 { 0 } else { (FIRST_SECS << doublings).min(MAX_SECS) })
}

/// Returns when a Pod has ended, or else when it was created.
pub(crate) fn ended_at(pod: &Object) -> Timestamp {
    pod.pod().and_then(|facts| facts.ended).unwrap_or(pod.created)
}

/// Returns when a Pod has failed. If its containers have not ended, that is the time at which it stopped being ready,
/// or else the time at which its deletion was requested.
pub(super) fn find_failure_time(view: &View<'_>, pod: &Object) -> Result<Timestamp, LoadError> {
    if let Some(ended) = pod.pod().and_then(|facts| facts.ended) {
        return Ok(ended);
    }
    let Some(loaded) = view.load_if_current(pod)? else { return Ok(pod.created) };

    if let Some(ready) = condition::get(&loaded.value, "Ready").map(typed::Condition)
        && ready.status() == Some("False")
        && let Some(since) = ready.last_transition_time().and_then(Timestamp::parse)
    {
        return Ok(since);
    }

    let grace = typed::Metadata(&loaded.value).deletion_grace_period_seconds().unwrap_or_default();
    Ok(pod.deletion.map_or(pod.created, |end| end.minus_secs(u64::try_from(grace).unwrap_or_default())))
}

/// Remembers a failed Pod in memory, because the Pod may be deleted before the backoff after its failure is over.
pub(super) fn note_failure(view: &View<'_>, job: &Object, pod: &Object) -> Result<(), LoadError> {
    view.cluster.failures.note_pod(&job.uid, "", &pod.uid, find_failure_time(view, pod)?);
    Ok(())
}

/// Returns when the next Pod may be created after the failures since the last success. A new Raft leader computes the
/// same time, except that it does not know the failed Pods that were deleted.
pub(super) fn after_failures(view: &View<'_>, job: &Object, pods: &[Arc<Object>]) -> Option<Timestamp> {
    let in_phase = |phase: Phase| {
        pods.iter().filter(move |pod| pod.deletion.is_none() && pod.pod().is_some_and(|facts| facts.phase == phase))
    };
    let noted = view.cluster.failures.list_place(&job.uid, "");
    let mut failures: HashMap<_, _> = in_phase(Phase::Failed).map(|pod| (pod.uid.as_str(), ended_at(pod))).collect();
    failures.extend(noted.iter().map(|failure| (failure.pod_uid.as_str(), failure.at)));

    let success = in_phase(Phase::Succeeded).map(|pod| ended_at(pod)).max();
    let failures = failures.into_values().filter(|at| success.is_none_or(|success| *at > success));
    let (count, last) = failures.fold((0, None), |(count, last), at| (count + 1, last.max(Some(at))));
    last.map(|last| end(count, last))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_its_limit() {
        let delays = [0, 1, 2, 3, 6, 7, 8, usize::MAX].map(|failures| end(failures, Timestamp(0)).unix_secs());
        assert_eq!(delays, [0, 10, 20, 40, 320, 600, 600, 600]);
    }
}
