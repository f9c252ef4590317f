//! [`Declared`]: the structure of a JSON value as CEL expressions see it, usually derived from a schema. Undeclared
//! fields are not visible.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::parser::RESERVED;
use crate::kinds::schema::{ListType, Text};

#[derive(Debug)]
pub struct Declared {
    pub(crate) shape: Shape,
    pub(crate) nullable: bool,
    /// The number of items, entries or bytes of the largest value. 0 for numbers, booleans and objects.
    pub(crate) size_max: u64,
    /// Size of the smallest value as JSON, in bytes.
    pub(crate) bytes_min: u64,
}

#[derive(Debug)]
pub(crate) enum Shape {
    Bool,
    Int,
    Double,
    Text,
    Bytes,
    Duration,
    Date,
    DateTime,
    /// An `int` or a `string`; its type is known at run time.
    IntOrString,
    List {
        items: Arc<Declared>,
        /// Whether the order matters, and which keys identify an item.
        kind: ListType,
    },
    Map(Arc<Declared>),
    /// The fields of an object, by their escaped names.
    Object(BTreeMap<String, Field>),
}

#[derive(Debug)]
pub(crate) struct Field {
    /// The name in JSON.
    pub(crate) key: Box<str>,
    pub(crate) value: Arc<Declared>,
}

impl Shape {
    /// Returns the shape of an object with `fields`, which are given by their names in JSON.
    ///
    /// Leaves out a field whose name cannot be escaped as a CEL identifier. If two fields have the same name, the last
    /// one counts.
    pub(crate) fn object<'a>(fields: impl IntoIterator<Item = (&'a str, Arc<Declared>)>) -> Self {
        let field = |(key, value): (&str, _)| Some((escape(key)?, Field { key: key.into(), value }));
        Self::Object(fields.into_iter().filter_map(field).collect())
    }
}

/// Words of the language that the parser does not take for identifiers.
const WORDS: [&str; 4] = ["true", "false", "null", "in"];

/// Returns the name of a property in expressions, escaped as in Kubernetes. `None` if expressions cannot refer to it.
pub(crate) fn escape(name: &str) -> Option<String> {
    if name.is_empty() || name.starts_with(|c: char| c.is_ascii_digit()) {
        return None;
    }
    if WORDS.contains(&name) || RESERVED.contains(&name) {
        return Some(format!("__{name}__"));
    }

    let mut escaped = String::with_capacity(name.len());
    let mut rest = name;
    while let Some(first) = rest.chars().next() {
        if let Some(after) = rest.strip_prefix("__") {
            escaped.push_str("__underscores__");
            rest = after;
            continue;
        }
        match first {
            '.' => escaped.push_str("__dot__"),
            '-' => escaped.push_str("__dash__"),
            '/' => escaped.push_str("__slash__"),
            _ if first.is_ascii_alphanumeric() || first == '_' => escaped.push(first),
            _ => return None,
        }
        rest = rest.get(first.len_utf8()..).unwrap_or_default();
    }

    Some(escaped)
}

/// Returns the name that [`escape`] has turned into `escaped`.
pub(super) fn unescape(escaped: &str) -> String {
    const ESCAPES: [(&str, &str); 4] =
        [("__underscores__", "__"), ("__dot__", "."), ("__dash__", "-"), ("__slash__", "/")];
    let word = escaped.strip_prefix("__").and_then(|rest| rest.strip_suffix("__"));
    if let Some(word) = word.filter(|word| WORDS.contains(word) || RESERVED.contains(word)) {
        return word.to_owned();
    }

    let mut name = String::new();
    let mut rest = escaped.chars();
    loop {
        let text = rest.as_str();
        if let Some((after, plain)) = ESCAPES.iter().find_map(|(from, to)| Some((text.strip_prefix(from)?, to))) {
            name.push_str(plain);
            rest = after.chars();
        } else if let Some(next) = rest.next() {
            name.push(next);
        } else {
            return name;
        }
    }
}

impl Declared {
    /// A string of any length.
    #[must_use]
    pub fn text() -> Arc<Self> {
        Self::unlimited(Shape::Text)
    }

    #[must_use]
    pub fn list(items: Arc<Self>) -> Arc<Self> {
        Self::unlimited(Shape::List { items, kind: ListType::Atomic })
    }

    /// A map whose keys are strings.
    #[must_use]
    pub fn map(values: Arc<Self>) -> Arc<Self> {
        Self::unlimited(Shape::Map(values))
    }

    /// An object with these fields, by their names in JSON.
    #[must_use]
    pub fn object<'a>(fields: impl IntoIterator<Item = (&'a str, Arc<Self>)>) -> Arc<Self> {
        Self::unlimited(Shape::object(fields))
    }

    pub(super) fn unlimited(shape: Shape) -> Arc<Self> {
        Arc::new(Self { shape, nullable: false, size_max: u64::MAX, bytes_min: 2 })
    }

    /// A field by its name in an expression. Reserved words such as `namespace` need no escaping there.
    pub(super) fn field(&self, name: &str) -> Option<&Field> {
        let Shape::Object(fields) = &self.shape else { return None };
        let field = fields.get(name);
        if field.is_none() && RESERVED.contains(&name) {
            return fields.get(&escape(name)?);
        }
        field
    }

    /// The declaration of a field, by its name in JSON.
    pub(crate) fn property(&self, key: &str) -> Option<&Arc<Self>> {
        match &self.shape {
            Shape::Object(fields) => fields.get(&escape(key)?).map(|field| &field.value),
            _ => None,
        }
    }

    /// The declaration of the items of a list, or of the values of a map.
    pub(crate) const fn elements(&self) -> Option<&Arc<Self>> {
        match &self.shape {
            Shape::List { items, .. } => Some(items),
            Shape::Map(values) => Some(values),
            _ => None,
        }
    }

    /// The keys that identify the items of a list, if it has any.
    pub(crate) fn list_keys(&self) -> Option<&[Text]> {
        match &self.shape {
            Shape::List { kind: ListType::Map(keys), .. } => Some(keys),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_escaped() {
        let table = [
            ("plain", Some("plain")),
            ("namespace", Some("__namespace__")),
            ("a-b.c/d", Some("a__dash__b__dot__c__slash__d")),
            ("a__b", Some("a__underscores__b")),
            ("_", Some("_")),
            ("$ref", None),
            ("1st", None),
            ("", None),
            ("é", None),
        ];
        for (name, escaped) in table {
            assert_eq!(escape(name).as_deref(), escaped, "{name}");
        }
    }
}
