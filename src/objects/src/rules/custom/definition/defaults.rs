//! Checks the values in a schema: defaults must be valid under their own schema and have no unknown fields, and
//! patterns must be regular expressions.

use quilt_values::field_error::{FieldError, Path};

use super::ERRORS_MAX;
use crate::codec::prune;
use crate::kinds::crd::structural::{Additional, Structural};
use crate::rules::custom::validations::{OBJECT_LIMIT, Rules, has_rules};
use crate::rules::custom::values::{self, Budget};

pub(super) fn check(schema: &Structural, at: &Path, errors: &mut Vec<FieldError>) {
    defaults(schema, at, &mut Budget::default(), errors);
    patterns(schema, at, &mut Budget::default(), errors);
}

fn defaults(schema: &Structural, at: &Path, budget: &mut Budget, errors: &mut Vec<FieldError>) {
    if errors.len() >= ERRORS_MAX {
        return;
    }
    if let Some(default) = &schema.default {
        let at = at.child("default");
        if prune::prune_value(schema, &mut default.clone()).is_empty() {
            values::check_within(budget, schema, default, None, &at, errors);
        } else {
            errors.push(FieldError::invalid(&at, default, "must not have unknown fields"));
        }
    }
    // Defaults below `additionalProperties` are not checked here, but where they are used.
    if let Some(items) = &schema.items {
        defaults(items, &at.child("items"), budget, errors);
    }
    for (name, property) in &schema.properties {
        defaults(property, &at.child("properties").key(name), budget, errors);
    }
}

/// Defaults must satisfy the validation rules that apply to them.
pub(super) fn check_rules(schema: &Structural, at: &Path, errors: &mut Vec<FieldError>) {
    if has_rules(schema) {
        rules(schema, at, &mut { OBJECT_LIMIT }, errors);
    }
}

fn rules(schema: &Structural, at: &Path, limit: &mut u64, errors: &mut Vec<FieldError>) {
    if *limit == 0 || errors.len() >= ERRORS_MAX {
        return;
    }
    if let Some(default) = &schema.default {
        let rules = Rules::compile_value(schema);
        // Rules are compiled for each default above them.
        let remaining = limit.saturating_sub(rules.cost());
        *limit = rules.check_within(remaining, default, None, &at.child("default"), errors);
    }
    if let Some(items) = &schema.items {
        rules(items, &at.child("items"), limit, errors);
    }
    for (name, property) in &schema.properties {
        rules(property, &at.child("properties").key(name), limit, errors);
    }
}

fn patterns(schema: &Structural, at: &Path, budget: &mut Budget, errors: &mut Vec<FieldError>) {
    if errors.len() >= ERRORS_MAX {
        return;
    }
    let limits = &schema.limits;
    if !limits.pattern.is_empty()
        && let Some(error) = values::pattern_error(budget, &limits.pattern)
    {
        let detail = format!("must be a valid regular expression, but isn't: {error}");
        errors.push(FieldError::invalid(&at.child("pattern"), &limits.pattern.as_str().into(), &detail));
    }
    for (name, property) in &schema.properties {
        patterns(property, &at.child("properties").key(name), budget, errors);
    }
    if let Additional::Schema(additional) = &schema.additional {
        patterns(additional, &at.child("additionalProperties"), budget, errors);
    }
    for (key, inner) in [("items", &schema.items), ("not", &limits.not)] {
        if let Some(inner) = inner {
            patterns(inner, &at.child(key), budget, errors);
        }
    }
    for (key, alternatives) in [("allOf", &limits.all_of), ("anyOf", &limits.any_of), ("oneOf", &limits.one_of)] {
        for (index, inner) in alternatives.iter().enumerate() {
            patterns(inner, &at.child(key).index(index), budget, errors);
        }
    }
}
