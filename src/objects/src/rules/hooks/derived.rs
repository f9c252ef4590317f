//! Values that Pods and workloads derive from their other fields, from feature level 2 on. The *feature level* is a
//! replicated number that enables new behaviour only once all control-plane replicas support it.
//!
//! Unlike defaults, these values are never added to objects that are already stored: that would start rollouts, and
//! change running Pods.

use std::collections::HashSet;

use quilt_values::amounts::{self, List};
use quilt_values::field;
use serde_json::{Value, json};

use super::{CONTAINER_LISTS, JOB_LABELS, UpdatedPart};
use crate::kinds::{Kind, pod_spec};

const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";
const TEMPLATE_GENERATION: [&str; 3] = ["metadata", "annotations", "deprecated.daemonset.template.generation"];

/// Whether `kind` is the built-in kind `name`, which must be a kind with a Pod spec.
fn is(kind: &Kind, name: &str) -> bool {
    kind.kind == name && pod_spec::path(kind).is_some()
}

/// Runs [`super::prepare_for_create`] on an object that a client sent, and sets the derived values.
pub(crate) fn prepare_for_create(kind: &Kind, object: &mut Value) {
    complete_pod(kind, object);

    if is(kind, "DaemonSet") {
        let sent = field::text(object, &TEMPLATE_GENERATION).and_then(|text| text.parse::<i64>().ok());
        field::set(object, &TEMPLATE_GENERATION, sent.unwrap_or(1).max(1).to_string());
    }

    let sent = is(kind, "Job").then(|| object["spec"].clone());
    super::prepare_for_create(kind, object);

    // A new CSIDriver has no `metadata.generation`. Its first change sets the generation to 1.
    if kind.custom.is_none() && kind.kind == "CSIDriver" {
        field::remove(object, &["metadata", "generation"]);
    }

    // If the client set a Job's selector or generated labels itself, restore its values, which the call above has
    // overwritten. Validation can then refuse them.
    if let Some(sent) = sent {
        let labels = JOB_LABELS.map(|label| vec!["template", "metadata", "labels", label]);
        let selected = field::map(&sent, &["selector", "matchLabels"]).into_iter().flatten();
        let selected = selected.map(|(label, _)| vec!["selector", "matchLabels", label.as_str()]);
        for path in labels.into_iter().chain(selected).chain([vec!["selector", "matchExpressions"]]) {
            if let Some((value, spec)) = field::get(&sent, &path).zip(field::get_mut(object, &["spec"])) {
                field::set(spec, &path, value.clone());
            }
        }
    }
}

/// Sets the derived values for an update. Must run before [`super::prepare_for_update`].
pub(crate) fn complete_update(kind: &Kind, new: &mut Value, old: &Value, part: UpdatedPart) {
    if is(kind, "Pod") {
        keep_derived(kind, new, old);
        if part == UpdatedPart::Status
            && field::ensure_map(new, &["status"]).is_some()
            && let Some(status) = field::get_mut(new, &["status"])
        {
            complete_status(status, &old["status"]);
        }
    } else if is(kind, "DaemonSet") && part == UpdatedPart::Main {
        let before = field::text(old, &TEMPLATE_GENERATION).and_then(|text| text.parse::<i64>().ok());
        let has_changed = field::at(new, &["spec", "template"]) != field::at(old, &["spec", "template"]);
        // A stored DaemonSet without the annotation `TEMPLATE_GENERATION` gets it when its template next changes.
        if before.is_some() || has_changed {
            let generation = before.unwrap_or(1).saturating_add(i64::from(has_changed));
            field::set(new, &TEMPLATE_GENERATION, generation.to_string());
        }
    }
}

/// Sets the derived values of a new Pod, whether a client or a controller creates it. Leaves other kinds alone.
pub(crate) fn complete_pod(kind: &Kind, pod: &mut Value) {
    if !is(kind, "Pod") {
        return;
    }

    let metadata = pod["metadata"].as_object();
    let [labels, annotations] =
        ["labels", "annotations"].map(|field| metadata.and_then(|all| all.get(field)).cloned().unwrap_or_default());
    let Some(spec) = field::get_mut(pod, &["spec"]) else { return };

    if field::int(spec, &["terminationGracePeriodSeconds"]).is_some_and(i64::is_negative) {
        field::set(spec, &["terminationGracePeriodSeconds"], 1);
    }

    for rule in ["podAffinity", "podAntiAffinity"] {
        for term in field::items_mut(spec, &["affinity", rule, "requiredDuringSchedulingIgnoredDuringExecution"]) {
            merge_label_keys(term, &labels);
        }
        let preferred = field::items_mut(spec, &["affinity", rule, "preferredDuringSchedulingIgnoredDuringExecution"]);
        for term in preferred.iter_mut().filter_map(|term| term.get_mut("podAffinityTerm")) {
            merge_label_keys(term, &labels);
        }
    }
    for constraint in field::items_mut(spec, &["topologySpreadConstraints"]) {
        merge_label_keys(constraint, &labels);
    }

    if annotations.is_object() && field::at(spec, &["os", "name"]) != "windows" {
        set_app_armor_profiles(spec, &annotations);
    }
    if field::get(spec, &["resources"]).is_some() {
        complete_pod_resources(spec);
    }
}

/// Keeps the stored value of each field of a Pod that differs from the update only by derived values. So the Pod's
/// original manifest, which lacks these values, can be applied again.
fn keep_derived(kind: &Kind, new: &mut Value, old: &Value) {
    const FIELDS: [&str; 4] = ["affinity", "topologySpreadConstraints", "resources", "terminationGracePeriodSeconds"];
    if FIELDS.iter().all(|field| field::at(new, &["spec", field]) == field::at(old, &["spec", field])) {
        return;
    }

    let mut derived = new.clone();
    field::keep(&mut derived, old, &["metadata", "labels"]);
    complete_pod(kind, &mut derived);
    for field in
        FIELDS.into_iter().filter(|field| field::at(&derived, &["spec", field]) == field::at(old, &["spec", field]))
    {
        field::keep(new, old, &["spec", field]);
    }
}

/// For each key in `matchLabelKeys` and `mismatchLabelKeys` of an affinity term or a topology spread constraint, adds
/// an expression with the Pod's value of that label to the `labelSelector`.
fn merge_label_keys(term: &mut Value, labels: &Value) {
    const EXPRESSIONS: [&str; 2] = ["labelSelector", "matchExpressions"];
    if field::get(term, &["labelSelector"]).is_none() {
        return;
    }

    // Skip expressions that the selector already has, because a Pod may be completed twice, or be a copy of a completed
    // Pod.
    let known: HashSet<&Value> = field::items(term, &EXPRESSIONS).iter().collect();
    let mut added = Vec::new();
    for (list, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
        let keys = field::items(term, &[list]).iter().filter_map(Value::as_str);
        let merged = keys.filter_map(|key| {
            labels.get(key).map(|value| json!({"key": key, "operator": operator, "values": [value]}))
        });
        added.extend(merged.filter(|expression| !known.contains(expression)));
    }

    for expression in added {
        field::push(term, &EXPRESSIONS, expression);
    }
}

/// Gives each container the AppArmor profile that its annotation names, unless the container has a profile or inherits
/// that same profile from its Pod.
fn set_app_armor_profiles(spec: &mut Value, annotations: &Value) {
    const PROFILE: [&str; 2] = ["securityContext", "appArmorProfile"];
    let pod_profile = field::get(spec, &PROFILE).cloned();

    for list in CONTAINER_LISTS {
        for container in field::items_mut(spec, &[list]) {
            let key = format!("{APP_ARMOR}{}", field::text_or_empty(container, &["name"]));
            let profile = match field::text_or_empty(annotations, &[key.as_str()]) {
                "unconfined" => json!({"type": "Unconfined"}),
                "runtime/default" => json!({"type": "RuntimeDefault"}),
                other => match other.strip_prefix("localhost/").filter(|name| !name.is_empty() && name.trim() == *name)
                {
                    Some(name) => json!({"type": "Localhost", "localhostProfile": name}),
                    None => continue,
                },
            };
            if field::get(container, &PROFILE).is_none() && pod_profile.as_ref() != Some(&profile) {
                field::set(container, &PROFILE, profile);
            }
        }
    }
}

/// Completes the Pod-level resources. If the Pod has limits, a missing request defaults to the request of its
/// containers, or else to the limit.
fn complete_pod_resources(spec: &mut Value) {
    let is_huge = |name: &str| name.starts_with("hugepages-");
    let mut requests = List::Requests.of(spec);
    let mut limits = List::Limits.of(spec);
    if requests.is_empty() && limits.is_empty() {
        return;
    }

    limits.add_missing(&List::Limits.of_containers(spec).filtered(|name, _| is_huge(name) && !requests.has(name)));
    if limits.is_empty() {
        return;
    }

    requests.add_missing(&List::Requests.of_containers(spec).filtered(|name, _| matches!(name, "cpu" | "memory")));
    requests.add_missing(&limits.filtered(|name, _| amounts::is_pod_level(name)));

    field::set(spec, &["resources", "limits"], limits.to_value());
    field::set(spec, &["resources", "requests"], requests.to_value());
}

/// Makes `podIP` the first of `podIPs`; `podIP` wins if they differ. Keeps `qosClass` if a client omits it.
fn complete_status(status: &mut Value, old: &Value) {
    let own = field::text(status, &["podIP"]);
    let first = field::items(status, &["podIPs"]).first();
    match (own.map(str::to_owned), first.map(|first| first["ip"].clone())) {
        (Some(own), first) if first.as_ref().is_none_or(|first| *first != own) => {
            field::set(status, &["podIPs"], json!([{"ip": own}]));
        }
        (None, Some(first)) => field::set(status, &["podIP"], first),
        _ => {}
    }

    if field::get(status, &["qosClass"]).is_none() {
        field::keep(status, old, &["qosClass"]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::registry::registry;

    fn kind(group: &str, name: &str) -> &'static Kind {
        registry().kind(group, "v1", name).expect("a built-in kind")
    }

    /// The selector gains the Pod's own values of `matchLabelKeys` only once, and sending the original manifest again
    /// does not change the Pod.
    #[test]
    fn label_keys_are_merged() {
        let pods = kind("", "Pod");
        let sent = json!({"metadata": {"labels": {"track": "a"}},
            "spec": {"topologySpreadConstraints": [{"labelSelector": {}, "matchLabelKeys": ["track", "other"]}]}});

        let mut stored = sent.clone();
        complete_pod(pods, &mut stored);
        complete_pod(pods, &mut stored);

        assert_eq!(
            stored["spec"]["topologySpreadConstraints"][0]["labelSelector"],
            json!({"matchExpressions": [{"key": "track", "operator": "In", "values": ["a"]}]})
        );

        for old in [&stored, &sent] {
            let mut again = sent.clone();
            complete_update(pods, &mut again, old, UpdatedPart::Main);
            assert_eq!(again, *old);
        }
    }
}
