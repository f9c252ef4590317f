//! Decides whether a deleted Pod gets a grace period, and how long it is.

use quilt_values::{field, phase};
use serde_json::Value;

use super::Deletion;
use crate::http::problem::Problem;

const DEFAULT_GRACE_SECONDS: u64 = 30;

/// A Pod that is not bound to a node, or has ended, is removed at once. Otherwise its node gets time to stop it.
pub(super) fn deletion(pod: &Value, requested: Option<u64>) -> Result<Deletion, Problem> {
    let from_spec =
        field::int(pod, &["spec", "terminationGracePeriodSeconds"]).and_then(|secs| u64::try_from(secs).ok());
    let grace_seconds = requested.or(from_spec).unwrap_or(DEFAULT_GRACE_SECONDS);

    let is_bound = !field::text_or_empty(pod, &["spec", "nodeName"]).is_empty();
    let has_ended = phase::has_ended(pod);
    Ok(if is_bound && !has_ended && grace_seconds > 0 { Deletion::Graceful { grace_seconds } } else { Deletion::Now })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Which Pods have a grace period, and how long it is.
    #[test]
    fn grace_periods() {
        let pod = |spec: Value, phase: &str| json!({"spec": spec, "status": {"phase": phase}});
        let graceful = |grace_seconds| Deletion::Graceful { grace_seconds };
        let cases = [
            (pod(json!({}), "Pending"), None, Deletion::Now),
            (pod(json!({"nodeName": "n"}), "Running"), None, graceful(30)),
            (pod(json!({"nodeName": "n", "terminationGracePeriodSeconds": 5}), "Running"), None, graceful(5)),
            (pod(json!({"nodeName": "n", "terminationGracePeriodSeconds": 5}), "Running"), Some(9), graceful(9)),
            (pod(json!({"nodeName": "n"}), "Running"), Some(0), Deletion::Now),
            (pod(json!({"nodeName": "n"}), "Succeeded"), None, Deletion::Now),
        ];

        for (pod, requested, expected) in cases {
            assert_eq!(deletion(&pod, requested).expect("a plan"), expected, "{pod} {requested:?}");
        }
    }
}
