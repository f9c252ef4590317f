//! [`Structural`]: the schema of a custom resource, parsed once from its CustomResourceDefinition (the *definition*).
//!
//! Parsing accepts every document that decodes as a `JSONSchemaProps`, so that a stored definition can always be read.
//! Whether its schema is valid is checked when it is written.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use quilt_values::field;
use serde_json::{Number, Value};

use crate::kinds::schema::{ListType, Text};

/// One node of a schema. Keywords that the definition omits have their default.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Structural {
    /// `None` where any type is allowed, and for `x-kubernetes-int-or-string`.
    pub ty: Option<JsonType>,
    pub nullable: bool,
    pub default: Option<Value>,
    pub title: String,
    pub description: String,
    pub properties: BTreeMap<String, Structural>,
    /// Values of the keys that `properties` does not name.
    pub additional: Additional,
    pub items: Option<Box<Structural>>,
    /// `x-kubernetes-preserve-unknown-fields`.
    pub preserves_unknown_fields: bool,
    /// `x-kubernetes-int-or-string`.
    pub int_or_string: bool,
    /// `x-kubernetes-embedded-resource`.
    pub embedded_resource: bool,
    /// `x-kubernetes-list-type` with `x-kubernetes-list-map-keys`.
    pub list_type: Option<ListType>,
    /// `x-kubernetes-map-type: atomic`.
    pub atomic: bool,
    /// The value restrictions. All nodes without restrictions share one allocation.
    pub limits: Arc<Limits>,
    /// `x-kubernetes-validations`.
    pub rules: Vec<Rule>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JsonType {
    Array,
    Boolean,
    Integer,
    Number,
    Object,
    String,
}

/// `additionalProperties`.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Additional {
    /// Not set, or false: other keys are unknown.
    #[default]
    None,
    /// True: any key with any value.
    Any,
    Schema(Box<Structural>),
}

/// The restrictions on a value besides its type.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Limits {
    pub format: String,
    pub pattern: String,
    /// `enum`; empty if any value is allowed.
    pub enumeration: Vec<Value>,
    pub minimum: Option<Bound>,
    pub maximum: Option<Bound>,
    pub multiple_of: Option<Number>,
    pub min_length: Option<u64>,
    pub max_length: Option<u64>,
    pub min_items: Option<u64>,
    pub max_items: Option<u64>,
    pub unique_items: bool,
    pub min_properties: Option<u64>,
    pub max_properties: Option<u64>,
    pub required: Vec<String>,
    pub all_of: Vec<Structural>,
    pub any_of: Vec<Structural>,
    pub one_of: Vec<Structural>,
    pub not: Option<Box<Structural>>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Bound {
    pub value: Number,
    /// Whether the bound itself is not a valid value.
    pub exclusive: bool,
}

/// One validation rule in CEL.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rule {
    pub rule: String,
    pub message: String,
    pub message_expression: String,
    /// `FieldValueInvalid` if empty.
    pub reason: String,
    /// Relative to the node, such as `.spec.replicas`.
    pub field_path: String,
    /// Whether a transition rule also runs if there is no old value.
    pub optional_old_self: bool,
}

impl JsonType {
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        Some(match name {
            "array" => Self::Array,
            "boolean" => Self::Boolean,
            "integer" => Self::Integer,
            "number" => Self::Number,
            "object" => Self::Object,
            "string" => Self::String,
            _ => return None,
        })
    }

    /// The name in schemas and messages.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Array => "array",
            Self::Boolean => "boolean",
            Self::Integer => "integer",
            Self::Number => "number",
            Self::Object => "object",
            Self::String => "string",
        }
    }
}

impl Structural {
    /// Parses a `JSONSchemaProps`, such as `spec.versions[].schema.openAPIV3Schema`.
    #[must_use]
    pub fn parse(schema: &Value) -> Self {
        let text = |key: &str| field::text_or_empty(schema, &[key]).to_owned();
        let flag = |key: &str| field::flag(schema, &[key]);
        let properties = field::map(schema, &["properties"]).into_iter().flatten();

        Self {
            ty: JsonType::parse(field::text_or_empty(schema, &["type"])),
            nullable: flag("nullable"),
            default: field::get(schema, &["default"]).cloned(),
            title: text("title"),
            description: text("description"),
            properties: properties.map(|(name, property)| (name.clone(), Self::parse(property))).collect(),
            additional: match field::get(schema, &["additionalProperties"]) {
                Some(Value::Bool(true)) => Additional::Any,
                Some(values @ Value::Object(_)) => Additional::Schema(Box::new(Self::parse(values))),
                _ => Additional::None,
            },
            items: field::get(schema, &["items"]).map(|items| Box::new(Self::parse(items))),
            preserves_unknown_fields: flag("x-kubernetes-preserve-unknown-fields"),
            int_or_string: flag("x-kubernetes-int-or-string"),
            embedded_resource: flag("x-kubernetes-embedded-resource"),
            list_type: list_type(schema),
            atomic: field::text(schema, &["x-kubernetes-map-type"]) == Some("atomic"),
            limits: Limits::parse(schema).shared(),
            rules: field::items(schema, &["x-kubernetes-validations"]).iter().map(Rule::parse).collect(),
        }
    }

    /// The schema of the value at `key` of an object, if there is one.
    #[must_use]
    pub fn member(&self, key: &str) -> Option<&Self> {
        self.properties.get(key).or(match &self.additional {
            Additional::Schema(values) => Some(values),
            Additional::None | Additional::Any => None,
        })
    }
}

fn list_type(schema: &Value) -> Option<ListType> {
    let keys = field::items(schema, &["x-kubernetes-list-map-keys"]);
    match field::text(schema, &["x-kubernetes-list-type"])? {
        "atomic" => Some(ListType::Atomic),
        "set" => Some(ListType::Set),
        "map" => {
            Some(ListType::Map(keys.iter().filter_map(Value::as_str).map(|key| Text::from(key.to_owned())).collect()))
        }
        _ => None,
    }
}

/// The shared value for nodes without limits. Most nodes have none, and limits would take half of a node's memory.
static NO_LIMITS: LazyLock<Arc<Limits>> = LazyLock::new(Arc::default);

impl Limits {
    fn shared(self) -> Arc<Self> {
        if self == **NO_LIMITS { Arc::clone(&NO_LIMITS) } else { Arc::new(self) }
    }

    fn parse(schema: &Value) -> Self {
        let text = |key: &str| field::text_or_empty(schema, &[key]).to_owned();
        let number = |key: &str| field::get(schema, &[key]).and_then(Value::as_number).cloned();
        let length = |key: &str| field::get(schema, &[key]).and_then(Value::as_u64);
        let bound = |key: &str, exclusive: &str| {
            Some(Bound { value: number(key)?, exclusive: field::flag(schema, &[exclusive]) })
        };
        let schemas = |key: &str| field::items(schema, &[key]).iter().map(Structural::parse).collect();
        let required = field::items(schema, &["required"]).iter();

        Self {
            format: text("format"),
            pattern: text("pattern"),
            enumeration: field::items(schema, &["enum"]).to_vec(),
            minimum: bound("minimum", "exclusiveMinimum"),
            maximum: bound("maximum", "exclusiveMaximum"),
            multiple_of: number("multipleOf"),
            min_length: length("minLength"),
            max_length: length("maxLength"),
            min_items: length("minItems"),
            max_items: length("maxItems"),
            unique_items: field::flag(schema, &["uniqueItems"]),
            min_properties: length("minProperties"),
            max_properties: length("maxProperties"),
            required: required.filter_map(Value::as_str).map(str::to_owned).collect(),
            all_of: schemas("allOf"),
            any_of: schemas("anyOf"),
            one_of: schemas("oneOf"),
            not: field::get(schema, &["not"]).map(|not| Box::new(Structural::parse(not))),
        }
    }
}

impl Rule {
    fn parse(rule: &Value) -> Self {
        let text = |key: &str| field::text_or_empty(rule, &[key]).to_owned();
        Self {
            rule: text("rule"),
            message: text("message"),
            message_expression: text("messageExpression"),
            reason: text("reason"),
            field_path: text("fieldPath"),
            optional_old_self: field::flag(rule, &["optionalOldSelf"]),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Every keyword is read, and absent ones have their default.
    #[test]
    fn schemas_are_parsed() {
        let schema = Structural::parse(&json!({
            "type": "object",
            "required": ["size"],
            "properties": {
                "size": {"type": "integer", "minimum": 1, "exclusiveMinimum": true, "default": 3},
                "hosts": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
                    "items": {"type": "object", "additionalProperties": {"type": "string"}}},
            },
            "x-kubernetes-validations": [{"rule": "self.size > 1", "message": "too small", "optionalOldSelf": true}],
        }));

        assert_eq!(schema.ty, Some(JsonType::Object));
        assert_eq!(schema.limits.required, ["size"]);

        let size = &schema.properties["size"];
        assert_eq!(size.limits.minimum, Some(Bound { value: 1.into(), exclusive: true }));
        assert_eq!(size.default, Some(json!(3)));

        let hosts = &schema.properties["hosts"];
        assert_eq!(hosts.list_type, Some(ListType::Map(vec!["name".into()])));
        let host = hosts.items.as_ref().expect("has items");
        assert_eq!(host.member("any").and_then(|value| value.ty), Some(JsonType::String));

        assert_eq!(schema.rules[0].message, "too small");
        assert!(schema.rules[0].optional_old_self);

        assert_eq!(Structural::parse(&json!({})), Structural::default());
    }
}
