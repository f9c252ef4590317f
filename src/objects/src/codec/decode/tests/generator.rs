//! Generates random objects of built-in kinds from a seed. They match their types, for the tests of the decoders.

use std::sync::Arc;

use quilt_test_support::Rng;
use serde_json::{Map, Value, json};

use crate::kinds::Kind;
use crate::kinds::registry::registry;
use crate::kinds::schema::{Node, Shape};

/// Returns a random built-in kind that has a protobuf form, and a random object of that kind.
pub(super) fn object(seed: u64) -> (&'static Kind, Value) {
    let mut rng = Rng::new(seed);
    let kinds: Vec<&Arc<Kind>> = registry().kinds().iter().filter(|kind| kind.group != "quilt.sh").collect();
    let kind = *rng.one(&kinds);

    let mut object = structure(kind.node(), &mut rng, 0);
    for name in ["apiVersion", "kind"] {
        object.remove(name);
    }

    (kind, Value::Object(object))
}

fn structure(node: Node<'_>, rng: &mut Rng, depth: u64) -> Map<String, Value> {
    let mut map = Map::new();
    for field in node.object().expect("a message").fields().iter().filter(|field| field.number != 0) {
        let inner = node.at(field.ty);
        // Always generate a field that is neither a pointer nor `omitempty`. Go always writes it, so a JSON body
        // without it would decode to a different object than the protobuf body.
        let always = !field.pointer && !field.omitempty;
        if always || rng.below(4 + depth * 4) == 0 {
            let mut made = value(inner, rng, depth);
            // Generate again until a list or map is not empty, because protobuf cannot express empty ones. Empty lists
            // have their own test.
            while always && (made == json!([]) || made == json!({}) && matches!(inner.shape(), Shape::Map(_))) {
                made = value(inner, rng, depth);
            }
            map.insert(field.name.clone().into_owned(), made);
        }
    }
    map
}

fn value(node: Node<'_>, rng: &mut Rng, depth: u64) -> Value {
    match node.shape() {
        Shape::Bool => Value::Bool(rng.below(2) == 1),
        Shape::Int32 => json!(rng.one(&[0, 1, -1, i32::MAX, i32::MIN])),
        Shape::Int64 => json!(rng.one(&[0, 1, -1, i64::MAX, i64::MIN])),
        Shape::Double => json!(rng.one(&[0.0, 1.5, -2.0, 1e300])),
        Shape::String => json!(rng.one(&["", "a", "Grüße", "default"])),
        Shape::Bytes => json!(rng.one(&["", "/wA=", "YWJj"])),
        Shape::Quantity => json!(rng.one(&["0", "500m", "1Gi", "1000", "-2"])),
        Shape::IntOrString => rng.one(&[json!(0), json!(80), json!("http")]).clone(),
        Shape::Time => json!(rng.one(&["1970-01-01T00:00:00Z", "2026-01-02T03:04:05Z"])),
        Shape::MicroTime => json!(rng.one(&["1970-01-01T00:00:00.000001Z", "2026-01-02T03:04:05.000000Z"])),
        Shape::Duration => "30s".into(),
        Shape::RawExtension | Shape::FieldsV1 => json!({"f:a": {"b": [1, null]}}),
        Shape::Json => rng.one(&[json!(1), json!("x"), json!({"a": []})]).clone(),
        Shape::OrArray(inner) | Shape::OrBool(inner) | Shape::OrStrings(inner) if rng.below(2) == 0 => {
            Value::Object(structure(node.at(*inner), rng, depth + 3))
        }
        Shape::OrArray(inner) => Value::Array(vec![Value::Object(structure(node.at(*inner), rng, depth + 3))]),
        Shape::OrBool(_) => Value::Bool(rng.below(2) == 1),
        Shape::OrStrings(_) => json!(["a", "b"]),
        Shape::List(element, _) => (0..rng.below(3)).map(|_| value(node.at(*element), rng, depth + 1)).collect(),
        Shape::Map(element) => {
            let keys = ["a", "b.c/d"];
            let mut map = Map::new();
            for _ in 0..rng.below(3) {
                map.insert((*rng.one(&keys)).to_owned(), value(node.at(*element), rng, depth + 1));
            }
            Value::Object(map)
        }
        Shape::Object(_) => Value::Object(structure(node, rng, depth + 1)),
    }
}
