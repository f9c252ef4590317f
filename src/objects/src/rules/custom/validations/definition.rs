//! Checks the CEL rules of a CustomResourceDefinition when it is written: that they compile, and that their estimated
//! cost is within the limits.

use std::fmt::Write as _;
use std::sync::Arc;

use quilt_values::field_error::{FieldError, Path};
use serde_json::Value;

use super::compile::compile;
use super::declare::{REQUEST_BYTES, declare};
use super::report::Report;
use super::validation::has_rules;
use crate::kinds::crd::structural::{Additional, JsonType, Rule, Structural};
use crate::kinds::schema::ListType;
use crate::rules::cel::declared::{Declared, escape};
use crate::rules::cel::estimate::estimate;
use crate::rules::custom::values::{and_more, shown};

/// Maximum estimated cost of one rule, for all values that it applies to.
const RULE_LIMIT: u64 = 10_000_000;
/// Maximum estimated cost of all rules of a schema.
const SCHEMA_LIMIT: u64 = 100_000_000;

/// Checks the expressions of a structural schema: their syntax, their types, and their estimated cost for the largest
/// objects.
pub fn check_schema(schema: &Structural, at: &Path, errors: &mut Vec<FieldError>) {
    if !has_rules(schema) {
        return;
    }

    let report = Report::new(errors);
    if report.is_full() {
        // The response has no room for more errors, so the rules are not checked. Add the error that says that there
        // may be more, so that the client does not conclude that the rules are valid.
        errors.push(and_more());
        return;
    }

    let mut check = SchemaCheck { total: 0, pattern_bytes: 0, expensive: Vec::new(), errors: report };
    let root = Scope { declared: declare(schema, true), count: Some(1), uncorrelated: None };
    check.node(schema, at, &root);

    if check.total > SCHEMA_LIMIT {
        for (path, _) in &check.expensive {
            let detail = "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema";
            check.errors.add(FieldError::forbidden(path, detail));
        }
        let name = "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
        check.errors.add(FieldError::forbidden(at, &too_expensive(name, check.total, SCHEMA_LIMIT)));
    }
}

/// The facts about a nested schema that its rules depend on.
struct Scope {
    declared: Option<Arc<Declared>>,
    /// How many values with this schema one object can have. `None` if an enclosing list or map has no limit.
    count: Option<u64>,
    /// The outermost enclosing list whose items cannot be matched with their old values, because its
    /// `x-kubernetes-list-type` is not `map`. Rules below such a list cannot use `oldSelf`.
    uncorrelated: Option<Path>,
}

struct SchemaCheck<'e> {
    /// The estimated cost of all rules so far.
    total: u64,
    /// The memory that the regular expressions of all rules take so far.
    pattern_bytes: usize,
    /// The most expensive expressions, beginning with the worst.
    expensive: Vec<(Path, u64)>,
    errors: Report<'e>,
}

impl SchemaCheck<'_> {
    fn node(&mut self, schema: &Structural, at: &Path, scope: &Scope) {
        if self.errors.is_full() {
            return;
        }

        for (index, rule) in schema.rules.iter().enumerate() {
            let at = at.child("x-kubernetes-validations").index(index);
            match &scope.declared {
                Some(declared) => self.rule(rule, &at, scope, declared),
                None => self.errors.add(FieldError::invalid(
                    &at.child("rule"),
                    &rule.rule.as_str().into(),
                    "internal error: failed to construct type information for x-kubernetes-validations rules: unable to convert structural schema to CEL declarations",
                )),
            }
        }

        let factor = match (schema.ty, &schema.additional) {
            (Some(JsonType::Array), _) => schema.limits.max_items,
            (Some(JsonType::Object), Additional::Schema(_) | Additional::Any) => schema.limits.max_properties,
            _ => Some(1),
        };
        let count = scope.count.zip(factor).map(|(count, factor)| count.saturating_mul(factor));

        if let Additional::Schema(values) = &schema.additional {
            let declared = scope.declared.as_ref().and_then(|declared| declared.elements().cloned());
            let below = Scope { declared, count, uncorrelated: scope.uncorrelated.clone() };
            self.node(values, &at.child("additionalProperties"), &below);
        }
        for (name, property) in &schema.properties {
            let declared = match (escape(name), &scope.declared) {
                (Some(_), Some(declared)) => declared.property(name).cloned(),
                _ => None,
            };
            let declared = declared.or_else(|| declare(property, property.embedded_resource));
            let below = Scope { declared, count, uncorrelated: scope.uncorrelated.clone() };
            self.node(property, &at.child("properties").key(name), &below);
        }
        if let Some(items) = &schema.items {
            let declared = scope.declared.as_ref().and_then(|declared| declared.elements().cloned());
            let has_keys = matches!(schema.list_type, Some(ListType::Map(_)));
            let uncorrelated = scope.uncorrelated.clone().or_else(|| (!has_keys).then(|| at.clone()));
            self.node(items, &at.child("items"), &Scope { declared, count, uncorrelated });
        }
    }

    fn rule(&mut self, rule: &Rule, at: &Path, scope: &Scope, declared: &Arc<Declared>) {
        if self.errors.is_full() {
            return;
        }

        let Some(compiled) = compile(rule, declared, &mut self.pattern_bytes) else { return };
        let compiled = match compiled {
            Ok(compiled) => compiled,
            Err(error) => {
                self.errors.add(invalid(&at.child("rule"), rule, &error));
                return;
            }
        };

        // If the schema does not limit the number of values, assume as many of the smallest values, with a comma each,
        // as fit into the largest request.
        let count = scope.count.unwrap_or(REQUEST_BYTES / (declared.bytes_min + 1));
        let cost = estimate(&compiled.condition, &[declared, declared]).saturating_mul(count);
        self.cost("estimated rule cost", &at.child("rule"), cost);

        match &compiled.message {
            Some(Err(error)) => self.errors.add(invalid(&at.child("messageExpression"), rule, error)),
            Some(Ok(message)) => {
                let cost = estimate(message, &[declared, declared]);
                self.cost("estimated messageExpression cost", &at.child("messageExpression"), cost);
            }
            None => {}
        }

        if !compiled.uses_old_self {
            if rule.optional_old_self {
                let detail = "may not be set if oldSelf is not used in rule";
                self.errors.add(FieldError::invalid(&at.child("optionalOldSelf"), &true.into(), detail));
            }
        } else if let Some(uncorrelated) = &scope.uncorrelated {
            let detail =
                format!("oldSelf cannot be used on the uncorrelatable portion of the schema within {uncorrelated}");
            self.errors.add(FieldError::invalid(&at.child("rule"), &rule.rule.as_str().into(), &detail));
        }
    }

    fn cost(&mut self, name: &str, at: &Path, cost: u64) {
        if cost > RULE_LIMIT {
            self.errors.add(FieldError::forbidden(at, &too_expensive(name, cost, RULE_LIMIT)));
        }

        self.total = self.total.saturating_add(cost);
        if cost >= SCHEMA_LIMIT / 100 {
            self.expensive.push((at.clone(), cost));
            self.expensive.sort_by_key(|(_, cost)| std::cmp::Reverse(*cost));
            self.expensive.truncate(4);
        }
    }
}

fn too_expensive(name: &str, cost: u64, limit: u64) -> String {
    // Returns the rounded quotient of cost and limit: the whole part, and the digits after the point.
    let quotient = |scale: u64| {
        let scaled = (u128::from(cost) * u128::from(scale) + u128::from(limit) / 2) / u128::from(limit);
        (scaled / u128::from(scale), scaled % u128::from(scale))
    };

    let mut factor = String::new();
    let _ = if cost > limit.saturating_mul(100) {
        write!(factor, "more than 100x")
    } else if cost < limit + limit / 2 {
        let (whole, rest) = quotient(1_000_000);
        write!(factor, "{whole}.{rest:06}x")
    } else {
        let (whole, rest) = quotient(10);
        write!(factor, "{whole}.{rest}x")
    };

    format!(
        "{name} exceeds budget by factor of {factor} (try simplifying the rule, or adding maxItems, maxProperties, and maxLength where arrays, maps, and strings are declared)"
    )
}

/// Returns an error that prints the rule as Kubernetes prints its Go struct.
fn invalid(at: &Path, rule: &Rule, detail: &str) -> FieldError {
    let text = |text: &str| {
        let quoted = shown(&text.into());
        // Escape `<`, `>` and `&` as Go's JSON encoder does.
        quoted.replace('<', "\\u003c").replace('>', "\\u003e").replace('&', "\\u0026")
    };

    let reason = if rule.reason.is_empty() { "null".to_owned() } else { text(&rule.reason) };
    let optional = if rule.optional_old_self { "true" } else { "null" };
    let shown = format!(
        "{{\"Rule\":{},\"Message\":{},\"MessageExpression\":{},\"Reason\":{reason},\"FieldPath\":{},\"OptionalOldSelf\":{optional}}}",
        text(&rule.rule),
        text(&rule.message),
        text(&rule.message_expression),
        text(&rule.field_path),
    );

    let mut error = FieldError::invalid(at, &Value::Null, detail);
    error.body = format!("Invalid value: {shown}: {detail}");
    error
}
