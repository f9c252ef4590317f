//! Lists the *mutations* of a valid object: every way to remove, add or change one of its fields, chosen by the field's
//! type.
//!
//! Many mutations make the object invalid, and so they exercise the validation of kube-apiserver and of quiltd, whose
//! answers are compared.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::types::{Field, Shape, Types, text};

/// The fields of `metadata` that a mutation may add. The server sets all other metadata.
const METADATA: [&str; 6] = ["name", "generateName", "labels", "annotations", "finalizers", "ownerReferences"];

/// One change to an object.
#[derive(Debug)]
pub(super) struct Mutation {
    /// A description of the change, such as `spec.ports[0].port = -1`.
    pub name: String,
    /// The JSON pointer of the value that changes.
    pub pointer: String,
    /// The new value. Null removes the old value.
    pub value: Value,
}

/// A value inside an object, with its location and its type.
struct Place<'a> {
    /// The location for readers, such as `spec.ports[0].port`.
    path: String,
    /// The location as a JSON pointer.
    pointer: String,
    type_name: &'a str,
    /// The values that the type allows, if it is an enumeration.
    values: &'a [String],
    value: &'a Value,
}

#[derive(Debug)]
pub(super) struct Mutator<'a> {
    types: &'a Types,
    /// A valid value for each field that some learned object has. The key is the type's name and the field's name.
    examples: BTreeMap<(String, String), Value>,
}

impl<'a> Mutator<'a> {
    pub(super) fn new(types: &'a Types) -> Self {
        Self { types, examples: BTreeMap::new() }
    }

    /// Remembers the fields of a valid object, so that mutations can add them to objects that lack them.
    pub(super) fn learn(&mut self, object: &Value, type_name: &str) {
        for place in list_places(self.types, object, type_name) {
            for (name, value) in place.value.as_object().into_iter().flatten() {
                self.examples.entry((place.type_name.to_owned(), name.clone())).or_insert_with(|| value.clone());
            }
        }
    }

    pub(super) fn list_mutations(&self, object: &Value, type_name: &str) -> Vec<Mutation> {
        let mut all = Vec::new();
        for place in list_places(self.types, object, type_name) {
            let mut add = |key: Option<&str>, value: Value| {
                let (path, pointer) = match key {
                    Some(key) => place.locate_child(key),
                    None => (place.path.clone(), place.pointer.clone()),
                };

                let may_change = !path.is_empty() && !["apiVersion", "kind"].contains(&path.as_str());
                if may_change && value != *place.value {
                    all.push(Mutation { name: format!("{path} {}", describe(&value)), pointer, value });
                }
            };

            // Remove the value.
            add(None, Value::Null);

            match self.types.shape(place.type_name) {
                Shape::Struct(fields) => {
                    add(None, json!({}));

                    let may_add = |name: &str| !place.type_name.ends_with(".ObjectMeta") || METADATA.contains(&name);
                    let absent = fields.iter().filter(|field| place.value.get(&field.name).is_none());
                    for field in absent.filter(|field| may_add(&field.name)) {
                        for value in self.list_additions(place.type_name, field) {
                            add(Some(&field.name), value);
                        }
                    }
                }
                Shape::List(_) => {
                    add(None, json!([]));

                    let items = place.value.as_array().map_or(&[][..], Vec::as_slice);
                    if let Some(first) = items.first() {
                        let name = format!("{}[0] twice", place.path);
                        let pointer = format!("{}/-", place.pointer);
                        all.push(Mutation { name, pointer, value: first.clone() });
                    }
                }
                Shape::Map(item) => {
                    add(None, json!({}));

                    let first = place.value.as_object().and_then(|map| map.iter().min_by_key(|(key, _)| *key));
                    let value = first.map_or_else(|| self.invent(item), |(_, value)| value.clone());
                    for key in ["Bad key!", "other", "example.com/other"] {
                        add(Some(key), value.clone());
                    }
                }
                Shape::Scalar(scalar) => {
                    for value in list_replacements(scalar, &place) {
                        add(None, value);
                    }
                }
            }
        }

        all
    }

    /// Returns values for a field that is absent: a valid value if one was learned, an invented value, and each value
    /// of its enumeration.
    fn list_additions(&self, owner: &str, field: &Field) -> Vec<Value> {
        let known = self.examples.get(&(owner.to_owned(), field.name.clone())).cloned();
        let mut values: Vec<Value> = known.into_iter().chain([self.invent(&field.type_name)]).collect();

        if field.type_name == "string" {
            values.extend(field.values.iter().map(|value| json!(value)));
        }

        values
    }

    /// Returns an arbitrary value of a type.
    fn invent(&self, type_name: &str) -> Value {
        match self.types.shape(type_name) {
            Shape::List(item) => json!([self.invent(item)]),
            Shape::Map(item) => json!({"other": self.invent(item)}),
            Shape::Scalar("string") => json!("other"),
            Shape::Scalar("bool") => json!(true),
            Shape::Scalar("int32" | "int64" | "double" | "intOrString") => json!(1),
            Shape::Scalar("quantity") => json!("1"),
            Shape::Scalar("bytes") => json!("b3RoZXI="),
            Shape::Scalar("time") => json!("2019-01-01T00:00:00Z"),
            Shape::Scalar("microTime") => json!("2019-01-01T00:00:00.000000Z"),
            Shape::Struct(_) | Shape::Scalar(_) => json!({}),
        }
    }
}

impl Place<'_> {
    /// Returns the path and the JSON pointer of a field, or of a map's entry, inside this value.
    fn locate_child(&self, key: &str) -> (String, String) {
        let path = if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) };
        (path, format!("{}/{}", self.pointer, key.replace('~', "~0").replace('/', "~1")))
    }
}

/// Returns the object itself and every value inside it, by a depth-first search.
fn list_places<'a>(types: &'a Types, object: &'a Value, type_name: &'a str) -> Vec<Place<'a>> {
    let root = Place { path: String::new(), pointer: String::new(), type_name, values: &[], value: object };
    let mut open = vec![root];
    let mut places = Vec::new();

    while let Some(place) = open.pop() {
        match types.shape(place.type_name) {
            Shape::Struct(fields) => {
                for field in fields {
                    let Some(value) = place.value.get(&field.name) else { continue };
                    let (path, pointer) = place.locate_child(&field.name);
                    open.push(Place { path, pointer, type_name: &field.type_name, values: &field.values, value });
                }
            }
            Shape::List(type_name) => {
                for (index, value) in place.value.as_array().into_iter().flatten().enumerate() {
                    let path = format!("{}[{index}]", place.path);
                    let pointer = format!("{}/{index}", place.pointer);
                    open.push(Place { path, pointer, type_name, values: place.values, value });
                }
            }
            Shape::Map(type_name) => {
                let entries: BTreeMap<&String, &Value> = place.value.as_object().into_iter().flatten().collect();
                for (key, value) in entries {
                    let (path, pointer) = place.locate_child(key);
                    open.push(Place { path, pointer, type_name, values: &[], value });
                }
            }
            Shape::Scalar(_) => {}
        }

        places.push(place);
    }

    places
}

/// Returns other values for a scalar: boundary values, invalid values, and a slightly different valid value.
fn list_replacements(scalar: &str, place: &Place<'_>) -> Vec<Value> {
    let old = text(place.value);
    let next = place.value.as_i64().unwrap_or_default().saturating_add(1);

    let values = match scalar {
        "string" if !place.values.is_empty() => {
            json!([place.values, &[String::new(), "Bogus".to_owned()][..]].concat())
        }
        "string" if old.contains('/') => json!(["", "Bad name!", "a".repeat(300), format!("{old}x"), "../up", "/root"]),
        "string" => json!(["", "Bad name!", "a".repeat(64), "a".repeat(300), format!("{old}x"), "a.b"]),
        "bool" => json!([true, false]),
        "int32" | "double" => json!([-1, 0, next, i32::MAX]),
        "int64" => json!([-1, 0, next, 1_i64 << 33]),
        "intOrString" => json!([-1, 0, 7, 70_000, "50%", "200%", "other", "Bad name!"]),
        "quantity" => json!(["-1", "0", "0.0005", "3", "1500Gi", "many"]),
        "bytes" => json!(["", "b3RoZXI="]),
        "time" => json!(["2019-01-01T00:00:00Z", "2021-01-01T01:00:00+01:00"]),
        "microTime" => json!(["2019-01-01T00:00:00.000000Z"]),
        _ => json!([{}, "other", 1]),
    };

    values.as_array().cloned().unwrap_or_default()
}

/// Returns the end of a mutation's name, for a mutation that sets this value.
fn describe(value: &Value) -> String {
    match value {
        Value::Null => "removed".to_owned(),
        Value::String(long) if long.len() >= 64 => format!("= {} characters", long.len()),
        Value::Array(_) | Value::Object(_) if value.to_string().len() > 24 => "added".to_owned(),
        _ => format!("= {value}"),
    }
}

/// Sets the value at a JSON pointer, or removes it if the value is null. Missing parents are created. A pointer that
/// ends in `-` appends to a list.
pub(super) fn set(object: &mut Value, pointer: &str, value: &Value) {
    let Some((parent, key)) = pointer.rsplit_once('/') else { return };

    let lacks_parent = object.pointer(parent).is_none_or(Value::is_null);
    if lacks_parent && !value.is_null() {
        let empty_parent = if key == "-" { json!([]) } else { json!({}) };
        set(object, parent, &empty_parent);
    }

    let key = key.replace("~1", "/").replace("~0", "~");
    match (object.pointer_mut(parent), key.parse::<usize>()) {
        (Some(Value::Object(fields)), _) if value.is_null() => {
            fields.remove(&key);
        }
        (Some(Value::Object(fields)), _) => {
            fields.insert(key, value.clone());
        }
        (Some(Value::Array(items)), Ok(index)) if index < items.len() && value.is_null() => {
            items.remove(index);
        }
        (Some(Value::Array(items)), Ok(index)) if index < items.len() => items[index] = value.clone(),
        (Some(Value::Array(items)), _) if !value.is_null() => items.push(value.clone()),
        _ => {}
    }
}
