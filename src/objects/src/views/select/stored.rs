//! [`Attribute`]: a label or a selectable field, read from the stored bytes of an object without parsing them.

use std::borrow::Cow;

use quilt_values::label_selector::{LabelSelector, Requirement, Test};
use quilt_values::{canonical, scan};

use super::field_selector::absent_value;
use crate::codec::convert;
use crate::kinds::Kind;
use crate::kinds::crd::structural::Structural;
use crate::kinds::selectable_path;

/// The place where objects store a label or a field. Equal attributes read the same value from any stored object.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Attribute {
    path: Vec<String>,
    /// The top-level field that is read instead if the value is empty.
    fallback: Option<&'static str>,
    absent: Absent,
    /// The served API version, if the kind has a conversion webhook. An object that is stored in another version cannot
    /// be read here, since the webhook may change anything.
    version: Option<String>,
}

/// What the attribute's value is in an object that stores none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Absent {
    /// The attribute is a label, and the object does not have it.
    Nothing,
    /// The field has this zero value.
    Zero(&'static str),
    /// The field gets a default from the schema.
    Defaulted,
    /// The schema does not name the field, so even a stored value may be pruned.
    Unspecified,
}

/// The value of an attribute in the object that is served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found<'a> {
    Text(Cow<'a, str>),
    /// Only labels can be absent.
    Absent,
    /// The stored bytes do not determine the value: the object has to be parsed and converted.
    Unknown,
}

/// A condition that every object matching a selector fulfils, and that an index can look up.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Term {
    pub attribute: Attribute,
    /// The attribute has one of these values. `None` if any value will do.
    pub values: Option<Vec<String>>,
}

impl Term {
    /// Converts a label requirement. Returns `None` for a requirement that objects without the label fulfil.
    #[must_use]
    pub fn of_label(kind: &Kind, requirement: &Requirement) -> Option<Self> {
        let values = match &requirement.test {
            Test::In(values) => Some(values.clone()),
            Test::Exists | Test::GreaterThan(_) | Test::LessThan(_) => None,
            Test::NotIn(_) | Test::DoesNotExist => return None,
        };
        Some(Self { attribute: Attribute::label(kind, &requirement.key), values })
    }
}

impl Attribute {
    #[must_use]
    pub fn label(kind: &Kind, key: &str) -> Self {
        Self::at(kind, ["metadata", "labels", key], Absent::Nothing)
    }

    /// Returns the attribute for a field, by its name in field selectors.
    #[must_use]
    pub fn field(kind: &Kind, field: &str) -> Self {
        if let Some(custom) = &kind.custom {
            let is_key = matches!(field, "metadata.name" | "metadata.namespace");
            let absent = if is_key { Absent::Zero("") } else { absent_by_schema(&custom.schema, field) };
            return Self::at(kind, field.split('.'), absent);
        }

        let mut steps = selectable_path(field).split('.');
        let first = steps.next().map(|first| convert::stored_name(kind, first));
        let attribute = Self::at(kind, first.into_iter().chain(steps), Absent::Zero(absent_value(field)));
        Self { fallback: (field == "source").then_some("reportingComponent"), ..attribute }
    }

    fn at<'a>(kind: &Kind, path: impl IntoIterator<Item = &'a str>, absent: Absent) -> Self {
        let path = path.into_iter().map(str::to_owned).collect();
        Self { path, fallback: None, absent, version: kind.has_webhook().then(|| kind.api_version()) }
    }

    #[must_use]
    pub fn read<'a>(&self, stored: &'a [u8]) -> Found<'a> {
        let is_converted = |version: &String| !canonical::is_in_version(stored, version);
        if !is_object(stored) || self.version.as_ref().is_some_and(is_converted) {
            return Found::Unknown;
        }

        let mut raw = match self.path.as_slice() {
            [first, second] => scan::find(stored, &[first.as_str(), second.as_str()]),
            path => scan::find(stored, &path.iter().map(String::as_str).collect::<Vec<_>>()),
        };
        if let (Some(fallback), None | Some(b"\"\"" | b"null")) = (self.fallback, raw) {
            raw = scan::member(stored, fallback);
        }

        match (raw, self.absent) {
            (_, Absent::Unspecified) | (None | Some(b"null"), Absent::Defaulted) => Found::Unknown,
            (Some(raw @ [b'"', ..]), _) => scan::text(raw).map_or(Found::Unknown, Found::Text),
            (_, Absent::Nothing) => Found::Absent,
            (None | Some(b"null"), Absent::Zero(zero)) => Found::Text(zero.into()),
            (Some([b'{' | b'[', ..]), _) => Found::Text("".into()),
            (Some(scalar), _) => Found::Text(String::from_utf8_lossy(scalar)),
        }
    }
}

/// Whether the labels of a stored object match. `None` if the bytes are not an object.
#[must_use]
pub fn has_labels(selector: &LabelSelector, stored: &[u8]) -> Option<bool> {
    if !is_object(stored) {
        return None;
    }

    let labels = scan::find(stored, &["metadata", "labels"]);
    // A selector has no values with escapes, so the text need not be unescaped to be compared.
    let label = |key: &str| {
        let text = scan::member(labels?, key)?.strip_prefix(b"\"")?.strip_suffix(b"\"")?;
        std::str::from_utf8(text).ok()
    };
    Some(selector.matches_with(label))
}

fn is_object(stored: &[u8]) -> bool {
    matches!(stored, [b'{', .., b'}'])
}

/// Determines what an absent field at `path` of a custom object means. It can get a value from its own default, or from
/// the default of a field that contains it.
fn absent_by_schema(schema: &Structural, path: &str) -> Absent {
    let mut place = schema;
    let mut absent = Absent::Zero("");
    for step in path.split('.') {
        let Some(member) = place.member(step) else { return Absent::Unspecified };
        if member.default.is_some() {
            absent = Absent::Defaulted;
        }
        place = member;
    }
    absent
}

#[cfg(test)]
mod tests {
    use quilt_values::field;
    use serde_json::{Value, json};

    use super::*;
    use crate::kinds::registry::registry;
    use crate::views::select::field_selector::value_of;

    /// Every selectable field of every kind has the same value when read from the stored bytes as in the served object,
    /// whatever the JSON type of the value.
    #[test]
    fn fields_read_as_from_the_served_object() {
        let values = [Value::Null, json!(""), json!("a\"\\é"), json!(true), json!(3), json!([{"ip": "x"}]), json!({})];
        for kind in registry().kinds() {
            for field in &kind.selectable_fields {
                for value in &values {
                    let mut served = json!({"metadata": {"name": "n"}});
                    if field == "source" {
                        served["reportingComponent"] = json!("other");
                    }
                    if !value.is_null() {
                        field::set(&mut served, &selectable_path(field).split('.').collect::<Vec<_>>(), value.clone());
                    }
                    if field == "source" && !value.is_null() && !value.is_string() {
                        continue;
                    }

                    let mut stored = served.clone();
                    convert::to_stored(kind, &mut stored).expect("no webhook");
                    let bytes = canonical::encode(&stored).splice(1);
                    let found = Attribute::field(kind, field).read(&bytes);
                    assert_eq!(found, Found::Text(value_of(&served, field)), "{} {field} {value}", kind.kind);
                }
            }
        }
    }

    /// Only the labels of the object itself count.
    #[test]
    fn labels() {
        let pods = registry().resource("", "v1", "pods").expect("a built-in kind");
        let template = json!({"metadata": {"labels": {"inner": "x"}}});
        let metadata = json!({"annotations": {"labels": "{\"a\":\"no\"}"}, "labels": {"a": "b", "e": "", "n": "7"}});
        let object = json!({"metadata": metadata, "spec": {"template": template}});
        let stored = canonical::encode(&object).splice(1);

        for text in ["a=b", "a=no", "a!=b", "e=", "e", "!e", "inner", "!inner", "n>6", "n<7", "a in (x,b),n"] {
            let selector = LabelSelector::parse(text).expect("valid");
            assert_eq!(has_labels(&selector, &stored), Some(selector.matches_object(&object)), "{text}");
            assert_eq!(has_labels(&selector, b"{\"metadata\":"), None);
        }

        assert_eq!(Attribute::label(pods, "a").read(&stored), Found::Text("b".into()));
        assert_eq!(Attribute::label(pods, "inner").read(&stored), Found::Absent);
        assert_eq!(Attribute::label(pods, "a").read(b"no object"), Found::Unknown);
    }
}
