//! Checks that relate several fields in the `podFailurePolicy` and the `successPolicy` of a Job.

use std::collections::BTreeSet;

use quilt_values::field;
use quilt_values::field_error::{FieldError, FieldErrorReason, Path};
use serde_json::Value;

use super::NOT_NEGATIVE;
use super::tables::{Findings, Subject};

const INDEXES_BYTES_MAX: usize = 64 * 1024;

/// Returns an `Invalid` error for a value that is too large to be shown.
pub(super) fn invalid_without_value(at: &Path, detail: &str) -> FieldError {
    FieldError::new(FieldErrorReason::Invalid, at, None, detail)
}

pub(super) fn check_one_trigger(subject: &Subject<'_>, findings: &mut Findings) {
    let has_codes = field::get(subject.value, &["onExitCodes"]).is_some();
    let detail = match (has_codes, !field::items(subject.value, &["onPodConditions"]).is_empty()) {
        (true, true) => "specifying both OnExitCodes and OnPodConditions is not supported",
        (false, false) => "specifying one of OnExitCodes and OnPodConditions is required",
        _ => return,
    };
    findings.errors.push(invalid_without_value(&subject.path(), detail));
}

/// Checks that the rest of a Job's spec has what its failure rules refer to: `backoffLimitPerIndex`, and the named
/// containers.
pub(super) fn check_failure_references(subject: &Subject<'_>, findings: &mut Findings) {
    let spec = subject.value;
    let containers = ["containers", "initContainers"].map(|list| field::items(spec, &["template", "spec", list]));
    let names: BTreeSet<&str> =
        containers.into_iter().flatten().filter_map(|one| field::text(one, &["name"])).collect();

    for (index, rule) in field::items(spec, &["podFailurePolicy", "rules"]).iter().enumerate() {
        let at = subject.path().child("podFailurePolicy.rules").index(index);
        if rule["action"] == "FailIndex" && field::get(spec, &["backoffLimitPerIndex"]).is_none() {
            let detail = "requires the backoffLimitPerIndex to be set";
            findings.errors.push(FieldError::invalid(&at.child("action"), &"FailIndex".into(), detail));
        }
        if let Some(name) = field::text(rule, &["onExitCodes", "containerName"]).filter(|name| !names.contains(name)) {
            let detail = "must be one of the container or initContainer names in the pod template";
            findings.errors.push(FieldError::invalid(&at.child("onExitCodes.containerName"), &name.into(), detail));
        }
    }
}

pub(super) fn check_exit_codes(subject: &Subject<'_>, findings: &mut Findings) {
    let values = field::items(subject.value, &["values"]);
    let at = subject.path().child("values");
    let errors = &mut findings.errors;

    if values.is_empty() {
        errors.push(FieldError::invalid(&at, &subject.value["values"], "at least one value is required"));
    }
    for (index, value) in values.iter().enumerate() {
        if *value == 0 && subject.value["operator"] == "In" {
            errors.push(FieldError::invalid(&at.index(index), value, "must not be 0 for the In operator"));
        }
    }

    if !values.is_sorted_by_key(Value::as_i64) {
        errors.push(FieldError::invalid(&at, &values.into(), "must be ordered"));
    }
}

/// Checks the rules of the success policy in the spec of an indexed Job.
pub(super) fn check_success_rules(subject: &Subject<'_>, findings: &mut Findings) {
    let completions = field::int(subject.value, &["completions"]).unwrap_or(0);
    let errors = &mut findings.errors;
    for (index, rule) in field::items(subject.value, &["successPolicy", "rules"]).iter().enumerate() {
        let at = subject.path().child("successPolicy.rules").index(index);
        let count = field::int(rule, &["succeededCount"]);
        let listed = field::text(rule, &["succeededIndexes"]);
        if count.is_none() && listed.is_none() {
            let detail = "at least one of succeededCount or succeededIndexes must be specified";
            errors.push(FieldError::required(&at, detail));
        }

        let indexes = listed.map(|text| {
            let at = at.child("succeededIndexes");
            if text.len() > INDEXES_BYTES_MAX {
                errors.push(FieldError::too_long(&at, INDEXES_BYTES_MAX));
                return 0;
            }
            let count =
                |intervals: Vec<(i64, i64)>| intervals.iter().map(|(first, last)| last - first + 1).sum::<i64>();
            parse_indexes(text, completions).map(count).unwrap_or_else(|problem| {
                let detail = format!("error parsing succeededIndexes: {problem}");
                errors.push(FieldError::invalid(&at, &text.into(), &detail));
                0
            })
        });

        let Some(count) = count else { continue };
        if count < 0 {
            errors.push(FieldError::invalid(&at.child("succeededCount"), &count.into(), NOT_NEGATIVE));
        }

        let limits = [
            (Some(completions), "the number of specified completions"),
            (indexes, "the number of indexes in the specified succeededIndexes field"),
        ];
        for (limit, meaning) in limits {
            if let Some(limit) = limit.filter(|limit| count > *limit) {
                let detail = format!("must be less than or equal to {limit} ({meaning})");
                errors.push(FieldError::invalid(&at.child("succeededCount"), &count.into(), &detail));
            }
        }
    }
}

/// Returns the first and the last index of each interval in a text such as `0,2-4`.
pub(super) fn parse_indexes(text: &str, completions: i64) -> Result<Vec<(i64, i64)>, String> {
    if text.is_empty() {
        return Ok(Vec::new());
    }

    let index = |text: &str| match text.parse::<i64>() {
        Err(_) => Err(format!("cannot convert string to integer for index: {text:?}")),
        Ok(index) if index >= completions => Err(format!("too large index: {text:?}")),
        Ok(index) => Ok(index),
    };
    let unordered =
        |previous: i64, current: i64| Err(format!("non-increasing order, previous: {previous}, current: {current}"));

    let mut intervals: Vec<(i64, i64)> = Vec::new();
    for interval in text.split(',') {
        let (first, end) = match interval.split_once('-') {
            Some((_, end)) if end.contains('-') => {
                return Err(format!(
                    "the fragment {interval:?} violates the requirement that an index interval can have at most two \
                     parts separated by '-'"
                ));
            }
            Some((first, end)) => {
                let first = index(first)?;
                let end = index(end)?;
                if first >= end {
                    return unordered(first, end);
                }
                (first, end)
            }
            None => {
                let index = index(interval)?;
                (index, index)
            }
        };

        if let Some(&(_, last)) = intervals.last().filter(|(_, last)| *last >= first) {
            return unordered(last, first);
        }
        intervals.push((first, end));
    }

    Ok(intervals)
}
