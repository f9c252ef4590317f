//! Validation of a `CustomResourceDefinition` (a *definition*), with the field paths and messages of Kubernetes.
//!
//! If all versions have the same schema or the same subresources, Kubernetes reports the errors in them without an
//! index: at `spec.validation.openAPIV3Schema` and `spec.subresources`, not at
//! `spec.versions[0].schema.openAPIV3Schema`.

pub(crate) mod conversion;
mod defaults;
pub(crate) mod field_path;
mod keywords;
mod parts;
mod structure;

use std::collections::HashSet;

use quilt_values::field_error::{FieldError, Path};
use quilt_values::{field, names, well_known};
use serde_json::Value;

use super::approval::{self, Approval};
use super::{kind, validations};
use crate::kinds::crd::structural::Structural;
use crate::rules::validate::immutable;

/// Maximum number of errors reported for one schema.
const ERRORS_MAX: usize = 100;

/// Checks a definition, apart from the rules for `metadata` that apply to every kind.
pub(crate) fn validate(definition: &Value, errors: &mut Vec<FieldError>) {
    let nothing = Value::Null;
    let at = Path::new("spec");
    let spec = field::get(definition, &["spec"]).unwrap_or(&nothing);
    let group = field::text_or_empty(spec, &["group"]);

    let wanted = format!("{}.{group}", field::text_or_empty(spec, &["names", "plural"]));
    let name = field::text_or_empty(definition, &["metadata", "name"]);
    if name != wanted {
        let detail = "must be spec.names.plural+\".\"+spec.group";
        errors.push(FieldError::invalid(&Path::new("metadata.name"), &name.into(), detail));
    }

    if group.is_empty() {
        errors.push(FieldError::required(&at.child("group"), ""));
    } else if group == well_known::INTERNAL_GROUP {
        errors.push(FieldError::forbidden(&at.child("group"), "the control plane has its own records in this group"));
    } else {
        let problems = names::dns1123_subdomain(group);
        report_joined(errors, &at.child("group"), group, "", &problems);
        if problems.is_empty() && !group.contains('.') {
            let detail = "should be a domain with at least one dot";
            errors.push(FieldError::invalid(&at.child("group"), &group.into(), detail));
        }
    }

    require_one_of(spec, "scope", &["Cluster", "Namespaced"], &at, errors);
    check_versions(definition, &at, errors);

    let names_at = at.child("names");
    let names = field::get(spec, &["names"]).unwrap_or(&nothing);
    for key in ["plural", "singular", "kind", "listKind"] {
        if field::text_or_empty(names, &[key]).is_empty() {
            errors.push(FieldError::required(&names_at.child(key), ""));
        }
    }
    check_names(names, &names_at, errors);

    conversion::check(spec, &at.child("conversion"), errors);
    if let Some(accepted) = field::get(definition, &["status", "acceptedNames"]) {
        check_names(accepted, &Path::new("status.acceptedNames"), errors);
    }

    check_stored_versions(definition, errors);
    check_approval(definition, group, errors);
    if field::flag(spec, &["preserveUnknownFields"]) {
        let detail =
            "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
        errors.push(FieldError::invalid(&at.child("preserveUnknownFields"), &true.into(), detail));
    }
}

/// Returns the status, reason and message of the condition `NonStructuralSchema`. `None` if all schemas are structural,
/// which is always the case for a definition that [`validate`] accepts.
#[must_use]
pub fn non_structural(definition: &Value) -> Option<(&'static str, &'static str, String)> {
    let mut errors = Vec::new();
    let at = Path::new("spec");
    if field::flag(definition, &["spec", "preserveUnknownFields"]) {
        errors.push(FieldError::invalid(&at.child("preserveUnknownFields"), &true.into(), "must be false"));
    }

    for (index, version) in kind::versions(definition).iter().enumerate() {
        let Some(schema) = field::get(version, &["schema", "openAPIV3Schema"]) else { continue };
        if let Some(problem) = structure::unsupported(schema) {
            let version = field::text_or_empty(version, &["name"]);
            let message = format!("failed to check validation schema for version {version}: {problem}");
            return Some(("Unknown", "StructuralError", message));
        }
        structure::check(
            schema,
            &at.child("versions").index(index).child("schema").child("openAPIV3Schema"),
            &mut errors,
        );
    }

    let mut messages: Vec<String> = errors.iter().take(ERRORS_MAX).map(ToString::to_string).collect();
    let message = if messages.len() > 1 { format!("[{}]", messages.join(", ")) } else { messages.pop()? };
    Some(("True", "Violations", message))
}

/// Checks a change of a definition. More fields are immutable once it is established, since objects may then exist.
pub(crate) fn validate_update(new: &Value, old: &Value, errors: &mut Vec<FieldError>) {
    let nothing = Value::Null;
    let at = Path::new("spec");
    let [new_spec, old_spec] = [new, old].map(|definition| field::get(definition, &["spec"]).unwrap_or(&nothing));
    let [new_names, old_names] = [new_spec, old_spec].map(|spec| field::get(spec, &["names"]).unwrap_or(&nothing));

    if kind::is_established(old) {
        immutable(new_spec, old_spec, "scope", &at, errors);
        immutable(new_names, old_names, "kind", &at.child("names"), errors);
        conversion::check_update(new_spec, old_spec, &at.child("conversion"), errors);
    }

    immutable(new_spec, old_spec, "group", &at, errors);
    immutable(new_names, old_names, "plural", &at.child("names"), errors);
}

/// Adds a single `Invalid` error with all `details`, if there are any.
fn report_joined(errors: &mut Vec<FieldError>, at: &Path, value: &str, prefix: &str, details: &[String]) {
    if !details.is_empty() {
        errors.push(FieldError::invalid(at, &value.into(), &format!("{prefix}{}", details.join(","))));
    }
}

/// Adds an error if the text at `key` is absent or not one of `words`.
fn require_one_of(holder: &Value, key: &str, words: &[&str], at: &Path, errors: &mut Vec<FieldError>) {
    match field::text_or_empty(holder, &[key]) {
        "" => errors.push(FieldError::required(&at.child(key), "")),
        word if words.contains(&word) => {}
        word => errors.push(FieldError::not_supported(&at.child(key), &word.into(), words)),
    }
}

pub(crate) fn check_names(names: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let text = |key: &str| field::text_or_empty(names, &[key]);
    for key in ["plural", "singular"] {
        if !text(key).is_empty() {
            report_joined(errors, &at.child(key), text(key), "", &names::dns1035_label(text(key)));
        }
    }

    for key in ["kind", "listKind"] {
        if !text(key).is_empty() {
            let prefix = "may have mixed case, but should otherwise match: ";
            report_joined(errors, &at.child(key), text(key), prefix, &names::dns1035_label(&text(key).to_lowercase()));
        }
    }

    if !text("kind").is_empty() && text("kind") == text("listKind") {
        let detail = "kind and listKind may not be the same";
        errors.push(FieldError::invalid(&at.child("listKind"), &text("listKind").into(), detail));
    }

    for key in ["shortNames", "categories"] {
        for (index, name) in field::items(names, &[key]).iter().enumerate() {
            let name = name.as_str().unwrap_or_default();
            report_joined(errors, &at.child(key).index(index), name, "", &names::dns1035_label(name));
        }
    }
}

/// Checks `spec.versions`. A part that is the same in all versions is checked once, and reported without an index.
fn check_versions(definition: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let versions = kind::versions(definition);
    let is_common = |key: &str| {
        versions.iter().all(|version| version.get(key) == versions.first().and_then(|first| first.get(key)))
    };
    let has_status = |version: &Value| field::get(version, &["subresources", "status"]).is_some();
    let [schema, subresources, columns, fields] =
        ["schema", "subresources", "additionalPrinterColumns", "selectableFields"].map(is_common);

    let mut parsed = None;
    for (index, version) in versions.iter().enumerate() {
        let own = at.child("versions").index(index);
        let shown = |is_common: bool| if is_common { at } else { &own };
        let is_first = index == 0;

        let name = field::text_or_empty(version, &["name"]);
        report_joined(errors, &own.child("name"), name, "", &names::dns1035_label(name));
        parts::check_deprecation(version, &own, errors);

        match field::get(version, &["schema", "openAPIV3Schema"]) {
            None => {
                errors.push(FieldError::required(&own.child("schema").child("openAPIV3Schema"), ""));
                parsed = None;
            }
            Some(_) if schema && !is_first => {}
            Some(declared) => {
                let at = shown(schema).child(if schema { "validation" } else { "schema" }).child("openAPIV3Schema");
                let has_status = if schema { versions.iter().any(has_status) } else { has_status(version) };
                parsed = check_schema(declared, has_status, &at, errors);
            }
        }

        if is_first || !subresources {
            parts::check_subresources(version, &shown(subresources).child("subresources"), errors);
        }
        if is_first || !columns {
            parts::check_columns(version, &shown(columns).child("additionalPrinterColumns"), errors);
        }
        if (is_first || !(fields && schema))
            && let Some(parsed) = &parsed
        {
            parts::check_selectable_fields(version, parsed, &shown(fields && schema).child("selectableFields"), errors);
        }
    }

    let shown: Value = versions.iter().map(|version| version.get("name").cloned().unwrap_or_default()).collect();
    let mut names: Vec<&str> = versions.iter().map(|version| field::text_or_empty(version, &["name"])).collect();
    names.sort_unstable();
    if names.windows(2).any(|pair| matches!(pair, [first, second] if first == second)) {
        errors.push(FieldError::invalid(&at.child("versions"), &shown, "must contain unique version names"));
    }

    if let Some(first) = versions.first() {
        let name = field::text_or_empty(first, &["name"]);
        report_joined(
            errors,
            &at.child("version"),
            name,
            "",
            &if name.is_empty() { Vec::new() } else { names::dns1035_label(name) },
        );
    }

    if versions.iter().filter(|version| field::flag(version, &["storage"])).count() != 1 {
        let detail = "must have exactly one version marked as storage version";
        errors.push(FieldError::invalid(&at.child("versions"), &shown, detail));
    }
}

/// Checks a schema and returns it parsed. Returns `None` if it has a keyword that structural schemas do not support.
/// `has_status` says whether a version with this schema has the status subresource.
fn check_schema(schema: &Value, has_status: bool, at: &Path, errors: &mut Vec<FieldError>) -> Option<Structural> {
    let known = errors.len();
    if has_status {
        parts::check_root_with_status(schema, at, errors);
    }
    if field::flag(schema, &["nullable"]) {
        errors.push(FieldError::forbidden(&at.child("nullable"), "nullable cannot be true at the root"));
    }

    let unsupported = structure::unsupported(schema);
    let parsed = Structural::parse(schema);
    if unsupported.is_none() {
        let before = errors.len();
        structure::check(schema, at, errors);
        if errors.len() == before {
            defaults::check(&parsed, at, errors);
        }
    }

    keywords::check(schema, at, errors);
    if let Some(problem) = unsupported
        && errors.len() == known
    {
        errors.push(FieldError::invalid(at, &"".into(), problem));
    }

    if errors.len() == known {
        validations::check_schema(&parsed, at, errors);
    }

    // Run the CEL rules on the defaults last, after the check above has shown that their estimated cost is within the
    // limits.
    if errors.len() == known {
        defaults::check_rules(&parsed, at, errors);
    }

    unsupported.is_none().then_some(parsed)
}

/// Checks that every version in which objects may be stored remains in `spec.versions`.
fn check_stored_versions(definition: &Value, errors: &mut Vec<FieldError>) {
    let at = Path::new("status.storedVersions");
    let stored = field::items(definition, &["status", "storedVersions"]);
    let all = Value::from(stored);
    if stored.is_empty() {
        errors.push(FieldError::invalid(&at, &all, "must have at least one stored version"));
        return;
    }

    let versions = kind::versions(definition);
    // Check at most two storage versions, because each error repeats the whole list, and a definition with more than
    // one storage version is refused anyway.
    for version in versions.iter().filter(|version| field::flag(version, &["storage"])).take(2) {
        let name = field::text_or_empty(version, &["name"]);
        if !stored.iter().any(|stored| stored == name) {
            errors.push(FieldError::invalid(&at, &all, &format!("must have the storage version {name}")));
        }
    }

    let known: HashSet<&Value> = versions.iter().filter_map(|version| version.get("name")).collect();
    for (index, name) in stored.iter().enumerate() {
        if !known.contains(name) {
            let text = name.as_str().unwrap_or_default();
            let detail = format!(
                "missing from spec.versions; {text} was previously a storage version, and must remain in spec.versions until \
                 a storage migration ensures no data remains persisted in {text} and removes {text} from status.storedVersions"
            );
            errors.push(FieldError::invalid(&at.index(index), name, &detail));
        }
    }
}

fn check_approval(definition: &Value, group: &str, errors: &mut Vec<FieldError>) {
    if !approval::is_needed(group) {
        return;
    }

    let at = Path::new("metadata.annotations").key(well_known::API_APPROVAL);
    let annotation = field::text_or_empty(definition, &["metadata", "annotations", well_known::API_APPROVAL]);
    match Approval::from_annotation(annotation) {
        (Approval::Given | Approval::Waived, _) => {}
        (Approval::Missing, why) => errors.push(FieldError::required(&at, &why)),
        (Approval::Invalid, why) => errors.push(FieldError::invalid(&at, &annotation.into(), &why)),
    }
}

#[cfg(test)]
mod tests;
