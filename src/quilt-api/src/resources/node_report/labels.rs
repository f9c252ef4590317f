//! Merges the labels and taints that an agent reports with those that users have set on its Node.
//!
//! Two annotations of the Node record the labels and the taints that were last accepted from the agent. A label or
//! taint is the agent's *own* if its annotation lists it with the value that it now has on the Node. Any other label or
//! taint on the Node was set or changed by someone else. The agent may add new ones, but may change or remove only its
//! own.
//!
//! If the agent reports a label or taint that a user has set, that entry of the report is ignored, and is not added to
//! the annotation. Otherwise the agent could report the user's value, which would make the label its own, and then
//! change it.
//!
//! A *restricted* label is one that Kubernetes does not let a kubelet set.

use quilt_api_types::Strings;
use quilt_api_types::service::ErrorDetails;
use quilt_kube_api::http::problem::{Code, Problem};
use quilt_kube_api::write::lifecycle::nodes::is_restricted_label;
use quilt_values::{field, names, well_known};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::response::refuse::{self, clip};

/// Which labels and taints a report may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reach {
    /// Only those that the agent itself has set, and new ones. Restricted labels cannot be set.
    Own,
    /// All of them. This applies to a new Node.
    All,
}

/// Reads the labels or the taints that were last accepted from the agent, which `annotation` holds as JSON.
fn accepted_before<T: DeserializeOwned + Default>(node: &Value, annotation: &str) -> T {
    let text = field::text(node, &["metadata", "annotations", annotation]);
    text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

fn label<'a>(node: &'a Value, name: &str) -> Option<&'a str> {
    field::text(node, &["metadata", "labels", name])
}

/// Whether a reported label becomes a label of the Node: it must be valid, and not one that the control plane sets.
fn is_label(name: &str, value: &str) -> bool {
    let own = name.starts_with(well_known::PREFIX) || name == well_known::HOSTNAME;
    !own && names::qualified_name(name).is_empty() && names::label_value(value).is_empty()
}

/// Whether a node may give itself the label: it is valid, not one that the control plane sets, and not restricted. This
/// does not depend on the labels that the Node has.
pub(crate) fn is_own_label(name: &str, value: &str) -> bool {
    is_label(name, value) && !is_restricted_label(name)
}

/// Returns the first restricted label in `sent` that the Node neither has nor has accepted before.
pub(super) fn restricted<'a>(sent: &'a Strings, node: &Value) -> Option<&'a str> {
    let before: Strings = accepted_before(node, well_known::LABELS);
    let is_new = |name: &String, value: &String| before.get(name) != Some(value) && label(node, name) != Some(value);
    let found =
        sent.iter().find(|(name, value)| is_restricted_label(name) && is_label(name, value) && is_new(name, value));
    found.map(|(name, _)| name.as_str())
}

/// Returns the 403 for a restricted label. `outcome` ends the message, and says whether the rest of the request took
/// effect.
pub(crate) fn refuse_label(name: &str, outcome: &str) -> Problem {
    let name = clip(name);
    refuse::with(Code::Forbidden, format!("a node is not allowed to set the label {name}; {outcome}"))
        .details(ErrorDetails::new("labels", &["labels that a kubelet may set"]).received(name))
        .hint("remove the label from the agent, and set it with kubectl label node")
}

pub(super) fn apply_labels(sent: &Strings, node: &mut Value, reach: Reach) {
    let before: Strings = accepted_before(node, well_known::LABELS);
    let is_own = |name: &str| {
        reach == Reach::All || label(node, name).is_none_or(|value| before.get(name).is_some_and(|own| own == value))
    };
    let may_set = |name: &str| is_own(name) && (reach == Reach::All || !is_restricted_label(name));

    let mut accepted = sent.clone();
    accepted.retain(|name, value| before.get(name) == Some(value) || !is_label(name, value) || may_set(name));

    let changed = before.iter().filter(|(name, value)| accepted.get(*name) != Some(value));
    let removed: Vec<&String> =
        changed.map(|(name, _)| name).filter(|name| is_label(name, "") && is_own(name)).collect();
    for name in removed {
        field::remove(node, &["metadata", "labels", name]);
    }

    let added = accepted.iter().filter(|(name, value)| before.get(*name) != Some(value) && is_label(name, value));
    for (name, value) in added {
        field::set(node, &["metadata", "labels", name], value.as_str());
    }

    field::set(node, &["metadata", "annotations", well_known::LABELS], json!(accepted).to_string());
}

pub(super) fn apply_taints(sent: &[Value], node: &mut Value, reach: Reach) {
    let before: Vec<Value> = accepted_before(node, well_known::REPORTED_TAINTS);
    let is_same_key = |one: &Value, two: &Value| one["key"] == two["key"] && one["effect"] == two["effect"];
    let is_same_value = |one: &Value, two: &Value| {
        is_same_key(one, two) && field::text_or_empty(one, &["value"]) == field::text_or_empty(two, &["value"])
    };
    let is_own = |taint: &Value| reach == Reach::All || before.iter().any(|own| is_same_value(own, taint));

    let mut all = field::items(node, &["spec", "taints"]).to_vec();
    let is_free = |taint: &Value| all.iter().all(|other| !is_same_key(other, taint) || is_own(other));
    let accepted: Vec<&Value> = sent.iter().filter(|taint| before.contains(taint) || is_free(taint)).collect();
    let added: Vec<&Value> = accepted.iter().copied().filter(|taint| !before.contains(taint)).collect();

    let dropped = before.iter().filter(|taint| !accepted.contains(taint));
    let changed: Vec<&Value> = dropped.chain(added.iter().copied()).collect();
    if !changed.is_empty() {
        all.retain(|taint| !(is_own(taint) && changed.iter().any(|other| is_same_key(other, taint))));
        all.extend(added.into_iter().cloned());
        field::set(node, &["spec", "taints"], all);
    }

    field::set(node, &["metadata", "annotations", well_known::REPORTED_TAINTS], json!(accepted).to_string());
}

#[cfg(test)]
mod tests {
    use super::*;

    const PCI: &str = "node-restriction.kubernetes.io/pci";

    fn strings(labels: Value) -> Strings {
        serde_json::from_value(labels).expect("labels")
    }

    /// No sequence of three reports changes a label or a taint that a user has set, even if the user's value has
    /// replaced one that the agent had reported.
    #[test]
    fn what_an_owner_has_set_stays() {
        let values = [None, Some("owner"), Some("agent"), Some("other")];
        let taint = |value: &str| json!({"key": "tier", "value": value, "effect": "NoSchedule"});
        let report = |node: &mut Value, value: Option<&str>| {
            let labels = value.map(|value| ("tier".to_owned(), value.to_owned())).into_iter().collect();
            apply_labels(&labels, node, Reach::Own);
            apply_taints(value.map(taint).as_slice(), node, Reach::Own);
        };

        for first in [None, Some("agent")] {
            for sequence in 0..64_usize {
                let mut node = json!({});
                report(&mut node, first);
                assert_eq!(label(&node, "tier"), first);
                field::set(&mut node, &["metadata", "labels", "tier"], "owner");
                field::set(&mut node, &["spec", "taints"], json!([taint("owner")]));
                for value in [sequence % 4, sequence / 4 % 4, sequence / 16].map(|index| values[index]) {
                    report(&mut node, value);
                    assert_eq!(label(&node, "tier"), Some("owner"), "{first:?} {sequence}");
                    assert_eq!(node["spec"]["taints"], json!([taint("owner")]), "{first:?} {sequence}");
                }
            }
        }

        let mut node = json!({});
        for value in [Some("agent"), Some("other"), None] {
            report(&mut node, value);
            assert_eq!(label(&node, "tier"), value, "the agent changes its own");
            assert_eq!(node["spec"]["taints"], json!(value.map(taint).as_slice()));
        }
    }

    /// A restricted label that an earlier release of quiltd has accepted (simulated here with `Reach::All`) stays until
    /// a user removes it. No new restricted label is set.
    #[test]
    fn restricted_labels_are_not_set() {
        let sent = strings(json!({PCI: "true", "zone": "a"}));
        let other = strings(json!({PCI: "yes"}));
        let mut node = json!({});

        assert_eq!(restricted(&sent, &node), Some(PCI));
        apply_labels(&sent, &mut node, Reach::Own);
        assert_eq!(node["metadata"]["labels"], json!({"zone": "a"}));

        apply_labels(&sent, &mut node, Reach::All);
        assert_eq!(restricted(&sent, &node), None);
        assert_eq!(restricted(&other, &node), Some(PCI));

        apply_labels(&sent, &mut node, Reach::Own);
        assert_eq!(label(&node, PCI), Some("true"));

        field::remove(&mut node, &["metadata", "labels", PCI]);
        apply_labels(&strings(json!({PCI: "true"})), &mut node, Reach::Own);
        assert_eq!(label(&node, PCI), None);
    }
}
