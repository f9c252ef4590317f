//! Sets the taints that follow from the state of a node: from its readiness, its pressure conditions and its cordon.

use quilt_values::timestamp::Timestamp;
use quilt_values::well_known::{TAINT_DRAINING, TAINT_NOT_READY, TAINT_UNREACHABLE, TAINT_UNSCHEDULABLE};
use quilt_values::{condition, field};
use serde_json::{Value, json};

use crate::cache::object::Ready;
use crate::reconcile::taint::{EFFECT, Standing};
use crate::typed::{self, Loaded, WholeObject, kind};

const NO_SCHEDULE: &str = "NoSchedule";
/// Conditions that keep new Pods away while they are true, with their taints.
const CONDITION_TAINTS: [(&str, &str); 4] = [
    ("MemoryPressure", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "node.kubernetes.io/pid-pressure"),
    ("NetworkUnavailable", "node.kubernetes.io/network-unavailable"),
];

/// The key and the effect of a taint.
type TaintId<'a> = (&'a str, &'a str);

/// Sets the taints that follow from the node's state, and leaves all others as they are.
pub(super) fn sync_taints(node: &mut Loaded<kind::Node>, ready: Ready, standing: Standing, now: Timestamp) {
    let wanted = list_wanted(node.fields(), ready, standing);
    let is_cordoned = node.fields().unschedulable();
    let before = node.fields().taints();

    // When a node changes between unreachable and not ready, the new `NoExecute` taint inherits the old one's
    // `timeAdded`, so that the Pods' toleration periods do not start again.
    let lost = before.iter().find(|taint| matches!(identify(taint), (TAINT_NOT_READY | TAINT_UNREACHABLE, EFFECT)));
    let lost_since = lost.and_then(|taint| Timestamp::parse(typed::Taint(taint).time_added()));

    let mut taints = before.to_vec();
    taints.retain(|taint| match identify(taint) {
        // Keep the taint `quilt.sh/draining` only while the node is cordoned, so that `kubectl uncordon` ends a drain.
        (TAINT_DRAINING, _) => is_cordoned,
        id => !is_managed(id) || wanted.contains(&id),
    });
    for (key, effect) in wanted {
        if !taints.iter().any(|taint| identify(taint) == (key, effect)) {
            let since = if effect == EFFECT { lost_since.unwrap_or(now) } else { now };
            taints.push(json!({"key": key, "effect": effect, "timeAdded": since}));
        }
    }

    if taints != before {
        field::set_or_remove(&mut node.value, &["spec", "taints"], (!taints.is_empty()).then(|| taints.into()));
    }
}

/// Sets `timeAdded` in each `NoExecute` taint that lacks it, so that the next Raft leader continues the Pods'
/// toleration periods instead of starting them again.
pub(super) fn date_taints(node: &mut Value, find_time: impl Fn(&str) -> Timestamp) {
    for taint in field::items_mut(node, &["spec", "taints"]) {
        let (key, effect) = identify(taint);
        if effect == EFFECT && typed::Taint(taint).time_added_json().is_none() {
            let since = find_time(key);
            field::set(taint, &["timeAdded"], since.rfc3339());
        }
    }
}

fn list_wanted(node: typed::Node<'_>, ready: Ready, standing: Standing) -> Vec<TaintId<'static>> {
    let unavailable = match ready {
        Ready::Yes => None,
        Ready::Registered | Ready::No => Some(TAINT_NOT_READY),
        Ready::Unknown => Some(TAINT_UNREACHABLE),
    };

    let mut wanted = Vec::new();
    if let Some(key) = unavailable {
        wanted.push((key, NO_SCHEDULE));
        if standing == Standing::Lost {
            wanted.push((key, EFFECT));
        }
    }
    for (kind, key) in CONDITION_TAINTS {
        if condition::is_true(node.json(), kind) {
            wanted.push((key, NO_SCHEDULE));
        }
    }
    if node.unschedulable() {
        wanted.push((TAINT_UNSCHEDULABLE, NO_SCHEDULE));
    }
    wanted
}

fn identify(taint: &Value) -> TaintId<'_> {
    (typed::Taint(taint).key(), typed::Taint(taint).effect())
}

/// Whether the control plane sets and removes this taint. The same key with another effect is a user's.
fn is_managed(id: TaintId<'_>) -> bool {
    match id {
        (TAINT_NOT_READY | TAINT_UNREACHABLE, NO_SCHEDULE | EFFECT) | (TAINT_UNSCHEDULABLE, NO_SCHEDULE) => true,
        (key, effect) => effect == NO_SCHEDULE && CONDITION_TAINTS.iter().any(|(_, known)| *known == key),
    }
}
