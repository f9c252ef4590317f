//! Warnings about Pods and templates that are valid, but probably not what their author wants.

use std::collections::{BTreeMap, BTreeSet};

use quilt_values::field_error::Path;
use quilt_values::quantity::Quantity;
use quilt_values::{field, names};
use serde_json::Value;

use super::Container;
use super::annotations::{self, APP_ARMOR, CONTAINER_SECCOMP, POD_SECCOMP};
use crate::rules::validate::repeated_name;
use crate::rules::validate::tables::{Findings, Subject};

/// The most items of a list that are compared pairwise, which takes quadratic time.
const COMPARED_MAX: usize = 128;

/// The deprecated labels of nodes, each with the advice in its warning.
const NODE_LABELS: [(&str, &str); 7] = [
    ("app.kubernetes.io/created-by", "deprecated since v1.9"),
    ("beta.kubernetes.io/arch", "deprecated since v1.14; use \"kubernetes.io/arch\" instead"),
    ("beta.kubernetes.io/instance-type", "deprecated since v1.17; use \"node.kubernetes.io/instance-type\" instead"),
    ("beta.kubernetes.io/os", "deprecated since v1.14; use \"kubernetes.io/os\" instead"),
    (
        "failure-domain.beta.kubernetes.io/region",
        "deprecated since v1.17; use \"topology.kubernetes.io/region\" instead",
    ),
    ("failure-domain.beta.kubernetes.io/zone", "deprecated since v1.17; use \"topology.kubernetes.io/zone\" instead"),
    ("node-role.kubernetes.io/master", "use \"node-role.kubernetes.io/control-plane\" instead"),
];
/// The annotations that have no effect any more, each with the advice in its warning.
const ANNOTATIONS: [(&str, &str); 3] = [
    (
        "scheduler.alpha.kubernetes.io/critical-pod",
        "non-functional in v1.16+; use the \"priorityClassName\" field instead",
    ),
    ("security.alpha.kubernetes.io/sysctls", "non-functional in v1.11+; use the \"sysctls\" field instead"),
    ("security.alpha.kubernetes.io/unsafe-sysctls", "non-functional in v1.11+; use the \"sysctls\" field instead"),
];

fn warn(findings: &mut Findings, at: &Path, text: &str) {
    findings.warnings.push(format!("{at}: {text}"));
}

fn warn_of_name(name: &str, usage: &str, findings: &mut Findings) {
    let problems = names::dns1123_label(name);
    if !problems.is_empty() {
        findings.warnings.push(format!(
            "metadata.name: this is used in {usage}, which can result in surprising behavior; a DNS label is \
             recommended: [{}]",
            problems.join(" ")
        ));
    }
}

pub(super) fn warn_of_pod_name(subject: &Subject<'_>, findings: &mut Findings) {
    if let Some(name) = field::text(subject.value, &["metadata", "name"]) {
        warn_of_name(name, "the Pod's hostname", findings);
    }
}

pub(super) fn warn_of_owner_name(subject: &Subject<'_>, findings: &mut Findings) {
    warn_of_name(subject.text(), "Pod names and hostnames", findings);
}

pub(super) fn warn_of_node_label(subject: &Subject<'_>, findings: &mut Findings) {
    if let Some((_, advice)) = NODE_LABELS.iter().find(|(label, _)| *subject.value == *label) {
        warn(findings, &subject.path(), advice);
    }
}

/// Returns the advice about a node label, if the label is deprecated.
pub(in crate::rules::validate) fn node_label_advice(label: &str) -> Option<&'static str> {
    NODE_LABELS.iter().find(|(known, _)| *known == label).map(|(_, advice)| *advice)
}

pub(super) fn warn_of_node_key(subject: &Subject<'_>, findings: &mut Findings) {
    let label = subject.value.as_str().unwrap_or_default();
    if let Some(advice) = node_label_advice(label) {
        warn(findings, &subject.path(), &format!("{label} is {advice}"));
    }
}

pub(super) fn warn_of_label_value(subject: &Subject<'_>, findings: &mut Findings) {
    let value = subject.text();
    for problem in names::label_value(value) {
        warn(findings, &subject.path(), &format!("{value} is invalid, {problem}"));
    }
}

pub(super) fn warn_of_annotations(subject: &Subject<'_>, findings: &mut Findings) {
    for (key, advice) in ANNOTATIONS.iter().filter(|(key, _)| subject.value.get(*key).is_some()) {
        warn(findings, &subject.path().key(key), advice);
    }
}

/// Warns of a StorageOS volume. Kubernetes spells the field `storageOS` in this warning.
pub(super) fn warn_of_storage_os(subject: &Subject<'_>, findings: &mut Findings) {
    let at = subject.path().to_string().replace("storageos", "storageOS");
    findings.warnings.push(format!("{at}: deprecated in v1.22, non-functional in v1.25+"));
}

pub(super) fn warn_of_grace_period(subject: &Subject<'_>, findings: &mut Findings) {
    if subject.value.as_i64().is_some_and(i64::is_negative) {
        warn(findings, &subject.path(), "must be >= 0; negative values are invalid and will be treated as 1");
    }
}

/// Warns of a fractional number of bytes, such as `memory: 512m`, in a list of amounts or in requests and limits.
pub(super) fn warn_of_fractional_bytes(subject: &Subject<'_>, findings: &mut Findings) {
    find_fractional_bytes(subject.value, &|| subject.path(), findings);
}

fn find_fractional_bytes(resources: &Value, at: &dyn Fn() -> Path, findings: &mut Findings) {
    for name in ["memory", "ephemeral-storage", "storage"] {
        for group in [&[][..], &["limits"], &["requests"]] {
            let amount = field::get(resources, group).and_then(|list| Quantity::from_value(list.get(name)?).ok());
            if let Some(amount) = amount.filter(|amount| !amount.is_whole()) {
                let at = group.iter().fold(at(), |at, group| at.child(group)).key(name);
                warn(findings, &at, &format!("fractional byte value \"{amount}\" is invalid, must be an integer"));
            }
        }
    }
}

pub(super) fn warn_of_stateful_set(subject: &Subject<'_>, findings: &mut Findings) {
    for (index, claim) in field::items(subject.value, &["volumeClaimTemplates"]).iter().enumerate() {
        let at = || subject.path().child("volumeClaimTemplates").index(index).child("resources");
        find_fractional_bytes(field::at(claim, &["spec", "resources"]), &at, findings);
    }

    if field::int(subject.value, &["revisionHistoryLimit"]).is_some_and(i64::is_negative) {
        let text = "a negative value retains all historical revisions; a value >= 0 is recommended";
        warn(findings, &subject.path().child("revisionHistoryLimit"), text);
    }
}

pub(super) fn warn_of_duplicates(subject: &Subject<'_>, findings: &mut Findings) {
    for (list, field) in [("hostAliases", "ip"), ("imagePullSecrets", "name")] {
        let mut known = BTreeSet::new();
        for (index, item) in field::items(subject.value, &[list]).iter().enumerate() {
            let text = field::text_or_empty(item, &[field]);
            let at = || subject.path().child(list).index(index).child(field);
            if !known.insert(text) {
                warn(findings, &at(), &format!("duplicate {field} {text:?}"));
            }
            if text.is_empty() {
                warn(findings, &at(), &format!("invalid empty {field} \"\""));
            }
        }
    }
}

/// Warns of an environment variable that is defined twice, unless the second definition extends the first by referring
/// to it.
pub(super) fn warn_of_hidden_variables(subject: &Subject<'_>, findings: &mut Findings) {
    let mut known = BTreeSet::new();
    for (index, variable) in field::items(subject.value, &[]).iter().enumerate() {
        let [name, value] = ["name", "value"].map(|field| field::text_or_empty(variable, &[field]));
        if known.insert(name) {
            continue;
        }

        let reference = format!("$({name})");
        if value == reference || !value.contains(&reference) {
            let text = format!("hides previous definition of {name:?}, which may be dropped when using apply");
            warn(findings, &subject.path().index(index), &text);
        }
    }
}

/// Warns of annotations that are used in place of the fields `seccompProfile` and `appArmorProfile`.
pub(super) fn warn_of_profiles(subject: &Subject<'_>, findings: &mut Findings) {
    const SECCOMP: &str = "non-functional in v1.27+; use the \"seccompProfile\" field instead";
    let pod = subject.value;
    let spec = &subject.value["spec"];
    if field::get(pod, &["metadata", "annotations"]).is_none() {
        return;
    }

    let has = |holder: &Value, field: &str| field::get(holder, &["securityContext", field]).is_some();
    let mut warn_unless = |has_field: bool, key: &str, text: &str| {
        if !has_field && annotations::find(pod, key).is_some() {
            warn(findings, &subject.path().child("metadata.annotations").key(key), text);
        }
    };

    warn_unless(has(spec, "seccompProfile"), POD_SECCOMP, SECCOMP);
    // A container's own `appArmorProfile` prevents the warning only in a template, because in a Pod that field may have
    // been derived from the annotation.
    let is_template = !std::ptr::eq(pod, subject.object);
    for container in Container::all(spec) {
        let name = container.name();
        warn_unless(has(container.value, "seccompProfile"), &format!("{CONTAINER_SECCOMP}{name}"), SECCOMP);
        let has_field = has(spec, "appArmorProfile") || (is_template && has(container.value, "appArmorProfile"));
        let text = "deprecated since v1.30; use the \"appArmorProfile\" field instead";
        warn_unless(has_field, &format!("{APP_ARMOR}{name}"), text);
    }
}

pub(super) fn warn_of_ports(subject: &Subject<'_>, findings: &mut Findings) {
    let containers = Container::in_lists(subject.value, ["initContainers", "containers"]);
    let ports =
        containers.flat_map(|container| container.items("ports").map(move |(index, port)| (container, index, port)));
    let ports: Vec<_> = ports.take(COMPARED_MAX).collect();

    let at = |container: Container<'_>, index: usize| container.path(&subject.path()).child("ports").index(index);
    let numbers = |port: &Value| ["containerPort", "hostPort"].map(|field| field::int(port, &[field]).unwrap_or(0));

    let mut named = BTreeMap::new();
    for (position, &(container, index, port)) in ports.iter().enumerate() {
        let [name, protocol, address] =
            ["name", "protocol", "hostIP"].map(|field| field::text_or_empty(port, &[field]));
        let [number, on_host] = numbers(port);
        if !address.is_empty() && on_host == 0 {
            let shown =
                format!("{{Name:{name} HostPort:0 ContainerPort:{number} Protocol:{protocol} HostIP:{address}}}");
            warn(findings, &at(container, index), &format!("hostIP set without hostPort: {shown}"));
        }

        for &(other_container, other_index, other) in ports.iter().take(position) {
            let [other_number, other_on_host] = numbers(other);
            let other_address = field::text_or_empty(other, &["hostIP"]);
            let relation = if number != other_number || protocol != field::text_or_empty(other, &["protocol"]) {
                continue;
            } else if (address, on_host) == (other_address, other_on_host) {
                "duplicate"
            } else if on_host == 0 || other_on_host == 0 {
                "overlapping"
            } else if on_host == other_on_host && address.is_empty() != other_address.is_empty() {
                "dangerously ambiguous"
            } else {
                continue;
            };
            let text = format!("{relation} port definition with {}", at(other_container, other_index));
            warn(findings, &at(container, index), &text);
        }

        let (first_position, first_container, first_index) = *named.entry(name).or_insert((position, container, index));
        if !name.is_empty() && first_position != position {
            let first = at(first_container, first_index);
            let text = format!(
                "duplicate port name {name:?} with {first}, services and probes that select ports by name will use {first}"
            );
            warn(findings, &at(container, index), &text);
        }
    }
}

/// The sources of the files of a volume: the field, and its name in the warning.
const FILE_SOURCES: [(&str, &str); 4] = [
    ("configMap", "ConfigMap"),
    ("secret", "Secret"),
    ("downwardAPI", "DownwardAPI"),
    ("serviceAccountToken", "ServiceAccountToken"),
];

/// Warns if two files of a volume have the same path, or if one would be the directory of the other.
pub(super) fn warn_of_overlaps(subject: &Subject<'_>, findings: &mut Findings) {
    let volume = repeated_name(field::text_or_empty(subject.value, &["name"]));
    let projected = field::items(subject.value, &["projected", "sources"]);
    if projected.iter().any(|source| source.as_object().is_some_and(serde_json::Map::is_empty)) {
        findings.warnings.push(format!("volume {volume:?} (Projected) has no sources provided"));
    }

    let mut files = Vec::new();
    for holder in projected.iter().chain([subject.value]) {
        for (field, word) in FILE_SOURCES {
            let Some(source) = holder.get(field) else { continue };
            let items = field::items(source, &["items"]).iter().chain([source]);
            let paths = items.filter_map(|item| field::text(item, &["path"]));
            files.extend(paths.map(|path| (path.trim_end_matches('/'), word, source)));
        }
    }

    let contains = |outer: &str, inner: &str| {
        inner.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    let describe = |word: &str, source: &Value| {
        let name = field::text(source, &["name"]).or_else(|| field::text(source, &["secretName"]));
        name.map_or_else(|| word.to_owned(), |name| format!("{word} {:?}", repeated_name(name)))
    };

    for (position, &(path, word, source)) in files.iter().enumerate().take(COMPARED_MAX) {
        let mut earlier = files.iter().take(position);
        let found = earlier.find(|(other, _, _)| contains(path, other) || contains(other, path));
        let Some(&(other, other_word, other_source)) = found else { continue };

        let other = repeated_name(other);
        let own = describe(word, source);
        let others = describe(other_word, other_source);
        findings.warnings.push(if projected.is_empty() {
            format!("volume {volume:?} ({own}): overlapping paths: {path:?} with {other:?}")
        } else {
            format!("volume {volume:?} (Projected): overlapping paths: {path:?} ({own}) with {other:?} ({others})")
        });
    }
}
