//! Generates random objects for the tests of server-side apply. Their type has every topology: atomic values, maps,
//! sets and keyed lists.

use std::borrow::Cow;

use serde_json::{Map, Value, json};

use crate::apply::versions::Versions;
use crate::kinds::schema::{
    Field, ListType, ListWire, Node, Object, PatchStrategy, Schema, Shape, Type, TypeId, UnknownFields,
};

/// One type in one version.
pub(super) struct OneVersion {
    types: Schema,
    root: TypeId,
}

impl Versions for OneVersion {
    fn root(&self, _: &str) -> Option<Node<'_>> {
        Some(self.types.node(self.root))
    }

    fn convert<'o>(&self, object: &'o Value, _: &str, _: &str) -> Option<Cow<'o, Value>> {
        Some(Cow::Borrowed(object))
    }
}

pub(super) fn every_topology() -> OneVersion {
    let mut types = Schema::default();
    let text = types.add_shape(Shape::String);
    let number = types.add_shape(Shape::Int64);
    let any = types.add_shape(Shape::Json);
    let texts = types.add_shape(Shape::List(text, ListWire::Repeated));
    let labels = types.add_shape(Shape::Map(text));
    let maps = types.add_shape(Shape::Map(labels));

    let field = |name: &'static str, ty| Field::new(name, 0, ty);
    let listed = |name, ty, list_type| Field { list_type: Some(list_type), ..field(name, ty) };
    let protocol = Field { default: Some(json!("TCP")), ..field("protocol", text) };
    let port = Shape::Object(Object::new(
        vec![field("port", number), protocol, field("name", text), field("labels", labels)],
        UnknownFields::Prune,
    ));
    let port = types.add_shape(port);
    let ports = types.add_shape(Shape::List(port, ListWire::Repeated));

    let variable = vec![field("name", text), field("value", text), listed("sources", texts, ListType::Set)];
    let variable = types.add_shape(Shape::Object(Object::new(variable, UnknownFields::Prune)));
    let variables = types.add_shape(Shape::List(variable, ListWire::Repeated));

    let whole = Object::new(vec![field("a", text), field("b", labels)], UnknownFields::Prune);
    let whole = types.add(Type { name: "".into(), shape: Shape::Object(whole), gvks: Vec::new(), atomic: true });
    let free = types.add_shape(Shape::Object(Object::new(vec![field("a", text)], UnknownFields::Preserve)));

    let merge = PatchStrategy { merge: true, merge_key: "name".into(), ..PatchStrategy::default() };
    let part = vec![
        field("text", text),
        field("number", number),
        field("labels", labels),
        field("maps", maps),
        Field { atomic: true, ..field("wholeMap", labels) },
        field("whole", whole),
        listed("wholeList", texts, ListType::Atomic),
        listed("set", texts, ListType::Set),
        listed("ports", ports, ListType::Map(vec!["port".into(), "protocol".into()])),
        Field { patch: merge, ..field("variables", variables) },
        field("any", any),
        field("free", free),
    ];

    let inner = types.add_shape(Shape::Object(Object::new(part.clone(), UnknownFields::Prune)));
    let mut fields = part;
    fields.push(field("inner", inner));
    let root = types.add_shape(Shape::Object(Object::new(fields, UnknownFields::Prune)));
    OneVersion { types, root }
}

/// A xorshift generator. Other tests use `quilt_test_support::Rng`, but the seeds in `proptest-regressions` reproduce
/// their failures only with this generator.
pub(super) struct Random(u64);

impl Random {
    pub(super) fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    pub(super) fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 16) % limit
    }

    fn text(&mut self) -> Value {
        ["a", "b", "c"].get(usize::try_from(self.below(3)).unwrap_or(0)).copied().into()
    }

    /// Generates a valid value. Values are drawn from small sets, so that objects often differ in only some fields.
    pub(super) fn value(&mut self, node: Node<'_>, field: Option<&Field>) -> Value {
        match node.shape() {
            Shape::String => self.text(),
            Shape::Int64 => self.below(3).into(),
            Shape::Map(element) => {
                let keys: Vec<_> = ["x", "y", "z"].into_iter().filter(|_| self.below(3) == 0).collect();
                keys.into_iter().map(|key| (key.to_owned(), self.value(node.at(*element), None))).collect()
            }
            Shape::Object(object) => {
                let mut map = Map::new();
                for field in object.fields() {
                    let is_key = field.name == "name" || field.name == "port";
                    if is_key || self.below(4) == 0 {
                        map.insert(field.name.to_string(), self.value(node.at(field.ty), Some(field)));
                    }
                }
                if object.unknown() == UnknownFields::Preserve && self.below(2) == 0 {
                    map.insert("free".to_owned(), self.any(2));
                }
                Value::Object(map)
            }
            Shape::List(element, _) => {
                let items: Vec<Value> = (0..self.below(4)).map(|_| self.value(node.at(*element), None)).collect();
                Value::Array(match field.map(|field| (&field.list_type, field.patch.merge)) {
                    Some((Some(ListType::Set | ListType::Map(_)), _) | (None, true)) => unique(items),
                    _ => items,
                })
            }
            _ => self.any(2),
        }
    }

    fn any(&mut self, depth: u32) -> Value {
        match self.below(if depth == 0 { 2 } else { 5 }) {
            0 => self.text(),
            1 => self.below(3).into(),
            2 => (0..self.below(3)).map(|_| self.any(depth - 1)).collect(),
            _ => {
                let keys: Vec<_> = ["x", "y"].into_iter().filter(|_| self.below(2) == 0).collect();
                keys.into_iter().map(|key| (key.to_owned(), self.any(depth - 1))).collect()
            }
        }
    }
}

fn unique(items: Vec<Value>) -> Vec<Value> {
    let identity = |item: &Value| match item {
        Value::Object(map) if map.contains_key("port") => {
            json!([map.get("port"), map.get("protocol").and_then(Value::as_str).unwrap_or("TCP")])
        }
        Value::Object(map) => json!(map.get("name")),
        scalar => scalar.clone(),
    };

    let mut seen = Vec::new();
    items
        .into_iter()
        .filter(|item| {
            let identity = identity(item);
            let is_new = !seen.contains(&identity);
            seen.push(identity);
            is_new
        })
        .collect()
}
