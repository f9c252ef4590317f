//! [`Failures`]: the failed Pods that controllers have seen, so that a back-off outlasts the deletion of these Pods.
//!
//! Failures are counted for each owner of Pods, and within an owner for each *place*, such as a node of a DaemonSet.
//! Noting a Pod again changes nothing, so a reconcile can be repeated. A new leader begins without any noted failures,
//! as a restarted controller manager does.

use std::collections::HashMap;
use std::fmt;

use parking_lot::Mutex;
use quilt_values::timestamp::Timestamp;

/// The most failures that are remembered for one place, such as a node. Every back-off has reached its longest delay by
/// then.
const KEPT_MAX: usize = 12;
/// A place, such as a node, without a failure for this long begins its back-off again.
const QUIET_SECS: u64 = 1800;

#[derive(Clone)]
pub(crate) struct Failure {
    pub(crate) at: Timestamp,
    pub(crate) pod_uid: String,
}

/// The last failures in a cluster, oldest first, by the uid of the owner and by a place within it, such as a node.
#[derive(Default)]
pub(crate) struct Failures(Mutex<HashMap<String, HashMap<String, Vec<Failure>>>>);

impl fmt::Debug for Failures {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Failures").finish_non_exhaustive()
    }
}

impl Failures {
    /// Notes that a Pod has failed. Returns how many Pods have failed in its place before it.
    pub(crate) fn note_pod(&self, owner_uid: &str, place: &str, pod_uid: &str, at: Timestamp) -> usize {
        let mut owners = self.0.lock();
        let failures = owners.entry(owner_uid.to_owned()).or_default().entry(place.to_owned()).or_default();

        let is_too_old = failures.len() >= KEPT_MAX && failures.first().is_some_and(|oldest| at <= oldest.at);
        if !is_too_old && failures.iter().all(|known| known.pod_uid != pod_uid) {
            failures.push(Failure { at, pod_uid: pod_uid.to_owned() });
            failures.sort_by_key(|failure| failure.at);
            failures.drain(..failures.len().saturating_sub(KEPT_MAX));
        }

        failures.iter().position(|known| known.pod_uid == pod_uid).unwrap_or(KEPT_MAX)
    }

    pub(crate) fn list_place(&self, owner_uid: &str, place: &str) -> Vec<Failure> {
        self.0.lock().get(owner_uid).and_then(|places| places.get(place)).cloned().unwrap_or_default()
    }

    /// Forgets the places of an owner in which no Pod has failed for a long time.
    pub(crate) fn forget_quiet_places(&self, owner_uid: &str, now: Timestamp) {
        if let Some(places) = self.0.lock().get_mut(owner_uid) {
            places.retain(|_, failures| failures.last().is_some_and(|last| last.at.plus_secs(QUIET_SECS) > now));
        }
    }

    pub(crate) fn forget_owner(&self, owner_uid: &str) {
        self.0.lock().remove(owner_uid);
    }
}
