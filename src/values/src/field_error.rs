//! [`FieldError`]: an invalid field, with the error messages of Kubernetes.

use std::borrow::Cow;
use std::fmt;

use serde_json::Value;

use crate::shorten::shortened;

/// The length at which a key is truncated in a path, since the paths of all fields below the key repeat it. No valid
/// label key is longer.
const KEY_BYTES_MAX: usize = 400;

/// What is wrong with a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FieldErrorReason {
    /// The field is missing.
    Required,
    /// The value breaks a rule.
    Invalid,
    /// The value does not have the type that the schema of a custom resource declares.
    TypeInvalid,
    /// The value is not one of the allowed values.
    NotSupported,
    /// The value repeats one that must be unique.
    Duplicate,
    /// The field must not be set here.
    Forbidden,
    /// The text has too many bytes.
    TooLong,
    /// The list has too many items.
    TooMany,
    /// The value refers to something that does not exist.
    NotFound,
}

impl FieldErrorReason {
    /// Returns the text for `details.causes[].reason` in a `Status`.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Required => "FieldValueRequired",
            Self::Invalid => "FieldValueInvalid",
            Self::TypeInvalid => "FieldValueTypeInvalid",
            Self::NotSupported => "FieldValueNotSupported",
            Self::Duplicate => "FieldValueDuplicate",
            Self::Forbidden => "FieldValueForbidden",
            Self::TooLong => "FieldValueTooLong",
            Self::TooMany => "FieldValueTooMany",
            Self::NotFound => "FieldValueNotFound",
        }
    }

    /// Whether this error prevents the evaluation of CEL validation rules, which rely on values that match the schema.
    #[must_use]
    pub const fn prevents_rules(self) -> bool {
        matches!(self, Self::Required | Self::TypeInvalid | Self::NotSupported | Self::TooLong | Self::TooMany)
    }

    const fn text(self) -> &'static str {
        match self {
            Self::Required => "Required value",
            Self::Invalid | Self::TypeInvalid => "Invalid value",
            Self::NotSupported => "Unsupported value",
            Self::Duplicate => "Duplicate value",
            Self::Forbidden => "Forbidden",
            Self::TooLong => "Too long",
            Self::TooMany => "Too many",
            Self::NotFound => "Not found",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldError {
    pub reason: FieldErrorReason,
    /// Path of the field, such as `spec.containers[0].name`.
    pub field: String,
    /// The error without the path, such as `Required value`. It becomes `details.causes[].message` in a `Status`.
    pub body: String,
}

impl FieldError {
    /// Builds an error. `value` is the field's value, already formatted for the message.
    pub fn new(reason: FieldErrorReason, field: &Path, value: Option<&str>, detail: &str) -> Self {
        let mut body = reason.text().to_owned();
        if let Some(value) = value {
            body.push_str(": ");
            body.push_str(value);
        }
        if !detail.is_empty() {
            body.push_str(": ");
            body.push_str(detail);
        }

        Self { reason, field: field.to_string(), body }
    }

    #[must_use]
    pub fn required(field: &Path, detail: &str) -> Self {
        Self::new(FieldErrorReason::Required, field, None, detail)
    }

    #[must_use]
    pub fn invalid(field: &Path, value: &Value, detail: &str) -> Self {
        Self::new(FieldErrorReason::Invalid, field, Some(&value.to_string()), detail)
    }

    /// The value is not one of `supported`.
    #[must_use]
    pub fn not_supported(field: &Path, value: &Value, supported: &[&str]) -> Self {
        let words: Vec<String> = supported.iter().map(|word| format!("\"{word}\"")).collect();
        let detail = format!("supported values: {}", words.join(", "));
        Self::new(FieldErrorReason::NotSupported, field, Some(&value.to_string()), &detail)
    }

    #[must_use]
    pub fn duplicate(field: &Path, value: &Value) -> Self {
        Self::new(FieldErrorReason::Duplicate, field, Some(&value.to_string()), "")
    }

    /// The field must not be set, or not be changed, here.
    #[must_use]
    pub fn forbidden(field: &Path, detail: &str) -> Self {
        Self::new(FieldErrorReason::Forbidden, field, None, detail)
    }

    /// The field's text, or all its texts together, exceed `bytes_max` bytes.
    #[must_use]
    pub fn too_long(field: &Path, bytes_max: usize) -> Self {
        Self::new(FieldErrorReason::TooLong, field, None, &format!("may not be more than {}", count(bytes_max, "byte")))
    }

    #[must_use]
    pub fn too_many(field: &Path, items: usize, items_max: usize) -> Self {
        let detail = format!("must have at most {}", count(items_max, "item"));
        Self::new(FieldErrorReason::TooMany, field, Some(&items.to_string()), &detail)
    }

    /// The value names something that does not exist.
    #[must_use]
    pub fn not_found(field: &Path, value: &Value) -> Self {
        Self::new(FieldErrorReason::NotFound, field, Some(&value.to_string()), "")
    }
}

/// Formats a number with its noun: `1 byte`, `2 bytes`.
pub fn count(number: usize, singular: &str) -> String {
    format!("{number} {singular}{}", if number == 1 { "" } else { "s" })
}

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.field, self.body)
    }
}

/// The path of a field, extended while validation descends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Path(String);

impl Path {
    /// `path` may have several elements, separated by dots.
    #[must_use]
    pub fn new(path: &str) -> Self {
        Self(path.to_owned())
    }

    #[must_use]
    pub fn child(&self, name: &str) -> Self {
        let separator = if self.0.is_empty() { "" } else { "." };
        Self([&self.0, separator, &shorten_key(name)].concat())
    }

    #[must_use]
    pub fn index(&self, index: usize) -> Self {
        Self(format!("{}[{index}]", self.0))
    }

    #[must_use]
    pub fn key(&self, key: &str) -> Self {
        Self([&self.0, "[", &shorten_key(key), "]"].concat())
    }
}

fn shorten_key(key: &str) -> Cow<'_, str> {
    if key.len() <= KEY_BYTES_MAX { key.into() } else { shortened(&key, KEY_BYTES_MAX).into() }
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The message of each reason.
    #[test]
    fn messages() {
        let path = Path::new("spec.containers").index(0).child("name");
        let table = [
            (FieldError::required(&path, ""), "spec.containers[0].name: Required value"),
            (FieldError::invalid(&path, &json!("A"), "bad"), "spec.containers[0].name: Invalid value: \"A\": bad"),
            (FieldError::invalid(&path, &json!(3), ""), "spec.containers[0].name: Invalid value: 3"),
            (
                FieldError::not_supported(&path, &json!("x"), &["a", "b"]),
                "spec.containers[0].name: Unsupported value: \"x\": supported values: \"a\", \"b\"",
            ),
            (FieldError::duplicate(&path, &json!("x")), "spec.containers[0].name: Duplicate value: \"x\""),
            (FieldError::forbidden(&path, "no"), "spec.containers[0].name: Forbidden: no"),
            (FieldError::too_long(&path, 9), "spec.containers[0].name: Too long: may not be more than 9 bytes"),
            (FieldError::too_long(&path, 1), "spec.containers[0].name: Too long: may not be more than 1 byte"),
            (FieldError::too_many(&path, 9, 2), "spec.containers[0].name: Too many: 9: must have at most 2 items"),
        ];

        for (error, text) in table {
            assert_eq!(error.to_string(), text);
        }

        assert_eq!(Path::new("data").key("a.b").to_string(), "data[a.b]");
    }

    #[test]
    fn long_keys_are_shortened() {
        let long = "x".repeat(10_000);
        assert!(Path::new("a").key(&long).child(&long).to_string().len() < 3 * KEY_BYTES_MAX);
    }
}
