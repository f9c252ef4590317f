//! Checks of a Pod's containers (names, ports, environment variables and handlers), and of its DNS search domains.

use std::collections::BTreeSet;

use quilt_values::field_error::{FieldError, Path};
use quilt_values::{field, names};
use serde_json::Value;

use super::{Container, enclosing_spec, problem_if};
use crate::rules::validate::tables::{Findings, Subject};
use crate::rules::validate::{Rules, invalid};

const ENV_FIELDS: [&str; 9] = [
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];
/// Fields that the downward API knows, but does not offer as variables.
const OTHER_FIELDS: [&str; 5] =
    ["metadata.annotations", "metadata.labels", "spec.restartPolicy", "spec.schedulerName", "status.phase"];
const RESOURCES: [&str; 6] = [
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];
const BYTE_DIVISORS: &str = "1, 1k, 1M, 1G, 1T, 1P, 1E, 1Ki, 1Mi, 1Gi, 1Ti, 1Pi, 1Ei";
const SEARCHES_BYTES_MAX: usize = 2048;

pub(super) fn judge_header_name(name: &str) -> Vec<String> {
    problem_if(
        name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-'),
        "a valid HTTP header must consist of alphanumeric characters or '-' (e.g. 'X-Header-Name', regex used for \
         validation is '[-A-Za-z0-9]+')",
    )
}

/// Returns the problems of a prefix of an object's name, which may end with a dash.
pub(super) fn judge_name_prefix(name: &str) -> Vec<String> {
    match name.strip_suffix('-').filter(|start| !start.is_empty()) {
        Some(start) => names::dns1123_subdomain(&format!("{start}a")),
        None => names::dns1123_subdomain(name),
    }
}

/// Checks that container names are unique over all lists, and that an ephemeral container targets a regular or init
/// container.
pub(super) fn check_names(subject: &Subject<'_>, findings: &mut Findings) {
    let mut known = BTreeSet::new();
    let mut targets = BTreeSet::new();
    for container in Container::all(subject.value) {
        let name = container.name();
        let at = |field: &str| container.path(&subject.path()).child(field);
        if !name.is_empty() && !known.insert(name) {
            findings.errors.push(FieldError::duplicate(&at("name"), &name.into()));
        }

        let target = field::text_or_empty(container.value, &["targetContainerName"]);
        if container.list != "ephemeralContainers" {
            targets.insert(name);
        } else if !target.is_empty() && !targets.contains(target) {
            findings.errors.push(FieldError::not_found(&at("targetContainerName"), &target.into()));
        }
    }
}

pub(super) fn check_host_ports(subject: &Subject<'_>, findings: &mut Findings) {
    let mut taken = BTreeSet::new();
    for container in Container::in_lists(subject.value, ["containers", "initContainers"]) {
        // Check each init container on its own. They run one after the other, so their ports cannot conflict with those
        // of other containers.
        if container.list == "initContainers" {
            taken.clear();
        }

        for (index, port) in container.items("ports") {
            let Some(number) = field::int(port, &["hostPort"]).filter(|number| *number != 0) else { continue };
            let at = || container.path(&subject.path()).child("ports").index(index).child("hostPort");
            let [protocol, address] = ["protocol", "hostIP"].map(|field| field::text_or_empty(port, &[field]));
            if !taken.insert((protocol, address, number)) {
                findings.errors.push(FieldError::duplicate(&at(), &format!("{protocol}/{address}/{number}").into()));
            }

            if container.list == "containers"
                && field::flag(subject.value, &["hostNetwork"])
                && field::int(port, &["containerPort"]) != Some(number)
            {
                let detail = "must match `containerPort` when `hostNetwork` is true";
                findings.errors.push(FieldError::invalid(&at(), &number.into(), detail));
            }
        }
    }
}

/// Checks a port, which is a number or a name.
pub(super) fn check_port(subject: &Subject<'_>, findings: &mut Findings) {
    let number = subject.value.as_i64().unwrap_or(0);
    if let Some(name) = subject.value.as_str() {
        names::port_name(name).iter().for_each(|detail| findings.refuse(subject, detail));
    } else if !(1..=65535).contains(&number) {
        let detail = "must be between 1 and 65535, inclusive";
        findings.errors.push(FieldError::invalid(&subject.path(), &number.into(), detail));
    }
}

pub(super) fn check_one_action(subject: &Subject<'_>, findings: &mut Findings) {
    let actions = ["exec", "httpGet", "tcpSocket", "grpc", "sleep"].into_iter();
    let mut given = actions.filter(|name| field::get(subject.value, &[*name]).is_some());
    if given.next().is_none() {
        findings.errors.push(FieldError::required(&subject.path(), "must specify a handler type"));
    }
    for extra in given {
        let detail = "may not specify more than 1 handler type";
        findings.errors.push(FieldError::forbidden(&subject.path().child(extra), detail));
    }
}

pub(super) fn check_sleep(subject: &Subject<'_>, findings: &mut Findings) {
    let seconds = field::int(subject.value, &["seconds"]).unwrap_or(0);
    if let Some(grace) = field::int(enclosing_spec(subject), &["terminationGracePeriodSeconds"])
        && !(0..=grace).contains(&seconds)
    {
        let detail = format!("must be non-negative and less than terminationGracePeriodSeconds ({grace})");
        findings.errors.push(FieldError::invalid(&subject.path(), &seconds.into(), &detail));
    }
}

const SEVERAL_SOURCES: &str = "may not have more than one field specified at a time";

pub(super) fn check_env_sources(subject: &Subject<'_>, findings: &mut Findings) {
    let Some(sources) = field::map(subject.value, &["valueFrom"]) else { return };
    let detail = match sources.values().filter(|source| !source.is_null()).count() {
        0 => "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`",
        _ if !field::text_or_empty(subject.value, &["value"]).is_empty() => {
            "may not be specified when `value` is not empty"
        }
        1 => return,
        _ => SEVERAL_SOURCES,
    };
    findings.errors.push(FieldError::invalid(&subject.path().child("valueFrom"), &"".into(), detail));
}

pub(super) fn check_env_from(subject: &Subject<'_>, findings: &mut Findings) {
    for source in field::items(subject.value, &[]) {
        let detail = match ["configMapRef", "secretRef"].map(|field| field::get(source, &[field]).is_some()) {
            [false, false] => "must specify one of: `configMapRef` or `secretRef`",
            [true, true] => SEVERAL_SOURCES,
            _ => continue,
        };
        findings.errors.push(FieldError::invalid(&subject.path(), &"".into(), detail));
    }
}

pub(super) fn check_env_field(subject: &Subject<'_>, findings: &mut Findings) {
    if subject.rules >= Rules::LEVEL_2 || field::text_or_empty(subject.value, &["fieldPath"]).is_empty() {
        check_field_reference(subject.value, &ENV_FIELDS, &|| subject.path(), &mut findings.errors);
    }
}

pub(super) fn check_env_resource(subject: &Subject<'_>, findings: &mut Findings) {
    if subject.rules >= Rules::LEVEL_2 || field::text_or_empty(subject.value, &["resource"]).is_empty() {
        check_resource_reference(subject.value, &|| subject.path(), &mut findings.errors);
    }
}

/// Checks a `fieldRef` of the downward API.
pub(super) fn check_field_reference(
    reference: &Value,
    supported: &[&str],
    at: &dyn Fn() -> Path,
    errors: &mut Vec<FieldError>,
) {
    let field = field::text_or_empty(reference, &["fieldPath"]);
    let version = field::text(reference, &["apiVersion"]).unwrap_or("v1");
    let subscript =
        field.strip_suffix("']").and_then(|start| start.split_once("['")).filter(|(map, _)| !map.is_empty());
    let known = if field == "spec.host" { "spec.nodeName" } else { field };

    let problem = match subscript {
        _ if field.is_empty() => return errors.push(FieldError::required(&at().child("fieldPath"), "")),
        _ if version != "v1" => format!("unsupported pod version: {version}"),
        Some(("metadata.labels", key)) => return invalid(errors, &at(), key, names::qualified_name(key)),
        Some(("metadata.annotations", key)) => {
            let key = key.to_lowercase();
            return invalid(errors, &at(), &key, names::qualified_name(&key));
        }
        Some(_) => format!("field label does not support subscript: {field}"),
        None if supported.contains(&known) => return,
        None if ENV_FIELDS.contains(&known) || OTHER_FIELDS.contains(&known) => {
            return errors.push(FieldError::not_supported(&at().child("fieldPath"), &known.into(), supported));
        }
        None => format!("field label not supported: {field}"),
    };

    let detail = format!("error converting fieldPath: {problem}");
    errors.push(FieldError::invalid(&at().child("fieldPath"), &field.into(), &detail));
}

/// Checks a `resourceFieldRef` of the downward API.
pub(super) fn check_resource_reference(reference: &Value, at: &dyn Fn() -> Path, errors: &mut Vec<FieldError>) {
    let resource = field::text_or_empty(reference, &["resource"]);
    let name = resource.strip_prefix("limits.").or_else(|| resource.strip_prefix("requests."));
    let (word, divisors) = match name {
        _ if resource.is_empty() => return errors.push(FieldError::required(&at().child("resource"), "")),
        Some("cpu") => ("cpu", "1m and 1"),
        Some("memory") => ("memory", BYTE_DIVISORS),
        Some("ephemeral-storage") => ("local ephemeral storage", BYTE_DIVISORS),
        Some(name) if name.starts_with("hugepages-") => ("hugepages", BYTE_DIVISORS),
        _ => return errors.push(FieldError::not_supported(&at().child("resource"), &resource.into(), &RESOURCES)),
    };

    let divisor = field::text(reference, &["divisor"]).unwrap_or("0");
    if divisor != "0" && !divisors.split([',', ' ']).any(|allowed| allowed == divisor) {
        let detail = format!("only divisor's values {divisors} are supported with the {word} resource");
        errors.push(FieldError::invalid(&at().child("divisor"), &resource.into(), &detail));
    }
}

/// Checks the DNS search domains. They may have underscores, and may end with a dot.
pub(super) fn check_dns_searches(subject: &Subject<'_>, findings: &mut Findings) {
    let searches = || field::items(subject.value, &[]).iter().map(|search| search.as_str().unwrap_or_default());
    if searches().map(|search| search.len() + 1).sum::<usize>() > SEARCHES_BYTES_MAX + 1 {
        let detail =
            format!("must not have more than {SEARCHES_BYTES_MAX} characters (including spaces) in the search list");
        findings.refuse(subject, &detail);
    }

    let is_label = |label: &str| {
        let label = label.strip_prefix('_').unwrap_or(label).replace('_', "-");
        label.split('-').all(|part| part.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit()))
            && !(label.is_empty() || label.starts_with('-') || label.ends_with('-'))
    };

    for (index, search) in searches().enumerate().filter(|(_, search)| *search != ".") {
        let domain = search.strip_suffix('.').unwrap_or(search);
        let mut problems = problem_if(domain.len() > names::SUBDOMAIN_BYTES_MAX, "must be no more than 253 characters");
        problems.extend(problem_if(
            !domain.split('.').all(is_label),
            "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '_', '-' or '.', and \
             must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is \
             '_?[a-z0-9]([-_a-z0-9]*[a-z0-9])?(\\._?[a-z0-9]([-_a-z0-9]*[a-z0-9])?)*')",
        ));
        invalid(&mut findings.errors, &subject.path().index(index), domain, problems);
    }
}
