//! Checks the requests and limits of containers and of whole Pods, and their resource claims.

use std::collections::BTreeSet;

use quilt_values::amounts::{self, List};
use quilt_values::field_error::{FieldError, FieldErrorReason, Path};
use quilt_values::quantity::Quantity;
use quilt_values::{field, names};
use serde_json::{Map, Value};

use super::{Container, enclosing_spec};
use crate::rules::validate::tables::{Findings, Subject};
use crate::rules::validate::{ERRORS_MAX, NOT_NEGATIVE, Rules};

/// The kinds of objects that quotas count, which are also names of resources.
const COUNTED: [&str; 9] = [
    "configmaps",
    "persistentvolumeclaims",
    "pods",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "services",
    "services.loadbalancers",
    "services.nodeports",
];
const HUGE_PAGES: &str = "hugepages-";

type Amounts<'a> = Option<&'a Map<String, Value>>;

/// Whether Kubernetes defines the resource. The others are extended resources, such as GPUs, which come in whole
/// numbers.
fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

fn is_container_resource(name: &str) -> bool {
    matches!(name, "cpu" | "memory" | "ephemeral-storage") || name.starts_with(HUGE_PAGES)
}

fn is_standard(name: &str) -> bool {
    let without_quota_prefix = name.strip_prefix("requests.").or_else(|| name.strip_prefix("limits."));
    is_container_resource(without_quota_prefix.unwrap_or(name))
        || matches!(name, "storage" | "requests.storage")
        || COUNTED.contains(&name)
}

fn judge_name(name: &str, is_pod_level: bool, rules: Rules) -> Vec<String> {
    let mut problems = names::qualified_name(name);
    if rules < Rules::LEVEL_2 {
        return problems;
    }

    if problems.is_empty() && !name.contains('/') && !is_standard(name) {
        problems.push("must be a standard resource type or fully qualified".into());
    }

    if is_pod_level {
        return problems;
    }
    if !name.contains('/') && !is_container_resource(name) {
        problems.push("must be a standard resource for containers".into());
    } else if !is_native(name) && (name.starts_with("requests.") || !problems.is_empty()) {
        problems.push("doesn't follow extended resource name standard".into());
    }
    problems
}

fn judge_amount(name: &str, amount: Quantity, rules: Rules) -> Vec<String> {
    let mut problems = Vec::new();
    if amount.is_negative() {
        problems.push(NOT_NEGATIVE.to_owned());
    }
    if !is_native(name) && !amount.is_whole() {
        problems.push("must be an integer".into());
    }

    if let Some(size) = name.strip_prefix(HUGE_PAGES)
        && rules >= Rules::LEVEL_2
    {
        let size = size.parse::<Quantity>().ok().filter(|size| size.is_whole() && size.value() > 0);
        if size.is_none_or(|size| amount.value() % size.value() != 0) {
            problems.push(format!("{amount} is not positive integer multiple of {name}"));
        }
    }
    problems
}

/// Checks the names and amounts of `lists`, which are the limits and the requests, and that each request fits its
/// limit.
fn check_amounts(subject: &Subject<'_>, lists: [Amounts<'_>; 2], is_pod_level: bool, errors: &mut Vec<FieldError>) {
    let rules = subject.rules;
    let [limits, _] = lists;
    let refuse = |at: &Path, shown: &str, detail: &str| FieldError::invalid(at, &shown.into(), detail);

    for (group, list) in ["limits", "requests"].into_iter().zip(lists) {
        for (name, value) in list.into_iter().flatten() {
            let at = || subject.path().child(group).key(name);
            let problems = judge_name(name, is_pod_level, rules);
            errors.extend(problems.iter().map(|problem| refuse(&at(), name, problem)));
            if is_pod_level && problems.is_empty() && !amounts::is_pod_level(name) {
                errors.push(FieldError::not_supported(&at(), &name.as_str().into(), &["cpu", HUGE_PAGES, "memory"]));
            }

            let amount = match Quantity::from_value(value) {
                Ok(amount) => amount,
                Err(error) => {
                    errors.push(FieldError::invalid(&at(), value, &error.to_string()));
                    continue;
                }
            };
            let problems = judge_amount(name, amount, rules);
            errors.extend(problems.iter().map(|problem| refuse(&at(), &amount.to_string(), problem)));

            if group == "limits" {
                continue;
            }

            let is_exact = rules >= Rules::LEVEL_2 && (!is_native(name) || name.starts_with(HUGE_PAGES));
            let detail = match limits.and_then(|limits| Quantity::from_value(limits.get(name)?).ok()) {
                Some(limit) if is_exact && amount != limit => format!("must be equal to {name} limit of {limit}"),
                Some(limit) if amount > limit => format!("must be less than or equal to {name} limit of {limit}"),
                None if is_exact => {
                    let detail = "Limit must be set for non overcommitable resources";
                    errors.push(FieldError::required(&subject.path().child("limits"), detail));
                    continue;
                }
                _ => continue,
            };
            errors.push(refuse(&subject.path().child("requests"), &amount.to_string(), &detail));
        }
    }

    let all = || lists.into_iter().flatten().flat_map(Map::keys);
    if rules >= Rules::LEVEL_2
        && all().any(|name| name.starts_with(HUGE_PAGES))
        && !all().any(|name| name == "cpu" || name == "memory")
    {
        errors.push(FieldError::forbidden(&subject.path(), "HugePages require cpu or memory"));
    }
}

fn read_lists(resources: &Value) -> [Amounts<'_>; 2] {
    ["limits", "requests"].map(|group| field::map(resources, &[group]))
}

pub(super) fn check_container(subject: &Subject<'_>, findings: &mut Findings) {
    check_amounts(subject, read_lists(subject.value), false, &mut findings.errors);
}

pub(super) fn check_overhead(subject: &Subject<'_>, findings: &mut Findings) {
    check_amounts(subject, [subject.value.as_object(), None], false, &mut findings.errors);
}

/// Checks the Pod-level resources, which must cover the resources of the containers.
pub(super) fn check_pod_level(subject: &Subject<'_>, findings: &mut Findings) {
    let spec = enclosing_spec(subject);
    let errors = &mut findings.errors;
    check_amounts(subject, read_lists(subject.value), true, errors);

    for (list, group) in [(List::Requests, "requests"), (List::Limits, "limits")] {
        let needed = list.of_containers(spec);
        for (name, own) in
            list.of(spec).iter().filter(|(name, _)| list == List::Requests || name.starts_with(HUGE_PAGES))
        {
            if let Some(sum) = needed.get(name).filter(|sum| *sum > own) {
                let detail = format!("must be greater than or equal to aggregate container {group} of {sum}");
                errors.push(FieldError::invalid(
                    &subject.path().child(group).key(name),
                    &own.to_string().into(),
                    &detail,
                ));
            }
        }
    }

    let limits = List::Limits.of(spec);
    for container in Container::in_lists(spec, ["containers"]) {
        for (name, own) in List::Limits.of(container.value).iter() {
            if let Some(limit) = limits.get(name).filter(|limit| own > *limit) {
                let at = container.path(&subject.path()).key(name).child("limits");
                let detail = format!("must be less than or equal to pod limits of {limit}");
                errors.push(FieldError::invalid(&at, &own.to_string().into(), &detail));
            }
        }
    }
}

/// Checks that containers use only the resource claims of their Pod, each once: either as a whole, or by single
/// requests.
pub(super) fn check_claims(subject: &Subject<'_>, findings: &mut Findings) {
    /// The most names of claims that an error lists. The error of each wrong claim repeats the list.
    const LISTED_MAX: usize = 32;

    let errors = &mut findings.errors;
    let pod_claims = field::items(subject.value, &["resourceClaims"]).iter();
    let pod_claims: BTreeSet<&str> = pod_claims.filter_map(|claim| field::text(claim, &["name"])).collect();
    for container in Container::all(subject.value) {
        let mut used = BTreeSet::new();
        let mut used_names = BTreeSet::new();
        for (index, claim) in field::items(container.value, &["resources", "claims"]).iter().enumerate() {
            if errors.len() >= ERRORS_MAX {
                return;
            }

            let at = container.path(&subject.path()).child("resources.claims").index(index);
            let [name, request] = ["name", "request"].map(|field| field::text_or_empty(claim, &[field]));
            if name.is_empty() {
                errors.push(FieldError::required(&at, ""));
                continue;
            }

            if used.contains(&(name, "")) || (request.is_empty() && used_names.contains(name)) {
                errors.push(FieldError::duplicate(&at, &name.into()));
            } else if !request.is_empty() {
                crate::rules::validate::invalid(errors, &at.child("request"), request, names::dns1123_label(request));
                if used.contains(&(name, request)) {
                    errors.push(FieldError::duplicate(&at, &format!("{name}/{request}").into()));
                }
            }

            used.insert((name, request));
            used_names.insert(name);

            if !pod_claims.contains(name) {
                let listed =
                    pod_claims.iter().copied().filter(|name| (1..=names::LABEL_BYTES_MAX).contains(&name.len()));
                let listed = listed.take(LISTED_MAX).collect::<Vec<_>>().join(", ");
                let end = if listed.is_empty() { " which is empty".to_owned() } else { format!(": {listed}") };
                let detail = format!("must be one of the names in pod.spec.resourceClaims{end}");
                let shown = Value::from(name).to_string();
                errors.push(FieldError::new(FieldErrorReason::NotFound, &at, Some(&shown), &detail));
            }
        }
    }
}
