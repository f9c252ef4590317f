//! `podFailurePolicy` and `successPolicy` of Jobs.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{FieldError, FieldErrorReason, Path, invalid, not_negative, one_of};
use crate::names;
use crate::place;

const RULES_MAX: usize = 20;
const EXIT_CODES_MAX: usize = 255;
const CONDITIONS_MAX: usize = 20;
const INDEXES_BYTES_MAX: usize = 64 * 1024;

const ACTIONS: [&str; 4] = ["Count", "FailIndex", "FailJob", "Ignore"];
const OPERATORS: [&str; 2] = ["In", "NotIn"];
const STATUSES: [&str; 3] = ["False", "True", "Unknown"];

/// The items of a list up to its limit. Adds an error if it has more.
fn limited<'a>(items: &'a [Value], max: usize, at: &Path, errors: &mut Vec<FieldError>) -> &'a [Value] {
    if items.len() > max {
        errors.push(FieldError::too_many(at, items.len(), max));
    }
    items.get(..max).unwrap_or(items)
}

/// The word at `key`, which must be one of `supported`.
fn required_word(holder: &Value, key: &str, supported: &[&str], at: &Path, errors: &mut Vec<FieldError>) {
    if place::text_or_empty(holder, &[key]).is_empty() {
        let words: Vec<String> = supported.iter().map(|word| format!("\"{word}\"")).collect();
        errors.push(FieldError::required(&at.child(key), &format!("valid values: [{}]", words.join(" "))));
    }
    one_of(holder, key, supported, at, errors);
}

/// An error about an object that is too large to be shown.
fn wrong(at: &Path, detail: &str) -> FieldError {
    FieldError::new(FieldErrorReason::Invalid, at, None, detail)
}

/// Checks the `podFailurePolicy` of a Job.
pub(super) fn on_failure(spec: &Value, policy: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let at = at.child("rules");
    let mut containers: BTreeSet<&str> = BTreeSet::new();
    for list in ["containers", "initContainers"] {
        let of_list = place::items(spec, &["template", "spec", list]).iter();
        containers.extend(of_list.filter_map(|container| place::text(container, &["name"])));
    }
    let rules = limited(place::items(policy, &["rules"]), RULES_MAX, &at, errors);
    for (index, rule) in rules.iter().enumerate() {
        let at = at.index(index);
        required_word(rule, "action", &ACTIONS, &at, errors);
        if place::text(rule, &["action"]) == Some("FailIndex") && place::get(spec, &["backoffLimitPerIndex"]).is_none()
        {
            let detail = "requires the backoffLimitPerIndex to be set";
            errors.push(FieldError::invalid(&at.child("action"), &"FailIndex".into(), detail));
        }
        let codes = place::get(rule, &["onExitCodes"]);
        let conditions = place::items(rule, &["onPodConditions"]);
        if let Some(codes) = codes {
            exit_codes(codes, &containers, &at.child("onExitCodes"), errors);
        }
        pod_conditions(conditions, &at.child("onPodConditions"), errors);
        match (codes.is_some(), !conditions.is_empty()) {
            (true, true) => {
                errors.push(wrong(&at, "specifying both OnExitCodes and OnPodConditions is not supported"));
            }
            (false, false) => {
                errors.push(wrong(&at, "specifying one of OnExitCodes and OnPodConditions is required"));
            }
            _ => {}
        }
    }
}

fn exit_codes(codes: &Value, containers: &BTreeSet<&str>, at: &Path, errors: &mut Vec<FieldError>) {
    required_word(codes, "operator", &OPERATORS, at, errors);
    if let Some(name) = place::text(codes, &["containerName"]).filter(|name| !containers.contains(name)) {
        let detail = "must be one of the container or initContainer names in the pod template";
        errors.push(FieldError::invalid(&at.child("containerName"), &name.into(), detail));
    }
    let is_in = place::text(codes, &["operator"]) == Some("In");
    let at = at.child("values");
    let values = limited(place::items(codes, &["values"]), EXIT_CODES_MAX, &at, errors);
    if values.is_empty() {
        errors.push(FieldError::invalid(&at, &Value::Array(Vec::new()), "at least one value is required"));
    }
    let mut known = BTreeSet::new();
    for (index, value) in values.iter().enumerate() {
        let code = value.as_i64().unwrap_or_default();
        if is_in && code == 0 {
            errors.push(FieldError::invalid(&at.index(index), value, "must not be 0 for the In operator"));
        }
        if !known.insert(code) {
            errors.push(FieldError::duplicate(&at.index(index), value));
        }
    }
    if !values.is_sorted_by_key(|value| value.as_i64().unwrap_or_default()) {
        errors.push(FieldError::invalid(&at, &values.into(), "must be ordered"));
    }
}

fn pod_conditions(patterns: &[Value], at: &Path, errors: &mut Vec<FieldError>) {
    for (index, pattern) in limited(patterns, CONDITIONS_MAX, at, errors).iter().enumerate() {
        let at = at.index(index);
        let kind = place::text_or_empty(pattern, &["type"]);
        invalid(errors, &at.child("type"), kind, names::qualified_name(kind));
        required_word(pattern, "status", &STATUSES, &at, errors);
    }
}

/// Checks the `successPolicy` of an indexed Job.
pub(super) fn on_success(policy: &Value, completions: i64, at: &Path, errors: &mut Vec<FieldError>) {
    let at = at.child("rules");
    let rules = place::items(policy, &["rules"]);
    if rules.is_empty() {
        let detail = "at least one rules must be specified when the successPolicy is specified";
        errors.push(FieldError::required(&at, detail));
    }
    for (index, rule) in limited(rules, RULES_MAX, &at, errors).iter().enumerate() {
        let at = at.index(index);
        let count = place::int(rule, &["succeededCount"]);
        let listed = place::text(rule, &["succeededIndexes"]);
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
            count_indexes(text, completions).unwrap_or_else(|problem| {
                let detail = format!("error parsing succeededIndexes: {problem}");
                errors.push(FieldError::invalid(&at, &text.into(), &detail));
                0
            })
        });
        not_negative(rule, "succeededCount", &at, errors);
        let Some(count) = count else { continue };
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

/// The number of indexes in a text such as `0,2-4`.
fn count_indexes(text: &str, completions: i64) -> Result<i64, String> {
    let index = |text: &str| match text.parse::<i64>() {
        Err(_) => Err(format!("cannot convert string to integer for index: {text:?}")),
        Ok(index) if index >= completions => Err(format!("too large index: {text:?}")),
        Ok(index) => Ok(index),
    };
    let unordered =
        |previous: i64, current: i64| Err(format!("non-increasing order, previous: {previous}, current: {current}"));
    let (mut total, mut last): (i64, Option<i64>) = (0, None);
    for interval in text.split(',').filter(|_| !text.is_empty()) {
        let (first, end) = match interval.split_once('-') {
            Some((_, end)) if end.contains('-') => {
                return Err(format!(
                    "the fragment {interval:?} violates the requirement that an index interval can have at most two \
                     parts separated by '-'"
                ));
            }
            Some((first, end)) => {
                let (first, end) = (index(first)?, index(end)?);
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
        if let Some(last) = last.filter(|last| *last >= first) {
            return unordered(last, first);
        }
        total += end - first + 1;
        last = Some(end);
    }
    Ok(total)
}
