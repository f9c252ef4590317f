//! Checks one item of `spec.versions` in a CustomResourceDefinition: its deprecation warning, subresources, printer
//! columns and selectable fields.
//!
//! The item's schema is checked elsewhere, except for the limits that the status subresource puts on the schema's root.

use quilt_values::field;
use quilt_values::field_error::{FieldError, Path};
use serde_json::Value;

use super::field_path::{self, Brackets};
use crate::kinds::crd::structural::{JsonType, Structural};

const WARNING_BYTES_MAX: usize = 256;
const SELECTABLE_FIELDS_MAX: usize = 8;

pub(super) fn check_deprecation(version: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let Some(warning) = field::text(version, &["deprecationWarning"]) else { return };
    let mut refuse =
        |detail: &str| errors.push(FieldError::invalid(&at.child("deprecationWarning"), &warning.into(), detail));

    if !field::flag(version, &["deprecated"]) {
        refuse("can only be set for deprecated versions");
        return;
    }

    if warning.len() > WARNING_BYTES_MAX {
        refuse("must be <= 256 characters long");
    }
    if warning.is_empty() {
        refuse("must not be an empty string");
    }
    // Refuse control characters and all whitespace except the ASCII space, as Kubernetes does: Go does not consider
    // these characters printable.
    if let Some((index, _)) = warning.char_indices().find(|(_, c)| c.is_control() || (c.is_whitespace() && *c != ' ')) {
        let detail =
            format!("must only contain printable UTF-8 characters; non-printable character found at index {index}");
        refuse(&detail);
    }
}

/// Checks the root of the schema of a version with a status subresource. A status update is validated only against the
/// schema of `status`, so the root must not have keywords, such as `anyOf`, that could restrict the status too.
pub(super) fn check_root_with_status(schema: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    /// The allowed keywords, each with the name of its field in Go, which Kubernetes' message shows.
    const ALLOWED: [(&str, &str); 22] = [
        ("description", "Description"),
        ("type", "Type"),
        ("format", "Format"),
        ("title", "Title"),
        ("maximum", "Maximum"),
        ("exclusiveMaximum", "ExclusiveMaximum"),
        ("minimum", "Minimum"),
        ("exclusiveMinimum", "ExclusiveMinimum"),
        ("maxLength", "MaxLength"),
        ("minLength", "MinLength"),
        ("pattern", "Pattern"),
        ("maxItems", "MaxItems"),
        ("minItems", "MinItems"),
        ("uniqueItems", "UniqueItems"),
        ("multipleOf", "MultipleOf"),
        ("required", "Required"),
        ("items", "Items"),
        ("properties", "Properties"),
        ("externalDocs", "ExternalDocs"),
        ("example", "Example"),
        ("x-kubernetes-preserve-unknown-fields", "XPreserveUnknownFields"),
        ("x-kubernetes-validations", "XValidations"),
    ];

    match field::text(schema, &["type"]) {
        None | Some("" | "object") => {}
        Some(other) => {
            let detail =
                "only \"object\" is allowed as the type at the root of the schema if the status subresource is enabled";
            errors.push(FieldError::invalid(&at.child("type"), &other.into(), detail));
        }
    }

    let is_allowed = |key: &&String| ALLOWED.iter().any(|(allowed, _)| allowed == key);
    if let Some(other) = field::map(schema, &[]).into_iter().flat_map(|map| map.keys()).find(|key| !is_allowed(key)) {
        let names = ALLOWED.map(|(_, name)| name).join(" ");
        let detail =
            format!("only [{names}] fields are allowed at the root of the schema if the status subresource is enabled");
        errors.push(FieldError::invalid(at, &other.as_str().into(), &detail));
    }
}

pub(super) fn check_subresources(version: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let Some(scale) = field::get(version, &["subresources", "scale"]) else { return };
    let at = at.child("scale");

    for (key, roots, required, detail) in [
        ("specReplicasPath", &[".spec."][..], true, "should be a json path under .spec"),
        ("statusReplicasPath", &[".status."][..], true, "should be a json path under .status"),
        (
            "labelSelectorPath",
            &[".spec.", ".status."][..],
            false,
            "should be a json path under either .spec or .status",
        ),
    ] {
        let at = at.child(key);
        let path = field::text_or_empty(scale, &[key]);
        if path.is_empty() {
            if required {
                errors.push(FieldError::required(&at, ""));
            }
            continue;
        }

        let is_simple = check_simple_path(path, &at, errors);
        if is_simple && !roots.iter().any(|root| path.starts_with(root)) {
            errors.push(FieldError::invalid(&at, &path.into(), detail));
        }
    }
}

/// Returns whether `path` begins with a dot, and adds an error if it does not. The dot is all that this check requires
/// of what the message calls a "simple json path", such as `.spec.replicas`.
fn check_simple_path(path: &str, at: &Path, errors: &mut Vec<FieldError>) -> bool {
    let is_valid = path.starts_with('.');
    if !is_valid {
        errors.push(FieldError::invalid(at, &path.into(), "must be a simple json path starting with ."));
    }
    is_valid
}

pub(super) fn check_columns(version: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    const TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];
    const FORMATS: [&str; 8] = ["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];

    for (index, column) in field::items(version, &["additionalPrinterColumns"]).iter().enumerate() {
        let at = at.index(index);
        let text = |key: &str| field::text_or_empty(column, &[key]);
        if text("name").is_empty() {
            errors.push(FieldError::required(&at.child("name"), ""));
        }

        let ty = text("type");
        let one_of = |words: &[&str]| format!("must be one of {}", words.join(","));
        if ty.is_empty() {
            errors.push(FieldError::required(&at.child("type"), &one_of(&TYPES)));
        } else if !TYPES.contains(&ty) {
            errors.push(FieldError::invalid(&at.child("type"), &ty.into(), &one_of(&TYPES)));
        }

        let format = text("format");
        if !format.is_empty() && !FORMATS.contains(&format) {
            errors.push(FieldError::invalid(&at.child("format"), &format.into(), &one_of(&FORMATS)));
        }

        let path_at = at.child("JSONPath");
        match text("jsonPath") {
            "" => errors.push(FieldError::required(&path_at, "")),
            path => {
                check_simple_path(path, &path_at, errors);
            }
        }
    }
}

pub(super) fn check_selectable_fields(version: &Value, schema: &Structural, at: &Path, errors: &mut Vec<FieldError>) {
    let mut known: Vec<Vec<String>> = Vec::new();
    for (index, field) in field::items(version, &["selectableFields"]).iter().enumerate() {
        let at = at.index(index).child("jsonPath");
        let path = field::text_or_empty(field, &["jsonPath"]);
        if path.is_empty() {
            errors.push(FieldError::required(&at, ""));
            continue;
        }

        let (names, found) = match field_path::resolve(path, schema, Brackets::Forbidden) {
            Ok(found) => found,
            Err(problem) => {
                errors.push(FieldError::invalid(&at, &path.into(), &format!("is an invalid path: {problem}")));
                continue;
            }
        };

        if names.first().is_some_and(|name| name == "metadata") {
            errors.push(FieldError::invalid(&at, &path.into(), "must not point to fields in metadata"));
        }
        let ty = found.and_then(|found| found.ty);
        if !matches!(ty, Some(JsonType::String | JsonType::Boolean | JsonType::Integer)) {
            let detail = "must point to a field of type string, boolean or integer. Enum string fields and strings with formats \
                          are allowed.";
            errors.push(FieldError::invalid(&at, &path.into(), detail));
        }

        if known.contains(&names) {
            errors.push(FieldError::duplicate(&at, &path.into()));
        } else if known.len() <= SELECTABLE_FIELDS_MAX {
            known.push(names);
        }
    }

    if known.len() > SELECTABLE_FIELDS_MAX {
        let fields = field::items(version, &["selectableFields"]).len();
        errors.push(FieldError::too_many(at, fields, SELECTABLE_FIELDS_MAX));
    }
}
