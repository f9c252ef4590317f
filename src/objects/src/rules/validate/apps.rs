//! Checks that relate several fields of a Deployment, ReplicaSet, ReplicationController, StatefulSet or DaemonSet. The
//! rule table `apps.rules` calls them, and has the checks of single fields.
//!
//! A *share* is a number of Pods or a percentage, as in `maxSurge` and `maxUnavailable`.

use quilt_values::field_error::{FieldError, Path};
use quilt_values::label_selector::LabelSelector;
use quilt_values::{field, int_or_string, names};
use serde_json::Value;

use super::pod::refuse_field;
use super::tables::{Findings, Subject};
use super::{NOT_NEGATIVE, Rules, invalid};

/// Checks that a label selector is valid and matches the labels of the Pod template.
///
/// If `empty` is given, an empty selector is refused, and `empty` names the kind in that error. If `malformed` is
/// given, it is the detail of an extra error about a malformed selector, after the errors about the selector's parts.
pub(super) fn check_selector(
    subject: &Subject<'_>,
    findings: &mut Findings,
    empty: Option<&str>,
    malformed: Option<&str>,
) {
    match (LabelSelector::from_object(Some(subject.value)), empty, malformed) {
        (Err(_), _, Some(detail)) => findings.refuse(subject, detail),
        // Report the parse error here, because under the oldest set of validation rules (`Rules::LEVEL_1`) the rule
        // table does not check the selector's values.
        (Err(error), _, None) if subject.rules < Rules::LEVEL_2 => findings.refuse(subject, &error.to_string()),
        (Err(_), _, None) => {}
        (Ok(selector), Some(word), _) if selector.is_everything() => {
            findings.refuse(subject, &format!("empty selector is invalid for {word}"));
        }
        (Ok(selector), _, _) => check_selected(&selector, subject.object, findings),
    }
}

fn check_selected(selector: &LabelSelector, object: &Value, findings: &mut Findings) {
    let labels = field::at(object, &["spec", "template", "metadata", "labels"]);
    if !selector.matches(labels.as_object()) {
        let at = Path::new("spec.template.metadata.labels");
        findings.errors.push(FieldError::invalid(&at, labels, "`selector` does not match template `labels`"));
    }
}

pub(super) fn check_replica_selector(subject: &Subject<'_>, findings: &mut Findings) {
    check_selector(subject, findings, Some("deployment"), Some("invalid label selector"));
}

pub(super) fn check_stateful_selector(subject: &Subject<'_>, findings: &mut Findings) {
    check_selector(subject, findings, Some("statefulset"), Some(""));
}

pub(super) fn check_daemon_selector(subject: &Subject<'_>, findings: &mut Findings) {
    check_selector(subject, findings, Some("daemonset"), None);
}

pub(super) fn check_map_selector(subject: &Subject<'_>, findings: &mut Findings) {
    if let Some(selector) = field::map(subject.object, &["spec", "selector"]).filter(|selector| !selector.is_empty()) {
        check_selected(&LabelSelector::from_map(Some(selector)), subject.object, findings);
    }
}

pub(super) fn check_progress_deadline(subject: &Subject<'_>, findings: &mut Findings) {
    let min_ready = field::int(subject.object, &["spec", "minReadySeconds"]).unwrap_or(0);
    if subject.value.as_i64().is_some_and(|deadline| deadline <= min_ready) {
        findings.refuse(subject, "must be greater than minReadySeconds");
    }
}

/// Checks that a share is a number that is not negative, or a percentage.
pub(super) fn check_share(subject: &Subject<'_>, findings: &mut Findings) {
    if subject.value.as_str().is_some_and(|text| int_or_string::percentage(text).is_err()) {
        let detail = "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%', \
                      regex used for validation is '[0-9]+%')";
        findings.refuse(subject, detail);
    } else if subject.value.as_i64().is_some_and(i64::is_negative) {
        findings.refuse(subject, NOT_NEGATIVE);
    }
}

pub(super) fn check_share_of_all(subject: &Subject<'_>, findings: &mut Findings) {
    if subject.value.as_str().is_some_and(|text| int_or_string::percentage(text).is_ok_and(|percent| percent > 100)) {
        findings.refuse(subject, "must not be greater than 100%");
    }
}

/// Whether a share is 0. Text that is not a number counts as 0.
fn is_zero(share: &Value) -> bool {
    let number = share.as_i64().or_else(|| {
        let text = share.as_str()?;
        int_or_string::percentage(text).ok().or_else(|| text.parse().ok())
    });
    number.unwrap_or(0) == 0
}

pub(super) fn check_share_not_zero(subject: &Subject<'_>, findings: &mut Findings) {
    if is_zero(subject.value) {
        findings.refuse(subject, "cannot be 0");
    }
}

pub(super) fn check_deployment_shares(subject: &Subject<'_>, findings: &mut Findings) {
    if is_zero(&subject.value["maxUnavailable"]) && is_zero(&subject.value["maxSurge"]) {
        refuse_field(subject, findings, "maxUnavailable", "may not be 0 when `maxSurge` is 0");
    }
}

pub(super) fn check_daemon_shares(subject: &Subject<'_>, findings: &mut Findings) {
    match (is_zero(&subject.value["maxUnavailable"]), is_zero(&subject.value["maxSurge"])) {
        (true, true) => {
            let at = subject.path().child("maxUnavailable");
            findings.errors.push(FieldError::required(&at, "cannot be 0 when maxSurge is 0"));
        }
        (false, false) if subject.rules >= Rules::LEVEL_2 => {
            refuse_field(subject, findings, "maxSurge", "may not be set when maxUnavailable is non-zero");
        }
        _ => {}
    }
}

/// Checks the names of the claim templates of a StatefulSet. The claims become the first volumes of its Pods, so the
/// errors name these volumes.
pub(super) fn check_claim_names(subject: &Subject<'_>, findings: &mut Findings) {
    for (index, claim) in field::items(subject.value, &[]).iter().enumerate() {
        let at = Path::new("spec.template.spec.volumes").index(index);
        match field::text_or_empty(claim, &["metadata", "name"]) {
            "" => findings.errors.extend(
                ["persistentVolumeClaim.claimName", "name"].map(|field| FieldError::required(&at.child(field), "")),
            ),
            name => invalid(&mut findings.errors, &at.child("name"), name, names::dns1123_label(name)),
        }
    }
}

pub(super) fn check_stateful_update(subject: &Subject<'_>, findings: &mut Findings) {
    const CHANGEABLE: [&str; 7] = [
        "replicas",
        "ordinals",
        "template",
        "updateStrategy",
        "revisionHistoryLimit",
        "persistentVolumeClaimRetentionPolicy",
        "minReadySeconds",
    ];

    let Some(old_spec) = subject.old.filter(|old| !old.is_null()) else { return };

    let mut checked = subject.value.clone();
    for field in CHANGEABLE {
        field::keep(&mut checked, old_spec, &[field]);
    }

    if checked != *old_spec {
        let detail = "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', \
                      'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and \
                      'minReadySeconds' are forbidden";
        findings.errors.push(FieldError::forbidden(&subject.path(), detail));
    }
}

/// Refuses a count for which `is_valid` is false. An absent count is 0.
fn check_count(subject: &Subject<'_>, findings: &mut Findings, is_valid: impl Fn(i64) -> bool, detail: &str) {
    let count = subject.value.as_i64().unwrap_or(0);
    if !is_valid(count) {
        findings.errors.push(FieldError::invalid(&subject.path(), &count.into(), detail));
    }
}

fn check_within(subject: &Subject<'_>, findings: &mut Findings, field: &str, detail: &str) {
    let max = field::int(subject.object, &["status", field]).unwrap_or(0);
    check_count(subject, findings, |count| count <= max, detail);
}

pub(super) fn check_within_replicas(subject: &Subject<'_>, findings: &mut Findings) {
    check_within(subject, findings, "replicas", "cannot be greater than status.replicas");
}

pub(super) fn check_within_ready(subject: &Subject<'_>, findings: &mut Findings) {
    check_within(subject, findings, "readyReplicas", "cannot be greater than readyReplicas");
}

pub(super) fn check_within_status_ready(subject: &Subject<'_>, findings: &mut Findings) {
    check_within(subject, findings, "readyReplicas", "cannot be greater than status.readyReplicas");
}

pub(super) fn check_not_decremented(subject: &Subject<'_>, findings: &mut Findings) {
    if let Some(before) = subject.old.and_then(Value::as_i64) {
        check_count(subject, findings, |count| count >= before && !subject.value.is_null(), "cannot be decremented");
    }
}
