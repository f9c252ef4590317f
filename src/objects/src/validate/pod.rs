//! Pods and pod templates.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{FieldError, Path, invalid, labels, not_negative, one_of, port_number, required_text, scheduling};
use crate::hooks::CONTAINER_LISTS;
use crate::names;
use crate::place;
use crate::quantity::Quantity;

pub(super) const RULES: super::rules::Module =
    super::rules::Module { tables: &[], formats: &[], checks: &[], setters: &[] };

const PROTOCOLS: [&str; 3] = ["SCTP", "TCP", "UDP"];

pub(crate) fn pod(object: &Value, errors: &mut Vec<FieldError>) {
    let at = Path::new("spec");
    match place::get(object, &["spec"]) {
        Some(spec) => pod_spec(spec, &at, errors),
        None => errors.push(FieldError::required(&at.child("containers"), "")),
    }
}

/// Checks the Pod template of a workload.
pub(crate) fn template(template: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let metadata = at.child("metadata");
    labels(place::get(template, &["metadata", "labels"]), &metadata.child("labels"), errors);
    for (key, _) in place::map(template, &["metadata", "annotations"]).into_iter().flatten() {
        invalid(errors, &metadata.child("annotations"), key, names::qualified_name(&key.to_lowercase()));
    }
    let at = at.child("spec");
    match place::get(template, &["spec"]) {
        Some(spec) => {
            if !place::items(spec, &["ephemeralContainers"]).is_empty() {
                errors.push(FieldError::forbidden(
                    &at.child("ephemeralContainers"),
                    "ephemeral containers not allowed in pod template",
                ));
            }
            pod_spec(spec, &at, errors);
        }
        None => errors.push(FieldError::required(&at.child("containers"), "")),
    }
}

fn pod_spec(spec: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let volumes = volumes(spec, &at.child("volumes"), errors);
    if place::items(spec, &["containers"]).is_empty() {
        errors.push(FieldError::required(&at.child("containers"), ""));
    }
    let mut container_names = BTreeSet::new();
    let targets = ["containers", "initContainers"].into_iter().flat_map(|list| place::items(spec, &[list]));
    let targets: BTreeSet<&str> = targets.filter_map(|one| place::text(one, &["name"])).collect();
    for list in CONTAINER_LISTS {
        for (index, one) in place::items(spec, &[list]).iter().enumerate() {
            let at = at.child(list).index(index);
            container(one, list, &at, &volumes, errors);
            if list == "ephemeralContainers" {
                ephemeral_container(one, &targets, &at, errors);
            }
            if let Some(name) = place::text(one, &["name"]).filter(|name| !name.is_empty())
                && !container_names.insert(name)
            {
                errors.push(FieldError::duplicate(&at.child("name"), &name.into()));
            }
        }
    }
    one_of(spec, "restartPolicy", &["Always", "OnFailure", "Never"], at, errors);
    one_of(spec, "dnsPolicy", &["ClusterFirst", "ClusterFirstWithHostNet", "Default", "None"], at, errors);
    not_negative(spec, "terminationGracePeriodSeconds", at, errors);
    if let Some(seconds) = place::int(spec, &["activeDeadlineSeconds"])
        && !(1..=i64::from(i32::MAX)).contains(&seconds)
    {
        let detail = format!("must be between 1 and {}, inclusive", i32::MAX);
        errors.push(FieldError::invalid(&at.child("activeDeadlineSeconds"), &seconds.into(), &detail));
    }
    labels(place::get(spec, &["nodeSelector"]), &at.child("nodeSelector"), errors);
    type Rule = fn(&str) -> Vec<String>;
    let texts: [(&str, Rule); 5] = [
        ("serviceAccountName", names::dns1123_subdomain),
        ("nodeName", names::dns1123_subdomain),
        ("hostname", names::dns1123_label),
        ("subdomain", names::dns1123_label),
        ("priorityClassName", names::dns1123_subdomain),
    ];
    for (key, rule) in texts {
        if let Some(text) = place::text(spec, &[key]).filter(|text| !text.is_empty()) {
            invalid(errors, &at.child(key), text, rule(text));
        }
    }
    scheduling::rules(spec, at, errors);
}

fn volumes<'a>(spec: &'a Value, at: &Path, errors: &mut Vec<FieldError>) -> BTreeSet<&'a str> {
    let mut known = BTreeSet::new();
    for (index, volume) in place::items(spec, &["volumes"]).iter().enumerate() {
        let at = at.index(index);
        if let Some(name) = required_text(volume, "name", &at, errors) {
            invalid(errors, &at.child("name"), name, names::dns1123_label(name));
            if !known.insert(name) {
                errors.push(FieldError::duplicate(&at.child("name"), &name.into()));
            }
        }
        let sources: Vec<&String> = volume
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(key, value)| *key != "name" && !value.is_null())
            .map(|(key, _)| key)
            .collect();
        for extra in sources.iter().skip(1) {
            errors.push(FieldError::forbidden(&at.child(extra), "may not specify more than 1 volume type"));
        }
        for (source, key) in [
            ("secret", "secretName"),
            ("configMap", "name"),
            ("hostPath", "path"),
            ("persistentVolumeClaim", "claimName"),
            ("nfs", "server"),
            ("nfs", "path"),
            ("csi", "driver"),
        ] {
            if let Some(value) = place::get(volume, &[source]) {
                required_text(value, key, &at.child(source), errors);
            }
        }
        for source in FILE_SOURCES {
            if let Some(value) = place::get(volume, &[source]) {
                file_modes(value, &at.child(source), errors);
            }
        }
    }
    known
}

/// Volume sources, also of projected volumes, that create files from objects.
const FILE_SOURCES: [&str; 4] = ["secret", "configMap", "downwardAPI", "projected"];

/// Checks the default mode and the mode of each file. This also catches many octal modes that are written as decimal.
fn file_modes(source: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let mut mode = |holder: &Value, key: &str, at: &Path| {
        if let Some(mode) = place::int(holder, &[key]).filter(|mode| !(0..=0o777).contains(mode)) {
            let detail = "must be a number between 0 and 0777 (octal), both inclusive";
            errors.push(FieldError::invalid(&at.child(key), &mode.into(), detail));
        }
    };
    mode(source, "defaultMode", at);
    for (index, item) in place::items(source, &["items"]).iter().enumerate() {
        mode(item, "mode", &at.child("items").index(index));
    }
    for (index, projected) in place::items(source, &["sources"]).iter().enumerate() {
        for name in FILE_SOURCES {
            if let Some(source) = place::get(projected, &[name]) {
                file_modes(source, &at.child("sources").index(index).child(name), errors);
            }
        }
    }
}

fn container(container: &Value, list: &str, at: &Path, volumes: &BTreeSet<&str>, errors: &mut Vec<FieldError>) {
    if let Some(name) = required_text(container, "name", at, errors) {
        invalid(errors, &at.child("name"), name, names::dns1123_label(name));
    }
    if let Some(image) = required_text(container, "image", at, errors)
        && image.trim() != image
    {
        let detail = "must not have leading or trailing whitespace";
        errors.push(FieldError::invalid(&at.child("image"), &image.into(), detail));
    }
    one_of(container, "imagePullPolicy", &["Always", "IfNotPresent", "Never"], at, errors);
    one_of(container, "terminationMessagePolicy", &["FallbackToLogsOnError", "File"], at, errors);
    ports(container, &at.child("ports"), errors);
    environment(container, &at.child("env"), errors);
    mounts(container, &at.child("volumeMounts"), volumes, errors);
    resources(container, &at.child("resources"), errors);
    for name in ["livenessProbe", "readinessProbe", "startupProbe"] {
        if let Some(probe) = place::get(container, &[name]) {
            let at = at.child(name);
            if list == "initContainers" && place::text(container, &["restartPolicy"]) != Some("Always") {
                errors.push(FieldError::forbidden(
                    &at,
                    "may not be set for init containers without restartPolicy=Always",
                ));
            }
            handler(probe, &at, errors);
            for key in
                ["initialDelaySeconds", "timeoutSeconds", "periodSeconds", "successThreshold", "failureThreshold"]
            {
                not_negative(probe, key, &at, errors);
            }
            if name != "readinessProbe"
                && let Some(threshold) = place::int(probe, &["successThreshold"]).filter(|threshold| *threshold > 1)
            {
                errors.push(FieldError::invalid(&at.child("successThreshold"), &threshold.into(), "must be 1"));
            }
        }
    }
    for hook in ["postStart", "preStop"] {
        if let Some(one) = place::get(container, &["lifecycle", hook]) {
            handler(one, &at.child("lifecycle").child(hook), errors);
        }
    }
}

/// What an ephemeral container can have. It is for looking at a Pod, so it has no probes, ports or resources.
const EPHEMERAL_FIELDS: [&str; 17] = [
    "args",
    "command",
    "env",
    "envFrom",
    "image",
    "imagePullPolicy",
    "name",
    "securityContext",
    "stdin",
    "stdinOnce",
    "targetContainerName",
    "terminationMessagePath",
    "terminationMessagePolicy",
    "tty",
    "volumeDevices",
    "volumeMounts",
    "workingDir",
];

/// `targets` are the containers whose processes it may want to see.
fn ephemeral_container(container: &Value, targets: &BTreeSet<&str>, at: &Path, errors: &mut Vec<FieldError>) {
    const NOT_EPHEMERAL: &str = "cannot be set for an Ephemeral Container";
    if let Some(target) = place::text(container, &["targetContainerName"]).filter(|target| !target.is_empty())
        && !targets.contains(target)
    {
        errors.push(FieldError::not_found(&at.child("targetContainerName"), &target.into()));
    }
    for (field, value) in container.as_object().into_iter().flatten() {
        let is_empty = match value {
            Value::Object(fields) => fields.is_empty(),
            Value::Array(items) => items.is_empty(),
            other => other.is_null(),
        };
        if !is_empty && !EPHEMERAL_FIELDS.contains(&field.as_str()) {
            errors.push(FieldError::forbidden(&at.child(field), NOT_EPHEMERAL));
        }
    }
    for (index, mount) in place::items(container, &["volumeMounts"]).iter().enumerate() {
        for field in ["subPath", "subPathExpr"] {
            if !place::text_or_empty(mount, &[field]).is_empty() {
                let at = at.child("volumeMounts").index(index).child(field);
                errors.push(FieldError::forbidden(&at, NOT_EPHEMERAL));
            }
        }
    }
}

const HANDLERS: [&str; 5] = ["exec", "httpGet", "tcpSocket", "grpc", "sleep"];

fn handler(holder: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let mut given = HANDLERS.iter().filter(|name| place::get(holder, &[name]).is_some());
    if given.next().is_none() {
        errors.push(FieldError::required(at, "must specify a handler type"));
    }
    for extra in given {
        errors.push(FieldError::forbidden(&at.child(extra), "may not specify more than 1 handler type"));
    }
    if place::get(holder, &["exec"]).is_some() && place::items(holder, &["exec", "command"]).is_empty() {
        errors.push(FieldError::required(&at.child("exec").child("command"), ""));
    }
    for name in ["httpGet", "tcpSocket", "grpc"] {
        if let Some(action) = place::get(holder, &[name]) {
            let at = at.child(name).child("port");
            match place::get(action, &["port"]) {
                Some(Value::String(text)) => invalid(errors, &at, text, names::port_name(text)),
                port => port_number(port.and_then(Value::as_i64).unwrap_or(0), &at, errors),
            }
        }
    }
}

fn ports(container: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let mut known = BTreeSet::new();
    for (index, port) in place::items(container, &["ports"]).iter().enumerate() {
        let at = at.index(index);
        if let Some(name) = place::text(port, &["name"]).filter(|name| !name.is_empty()) {
            invalid(errors, &at.child("name"), name, names::port_name(name));
            if !known.insert(name) {
                errors.push(FieldError::duplicate(&at.child("name"), &name.into()));
            }
        }
        match place::int(port, &["containerPort"]) {
            None | Some(0) => errors.push(FieldError::required(&at.child("containerPort"), "")),
            Some(number) => port_number(number, &at.child("containerPort"), errors),
        }
        if let Some(number) = place::int(port, &["hostPort"]).filter(|number| *number != 0) {
            port_number(number, &at.child("hostPort"), errors);
        }
        one_of(port, "protocol", &PROTOCOLS, &at, errors);
    }
}

fn environment(container: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    for (index, variable) in place::items(container, &["env"]).iter().enumerate() {
        let at = at.index(index);
        if let Some(name) = required_text(variable, "name", &at, errors) {
            invalid(errors, &at.child("name"), name, names::env_var_name(name));
        }
        let Some(source) = place::get(variable, &["valueFrom"]) else { continue };
        let at = at.child("valueFrom");
        let given = source.as_object().map_or(0, |map| map.values().filter(|value| !value.is_null()).count());
        if given == 0 {
            let detail = "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or \
                          `fileKeyRef`";
            errors.push(FieldError::invalid(&at, &"".into(), detail));
        }
        if given > 1 {
            errors.push(FieldError::invalid(&at, &"".into(), "may not have more than one field specified at a time"));
        }
        if given > 0 && !place::text_or_empty(variable, &["value"]).is_empty() {
            errors.push(FieldError::invalid(&at, &"".into(), "may not be specified when `value` is not empty"));
        }
        for reference in ["configMapKeyRef", "secretKeyRef"] {
            if let Some(value) = place::get(source, &[reference]) {
                required_text(value, "name", &at.child(reference), errors);
                required_text(value, "key", &at.child(reference), errors);
            }
        }
        if let Some(value) = place::get(source, &["fieldRef"]) {
            required_text(value, "fieldPath", &at.child("fieldRef"), errors);
        }
        if let Some(value) = place::get(source, &["resourceFieldRef"]) {
            required_text(value, "resource", &at.child("resourceFieldRef"), errors);
        }
    }
}

fn mounts(container: &Value, at: &Path, volumes: &BTreeSet<&str>, errors: &mut Vec<FieldError>) {
    let mut paths = BTreeSet::new();
    for (index, mount) in place::items(container, &["volumeMounts"]).iter().enumerate() {
        let at = at.index(index);
        if let Some(name) = required_text(mount, "name", &at, errors)
            && !volumes.contains(name)
        {
            errors.push(FieldError::not_found(&at.child("name"), &name.into()));
        }
        if let Some(path) = required_text(mount, "mountPath", &at, errors)
            && !paths.insert(path)
        {
            errors.push(FieldError::invalid(&at.child("mountPath"), &path.into(), "must be unique"));
        }
        if let Some(path) = place::text(mount, &["subPath"])
            && (path.starts_with('/') || path.split('/').any(|step| step == ".."))
        {
            let detail = if path.starts_with('/') { "must be a relative path" } else { "must not contain '..'" };
            errors.push(FieldError::invalid(&at.child("subPath"), &path.into(), detail));
        }
    }
}

/// Checks the requests and limits of a container or a claim.
pub(crate) fn resources(holder: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    for group in ["limits", "requests"] {
        for (resource, amount) in place::map(holder, &["resources", group]).into_iter().flatten() {
            let place = at.child(group).key(resource);
            invalid(errors, &at.child(group), resource, names::qualified_name(resource));
            let quantity = match Quantity::from_value(amount) {
                Ok(quantity) => quantity,
                Err(error) => {
                    errors.push(FieldError::invalid(&place, amount, &error.to_string()));
                    continue;
                }
            };
            if quantity.is_negative() {
                errors.push(FieldError::invalid(&place, &quantity.to_string().into(), super::NOT_NEGATIVE));
            }
            if is_counted(resource) && !quantity.is_whole() {
                errors.push(FieldError::invalid(&place, &quantity.to_string().into(), "must be an integer"));
            }
            if group == "requests"
                && let Some(limit) = place::get(holder, &["resources", "limits", resource])
                && let Ok(limit) = Quantity::from_value(limit)
                && quantity > limit
            {
                let detail = format!("must be less than or equal to {resource} limit of {limit}");
                errors.push(FieldError::invalid(&at.child("requests"), &quantity.to_string().into(), &detail));
            }
        }
    }
}

/// Whether amounts of a resource must be whole numbers: those of devices, but not of compute and storage.
fn is_counted(resource: &str) -> bool {
    resource.contains('/') && !resource.starts_with("kubernetes.io/")
}

const UPDATE_FORBIDDEN: &str = "pod updates may not change fields other than \
    `spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only \
    additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was \
    previously negative)";

/// Only images, the deadline and additional tolerations of a Pod can change. While it has scheduling gates, its
/// choice of nodes can also be narrowed.
pub(crate) fn pod_update(new: &Value, old: &Value, errors: &mut Vec<FieldError>) {
    let (Some(new_spec), Some(old_spec)) = (new.get("spec"), old.get("spec")) else { return };
    if new_spec == old_spec {
        return;
    }
    let at = Path::new("spec");
    ephemeral_containers_update(new_spec, old_spec, &at.child("ephemeralContainers"), errors);
    let mut checked = new_spec.clone();
    for list in ["containers", "initContainers"] {
        let before = place::items(old_spec, &[list]);
        if before.len() != place::items(new_spec, &[list]).len() {
            errors.push(FieldError::forbidden(&at.child(list), "pod updates may not add or remove containers"));
            return;
        }
        for (container, before) in place::items_mut(&mut checked, &[list]).iter_mut().zip(before) {
            place::keep(container, before, &["image"]);
        }
    }
    // These change only through `ephemeralcontainers`, which uses this function too.
    place::keep(&mut checked, old_spec, &["ephemeralContainers"]);
    deadline_update(new_spec, old_spec, &at, errors);
    place::keep(&mut checked, old_spec, &["activeDeadlineSeconds"]);
    if place::int(old_spec, &["terminationGracePeriodSeconds"]).is_some_and(|seconds| seconds < 0)
        && place::int(new_spec, &["terminationGracePeriodSeconds"]) == Some(1)
    {
        place::keep(&mut checked, old_spec, &["terminationGracePeriodSeconds"]);
    }
    let without_seconds = |toleration: &Value| {
        let mut toleration = toleration.clone();
        place::remove(&mut toleration, &["tolerationSeconds"]);
        toleration
    };
    let tolerations: Vec<Value> = place::items(new_spec, &["tolerations"]).iter().map(without_seconds).collect();
    if place::items(old_spec, &["tolerations"]).iter().any(|one| !tolerations.contains(&without_seconds(one))) {
        let detail = "existing toleration can not be modified except its tolerationSeconds";
        errors.push(FieldError::forbidden(&at.child("tolerations"), detail));
    }
    place::keep(&mut checked, old_spec, &["tolerations"]);
    let gates = place::items(old_spec, &["schedulingGates"]);
    for new in place::items(new_spec, &["schedulingGates"]).iter().filter(|gate| !gates.contains(gate)) {
        let name = place::text_or_empty(new, &["name"]);
        let detail = format!("only deletion is allowed, but found new scheduling gate '{name}'");
        errors.push(FieldError::forbidden(&at.child("schedulingGates"), &detail));
    }
    place::keep(&mut checked, old_spec, &["schedulingGates"]);
    if !gates.is_empty() {
        scheduling::narrowed(new_spec, old_spec, &at, errors);
        place::keep(&mut checked, old_spec, &["nodeSelector"]);
        let of_pods = |spec| ["podAffinity", "podAntiAffinity"].map(|rule| place::get(spec, &["affinity", rule]));
        if of_pods(new_spec) == of_pods(old_spec) {
            place::keep(&mut checked, old_spec, &["affinity"]);
        }
    }
    if checked != *old_spec {
        errors.push(FieldError::forbidden(&at, UPDATE_FORBIDDEN));
    }
}

/// Ephemeral containers can only be added.
fn ephemeral_containers_update(new: &Value, old: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let new = place::items(new, &["ephemeralContainers"]);
    for before in place::items(old, &["ephemeralContainers"]) {
        let name = place::text_or_empty(before, &["name"]);
        let change = match new.iter().find(|one| place::text_or_empty(one, &["name"]) == name) {
            None => "removed",
            Some(now) if now != before => "changed",
            Some(_) => continue,
        };
        let detail = format!("existing ephemeral containers {name:?} may not be {change}");
        errors.push(FieldError::forbidden(at, &detail));
    }
}

fn deadline_update(new: &Value, old: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let seconds = |spec: &Value| place::int(spec, &["activeDeadlineSeconds"]);
    let at = at.child("activeDeadlineSeconds");
    match (seconds(new), seconds(old)) {
        (Some(new), Some(old)) if new > old => {
            let detail = "must be less than or equal to previous value";
            errors.push(FieldError::invalid(&at, &new.into(), detail));
        }
        (None, Some(_)) => {
            errors.push(FieldError::invalid(&at, &Value::Null, "must not update from a positive integer to nil value"));
        }
        _ => {}
    }
}
