//! Conditions of an object: the entries of `status.conditions`, at most one of each type.

use serde_json::Value;

use crate::field;

const CONDITIONS: [&str; 2] = ["status", "conditions"];
/// The fields whose change counts as a change of the condition. All other fields, apart from `type`, are times and
/// counters.
const CONTENT: [&str; 3] = ["status", "reason", "message"];

fn has_type(condition: &Value, kind: &str) -> bool {
    field::text(condition, &["type"]) == Some(kind)
}

/// Returns the condition of type `kind`.
#[must_use]
pub fn get<'a>(object: &'a Value, kind: &str) -> Option<&'a Value> {
    field::items(object, &CONDITIONS).iter().find(|condition| has_type(condition, kind))
}

/// Returns the condition of type `kind` for modification.
pub fn get_mut<'a>(object: &'a mut Value, kind: &str) -> Option<&'a mut Value> {
    field::items_mut(object, &CONDITIONS).iter_mut().find(|condition| has_type(condition, kind))
}

/// Whether the status of condition `kind` is `True`.
#[must_use]
pub fn is_true(object: &Value, kind: &str) -> bool {
    get(object, kind).is_some_and(|condition| field::text(condition, &["status"]) == Some("True"))
}

/// Sets `condition` as Kubernetes does: its `lastTransitionTime` is used only if its status differs from the existing
/// one. Returns whether status, reason or message changed.
///
/// Other fields that `condition` does not mention, such as the time of a heartbeat, keep their values.
pub fn set(object: &mut Value, mut condition: Value) -> bool {
    let kind = field::text_or_empty(&condition, &["type"]);
    let Some(conditions) = field::ensure_items(object, &CONDITIONS) else { return false };
    let Some(known) = conditions.iter_mut().find(|known| has_type(known, kind)) else {
        conditions.push(condition);
        return true;
    };

    keep_transition_time(&mut condition, known);
    let is_same = |field: &str| field::text_or_empty(known, &[field]) == field::text_or_empty(&condition, &[field]);
    let changed = !CONTENT.into_iter().all(is_same);

    if let (Some(known), Value::Object(condition)) = (known.as_object_mut(), condition) {
        known.retain(|field, _| !CONTENT.contains(&field.as_str()));
        known.extend(condition);
    }

    changed
}

/// Gives `condition` the `lastTransitionTime` of the `known` condition of its type, if both have the same status.
pub fn keep_transition_time(condition: &mut Value, known: &Value) {
    if field::get(known, &["status"]) == field::get(condition, &["status"])
        && let Some(since) = field::get(known, &["lastTransitionTime"])
    {
        field::set(condition, &["lastTransitionTime"], since.clone());
    }
}

/// Removes the condition of type `kind`.
pub fn remove(object: &mut Value, kind: &str) {
    field::retain(object, &CONDITIONS, |condition| !has_type(condition, kind));
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Only a change of the status changes the time of the last transition.
    #[test]
    fn a_transition_is_a_change_of_status() {
        let mut node = json!({});
        let ready = |status: &str, reason: &str, now: &str| json!({"type": "Ready", "status": status, "reason": reason, "lastTransitionTime": now});
        let since =
            |node: &Value| field::text_or_empty(get(node, "Ready").expect("set"), &["lastTransitionTime"]).to_owned();

        for (status, reason, now, changed, expected) in [
            ("True", "Posting", "t1", true, "t1"),
            ("True", "Posting", "t2", false, "t1"),
            ("True", "Other", "t3", true, "t1"),
            ("Unknown", "Other", "t4", true, "t4"),
        ] {
            assert_eq!(set(&mut node, ready(status, reason, now)), changed, "{now}");
            assert_eq!(since(&node), expected);
            assert_eq!(is_true(&node, "Ready"), status == "True");
        }
    }

    /// Fields that the writer does not mention stay, except the old reason and message. Other conditions do not change.
    #[test]
    fn a_condition_is_merged_into_the_known_one() {
        let mut object = json!({"status": {"conditions": [
            {"type": "Ready", "status": "False", "reason": "Down", "message": "m", "lastHeartbeatTime": "t0"},
            {"type": "Other", "status": "True"},
        ]}});

        assert!(set(&mut object, json!({"type": "Ready", "status": "True", "lastTransitionTime": "t1"})));
        let ready = json!({"type": "Ready", "status": "True", "lastHeartbeatTime": "t0", "lastTransitionTime": "t1"});
        assert_eq!(object, json!({"status": {"conditions": [ready, {"type": "Other", "status": "True"}]}}));

        remove(&mut object, "Ready");
        assert_eq!(object, json!({"status": {"conditions": [{"type": "Other", "status": "True"}]}}));
    }
}
