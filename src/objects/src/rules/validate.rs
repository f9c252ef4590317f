//! Validation: whether an object may be stored, and if not, which fields are invalid.
//!
//! The [metadata] of every kind is checked. A kind may also have rule [tables], which are text files that list the
//! rules of each field, and *hooks*, which are Rust functions registered for that kind. The objects that arrive here
//! are decoded and have their defaults, so types are correct and enums are set.
//!
//! In this module and below, `at` is the path of the checked field, and a *detail* is the explanation in an error. A
//! *level* is a feature level: a replicated number that enables new behaviour only once all control-plane replicas
//! support it. The level decides which set of [`Rules`] applies.

mod admission_expressions;
mod apps;
pub(crate) mod autoscaling;
mod batch;
mod cluster;
pub(crate) mod core;
mod declared;
mod devices;
mod events;
mod job_policy;
mod metadata;
mod network;
pub(crate) mod pod;
pub(crate) mod policy;
mod scheduling;
mod service;
mod shared;
mod storage;
mod tables;
mod webhooks;
pub(crate) mod workload;

use std::collections::{BTreeMap, HashSet};

use quilt_values::field_error::{FieldError, Path};

use crate::rules::validate::tables::Section;
pub use crate::rules::validate::tables::{Findings, Rules, set_defaults};
pub(crate) use metadata::{drop_repeated_owners, object_meta};
use quilt_values::shorten::shortened;
use quilt_values::{field, names};
use serde_json::Value;

use crate::kinds::Kind;
use crate::kinds::crd::WrittenPart;

pub(crate) const IMMUTABLE: &str = "field is immutable";
/// The number of errors at which the checks stop. This limits memory: an empty value of a few bytes can cause an error
/// that is a hundred times as large.
const ERRORS_MAX: usize = 10_000;
/// The length to which a name is cut when it appears in many errors, one for each item of a list. No valid name is this
/// long.
const REPEATED_NAME_BYTES_MAX: usize = 256;
pub(crate) const NOT_NEGATIVE: &str = "must be greater than or equal to 0";

/// Returns the errors of a new object under the latest rules.
#[must_use]
pub fn create(kind: &Kind, object: &Value) -> Vec<FieldError> {
    check(kind, object, None, Rules::LATEST).errors
}

/// Returns the errors of a changed object under the latest rules.
#[must_use]
pub fn update(kind: &Kind, new: &Value, old: &Value) -> Vec<FieldError> {
    check(kind, new, Some(old), Rules::LATEST).errors
}

/// Checks a new object, or a changed one that went through [`crate::rules::hooks::prepare_for_update`].
///
/// Errors that `old` has too are ignored: an object may be older than a rule, and other changes must remain possible.
#[must_use]
pub fn check(kind: &Kind, new: &Value, old: Option<&Value>, rules: Rules) -> Findings {
    let mut findings = check_object(kind, new, old, rules);
    if let Some(old) = old
        && !findings.errors.is_empty()
    {
        drop_known(&mut findings.errors, &check_object(kind, old, Some(old), rules).errors);
    }

    if let Some(version) = &kind.custom {
        version.check(new, old, WrittenPart::All, &mut findings.errors);
    }

    findings
}

/// Checks everything except the schema of a custom kind.
fn check_object(kind: &Kind, new: &Value, old: Option<&Value>, rules: Rules) -> Findings {
    let mut findings = Findings::default();
    let hooks = crate::rules::hooks::for_kind(kind);

    metadata::check(kind, new, old, rules, &mut findings);
    (hooks.validate)(new, &mut findings.errors);
    if let Some(old) = old {
        (hooks.validate_update)(new, old, &mut findings.errors);
    }

    if kind.custom.is_none() {
        tables::check(Section::Kind, kind, new, old, rules, &mut findings);
        declared::check(kind, new, old, &mut findings);
    }

    // Remove duplicate errors, because a rule table may repeat a check of the kind's hooks.
    if findings.errors.len() < ERRORS_MAX {
        let mut seen = HashSet::new();
        findings.errors.retain(|error| seen.insert(error.to_string()));
    }

    findings
}

/// Returns the errors in the spec of an access review, such as a SubjectAccessReview.
#[must_use]
pub fn check_review(kind: &Kind, review: &Value, rules: Rules) -> Vec<FieldError> {
    let mut findings = Findings::default();
    tables::check(Section::Kind, kind, review, None, rules, &mut findings);
    findings.errors
}

/// Checks a change through `/status`, which may include metadata.
#[must_use]
pub fn check_status(kind: &Kind, new: &Value, old: &Value, rules: Rules) -> Findings {
    let check = |new: &Value, has_metadata: bool| {
        let mut findings = Findings::default();
        if has_metadata {
            metadata::check(kind, new, Some(old), rules, &mut findings);
        }
        tables::check(Section::Status, kind, new, Some(old), rules, &mut findings);
        findings
    };

    let has_metadata = field::get(new, &["metadata"]) != field::get(old, &["metadata"]);
    let mut findings = check(new, has_metadata);
    if !findings.errors.is_empty() {
        drop_known(&mut findings.errors, &check(old, has_metadata).errors);
    }

    if let Some(version) = &kind.custom {
        version.check(new, Some(old), WrittenPart::Status, &mut findings.errors);
    }

    findings
}

/// Removes from `errors` one match for each of `known`, the errors of the stored object. List indexes are ignored,
/// since an item may have moved.
pub(crate) fn drop_known(errors: &mut Vec<FieldError>, known: &[FieldError]) {
    // Keep all errors if the checks have stopped at the limit, because they may have missed a new error, and the update
    // must not pass as valid.
    if errors.len() >= ERRORS_MAX {
        return;
    }

    let identify = |error: &FieldError| {
        let parts = error.field.split(['[', ']']).filter(|part| part.parse::<usize>().is_err());
        (parts.collect::<String>(), error.body.clone())
    };
    let mut counts = BTreeMap::<_, usize>::new();
    for error in known {
        *counts.entry(identify(error)).or_default() += 1;
    }

    errors.retain(|error| match counts.get_mut(&identify(error)) {
        Some(left) if *left > 0 => {
            *left -= 1;
            false
        }
        _ => true,
    });
}

/// Adds one `Invalid` error for each detail, unless `ERRORS_MAX` is reached.
pub(crate) fn invalid(errors: &mut Vec<FieldError>, at: &Path, value: &str, details: Vec<String>) {
    if errors.len() < ERRORS_MAX {
        errors.extend(details.into_iter().map(|detail| FieldError::invalid(at, &value.into(), &detail)));
    }
}

/// Shortens a name that is not validated yet, so that the error of each item of a list can repeat it.
fn repeated_name(name: &str) -> String {
    shortened(&name, REPEATED_NAME_BYTES_MAX)
}

/// Returns the text at `key`. Adds a `Required` error if it is absent or empty.
pub(crate) fn required_text<'a>(
    object: &'a Value,
    key: &str,
    at: &Path,
    errors: &mut Vec<FieldError>,
) -> Option<&'a str> {
    let text = field::text(object, &[key]).filter(|text| !text.is_empty());
    if text.is_none() {
        errors.push(FieldError::required(&at.child(key), ""));
    }
    text
}

/// Adds an error if the text at `key` is not one of `supported`.
pub(crate) fn one_of(object: &Value, key: &str, supported: &[&str], at: &Path, errors: &mut Vec<FieldError>) {
    if let Some(text) = field::text(object, &[key]).filter(|text| !text.is_empty() && !supported.contains(text)) {
        errors.push(FieldError::not_supported(&at.child(key), &text.into(), supported));
    }
}

/// Checks the keys and values of labels.
pub(crate) fn labels(labels: Option<&Value>, at: &Path, errors: &mut Vec<FieldError>) {
    for (key, value) in labels.and_then(Value::as_object).into_iter().flatten() {
        invalid(errors, at, key, names::qualified_name(key));
        let value = value.as_str().unwrap_or_default();
        invalid(errors, at, value, names::label_value(value));
    }
}

/// Checks the keys and the total size of the annotations of `object`.
pub(crate) fn annotations(object: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let mut bytes = 0;
    for (key, value) in field::map(object, &["metadata", "annotations"]).into_iter().flatten() {
        invalid(errors, at, key, names::qualified_name(&key.to_lowercase()));
        bytes += key.len() + value.as_str().unwrap_or_default().len();
    }

    if bytes > names::ANNOTATIONS_BYTES_MAX {
        errors.push(FieldError::too_long(at, names::ANNOTATIONS_BYTES_MAX));
    }
}

/// Adds an error if `key` differs between the two specs.
pub(crate) fn immutable(new: &Value, old: &Value, key: &str, at: &Path, errors: &mut Vec<FieldError>) {
    let new = field::get(new, &[key]);
    let old = field::get(old, &[key]);
    if new != old {
        errors.push(FieldError::invalid(&at.child(key), new.unwrap_or(&Value::Null), IMMUTABLE));
    }
}

#[cfg(test)]
mod tests;
