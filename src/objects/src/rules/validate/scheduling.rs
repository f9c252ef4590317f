//! Checks that relate several scheduling fields of a Pod spec: affinity, spread constraints and node selectors. The
//! rule table `pod-scheduling.rules` has the checks of single fields.

use std::collections::{BTreeMap, BTreeSet};

use quilt_values::field_error::{FieldError, Path};
use quilt_values::{field, go_struct, names};
use serde_json::Value;

use super::pod::{refuse_field, shapes};
use super::tables::{Findings, Subject};

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const TERMS: &str = "nodeSelectorTerms";

pub(super) fn judge_toleration_value(value: &str) -> Vec<String> {
    let problems = names::label_value(value);
    if problems.is_empty() { problems } else { vec![problems.join(";")] }
}

/// Checks `matchLabelKeys`. Each key adds a requirement to the selector, which must be the only requirement for that
/// key.
pub(super) fn check_label_keys(subject: &Subject<'_>, findings: &mut Findings) {
    let keys = |list: &str| field::items(subject.value, &[list]).iter().map(|key| key.as_str().unwrap_or_default());
    let matched: BTreeMap<&str, usize> = keys("matchLabelKeys").zip(0..).collect();

    let labels = field::map(subject.value, &["labelSelector", "matchLabels"]).into_iter().flatten();
    let mut selected: BTreeSet<&str> = labels.map(|(key, _)| key.as_str()).collect();
    for expression in field::items(subject.value, &["labelSelector", "matchExpressions"]) {
        let key = field::text_or_empty(expression, &["key"]);
        let is_repeated = !selected.insert(key);
        if is_repeated && let Some(index) = matched.get(key) {
            let detail = "exists in both matchLabelKeys and labelSelector";
            findings.errors.push(FieldError::invalid(&subject.path().index(*index), &key.into(), detail));
        }
    }

    let mismatched: BTreeSet<&str> = keys("mismatchLabelKeys").collect();
    for (index, key) in keys("matchLabelKeys").enumerate().filter(|(_, key)| mismatched.contains(key)) {
        let at = subject.path().child("matchLabelKeys").index(index);
        findings.errors.push(FieldError::invalid(
            &at,
            &key.into(),
            "exists in both matchLabelKeys and mismatchLabelKeys",
        ));
    }
}

pub(super) fn refuse_min_domains(subject: &Subject<'_>, findings: &mut Findings) {
    let when = field::text_or_empty(subject.value, &["whenUnsatisfiable"]);
    let detail = format!("can only use minDomains if whenUnsatisfiable=DoNotSchedule, not {when}");
    refuse_field(subject, findings, "minDomains", &detail);
}

/// Refuses two spread constraints with the same `topologyKey` and `whenUnsatisfiable`. The error names the earlier
/// constraint.
pub(super) fn check_spread_duplicates(subject: &Subject<'_>, findings: &mut Findings) {
    let mut known = BTreeMap::new();
    for (index, constraint) in field::items(subject.value, &[]).iter().enumerate() {
        let [key, when] = ["topologyKey", "whenUnsatisfiable"].map(|field| field::text_or_empty(constraint, &[field]));
        if let Some(earlier) = known.insert((key, when), index) {
            let at = subject.path().index(earlier).child("{topologyKey, whenUnsatisfiable}");
            findings.errors.push(FieldError::duplicate(&at, &format!("{{{key}, {when}}}").into()));
        }
    }
}

/// Checks that a changed spec permits no node that the old spec does not. Preferences may change in any way.
pub(super) fn check_narrowed(new: &Value, old: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let mut selected = field::map(old, &["nodeSelector"]).into_iter().flatten();
    if selected.any(|(label, value)| field::get(new, &["nodeSelector", label]) != Some(value)) {
        let detail = "only additions to spec.nodeSelector are allowed (no mutations or deletions)";
        errors.push(FieldError::invalid(&at.child("nodeSelector"), &new["nodeSelector"], detail));
    }

    let path = ["affinity", "nodeAffinity", REQUIRED, TERMS];
    let at = path.iter().fold(at.clone(), |at, step| at.child(step));
    let new = field::items(new, &path);
    let old = field::items(old, &path);
    if !old.is_empty() && new.len() != old.len() {
        let detail = "no additions/deletions to non-empty NodeSelectorTerms list are allowed";
        let shown = if new.is_empty() { Value::Null } else { new.into() };
        errors.push(go_struct::invalid(&at, &shown, &shapes::expand(TERMS), detail));
        return;
    }

    for (index, (new, old)) in new.iter().zip(old).enumerate() {
        let keeps = |list: &&str| field::items(new, &[list]).starts_with(field::items(old, &[list]));
        if !["matchExpressions", "matchFields"].iter().all(keeps) {
            errors.push(go_struct::invalid(
                &at.index(index),
                new,
                &shapes::expand(TERMS),
                "only additions are allowed (no mutations or deletions)",
            ));
        }
    }
}
