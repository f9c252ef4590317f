//! Checks the Kubernetes objects that are embedded in a custom object (`x-kubernetes-embedded-resource`): they need an
//! `apiVersion` and a `kind`, and their metadata must be valid.

use quilt_values::document::DecodeError;
use quilt_values::field_error::{FieldError, FieldErrorReason, Path};
use quilt_values::{field, names};
use serde_json::{Value, json};

use super::{Errors, shown};
use crate::codec::decode::{self, FieldValidation};
use crate::kinds::Target;
use crate::kinds::crd::structural::{Additional, Structural};
use crate::kinds::registry::registry;
use crate::rules::custom::lazy_path::Place;
use crate::rules::validate::object_meta;

const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";

/// Checks all embedded resources in `value`.
pub(super) fn check(schema: &Structural, value: &Value, at: &Place<'_>, errors: &mut Errors) {
    if errors.is_full() {
        return;
    }

    match value {
        Value::Object(map) => {
            if schema.embedded_resource {
                check_resource(value, at, errors);
            }
            for (key, member) in map {
                if let Some(schema) = schema.properties.get(key) {
                    check(schema, member, &Place::Child(at, key), errors);
                } else if let Additional::Schema(schema) = &schema.additional {
                    check(schema, member, &Place::Key(at, key), errors);
                }
            }
        }
        Value::Array(items) => {
            if let Some(schema) = &schema.items {
                for (index, item) in items.iter().enumerate() {
                    check(schema, item, &Place::Index(at, index), errors);
                }
            }
        }
        _ => {}
    }
}

fn check_resource(object: &Value, at: &Place<'_>, errors: &mut Errors) {
    for key in ["apiVersion", "kind"] {
        let at = Place::Child(at, key);
        let detail = match object.get(key) {
            None => {
                errors.add(FieldError::required(&at.path(), ""));
                continue;
            }
            Some(Value::String(text)) if text.is_empty() => Some("must not be empty".to_owned()),
            Some(Value::String(text)) if key == "kind" => find_kind_problem(text),
            Some(Value::String(text)) => find_api_version_problem(text),
            Some(_) => Some("must be a string".to_owned()),
        };
        if let (Some(detail), Some(value)) = (detail, object.get(key)) {
            errors.add(FieldError::new(FieldErrorReason::Invalid, &at.path(), Some(&shown(value)), &detail));
        }
    }

    if let Some(metadata) = object.get("metadata") {
        check_metadata(metadata, at, errors);
    }
}

fn find_api_version_problem(text: &str) -> Option<String> {
    (text.matches('/').count() > 1).then(|| format!("unexpected GroupVersion string: {text}"))
}

fn find_kind_problem(text: &str) -> Option<String> {
    let problems = names::dns1035_label(&text.to_lowercase());
    (!problems.is_empty()).then(|| format!("may have mixed case, but should otherwise match: {}", problems.join(",")))
}

/// Checks the metadata of the object at `at`.
fn check_metadata(metadata: &Value, at: &Place<'_>, errors: &mut Errors) {
    let node = registry().types().named(OBJECT_META).expect("the table has ObjectMeta: a test checks it");
    let target = Target { group: "", version: "v1", kind: "ObjectMeta", node, custom: None };

    match decode::value(target, metadata.clone(), FieldValidation::Ignore) {
        Ok(decoded) => {
            let mut metadata = decoded.object;
            // Fill in a placeholder name, because unlike a stored object, an embedded one needs no name.
            field::fill_text(&mut metadata, "name", "fakename");
            let object = json!({ "metadata": metadata });
            let is_namespaced = !field::text_or_empty(&object, &["metadata", "namespace"]).is_empty();

            let mut found = Vec::new();
            object_meta(&object, &Path::new("metadata"), names::path_segment, is_namespaced, &mut found);
            for mut error in found {
                if errors.is_full() {
                    return;
                }
                error.field = at.path().child(&error.field).to_string();
                errors.add(error);
            }
        }
        Err(error) => {
            let detail = match error {
                DecodeError::Field { path, problem, .. } => format!("{path}: {problem}"),
                other => other.to_string(),
            };
            let at = Place::Child(at, "metadata").path();
            errors.add(FieldError::new(FieldErrorReason::Invalid, &at, Some(&shown(metadata)), &detail));
        }
    }
}
