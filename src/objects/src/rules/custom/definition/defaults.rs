//! Checks the values in the schema of a CustomResourceDefinition: defaults must be valid under their own schema and
//! have no unknown fields, and patterns must be regular expressions.

use quilt_values::field_error::{FieldError, Path};

use super::ERRORS_MAX;
use crate::codec::prune;
use crate::kinds::crd::structural::{Additional, Structural};
use crate::rules::custom::validations::{OBJECT_LIMIT, Rules, has_rules};
use crate::rules::custom::values::{self, Budget};

pub(super) fn check(schema: &Structural, at: &Path, errors: &mut Vec<FieldError>) {
    check_defaults(schema, at, &mut Budget::default(), errors);
    check_patterns(schema, at, &mut Budget::default(), errors);
}

fn check_defaults(schema: &Structural, at: &Path, budget: &mut Budget, errors: &mut Vec<FieldError>) {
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

    // Do not descend into `additionalProperties`. A default there is not checked now, but as part of each custom object
    // that it is filled into.
    if let Some(items) = &schema.items {
        check_defaults(items, &at.child("items"), budget, errors);
    }
    for (name, property) in &schema.properties {
        check_defaults(property, &at.child("properties").key(name), budget, errors);
    }
}

/// Checks that the defaults satisfy the CEL validation rules that apply to them.
pub(super) fn check_rules(schema: &Structural, at: &Path, errors: &mut Vec<FieldError>) {
    if has_rules(schema) {
        let mut limit = OBJECT_LIMIT;
        run_rules_on_defaults(schema, at, &mut limit, errors);
    }
}

/// Runs the rules on each default in `schema`. `limit` is the cost that remains for all defaults together.
fn run_rules_on_defaults(schema: &Structural, at: &Path, limit: &mut u64, errors: &mut Vec<FieldError>) {
    if *limit == 0 || errors.len() >= ERRORS_MAX {
        return;
    }

    if let Some(default) = &schema.default {
        let rules = Rules::compile_value(schema);
        // A field's rules are compiled again for the default of each enclosing field, so compiling counts towards the
        // limit.
        let remaining = limit.saturating_sub(rules.cost());
        *limit = rules.check_within(remaining, default, None, &at.child("default"), errors);
    }

    if let Some(items) = &schema.items {
        run_rules_on_defaults(items, &at.child("items"), limit, errors);
    }
    for (name, property) in &schema.properties {
        run_rules_on_defaults(property, &at.child("properties").key(name), limit, errors);
    }
}

fn check_patterns(schema: &Structural, at: &Path, budget: &mut Budget, errors: &mut Vec<FieldError>) {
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
        check_patterns(property, &at.child("properties").key(name), budget, errors);
    }
    if let Additional::Schema(additional) = &schema.additional {
        check_patterns(additional, &at.child("additionalProperties"), budget, errors);
    }
    for (key, inner) in [("items", &schema.items), ("not", &limits.not)] {
        if let Some(inner) = inner {
            check_patterns(inner, &at.child(key), budget, errors);
        }
    }
    for (key, alternatives) in [("allOf", &limits.all_of), ("anyOf", &limits.any_of), ("oneOf", &limits.one_of)] {
        for (index, inner) in alternatives.iter().enumerate() {
            check_patterns(inner, &at.child(key).index(index), budget, errors);
        }
    }
}
