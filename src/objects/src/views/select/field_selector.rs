//! [`FieldSelector`] parses a selector such as `spec.nodeName=n,status.phase!=Failed`, and matches it against the
//! selectable fields of a kind.

use std::borrow::Cow;

use quilt_values::field;
use serde_json::Value;

use crate::kinds::{Kind, selectable_path};

/// The selector is not valid. The message is that of Kubernetes.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum FieldSelectorError {
    #[error("invalid selector: '{selector}'; can't understand '{part}'")]
    Syntax {
        selector: String,
        /// The invalid part.
        part: String,
    },
    /// A backslash before a character that does not need one, or an `=` without a backslash in a value.
    #[error("invalid field selector: {value}: unescaped or unknown escape sequence")]
    Escape { value: String },
    #[error("field label not supported: {0}")]
    NotSupported(String),
    /// An unsupported field of a kind that has no selectable fields of its own.
    #[error("{0:?} is not a known field selector: only \"metadata.name\", \"metadata.namespace\"")]
    OnlyMetadata(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Term {
    /// Field path, such as `spec.nodeName`.
    pub field: String,
    pub value: String,
    pub operator: Operator,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Operator {
    /// `=`, `==`.
    Equal,
    /// `!=`.
    NotEqual,
}

/// A list of terms that must all hold. A selector without terms matches every object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct FieldSelector {
    terms: Vec<Term>,
    /// Whether the selector is for a custom kind. There, the name of a field is its path, and an absent field counts as
    /// empty.
    is_custom: bool,
}

impl FieldSelector {
    #[must_use]
    pub const fn everything() -> Self {
        Self { terms: Vec::new(), is_custom: false }
    }

    #[must_use]
    pub const fn is_everything(&self) -> bool {
        self.terms.is_empty()
    }

    /// Returns the terms in the order of the text.
    #[must_use]
    pub fn terms(&self) -> &[Term] {
        &self.terms
    }

    /// The value that `field` must equal, if any. A read can then look up one object or use an index.
    #[must_use]
    pub fn required(&self, field: &str) -> Option<&str> {
        let mut terms = self.terms.iter().filter(|term| term.operator == Operator::Equal);
        terms.find(|term| term.field == field).map(|term| term.value.as_str())
    }

    /// Parses a query parameter for objects of `kind`.
    ///
    /// # Errors
    /// Invalid syntax, and fields that are not selectable.
    pub fn parse(text: &str, kind: &Kind) -> Result<Self, FieldSelectorError> {
        let mut selector = Self::parse_any(text)?;
        selector.is_custom = kind.custom.is_some();

        let known = |field: &str| {
            field == "metadata.name"
                || (field == "metadata.namespace" && kind.is_namespaced())
                || kind.selectable_fields.iter().any(|known| known == field)
        };
        match selector.terms.iter().find(|term| !known(&term.field)) {
            Some(term) if kind.custom.is_none() && kind.selectable_fields.is_empty() => {
                Err(FieldSelectorError::OnlyMetadata(term.field.clone()))
            }
            Some(term) => Err(FieldSelectorError::NotSupported(term.field.clone())),
            None => Ok(selector),
        }
    }

    /// Parses text without checking that the fields are selectable.
    ///
    /// # Errors
    /// Invalid syntax.
    pub fn parse_any(text: &str) -> Result<Self, FieldSelectorError> {
        let mut terms = Vec::new();
        for part in split_terms(text).into_iter().filter(|part| !part.is_empty()) {
            let syntax = || FieldSelectorError::Syntax { selector: text.to_owned(), part: part.to_owned() };
            let (field, operator, value) = split_term(part).ok_or_else(syntax)?;
            terms.push(Term { field: field.to_owned(), operator, value: unescape(value)? });
        }
        Ok(Self { terms, is_custom: false })
    }

    #[must_use]
    pub fn matches(&self, object: &Value) -> bool {
        self.matches_with(|field| if self.is_custom { text_at(object, field) } else { value_of(object, field) })
    }

    /// Whether all terms hold. The function `field` returns the value of a field, given its name.
    pub fn matches_with<'a>(&self, field: impl Fn(&str) -> Cow<'a, str>) -> bool {
        self.terms.iter().all(|term| (field(&term.field) == term.value) == (term.operator == Operator::Equal))
    }
}

/// Splits at commas that are not escaped by a backslash.
fn split_terms(text: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let mut start = 0;
    let mut escaped = false;
    for (at, c) in text.char_indices() {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            ',' => {
                parts.push(text.get(start..at).unwrap_or_default());
                start = at + 1;
            }
            _ => {}
        }
    }

    parts.push(text.get(start..).unwrap_or_default());
    parts
}

fn split_term(part: &str) -> Option<(&str, Operator, &str)> {
    let at = part.find(['=', '!'])?;
    let (field, rest) = part.split_at(at);
    let (operator, value) = if let Some(value) = rest.strip_prefix("!=") {
        (Operator::NotEqual, value)
    } else {
        (Operator::Equal, rest.strip_prefix("==").or_else(|| rest.strip_prefix('='))?)
    };
    Some((field, operator, value))
}

/// Removes the backslashes from a value. The only escapes are `\\`, `\,` and `\=`.
fn unescape(value: &str) -> Result<String, FieldSelectorError> {
    let bad = || FieldSelectorError::Escape { value: value.to_owned() };
    let mut out = String::with_capacity(value.len());
    let mut letters = value.chars();
    while let Some(c) = letters.next() {
        match c {
            '\\' => out.push(letters.next().filter(|c| matches!(c, '\\' | ',' | '=')).ok_or_else(bad)?),
            ',' | '=' => return Err(bad()),
            c => out.push(c),
        }
    }
    Ok(out)
}

/// Returns the value of `field` in `object` as text. Absent text is empty, absent booleans are `false`, absent counts
/// are `0`.
#[must_use]
pub fn value_of<'a>(object: &'a Value, field: &str) -> Cow<'a, str> {
    let path = match field {
        "source" if field::text_or_empty(object, &["source", "component"]).is_empty() => "reportingComponent",
        "reportingComponent" if field::get(object, &["reportingComponent"]).is_none() => "reportingController",
        other => selectable_path(other),
    };
    let steps: Vec<&str> = path.split('.').collect();
    if field::get(object, &steps).is_none() { Cow::Borrowed(absent_value(field)) } else { text_at(object, path) }
}

/// The value of a field of a built-in kind in an object that lacks it.
pub(super) fn absent_value(field: &str) -> &'static str {
    match field {
        "spec.unschedulable" | "spec.hostNetwork" => "false",
        "status.replicas" | "status.succeeded" | "status.successful" => "0",
        _ => "",
    }
}

/// The scalar at `path` as text. Empty if absent.
fn text_at<'a>(object: &'a Value, path: &str) -> Cow<'a, str> {
    let steps: Vec<&str> = path.split('.').collect();
    match field::get(object, &steps) {
        Some(Value::String(text)) => Cow::Borrowed(text),
        Some(scalar @ (Value::Bool(_) | Value::Number(_))) => Cow::Owned(scalar.to_string()),
        _ => Cow::Borrowed(""),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Terms, their operators and escapes, against one object.
    #[test]
    fn matching() {
        let pod = json!({"metadata": {"name": "a"}, "spec": {"nodeName": "n", "x": "a,b=c\\"}, "status": {"phase": "Running"}});
        let table = [
            ("", true),
            ("metadata.name=a", true),
            ("metadata.name==a,status.phase!=Failed", true),
            ("metadata.name=b", false),
            ("spec.nodeName!=n", false),
            ("spec.nodeName=", false),
            ("spec.missing=", true),
            ("spec.unschedulable=false", true),
            (r"spec.x=a\,b\=c\\", true),
            (",,metadata.name=a,", true),
        ];

        for (text, expected) in table {
            let selector = FieldSelector::parse_any(text).unwrap_or_else(|error| panic!("{text}: {error}"));
            assert_eq!(selector.matches(&pod), expected, "{text}");
        }

        let selector = FieldSelector::parse_any("metadata.name=a,spec.nodeName!=n").expect("valid");
        assert_eq!(selector.required("metadata.name"), Some("a"));
        assert_eq!(selector.required("spec.nodeName"), None);
    }

    /// Some fields have a name that differs from their path.
    #[test]
    fn named_fields() {
        let event = json!({"source": {"component": "kubelet"}, "reportingComponent": "scheduler"});
        assert_eq!(value_of(&event, "source"), "kubelet");
        assert_eq!(value_of(&json!({"source": {}, "reportingComponent": "scheduler"}), "source"), "scheduler");
        assert_eq!(value_of(&json!({"status": {"succeeded": 2}}), "status.successful"), "2");
        assert_eq!(value_of(&json!({}), "status.successful"), "0");
        assert_eq!(value_of(&json!({"spec": {"nodeName": "n"}}), "spec.host"), "n");
    }

    /// Every kind can be selected by name and by its own fields; the error for any other field names it.
    #[test]
    fn fields_of_kinds() {
        let kind =
            |group, plural| crate::kinds::registry::registry().resource(group, "v1", plural).expect("a built-in kind");
        let table = [
            ("", "pods", "spec.nodeName=n,status.phase=Running,metadata.namespace=d", None),
            ("", "nodes", "spec.unschedulable=false", None),
            ("", "nodes", "metadata.namespace=d", Some("metadata.namespace")),
            ("", "events", "involvedObject.name=x,reason=y,type=Normal,source=kubelet", None),
            ("", "pods", "spec.host=n,status.podIPs=", None),
            ("batch", "jobs", "status.successful=1", None),
            ("", "secrets", "type=Opaque", None),
            ("", "namespaces", "status.phase=Active", None),
            ("apps", "deployments", "metadata.name=x", None),
            ("apps", "deployments", "spec.replicas=3", Some("spec.replicas")),
        ];

        for (group, plural, text, refused) in table {
            let error = FieldSelector::parse(text, kind(group, plural)).err().map(|error| error.to_string());
            let expected = refused.map(|field| match plural {
                "deployments" => {
                    format!(r#""{field}" is not a known field selector: only "metadata.name", "metadata.namespace""#)
                }
                _ => format!("field label not supported: {field}"),
            });
            assert_eq!(error, expected, "{plural} by {text}");
        }

        for kind in crate::kinds::registry::registry().kinds() {
            for field in &kind.selectable_fields {
                let empty = json!({});
                let _ = value_of(&empty, field);
                assert!(FieldSelector::parse(&format!("{field}=x"), kind).is_ok(), "{} {field}", kind.kind);
            }
        }
    }

    /// The error for invalid syntax shows the invalid part.
    #[test]
    fn refusals() {
        let error = FieldSelector::parse_any("metadata.name=a,b").expect_err("no operator");
        assert_eq!(error.to_string(), "invalid selector: 'metadata.name=a,b'; can't understand 'b'");
        for text in ["a!b", r"a=\x", "a=b=c", "!a"] {
            assert!(FieldSelector::parse_any(text).is_err(), "{text}");
        }
    }

    /// A custom kind can be selected by its name, its namespace and the `selectableFields` of its definition, and by
    /// nothing else.
    #[test]
    fn selectable_fields_select() {
        let fields = json!([{"jsonPath": ".spec.engine"}, {"jsonPath": ".status.replicas"}]);
        let version = json!({"name": "v1", "served": true, "storage": true, "selectableFields": fields, "schema": {"openAPIV3Schema": {"type": "object"}}});
        let spec = json!({"group": "example.com", "scope": "Namespaced", "versions": [version]});
        let kinds = crate::rules::custom::kind::kinds(&json!({"metadata": {}, "spec": spec}));

        let absent = FieldSelector::parse("status.replicas=0", &kinds[0]).expect("declared");
        assert!(!absent.matches(&json!({"status": {}})));
        assert!(absent.matches(&json!({"status": {"replicas": 0}})));

        let selector = FieldSelector::parse("spec.engine=postgres,metadata.namespace!=x", &kinds[0]).expect("declared");
        assert!(selector.matches(&json!({"spec": {"engine": "postgres"}})));
        assert!(!selector.matches(&json!({"spec": {}})));

        let error = FieldSelector::parse("spec.port=1", &kinds[0]).expect_err("not declared");
        assert_eq!(error.to_string(), "field label not supported: spec.port");
    }
}
