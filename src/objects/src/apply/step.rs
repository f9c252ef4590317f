//! One step of a path to a field, as `managedFields` stores it (`FieldsV1`): `f:spec`, `k:{"name":"a"}`, `v:"x"` or
//! `i:0`.

use std::cmp::Ordering;
use std::fmt;

use serde_json::{Map, Number, Value};

use super::fields::Malformed;

/// One step of a path. The variants are declared in the order in which messages list fields.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    /// A field of an object or a key of a map.
    Field(String),
    /// The list item whose key fields have these values. The pairs are sorted by the name of the field.
    Item(Vec<(String, Scalar)>),
    /// A value of a set.
    Value(Scalar),
    Index(i64),
}

/// A value that identifies an item. Lists and maps are not valid here and are kept as text.
#[derive(Clone, Debug)]
pub(super) enum Scalar {
    Number(Number),
    String(String),
    Bool(bool),
    Other(String),
    Null,
}

impl Step {
    /// Parses the stored form. Returns `None` for an unknown kind of step.
    pub(super) fn parse(text: &str) -> Result<Option<Self>, Malformed> {
        let (kind, content) = text.split_once(':').ok_or(Malformed)?;
        let json = || serde_json::from_str::<Value>(content).map_err(|_| Malformed);

        Ok(Some(match kind {
            "f" => Self::Field(content.to_owned()),
            "v" => Self::Value(Scalar::from(&json()?)),
            "k" => match json()? {
                Value::Object(keys) => Self::item(keys.iter().map(|(key, value)| (key.as_str(), value))),
                _ => return Err(Malformed),
            },
            "i" => Self::Index(content.parse().map_err(|_| Malformed)?),
            _ if kind.len() == 1 => return Ok(None),
            _ => return Err(Malformed),
        }))
    }

    pub(super) fn item<'a>(keys: impl IntoIterator<Item = (&'a str, &'a Value)>) -> Self {
        let mut keys: Vec<_> = keys.into_iter().map(|(key, value)| (key.to_owned(), Scalar::from(value))).collect();
        keys.sort();
        Self::Item(keys)
    }

    /// Returns the stored form.
    pub(super) fn text(&self) -> String {
        match self {
            Self::Field(name) => format!("f:{name}"),
            Self::Item(keys) => {
                let keys: Map<String, Value> = keys.iter().map(|(key, value)| (key.clone(), value.value())).collect();
                format!("k:{}", Value::Object(keys))
            }
            Self::Value(value) => format!("v:{}", value.value()),
            Self::Index(index) => format!("i:{index}"),
        }
    }
}

/// Formats the step as messages show it: `.spec`, `[name="a"]`, `[="x"]`.
impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Field(name) => write!(f, ".{name}"),
            Self::Item(keys) => {
                for (at, (key, value)) in keys.iter().enumerate() {
                    write!(f, "{}{key}={value}", if at == 0 { '[' } else { ',' })?;
                }
                f.write_str("]")
            }
            Self::Value(value) => write!(f, "[={value}]"),
            Self::Index(index) => write!(f, "[{index}]"),
        }
    }
}

impl From<&Value> for Scalar {
    fn from(value: &Value) -> Self {
        match value {
            Value::Null => Self::Null,
            Value::Bool(flag) => Self::Bool(*flag),
            Value::Number(number) => Self::Number(number.clone()),
            Value::String(text) => Self::String(text.clone()),
            Value::Array(_) | Value::Object(_) => Self::Other(value.to_string()),
        }
    }
}

impl Scalar {
    fn value(&self) -> Value {
        match self {
            Self::Null => Value::Null,
            Self::Bool(flag) => Value::Bool(*flag),
            Self::Number(number) => Value::Number(number.clone()),
            Self::String(text) => Value::String(text.clone()),
            Self::Other(text) => serde_json::from_str(text).unwrap_or_default(),
        }
    }

    fn rank(&self) -> u8 {
        match self {
            Self::Number(_) => 0,
            Self::String(_) => 1,
            Self::Bool(_) => 2,
            Self::Other(_) => 3,
            Self::Null => 4,
        }
    }
}

impl fmt::Display for Scalar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => f.write_str("null"),
            Self::Bool(flag) => write!(f, "{flag}"),
            Self::Number(number) => write!(f, "{number}"),
            Self::String(text) => write!(f, "{text:?}"),
            Self::Other(text) => f.write_str(text),
        }
    }
}

impl Ord for Scalar {
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Number(a), Self::Number(b)) => match (a.as_i64(), b.as_i64()) {
                (Some(a), Some(b)) => a.cmp(&b),
                // An integer equals the float of the same value.
                _ => a.as_f64().unwrap_or_default().total_cmp(&b.as_f64().unwrap_or_default()),
            },
            (Self::String(a), Self::String(b)) | (Self::Other(a), Self::Other(b)) => a.cmp(b),
            (Self::Bool(a), Self::Bool(b)) => a.cmp(b),
            _ => self.rank().cmp(&other.rank()),
        }
    }
}

impl PartialOrd for Scalar {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Scalar {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Scalar {}
