//! The rule table of webhook configurations and admission policies, and the functions that it calls. Their CEL
//! expressions are checked in `admission_expressions`.

use std::collections::HashSet;

use quilt_values::field_error::FieldError;
use quilt_values::{field, names};
use serde_json::Value;

use super::shared::unless;
use super::tables::{Findings, Module, Subject};
use super::{invalid, repeated_name};
use crate::rules::custom::definition::conversion;

pub(super) const RULES: Module = Module {
    tables: &[include_str!("../../../kinds/rules/admission.rules")],
    formats: &[
        ("fully-qualified-name", fully_qualified_name),
        ("not-blank", |text| unless(!text.trim().is_empty(), "")),
        ("one-line", |text| unless(!text.trim().contains(['\n', '\r']), "must not contain line breaks")),
        ("kind-name", kind_name),
        ("cel-identifier", cel_identifier),
    ],
    checks: &[
        ("side-effects", require_side_effects),
        ("webhook-client", check_client),
        ("review-versions", check_review_versions),
        ("rule-resources", check_resources),
        ("audit-key", check_audit_key),
        ("param-version", check_param_version),
    ],
    setters: &[],
};

fn join(prefix: &str, details: &[String]) -> Vec<String> {
    unless(details.is_empty(), &format!("{prefix}{}", details.join(",")))
}

fn fully_qualified_name(text: &str) -> Vec<String> {
    let details = names::dns1123_subdomain(text);
    if !details.is_empty() {
        return join("", &details);
    }
    unless(text.split('.').count() >= 3, "should be a domain with at least three segments separated by dots")
}

fn kind_name(text: &str) -> Vec<String> {
    join("may have mixed case, but should otherwise match: ", &names::dns1035_label(&text.to_lowercase()))
}

fn cel_identifier(text: &str) -> Vec<String> {
    const RESERVED: &str = "true false null in as break const continue else for function if import let loop package \
                            namespace return var void while";
    let is_valid = !text.starts_with(|first: char| first.is_ascii_digit())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        && !RESERVED.split(' ').any(|word| word == text);
    unless(is_valid || text.trim().is_empty(), "must be a valid CEL identifier")
}

/// Refuses an absent `sideEffects`. Unlike the table's rule `required`, this leaves the empty text to the check of
/// allowed values.
fn require_side_effects(subject: &Subject<'_>, findings: &mut Findings) {
    if subject.value.is_null() {
        findings.errors.push(FieldError::required(&subject.path(), "must specify one of None, NoneOnDryRun"));
    }
}

fn check_client(subject: &Subject<'_>, findings: &mut Findings) {
    conversion::check_client(subject.value, &subject.path(), &mut findings.errors);
}

fn check_review_versions(subject: &Subject<'_>, findings: &mut Findings) {
    if let Some(versions) = subject.value.as_array().filter(|versions| !versions.is_empty()) {
        conversion::check_review_versions(versions, &subject.path(), &mut findings.errors);
    }
}

/// Checks that no resource of a rule is already covered by a wildcard before it.
fn check_resources(subject: &Subject<'_>, findings: &mut Findings) {
    let resources = field::items(subject.value, &[]);
    let mut earlier = HashSet::new();
    let mut last_plain = "*";

    for (index, item) in resources.iter().enumerate() {
        let text = item.as_str().unwrap_or_default();
        match text.split_once('/') {
            None if text.is_empty() => findings.errors.push(FieldError::required(&subject.path().index(index), "")),
            None => last_plain = text,
            Some((resource, subresource)) => {
                for wildcard in [format!("{resource}/*"), format!("*/{subresource}")] {
                    if earlier.contains(wildcard.as_str()) {
                        let detail = format!("if '{wildcard}' is present, must not specify {text}");
                        findings.errors.push(FieldError::invalid(&subject.path().index(index), item, &detail));
                    }
                }
            }
        }
        earlier.insert(text);
    }

    if resources.len() > 1 && earlier.contains("*/*") {
        findings.refuse(subject, "if '*/*' is present, must not specify other resources");
    }
    if earlier.contains("*") && last_plain != "*" {
        findings.refuse(subject, "if '*' is present, must not specify other resources without subresources");
    }
}

/// Checks the key of an audit annotation, which appears in the audit log as `POLICY/KEY`.
fn check_audit_key(subject: &Subject<'_>, findings: &mut Findings) {
    let name = field::text_or_empty(subject.object, &["metadata", "name"]);
    if name.is_empty() {
        return findings.refuse(subject, "requires metadata.name be non-empty");
    }

    let key = format!("{}/{}", repeated_name(name), subject.text());
    invalid(&mut findings.errors, &subject.path(), &key, names::qualified_name(&key));
}

fn check_param_version(subject: &Subject<'_>, findings: &mut Findings) {
    let text = subject.text();
    let (group, version) = text.split_once('/').unwrap_or(("", text));
    if version.contains('/') {
        return findings.refuse(subject, &format!("unexpected GroupVersion string: {text}"));
    }

    let mut refuse = |part: &str, details: &[String]| {
        let errors = join("", details).into_iter();
        findings.errors.extend(errors.map(|detail| FieldError::invalid(&subject.path(), &Value::from(part), &detail)));
    };

    if !group.is_empty() {
        refuse(group, &names::dns1123_subdomain(group));
    }
    if version.is_empty() {
        refuse(text, &["version must be specified".to_owned()]);
    } else {
        refuse(version, &names::dns1035_label(version));
    }
}
