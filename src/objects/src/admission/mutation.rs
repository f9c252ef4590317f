//! [`Mutation`]: one change that a `MutatingAdmissionPolicy` makes to an object.

use quilt_values::{document, field};
use serde_json::Value;

use crate::apply;
use crate::apply::patch::{self, PatchError};
use crate::codec::decode::{self, FieldValidation};
use crate::kinds::Kind;
use crate::rules::cel::policy::{Compiled, Environment, Inputs, Output, POLICY_BUDGET};

#[derive(Debug)]
pub struct Mutation {
    is_json_patch: bool,
    expression: Compiled,
}

impl Mutation {
    /// Compiles an item of `spec.mutations`.
    ///
    /// # Errors
    /// Its expression is invalid.
    pub fn compile(environment: &Environment, mutation: &Value) -> Result<Self, String> {
        let is_json_patch = field::text(mutation, &["patchType"]) == Some("JSONPatch");
        let (field, output) = if is_json_patch {
            ("jsonPatch", Output::JsonPatch)
        } else {
            ("applyConfiguration", Output::ApplyConfiguration)
        };
        let expression = environment.compile(field::text_or_empty(mutation, &[field, "expression"]), output)?;
        Ok(Self { is_json_patch, expression })
    }

    /// Returns `inputs.object` with the mutation applied. Defaults are not set.
    ///
    /// # Errors
    /// The expression fails, or its result does not fit the object.
    pub fn apply(&self, environment: &Environment, kind: &Kind, inputs: Inputs<'_>) -> Result<Value, String> {
        let result = environment.evaluator(inputs, POLICY_BUDGET).evaluate(&self.expression);
        let result = result.map_err(|error| error.to_string())?;

        let changed = if self.is_json_patch {
            match patch::json::apply(inputs.object, result) {
                // A patch uses `test` as its condition, so a failed test means no change.
                Err(PatchError::TestFailed(_)) => return Ok(inputs.object.clone()),
                patched => patched.map_err(|error| format!("JSON Patch: {error}"))?,
            }
        } else {
            apply::merge_parts(kind, inputs.object, &result).map_err(|why| format!("error applying patch: {why}"))?
        };

        check_size(&changed)?;
        let decoded = decode::value(kind, changed, FieldValidation::Strict);
        decoded.map(|decoded| decoded.object).map_err(|error| format!("error applying patch: {error}"))
    }
}

/// Refuses a mutated object that is larger than the limit for a request body. Without this check, each of many
/// mutations and webhooks could grow the object by that limit again.
pub(super) fn check_size(object: &Value) -> Result<(), String> {
    if field::size(object) > document::MAX_BODY_BYTES {
        return Err(format!("the changed object exceeds {} bytes", document::MAX_BODY_BYTES));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::registry::registry;
    use crate::rules::cel::policy::{AccessCheck, Decision};

    fn mutate(patch_type: &str, expression: &str) -> Result<Value, String> {
        let environment = Environment::new(false, true);
        let expression = json!({"expression": expression});
        let mutation = json!({"patchType": patch_type, "jsonPatch": expression, "applyConfiguration": expression});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a", "labels": {"a": "b"}},
            "spec": {"containers": [{"name": "app", "image": "app"}]}});

        let authorize = &|_: &AccessCheck| Decision { is_allowed: false, reason: String::new(), error: None };
        let none = &Value::Null;
        let inputs = Inputs { object: &pod, old_object: none, params: none, request: none, namespace: none, authorize };
        let kind = registry().kind("", "v1", "Pod").expect("a kind");
        Mutation::compile(&environment, &mutation)?.apply(&environment, kind, inputs)
    }

    #[test]
    fn mutations_change_the_object() {
        for (patch_type, expression, pointer, expected) in [
            (
                "ApplyConfiguration",
                "Object{spec: Object.spec{containers: [Object.spec.containers{name: 'proxy', image: object.metadata.name}]}}",
                "/spec/containers/1/image",
                json!("a"),
            ),
            (
                "ApplyConfiguration",
                "Object{metadata: Object.metadata{labels: {'c': 'd'}, ?generateName: optional.none()}}",
                "/metadata/labels",
                json!({"a": "b", "c": "d"}),
            ),
            (
                "JSONPatch",
                "[JSONPatch{op: 'add', path: '/metadata/labels/' + jsonpatch.escapeKey('x/y'), value: 'z'}]",
                "/metadata/labels",
                json!({"a": "b", "x/y": "z"}),
            ),
            (
                "JSONPatch",
                "[JSONPatch{op: 'test', path: '/metadata/name', value: 'b'}, JSONPatch{op: 'remove', path: '/metadata/labels'}]",
                "/metadata/labels",
                json!({"a": "b"}),
            ),
        ] {
            assert_eq!(mutate(patch_type, expression).expect(expression).pointer(pointer), Some(&expected));
        }
    }

    #[test]
    fn bad_mutations_are_refused() {
        for (patch_type, expression, expected) in [
            ("JSONPatch", "JSONPatch{op: 'add'}", "must evaluate to list(JSONPatch)"),
            ("JSONPatch", "[JSONPatch{operation: 'add'}]", "undefined field 'operation'"),
            ("JSONPatch", "[JSONPatch{op: 'add', path: '/a/b', value: 1}]", "JSON Patch: "),
            ("ApplyConfiguration", "Object{spec: Object.spec{color: 'red'}}", "spec.color"),
            (
                "ApplyConfiguration",
                "Object{spec: Object.spec{tolerations: [Object.spec.tolerations{key: 'a'}]}}",
                "may not mutate atomic arrays, maps or structs: .spec.tolerations",
            ),
        ] {
            let error = mutate(patch_type, expression).expect_err(expression);
            assert!(error.contains(expected), "{expression}: {error}");
        }
    }

    #[test]
    fn a_mutation_cannot_grow_an_object_beyond_a_body() {
        let add = format!("JSONPatch{{op: 'add', path: '/metadata/labels/l', value: '{}'}}", "x".repeat(50_000));
        let copies = (0..62)
            .map(|at| format!(", JSONPatch{{op: 'copy', from: '/metadata/labels/l', path: '/metadata/labels/l{at}'}}"));
        let error =
            mutate("JSONPatch", &format!("[{add}{}]", copies.collect::<String>())).map(drop).expect_err("too large");
        assert!(error.contains("the changed object exceeds"), "{error}");
    }
}
