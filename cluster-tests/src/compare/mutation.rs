//! Lists every way to change one field of an object, by the field's type.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::types::{Field, Shape, Types, text};

/// The rest of the metadata is the server's.
const METADATA: [&str; 6] = ["name", "generateName", "labels", "annotations", "finalizers", "ownerReferences"];

#[derive(Debug)]
pub(super) struct Mutation {
    /// Such as `spec.ports[0].port = -1`.
    pub name: String,
    pub pointer: String,
    /// Null removes what is there.
    pub value: Value,
}

/// A value in an object.
struct Place<'a> {
    path: String,
    pointer: String,
    type_name: &'a str,
    /// Of its enumeration.
    values: &'a [String],
    value: &'a Value,
}

#[derive(Debug)]
pub(super) struct Mutator<'a> {
    types: &'a Types,
    /// A valid value for each type and field that some object has.
    examples: BTreeMap<(String, String), Value>,
}

impl<'a> Mutator<'a> {
    pub(super) fn new(types: &'a Types) -> Self {
        Self { types, examples: BTreeMap::new() }
    }

    /// Remembers the fields of a valid object, to add them to others.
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
                let (path, pointer) =
                    key.map_or_else(|| (place.path.clone(), place.pointer.clone()), |key| place.below(key));
                if !path.is_empty() && !["apiVersion", "kind"].contains(&path.as_str()) && value != *place.value {
                    all.push(Mutation { name: format!("{path} {}", describe(&value)), pointer, value });
                }
            };
            add(None, Value::Null);
            match self.types.shape(place.type_name) {
                Shape::Struct(fields) => {
                    add(None, json!({}));
                    let is_open = |name: &str| !place.type_name.ends_with(".ObjectMeta") || METADATA.contains(&name);
                    for field in fields.iter().filter(|it| place.value.get(&it.name).is_none() && is_open(&it.name)) {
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

    /// Values for a field that is absent: a valid one if any is known, and a made-up one.
    fn list_additions(&self, owner: &str, field: &Field) -> Vec<Value> {
        let known = self.examples.get(&(owner.to_owned(), field.name.clone())).cloned();
        let mut values: Vec<Value> = known.into_iter().chain([self.invent(&field.type_name)]).collect();
        if field.type_name == "string" {
            values.extend(field.values.iter().map(|value| json!(value)));
        }
        values
    }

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
    /// The path and the pointer of a field.
    fn below(&self, key: &str) -> (String, String) {
        let path = if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) };
        (path, format!("{}/{}", self.pointer, key.replace('~', "~0").replace('/', "~1")))
    }
}

/// The object and all values in it.
fn list_places<'a>(types: &'a Types, object: &'a Value, type_name: &'a str) -> Vec<Place<'a>> {
    let root = Place { path: String::new(), pointer: String::new(), type_name, values: &[], value: object };
    let mut open = vec![root];
    let mut places = Vec::new();
    while let Some(place) = open.pop() {
        match types.shape(place.type_name) {
            Shape::Struct(fields) => open.extend(fields.iter().filter_map(|field| {
                let value = place.value.get(&field.name)?;
                let (path, pointer) = place.below(&field.name);
                Some(Place { path, pointer, type_name: &field.type_name, values: &field.values, value })
            })),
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
                    let (path, pointer) = place.below(key);
                    open.push(Place { path, pointer, type_name, values: &[], value });
                }
            }
            Shape::Scalar(_) => {}
        }
        places.push(place);
    }
    places
}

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

fn describe(value: &Value) -> String {
    match value {
        Value::Null => "removed".to_owned(),
        Value::String(long) if long.len() >= 64 => format!("= {} characters", long.len()),
        Value::Array(_) | Value::Object(_) if value.to_string().len() > 24 => "added".to_owned(),
        _ => format!("= {value}"),
    }
}

/// Sets the value at a JSON pointer, or removes it if the value is null. `-` appends to a list.
pub(super) fn set(object: &mut Value, pointer: &str, value: &Value) {
    let Some((parent, key)) = pointer.rsplit_once('/') else { return };
    if object.pointer(parent).is_none_or(Value::is_null) && !value.is_null() {
        set(object, parent, &if key == "-" { json!([]) } else { json!({}) });
    }
    let key = key.replace("~1", "/").replace("~0", "~");
    match (object.pointer_mut(parent), key.parse::<usize>()) {
        (Some(Value::Object(fields)), _) if value.is_null() => drop(fields.remove(&key)),
        (Some(Value::Object(fields)), _) => drop(fields.insert(key, value.clone())),
        (Some(Value::Array(items)), Ok(index)) if index < items.len() && value.is_null() => drop(items.remove(index)),
        (Some(Value::Array(items)), Ok(index)) if index < items.len() => items[index] = value.clone(),
        (Some(Value::Array(items)), _) if !value.is_null() => items.push(value.clone()),
        _ => {}
    }
}
