//! Checks that the CEL expressions of a webhook configuration or an admission policy compile.

use quilt_values::field;
use quilt_values::field_error::{FieldError, Path};
use serde_json::Value;

use super::tables::{Findings, Module, Subject};
use crate::rules::cel::policy::{Environment, Output};

pub(super) const RULES: Module =
    Module { tables: &[], formats: &[], checks: &[("admission-expressions", check)], setters: &[] };

/// The lists in the spec of a policy, the path of the expression in each item, and the expression's result type.
const EXPRESSIONS: [(&str, &[&str], Output); 5] = [
    ("validations", &["expression"], Output::Bool),
    ("validations", &["messageExpression"], Output::Text),
    ("auditAnnotations", &["valueExpression"], Output::TextOrNull),
    ("mutations", &["applyConfiguration", "expression"], Output::ApplyConfiguration),
    ("mutations", &["jsonPatch", "expression"], Output::JsonPatch),
];

fn check(subject: &Subject<'_>, findings: &mut Findings) {
    findings.errors.extend(find_errors(subject.object));
}

fn find_errors(object: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut check_conditions = |environment: &Environment, spec: &Value, at: &Path| {
        errors.extend(check_each(spec, at, "matchConditions", &["expression"], |_, text| {
            environment.compile(text, Output::Bool).map(drop)
        }));
    };

    for (index, webhook) in field::items(object, &["webhooks"]).iter().enumerate() {
        check_conditions(&Environment::new(false, false), webhook, &Path::new("webhooks").index(index));
    }

    let Some(spec) = field::get(object, &["spec"]) else { return errors };
    let at = Path::new("spec");
    let has = |field| field::get(spec, &[field]).is_some();
    let mut environment = Environment::new(has("paramKind"), has("mutations"));
    // Match conditions are evaluated before the variables, so they are compiled without them.
    check_conditions(&environment, spec, &at);
    errors.extend(check_each(spec, &at, "variables", &["expression"], |variable, text| {
        environment.add_variable(field::text_or_empty(variable, &["name"]), text)
    }));

    for (list, field, output) in EXPRESSIONS {
        errors.extend(check_each(spec, &at, list, field, |_, text| environment.compile(text, output).map(drop)));
    }

    errors
}

/// Compiles the expression at `field` of each item of `list`. Skips blank expressions, which other rules refuse.
fn check_each(
    spec: &Value,
    at: &Path,
    list: &str,
    field: &[&str],
    mut compile: impl FnMut(&Value, &str) -> Result<(), String>,
) -> Vec<FieldError> {
    let check = |(index, item): (usize, &Value)| {
        let text = field::text(item, field).map(str::trim).filter(|text| !text.is_empty())?;
        let why = compile(item, text).err()?;
        let path = field.iter().fold(at.child(list).index(index), |path, name| path.child(name));
        Some(FieldError::invalid(&path, &text.into(), &why))
    };
    field::items(spec, &[list]).iter().enumerate().filter_map(check).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn expressions_must_compile() {
        let variables = json!([{"name": "a", "expression": "1"}, {"name": "b", "expression": "variables.c"}]);
        let validations =
            json!([{"expression": "variables.a == 1", "messageExpression": "1"}, {"expression": "params.a == 1"}]);
        for (object, fields) in [
            (
                json!({"webhooks": [{}, {"matchConditions": [{"expression": " "}, {"expression": "1 +"}]}]}),
                &["webhooks[1].matchConditions[1].expression"][..],
            ),
            (
                json!({"spec": {"variables": variables, "validations": validations}}),
                &[
                    "spec.variables[1].expression",
                    "spec.validations[1].expression",
                    "spec.validations[0].messageExpression",
                ],
            ),
            (
                json!({"spec": {"paramKind": {}, "mutations": [{"jsonPatch": {"expression": "params.a == 1"}}]}}),
                &["spec.mutations[0].jsonPatch.expression"],
            ),
        ] {
            assert_eq!(find_errors(&object).iter().map(|error| error.field.as_str()).collect::<Vec<_>>(), fields);
        }
    }
}
