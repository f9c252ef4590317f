//! When the Pod that replaces a failed one may be created: 10 seconds after the first failure, twice as long after each
//! further one, at most 10 minutes.

use std::sync::Arc;

use quilt_values::timestamp::Timestamp;

use crate::object::{Object, Phase};

const FIRST_SECS: u64 = 10;
pub(crate) const MAX_SECS: u64 = 600;

/// When the delay after the last of `failures` ends.
pub(super) fn end(failures: usize, last: Timestamp) -> Timestamp {
    let doublings = u32::try_from(failures.saturating_sub(1)).unwrap_or(u32::MAX).min(10);
    last.plus_secs(if failures == 0 { 0 } else { (FIRST_SECS << doublings).min(MAX_SECS) })
}

/// When a Pod has ended.
pub(crate) fn ended_at(pod: &Object) -> Timestamp {
    pod.pod().and_then(|facts| facts.ended).unwrap_or(pod.created)
}

/// When the next Pod may be created after the failures since the last success. It follows from the Pods, which stay until
/// their Job is deleted, so a new leader waits as long. Pods that someone deleted cause no delay.
pub(super) fn after_failures(pods: &[Arc<Object>]) -> Option<Timestamp> {
    let ended = |phase: Phase| {
        let pods = pods.iter().filter(|pod| pod.deletion.is_none());
        pods.filter(move |pod| pod.pod().is_some_and(|facts| facts.phase == phase)).map(|pod| ended_at(pod))
    };
    let success = ended(Phase::Succeeded).max();
    let failures = ended(Phase::Failed).filter(|at| success.is_none_or(|success| *at > success));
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
