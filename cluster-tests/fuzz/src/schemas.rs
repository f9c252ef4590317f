//! Fuzz targets for what the author of a CustomResourceDefinition writes: schemas, patterns and CEL expressions.

use std::sync::LazyLock;

use quilt_objects::codec::decode::{self, FieldValidation};
use quilt_objects::kinds::crd::structural::Structural;
use quilt_objects::kinds::registry::registry;
use quilt_objects::rules::cel::{Expression, Returns, Variable};
use quilt_objects::rules::custom::{self, validations, values};
use quilt_objects::rules::{hooks, validate};
use quilt_values::document;
use quilt_values::field_error::Path;
use serde_json::{Value, json};

use crate::documents::check_object;
use crate::text;

/// The first seed of the schema target: a schema with a property of each type, and a value for it.
static EVERY_TYPE: LazyLock<[Value; 2]> = LazyLock::new(|| {
    serde_json::from_slice(&crate::paragraphs(include_str!("../seeds/schema.txt"))[0]).expect("a schema and a value")
});

/// The input is a JSON list with the schema of `spec` and its value. If a definition with that schema is accepted, an
/// object with that value must pass `check_object`, as every decoded object must.
pub(crate) fn check_schema(input: &[u8]) -> Option<()> {
    let [schema, spec]: [Value; 2] = serde_json::from_value(document::parse(input).ok()?.value).ok()?;
    let definition = json!({"metadata": {"name": "things.example.com"}, "spec": {
        "group": "example.com", "scope": "Cluster", "names": {"plural": "things", "kind": "Thing"},
        "versions": [{"name": "v1", "served": true, "storage": true,
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": schema}}}}],
    }});

    let definitions = registry().kind("apiextensions.k8s.io", "v1", "CustomResourceDefinition")?;
    let mut definition = decode::value(definitions, definition, FieldValidation::Warn).ok()?.object;
    hooks::complete(definitions, &mut definition);
    hooks::prepare_for_create(definitions, &mut definition);
    if !validate::create(definitions, &definition).is_empty() {
        return None;
    }
    assert_eq!(custom::non_structural(&definition), None);

    let kind = &*custom::kind::kinds(&definition)[0];
    let object = json!({"apiVersion": "example.com/v1", "kind": "Thing", "metadata": {"name": "thing"}, "spec": spec});
    let object = decode::value(kind, object, FieldValidation::Warn).ok()?.object;
    let _errors = validate::update(kind, &object, &object);
    check_object(kind, object);
    Some(())
}

/// Runs an expression as a validation rule, and over a variable without a type. Checks that its negation does not have
/// the same result.
pub(crate) fn check_cel(input: &[u8]) -> Option<()> {
    let text = text(input)?;
    let [schema, value] = &*EVERY_TYPE;
    let mut schema = schema.clone();
    schema["x-kubernetes-validations"] = json!([{"rule": text}, {"rule": "false", "messageExpression": text}]);
    let schema = Structural::parse(&schema);
    validations::check_schema(&schema, &Path::new(""), &mut Vec::new());
    validations::Rules::compile(&schema).check(value, Some(&json!({"text": "old"})), &Path::new(""), &mut Vec::new());

    let evaluate = |text: &str| {
        let expression = Expression::compile(text, &[("self", Variable::Any)], Returns::Condition).ok()?;
        expression.evaluate(&[value]).ok()?.as_bool()
    };
    let result = evaluate(text)?;
    assert_ne!(evaluate(&format!("!({text}\n)")), Some(result));
    Some(())
}

/// The input is a line with a regular expression, then a text. Checks that schemas and CEL, which run the expression in
/// different ways, agree.
pub(crate) fn check_pattern(input: &[u8]) -> Option<()> {
    let (pattern, text) = text(input)?.split_once('\n')?;
    let pattern = json!(pattern);
    let text = json!(text);

    let mut errors = Vec::new();
    let schema = Structural::parse(&json!({"type": "string", "pattern": pattern}));
    values::check(&schema, &text, None, &Path::new(""), &mut errors);

    let variables = [("text", Variable::Any), ("pattern", Variable::Any)];
    let matches = Expression::compile("text.matches(pattern)", &variables, Returns::Condition).expect("valid");
    assert_eq!(matches.evaluate(&[&text, &pattern]).ok()?, errors.is_empty(), "{errors:?}");
    Some(())
}
