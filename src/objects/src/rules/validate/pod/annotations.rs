//! Checks the annotations of Pods that Kubernetes interprets: the one that identifies mirror Pods, the deletion cost,
//! and the old forms of tolerations and security profiles.

use quilt_values::field;
use quilt_values::field_error::{FieldError, Path};
use quilt_values::names::ANNOTATIONS_BYTES_MAX;
use quilt_values::well_known::MIRROR;
use serde_json::Value;

use super::{Container, volumes};
use crate::rules::validate::invalid;
use crate::rules::validate::tables::{Findings, Subject};

/// The prefix of an annotation that sets an AppArmor profile. The name of a container follows it.
pub(super) const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";
pub(super) const CONTAINER_SECCOMP: &str = "container.seccomp.security.alpha.kubernetes.io/";
pub(super) const POD_SECCOMP: &str = "seccomp.security.alpha.kubernetes.io/pod";
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
const TOLERATIONS: &str = "scheduler.alpha.kubernetes.io/tolerations";

fn list(pod: &Value) -> impl Iterator<Item = (&str, &str)> {
    let all = field::map(pod, &["metadata", "annotations"]).into_iter().flatten();
    all.map(|(key, value)| (key.as_str(), value.as_str().unwrap_or_default()))
}

pub(super) fn find<'a>(pod: &'a Value, key: &str) -> Option<&'a str> {
    field::text(pod, &["metadata", "annotations", key])
}

/// Checks the size and the values of the annotations of a Pod or a Pod template.
pub(super) fn check_values(subject: &Subject<'_>, findings: &mut Findings) {
    let pod = subject.value;
    let errors = &mut findings.errors;
    let is_template = !std::ptr::eq(pod, subject.object);
    let at = || subject.path().child(if is_template { "annotations" } else { "metadata.annotations" });

    if is_template && list(pod).map(|(key, value)| key.len() + value.len()).sum::<usize>() > ANNOTATIONS_BYTES_MAX {
        errors.push(FieldError::too_long(&at(), ANNOTATIONS_BYTES_MAX));
    }

    let mut names = None::<std::collections::BTreeSet<&str>>;
    for (key, value) in list(pod) {
        let mut refuse = |shown: &str, detail: &str| {
            errors.push(FieldError::invalid(&at().key(key), &shown.into(), detail));
        };
        if key == MIRROR && field::text_or_empty(pod, &["spec", "nodeName"]).is_empty() {
            refuse(value, "must set spec.nodeName if mirror pod annotation is set");
        } else if key == DELETION_COST && !is_cost(value) {
            refuse(value, "must be a 32bit integer");
        } else if let Some(name) = key.strip_prefix(APP_ARMOR) {
            let names = names.get_or_insert_with(|| Container::all(&pod["spec"]).map(Container::name).collect());
            if !names.contains(name) {
                refuse(name, "container not found");
            }
            if !matches!(value, "" | "runtime/default" | "unconfined") && !value.starts_with("localhost/") {
                refuse(value, &format!("invalid AppArmor profile name: {value:?}"));
            }
        } else if key == POD_SECCOMP || key.starts_with(CONTAINER_SECCOMP) {
            if let Some(file) = value.strip_prefix("localhost/") {
                invalid(errors, &at().child(key), file, volumes::judge_descending_path(file));
            } else if !matches!(value, "runtime/default" | "docker/default" | "unconfined") {
                errors.push(FieldError::invalid(&at().child(key), &value.into(), "must be a valid seccomp profile"));
            }
        } else if key == TOLERATIONS
            && (1..=ANNOTATIONS_BYTES_MAX).contains(&value.len())
            && let Err(error) = serde_json::from_str::<Option<Vec<serde_json::Map<String, Value>>>>(value)
        {
            errors.push(FieldError::invalid(&at(), &key.into(), &error.to_string()));
        }
    }
}

fn is_cost(text: &str) -> bool {
    text.parse::<i32>().is_ok() && (text == "0" || !text.starts_with(['+', '0']))
}

/// Refuses changes of the annotations that take effect when a Pod starts: the mirror Pod annotation and AppArmor
/// profiles.
pub(super) fn check_changes(subject: &Subject<'_>, findings: &mut Findings) {
    let Some(old) = subject.old else { return };
    let new = subject.value;

    let changed =
        list(old).filter(|(key, value)| find(new, key) != Some(*value)).map(|(key, _)| (key, "remove or update"));
    let added = list(new).filter(|(key, _)| find(old, key).is_none()).map(|(key, _)| (key, "add"));
    for (key, change) in changed.chain(added) {
        let what = match key {
            MIRROR => "mirror pod annotation",
            _ if key.starts_with(APP_ARMOR) => "AppArmor annotations",
            _ => continue,
        };
        let at = Path::new("metadata.annotations").key(key);
        findings.errors.push(FieldError::forbidden(&at, &format!("may not {change} {what}")));
    }
}

/// Checks that a profile that is given twice, as a field and as an annotation, is the same in both.
pub(super) fn check_profiles(subject: &Subject<'_>, findings: &mut Findings) {
    let pod = subject.value;
    let spec = &subject.value["spec"];
    if field::get(pod, &["metadata", "annotations"]).is_none() {
        return;
    }

    let mut compare = |key: &str, profile: Option<&Value>, holder: Option<Container<'_>>, kind: &ProfileKind| {
        let ProfileKind { word, field } = kind;
        let Some((part, name)) = find(pod, key).zip(profile).and_then(|(text, profile)| find_difference(text, profile))
        else {
            return;
        };
        let at = holder.map_or_else(|| Path::new("spec"), |container| container.path(&Path::new("spec")));
        let at = at.child("securityContext").child(field).child(part);
        findings.errors.push(FieldError::forbidden(&at, &format!("{word} {name} in annotation and field must match")));
    };

    let seccomp = &ProfileKind { word: "seccomp", field: "seccompProfile" };
    let app_armor = &ProfileKind { word: "apparmor", field: "appArmorProfile" };
    compare(POD_SECCOMP, field::get(spec, &["securityContext", seccomp.field]), None, seccomp);
    for container in Container::all(spec) {
        let own = |field: &str| field::get(container.value, &["securityContext", field]);
        compare(&format!("{CONTAINER_SECCOMP}{}", container.name()), own(seccomp.field), Some(container), seccomp);
        let profile = own(app_armor.field).or_else(|| field::get(spec, &["securityContext", app_armor.field]));
        compare(&format!("{APP_ARMOR}{}", container.name()), profile, Some(container), app_armor);
    }
}

/// A kind of security profile: seccomp or AppArmor.
struct ProfileKind {
    /// The kind's name in errors.
    word: &'static str,
    /// The field of a security context that holds such a profile.
    field: &'static str,
}

/// Returns the field of the profile that differs from the annotation, and the word for that field in the error.
fn find_difference(annotation: &str, profile: &Value) -> Option<(&'static str, &'static str)> {
    let is_same_type = match field::text_or_empty(profile, &["type"]) {
        "Unconfined" => annotation == "unconfined",
        "RuntimeDefault" => matches!(annotation, "runtime/default" | "docker/default"),
        "Localhost" => match annotation.strip_prefix("localhost/") {
            Some(file) if field::text(profile, &["localhostProfile"]) != Some(file) => {
                return Some(("localhostProfile", "profile"));
            }
            file => file.is_some(),
        },
        _ => true,
    };
    (!is_same_type).then_some(("type", "type"))
}
